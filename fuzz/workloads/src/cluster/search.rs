//! Searches the orders in which listed, empty nodes of a [`Cluster`] meet, crash and lose their disks.
//!
//! A greeting replaces the one before and is repeated, so the network needs no state. In each step, a host
//! receives the latest greeting of another one, stores its new identity, crashes, or loses its disk. A
//! greeting that is never received is lost. The last greetings of a process that has crashed may arrive at
//! any later time, until the next crash.
//!
//! **Invariants.** No ID is given to two directories. At most one cluster ever has a majority of its first
//! voters, which it needs for an entry.
//!
//! **Bounds.** No timer expires, and members exchange nothing with each other, so the search ends where Raft
//! begins. A [`World`] continues from there: for each combination of directories, it starts all hosts without
//! further faults, and checks the invariants of the simulator until all vote in one cluster.

use crate::cluster::Site;
use crate::cluster::application::Node;
use quorate::cluster::{Config, Event, Identity, IdentityFile, NodeInfo, Settings, Start, Stop, address_id};
use quorate::{ClusterId, DurableMachine, Input, Instant, Machine, Output, StoredState, codec, replicated};
use quorate_sim::explore::{Bounds, Counterexample, RequestKind, SearchReport, hash_of};
use quorate_sim::internals::{MAX_NODES, Numbered, fingerprint};
use quorate_sim::{BrokenInvariant, Check, Faults, World, ensure, node_id};
use std::collections::{HashMap, HashSet};

/// The number of the latest greeting to each host.
type Greetings = [Option<u32>; MAX_NODES];

/// Fewer listed nodes never bootstrap a cluster.
const MIN_FOUNDERS: usize = 3;

/// A host and its process.
#[derive(Clone, Debug, Default)]
struct Host {
    index: usize,
    file: Option<IdentityFile>,
    /// The number of its crashes. The random numbers of a process depend on this and on the file.
    crashes: u8,
    /// The senders and the numbers of the greetings that lead to this state. A machine cannot be copied.
    received: Vec<(usize, u32)>,
    sent: Greetings,
    /// The process has stopped, and this file is not stored yet.
    new_file: Option<IdentityFile>,
}

/// What the faults have left behind, and what the invariants remember.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Past {
    restarts: u8,
    lost_disks: usize,
    /// The files of the members among these.
    lost_files: Vec<IdentityFile>,
    /// The host that has crashed last, whether it was a member, and the last greetings of that process.
    late: Option<(usize, bool, Greetings)>,
    majority: Option<ClusterId>,
}

/// The numbers of the hosts' states, and of the past.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct State {
    hosts: [u32; MAX_NODES],
    past: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Step {
    Receive { from: usize, greeting: u32, is_late: bool },
    Store,
    Crash,
    LoseDisk,
}

struct Search<'a> {
    bounds: Bounds<'a>,
    hosts: Vec<Host>,
    /// The numbers of the hosts' states, by their hashes.
    known_hosts: HashMap<u64, u32>,
    transitions: HashMap<(u32, Step), u32>,
    greetings: Numbered<[u8]>,
    pasts: Numbered<Past>,
    /// Hashes of the directories from which a world has run.
    resumed: HashSet<u64>,
}

/// Searches the bootstrap of [`Bounds::nodes`] hosts, with [`Bounds::restarts`] crashes and one lost disk for
/// each request. It calls `progress` with the depth and the number of states.
///
/// # Errors
/// A request is not [`RequestKind::LoseDisk`], or belongs to a setup.
pub fn search(bounds: Bounds<'_>, progress: &mut dyn FnMut(u32, usize)) -> Result<SearchReport, RequestKind> {
    let others = bounds.requests.iter().filter(|kind| **kind != RequestKind::LoseDisk);
    if let Some(kind) = others.chain(bounds.setup.unwrap_or_default()).next() {
        return Err(*kind);
    }
    Ok(Search::new(bounds).run(Past::default(), progress))
}

impl<'a> Search<'a> {
    fn new(bounds: Bounds<'a>) -> Self {
        Self {
            bounds,
            hosts: Vec::new(),
            known_hosts: HashMap::new(),
            transitions: HashMap::new(),
            greetings: Numbered::new(),
            pasts: Numbered::new(),
            resumed: HashSet::new(),
        }
    }

    fn run(&mut self, past: Past, progress: &mut dyn FnMut(u32, usize)) -> SearchReport {
        let mut first = State { hosts: [0; MAX_NODES], past: self.pasts.number_of(past) };
        for index in 0..self.bounds.nodes {
            first.hosts[index] = self.replay(Host { index, ..Host::default() });
        }
        // Each state with its depth, the position of the state before, and the step from there.
        let mut reached = vec![(first, 0, 0, (0, Step::Store))];
        let (mut visited, mut at, mut counterexample) = (HashSet::from([first]), 0, None);
        while at < reached.len() && reached.len() < self.bounds.max_states && counterexample.is_none() {
            let (state, depth, ..) = reached[at];
            if at.is_multiple_of(1024) {
                progress(depth, reached.len());
            }
            for (index, step) in self.steps(state) {
                match self.take(state, index, step) {
                    Ok(next) if visited.insert(next) => reached.push((next, depth + 1, at, (index, step))),
                    Ok(_) => {}
                    Err(broken) => {
                        let path = std::iter::successors(Some(at), |at| Some(reached[*at].2));
                        let mut steps = vec![self.describe(state, index, step)];
                        for (_, _, before, (index, step)) in path.take(depth as usize).map(|at| reached[at]) {
                            steps.insert(0, self.describe(reached[before].0, index, step));
                        }
                        counterexample = Some(Counterexample::described(broken, steps));
                        break;
                    }
                }
            }
            at += 1;
        }
        let is_complete = at == reached.len() && counterexample.is_none();
        let depth = reached.last().map_or(0, |(_, depth, ..)| *depth);
        SearchReport { states: reached.len(), depth, is_complete, counterexample }
    }

    /// The possible steps, each with the index of its host.
    fn steps(&self, state: State) -> Vec<(usize, Step)> {
        let (past, mut steps) = (&self.pasts[state.past], Vec::new());
        for host in self.hosts_of(state) {
            let mut add = |step| steps.push((host.index, step));
            let latest = self.hosts_of(state).map(|it| ((it.index, it.identity().is_some(), it.sent), false));
            for ((from, is_member, sent), is_late) in latest.chain(past.late.map(|late| (late, true))) {
                let listens = host.new_file.is_none() && !(is_member && host.identity().is_some());
                if let Some(greeting) = sent[host.index].filter(|_| listens) {
                    add(Step::Receive { from, greeting, is_late });
                }
            }
            let faults = [
                (Step::Store, host.new_file.is_some()),
                (Step::Crash, past.restarts < self.bounds.restarts),
                (Step::LoseDisk, past.lost_disks < self.bounds.requests.len()),
            ];
            faults.into_iter().filter(|(_, is_possible)| *is_possible).for_each(|(step, _)| add(step));
        }
        steps
    }

    fn take(&mut self, mut state: State, index: usize, step: Step) -> Result<State, BrokenInvariant> {
        let before = state.hosts[index];
        state.hosts[index] = self.transition(before, step);
        if matches!(step, Step::Receive { .. }) {
            return Ok(state);
        }
        let (host, mut past) = (&self.hosts[before as usize], self.pasts[state.past].clone());
        if step != Step::Store {
            past.late = Some((index, host.identity().is_some(), host.sent));
        }
        past.restarts += u8::from(step == Step::Crash);
        if step == Step::LoseDisk {
            past.lost_disks += 1;
            past.lost_files.extend(host.identity().cloned().map(IdentityFile::Member));
        }
        self.check_identities(state, &mut past)?;
        self.resume(state, &past)?;
        Ok(State { past: self.pasts.number_of(past), ..state })
    }

    fn check_identities(&self, state: State, past: &mut Past) -> Check {
        let members = || self.hosts_of(state).filter_map(Host::identity);
        let mut ids = HashSet::new();
        for Identity { cluster, id, .. } in members().chain(past.lost_files.iter().filter_map(identity_in)) {
            ensure(ids.insert((cluster, id)), "no ID is given to two directories", || {
                format!("{id} of {cluster:?}")
            })?;
        }
        for Identity { cluster, founders, .. } in members() {
            if members().filter(|other| other.cluster == *cluster).count() > founders.len() / 2 {
                let first = *past.majority.get_or_insert(*cluster);
                ensure(first == *cluster, "at most one cluster has a majority", || {
                    format!("{cluster:?}, after {first:?}")
                })?;
            }
        }
        Ok(())
    }

    /// Lets a world continue from the directories of a state, unless a majority may be lost.
    fn resume(&mut self, state: State, past: &Past) -> Check {
        let files: Vec<_> = self.hosts_of(state).map(|host| host.file.clone()).collect();
        let can_heal = files.len() >= MIN_FOUNDERS && 2 * past.lost_disks < files.len();
        let seed = hash_of(&(&files, &past.lost_files));
        if !can_heal || !self.resumed.insert(seed) {
            return Ok(());
        }
        let nodes = files.into_iter().enumerate().map(|(index, file)| (self.config(index), file)).collect();
        let site = Site::resumed(nodes, &past.lost_files);
        let outcome = World::new(seed, self.bounds.nodes, Faults::none(), site).run();
        outcome.map(drop).map_err(|violation| BrokenInvariant::new(violation.invariant, violation.detail))
    }

    /// The state of a host after a step.
    fn transition(&mut self, before: u32, step: Step) -> u32 {
        if let Some(after) = self.transitions.get(&(before, step)) {
            return *after;
        }
        let Host { index, file, crashes, mut received, new_file, .. } = self.hosts[before as usize].clone();
        let (file, crashes, received) = match step {
            Step::Receive { from, greeting, .. } => {
                received.push((from, greeting));
                (file, crashes, received)
            }
            Step::Store => (new_file, crashes, Vec::new()),
            // An empty node has nothing to delete or to move aside. So a crash between the steps that store a
            // new identity is the same as one before them.
            Step::Crash => (file, crashes + 1, Vec::new()),
            Step::LoseDisk => (None, crashes + 1, Vec::new()),
        };
        let after = self.replay(Host { index, file, crashes, received, ..Host::default() });
        self.transitions.insert((before, step), after);
        after
    }

    /// Starts a process, passes its greetings to it, and returns the number of its state.
    fn replay(&mut self, mut host: Host) -> u32 {
        let (now, id) = (Instant::default(), node_id(host.index));
        let settings = Settings::managed(self.config(host.index), replicated::Settings::new(id, &[id]));
        let settings = Settings { identity: host.file.clone(), ..settings };
        let (seed, nothing) = (
            hash_of(&(&host.file, host.crashes)),
            StoredState { records: std::iter::empty(), snapshots: &[] },
        );
        let mut node = Node::restore(&settings, seed, now, nothing).expect("the settings are valid");
        self.drain(&mut node, &mut host);
        for (sequence, (from, greeting)) in (1..).zip(host.received.clone()) {
            let bytes = repeated(&self.greetings[greeting], sequence);
            let message = Node::decode_message(&bytes).expect("a machine has encoded it");
            node.handle(now, Input::Message { from: address_id(&address(from)), message });
            self.drain(&mut node, &mut host);
        }
        let machine = fingerprint(&node, &["sequence"]);
        let hash = hash_of(&(host.index, &host.file, host.crashes, host.sent, &host.new_file, machine));
        *self.known_hosts.entry(hash).or_insert_with(|| {
            self.hosts.push(host);
            self.hosts.len() as u32 - 1
        })
    }

    /// Carries out the outputs of a machine. Its records name no peer, so a restart does not need them.
    fn drain(&mut self, node: &mut Node, host: &mut Host) {
        while let Some(output) = node.poll() {
            match output {
                Output::Save(write) => {
                    let receipt = write.split().1.assert_durable();
                    node.handle(Instant::default(), Input::Saved(receipt));
                }
                Output::Send { to, message } => {
                    let Some(to) = (0..self.bounds.nodes).find(|index| address_id(&address(*index)) == to)
                    else {
                        continue;
                    };
                    let mut bytes = Vec::new();
                    Node::encode_message(&message, &mut bytes).expect("a vector is never full");
                    host.sent[to] = Some(self.greetings.number_of(repeated(&bytes, 0)));
                }
                Output::Event(Event::Stopped(Stop::Restart(file))) => host.new_file = Some(file),
                Output::Snapshot(_) | Output::Event(_) => {}
            }
        }
    }

    fn config(&self, index: usize) -> Config {
        let nodes = (0..self.bounds.nodes).map(|index| (node_id(index), address(index))).collect();
        Config::new(address(index), Start::Listed { id: node_id(index), nodes })
    }

    fn hosts_of(&self, state: State) -> impl Iterator<Item = &Host> {
        state.hosts.into_iter().take(self.bounds.nodes).map(|number| &self.hosts[number as usize])
    }

    fn describe(&self, state: State, index: usize, step: Step) -> String {
        let host = &self.hosts[state.hosts[index] as usize];
        let action = match (step, host.new_file.as_ref().and_then(identity_in)) {
            (Step::Receive { from, is_late: false, .. }, _) => format!("hears {}", address(from)),
            (Step::Receive { from, .. }, _) => format!("hears the crashed process of {}", address(from)),
            (Step::Store, Some(Identity { cluster, id, .. })) => format!("becomes {id} of {cluster:?}"),
            (Step::Store, None) => "stores a nonce".into(),
            (Step::Crash, _) => "crashes".into(),
            (Step::LoseDisk, _) => "loses its disk".into(),
        };
        format!("{} {action}", address(index))
    }
}

impl Host {
    fn identity(&self) -> Option<&Identity> {
        self.file.as_ref().and_then(identity_in)
    }
}

const fn identity_in(file: &IdentityFile) -> Option<&Identity> {
    if let IdentityFile::Member(identity) = file { Some(identity) } else { None }
}

fn address(index: usize) -> String {
    format!("host{}", index + 1)
}

/// A greeting as its sender would repeat it: with later sequence numbers, and with the request for an answer.
fn repeated(mut greeting: &[u8], sequence: u64) -> Vec<u8> {
    let (tag, node, process, _, echo, _): (u8, NodeInfo, u64, u64, Option<(u64, u64)>, bool) =
        codec::decode(&mut greeting).expect("a node without sessions sends only greetings");
    let (echo, mut bytes) = (echo.map(|(process, _)| (process, sequence)), Vec::new());
    codec::encode(&(tag, node, process, sequence, echo, true), &mut bytes).expect("a vector is never full");
    [&bytes, greeting].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_finds_the_second_cluster_after_all_disks_are_lost() {
        let bounds = Bounds {
            nodes: 3,
            timeouts: 0,
            requests: &[],
            setup: None,
            restarts: 0,
            duplicates: false,
            pre_vote: false,
            max_states: 10_000,
        };
        let past = Past { majority: Some(ClusterId::new(7)), ..Past::default() };
        let found = Search::new(bounds).run(past, &mut |_, _| {}).counterexample.expect("a second cluster");
        assert_eq!(found.broken.invariant, "at most one cluster has a majority");
        assert!(found.to_string().contains("host1 stores a nonce\n"), "{found}");
    }
}
