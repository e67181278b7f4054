//! The calls of a session that several lock guards share.

use alloc::vec::Vec;
use core::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use crate::ClusterId;
use crate::exactly_once::sequencer::LockName;
use crate::lock_service::lease_holder::Action;
use crate::lock_service::{Capacity, Reply};

/// One call of a shared session: a step of its lease, and the requests that its guards have made since the
/// last call.
///
/// A client has one batch of a session in flight, and names a lock in it at most once. Until an answer has a
/// result for a request, each later batch repeats that request or releases its lock. The steps of a batch
/// take effect before those of all later batches, or never.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LockBatch {
    /// The ID of the session's holder: its [owner](crate::exactly_once::sequencer::owner_of), and a serial
    /// number that rises with each session of that owner.
    pub holder: u64,
    /// Opens, renews or closes the session.
    pub action: Action,
    /// Rises with each batch of the session.
    pub sequence: u64,
    /// The number of the session's [`News`] that the client has processed.
    pub seen: u64,
    /// At most [`MAX_STEPS`](Self::MAX_STEPS).
    pub steps: Vec<LockStep>,
    /// The cluster that has opened the session, once the holder knows it.
    pub cluster: Option<ClusterId>,
    /// The call came over the connection of a client. The node that receives the call sets this.
    pub is_of_client: bool,
}

/// The request of one guard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockStep {
    /// Requests a lock. A repetition keeps the grant or the place in the queue.
    Acquire {
        /// The lock.
        name: LockName,
        /// 1 for a mutex, and more for a semaphore.
        max_holders: NonZeroU32,
        /// The request is queued if it cannot be granted at once.
        waits: bool,
    },
    /// Releases a lock, or ends the wait for it.
    Release(LockName),
}

/// The answer to a [`LockBatch`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchReply {
    /// The result of the batch's action. `None` if it was not executed, because the client has to process
    /// these news first.
    pub lease: Option<Reply>,
    /// What has happened before the steps.
    pub news: News,
    /// The result of each step. Empty if the steps were not executed.
    pub steps: Vec<Reply>,
}

/// The changes to a session's requests that its own calls have not caused, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct News {
    /// The number of earlier items.
    pub first: u64,
    /// [`Reply::Granted`] if a wait has ended, and [`Reply::NotHeld`] if an operator has broken the lock.
    pub items: Vec<(LockName, Reply)>,
}

/// A change of the limits of the lock table. A limit that is `None` stays as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CapacityChange {
    /// See [`Capacity::sessions`].
    pub sessions: Option<usize>,
    /// See [`Capacity::locks`].
    pub locks: Option<usize>,
    /// See [`Capacity::waiters`].
    pub waiters: Option<usize>,
}

impl LockBatch {
    /// The most steps of a batch, and the most news of an answer.
    pub const MAX_STEPS: usize = 1024;
}

impl BatchReply {
    /// A reply without news and steps.
    #[must_use]
    pub fn only(lease: Reply) -> Self {
        Self { lease: Some(lease), news: News::default(), steps: Vec::new() }
    }
}

impl CapacityChange {
    pub(super) fn applied_to(self, old: Capacity) -> Capacity {
        Capacity {
            sessions: self.sessions.unwrap_or(old.sessions),
            locks: self.locks.unwrap_or(old.locks),
            waiters: self.waiters.unwrap_or(old.waiters),
        }
    }
}
