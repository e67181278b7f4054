//! The commands that a [`Sequencer`](super::Sequencer) finds in the log, and its replies.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::num::NonZeroU32;
use core::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{BatchReply, CapacityChange, Commands, LockBatch, Schemas};
use crate::exactly_once::CommandId;
use crate::lock_service::lease_holder::Action;
use crate::lock_service::{self, Name, Token};
use crate::{ClusterId, CommandIndex, NodeId};

/// The longest name of a lock, in bytes.
pub const MAX_NAME_BYTES: usize = 128;

/// The name of a lock in the lock table of a [`Sequencer`](super::Sequencer).
pub type LockName = Name<MAX_NAME_BYTES>;

/// A command of the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Operation {
    /// All replicas compute their digests.
    Compare {
        /// The node that serves meanwhile, if hashing the state is a long pause.
        spared: Option<NodeId>,
    },
    /// Single commands of the application, each of which shares its index with the tick before it. Only
    /// clusters at the first level append this kind.
    CommandsSharingTicks(Commands),
    /// A call of a session with one lock. Clusters at the first level, and clients of the first release, make
    /// this kind.
    Lock(Box<LockCall>),
    /// A node asks for its turn to take a snapshot, or ends that turn.
    Turn(TurnRequest),
    /// Takes a lock from its holders, for an operator.
    BreakLock(Box<LockName>),
    /// Replaces the recorded schemas, if this is their next revision.
    Schemas(Box<Schemas>),
    /// Runs of commands. Each command takes two indexes, of which its tick gets the lower one. Needs
    /// [`Level::RUNS`](crate::cluster::Level::RUNS).
    Runs(Commands),
    /// Calls of shared sessions. Needs [`Level::SHARED_SESSIONS`](crate::cluster::Level::SHARED_SESSIONS).
    Locks(Vec<LockBatch>),
    /// Changes the limits of the lock table. Needs the same level.
    LockCapacity(Box<CapacityChange>),
}

impl Operation {
    /// The commands of the application, if this is a batch of either kind.
    #[must_use]
    pub const fn commands(&self) -> Option<&Commands> {
        match self {
            Self::Runs(batch) | Self::CommandsSharingTicks(batch) => Some(batch),
            Self::Compare { .. }
            | Self::Lock(_)
            | Self::Locks(_)
            | Self::LockCapacity(_)
            | Self::Turn(_)
            | Self::BreakLock(_)
            | Self::Schemas(_) => None,
        }
    }
}

/// A step of a node that takes its turn at a costly copy of the state. The log only orders these steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TurnRequest {
    /// The node asks for the turn.
    Enter(NodeId),
    /// The node has finished.
    Leave(NodeId),
    /// With 0, the node is busy. The first release also sends the numbers of places in a queue.
    Renew(NodeId, u64),
}

/// What the log has done with an operation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// The consistency check is passed on to the application.
    Compare,
    /// The reply to [`Operation::CommandsSharingTicks`]: one disposition for each command.
    Commands(Vec<Disposition>),
    /// The reply of the lock table.
    Lock(lock_service::Reply),
    /// The request for a turn is passed on to the host.
    Turn,
    /// The reply to [`Operation::BreakLock`]: true if the lock was held.
    BreakLock(bool),
    /// The schemas were recorded, unless another revision came first.
    Schemas,
    /// The reply to each call of a shared session.
    Locks(Vec<BatchReply>),
    /// The limits of the lock table were changed.
    LockCapacity,
    /// The reply to [`Operation::Runs`]: one verdict for each run, or several if its commands fare
    /// differently.
    Runs(Vec<Verdict>),
}

impl Reply {
    /// The verdicts on the commands of either kind of batch, in their order. Empty for other replies.
    #[must_use]
    pub fn into_verdicts(self) -> Vec<Verdict> {
        match self {
            Self::Runs(verdicts) => verdicts,
            Self::Commands(dispositions) => {
                dispositions.into_iter().map(|disposition| Verdict { count: 1, disposition }).collect()
            }
            Self::Compare
            | Self::Lock(_)
            | Self::Turn
            | Self::BreakLock(_)
            | Self::Schemas
            | Self::Locks(_)
            | Self::LockCapacity => Vec::new(),
        }
    }
}

/// What the log has done with consecutive commands of one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// The number of commands. It is 1 for a repetition.
    pub count: usize,
    /// The disposition of the first command. Further accepted ones [follow it](index_in_run).
    pub disposition: Disposition,
}

/// The index of the command at `offset` in an accepted run, whose first command has the index `first`.
#[must_use]
pub const fn index_in_run(first: CommandIndex, offset: usize) -> CommandIndex {
    CommandIndex::new(first.get().saturating_add(2 * offset as u64))
}

/// What the log has done with a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Disposition {
    /// The command is passed on to the application, at this index.
    Accepted(CommandIndex),
    /// The command was executed at this earlier index.
    Repeated(CommandIndex),
    /// The key of the command belongs to another command.
    Conflict,
    /// The command is so old that the log cannot tell whether it was executed before, so it is not executed
    /// now.
    Unknown,
    /// The lock that fences the command is not held.
    LockLost,
    /// The table of idempotency keys has no space for the key of the command.
    KeysFull,
}

/// A command of the application.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Encoded {
    /// The first version of the application that knows the command.
    pub version: u8,
    /// The command, [encoded in that version](crate::codec::encode_in).
    pub bytes: Bytes,
    /// Identifies the repetitions of the command. `None` if it is sent only once.
    pub id: Option<Box<CommandId>>,
    /// The grant without which the command must not take effect.
    pub fence: Option<Box<Fence>>,
}

/// A call of a session with one lock.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LockCall {
    /// The random ID of the holder, whose upper half identifies its [owner](owner_of). Only calls with this
    /// ID can use the holder's session.
    pub holder: u64,
    /// The next step of the holder's [`LeaseHolder`](crate::lock_service::lease_holder::LeaseHolder).
    pub action: Action,
    /// The lock that the holder has or wants.
    pub name: LockName,
    /// 1 for a mutex, and more for a semaphore.
    pub max_holders: NonZeroU32,
    /// The cluster that has opened the session, once the holder knows it.
    pub cluster: Option<ClusterId>,
    /// The fencing token of the grant, once the holder has one.
    pub token: Option<Token>,
    /// The time for which the node may withhold the reply while the holder waits. `None` if the holder does
    /// not wait.
    pub timeout: Option<Duration>,
    /// The call came over the connection of a client. The node that receives the call sets this.
    pub is_of_client: bool,
}

/// A grant that has to last until a command is applied.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Fence {
    /// The cluster that has made the grant.
    pub cluster: ClusterId,
    /// The [holder](LockCall::holder) that has the grant.
    pub holder: u64,
    /// The lock that was granted.
    pub name: LockName,
    /// The fencing token of the grant.
    pub token: Token,
}

impl Encoded {
    /// The idempotency key, if the command has one.
    #[must_use]
    #[inline]
    pub fn key(&self) -> Option<&str> {
        self.id.as_ref()?.key()
    }
}

/// The client or node to which a holder belongs, taken from the upper 32 bits of the holder's ID.
#[must_use]
pub const fn owner_of(holder: u64) -> u32 {
    (holder >> 32) as u32
}
