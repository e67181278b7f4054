//! What the playground runs: a machine, and a list of actions with their steps.
//!
//! The page keeps no state but this list, which is in its address. It repeats the list after each action, in
//! the same code as WebAssembly, and draws the cluster. The trace below the cluster is the viewer of a
//! [report](quorate_sim::report).

mod cue;
mod packing;
mod pictures;
mod replay;
mod services;
mod stories;
mod story;

pub use cue::Cues;
pub use pictures::pictures;
pub use replay::{AddressError, Played, Replay};
pub use services::{Jobs, Locks, Record, Scenario, Service, ServiceMachine, Trips};
pub use stories::stories;
pub use story::{Caption, Story};

use quorate::textbook::election::{Bully, Ring};
use quorate_sim::explore::ExploredWorkload;
use quorate_sim::internals::Trace;
use quorate_workloads::*;
use serde_json::json;

/// A machine with one of its workloads.
struct Playable {
    name: &'static str,
    /// The source of the type of the machine, and of the function that makes the workload of a seed.
    source: (&'static str, &'static str),
    play: fn(&Replay, u64) -> Played,
}

macro_rules! playable {
    (@cues) => { None };
    (@cues $cues:expr) => { Some($cues) };
    ($($name:literal: $machine:ty = $workload:expr $(, $cues:expr)?;)*) => {
        &[$(Playable {
            name: $name,
            source: (stringify!($machine), stringify!($workload)),
            play: |replay, until| {
                replay.play_with::<$machine, _>($workload, playable!(@cues $($cues)?), until)
            },
        }),*]
    };
}

/// Workloads without faults and clients. Their requests come from a person.
const MANUAL: &[Playable] = playable! {
    "raft": raft::Machine = |_| raft::Proposals::scripted();
    "raft-by-hand": raft::Machine = |_| raft::Proposals::explored();
    "lock": ServiceMachine<Locks> = |_| Service::<Locks>::default(), Service::cues;
    "saga": ServiceMachine<Trips> = |_| Service::<Trips>::default(), Service::cues;
    "commit": two_phase::Machine = |_| two_phase::Transactions::explored();
    "three-phase": three_phase::Machine = |_| three_phase::Transactions::scripted();
    "register": paxos::register::ExploredMachine = |_| paxos::register::Changes::explored();
    "mutex": mutex::Machine = mutex::Clients::new;
    "bully": election::Machine<Bully> = election::Observers::new;
    "ring": election::Machine<Ring> = election::Observers::new;
    "swim": swim::Machine = swim::Observer::new;
    "counters": counters::Machine = counters::Clients::new;
};

/// Workloads with the faults and the clients of a seed. The page has no space for the other [`MACHINES`].
const SEEDED: &[Playable] = playable! {
    "raft": raft::Machine = raft::Proposals::new;
    "lock": ServiceMachine<Locks> = |_| Service::<Locks>::default(), Service::cues;
    "saga": ServiceMachine<Trips> = |_| Service::<Trips>::default(), Service::cues;
    "commit": two_phase::Machine = two_phase::Transfers::new;
    "swim": swim::Machine = swim::Observer::new;
    "counters": counters::Machine = counters::Clients::new;
    "mutex": mutex::Machine = mutex::Clients::new;
    "three-phase": three_phase::Machine = three_phase::Transactions::new;
    "bully": election::Machine<Bully> = election::Observers::new;
    "ring": election::Machine<Ring> = election::Observers::new;
};

/// Answers the page. `address` is a [`Replay`] with one more parameter, `step`, up to which it is played.
/// The result is JSON: a [`Played`], or an `error`.
#[must_use]
pub fn answer(address: &str) -> String {
    let step = address.split('&').find_map(|parameter| parameter.strip_prefix("step=")?.parse().ok());
    match address.parse::<Replay>() {
        Ok(replay) => serde_json::to_string(&replay.play(step.unwrap_or(0))).expect("all keys are texts"),
        Err(error) => json!({ "error": error.to_string() }).to_string(),
    }
}

/// The page, around the WebAssembly module that exports [`answer`].
///
/// # Panics
/// If the module is malformed, or a story does not happen as it is told.
#[must_use]
pub fn page(module: &[u8]) -> String {
    let has = |list: &[Playable], name| list.iter().any(|playable| playable.name == name);
    let by_hand = ("raft-by-hand", "Raft, whose timers take an hour unless you let them expire");
    let machines = MACHINES.iter().map(|machine| (machine.name, machine.about)).chain([by_hand]);
    let machines = machines.filter(|(name, _)| has(MANUAL, *name) || has(SEEDED, *name));
    let machines = machines.map(|(name, about)| {
        let (manual, seeded) = (has(MANUAL, name), has(SEEDED, name));
        json!({ "name": name, "about": about, "manual": manual, "seeded": seeded })
    });
    let mut version = Trace::default();
    version.mix_bytes(module);
    let (pieces, packed) = packing::pack(module);
    let index = json!({
        "pieces": pieces,
        "version": format!("{:08x}", version.digest() >> 32),
        "machines": Vec::from_iter(machines),
        "stories": stories(),
    });
    // The block keeps these names apart from those of the report's scripts.
    let script = concat!(
        "{\n",
        include_str!("page/core.js"),
        include_str!("page/protocols.js"),
        include_str!("page/timeline.js"),
        include_str!("page/stage.js"),
        include_str!("page/panels.js"),
        include_str!("page/playground.js"),
        "}\n",
    );
    let index = index.to_string();
    let viewer = quorate_sim::internals::html(&[("index", index.as_bytes()), ("module", &packed)], script);
    format!(
        "{viewer}<style>\n{}</style>\n{}",
        include_str!("page/style.css"),
        include_str!("page/layout.html")
    )
}
