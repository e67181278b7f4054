//! Registers and Multi-Paxos beside Raft.

use quorate::paxos::Update;
use quorate::paxos::register::{self, Registers};
use quorate::raft::{self, Raft};
use quorate::space::Heap;
use quorate::textbook::multi_paxos::MultiPaxos;
use quorate::{DurableMachine, NodeId};
use quorate_sim::{At, Check, Script, Workload, WorkloadContext, World};
use quorate_workloads::paxos::log::{self, ReplicatedLog};
use std::time::Duration;

/// Runs the clients of a log with the faults of a seed. Returns the number of applied entries.
fn run_log<M: ReplicatedLog + 'static>(seed: u64) -> usize {
    let mut world = World::<M, _>::random(seed, 3, log::Clients::new(seed));
    if let Err(violation) = world.run() {
        panic!("{violation}");
    }
    world.workload().applied()
}

#[test]
fn raft_and_multi_paxos_pass_the_same_checker() {
    let (mut raft, mut paxos) = (0, 0);
    for seed in 0..30 {
        raft += run_log::<Raft<u64, log::Space>>(seed);
        paxos += run_log::<MultiPaxos<u64, log::Space>>(seed);
    }
    println!("applied in 30 worlds: {raft} entries by Raft, {paxos} by Multi-Paxos");
    assert!(raft > 1_000 && paxos > raft / 2, "{raft} and {paxos}");
}

/// Counts the results that each node reports.
struct Results<M: DurableMachine> {
    settings: fn(NodeId, &[NodeId]) -> M::Settings,
    is_result: for<'e> fn(&M::Event<'e>) -> bool,
    counts: [u64; 3],
}

impl<M: DurableMachine> Workload<M> for Results<M> {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> M::Settings {
        (self.settings)(node, nodes)
    }

    fn on_event(&mut self, at: At, event: M::Event<'_>, _: &mut WorkloadContext<M>) -> Check {
        self.counts[at.node.get() as usize - 1] += u64::from((self.is_result)(&event));
        Ok(())
    }
}

/// Sends requests to all nodes, and crashes one. Returns the longest time without a result at one of the
/// others. A message takes a millisecond.
fn longest_pause<M: DurableMachine + 'static>(
    results: Results<M>,
    victim: impl Fn(&M) -> bool,
    request: fn(NodeId) -> M::Request,
) -> Duration {
    let millisecond = Duration::from_millis(1);
    let nodes = [1, 2, 3].map(NodeId::new);
    let mut script = Script::new(3, results);
    let (mut crashed, mut last, mut longest) = (None, [0; 3], 0);
    for time in 0..6_000 {
        if time == 3_000 {
            crashed = nodes.into_iter().find(|&node| victim(script.machine(node)));
            script.crash(crashed.expect("a victim"));
        }
        let before = script.workload().counts;
        nodes
            .into_iter()
            .filter(|&node| Some(node) != crashed)
            .for_each(|node| script.request(node, 0, request(node)));
        script.run_for(millisecond);
        for (at, node) in nodes.into_iter().enumerate() {
            if script.workload().counts[at] > before[at] || time < 2_000 {
                last[at] = time;
            } else if Some(node) != crashed {
                longest = longest.max(time - last[at]);
            }
        }
    }
    millisecond * longest
}

#[test]
fn registers_do_not_pause_when_a_node_dies() {
    type Register = Registers<Update<u64>, Heap<3, 64, 1, 8>, 4>;
    let count = |node: NodeId| {
        let change = Update::With(|value| Some(value + 1));
        register::Request::Change { register: node.get() as u16, change }
    };
    let registers = [1, 2, 3].map(|victim| {
        let results =
            Results::<Register> { settings: register::Config::new, is_result: |_| true, counts: [0; 3] };
        longest_pause(results, |node| node.config().id == NodeId::new(victim), count)
    });
    let results = Results::<Raft<u64, Heap<3, 8_192>>> {
        settings: raft::Config::new,
        is_result: |event| matches!(event, raft::Event::Committed { .. }),
        counts: [0; 3],
    };
    let leader = |node: &Raft<_, _>| node.status().role == raft::Role::Leader;
    let raft = longest_pause(results, leader, |_| raft::Request::Propose(1));
    println!("longest pause when a node dies: registers {registers:?}, Raft {raft:?}");
    assert!(
        registers.into_iter().max() < Some(Duration::from_millis(10)) && raft > Duration::from_millis(100)
    );
}
