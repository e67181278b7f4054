//! The steps before a search, which lead to a state that is worth searching.

use super::counterexample::Counterexample;
use super::node::{Action, Step};
use super::search::Search;
use super::{ExploredWorkload, RequestKind};
use quorate::DurableMachine;
use std::fmt::Debug;
use std::iter;

impl<M, S> Search<'_, M, S>
where
    M: DurableMachine<Request: Clone> + Debug + 'static,
    S: ExploredWorkload<M>,
{
    /// Lets node 1 lead, and submits the requests of the setup to it. After each step, its timers expire
    /// again, which lets the others know what is committed.
    pub(super) fn set_up(&mut self) -> Result<Option<Counterexample>, RequestKind> {
        let Some(requests) = self.bounds.setup else { return Ok(None) };
        let requests = (1..).zip(requests).map(|(number, &kind)| Action::Request { kind, number });
        for action in iter::once(Action::Expire).chain(requests).flat_map(|action| [action, Action::Expire]) {
            let before = self.visited.len();
            let violation = self.settle_after(Step { node: 0, action });
            if violation.is_some() {
                return Ok(violation);
            }
            if let Action::Request { kind, .. } = action
                && self.visited.len() == before
            {
                return Err(kind);
            }
        }
        self.bounds.timeouts += self.visited.get(self.visited.last()).state.timeouts;
        Ok(None)
    }

    /// Takes a step, and then all that follow from it. Messages without effect are lost.
    fn settle_after(&mut self, step: Step) -> Option<Counterexample> {
        let (mut at, mut steps) = (self.visited.last(), vec![step]);
        while self.visited.len() < self.bounds.max_states
            && let Some(step) = steps.pop()
        {
            let violation = self.violation(at, step);
            if violation.is_some() {
                return violation;
            }
            if self.visited.last() > at {
                at = self.visited.last();
                steps = self.possible_steps(at);
                steps.retain(|step| {
                    matches!(step.action, Action::Deliver(_) | Action::Sync | Action::SnapshotJob)
                });
            }
        }
        let none = self.sets.number_of(Vec::new());
        self.visited.lose_messages(none);
        None
    }
}
