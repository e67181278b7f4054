//! Queries of the saga table.

use super::Step;
use crate::lock_service::Name;
use heapless::Vec;
use serde::{Deserialize, Serialize};

/// Sagas in one page of [`Query::Sagas`].
pub const PAGE_LEN: usize = 16;

/// Query, which changes nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query<T = Name> {
    /// State of a saga: [`QueryReply::Saga`].
    Saga {
        /// The name under which the saga was started.
        saga: T,
    },
    /// Page of sagas, sorted by name: [`QueryReply::Sagas`].
    Sagas {
        /// Only sagas with this status.
        status: Option<SagaStatus>,
        /// Last name of the previous page.
        after: Option<T>,
    },
    /// Asks if a step waits for a worker: [`QueryReply::Ready`].
    Ready {
        /// As in [`Step::queue`].
        queue: T,
    },
}

/// Reply to a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueryReply<T = Name, const LENGTH: usize = 4> {
    /// The saga and its steps; `None` if it does not exist.
    Saga(Option<(SagaSummary<T>, Vec<StepState<T>, LENGTH>)>),
    /// Page of sagas. Only the last page is shorter than [`PAGE_LEN`].
    Sagas(Vec<SagaSummary<T>, PAGE_LEN>),
    /// True if a step waits in the queue.
    Ready(bool),
}

/// State of a saga.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SagaSummary<T = Name> {
    /// Name of the saga.
    pub saga: T,
    /// Whether the saga is running or compensating, or how it has ended.
    pub status: SagaStatus,
    /// Attempts at the current operation.
    pub attempts: u32,
    /// The worker that holds the current step.
    pub worker: Option<T>,
    /// True if the saga was aborted because it missed its deadline.
    pub has_timed_out: bool,
}

/// Status of a saga.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SagaStatus {
    /// The saga is performing its actions.
    Running,
    /// The saga is being undone.
    Compensating,
    /// [`STUCK_ATTEMPTS`](super::STUCK_ATTEMPTS) attempts at an operation were not successful. The operation
    /// is still being repeated.
    Stuck,
    /// All actions took effect.
    Done,
    /// All actions that may have taken effect were compensated.
    Undone,
    /// The cluster was restored or recovered, and the old one may have completed or undone the saga. No step
    /// runs until an operator [decides](super::Command::Resolve).
    InDoubt,
}

/// Step of a saga with its progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepState<T = Name> {
    /// The step as the client submitted it. Its payload is empty in an [outcome](super#ended-sagas).
    pub step: Step<T>,
    /// Whether the step's action may have taken effect.
    pub status: StepStatus,
    /// Result of the action.
    pub result: Option<T>,
    /// Reason for the last failure, until the action takes effect.
    pub error: Option<T>,
}

/// Status of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepStatus {
    /// The action was never started.
    Waiting,
    /// The action was started, and may have taken effect.
    Started,
    /// The action took effect.
    Done,
    /// The action failed and had no effect.
    Failed,
    /// The action was compensated.
    Undone,
}

impl<T> StepState<T> {
    pub(super) const fn new(step: Step<T>) -> Self {
        Self { step, status: StepStatus::Waiting, result: None, error: None }
    }

    /// Returns true if the action may have taken effect, and was not compensated.
    pub(super) const fn may_have_effect(&self) -> bool {
        matches!(self.status, StepStatus::Started | StepStatus::Done)
    }
}

/// Merges two sorted sequences.
pub(super) fn merge_by<I>(
    left: impl Iterator<Item = I>,
    right: impl Iterator<Item = I>,
    is_before: impl Fn(&I, &I) -> bool,
) -> impl Iterator<Item = I> {
    let mut left = left.peekable();
    let mut right = right.peekable();
    core::iter::from_fn(move || {
        let next_of_right = right.peek();
        left.next_if(|item| next_of_right.is_none_or(|other| is_before(item, other))).or_else(|| right.next())
    })
}
