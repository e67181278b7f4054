//! The application's state on its way into a snapshot, and out of one (Raft 7).
//!
//! ```text
//!  application                     Raft                         driver
//!  Request::Compact       ----->   adds the members    ----->   SnapshotRequest::Write
//!  Event::SnapshotLoaded  <-----   takes the members   <-----   SnapshotResult::Loaded
//! ```
//!
//! So the driver knows nothing of the application, and the application nothing of the store.
//! [`Replicated`](crate::Replicated) owns its application, and writes its snapshots without this copy.

use super::{Member, Raft, Reason, TooManyMembers};
use crate::codec::{self, BufferFull, Malformed, Sink, decode, decode_exact, encode};
use crate::space::List;
use crate::{
    Command, GroupId, Instant, Position, RestoreError, Snapshot, SnapshotId, SnapshotRequest, Space,
};
use core::fmt::Debug;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// The state that an application derives from the commands of a [`Raft`] log. Any type with serde's traits
/// qualifies. Without the feature `alloc`, its encoding is checked on the stack, and may have at most 64 KiB.
/// The [compact](crate::space::Compact) profile omits that check.
pub trait SnapshotState: Debug + Serialize + DeserializeOwned + 'static {}

impl<A: Debug + Serialize + DeserializeOwned + 'static> SnapshotState for A {}

/// The default state of a [`Raft`] node. This type has no values, so the log cannot be compacted. Name your
/// own state as the third parameter: `Raft<Command, Space, State>`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NoState {}

/// A snapshot that is not durable yet.
#[derive(Debug)]
pub(super) struct UnwrittenSnapshot<S: Space, A> {
    last_included: Position,
    members: S::PeerList<Member>,
    state: A,
    /// The driver has the request to write this snapshot, and has not answered.
    is_requested: bool,
}

impl<S: Space, A: Serialize> Snapshot for UnwrittenSnapshot<S, A> {
    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        sink.put(&[codec::VERSION])?;
        encode_members(&self.members, sink)?;
        encode(&self.state, sink)
    }
}

/// The state from a loaded snapshot. It is dropped once the application has seen it.
#[derive(Debug)]
pub(super) struct LoadedState<A> {
    pub(super) last_included: Position,
    pub(super) state: A,
    is_reported: bool,
}

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// Returns true if the application should make a [`Request::Compact`](super::Request::Compact) now.
    ///
    /// That is so when applied entries fill half of the window, or when the log has no space for the largest
    /// command. A leader waits for the latter while a follower catches up. Ask on every node, after its
    /// events: a follower with a full log accepts no entries.
    pub fn is_compaction_due(&self) -> bool {
        if self.unwritten_snapshot.is_some() || self.knows_removal() || !self.is_compactable(self.applied()) {
            return false;
        }

        if !self.accepts_command(self.config.append_bytes) || self.awaits_snapshot() {
            return true;
        }

        // Each new snapshot restarts the transfer of the previous one.
        // Rule raft.state.needed: A leader keeps its log for a follower that catches up, while it has space.
        if self.is_log_needed(self.last_applied) {
            return false;
        }

        let (entries, bytes) = self.log_usage_to(self.last_applied);
        entries >= S::WINDOW / 2 || bytes >= self.config.window_bytes / 2
    }

    /// Checks that a snapshot of `state` can replace the log up to `last_included`.
    pub(super) fn admit_state(&self, last_included: Position, state: &A) -> Result<(), Reason> {
        // Rule raft.state.one: A node writes one snapshot at a time, because a checkpoint deletes the others.
        if self.unwritten_snapshot.is_some() {
            return Err(Reason::SnapshotPending);
        }
        if !self.is_compactable(last_included) {
            return Err(Reason::NotCompactable);
        }

        // Rule raft.state.decodes: A state that cannot be read back does not replace the log.
        if S::ENCODING_CHECKS {
            let decodes = |bytes: &[u8]| decode_exact::<A>(bytes).is_ok();
            codec::check_readable(&|sink| encode(state, sink), &decodes).map_err(Reason::StateEncoding)?;
        }
        Ok(())
    }

    pub(super) fn begin_snapshot(&mut self, last_included: Position, state: A) {
        let members = self.members_at(last_included.index);
        self.unwritten_snapshot =
            Some(UnwrittenSnapshot { last_included, members, state, is_requested: false });
    }

    /// Replaces the log by a snapshot that has become durable.
    pub(super) fn on_snapshot_written(
        &mut self,
        now: Instant,
        snapshot: SnapshotId,
    ) -> Result<(), RestoreError> {
        // Rule raft.state.requested: Only a snapshot with the members and the state replaces the log.
        if self.unwritten_at(snapshot.last_included).is_none() {
            return Err(RestoreError::SnapshotUnrequested);
        }

        self.unwritten_snapshot = None;
        let trailing_bytes = 0;
        // This fails only if a later snapshot from the leader has replaced the log meanwhile.
        let _ = self.compact(now, snapshot, self.last_applied, trailing_bytes);
        Ok(())
    }

    pub(super) const fn on_snapshot_abandoned(&mut self) {
        if let Some(unwritten) = &mut self.unwritten_snapshot {
            unwritten.is_requested = false;
        }
    }

    /// Restores the members from a snapshot, and keeps its state for the application.
    pub(super) fn on_snapshot_loaded(
        &mut self,
        now: Instant,
        snapshot: SnapshotId,
        mut bytes: &[u8],
    ) -> Result<(), RestoreError> {
        // The request is repeated, so a slow driver may answer it twice.
        if !self.awaits_snapshot_load(snapshot) {
            return Ok(());
        }

        let version = decode(&mut bytes)?;
        if version != codec::VERSION {
            return Err(Malformed::Version(version).into());
        }
        let members = decode_members::<S>(&mut bytes)?;
        let state = decode_exact(bytes)?;

        self.finish_snapshot_load(now, &members)?;
        // Rule raft.state.reported: The application gets the state of each snapshot that is loaded.
        self.loaded_state =
            Some(LoadedState { last_included: snapshot.last_included, state, is_reported: false });
        Ok(())
    }

    #[cold]
    pub(super) fn plan_write_snapshot(&mut self) -> Option<SnapshotRequest> {
        // Rule raft.state.checkpointing: A snapshot waits for a checkpoint in progress, which would delete
        // it.
        if self.is_checkpointing() {
            return None;
        }

        let unwritten = self.unwritten_snapshot.as_mut().filter(|unwritten| !unwritten.is_requested)?;
        unwritten.is_requested = true;
        Some(SnapshotRequest::Write { group: GroupId::default(), last_included: unwritten.last_included })
    }

    /// Returns true once for each loaded state. The next call frees that state.
    pub(super) fn plan_loaded_state(&mut self) -> bool {
        self.loaded_state.take_if(|loaded| loaded.is_reported);

        let Some(loaded) = &mut self.loaded_state else { return false };
        loaded.is_reported = true;
        true
    }

    pub(super) fn unwritten_at(&self, last_included: Position) -> Option<&dyn Snapshot> {
        let unwritten = self.unwritten_snapshot.as_ref()?;
        if unwritten.last_included == last_included { Some(unwritten) } else { None }
    }

    pub(super) fn is_writing_snapshot(&self) -> bool {
        self.unwritten_snapshot.as_ref().is_some_and(|unwritten| unwritten.is_requested)
    }
}

/// Encodes the members in a snapshot: their number, and then each of them.
#[inline(always)]
pub(crate) fn encode_members(members: &[Member], sink: &mut dyn Sink) -> Result<(), BufferFull> {
    encode(&(members.len() as u64), sink)?;
    for member in members {
        encode(member, sink)?;
    }
    Ok(())
}

#[inline(always)]
pub(crate) fn decode_members<S: Space>(bytes: &mut &[u8]) -> Result<S::PeerList<Member>, RestoreError> {
    let mut members = S::PeerList::default();
    for _ in 0..decode::<u64>(bytes)? {
        members.push(decode(bytes)?).map_err(|_| TooManyMembers)?;
    }
    Ok(members)
}
