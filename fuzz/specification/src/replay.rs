//! Writes a trace as a TLA+ module, which fails if the two languages disagree.
//!
//! Real steps alone would not show a condition that Rust lacks. So each state also gets *forged* steps:
//! others of the trace, often with one argument from yet another. TLA+ has to enable exactly those that Rust
//! accepts.

use crate::Specification;
use crate::trace::{Trace, TraceError, decode};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fmt::Write;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

/// Attempts to forge a step in each state.
const FORGERIES: usize = 64;

/// The files `Replay.tla` and `Replay.cfg`. A step that TLA+ refuses is a deadlock, and `at` is its number.
#[derive(Clone, Debug, Default)]
pub struct Replay {
    /// The module.
    pub module: String,
    /// Its configuration.
    pub configuration: String,
    /// The number of forged steps that Rust refuses.
    pub refused: usize,
    /// The number of forged steps that Rust accepts, since the run could have taken them.
    pub accepted: usize,
    /// The conditions that forged steps have failed.
    pub claims: BTreeSet<&'static str>,
}

impl Replay {
    /// The replay of a trace.
    ///
    /// # Errors
    /// The trace is malformed.
    pub fn of<S: Specification>(trace: &Trace) -> Result<Self, TraceError> {
        let (mut replay, mut state) = (Self::default(), S::new(&decode(&trace.constants)?));
        let (mut steps, mut verdicts) = (Vec::new(), Vec::new());
        for (at, step) in trace.steps.iter().enumerate() {
            verdicts.push(replay.judge_forgeries(&state, &trace.steps, at));
            steps.push(action(step));
            if state.take(&decode(step)?).is_err() {
                break;
            }
        }
        steps.push("UNCHANGED vars".into());
        verdicts.push("TRUE".into());
        replay.module = format!(
            "---- MODULE Replay ----\nEXTENDS {}\nVARIABLE at\nReplayInit == Init /\\ at = 1\n\
             ReplayNext == at' = (IF at < {} THEN at + 1 ELSE at) /\\ {}\nSameVerdicts == {}\n====\n",
            S::MODULE,
            steps.len(),
            choose(&steps, 1),
            choose(&verdicts, 1),
        );
        replay.configuration = "INIT ReplayInit\nNEXT ReplayNext\nINVARIANT Safety\nINVARIANT SameVerdicts\n\
            CONSTANT Without = {}\n"
            .into();
        for (name, value) in trace.constants.as_object().into_iter().flatten() {
            let _ = writeln!(replay.configuration, "CONSTANT {name} = {}", expression(value));
        }
        Ok(replay)
    }

    /// A formula that holds if TLA+ agrees with Rust. It has one forged step for each action and verdict.
    fn judge_forgeries<S: Specification>(&mut self, state: &S, steps: &[Value], at: usize) -> String {
        let (mut formula, mut seen) = (String::from("TRUE"), BTreeSet::new());
        for forged in (0..FORGERIES).map(|attempt| forge(steps, at, attempt)) {
            let Ok(step) = decode(&forged) else { continue };
            let verdict = state.clone().take(&step);
            if forged != steps[at] && seen.insert((parts(&forged).0.to_owned(), verdict)) {
                let (count, not) =
                    if verdict.is_ok() { (&mut self.accepted, "") } else { (&mut self.refused, "~") };
                *count += 1;
                self.claims.extend(verdict.err());
                let _ = write!(formula, " /\\ {not}(ENABLED {})", action(&forged));
            }
        }
        formula
    }
}

/// A step like those near `at`. Its arguments occur in the trace, so they are within the constants.
fn forge(steps: &[Value], at: usize, attempt: usize) -> Value {
    let random =
        |purpose| BuildHasherDefault::<DefaultHasher>::new().hash_one((at, attempt, purpose)) as usize;
    let reach = 2 << (attempt % 8);
    let near = &steps[at.saturating_sub(reach)..steps.len().min(at + reach)];
    let step = &near[random("step") % near.len()];
    let (name, arguments) = parts(step);
    let alike: Vec<_> = near.iter().map(parts).filter(|(other, _)| *other == name).collect();
    let place = random("argument") % (arguments.len() + 1);
    let mut forged = step.clone();
    if let Some(argument) = forged.get_mut(name).and_then(|arguments| arguments.get_mut(place))
        && let Some(other) = alike[random("donor") % alike.len()].1.get(place)
    {
        argument.clone_from(other);
    }
    forged
}

/// The name and the arguments of a step.
fn parts(step: &Value) -> (&str, &[Value]) {
    match step.as_object().and_then(|object| object.iter().next()) {
        Some((name, Value::Array(arguments))) => (name, arguments),
        Some((name, argument)) => (name, std::slice::from_ref(argument)),
        None => (step.as_str().unwrap_or_default(), &[]),
    }
}

fn action(step: &Value) -> String {
    match parts(step) {
        (name, []) => name.into(),
        (name, arguments) => format!("{name}({})", list(arguments)),
    }
}

fn expression(value: &Value) -> String {
    match value {
        Value::Array(items) => format!("{{{}}}", list(items)),
        Value::Bool(_) => value.to_string().to_uppercase(),
        _ => value.to_string(),
    }
}

fn list(values: &[Value]) -> String {
    values.iter().map(expression).collect::<Vec<_>>().join(", ")
}

/// The formula with the number `at`, by a binary search.
fn choose(formulas: &[String], first: usize) -> String {
    if let [only] = formulas {
        return format!("({only})");
    }
    let (lower, upper) = formulas.split_at(formulas.len() / 2);
    let middle = first + lower.len();
    format!("(IF at < {middle} THEN {}\n  ELSE {})", choose(lower, first), choose(upper, middle))
}
