//! A run as the source of a test.

use crate::base::text::as_test;
use crate::trace::Value;
use crate::{Faults, SimRng, Simulation};
use std::fmt::Write;

/// A test that makes `simulation`, and ends with the statements `run`.
pub(super) fn test_of(simulation: &Simulation, run: &str) -> String {
    let Simulation { rng, seed, nodes, faults, forks, deviations, .. } = simulation;
    let mut made = match rng.parts() {
        parts if parts == SimRng::for_world(*seed).parts() => format!("new({seed}, {nodes}, faults)"),
        (state, tape) => format!("with_rng(SimRng::taped({state}, vec!{tape:?}), {seed}, {nodes}, faults)"),
    };
    forks.iter().for_each(|(step, seed)| _ = write!(made, ".fork({step}, {seed})"));
    if let Some(deviations) = deviations.as_ref().filter(|deviations| !deviations.is_empty()) {
        let each =
            deviations.iter().map(|(choice, deviation)| format!("({choice}, Deviation::{deviation:?})"));
        let _ = write!(made, "\n    .deviating(&[{}])", Vec::from_iter(each).join(", "));
    }
    let body = format!(
        "use quorate_sim::*;\nlet faults = Faults {{\n{}    ..Faults::none()\n}};\n\
         let simulation = Simulation::{made};\n{run}",
        changed_fields(faults)
    );
    as_test(&body)
}

/// A line for each field that differs from [`Faults::none`]. Most `Debug` texts are valid Rust.
fn changed_fields(faults: &Faults) -> String {
    let (text, none) = (format!("{faults:?}"), format!("{:?}", Faults::none()));
    let duration =
        |duration: std::time::Duration| format!("std::time::Duration::from_micros({})", duration.as_micros());
    let line = |(name, value): (&str, &Value<'_>), none: &Value<'_>| match name {
        "duration" => duration(faults.duration),
        "outage" => duration(faults.outage),
        "processes" => format!(
            "vec![{}]",
            Vec::from_iter(faults.processes.iter().map(|kind| format!("ProcessFault::{kind:?}"))).join(", ")
        ),
        "actions" => format!("vec!{:?}", faults.actions),
        "network" | "disk" => {
            let changed = value.fields().zip(none.fields()).filter(|(ours, usual)| ours != usual);
            let fields: String = changed.map(|((name, value), _)| format!("{name}: {value}, ")).collect();
            format!("{0} {{ {fields}..{0}::NONE }}", value.variant())
        }
        _ => value.to_string(),
    };
    let (value, none) = (Value::parse(&text), Value::parse(&none));
    let changed = value.fields().zip(none.fields()).filter(|(ours, usual)| ours != usual);
    changed.map(|(field, (_, none))| format!("    {}: {},\n", field.0, line(field, none))).collect()
}
