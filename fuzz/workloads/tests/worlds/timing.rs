//! Raft with its default settings on long and narrow links and on slow disks.

mod stalls;

use quorate::codec::{self, BufferFull, ByteCounter, Malformed, Sink};
use quorate::raft::{Config, Role, Stall};
use quorate::space::Heap;
use quorate::{
    Application, DurableMachine, EntryMeta, HostedMachine, NodeId, Replicated, Timestamp, replicated,
};
use quorate_sim::{
    At, Check, DiskFaults, Faults, MicrosRange, NetworkFaults, Script, Workload, WorkloadContext,
};
use std::time::Duration;

const NODES: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];
const SECOND: Duration = Duration::from_secs(1);

/// Round trips and syncs, in milliseconds.
const CONDITIONS: [(u64, u64); 4] = [(1, 1), (300, 1), (800, 1), (1, 350)];

type Space = Heap<5, 256>;
type Node = Replicated<Values, Space>;

/// Keeps the last value that is not empty.
#[derive(Debug, Default)]
struct Values {
    last: String,
}

impl Application for Values {
    type Command = String;
    type Reply = ();
    type Query = ();
    type QueryReply = ();
    type Notification = ();

    fn apply(&mut self, _: EntryMeta, value: &String) {
        if !value.is_empty() {
            self.last.clone_from(value);
        }
    }
    fn query(&self, _: Timestamp, (): &()) {}
    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode(&self.last, sink)
    }
    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        self.last = codec::decode_exact(bytes)?;
        Ok(())
    }
}

/// Counts outcomes, bytes, and the times that a node lost sight of a leader.
#[derive(Default)]
struct Observer {
    succeeded: u64,
    sent_bytes: usize,
    leaderless_steps: u64,
}

impl Workload<Node> for Observer {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> replicated::Settings<Space> {
        let raft = Config { append_bytes: 1 << 20, inflight_bytes: 4 << 20, ..Config::new(node, nodes) };
        replicated::Settings::with_raft(raft)
    }

    fn on_sent(&mut self, _: At, _: NodeId, message: &replicated::Message<'_, String>) -> Check {
        let mut size = ByteCounter::default();
        Node::encode_message(message, &mut size).expect("a counter is never full");
        self.sent_bytes += size.0;
        Ok(())
    }

    fn on_event(&mut self, _: At, event: replicated::Event<Values>, _: &mut WorkloadContext<Node>) -> Check {
        let is_applied = matches!(Node::outcome(event), Ok((_, replicated::Outcome::Applied { .. })));
        self.succeeded += u64::from(is_applied);
        Ok(())
    }

    fn after_step(&mut self, _: At, machine: &Node) -> Check {
        self.leaderless_steps += u64::from(machine.status().leader.is_none());
        Ok(())
    }
}

type Cluster = Script<Node, Observer>;

/// Latencies and syncs vary by a tenth.
fn faults((round_trip_millis, sync_millis): (u64, u64)) -> Faults {
    let around = |micros: u64| MicrosRange::new(micros - micros / 20, micros + micros / 20);
    let latency = around(round_trip_millis * 500);
    Faults {
        network: NetworkFaults { latency, has_urgent_connection: true, ..NetworkFaults::NONE },
        disk: DiskFaults { sync_time: around(sync_millis * 1_000), ..DiskFaults::NONE },
        ..Faults::none()
    }
}

/// 10 Mbit/s.
fn narrow_link(round_trip_millis: u64) -> Faults {
    let mut faults = faults((round_trip_millis, 1));
    faults.network.bytes_per_second = Some(1_250_000);
    faults
}

/// A cluster that has had a leader for a while.
fn start(seed: u64, faults: Faults) -> Cluster {
    start_with(seed, faults, &NODES)
}

fn start_with(seed: u64, faults: Faults, nodes: &[NodeId]) -> Cluster {
    let mut cluster = Script::with(seed, nodes.len(), faults, Observer::default());
    cluster.run_until(30 * SECOND, |cluster| has_leader(cluster, nodes));
    cluster.run_for(15 * SECOND);
    cluster
}

fn has_leader(cluster: &Cluster, nodes: &[NodeId]) -> bool {
    nodes.iter().any(|&node| cluster.machine(node).status().role == Role::Leader)
}

fn write(value: String) -> replicated::Request<Values> {
    replicated::Request::Command(value)
}

/// The leader and its followers.
fn roles(cluster: &Cluster) -> (NodeId, [NodeId; 2]) {
    let leader = cluster.machine(NODES[0]).status().leader.expect("there is a leader");
    (leader, [0, 1].map(|step| NODES[(leader.get() as usize + step) % NODES.len()]))
}

/// Writes ten small values a second, to these nodes in turn. Returns their number.
fn load(cluster: &mut Cluster, nodes: &[NodeId], seconds: u64) -> u64 {
    for number in 0..10 * seconds {
        cluster.request(nodes[number as usize % nodes.len()], 0, write("small".into()));
        cluster.run_for(SECOND / 10);
    }
    10 * seconds
}

/// Runs `action`, during which each node has to know its leader at all times.
fn without_election(cluster: &mut Cluster, case: &str, action: impl FnOnce(&mut Cluster)) {
    let before = cluster.workload().leaderless_steps;
    action(cluster);
    assert_eq!(cluster.workload().leaderless_steps, before, "{case}: a node has started an election");
}

/// The time from the crash of the leader until there is another one.
fn fail_over(cluster: &mut Cluster) -> Duration {
    let ((leader, followers), crashed_at) = (roles(cluster), cluster.now());
    cluster.crash(leader);
    cluster.run_until(60 * SECOND, |cluster| has_leader(cluster, &followers));
    cluster.now().since(crashed_at)
}

fn term(cluster: &Cluster, node: NodeId) -> u64 {
    cluster.machine(node).status().term.get()
}

#[test]
fn no_election_starts_without_a_fault() {
    for (condition, seed) in
        CONDITIONS.into_iter().flat_map(|condition| (0..3).map(move |seed| (condition, seed)))
    {
        let case = format!("{condition:?}, seed {seed}");
        without_election(&mut start(seed, faults(condition)), &case, |cluster| {
            let mut written = 0;
            for _ in 0..2 {
                written += load(cluster, &NODES, 4);
                cluster.run_for(10 * SECOND);
            }
            assert_eq!(cluster.workload().succeeded, written, "{case}");
        });
    }
}

#[test]
fn fail_over_takes_at_most_ten_round_trips_or_syncs() {
    for condition @ (round_trip_millis, sync_millis) in CONDITIONS {
        let measure = |seed| {
            let mut cluster = start(seed, faults(condition));
            load(&mut cluster, &NODES, seed % 2 * 3);
            cluster.run_for(Duration::from_millis(seed * 7));
            fail_over(&mut cluster)
        };
        let mut times: Vec<_> = (0..20).map(measure).collect();
        times.sort();
        let (median, longest) = (times[times.len() / 2], times[times.len() - 1]);
        println!("{condition:?}: median {median:?}, longest {longest:?}");
        assert!(longest <= Duration::from_millis(10 * round_trip_millis.max(sync_millis)) + SECOND);
        assert!(condition != CONDITIONS[0] || median < Duration::from_millis(450));
    }
}

#[test]
fn restarted_follower_takes_the_round_trip_from_its_leader() {
    let mut cluster = start(0, faults((800, 1)));
    let (_, [follower, _]) = roles(&cluster);
    cluster.crash(follower);
    cluster.restart(follower);
    assert_eq!(cluster.machine(follower).election_timeout(), Duration::from_millis(300));
    cluster.run_for(SECOND / 10);
    assert!(cluster.machine(follower).election_timeout() > 2 * SECOND);
}

#[test]
fn timeouts_shrink_after_a_pause_or_a_stall() {
    let mut cluster = start(0, faults((1, 1)));
    let (leader, [paused, stalled]) = roles(&cluster);
    cluster.request(leader, 0, write("first".into()));
    cluster.hold_syncs(stalled);
    cluster.run_for(SECOND);
    // The replies to these heartbeats come late, and nothing follows them for a while.
    cluster.hold(move |from, _, _| from == paused);
    cluster.run_for(SECOND);
    cluster.release_syncs(stalled);
    cluster.run_for(SECOND / 20);
    cluster.release(|_, _, _| true);
    cluster.run_for(SECOND / 10);
    cluster.stop_holding();
    cluster.release(|_, _, _| true);
    cluster.run_for(5 * SECOND);
    for node in NODES {
        assert_eq!(cluster.machine(node).election_timeout(), Duration::from_millis(300), "{node}");
    }
}

#[test]
fn large_values_cross_a_narrow_link_once() {
    const VALUE_BYTES: usize = 500_000;
    let mut cluster = start(0, narrow_link(20));
    let (leader, [follower, _]) = roles(&cluster);
    let before = cluster.workload().sent_bytes;
    without_election(&mut cluster, "large values", |cluster| {
        for node in [leader, follower, follower] {
            cluster.request(node, 0, write("small".into()));
            cluster.run_for(Duration::from_millis(15));
            cluster.request(node, 0, write("v".repeat(VALUE_BYTES)));
            cluster.run_for(2 * SECOND);
        }
    });
    assert_eq!(cluster.workload().succeeded, 6);
    // Three values go to two followers, and two of them to the leader.
    assert_eq!((cluster.workload().sent_bytes - before) / VALUE_BYTES, 3 * 2 + 2);
}

#[test]
fn lost_value_is_sent_once_more() {
    let mut cluster = start(0, narrow_link(300));
    let (leader, [follower, _]) = roles(&cluster);
    let before = cluster.workload().sent_bytes;
    cluster.cut(leader, follower);
    cluster.request(leader, 0, write("v".repeat(500_000)));
    cluster.run_for(SECOND / 3);
    cluster.heal();
    cluster.run_for(2 * SECOND);
    assert_eq!(cluster.machine(follower).application().last.len(), 500_000);
    assert_eq!((cluster.workload().sent_bytes - before) / 500_000, 3);
}

#[test]
fn snapshot_crosses_a_slow_link_once() {
    for condition in [(300, 1), (1, 350)] {
        let mut cluster = start(0, faults(condition));
        let (leader, [follower, _]) = roles(&cluster);
        cluster.crash(follower);
        cluster.request(leader, 0, write("first".into()));
        cluster.run_for(5 * SECOND);
        // The log is compacted after the large value, since empty commands leave it in place.
        cluster.request(leader, 0, write("v".repeat(500_000)));
        for _ in 0..200 {
            cluster.request(leader, 0, write(String::new()));
            cluster.run_for(SECOND / 20);
        }
        let (before, restarted_at) = (cluster.workload().sent_bytes, cluster.now());
        cluster.restart(follower);
        cluster
            .run_until(60 * SECOND, |cluster| cluster.machine(follower).application().last.len() == 500_000);
        let sent_bytes = cluster.workload().sent_bytes - before;
        // The simulated disk damages a chunk now and then, and the snapshot is then sent again.
        let transfers = 1 + cluster.machine(follower).counters().damaged_snapshots as usize;
        assert!(cluster.now().since(restarted_at) <= 10 * SECOND * transfers as u32, "{condition:?}");
        assert!(sent_bytes < transfers * 600_000, "{condition:?}: {sent_bytes} bytes");
    }
}

#[test]
fn leader_waits_for_a_value_that_takes_seconds() {
    let mut faults = narrow_link(20);
    faults.network.bytes_per_second = Some(100_000);
    let mut cluster = start(0, faults);
    let (leader, [follower, _]) = roles(&cluster);
    without_election(&mut cluster, "1 Mbit/s", |cluster| {
        cluster.request(leader, 0, write("v".repeat(800_000)));
        cluster
            .run_until(15 * SECOND, |cluster| cluster.machine(follower).application().last.len() == 800_000);
    });
}

#[test]
fn only_possible_leader_learns_to_wait_for_a_very_narrow_link() {
    let mut faults = narrow_link(20);
    faults.network.bytes_per_second = Some(10_000);
    let mut cluster = start(0, faults);
    let (leader, [follower, crashed]) = roles(&cluster);
    cluster.crash(crashed);
    cluster.request(leader, 0, write("v".repeat(100_000)));
    cluster.run_until(120 * SECOND, |cluster| cluster.machine(follower).application().last.len() == 100_000);
}

fn assert_old_samples_do_not_count(slow_down: impl Fn(&mut Cluster, NodeId, Duration)) {
    for seed in 0..5 {
        let mut cluster = start(seed, faults((1, 1)));
        // The delay grows in steps, so that the leader stays.
        for millis in [100, 200, 300] {
            NODES.into_iter().for_each(|node| slow_down(&mut cluster, node, Duration::from_millis(millis)));
            load(&mut cluster, &NODES, 2);
        }
        cluster.run_for(4 * SECOND);
        NODES.into_iter().for_each(|node| slow_down(&mut cluster, node, Duration::ZERO));
        cluster.run_for(20 * SECOND);
        assert!(fail_over(&mut cluster) < SECOND, "seed {seed}");
    }
}

#[test]
fn disks_that_were_slow_long_ago_do_not_delay_a_fail_over() {
    assert_old_samples_do_not_count(|cluster, node, by| cluster.slow_down_syncs(node, 3 * by));
}

#[test]
fn links_that_were_long_do_not_delay_a_fail_over() {
    assert_old_samples_do_not_count(Script::move_away);
}

#[test]
fn far_voter_neither_disturbs_nor_delays_a_fail_over() {
    let nodes = [1, 2, 3, 4, 5].map(NodeId::new);
    for seed in 0..5 {
        let mut cluster = start_with(seed, faults((1, 1)), &nodes);
        let leader = cluster.machine(nodes[0]).status().leader.expect("there is a leader");
        let mut near: Vec<_> = nodes.into_iter().filter(|node| *node != leader).collect();
        cluster.move_away(near.remove(0), SECOND / 2);
        cluster.run_for(3 * SECOND);
        without_election(&mut cluster, "far voter", |cluster| _ = load(cluster, &near, 5));
        cluster.crash(leader);
        cluster.run_until(SECOND, |cluster| has_leader(cluster, &near));
    }
}

/// A cluster whose second follower has a round trip of 800 ms.
fn with_far_follower(seed: u64) -> (Cluster, NodeId, [NodeId; 2]) {
    let mut cluster = start(seed, faults((1, 1)));
    let (leader, followers) = roles(&cluster);
    for millis in [100, 200, 300, 400] {
        cluster.move_away(followers[1], Duration::from_millis(millis));
        load(&mut cluster, &[leader], 2);
    }
    cluster.run_for(10 * SECOND);
    (cluster, leader, followers)
}

#[test]
fn fail_over_that_needs_the_far_voter_takes_few_round_trips() {
    for seed in 0..10 {
        let (mut cluster, ..) = with_far_follower(seed);
        let time = fail_over(&mut cluster);
        assert!(time < 7 * Duration::from_millis(800), "seed {seed}: {time:?}");
    }
}

#[test]
fn leader_continues_with_the_far_voter() {
    let (mut cluster, leader, [near, _]) = with_far_follower(0);
    let before = term(&cluster, leader);
    cluster.crash(near);
    load(&mut cluster, &[leader], 10);
    assert_eq!(term(&cluster, leader), before);
}

#[test]
fn leadership_is_transferred_to_a_far_voter() {
    let (mut cluster, leader, [_, far]) = with_far_follower(0);
    cluster.request(leader, 0, write("in flight".into()));
    cluster.act(|_, context| context.call(leader, move |node, now| _ = node.transfer_leadership(now, far)));
    cluster.run_until(3 * SECOND, |cluster| has_leader(cluster, &[far]));
}
