//! The numbers that a cluster of boards keeps about itself, beside the state of its application.
//!
//! A value is the number of the last [call](Call) of a client that does not exist. The call has no command,
//! so its only effect is its session. Each release logs and applies such calls, and keeps their sessions in
//! its snapshots. Boards can therefore be updated and rolled back in any order.
//!
//! A call is stale if its session was used after its index `since`. So each write is a compare-and-set
//! against the state that its writer has applied.
//!
//! The calls of other clients evict the least recently used session. A leader writes a value again before it
//! appends a call that could evict that value, as long as the cluster needs it.

use super::Member;
use super::serve::Origin;
use crate::CommandError;
use crate::link::Sender;
use crate::request::Head;
use embedded_storage::nor_flash::NorFlash;
use quorate::replicated::Call;
use quorate::{Bounded, Instant};

/// A call whose number is at most 256 ahead of the last one is never stale. The numbers of two different
/// values are further apart.
const VALUE_SHIFT: u32 = 9;

/// Names a value of up to 55 bits, which is never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ValueKey {
    /// The milliseconds of the [pause](super::pause) between the owners of an output.
    Pause,
    /// The [places](super::places) that spares may take.
    Places,
}

impl ValueKey {
    const ALL: [Self; 2] = [Self::Pause, Self::Places];
    /// The IDs of boards are smaller.
    pub(super) const FIRST_CLIENT: u64 = 1 << 32;

    pub(super) const fn client(self) -> u64 {
        Self::FIRST_CLIENT + self as u64
    }
}

impl<A: Bounded, F: NorFlash, const NODES: usize, const CHANGES: bool> Member<'_, A, F, NODES, CHANGES> {
    /// The value after the last applied entry, or 0 if there is none.
    pub(super) fn value(&self, key: ValueKey) -> u64 {
        self.last_number(key) >> VALUE_SHIFT
    }

    /// The call that replaces the present value.
    pub(super) fn value_call(&self, key: ValueKey, value: u64) -> Call {
        // The lowest bit alternates, because a call with the number of the last one has no effect.
        let number = value << VALUE_SHIFT | !self.last_number(key) & 1;
        Call { client: key.client(), number, since: self.stored.machine.applied() }
    }

    /// On a leader, starts to write a value if the log has capacity. Repeat it until the value is applied.
    pub(super) fn write_value(&mut self, now: Instant, key: ValueKey, value: u64) {
        let are_values_safe = self.renew_values(now);
        if are_values_safe {
            self.append_value(now, key, value);
        }
    }

    /// On a leader, writes each value again that the next call could evict. Returns false if that call has to
    /// wait, because the log has no capacity for such a write.
    pub(super) fn renew_values(&mut self, now: Instant) -> bool {
        for key in ValueKey::ALL {
            // Each renewal is a write on all boards.
            let is_needed = match key {
                ValueKey::Pause => true,
                ValueKey::Places => CHANGES && self.is_replacing(),
            };

            // Rule values.renewed: No call evicts a value that the cluster needs.
            if is_needed && self.is_at_risk(key) && !self.append_value(now, key, self.value(key)) {
                return false;
            }
        }
        true
    }

    /// Returns true if the unapplied entries and one further call could evict a value.
    pub(super) fn is_at_risk(&self, key: ValueKey) -> bool {
        let machine = &*self.stored.machine;
        let unapplied = machine.last_entry().index.get() - machine.applied().get();
        machine.last_call(key.client()).is_some_and(|(_, calls)| calls as u64 <= unapplied)
    }

    /// Returns true if this leader has appended a write of the value, and has not applied it yet.
    pub(super) fn is_writing(&self, key: ValueKey) -> bool {
        self.in_progress.iter().any(|origin| origin.head.call.client == key.client())
    }

    /// Appends a write, unless one of that key is in progress. Returns true if one is in progress now.
    fn append_value(&mut self, now: Instant, key: ValueKey, value: u64) -> bool {
        if self.is_writing(key) {
            return true;
        }

        let call = self.value_call(key, value);
        let is_appended =
            !self.in_progress.is_full() && self.stored.machine.propose_call(now, &call, None).is_ok();
        if is_appended {
            let head = Head { call, stamp: now };
            let refusal = Some(CommandError::Invalid);
            let _ = self.in_progress.push(Origin {
                head,
                via: self.id,
                sender: Sender::Peer,
                version: 1,
                refusal,
            });
        }
        is_appended
    }

    fn last_number(&self, key: ValueKey) -> u64 {
        self.stored.machine.last_call(key.client()).map_or(0, |(number, _)| number)
    }
}
