//! One transaction at one resource: the next call, and the next report.
//!
//! ```text
//!  Queued -> Preparing -+-> Prepared <-> Checking ----.
//!                |      |                   | missing  +--> Due <-> Ending -> Ended
//!                v      +-> Uncertain <-----'         |
//!           Cancelling -'       '---------------------'
//! ```

use super::{Decision, Failure, Report};
use crate::{Index, Instant};
use bytes::Bytes;

#[derive(Debug)]
pub(super) struct Branch {
    pub(super) step: Step,
    /// `None` if the coordinator waits for nothing.
    pub(super) demand: Option<Demand>,
    /// The reason why the resource cannot commit.
    pub(super) failure: Option<Failure>,
}

/// The state of a branch at the coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Demand {
    Vote,
    /// Other votes are missing.
    Wait,
    /// An operator has to decide.
    Keep,
    Apply(Decision),
}

/// The state of a branch at its resource.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Has the entry that has requested it, and the write.
    Queued(Index, Bytes),
    Preparing,
    /// The transaction is aborted, and the prepare in progress was told to stop.
    Cancelling,
    /// The resource has to have the transaction.
    Prepared,
    /// The same, and the listing in progress has to show it.
    Checking,
    /// The resource may have the transaction.
    Uncertain,
    /// The call for a decision begins at this time.
    Due(Decision, Instant),
    Ending(Decision),
    /// The resource does not have the transaction. This process has made the call for a decision, if any.
    Ended(Option<Decision>),
}

impl Branch {
    pub(super) const fn new(step: Step) -> Self {
        Self { step, demand: None, failure: None }
    }

    /// Takes the step that the coordinator's state allows.
    pub(super) fn follow(&mut self, now: Instant) {
        self.step = match (&self.step, self.demand) {
            (Step::Queued(..), Some(Demand::Vote)) => return,
            (Step::Queued(..), _) => Step::Ended(None),
            (Step::Prepared | Step::Checking, Some(Demand::Apply(Decision::Abort))) => {
                Step::Due(Decision::Abort, now)
            }
            (Step::Uncertain, Some(Demand::Apply(decision))) => Step::Due(decision, now),
            (_, _) => return,
        };
    }

    /// Returns true if the prepare in progress has become useless. It may wait for a lock, and hold others.
    pub(super) fn prepares_in_vain(&self) -> bool {
        self.step == Step::Preparing && self.demand == Some(Demand::Apply(Decision::Abort))
    }

    /// Returns true if a commit waits for a listing. Committing a transaction that the resource has lost
    /// succeeds without an effect, so only a listing before the commit can show the loss.
    pub(super) fn awaits_listing(&self) -> bool {
        self.step == Step::Prepared && self.demand == Some(Demand::Apply(Decision::Commit))
    }

    /// Processes the end of a listing. `is_listed` is `None` if that has failed.
    pub(super) fn on_listing(&mut self, now: Instant, is_listed: Option<bool>) {
        self.step = match (&self.step, is_listed, self.demand) {
            (Step::Checking, Some(false), _) => {
                // Rule xa.lost: A resource that has lost a transaction does not count as having applied it.
                self.failure = Some(Failure::new("it has lost the prepared transaction", None));
                Step::Uncertain
            }
            (Step::Checking, Some(true), Some(Demand::Apply(decision))) => Step::Due(decision, now),
            (Step::Checking, ..) => Step::Prepared,
            (Step::Uncertain, Some(false), Some(Demand::Keep)) => Step::Ended(None),
            (..) => return,
        };
        self.follow(now);
    }

    /// The news for the coordinator.
    pub(super) fn report(&self) -> Option<Report> {
        match (self.demand?, &self.step, &self.failure) {
            (Demand::Vote | Demand::Wait, _, Some(failure)) => Some(Report::Refused(failure.clone())),
            (Demand::Vote, Step::Prepared | Step::Checking | Step::Ended(Some(Decision::Commit)), None) => {
                Some(Report::Prepared)
            }
            (Demand::Apply(Decision::Commit), Step::Ended(_), Some(_))
            | (Demand::Apply(Decision::Abort), Step::Ended(Some(Decision::Commit)), _) => Some(Report::Mixed),
            (Demand::Apply(_), Step::Ended(_), _) | (Demand::Keep, Step::Ended(None), _) => {
                Some(Report::Ended)
            }
            (..) => None,
        }
    }

    /// Returns true if a call is in progress, or a decision waits for one.
    pub(super) const fn is_busy(&self) -> bool {
        matches!(self.step, Step::Preparing | Step::Cancelling | Step::Due(..) | Step::Ending(_))
    }
}
