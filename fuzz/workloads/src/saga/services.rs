//! The services at which workers perform steps. They recognise repeated and late operations by the table that
//! `docs/protocols/guides/saga-barrier.md` describes.

use quorate::lock_service::Name;
use quorate::saga::Operation;
use quorate_sim::{Check, ensure};
use std::collections::{BTreeMap, BTreeSet};

/// A step of a saga.
type StepId = (Name, u32);

/// All services.
#[derive(Clone, Debug, Default)]
pub(super) struct Services {
    /// The barrier: steps whose action, and whose compensation, may not run any more.
    actions: BTreeSet<StepId>,
    compensations: BTreeSet<StepId>,
    /// Steps that are in effect.
    effects: BTreeSet<StepId>,
    /// Attempts at the action of each step that workers have received, unless the only one had no effect.
    started: BTreeMap<StepId, u32>,
}

/// The effect of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// It took effect.
    New,
    /// It took effect before.
    Repeated,
    /// The action was refused or compensated before.
    Blocked,
    /// There was no action to compensate.
    Empty,
}

impl Services {
    /// Executes an operation in one transaction.
    pub(super) fn perform(&mut self, step: &StepId, operation: Operation) -> Effect {
        let is_new_action = self.actions.insert(step.clone());
        match operation {
            Operation::Action if is_new_action => {
                self.effects.insert(step.clone());
                Effect::New
            }
            Operation::Action if self.effects.contains(step) => Effect::Repeated,
            Operation::Action => Effect::Blocked,
            Operation::Compensation if !self.compensations.insert(step.clone()) => Effect::Repeated,
            Operation::Compensation if is_new_action => Effect::Empty,
            Operation::Compensation => {
                self.effects.remove(step);
                Effect::New
            }
        }
    }

    /// Refuses an action, unless an earlier attempt took effect. If the step cannot be undone, also blocks
    /// the other attempts, since no compensation will do that.
    pub(super) fn refuse(&mut self, step: &StepId, is_pivot: bool) -> bool {
        let refuses = !self.effects.contains(step);
        if refuses && is_pivot {
            self.actions.insert(step.clone());
        }
        if refuses && (is_pivot || self.started.get(step) == Some(&1)) {
            self.started.remove(step);
        }
        refuses
    }

    pub(super) fn is_in_effect(&self, step: &StepId) -> bool {
        self.effects.contains(step)
    }

    /// A worker has received an operation.
    pub(super) fn on_claimed(&mut self, step: &StepId, operation: Operation) -> Check {
        if operation == Operation::Action {
            *self.started.entry(step.clone()).or_default() += 1;
            return Ok(());
        }
        let later = self.started.range((step.0.clone(), step.1 + 1)..).map(|(later, _)| later);
        let mut later = later.take_while(|(saga, _)| *saga == step.0);
        ensure(
            later.all(|later| self.compensations.contains(later)),
            "steps are compensated from the last one to the first",
            || format!("{step:?}"),
        )
    }

    /// Checks that each saga took effect as a whole, or that all its started steps were compensated.
    pub(super) fn check_outcomes(&self, sagas: &BTreeMap<Name, (u32, Option<u32>)>) -> Check {
        for (saga, (length, _)) in sagas {
            let steps = || (0..*length).map(|step| (saga.clone(), step));
            let in_effect = steps().filter(|step| self.effects.contains(step)).count();
            ensure(
                in_effect == 0 || in_effect == *length as usize,
                "a saga takes effect as a whole or not",
                || format!("{in_effect} of {length} steps of {saga} are in effect"),
            )?;
            let mut open =
                steps().filter(|step| self.started.contains_key(step) && !self.compensations.contains(step));
            ensure(in_effect > 0 || open.next().is_none(), "each started step is compensated", || {
                format!("saga {saga}")
            })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_and_repeated_operations_have_no_effect() {
        let (mut services, step) = (Services::default(), (Name::new("s").expect("short enough"), 0));
        assert_eq!(services.perform(&step, Operation::Compensation), Effect::Empty);
        assert_eq!(services.perform(&step, Operation::Action), Effect::Blocked);
        assert_eq!(services.perform(&step, Operation::Compensation), Effect::Repeated);
        assert!(services.effects.is_empty());
    }

    #[test]
    fn partial_outcome_is_detected() {
        let (mut services, saga) = (Services::default(), Name::new("s").expect("short enough"));
        let sagas = BTreeMap::from([(saga.clone(), (2, None))]);
        services.perform(&(saga.clone(), 0), Operation::Action);
        assert!(services.check_outcomes(&sagas).is_err());
        services.perform(&(saga, 1), Operation::Action);
        assert_eq!(services.check_outcomes(&sagas), Ok(()));
    }
}
