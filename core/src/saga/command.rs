//! Commands, replies and notifications.

use super::Decision;
use crate::lock_service::{Name, Token, Ttl};
use core::fmt::Debug;
use core::ops::Deref;
use core::time::Duration;
use heapless::Vec;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// Bytes that clients choose, such as names and results: [`Name`] inline, or a type that shares them on the
/// heap. The type has to sort and to encode as a slice of bytes does.
pub trait Text: Deref<Target = [u8]> + Clone + Debug + Ord + Serialize + DeserializeOwned + 'static {}

impl<T: Deref<Target = [u8]> + Clone + Debug + Ord + Serialize + DeserializeOwned + 'static> Text for T {}

/// Command to the saga table, for sagas of at most `LENGTH` steps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command<T = Name, const LENGTH: usize = 4> {
    /// Starts a saga: [`Reply::Started`], [`Reply::Exists`] or [`Reply::Full`].
    Start {
        /// Name of the saga, which the client chooses.
        saga: T,
        /// The steps, in the order of their actions.
        steps: Vec<Step<T>, LENGTH>,
        /// Position of the step that cannot be undone. Once that step has succeeded, the saga is always
        /// completed.
        pivot: Option<u32>,
        /// Time after which the saga is [aborted](Self::Abort), unless it has ended or started its pivot. A
        /// repeated command does not move this deadline.
        timeout: Option<Duration>,
        /// Time for which the saga stays in the table after its end.
        keep: Duration,
    },
    /// Claims a step for a worker: [`Reply::Claimed`] or [`Reply::Idle`]. If the reply is lost, the step is
    /// available again when the lease has expired.
    Claim {
        /// Name of the worker, for operators.
        worker: T,
        /// Duration of the lease.
        ttl: Ttl,
        /// The work that the worker can do.
        work: Work<T>,
    },
    /// Renews the lease of a step: [`Reply::Accepted`], [`Reply::TooLate`] or [`Reply::Stale`].
    Renew {
        /// From [`Task::saga`].
        saga: T,
        /// Token of the attempt.
        token: Token,
        /// Duration of the lease from now on.
        ttl: Ttl,
    },
    /// Reports the result of an attempt: [`Reply::Accepted`] or [`Reply::Stale`].
    Answer {
        /// From [`Task::saga`].
        saga: T,
        /// Token of the attempt.
        token: Token,
        /// Decides whether the saga continues, repeats the operation, or is undone.
        answer: Answer<T>,
    },
    /// Undoes a saga: [`Reply::Accepted`], [`Reply::TooLate`] or [`Reply::Stale`]. The compensation starts
    /// after a running action has ended.
    Abort {
        /// The name under which the saga was started.
        saga: T,
    },
    /// Decides a saga that is [in doubt](super::SagaStatus::InDoubt), for an operator. The reply is
    /// [`Reply::Accepted`] if the saga has this decision afterwards, and otherwise [`Reply::Stale`].
    Resolve {
        /// The name under which the saga was started.
        saga: T,
        /// A commit repeats each remaining action until it succeeds. An abort compensates all steps before
        /// the pivot, because the old cluster may have performed any of them.
        decision: Decision,
    },
    /// Keeps only the [outcome](super#ended-sagas) of each ended saga from now on: [`Reply::Accepted`].
    ///
    /// **Each replica has to be on the heap, and of a release that knows this command.** A cluster has such
    /// releases from [level](crate::cluster::Level) 1 on. An inline table replies [`Reply::Full`].
    KeepOutcomes {
        /// The table refuses new sagas while the outcomes have at least this size. A lower limit removes
        /// nothing.
        max_bytes: u64,
        /// If false, a table that already keeps outcomes retains its limit.
        overrides: bool,
    },
}

impl<T, const LENGTH: usize> Command<T, LENGTH> {
    /// The name of the saga, if the command has one.
    pub const fn saga(&self) -> Option<&T> {
        match self {
            Self::Start { saga, .. }
            | Self::Claim { work: Work::Saga(saga), .. }
            | Self::Renew { saga, .. }
            | Self::Answer { saga, .. }
            | Self::Abort { saga }
            | Self::Resolve { saga, .. } => Some(saga),
            Self::Claim { work: Work::Queue(_), .. } | Self::KeepOutcomes { .. } => None,
        }
    }
}

/// Step of a new saga.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step<T = Name> {
    /// Queue from which workers claim the step.
    pub queue: T,
    /// Input of the action and of the compensation.
    pub payload: T,
}

/// Selects the step that a worker claims.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Work<T = Name> {
    /// The step that has waited longest in this queue.
    Queue(T),
    /// The current step of this saga, also during the pause after a failure.
    Saga(T),
}

/// Result of an attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer<T = Name> {
    /// The operation took effect. The result of an action stays readable. The result of a compensation is
    /// dropped.
    Done(T),
    /// The operation failed, or its outcome is unknown, for this reason. The operation is repeated after a
    /// pause.
    Retry(T),
    /// The action had no effect and cannot succeed, for this reason. The saga is undone. If the operation is
    /// a compensation, or an action after the pivot, it is repeated instead.
    Failed(T),
}

/// The direction in which a worker runs a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Performs the step.
    Action,
    /// Undoes the step.
    Compensation,
}

/// Step that a worker has claimed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task<T = Name> {
    /// The name of the saga. With `step` and `operation`, it identifies a repeated operation.
    pub saga: T,
    /// Position of the step in the saga, from 0.
    pub step: u32,
    /// The kind of work.
    pub operation: Operation,
    /// Fencing token of the attempt, which the worker also sends to its service.
    pub token: Token,
    /// Input of the step.
    pub payload: T,
    /// Result of the action, for its compensation. `None` if the action never answered.
    pub result: Option<T>,
}

/// Reply to a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply<T = Name> {
    /// The saga exists, with these steps.
    Started,
    /// A saga with this name and other steps exists. The command had no effect.
    Exists,
    /// The worker holds this step until its lease expires.
    Claimed(Task<T>),
    /// No step of the requested queue or saga waits for a worker.
    Idle,
    /// The command took effect, now or before.
    Accepted,
    /// The token is not valid any more, or the saga does not exist or is not in doubt. The command had no
    /// effect.
    Stale,
    /// The command had no effect. An abort is too late if the saga is completed or in doubt, or its pivot was
    /// started. A renewal is too late if the saga has timed out; the action then has to answer within its
    /// current lease.
    TooLate,
    /// The table has no capacity for these steps, or its outcomes are at their limit. The command had no
    /// effect.
    Full,
}

/// Reports that a step waits for a worker. Notifications are only hints: a node that loads a snapshot misses
/// those of the entries that the snapshot covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notification<T = Name> {
    /// Queue of the step.
    pub queue: T,
}

impl<T: Text, const LENGTH: usize> crate::Command for Command<T, LENGTH> {}
