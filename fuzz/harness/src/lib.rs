//! Fuzz targets: functions that take any bytes and panic when a machine, a codec, a log or the server
//! misbehaves.
//!
//! `cargo fuzz` searches for failing inputs with libFuzzer. The test `corpus` replays the inputs in
//! `fuzz/corpus` in any build. `docs/testing.md` describes both.
//!
//! A target reads its input from front to back, one byte per decision ([`Tape`]). A changed byte then changes
//! one decision, which helps the fuzzer, and a real run can be written down as an input.
#![forbid(unsafe_code)]

pub mod acl;
pub mod backup;
pub mod config;
pub mod disk_log;
mod driver;
pub mod frame;
mod generate;
mod harness;
pub mod import;
pub mod lock_manager;
mod peer;
pub mod placement;
pub mod radio;
pub mod record;
mod records;
pub mod resp;
pub mod script;
pub mod spaces;
mod tape;
pub mod transactions;
pub mod two_phase;

pub use tape::Tape;

use quorate_sim::Simulation;
use quorate_workloads::SimulatedMachine;
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

type Function = Box<dyn Fn(&[u8]) + Send + Sync>;

/// A function of bytes that panics when it finds a defect.
pub struct Target {
    /// Name of the target and of its corpus.
    pub name: String,
    function: Function,
}

impl Target {
    fn new(name: impl Into<String>, function: impl Fn(&[u8]) + Send + Sync + 'static) -> Self {
        Self { name: name.into(), function: Box::new(function) }
    }

    /// Runs the target with one input.
    pub fn run(&self, bytes: &[u8]) {
        (self.function)(bytes);
    }
}

/// All targets: those listed here, and a world for each machine of the simulator.
pub static TARGETS: LazyLock<Vec<Target>> = LazyLock::new(|| {
    let mut targets = vec![
        Target::new("frame", frame::run),
        Target::new("record", record::run),
        Target::new("disk_log", disk_log::run),
        Target::new("resp", resp::run),
        Target::new("spaces", spaces::run),
        Target::new("radio", radio::run),
        Target::new("two_phase", two_phase::run),
        Target::new("transactions", transactions::run),
        Target::new("lock_manager", lock_manager::run),
        Target::new("placement", placement::run),
        Target::new("backup", backup::run),
        Target::new("config", config::run),
        Target::new("acl", acl::run),
        Target::new("import", import::run),
        Target::new("script", script::run),
    ];
    targets.extend(
        quorate_server_sim::machines()
            .map(|machine| Target::new(machine.name, |bytes: &[u8]| simulate(machine, bytes))),
    );
    targets
});

/// The target of this name.
///
/// # Panics
/// If there is none.
#[must_use]
pub fn target(name: &str) -> &'static Target {
    TARGETS
        .iter()
        .find(|target| target.name == name)
        .unwrap_or_else(|| panic!("`cargo fuzz list` has no target {name}"))
}

/// A world whose faults, delays and client requests come from the input.
fn simulate(machine: &SimulatedMachine, bytes: &[u8]) {
    let simulation = Simulation::from_input(bytes);
    let Some(violation) = machine.run(simulation.clone()).violation else { return };
    // Shrinking would exceed the time limit of a fuzzer, and `tmin` would repeat it for each input.
    if cfg!(fuzzing) {
        panic!("{violation}\n  for a page: cargo run --release -p quorate-fuzz {machine} FILE");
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
