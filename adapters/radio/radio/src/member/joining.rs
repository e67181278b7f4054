//! How a board joins a running cluster.
//!
//! The board first asks whether its ID is new, and stores the answer. Only then does it ask to become a
//! member. A board with blank flash and a known ID must therefore have been erased. The leader detects that
//! even if no reachable board remembers the erased one.
//!
//! A board replaces only a member that stays silent after the request. Otherwise a mistyped ID would cost a
//! healthy voter. The refused board stores that refusal, or it would ask again after each reset, until the
//! voter happens to be silent. Without a majority no leader can refuse, so the board also asks that voter.
//!
//! A spare takes the [place](super::places) of the member that it names, with or without a vote.

use super::places::{Places, has_place};
use super::serve::Origin;
use super::values::ValueKey;
use super::{CLAIM_RETRIES, Member};
use crate::config::micros;
use crate::link::{DropReason, Sender};
use crate::request::{Head, put_request};
use crate::{Error, JoinRefusal, MessageBuffer, MessageKind, Request, Response};
use embedded_storage::nor_flash::NorFlash;
use quorate::codec::Sink;
use quorate::raft::{self, MemberRole, WantedMember, WantedRole};
use quorate::replicated::CallStatus;
use quorate::{Bounded, Instant, NodeId, Position, codec};

/// Takes the place of the active version in the flash of a board that has named a running member. No firmware
/// has this version, so none continues from that flash.
pub(super) const REFUSED_VERSION: u8 = u8::MAX;

#[derive(Clone, Copy, Debug)]
pub(super) enum Joining {
    /// The board is a founder, or has joined.
    Done {
        /// While the board has no leader, the time at which it [looks for one](super::removal).
        next_hello_at: Option<Instant>,
    },
    Asking {
        replaces: Option<NodeId>,
        next_at: Instant,
        /// The call number differs at each boot, so that no replayed response matches.
        head: Head,
    },
    Refused(JoinRefusal),
}

impl Joining {
    pub(super) const DONE: Self = Self::Done { next_hello_at: None };
}

/// What a leader does next for a board that asks to join.
enum Step {
    Change(WantedMember),
    Wait,
    /// The spare has its place and its role.
    Done,
}

impl JoinRefusal {
    pub(super) const fn error<E>(self) -> Error<E> {
        match self {
            Self::IdUsed => Error::DataLost,
            Self::Outdated => Error::Outdated,
            Self::IdTooSmall => {
                Error::InvalidConfig("a member has had a greater ID: erase this board, and raise its ID")
            }
            Self::ClusterFull => Error::InvalidConfig(
                "the cluster is full: check the ID to replace, or raise `NODES` on all boards",
            ),
            Self::MemberRuns => Error::InvalidConfig(
                "the board to replace still runs: check its ID or switch it off, then erase this board",
            ),
            Self::VoterMissing => Error::InvalidConfig(
                "the replacement of a voter is unfinished: finish it, then restart this board",
            ),
            Self::NoMember => Error::InvalidConfig(
                "the board to replace is no member: name the board that `members()` lists in its place",
            ),
        }
    }
}

impl<A: Bounded, F: NorFlash, const NODES: usize, const CHANGES: bool> Member<'_, A, F, NODES, CHANGES> {
    /// Retries the request of this board to join, until the applied membership includes the board. Only
    /// the leader can tell a spare that it stays a learner.
    pub(super) fn poll_joining(&mut self, now: Instant) {
        // A new leader cannot tell which of its entries have changed the members, so it assumes the last one.
        if !self.stored.machine.accepts_calls() {
            self.members_changed = self.stored.machine.last_entry().index;
        }

        let Joining::Asking { replaces, next_at, head } = self.joining else { return };
        if now < next_at {
            return;
        }

        let members = self.stored.machine.applied_members();
        let role_of = |id| {
            members.iter().find(|member| member.id == id).map_or(MemberRole::Stranger, |member| member.role)
        };
        let has_joined = match replaces {
            Some(old) => role_of(self.id) == MemberRole::Voter && !role_of(old).is_member(),
            None => role_of(self.id).is_member(),
        };
        if has_joined {
            self.become_joined();
            return;
        }

        let next_at = now.after(micros(self.timing.join_interval()));
        self.joining = Joining::Asking { replaces, head, next_at };
        let request = if self.admission.lineage.is_new() {
            Request::<A::Command>::IsNew
        } else {
            Request::Join { replaces, firmware: A::VERSION }
        };
        let packet = head.packet();
        let put = |request: &Request<A::Command>, buffer: &mut MessageBuffer<'_>| {
            buffer.put(&packet)?;
            put_request::<A>(request, buffer)
        };
        self.link.broadcast(now, MessageKind::Request, |buffer| put(&request, buffer));

        // A member answers this probe without a leader. Once a leader has answered, it only costs airtime.
        let awaits_leader = self.admission.lineage.is_new() && head.stamp == Instant::default();
        if awaits_leader && let Some(old) = replaces {
            let probe = Request::LastNotification;
            self.link.enqueue(now, old, MessageKind::Request, |buffer| put(&probe, buffer));
        }

        // This board may have become the leader before the old voter has left. It then serves its own
        // request.
        if self.stored.machine.accepts_calls() {
            let origin = Origin { head, via: self.id, sender: Sender::Peer, version: 1, refusal: None };
            self.on_join(now, &origin, replaces, A::VERSION);
        }
    }

    const fn become_joined(&mut self) {
        self.joining = Joining::DONE;
        self.claim_retries = CLAIM_RETRIES;
    }

    /// Handles a response. Returns whether it answers the request of this board to join.
    ///
    /// A board joins in two steps: `Request::IsNew` asks whether its ID is unused, and `Request::Join` then
    /// asks to be added.
    pub(super) fn on_join_response(&mut self, answered: &Head, payload: &[u8]) -> bool {
        let Joining::Asking { head, next_at, .. } = &mut self.joining else { return false };
        if answered.call.number != head.call.number {
            return false;
        }

        // The leader has sent a newer log index. Retry at once with that index.
        if answered.call.since > head.call.since {
            *next_at = Instant::default();
        }
        if answered.call.since >= head.call.since {
            *head = *answered;
        }

        let is_new = self.admission.lineage.is_new();
        let has_log = self.stored.machine.last_entry() != Position::ORIGIN;
        match codec::decode_exact::<Response<A::Reply>>(payload) {
            // This board has used the ID itself, and has left since. It is told so once that is committed.
            // Rule join.former: A spare that was removed is not refused as a new board.
            Ok(Response::Joining(Err(JoinRefusal::IdUsed))) if !is_new => self.become_joined(),
            Ok(Response::Joining(Err(JoinRefusal::IdTooSmall))) if has_log => self.become_joined(),
            Ok(Response::Joining(Ok(()))) if !is_new => self.become_joined(),
            Ok(Response::Joining(Ok(()))) => {
                // The ID is unused, so the second step follows. After the join, the leader would refuse a
                // late copy of the first step with `IdUsed`. A different call number makes this board ignore
                // that refusal.
                head.call.number = head.call.number.wrapping_sub(1);
                self.admission.confirm();
            }
            Ok(Response::Joining(Err(JoinRefusal::MemberRuns)) | Response::LastNotification(_)) => {
                self.joining = Joining::Refused(JoinRefusal::MemberRuns);
                self.admission.raise_version(REFUSED_VERSION);
            }
            Ok(Response::Joining(Err(refusal))) => self.joining = Joining::Refused(refusal),
            Ok(_) | Err(_) => {}
        }
        true
    }

    /// On a leader, handles a board's question whether its ID is unused. The leader appends an entry without
    /// a command, and answers when that entry is applied. The question changes nothing, so a stale call may
    /// safely get a new index.
    pub(super) fn on_is_new(&mut self, now: Instant, origin: &Origin) {
        match self.stored.machine.call_status(&origin.head.call) {
            CallStatus::Stale => self.respond(now, origin, None),
            CallStatus::New | CallStatus::Applied(..) => self.submit(now, origin, None),
        }
    }

    /// Checks that the ID of a joining board is greater than the IDs of all present and former members.
    pub(super) fn check_id(&self, board: NodeId) -> Result<(), JoinRefusal> {
        let members =
            self.stored.machine.members().iter().filter(|member| member.role != MemberRole::Stranger);
        // An erased board has forgotten its votes and entries, so it must not return under its old ID.
        match members.map(|member| member.id).filter(|&id| id >= board).min() {
            Some(id) if id == board => Err(JoinRefusal::IdUsed),
            Some(_) => Err(JoinRefusal::IdTooSmall),
            None => Ok(()),
        }
    }

    /// On a leader, handles a request to join: refuses the request, or proposes the next membership change
    /// towards it. The board repeats its request until it has joined.
    pub(super) fn on_join(&mut self, now: Instant, origin: &Origin, replaces: Option<NodeId>, firmware: u8) {
        // A request to join counts only if it was made after the last change of members.
        if origin.head.call.since < self.members_changed {
            self.link.count_drop(DropReason::Replayed);
            self.respond(now, origin, None);
            return;
        }

        // A recorded request does not add a board long after it has given up.
        if self.is_expired(now, origin) {
            self.refuse_expired(now, origin);
            return;
        }

        let step = match self.next_step(now, origin, replaces, firmware) {
            Ok(Step::Change(step)) => step,
            Ok(Step::Wait) => return,
            Ok(Step::Done) => return self.respond(now, origin, Some(Response::Joining(Ok(())))),
            Err(refusal) => return self.respond(now, origin, Some(Response::Joining(Err(refusal)))),
        };
        // `next_step` has ruled out each lasting refusal. The board repeats its request until it has joined.
        let _ = self.step_towards(now, step);
    }

    /// Decides the next step for a board that asks to join.
    fn next_step(
        &mut self,
        now: Instant,
        origin: &Origin,
        replaces: Option<NodeId>,
        firmware: u8,
    ) -> Result<Step, JoinRefusal> {
        let board = NodeId::new(origin.head.call.client);
        let has_joined = self.has_place(board);
        if !has_joined {
            self.check_join(board, replaces, firmware)?;
        }

        let change = |id, role| Step::Change(WantedMember { id, role });
        let Some(old) = replaces else {
            // A learner that has become a voter since stays one.
            return Ok(if has_joined { Step::Wait } else { change(board, WantedRole::Learner) });
        };
        let taken = Places::taken(self.stored.machine.members(), Some(board));

        if self.has_place(old) {
            let may_remove = self.prepare_removal(now, origin, old, taken)?;
            Ok(if may_remove { change(old, WantedRole::Removed) } else { Step::Wait })
        } else if has_joined {
            let gets_vote = self.places().has_vote_for(board, taken);
            Ok(if gets_vote { change(board, WantedRole::Voter) } else { Step::Done })
        } else {
            // Rule join.place: A spare joins only in place of a member.
            let has_vacancy = self.places().has_vacancy(taken);
            if has_vacancy { Ok(change(board, WantedRole::Learner)) } else { Err(JoinRefusal::NoMember) }
        }
    }

    /// Checks the ID and the firmware of a board that is no member, and that the cluster can hold it.
    fn check_join(&self, board: NodeId, replaces: Option<NodeId>, firmware: u8) -> Result<(), JoinRefusal> {
        self.check_id(board)?;
        // A board with outdated firmware does not join, because it would stop at once.
        if firmware < self.stored.machine.version() {
            return Err(JoinRefusal::Outdated);
        }

        // A spare needs no slot of its own.
        let members = self.stored.machine.members().iter().filter(|member| member.role.is_member());
        if replaces.is_some() || members.count() + 1 < NODES { Ok(()) } else { Err(JoinRefusal::ClusterFull) }
    }

    /// Writes the places of the cluster. Returns true once they are applied, and the member `old` has had
    /// enough time to answer.
    fn prepare_removal(
        &mut self,
        now: Instant,
        origin: &Origin,
        old: NodeId,
        taken: Places,
    ) -> Result<bool, JoinRefusal> {
        // This leader has issued the stamp after the board first asked. Earlier answers prove nothing,
        // because the old board may have been switched off a moment ago.
        if old == self.id || self.roster.has_heard_since(old, origin.head.stamp) {
            return Err(JoinRefusal::MemberRuns);
        }

        // The spare of a learner would get the vote that is vacant.
        let learner = raft::Member { id: old, role: MemberRole::Learner };
        if self.stored.machine.members().contains(&learner) && self.places().has_vote_for_later(old, taken) {
            return Err(JoinRefusal::VoterMissing);
        }

        let places = self.places().including(taken);
        if places != self.places() || self.is_at_risk(ValueKey::Places) {
            self.write_value(now, ValueKey::Places, places.to_value());
            return Ok(false);
        }
        Ok(origin.age_micros(now) >= self.timing.request_timeout / 2)
    }

    /// Returns true from the removal of a member until a spare has its place and its role.
    pub(super) fn is_replacing(&self) -> bool {
        self.places().exceeds(Places::taken(self.stored.machine.members(), None))
    }

    pub(super) fn places(&self) -> Places {
        Places::from_value(self.value(ValueKey::Places))
    }

    pub(super) fn has_place(&self, board: NodeId) -> bool {
        self.stored.machine.members().iter().any(|member| member.id == board && has_place(member.role))
    }

    /// Frees space in the peer table for an unknown `board`, by forgetting the boards that have left the
    /// cluster.
    pub(super) fn make_space_for(&mut self, board: NodeId) {
        if self.admission.lineage.remembered(board).is_some() {
            return;
        }

        // New members have increasing IDs, so a non-member with a lower ID than a listed board has left for
        // good.
        let members = self.stored.machine.applied_members();
        let is_member = |id| members.iter().any(|member| member.id == id && member.role.is_member());
        let has_left = |id| id != board && !is_member(id) && members.iter().any(|later| later.id > id);
        self.admission.forget(has_left);
    }
}
