//! A list of actions: as the address of the page, as a run, and as the source of a test.

use super::{MANUAL, Playable, SEEDED};
use crate::cue::Cue;
use quorate::{DurableMachine, Instant, NodeId};
use quorate_sim::{Script, TraceEvent, Workload};
use serde::Serialize;
use std::fmt::{self, Write};
use std::str::FromStr;
use std::time::Duration;

/// The page repeats the whole run after each action, so a run has to be short.
const MAX_STEPS: u64 = 20_000;
/// The time by which `delay` holds a message up.
const DELAY: Duration = Duration::from_millis(50);
/// Actions whose argument is a node, and those whose argument is a message. Each is a method of [`Script`].
const ON_NODES: [&str; 8] =
    ["crash", "restart", "pause", "resume", "isolate", "wake", "hold_syncs", "release_syncs"];
const ON_MESSAGES: [&str; 3] = ["lose", "delay", "duplicate"];

/// A run of the playground. Its text is such as `machine=raft&nodes=3&seed=7&actions=12:crash:1,40:write:2`.
///
/// Each action has its step, a verb and a number. The verb is a method of [`Script`] for a node or a message,
/// `heal`, `split` with a bit for each node of one side, or a [request of the workload](Workload::requests)
/// to a node.
#[derive(Clone)]
pub struct Replay {
    playable: &'static Playable,
    nodes: usize,
    seed: Option<u64>,
    pub(super) actions: Vec<(u64, String, u32)>,
}

/// The run of a replay up to a step.
#[derive(Debug, Serialize)]
pub struct Played {
    /// All that has happened.
    pub events: Vec<TraceEvent>,
    /// The steps that it has taken. They are fewer than asked for if nothing more happens.
    pub steps: u64,
    /// Their digest, in hexadecimal digits.
    pub digest: String,
    /// The requests that the workload offers.
    pub requests: &'static [&'static str],
    /// A test that takes the same steps.
    pub test: String,
    /// Each with its step and its time in microseconds.
    cues: Vec<(u64, u64, Cue)>,
}

/// Returns all cues of a workload so far.
type CueSource<W> = fn(&W) -> &[Cue];

/// Takes the steps of a script one by one, and collects the cues of each.
struct Player<M: DurableMachine, W> {
    script: Script<M, W>,
    source: Option<CueSource<W>>,
    /// The number of the workload's cues that are in `cues`.
    collected: usize,
    deadlines: Vec<Option<Instant>>,
    cues: Vec<(u64, u64, Cue)>,
}

impl<M: DurableMachine + 'static, W: Workload<M>> Player<M, W> {
    fn run_to_step(&mut self, step: u64) {
        while self.collect() < step && self.script.step() {}
    }

    /// Returns the current step.
    fn collect(&mut self) -> u64 {
        let (step, now) = (self.script.report().events, self.script.now().as_micros());
        for (node, known) in (1..).map(NodeId::new).zip(&mut self.deadlines) {
            let deadline = self.script.deadline(node);
            if std::mem::replace(known, deadline) != deadline {
                let left_micros = deadline.map(|deadline| deadline.as_micros().saturating_sub(now));
                self.cues.push((step, now, Cue::Timer { owner: node.to_string(), left_micros }));
            }
        }
        let all = self.source.map_or(&[][..], |source| source(self.script.workload()));
        self.cues.extend(all[self.collected..].iter().map(|cue| (step, now, cue.clone())));
        self.collected = all.len();
        step
    }
}

impl Replay {
    /// Runs up to this step.
    #[must_use]
    pub fn play(&self, until: u64) -> Played {
        (self.playable.play)(self, until.min(MAX_STEPS))
    }

    pub(super) fn play_with<M, W>(
        &self,
        workload: fn(u64) -> W,
        source: Option<CueSource<W>>,
        until: u64,
    ) -> Played
    where
        M: DurableMachine + 'static,
        W: Workload<M>,
    {
        let script = Script::tolerant_from_start(self.seed, self.nodes, workload(self.seed.unwrap_or(0)));
        let mut player =
            Player { script, source, collected: 0, deadlines: vec![None; self.nodes], cues: Vec::new() };
        let (machine, workload) = self.playable.source;
        let (constructor, seed) =
            self.seed.map_or(("new(".into(), 0), |seed| (format!("random({seed}, "), seed));
        let mut test = format!(
            "use quorate::{{NodeId, election::*}};\nuse quorate_sim::{{Script, explore::*}};\n\
             use {{quorate_playground::*, quorate_workloads::*}};\n\
             let workload = {workload};\n\
             let mut script = Script::<{machine}, _>::{constructor}{}, workload({seed}));\n",
            self.nodes
        );
        for (step, verb, number) in self.actions.iter().take_while(|(step, ..)| *step <= until) {
            if player.collect() < step - 1 {
                player.run_to_step(step - 1);
                let _ = writeln!(test, "script.run_to_step({});", step - 1);
            }
            let _ = writeln!(test, "script.{};", self.perform(&mut player.script, verb, *number));
        }
        player.run_to_step(until);
        let Player { script, cues, .. } = player;
        let report = script.report();
        let test = quorate_sim::internals::as_test(&format!("{test}script.run_to_step({});", report.events));
        let (events, requests) = (script.events().to_vec(), script.workload().requests());
        Played {
            events,
            steps: report.events,
            digest: format!("{:016x}", report.digest),
            requests,
            test,
            cues,
        }
    }

    /// Returns the source of the call.
    fn perform<M: DurableMachine + 'static, W: Workload<M>>(
        &self,
        script: &mut Script<M, W>,
        verb: &str,
        number: u32,
    ) -> String {
        let node = NodeId::new(number.into());
        match verb {
            "crash" => script.crash(node),
            // A link may ask for anything, and the faults of a seed restart nodes too.
            "restart" if script.is_up(node) => return self.perform(script, "resume", number),
            "restart" => script.restart(node),
            "pause" if !script.is_up(node) => return self.perform(script, "crash", number),
            "pause" => script.pause(node),
            "resume" => script.resume(node),
            "isolate" => script.isolate(node),
            "wake" => script.wake(node),
            "hold_syncs" => script.hold_syncs(node),
            "release_syncs" => script.release_syncs(node),
            "lose" => script.lose(number),
            "duplicate" => script.duplicate(number),
            "delay" => script.delay(number, DELAY),
            "heal" => script.heal(),
            "split" => {
                let nodes = (1..=self.nodes as u64).map(NodeId::new);
                let (one, other): (Vec<_>, Vec<_>) =
                    nodes.partition(|node| number >> (node.get() - 1) & 1 == 1);
                script.partition(&[&one, &other]);
                return format!("partition(&[&{one:?}, &{other:?}])").replace("NodeId(", "NodeId::new(");
            }
            request => script.ask(node, request),
        }
        match verb {
            "heal" => "heal()".into(),
            "delay" => format!("delay({number}, std::time::Duration::from_millis({}))", DELAY.as_millis()),
            verb if ON_MESSAGES.contains(&verb) => format!("{verb}({number})"),
            verb if ON_NODES.contains(&verb) => format!("{verb}(NodeId::new({number}))"),
            request => format!("ask(NodeId::new({number}), {request:?})"),
        }
    }
}

/// Why an address describes no [`Replay`].
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// The parameter `seed` is not valid.
    #[error("its seed is not a number")]
    Seed(#[from] std::num::ParseIntError),
    /// The parameter `machine` is missing or unknown.
    #[error("it names no machine of this page")]
    Machine,
    /// The parameter `nodes` is missing or out of range.
    #[error("a cluster has 2 to 9 nodes")]
    Nodes,
    /// This action, counted from 1, is malformed or out of order.
    #[error("its action number {0} is not possible")]
    Action(usize),
}

impl FromStr for Replay {
    type Err = AddressError;

    fn from_str(address: &str) -> Result<Self, AddressError> {
        let parameter =
            |name: &str| address.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
        let seed = parameter("seed").map(str::parse).transpose()?;
        let name = parameter("machine").unwrap_or_default();
        let playable =
            if seed.is_some() { SEEDED } else { MANUAL }.iter().find(|playable| playable.name == name);
        let playable = playable.ok_or(AddressError::Machine)?;
        let nodes =
            parameter("nodes").and_then(|nodes| nodes.parse().ok()).filter(|nodes| (2..=9).contains(nodes));
        let mut replay =
            Self { playable, nodes: nodes.ok_or(AddressError::Nodes)?, seed, actions: Vec::new() };
        let requests = replay.play(0).requests;
        for text in parameter("actions").into_iter().flat_map(|list| list.split_terminator(',')) {
            let action = || {
                let [step, verb, number] = Vec::from_iter(text.split(':'))[..] else { return None };
                let (step, number): (u64, u32) = (step.parse().ok()?, number.parse().ok()?);
                let is_on_node = (ON_NODES.contains(&verb) || requests.contains(&verb))
                    && (1..=replay.nodes as u32).contains(&number);
                let is_next = step > replay.actions.last().map_or(0, |(last, ..)| *last);
                (is_next && (is_on_node || ON_MESSAGES.contains(&verb) || ["heal", "split"].contains(&verb)))
                    .then(|| (step, verb.into(), number))
            };
            let action = action().ok_or(AddressError::Action(replay.actions.len() + 1))?;
            replay.actions.push(action);
        }
        Ok(replay)
    }
}

impl fmt::Display for Replay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let actions: Vec<_> =
            self.actions.iter().map(|(step, verb, number)| format!("{step}:{verb}:{number}")).collect();
        let seed = self.seed.map(|seed| format!("&seed={seed}")).unwrap_or_default();
        write!(f, "machine={}&nodes={}{seed}&actions={}", self.playable.name, self.nodes, actions.join(","))
    }
}

impl fmt::Debug for Replay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
