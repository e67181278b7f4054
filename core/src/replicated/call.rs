//! Calls: commands that the leader appends directly, without a queue or an entry that opens a session.

use super::{LogOperation, Reason, Replicated};
use crate::{Application, EntryMeta, Index, Input, Instant, Machine, Space, codec};
use serde::{Deserialize, Serialize};

/// Identifies a command of a client. The client has one command in flight at a time, and repeats that command
/// until it receives the reply.
///
/// A call takes effect at most once, and never after a later call of its client. This guarantee never
/// expires, although only the last `SESSIONS` clients have a session. The first call of a client opens its
/// session.
///
/// The index `since` lets a node detect duplicates without a session. If the call was applied, its session
/// was used after `since`. Sessions are evicted in the order of their last use. So a call without a session
/// is new, provided that no evicted session was used after `since`.
///
/// Calls replace [`Request`](super::Request)s for commands in the [`Compact`](crate::space::Compact) profile.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// The ID of the client.
    pub client: u64,
    /// Greater than 0, and greater than the numbers of the client's earlier calls. A client that has lost
    /// count starts at a random number.
    pub number: u64,
    /// An index up to which the call is known to have had no effect. Use an index that a node had applied
    /// before the client first sent the call, or an index at which the call was [new](CallStatus::New).
    pub since: Index,
}

/// The state of a [`Call`] after the last applied entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallStatus<'a, R> {
    /// The call has had no effect so far.
    New,
    /// The call was applied in this entry. A call with a command has a reply.
    Applied(Index, Option<&'a R>),
    /// The call is refused, since it may have been applied, or its client has made a later one.
    Stale,
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// Returns true if this node leads, and has applied the entries of all earlier leaders.
    #[doc(hidden)]
    pub fn accepts_calls(&self) -> bool {
        self.has_led_at(self.applied.index)
    }

    /// Returns true if this node leads, and has applied the entry `index` as an entry of its term. No other
    /// leader has ever [accepted calls](Self::accepts_calls) with that entry as its last applied one.
    #[doc(hidden)]
    pub fn has_led_at(&self, index: Index) -> bool {
        self.raft.leader_first_index().is_some_and(|first| (first..=self.applied.index).contains(&index))
    }

    /// On a leader, a time before which no entry was committed that the [state](Self::application) lacks. A
    /// read of the state is linearizable if it was requested before that time (thesis 6.4).
    ///
    /// The time advances with each heartbeat that a quorum answers. This method compiles only in the
    /// [`Compact`](crate::space::Compact) profile.
    pub fn current_at(&self) -> Option<Instant> {
        const { assert!(S::CONFIRMATIONS, "only the profile `Compact` confirms its leaders: use a query") };

        // Rule call.current: The state of a leader is current only once it has applied all committed entries.
        let has_applied_all = self.accepts_calls() && self.applied.index >= self.raft.status().commit;
        if has_applied_all { self.raft.confirmed_at() } else { None }
    }

    /// Gives up the leadership, as a leader without a quorum does. In the [`Compact`](crate::space::Compact)
    /// profile, the node removes the calls that it could not commit from the end of its log. They can then
    /// take effect only if a follower has stored them.
    pub fn step_down(&mut self, now: Instant) {
        self.handle(now, Input::Wake);
        self.raft.step_down();
    }

    /// Returns true if the log is full, or waits for a follower that catches up.
    #[doc(hidden)]
    pub fn delays_calls(&self) -> bool {
        self.raft.is_pacing(0) || (self.is_log_nearly_full() && !self.is_exhausted())
    }

    /// Appends a call to the log. No event reports the outcome. Instead, the [status](Self::call_status) of
    /// the call changes when it is applied, which may never happen if this node loses its leadership. The
    /// caller checks that the command [decodes](codec::round_trip).
    ///
    /// This method compiles only in the [`Compact`](crate::space::Compact) profile.
    ///
    /// # Errors
    /// The command is too large or needs an [upgrade](Self::upgrade), the indexes are exhausted, or this node
    /// is busy: it [accepts no calls](Self::accepts_calls), [delays them](Self::delays_calls), or has not
    /// applied `since`. The number 0 is never accepted.
    #[doc(hidden)]
    pub fn propose_call(
        &mut self,
        now: Instant,
        call: &Call,
        command: Option<A::Command>,
    ) -> Result<(), Reason> {
        const { assert!(!S::FORWARDING, "calls need the profile `Compact`") };
        self.advance_clock(now);

        if self.is_exhausted() {
            return Err(Reason::Exhausted);
        }
        let limit_bytes = self.max_command_bytes();
        if command.as_ref().map_or(0, codec::encoded_bytes) > limit_bytes {
            return Err(Reason::TooLarge { limit_bytes });
        }

        let is_ready = call.number > 0
            && self.accepts_calls()
            && !self.delays_calls()
            && call.since <= self.applied.index;
        if !is_ready {
            return Err(Reason::Busy);
        }
        // Rule call.version: A call is refused until the version of its command is active.
        if command.as_ref().is_some_and(|command| self.needs_upgrade(command)) {
            return Err(Reason::NeedsUpgrade);
        }

        let is_appended = self.propose(LogOperation::Call { call: *call, command });
        if is_appended { Ok(()) } else { Err(Reason::Busy) }
    }

    /// Looks a call up in the sessions.
    #[doc(hidden)]
    pub fn call_status(&self, call: &Call) -> CallStatus<'_, A::Reply> {
        self.sessions.call_status(call)
    }

    /// The number of a client's last applied call, and how many further calls of other clients its session
    /// is sure to outlast. `None` if the client has no session.
    #[doc(hidden)]
    pub fn last_call(&self, client: u64) -> Option<(u64, usize)> {
        self.sessions.last_call(client)
    }

    pub(super) fn apply_call(&mut self, entry: EntryMeta, call: &Call, command: Option<&A::Command>) {
        // Rule call.once: A call is checked again when it is applied, since earlier entries may have made it
        // stale.
        if matches!(self.sessions.call_status(call), CallStatus::New) {
            let reply = command.map(|command| self.application.apply_as_root(entry, command));
            self.sessions.record_call(call, reply, entry);
        }
    }
}
