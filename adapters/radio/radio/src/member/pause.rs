//! The pause between the owners of an exclusive output.
//!
//! The next owner has to wait until the output of the previous one is safe, and that board may be dead. So
//! the cluster keeps the longest pause that any member has needed, as one of its [values](super::values). A
//! member switches its output on only in a state whose pause covers that output. Each later state, and so
//! each state with another owner, has at least that pause.
//!
//! ```text
//!  follower                            leader
//!     | -- hello, number 0 ------------> |   at each heartbeat, while the pause is too short
//!     | <------------------ invitation - |
//!     | -- the call of the value ------> |   one entry in the log
//! ```

use super::Member;
use super::values::ValueKey;
use crate::request::{Head, put_request};
use crate::{MessageKind, Request};
use embedded_storage::nor_flash::NorFlash;
use quorate::replicated::Call;
use quorate::{Bounded, Instant};

/// The number of a hello. No write has it, so that the invitation after a write causes no further one.
const HELLO: u64 = 0;

impl<A: Bounded, F: NorFlash, const NODES: usize, const CHANGES: bool> Member<'_, A, F, NODES, CHANGES> {
    /// Declares how long an exclusive output of this board can stay unsafe after another board has become
    /// its owner. The member raises the cluster's [pause](Self::pause_millis) to that time. Keep the output
    /// off until it has.
    pub const fn need_pause(&mut self, millis: u32) {
        self.needed_pause_millis = millis;
    }

    /// The longest pause that any member has [needed](Self::need_pause), as of the [state](Self::state). The
    /// next owner of an output waits for this long.
    pub fn pause_millis(&self) -> u32 {
        self.value(ValueKey::Pause) as u32
    }

    /// On a leader, raises the pause to the one that this board needs.
    pub(super) fn poll_pause(&mut self, now: Instant) {
        if self.is_pause_short() && self.stored.machine.accepts_calls() {
            self.write_value(now, ValueKey::Pause, self.needed_pause_millis.into());
        }
    }

    /// Asks the leader for an invitation to raise the pause. A follower calls this at each heartbeat.
    pub(super) fn ask_for_pause(&mut self, now: Instant) {
        if let Some(leader) = self.leader
            && self.is_pause_short()
            && self.state().is_some()
        {
            let call = Call { number: HELLO, ..self.value_call(ValueKey::Pause, 0) };
            self.send(now, leader, MessageKind::Request, &Head { call, stamp: Instant::default() }.packet());
            self.sleep.listen(now, 2 * self.timing.round_trip);
        }
    }

    /// Handles the leader's answer to a call of a value, and follows an invitation to raise the pause.
    pub(super) fn on_value_response(&mut self, now: Instant, answered: &Head) {
        if let Some(leader) = self.leader
            && answered.call.number == HELLO
            && self.is_pause_short()
        {
            let call = self.value_call(ValueKey::Pause, self.needed_pause_millis.into());
            let mut packet = Head { call, stamp: answered.stamp }.packet();
            // A packet has space for far more than these two bytes.
            let _ = put_request::<A>(&Request::WriteValue, &mut packet);
            self.send(now, leader, MessageKind::Request, &packet);
        }
    }

    fn is_pause_short(&self) -> bool {
        self.needed_pause_millis > 0 && self.pause_millis() < self.needed_pause_millis
    }
}
