//! The memory of a member, and its start.

use super::contact::Contact;
use super::joining::{Joining, REFUSED_VERSION};
use super::sleep::Sleep;
use super::upgrade::{FIRMWARE_FLAG, Roster};
use super::{Machine, Member};
use crate::caller::Caller;
use crate::claims::Admission;
use crate::config::{Timing, WINDOW, micros, node_ids};
use crate::link::to_micros;
use crate::request::Head;
use crate::{BoardLink, Config, CryptoRng, Error, Flash, JoinRefusal, Phy, Sizes, StoredMachine};
use core::ops::Range;
use embedded_storage::nor_flash::NorFlash;
use heapless::Vec;
use quorate::replicated::Settings;
use quorate::{Bounded, Index, Instant, NodeId, RestoreError, Rng, Unrestored, raft};

/// How a board becomes a member. Pass the same value at every boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Membership<'m> {
    /// The board is one of these first voters. The cluster bootstraps once each founder has heard from all
    /// others.
    Founder(&'m [u64]),
    /// The board joins a running cluster, and takes the place of this member: it votes if that member did.
    /// The board's own ID is greater than that of any earlier member. The board is refused if it names no
    /// member. If the member answers within half a [request timeout](crate::Timeouts::request), the board is
    /// refused until it is erased.
    Replaces(u64),
    /// The board joins a running cluster, and receives the state without voting. Its ID is greater than that
    /// of any earlier member.
    Learner,
}

/// The large parts of a [`Member`], with a buffer of `BUFFER` bytes. Keep the value in a variable that is
/// never moved, because the stack of a small chip has no space for a copy.
pub struct Memory<A: Bounded, const NODES: usize, const CHANGES: bool, const BUFFER: usize> {
    timing: Timing,
    seed: u64,
    admission: Admission<NODES>,
    link: BoardLink,
    machine: Unrestored<Machine<A, NODES, CHANGES>>,
    buffer: [u8; BUFFER],
}

impl<A: Bounded, const NODES: usize, const CHANGES: bool, const BUFFER: usize>
    Memory<A, NODES, CHANGES, BUFFER>
{
    /// The sizes of the application. It does not compile if `BUFFER` is too small for them.
    pub const SIZES: Sizes = {
        assert!(A::VERSION >= 1 && A::VERSION < FIRMWARE_FLAG, "`VERSION` is between 1 and 127");
        let sizes = Sizes::of::<A, NODES>();
        assert!(
            BUFFER >= sizes.buffer_bytes,
            "`BUFFER`, the fourth parameter, is too small: use `Sizes::of::<A, NODES>().buffer_bytes`"
        );
        sizes
    };

    /// The memory of a member that has not started. `rng` is the chip's hardware generator: nonces and
    /// challenges rest on it.
    #[must_use]
    #[inline(never)] // So that the value is constructed in place.
    pub fn new(
        config: &Config,
        phy: Phy,
        rng: &mut impl CryptoRng,
        membership: Membership<'_>,
        now: Instant,
    ) -> Self {
        let mut link = config.link(0, phy, rng);
        let timing = config.timing(&mut link, NODES);

        let mut raft = match membership {
            Membership::Founder(ids) => raft::Config::new(config.id, &node_ids::<NODES>(ids)),
            Membership::Replaces(_) | Membership::Learner => raft::Config::joining(config.id),
        };
        raft.heartbeat_interval = micros(timing.heartbeat);
        raft.election_timeout = micros(timing.election_timeout);

        let append_bytes = Sizes::append_bytes(A::COMMAND_BYTES);
        raft.append_bytes = append_bytes;
        raft.record_bytes = append_bytes;
        raft.inflight_bytes = 2 * append_bytes as u64;
        // Retain the entries that a snapshot covers. Otherwise a follower that has missed a single entry
        // would need the whole snapshot.
        raft.trailing_entries = WINDOW as u32;
        // This limit is generous, so that only the number of entries limits the log.
        raft.window_bytes = (4 * WINDOW * append_bytes) as u64;

        let mut settings = Settings::with_raft(raft);
        settings.request_timeout = micros(timing.request_timeout);
        // On a slow link, more frequent entries would use up the duty cycle.
        settings.tick_interval = micros(to_micros(config.tick_interval).max(timing.election_timeout));
        settings.snapshot_entries = WINDOW * 3 / 4;

        Self {
            timing,
            seed: rng.next_u64(),
            admission: Admission::default(),
            link: BoardLink::unchecked(link),
            machine: Unrestored::new(&settings, now),
            buffer: [0; BUFFER],
        }
    }

    /// Opens the store in a `region` of flash, which is a range of offsets in bytes, and restores the member
    /// from it. `config` and `membership` are those of [`new`](Self::new).
    ///
    /// # Errors
    /// The settings are invalid, or the store cannot be opened or restored.
    ///
    /// # Panics
    /// On the second call.
    #[inline(never)] // So that its stack is free again afterwards.
    pub fn start<F: NorFlash>(
        &mut self,
        config: &Config,
        membership: Membership<'_>,
        flash: F,
        region: Range<u32>,
    ) -> Result<Member<'_, A, F, NODES, CHANGES>, Error<F::Error>> {
        config.check(if let Membership::Founder(founders) = membership { founders } else { &[] })?;
        membership.check::<NODES, CHANGES>(config.id.get()).map_err(Error::InvalidConfig)?;

        let mut flash =
            Flash::open(flash, Self::SIZES.flash_options::<F>(config.cluster, config.id, region))?;
        let incarnation = flash.incarnation();
        let mut rng = Rng::new(self.seed ^ u64::from(incarnation));
        self.link.begin(incarnation, rng.next())?;
        self.admission.restore(&mut flash, &mut self.buffer, rng.next() as u32)?;

        if CHANGES && self.admission.version == REFUSED_VERSION {
            return Err(JoinRefusal::MemberRuns.error());
        }
        if self.admission.lineage.is_new() {
            self.admission.version = if let Membership::Founder(_) = membership { A::VERSION } else { 1 };
        }
        // Firmware reads no records of a later version.
        if self.admission.version > A::VERSION {
            return Err(Error::Outdated);
        }

        let stored =
            StoredMachine::restore_or(&mut self.machine, [flash], &mut self.buffer, rng.next(), explain)?;
        if let Membership::Founder(founders) = membership {
            self.admission.meet_founders(config.id, founders);
        }

        // This board retries its requests more slowly in a larger cluster: one round trip for every four
        // members. All members may have a request at once, and faster retries would leave no airtime for the
        // leader.
        let timing = Timing { round_trip: self.timing.round_trip * NODES.div_ceil(4) as u64, ..self.timing };
        let caller = Caller::new(config.id, &timing, rng.next());
        let joining = if CHANGES { membership.joining(caller.spare_head()) } else { Joining::DONE };

        Ok(Member {
            id: config.id,
            admission: &mut self.admission,
            link: &mut self.link,
            timing: &self.timing,
            sleep: Sleep::new(config.sleep_interval.is_some()),
            contact: Contact::new(rng.next()),
            notified: Index::default(),
            joining,
            leader: None,
            no_beacons_until: Instant::default(),
            claim_retries: 0,
            malformed: 0,
            needed_pause_millis: 0,
            caller,
            members_changed: Index::default(),
            in_progress: Vec::new(),
            roster: Roster::new(&self.timing),
            stored,
        })
    }
}

/// Explains a failed restore in the terms of a board. A board derives the settings of Raft, so only its
/// founders and its `NODES` can make them invalid. The texts about those settings then take no flash.
fn explain<E>(error: RestoreError) -> Error<E> {
    if let RestoreError::InvalidSettings(_) | RestoreError::OtherList = error {
        Error::InvalidConfig("list each founder once, and keep the founders and `NODES` of this flash")
    } else {
        Error::InvalidRecords
    }
}

impl Membership<'_> {
    fn joining(self, head: Head) -> Joining {
        let asking = |replaces| Joining::Asking { replaces, next_at: Instant::default(), head };
        match self {
            Self::Founder(_) => Joining::DONE,
            Self::Replaces(old) => asking(Some(NodeId::new(old))),
            Self::Learner => asking(None),
        }
    }

    /// Checks that the board `id` can become a member in this way.
    fn check<const NODES: usize, const CHANGES: bool>(self, id: u64) -> Result<(), &'static str> {
        match self {
            Self::Founder(ids) if !ids.contains(&id) => Err("the ID of this board is not among the founders"),
            Self::Founder(ids) if ids.len() + usize::from(CHANGES) > NODES => {
                Err("raise `NODES` to the number of founders, and one more with `CHANGES`")
            }
            Self::Replaces(_) | Self::Learner if !CHANGES => {
                Err("a board can join only if `CHANGES` is true")
            }
            Self::Replaces(old) if old >= id => {
                Err("a replacement needs a greater ID than any member has had")
            }
            Self::Founder(_) | Self::Replaces(_) | Self::Learner => Ok(()),
        }
    }
}
