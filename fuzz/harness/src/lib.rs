//! Fuzz targets: functions that take any bytes and panic when a machine, a codec, a log or the server
//! misbehaves.
//!
//! `fuzz/run` searches for failing inputs with libFuzzer. The test `corpus` replays the inputs in
//! `fuzz/corpus` in any build. `docs/internals/guides/fuzzing.md` describes both.
//!
//! A target reads its input from front to back, one byte per decision ([`Tape`]). A changed byte then changes
//! one decision, which helps the fuzzer, and a real run can be written down as an input.
#![forbid(unsafe_code)]

#[cfg(feature = "server")]
pub mod acl;
mod alter;
#[cfg(feature = "server")]
pub mod backup;
#[cfg(feature = "server")]
pub mod config;
pub mod disk_log;
mod driver;
pub mod frame;
mod generate;
mod harness;
#[cfg(feature = "server")]
pub mod import;
pub mod key_locks;
pub mod machines;
pub mod node;
pub mod operator;
mod peer;
#[cfg(test)]
mod peer_tests;
pub mod placement;
#[cfg(feature = "radio")]
pub mod radio;
pub mod record;
mod records;
#[cfg(feature = "server")]
pub mod resp;
#[cfg(feature = "server")]
pub mod script;
pub mod spaces;
mod tape;
pub mod two_phase;

pub use tape::Tape;

use quorate_sim::Simulation;
use quorate_workloads::{MACHINES, SimulatedMachine};
use std::fs;
use std::path::Path;

/// Something that takes any bytes, and panics when it finds a defect.
#[derive(Clone, Copy)]
pub enum Target {
    /// A function of this crate, with its name.
    Function(&'static str, fn(&[u8])),
    /// A machine of the simulator.
    World(SimulatedMachine),
}

impl Target {
    /// The name of the target and of its corpus.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Function(name, _) | Self::World(SimulatedMachine { name, .. }) => name,
        }
    }

    /// Runs the target with one input.
    pub fn run(&self, bytes: &[u8]) {
        match self {
            Self::Function(_, function) => function(bytes),
            Self::World(machine) => simulate(machine.name, machine, bytes),
        }
    }
}

/// All targets. A `static` would have the code of all generated for each.
pub const TARGETS: &[Target] = &[
    #[cfg(feature = "server")]
    Target::Function("acl", acl::run),
    #[cfg(feature = "server")]
    Target::Function("backup", backup::run),
    #[cfg(feature = "server")]
    Target::Function("config", config::run),
    Target::Function("disk_log", disk_log::run),
    Target::Function("frame", frame::run),
    #[cfg(feature = "server")]
    Target::Function("import", import::run),
    Target::Function("key_locks", key_locks::run),
    Target::Function("machines", machines::run),
    Target::Function("node", node::run),
    Target::Function("operator", operator::run),
    Target::Function("placement", placement::run),
    #[cfg(feature = "radio")]
    Target::Function("radio", radio::run),
    Target::Function("record", record::run),
    #[cfg(feature = "server")]
    Target::Function("resp", resp::run),
    #[cfg(feature = "server")]
    Target::Function("script", script::run),
    Target::Function("spaces", spaces::run),
    Target::Function("two_phase", two_phase::run),
    world("commit"),
    world("lock"),
    world("raft"),
    #[cfg(feature = "server")]
    Target::Function("worlds", any_world),
];

/// The target of this name. A program that calls this in a constant contains no other target.
///
/// # Panics
/// If there is none.
#[must_use]
pub const fn target(name: &str) -> Target {
    let mut at = 0;
    while at < TARGETS.len() {
        // `==` is not `const`.
        if TARGETS[at].name().eq_ignore_ascii_case(name) {
            return TARGETS[at];
        }
        at += 1;
    }
    panic!("no target has this name: see `fuzz/fuzz_targets`")
}

/// The machine of this name, as a target of its own.
const fn world(name: &str) -> Target {
    let mut at = 0;
    while !MACHINES[at].name.eq_ignore_ascii_case(name) {
        at += 1;
    }
    Target::World(MACHINES[at].without_search())
}

/// The first byte chooses a machine, by its position in `quorate-sim --list`.
#[cfg(feature = "server")]
fn any_world(bytes: &[u8]) {
    let Some((&position, decisions)) = bytes.split_first() else { return };
    let machines = Vec::from_iter(quorate_server_sim::machines());
    simulate("worlds", machines[usize::from(position) % machines.len()], decisions);
}

/// A world whose faults, delays and client requests come from the input.
fn simulate(target: &str, machine: &SimulatedMachine, bytes: &[u8]) {
    let simulation = Simulation::from_input(bytes);
    let Some(violation) = machine.run(simulation.clone()).violation else { return };
    // Shrinking would exceed the time limit of a fuzzer, and `tmin` would repeat it for each input.
    if cfg!(fuzzing) {
        panic!("{violation}\n  for a page: cargo run --release -p quorate-fuzz-harness {target} FILE");
    }
    panic!("{}", machine.investigate(simulation).announce(&violation, machine.name).1);
}

/// Runs a target with each file, and with each file of each directory. Returns the number of files.
///
/// # Panics
/// If a file cannot be read, or the target finds a defect.
pub fn replay(target: &Target, paths: impl IntoIterator<Item = impl AsRef<Path>>) -> usize {
    let mut count = 0;
    for path in paths {
        let path = path.as_ref();
        if path.is_dir() {
            let entries = fs::read_dir(path).expect("a directory that can be read");
            let mut files: Vec<_> = entries.map(|entry| entry.expect("a file").path()).collect();
            files.sort();
            count += files.iter().map(|file| replay(target, [file])).sum::<usize>();
        } else {
            eprintln!("{}", path.display());
            target.run(&fs::read(path).expect("a file that can be read"));
            count += 1;
        }
    }
    count
}
