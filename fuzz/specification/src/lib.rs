//! The actions of the TLA+ modules in `docs/internals/specification`, in Rust.
//!
//! A workload translates what its nodes do into steps, and a [`Conformance`] refuses the first one that the
//! specification does not allow. A [`Trace`] of such steps can be replayed against the TLA+ itself.
//!
//! This crate shares no code with the machines that it judges.

pub mod lease;
pub mod raft;
pub mod two_phase;

mod replay;
mod trace;

pub use replay::Replay;
pub use trace::{Trace, TraceError, record};

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Debug;
use std::hash::{Hash, Hasher};
use std::ops::Deref;

/// The variables and the actions of a TLA+ module.
///
/// Numbers, booleans and strings are the same in both languages. A variant without fields is a string, and
/// any collection is a set.
pub trait Specification: Clone {
    /// The name of the module. It has `Init`, the invariant `Safety`, and the constant `Without`.
    const MODULE: &'static str;
    /// A struct with a field for each other constant of the module, under that name.
    type Constants: Serialize + DeserializeOwned;
    /// An enum with a tuple variant for each action, with its name and its parameters.
    type Step: Clone + Debug + Serialize + DeserializeOwned;

    /// The initial state.
    fn new(constants: &Self::Constants) -> Self;

    /// Constants that are large enough for all steps so far.
    fn constants(&self) -> Self::Constants;

    /// Takes a step, whose arguments may be anything.
    ///
    /// # Errors
    /// The action is not enabled. The state is unchanged.
    fn take(&mut self, step: &Self::Step) -> StepVerdict;
}

/// The error is the condition that a step fails, as a claim.
pub type StepVerdict = Result<(), &'static str>;

/// One conjunct of the condition of an action.
///
/// # Errors
/// It does not hold.
pub const fn require(holds: bool, claim: &'static str) -> StepVerdict {
    if holds { Ok(()) } else { Err(claim) }
}

/// The state of a specification beside a run. Within [`record`], it also keeps the steps.
#[derive(Clone, Debug)]
pub struct Conformance<S: Specification> {
    state: S,
    steps: Option<Vec<S::Step>>,
}

impl<S: Specification> Conformance<S> {
    /// Begins in the initial state.
    pub fn new(constants: &S::Constants) -> Self {
        Self { state: S::new(constants), steps: trace::is_recording().then(Vec::new) }
    }

    /// Takes a step of the run.
    ///
    /// # Errors
    /// The specification does not allow it.
    pub fn take(&mut self, step: &S::Step) -> StepVerdict {
        if let Some(steps) = &mut self.steps {
            steps.push(step.clone());
        }
        self.state.take(step)
    }
}

impl<S: Specification<Constants: Default>> Default for Conformance<S> {
    fn default() -> Self {
        Self::new(&S::Constants::default())
    }
}

impl<S: Specification> Deref for Conformance<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.state
    }
}

impl<S: Specification + Hash> Hash for Conformance<S> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.state.hash(hasher);
    }
}

impl<S: Specification> Drop for Conformance<S> {
    fn drop(&mut self) {
        if let Some(steps) = self.steps.take().filter(|steps| !steps.is_empty()) {
            trace::keep(Trace::new::<S>(&self.state.constants(), &steps));
        }
    }
}
