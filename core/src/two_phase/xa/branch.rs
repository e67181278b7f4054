//! One transaction at one resource: the next call, and the next report.
//!
//! ```text
//!  Queued -> Preparing -+-> Prepared <-> Checking ----.
//!                |      |                   | missing  +--> Due <-> Ending -> Ended
//!                v      +-> Uncertain <-----'         |
//!           Cancelling -'       '---------------------'
//! ```

use super::{Decision, Failure, Report};
use crate::{CommandIndex, Instant};
use bytes::Bytes;

#[derive(Debug)]
pub(super) struct Branch {
    pub(super) step: Step,
    /// What the coordinator expects of this branch; `None` if it expects nothing.
    pub(super) demand: Option<Demand>,
    /// The reason why the resource cannot commit.
    pub(super) failure: Option<Failure>,
}

/// What the coordinator expects of a branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Demand {
    /// Do not prepare the transaction yet, because another resource has to vote first.
    Defer,
    /// Prepare the transaction, and report the vote.
    Vote,
    /// Stay prepared, because other votes are missing.
    Wait,
    /// Stay prepared until an operator decides.
    Keep,
    /// Commit or abort the transaction, and report that.
    Apply(Decision),
}

/// The state of a branch at its resource.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The write waits for its prepare. The index is that of the log entry which requested it.
    Queued(CommandIndex, Bytes),
    /// The call to prepare is in progress.
    Preparing,
    /// The transaction is aborted, and the prepare in progress was told to stop.
    Cancelling,
    /// The resource has prepared the transaction, and must not lose it.
    Prepared,
    /// The resource has prepared the transaction, and is listing its prepared transactions. If that list
    /// lacks this transaction, the resource has lost it.
    Checking,
    /// The resource may or may not have prepared the transaction.
    Uncertain,
    /// The call that applies the decision begins at this time.
    Due(Decision, Instant),
    /// The call that applies the decision is in progress.
    Ending(Decision),
    /// The resource does not have the transaction. The variant holds the decision if this process has applied
    /// one.
    Ended(Option<Decision>),
}

impl Branch {
    pub(super) const fn new(step: Step) -> Self {
        Self { step, demand: None, failure: None }
    }

    /// Advances the branch to match what the coordinator expects. A queued prepare is dropped if no vote is
    /// needed any more, and a known decision is scheduled. The commit of a `Prepared` branch is scheduled by
    /// `on_listing` instead.
    pub(super) fn follow(&mut self, now: Instant) {
        self.step = match (&self.step, self.demand) {
            (Step::Queued(..), Some(Demand::Defer | Demand::Vote)) => return,
            (Step::Queued(..), _) => Step::Ended(None),
            (Step::Prepared | Step::Checking, Some(Demand::Apply(Decision::Abort))) => {
                Step::Due(Decision::Abort, now)
            }
            (Step::Uncertain, Some(Demand::Apply(decision))) => Step::Due(decision, now),
            (_, _) => return,
        };
    }

    /// Returns true if the transaction was aborted while its prepare is in progress. That prepare should be
    /// cancelled, because it may wait for one lock while it holds others.
    pub(super) fn should_cancel_prepare(&self) -> bool {
        self.step == Step::Preparing && self.demand == Some(Demand::Apply(Decision::Abort))
    }

    /// Returns true if the transaction is to commit, but the resource first has to list its prepared
    /// transactions. Committing a transaction that the resource has lost succeeds without an effect, so only
    /// a listing before the commit can reveal the loss.
    pub(super) fn awaits_listing(&self) -> bool {
        self.step == Step::Prepared && self.demand == Some(Demand::Apply(Decision::Commit))
    }

    /// Updates the branch after the resource has listed its prepared transactions. `is_listed` tells whether
    /// the list contains this transaction, and is `None` if the call failed.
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

    /// The report that the coordinator still needs about this branch, if any.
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

    /// Returns true if a call is in progress, or the call for a decision is due.
    pub(super) const fn is_busy(&self) -> bool {
        matches!(self.step, Step::Preparing | Step::Cancelling | Step::Due(..) | Step::Ending(_))
    }
}
