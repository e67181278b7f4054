//! The steps of a run, as JSON.

use crate::Specification;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::cell::RefCell;
use std::fmt;

/// Rises when an action or a constant changes its meaning.
const VERSION: u64 = 1;

thread_local! {
    static RECORDED: RefCell<Option<Vec<Trace>>> = const { RefCell::new(None) };
}

/// Calls `run`, and returns a trace of each [`Conformance`](crate::Conformance) that it has made and dropped.
pub fn record<T>(run: impl FnOnce() -> T) -> (T, Vec<Trace>) {
    RECORDED.set(Some(Vec::new()));
    (run(), RECORDED.take().unwrap_or_default())
}

pub(crate) fn is_recording() -> bool {
    RECORDED.with_borrow(Option::is_some)
}

pub(crate) fn keep(trace: Trace) {
    RECORDED.with_borrow_mut(|traces| traces.as_mut().map(|traces| traces.push(trace)));
}

/// The steps of a run in one specification. As text, it has a line for its heading and one for each step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trace {
    /// The name of the TLA+ module.
    pub module: String,
    pub(crate) constants: Value,
    /// Each is an action with its arguments, such as `{"Vote":[2,7,3]}`.
    #[serde(skip)]
    pub steps: Vec<Value>,
}

impl Trace {
    pub(crate) fn new<S: Specification>(constants: &S::Constants, steps: &[S::Step]) -> Self {
        let steps = steps.iter().map(|step| json!(step)).collect();
        Self { module: S::MODULE.into(), constants: json!(constants), steps }
    }

    /// Reads one trace or several.
    ///
    /// # Errors
    /// The text has no trace of this version.
    pub fn parse_all(text: &str) -> Result<Vec<Self>, TraceError> {
        let mut traces: Vec<Self> = Vec::new();
        for value in serde_json::Deserializer::from_str(text).into_iter::<Value>() {
            let value = value.map_err(|error| TraceError::Malformed(error.to_string()))?;
            match (value["version"].as_u64(), traces.last_mut()) {
                (Some(VERSION), _) => traces.push(decode(&value)?),
                (Some(other), _) => return Err(TraceError::Version(other)),
                (None, Some(trace)) => trace.steps.push(value),
                (None, None) => break,
            }
        }
        if traces.is_empty() { Err(TraceError::Malformed("it has no heading".into())) } else { Ok(traces) }
    }

    /// Takes all steps.
    ///
    /// # Errors
    /// The first step that the specification does not know or allow.
    pub fn check<S: Specification>(&self) -> Result<(), TraceError> {
        let mut state = S::new(&decode(&self.constants)?);
        (1..).zip(&self.steps).try_for_each(|(number, step)| {
            let step = decode(step)?;
            state.take(&step).map_err(|claim| TraceError::Refused {
                number,
                step: format!("{step:?}"),
                claim,
            })
        })
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", json!({ "version": VERSION, "module": self.module, "constants": self.constants }))?;
        self.steps.iter().try_for_each(|step| writeln!(f, "{step}"))
    }
}

pub(crate) fn decode<T: DeserializeOwned>(value: &Value) -> Result<T, TraceError> {
    T::deserialize(value)
        .map_err(|error| TraceError::Malformed(format!("{error} in {:.60}", value.to_string())))
}

/// The reason why a trace is no behaviour of its specification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TraceError {
    /// It has this other version.
    Version(u64),
    /// It cannot be read.
    Malformed(String),
    /// An action is not enabled.
    Refused {
        /// The number of the step, from 1.
        number: usize,
        /// The action with its arguments.
        step: String,
        /// The condition that it fails.
        claim: &'static str,
    },
}

impl fmt::Display for TraceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let remedy = "write it again with `quorate-sim --seed N --steps FILE`";
        match self {
            Self::Version(other) => write!(f, "the trace has version {other}, not {VERSION}: {remedy}"),
            Self::Malformed(why) => write!(f, "the trace is malformed ({why}): {remedy}"),
            Self::Refused { number, step, claim } => write!(f, "step {number}, {step}, breaks: {claim}"),
        }
    }
}

impl std::error::Error for TraceError {}
