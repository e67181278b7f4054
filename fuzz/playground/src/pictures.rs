//! The pictures of the documents, each drawn from a script.

use super::{Jobs, Service, ServiceMachine, Story, stories};
use quorate::cluster::Cluster;
use quorate::placement::Ring;
use quorate::{DurableMachine, NodeId};
use quorate_sim::internals::Recorder;
use quorate_sim::report::Picture;
use quorate_sim::{Script, TraceEvent, Workload};
use quorate_workloads::{cluster, counters, multi_raft, swim, transaction};
use std::time::Duration;

/// The names of the files in `docs/pictures`, each with its SVG.
///
/// # Panics
/// If a script does not lead to what its picture should show.
#[must_use]
pub fn pictures() -> Vec<(&'static str, String)> {
    let quiet = ["Heartbeat", "AppendEntries"];
    let told = |story: Story, from: &str, hidden| draw(story.title, &story.events(), (from, 999), hidden);
    let all = [""];
    let others = ["Heartbeat", "Append", "Read", "Query", "Open", "Bank", "Timeout", "Request", "Flush"];
    vec![
        ("readme", told(failover(), "fault", &["Heartbeat", "AppendEntriesReply"][..])),
        ("raft", told(stories::election(), "starts", &["Heartbeat"])),
        ("lock", told(stories::paused_holder(), "client A: waits", &quiet)),
        ("commit", told(stories::blocking(), "accepts", &["VotePrepared", "Acknowledge"])),
        ("three-phase", told(stories::split(), "accepts", &["Vote"])),
        ("paxos", told(stories::two_proposers(), "starts", &[])),
        ("saga", told(stories::compensation(), "accepts", &quiet)),
        ("elections", told(bully(), "cut links", &[])),
        ("mutex", told(two_requests(), "accepts", &[])),
        (
            "cluster",
            draw("A node heals after the loss of its disk", &healing(), ("its disk works", 9_999), &all),
        ),
        (
            "counters",
            draw("Nodes count alone, and exchange their changes", &counting(), ("accepts", 30), &[]),
        ),
        (
            "groups",
            draw(
                "Other nodes lead the groups of one that is down",
                &groups(),
                ("its disk works", 9_999),
                &all,
            ),
        ),
        (
            "transactions",
            draw("A transaction between groups", &transfer(), ("accepts Transact", 999), &others),
        ),
        ("membership", draw("SWIM suspects a silent member", &silence(), ("crashes", 26), &[])),
        (
            "map-reduce",
            draw("The first record of a part counts", &attempts(), ("attempt 1: writes", 999), &quiet),
        ),
        ("placement", draw("Keys on a ring, while nodes join and leave", &moving_keys(), ("", 999), &[])),
    ]
}

/// Draws up to `steps` steps, from the first event whose line has the text `from`.
fn draw(title: &str, events: &[TraceEvent], (from, steps): (&str, u64), hidden: &[&str]) -> String {
    let first = events.iter().find(|event| event.to_string().contains(from));
    let first = first.unwrap_or_else(|| panic!("\"{title}\" lacks \"{from}\"")).step;
    Picture { title, events, steps: first..=first + steps, hidden }.svg()
}

fn failover() -> Story {
    let mut story =
        Story::new("The leader of a Raft cluster crashes, and another node takes over", "raft", 3);
    let leader = story.until("is now Leader");
    story.settle().act("release_syncs", leader).act("write", leader).settle().act("crash", leader);
    let next = story.until("is now Leader t2");
    story.settle().act("write", next).settle();
    story
}

fn bully() -> Story {
    let mut story = Story::new("After a partition, the bully algorithm gives each side a leader", "bully", 3);
    story.settle().act("isolate", 3).act("elect", 1).until("violates");
    story
}

fn two_requests() -> Story {
    let mut story =
        Story::new("Two nodes ask for a resource at once, and get it one after the other", "mutex", 3);
    story.settle().act("acquire", 1).settle().act("release", 1).settle();
    story.act("acquire", 3).act("acquire", 2);
    let first = story.until("is now holds");
    story.settle().act("release", first).settle();
    story
}

fn recorded<M: DurableMachine + 'static, W: Workload<M>>(nodes: usize, workload: W) -> Script<M, W> {
    Script::new(nodes, workload).tolerant()
}

fn healing() -> Vec<TraceEvent> {
    let mut script = recorded::<Cluster<cluster::OneGroup>, _>(3, cluster::Site::scripted());
    script.run_for(Duration::from_secs(2));
    script.release_syncs(NodeId::new(3));
    script.ask(NodeId::new(3), "empty-its-disk");
    script.run_for(Duration::from_secs(2));
    script.events().to_vec()
}

fn groups() -> Vec<TraceEvent> {
    let mut script = recorded::<multi_raft::Machine, _>(
        3,
        multi_raft::BurstClients::new(1, quorate_sim::Leases::default()),
    );
    script.run_for(Duration::from_secs(2));
    script.release_syncs(NodeId::new(1));
    script.crash(NodeId::new(3));
    script.act(Workload::on_clients_start);
    script.run_for(Duration::from_secs(3));
    script.events().to_vec()
}

fn transfer() -> Vec<TraceEvent> {
    let mut script = recorded::<transaction::Machine, _>(3, transaction::Clients::new(2));
    script.run_for(Duration::from_secs(3));
    let now = script.now();
    script.act(|workload, context| _ = workload.on_timer(now, 0, context));
    while !script.is_settled() && script.step() {}
    script.events().to_vec()
}

fn counting() -> Vec<TraceEvent> {
    let mut script = recorded::<counters::Machine, _>(3, counters::Clients::new(0));
    script.run_for(Duration::from_millis(1));
    [1, 3, 3].into_iter().for_each(|node| script.ask(NodeId::new(node), "count"));
    script.run_to_step(200);
    script.events().to_vec()
}

fn silence() -> Vec<TraceEvent> {
    let mut script = recorded::<swim::Machine, _>(3, swim::Observer::new(0));
    script.run_for(Duration::from_secs(3));
    script.crash(NodeId::new(3));
    script.run_for(Duration::from_secs(30));
    script.events().to_vec()
}

fn attempts() -> Vec<TraceEvent> {
    let mut script = recorded::<ServiceMachine<Jobs>, _>(3, Service::<Jobs>::default());
    script.run_for(Duration::from_secs(5));
    for (node, request) in [(1, "1-starts"), (3, "2-starts"), (3, "2-ends"), (1, "1-ends")] {
        script.ask(NodeId::new(node), request);
        script.run_for(Duration::from_millis(20));
    }
    script.events().to_vec()
}

/// Placement sends no messages. Each key is an actor, whose label is its node.
fn moving_keys() -> Vec<TraceEvent> {
    let mut recorder = Recorder::default();
    let rings = [
        ("three nodes", &[1, 2, 3][..]),
        ("n4 has joined", &[1, 2, 3, 4]),
        ("n2 has left", &[1, 3, 4]),
        ("n5 has joined", &[1, 3, 4, 5]),
    ];
    for (step, (change, nodes)) in (0..).zip(rings) {
        let ring = Ring::<NodeId, quorate::space::Fixed<0, 0>, 8, 1024>::of(
            nodes.iter().map(|node| (NodeId::new(*node), 160)),
        )
        .expect("they fit");
        let keys = ["apple", "fig", "grape", "lime", "pear", "plum"]
            .map(|key| (key.to_owned(), ring.owner_of(key.as_bytes()).to_string()));
        recorder.at(step, 0);
        recorder.actors([("ring".into(), change.into())].into_iter().chain(keys).collect());
    }
    recorder.events
}
