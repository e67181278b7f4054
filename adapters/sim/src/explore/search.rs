//! The breadth-first search.

use super::counterexample::Counterexample;
use super::node::{Action, Message, Outputs, Process, Step, Submitted};
use super::visited::{MAX_NODES, Numbered, Reached, State, Visited};
use super::{Bounds, ExploredWorkload, RequestKind, SearchReport, hash_of};
use crate::base::{overflow, panics};
use crate::world::disk_store::SimDisk;
use crate::world::driver::node_index;
use crate::world::rng::SimRng;
use crate::world::workload::{BrokenInvariant, Check, WorkloadContext};
use quorate::{DurableMachine, Instant, NodeId};
use std::collections::{HashMap, HashSet};
use std::fmt::Debug;
use std::rc::Rc;

/// Workloads that are kept in memory, with about 4 kB each.
const MAX_WORKLOADS: usize = 100_000;

/// A state of one node.
struct NodeState<M: DurableMachine> {
    /// The state before the last step, and the step. `None` before the node starts.
    last: Option<(u32, Step, Submitted<M>)>,
    /// The node in this state, if the last step that led here has left one behind.
    process: Option<Process<M>>,
    has_unsynced: bool,
    has_snapshot_job: bool,
    has_timer: bool,
}

/// The effect of a step on its node.
#[derive(Clone)]
pub(super) struct Transition {
    node_state: u32,
    /// Numbers of the sent messages, in order.
    pub(super) sent: Rc<[u32]>,
    /// The node did not change, and had no outputs.
    is_idle: bool,
}

pub(super) struct Search<'a, M: DurableMachine, S> {
    pub(super) bounds: Bounds<'a>,
    /// The requests of the setup, and then those of the search.
    requests: Vec<RequestKind>,
    /// The state in which the search begins.
    first: u32,
    pub(super) ids: Vec<NodeId>,
    settings: Vec<Rc<M::Settings>>,
    pub(super) messages: Numbered<Message>,
    /// The messages that are in flight together: their numbers, sorted.
    pub(super) sets: Numbered<[u32]>,
    pub(super) visited: Visited,
    node_states: Vec<NodeState<M>>,
    /// Numbers of the nodes' states, by fingerprint.
    node_state_numbers: HashMap<u64, u32>,
    pub(super) transitions: HashMap<(u32, Step), Transition>,
    /// For a state of a node and a message: whether the node can ignore the message for ever.
    obsolete: HashMap<(u32, u32), bool>,
    /// The workloads of all states that the search still has to expand, by hash.
    workloads: HashMap<u64, S>,
    /// Hash of the workload after each step that was checked with these workloads.
    checked: HashMap<(u64, u32, Step), u64>,
}

/// Searches all schedules within the bounds. Calls `on_progress` at each depth, with the depth and the number
/// of states.
///
/// # Errors
/// The workload has no requests of this kind, or node 1 refuses one during the setup.
///
/// # Panics
/// If there are more than 5 nodes, or a node violates an invariant when it starts.
pub fn search<M, S>(
    bounds: Bounds<'_>,
    on_progress: &mut dyn FnMut(u32, usize),
) -> Result<SearchReport, RequestKind>
where
    M: DurableMachine<Request: Clone> + Debug + 'static,
    S: ExploredWorkload<M>,
{
    assert!((1..=MAX_NODES).contains(&bounds.nodes), "a search has 1 to 5 nodes");
    overflow::warn_unless_checked::<S>();

    let ids: Vec<NodeId> = (1..=bounds.nodes as u64).map(NodeId::new).collect();
    let mut workload: S = super::workload(bounds.pre_vote);
    workload.on_start(&ids);
    let requests = [bounds.setup.unwrap_or_default(), bounds.requests].concat();
    let mut context = WorkloadContext::new(SimRng::seeded(0));
    let mut is_unknown = |kind: &&RequestKind| !workload.clone().submit(**kind, 1, ids[0], &mut context);
    if let Some(&unknown) = requests.iter().find(&mut is_unknown) {
        return Err(unknown);
    }
    let search = Search::<M, S> {
        bounds,
        requests,
        first: u32::MAX,
        settings: ids.iter().map(|&id| Rc::new(workload.settings(id, &ids))).collect(),
        ids,
        messages: Numbered::new(),
        sets: Numbered::new(),
        visited: Visited::default(),
        node_states: Vec::new(),
        node_state_numbers: HashMap::new(),
        transitions: HashMap::new(),
        obsolete: HashMap::new(),
        workloads: HashMap::new(),
        checked: HashMap::new(),
    };
    search.run(workload, on_progress)
}

impl<M, S> Search<'_, M, S>
where
    M: DurableMachine<Request: Clone> + Debug + 'static,
    S: ExploredWorkload<M>,
{
    fn run(
        mut self,
        workload: S,
        on_progress: &mut dyn FnMut(u32, usize),
    ) -> Result<SearchReport, RequestKind> {
        self.start(workload);
        let mut counterexample = self.set_up()?;
        self.first = self.visited.last();
        let mut at = self.first;
        let (mut depth, mut depth_end) = (0, at + 1);
        while (at as usize) < self.visited.len()
            && self.visited.len() < self.bounds.max_states
            && counterexample.is_none()
        {
            if at == depth_end {
                (depth, depth_end) = (depth + 1, self.visited.len() as u32);
                self.forget_workloads(at);
                on_progress(depth, self.visited.len());
            }
            let steps = self.possible_steps(at);
            counterexample = steps.into_iter().find_map(|step| self.violation(at, step));
            at += 1;
        }
        let is_complete = at as usize == self.visited.len() && counterexample.is_none();
        Ok(SearchReport { states: self.visited.len(), depth, is_complete, counterexample })
    }

    /// Takes a step in a visited state. Returns the schedule if the step violates an invariant.
    pub(super) fn violation(&mut self, at: u32, step: Step) -> Option<Counterexample> {
        let broken = self.take_step(at, step).err()?;
        Some(Counterexample::new(self, at, step, broken))
    }

    /// Starts all nodes, one after the other.
    fn start(&mut self, workload: S) {
        let mut state = State { workload: hash_of(&workload), ..State::default() };
        self.workloads.insert(state.workload, workload);
        for (number, node) in state.nodes.iter_mut().take(self.ids.len()).zip(0..) {
            *number = node;
            self.node_states.push(NodeState {
                last: None,
                process: None,
                has_unsynced: false,
                has_snapshot_job: false,
                has_timer: false,
            });
        }
        let starts = (0..self.ids.len() as u8).map(|node| Step { node, action: Action::Start });
        let in_flight = self.sets.number_of(Vec::new());
        let first = Reached { state, in_flight, previous: 0, step: Step { node: 0, action: Action::Start } };
        self.visited.insert(first, &self.sets);
        for (at, step) in starts.enumerate() {
            self.take_step(at as u32, step).unwrap_or_else(|broken| panic!("{broken:?}"));
        }
    }

    /// Frees the workloads of the states before `at`, if there are too many.
    fn forget_workloads(&mut self, at: u32) {
        if self.workloads.len() > MAX_WORKLOADS {
            let rest = (at..self.visited.len() as u32).map(|at| self.visited.get(at).state.workload);
            let rest: HashSet<u64> = rest.collect();
            self.workloads.retain(|hash, _| rest.contains(hash));
            self.checked.clear();
        }
    }

    pub(super) fn possible_steps(&self, at: u32) -> Vec<Step> {
        let Reached { state, in_flight, .. } = self.visited.get(at);
        let nodes = match S::HAS_SYMMETRIC_NODES {
            true => self.ids.len().min(usize::from(state.active_nodes) + 1),
            false => self.ids.len(),
        };
        let mut steps = Vec::new();
        let mut add = |is_possible, node, action| {
            let step = Step { node: node as u8, action };
            steps.extend((is_possible && node < nodes).then_some(step));
        };
        for &message in &self.sets[*in_flight] {
            add(true, node_index(self.messages[message].to), Action::Deliver(message));
        }
        for node in 0..nodes {
            let node_state = &self.node_states[state.nodes[node] as usize];
            add(node_state.has_unsynced, node, Action::Sync);
            add(node_state.has_snapshot_job, node, Action::SnapshotJob);
            add(node_state.has_timer && state.timeouts < self.bounds.timeouts, node, Action::Expire);
            if let Some(&kind) = self.requests.get(usize::from(state.requests)) {
                add(true, node, Action::Request { kind, number: state.requests + 1 });
            }
            add(state.restarts < self.bounds.restarts, node, Action::Restart);
        }
        steps.dedup();
        steps
    }

    /// Takes a step in a visited state, and adds the state after it if it is new.
    fn take_step(&mut self, at: u32, step: Step) -> Check {
        let Reached { state, in_flight, .. } = *self.visited.get(at);
        let node = usize::from(step.node);
        let before = state.nodes[node];
        if self.transitions.get(&(before, step)).is_some_and(|transition| transition.is_idle) {
            return Ok(());
        }
        let workload = match self.checked.get(&(state.workload, before, step)) {
            Some(&workload) => workload,
            None => self.check(&state, step)?,
        };
        let Transition { node_state, sent, is_idle } = self.transitions[&(before, step)].clone();
        if is_idle || self.is_reached_otherwise(at, step) {
            return Ok(());
        }
        let mut next = State { workload, active_nodes: state.active_nodes.max(step.node + 1), ..state };
        next.nodes[node] = node_state;
        match step.action {
            Action::Start => next.active_nodes = 0,
            Action::Expire => next.timeouts += 1,
            Action::Restart => next.restarts += 1,
            Action::Request { number, .. } => next.requests = number,
            Action::Deliver(_) | Action::Sync | Action::SnapshotJob => {}
        }
        let mut messages = self.messages_after(in_flight, step.action, &sent);
        messages.retain(|&message| {
            let receiver = node_index(self.messages[message].to);
            let may_change = receiver == node || sent.contains(&message);
            !may_change || !self.is_obsolete(receiver, next.nodes[receiver], message)
        });
        let in_flight = self.sets.number_of(messages);
        self.visited.insert(Reached { state: next, in_flight, previous: at, step }, &self.sets);
        Ok(())
    }

    /// Returns true if the step was possible before the last step, which a node with a greater number took.
    /// Both orders lead to the same state.
    fn is_reached_otherwise(&self, at: u32, step: Step) -> bool {
        if at <= self.first {
            return false;
        }
        let last = self.visited.get(at);
        let was_possible = match step.action {
            Action::Deliver(message) => {
                self.sets[self.visited.get(last.previous).in_flight].binary_search(&message).is_ok()
            }
            // A client may have seen the effects of the last step.
            Action::Request { .. } | Action::Start => false,
            Action::Expire | Action::Sync | Action::SnapshotJob | Action::Restart => true,
        };
        was_possible && step.node < last.step.node
    }

    /// The messages in flight after an action that sent these.
    fn messages_after(&self, in_flight: u32, action: Action, sent: &[u32]) -> Vec<u32> {
        let mut messages = self.sets[in_flight].to_vec();
        if let Action::Deliver(message) = action
            && !self.bounds.duplicates
        {
            messages.remove(messages.binary_search(&message).expect("the message is in flight"));
        }
        for &message in sent {
            match messages.binary_search(&message) {
                Ok(_) if self.bounds.duplicates => {}
                Ok(at) | Err(at) => messages.insert(at, message),
            }
        }
        messages
    }

    /// Returns true if a node can ignore a message in this state and in all that follow.
    fn is_obsolete(&mut self, node: usize, node_state: u32, number: u32) -> bool {
        if let Some(&is_obsolete) = self.obsolete.get(&(node_state, number)) {
            return is_obsolete;
        }
        let process = self.process(node, node_state);
        let message = M::decode_message(&self.messages[number].bytes).expect("a sent message decodes");
        let is_obsolete = S::is_obsolete(&process.machine, &message)
            && (self.bounds.restarts == 0
                || process.after_crash().is_none_or(|machine| S::is_obsolete(&machine, &message)));
        self.node_states[node_state as usize].process = Some(process);
        self.obsolete.insert((node_state, number), is_obsolete);
        is_obsolete
    }

    /// Takes a step with the real machine, and checks it. Returns the hash of the workload after it.
    fn check(&mut self, state: &State, step: Step) -> Result<u64, BrokenInvariant> {
        let node = usize::from(step.node);
        let (id, before) = (self.ids[node], state.nodes[node]);
        let mut workload = self.workloads[&state.workload].clone();
        let mut process = self.process(node, before);
        let mut context = WorkloadContext::new(SimRng::seeded(0));
        if let Action::Request { kind, number } = step.action {
            workload.submit(kind, number.into(), id, &mut context);
        }
        let outputs =
            panics::catch(|| process.take_step(step.action, &self.messages, &mut workload, &mut context))?;
        let (application, hash) = (workload.application_hash(id), hash_of(&workload));
        self.workloads.entry(hash).or_insert(workload);
        self.checked.insert((state.workload, before, step), hash);
        let node_state = match self.transitions.get(&(before, step)) {
            Some(transition) => transition.node_state,
            None => self.add_transition((before, step), application, &process, outputs),
        };
        self.node_states[node_state as usize].process = Some(process);
        Ok(hash)
    }

    /// Returns the number of the node's state after the step.
    fn add_transition(
        &mut self,
        (before, step): (u32, Step),
        application: u64,
        process: &Process<M>,
        outputs: Outputs<M>,
    ) -> u32 {
        let fingerprint = process.fingerprint(S::IGNORED_FIELDS, self.bounds.restarts > 0);
        let next = self.node_states.len() as u32;
        let node_state = *self.node_state_numbers.entry(hash_of(&(application, fingerprint))).or_insert(next);
        if node_state == next {
            self.node_states.push(NodeState {
                last: Some((before, step, outputs.submitted)),
                process: None,
                has_unsynced: process.has_unsynced(),
                has_snapshot_job: process.has_snapshot_job(),
                has_timer: process.machine.deadline().is_some(),
            });
        }
        let sent = outputs.sent.into_iter().map(|message| self.messages.number_of(message)).collect();
        let is_idle = node_state == before && outputs.count == 0;
        self.transitions.insert((before, step), Transition { node_state, sent, is_idle });
        node_state
    }

    /// A node in this state.
    fn process(&mut self, node: usize, node_state: u32) -> Process<M> {
        let process = self.node_states[node_state as usize].process.take();
        process.unwrap_or_else(|| self.rebuild(node, node_state))
    }

    /// Repeats the steps that led to a state of a node.
    fn rebuild(&self, node: usize, node_state: u32) -> Process<M> {
        let (id, settings) = (self.ids[node], Rc::clone(&self.settings[node]));
        let Some((previous, step, submitted)) = &self.node_states[node_state as usize].last else {
            let started = Process::start(id, settings, SimDisk::default(), Instant::default());
            return started.expect("the settings are valid");
        };
        let mut process = self.rebuild(node, *previous);
        process.repeat_step(step.action, &self.messages, submitted);
        process
    }
}
