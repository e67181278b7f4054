//! Members that run different versions of the application, and the end of an upgrade.
//!
//! The log decides which version is active. Older firmware cannot even decode the data of a later version.
//! Each member therefore also stores the active version beside its lineage, and sends it as a prefix of each
//! message. A member learns a version before it stores any data of that version, and older firmware stops
//! before it reads any such data.
//!
//! The prefix of a heartbeat reply is the version of the sender's firmware instead. The leader finishes an
//! upgrade only if all members have recently reported the new version.

use super::serve::Origin;
use super::{Machine, Member};
use crate::claims::Admission;
use crate::config::Timing;
use crate::{CommandError, Error, Response};
use embedded_storage::nor_flash::NorFlash;
use heapless::Vec;
use quorate::codec::Malformed;
use quorate::replicated::{CallStatus, Message};
use quorate::space::Compact;
use quorate::{Application, Bounded, DurableMachine, Input, Instant, Machine as _, NodeId, raft};

/// Set in the version byte before a message if the byte is the version of the sender's firmware, and not the
/// active version.
pub(super) const FIRMWARE_FLAG: u8 = 0x80;

/// The firmware of a follower, according to its last reply to a heartbeat.
struct Firmware {
    id: u32,
    version: u8,
    /// In [`ticks`].
    heard_at: u32,
}

/// Converts microseconds to steps of about 65 ms. The result wraps after nine years.
const fn ticks(micros: u64) -> u32 {
    (micros >> 16) as u32
}

/// The version byte before a message. A heartbeat reply reports the version of this firmware, and any other
/// message the `active` version.
pub(super) const fn prefix<A: Application>(message: &Message<'_, A::Command, Compact>, active: u8) -> u8 {
    if let Message::Raft(raft::Message::HeartbeatReply { .. }) = message {
        FIRMWARE_FLAG | A::VERSION
    } else {
        active
    }
}

/// The firmware of the followers that were heard recently.
pub(super) struct Roster<const NODES: usize> {
    /// The age at which a follower's report of its firmware expires, in [`ticks`].
    max_age: u32,
    /// The last time at which this board did not lead, in [`ticks`].
    followed_at: u32,
    followers: Vec<Firmware, NODES>,
}

impl<const NODES: usize> Roster<NODES> {
    pub(super) const fn new(timing: &Timing) -> Self {
        // A caller waits for twice `max_age` before it asks to finish an upgrade. All reports from before the
        // call have expired by then.
        Self { max_age: ticks(timing.request_timeout / 4), followed_at: 0, followers: Vec::new() }
    }

    /// Handles the version prefix of a message, and passes the message to the machine.
    pub(super) fn on_message<A: Bounded, const CHANGES: bool>(
        &mut self,
        now: Instant,
        from: NodeId,
        bytes: &[u8],
        admission: &mut Admission<NODES>,
        machine: &mut Machine<A, NODES, CHANGES>,
    ) -> Result<(), Malformed> {
        let (&prefix, bytes) = bytes.split_first().ok_or(Malformed::Content)?;
        if prefix < FIRMWARE_FLAG {
            // A member learns the active version before any data of that version.
            admission.raise_version(prefix);
        } else if A::VERSION > 1 || CHANGES {
            self.on_firmware(now, from, prefix - FIRMWARE_FLAG);
        }

        let terms = |machine: &Machine<A, NODES, CHANGES>| (machine.status().term, machine.last_entry().term);
        let can_roll_back = A::VERSION > 1 && admission.version < A::VERSION;
        let terms_before = if can_roll_back { Some(terms(machine)) } else { None };
        let message = Machine::<A, NODES, CHANGES>::decode_message(bytes)?;
        machine.handle(now, Input::Message { from, message });

        // Until the upgrade is finished, the board may be rolled back to older firmware, which may have a
        // smaller buffer for the stored log. Only a new term leaves obsolete records in the log, so a
        // checkpoint at each new term keeps the log short enough.
        if can_roll_back && Some(terms(machine)) != terms_before {
            machine.checkpoint(now);
        }
        Ok(())
    }

    /// Records the firmware version that a follower has just reported, in place of its earlier report.
    fn on_firmware(&mut self, now: Instant, from: NodeId, version: u8) {
        let Ok(id) = u32::try_from(from.get()) else { return };
        // The check of a member that a spare shall replace looks back twice as far as that of an upgrade.
        self.forget_silent(now, 2 * self.max_age);
        self.followers.retain(|firmware| firmware.id != id);
        let _ = self.followers.push(Firmware { id, version, heard_at: ticks(now.as_micros()) });
    }

    /// Returns true if a follower has recently answered a heartbeat, and has done so after `time`.
    pub(super) fn has_heard_since(&self, id: NodeId, time: Instant) -> bool {
        let mut reports = self.followers.iter().filter(|firmware| u64::from(firmware.id) == id.get());
        reports.any(|firmware| firmware.heard_at.wrapping_sub(ticks(time.as_micros())).cast_signed() > 0)
    }

    /// Returns true on a new leader, which may not have heard from each member yet. It ignores a request to
    /// finish an upgrade instead of answering wrongly, and the board retries.
    const fn is_filling(&self, now: Instant) -> bool {
        ticks(now.as_micros()).wrapping_sub(self.followed_at) <= self.max_age
    }

    fn forget_silent(&mut self, now: Instant, max_age: u32) {
        let now = ticks(now.as_micros());
        self.followers.retain(|firmware| now.wrapping_sub(firmware.heard_at) <= max_age);
    }
}

impl<A: Bounded, F: NorFlash, const NODES: usize, const CHANGES: bool> Member<'_, A, F, NODES, CHANGES> {
    /// Handles a request that needs a later version than the active one. `asks_to_finish` is true for a
    /// request to finish the upgrade, and false for a command.
    pub(super) fn on_request_for_later_version(
        &mut self,
        now: Instant,
        origin: &Origin,
        asks_to_finish: bool,
    ) {
        if A::VERSION > 1 && self.stored.machine.is_upgrading() {
            // The board retries its request, and its version may be active by then.
            return;
        }
        if A::VERSION > 1 && asks_to_finish && self.may_finish(now, origin) {
            // The board repeats its request until the version is active.
            let _ = self.stored.machine.upgrade(now, origin.version);
            return;
        }

        if A::VERSION > 1 && asks_to_finish && self.roster.is_filling(now) {
            return;
        }

        // The refusal is logged under the call's number, so that no copy of the request takes effect after
        // the upgrade.
        self.submit(now, origin, None);
    }

    /// Answers a request to activate a version that is active already. That is a success only for the latest
    /// release. Any other caller would conclude that an upgrade is finished which is still open.
    pub(super) fn on_nothing_to_finish(&mut self, now: Instant, origin: &Origin) {
        if A::VERSION > 1 && self.roster.is_filling(now) {
            return;
        }

        let is_latest = self.is_latest(origin.version);
        let response = if is_latest { Response::Upgraded } else { Response::Failed(CommandError::NoUpgrade) };
        self.respond(now, origin, Some(response));
    }

    /// Returns true if `version` is that of this leader's firmware, and no follower reports a later one.
    fn is_latest(&self, version: u8) -> bool {
        // A board with older firmware cannot finish an upgrade, and receives no confirmation of one.
        A::VERSION > 1
            && version == A::VERSION
            && self.roster.followers.iter().all(|firmware| firmware.version <= version)
    }

    /// Returns true if this leader may activate the version that the request names.
    fn may_finish(&mut self, now: Instant, origin: &Origin) -> bool {
        // A silent member may have been rolled back, so it prevents an upgrade.
        self.roster.forget_silent(now, self.roster.max_age);

        let is_updated = |id: NodeId| {
            let mut followers = self.roster.followers.iter();
            followers.any(|firmware| u64::from(firmware.id) == id.get() && firmware.version >= origin.version)
        };
        let mut members = self.stored.machine.members().iter().filter(|member| member.role.is_member());
        self.is_latest(origin.version)
            && !self.is_expired(now, origin)
            && members.all(|member| member.id == self.id || is_updated(member.id))
            // A request that was refused does not finish the upgrade later.
            && matches!(self.stored.machine.call_status(&origin.head.call), CallStatus::New)
            && self.in_progress.iter().all(|other| other.head.call.client != origin.head.call.client)
    }

    /// Fails if the active version is later than this firmware. Otherwise raises the version in flash and the
    /// version of the log to the higher of the two.
    pub(super) fn poll_version(&mut self, now: Instant) -> Result<(), Error<F::Error>> {
        if self.admission.version > A::VERSION || self.stored.machine.is_outdated() {
            return Err(Error::Outdated);
        }

        if A::VERSION > 1 {
            if !self.stored.machine.accepts_calls() {
                self.roster.followed_at = ticks(now.as_micros());
            }
            self.admission.raise_version(self.stored.machine.version());
            // A new cluster bootstraps with the version of its founders.
            let _ = self.stored.machine.upgrade(now, self.admission.version);
        }
        Ok(())
    }
}
