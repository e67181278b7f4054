//! The pictures of the documents. Each has one idea, and takes its states and messages from a scripted run.

mod drawing;

use super::{Jobs, Service, ServiceMachine, Story};
use drawing::{Drawing, label_of};
use quorate::cluster::Cluster;
use quorate::placement::Ring;
use quorate::space::Fixed;
use quorate::{DurableMachine, NodeId};
use quorate_sim::internals::Recorder;
use quorate_sim::{Script, Workload};
use quorate_workloads::{cluster, counters, swim};
use std::time::Duration;

const NODES: &[&str] = &["n1", "n2", "n3"];

/// The names of the files in `docs/pictures`, each with its SVG.
///
/// # Panics
/// If a script does not lead to what its picture should show.
#[must_use]
pub fn pictures() -> Vec<(&'static str, String)> {
    let drawings = [
        ("failover", failover()),
        ("raft", election()),
        ("lock", paused_holder()),
        ("commit", blocking()),
        ("three-phase", split()),
        ("paxos", two_proposers()),
        ("saga", compensation()),
        ("elections", bully()),
        ("mutex", two_requests()),
        ("cluster", healing()),
        ("counters", counting()),
        ("membership", silence()),
        ("map-reduce", attempts()),
        ("placement", moving_keys()),
    ];
    drawings.into_iter().map(|(name, drawing)| (name, drawing.svg())).collect()
}

fn failover() -> Drawing {
    let mut drawing =
        Drawing::new("A committed write survives a crash", NODES).worded(first_word).with_logs(2);
    let mut run = Story::new("failover", "raft", 3);
    run.until("n2 is now Leader");
    run.settle().act("isolate", 1).act("write", 2).settle().expect_field(2, "commit", "i2");
    drawing.panel(
        &run.events(),
        &[],
        "A client's write is in two of three logs. That is a majority, so it is committed.",
    );
    run.act("crash", 2).act("heal", 0);
    drawing.panel(&run.events(), &[], "The leader crashes.");
    run.until("n3 is now Leader");
    run.settle().expect_field(1, "log", "[i1/t1, i2/t1, i3/t2]");
    drawing.panel(
        &run.events(),
        &[],
        "Only a node with the write can be elected. n3 takes over, adds an entry, and repairs n1.",
    );
    drawing
}

fn election() -> Drawing {
    let mut drawing =
        Drawing::new("Raft elects a leader", NODES).worded(|label| label.replace(" t", "\nterm "));
    let mut run = Story::new("raft", "raft", 3);
    run.until("n2 is now PreCandidate");
    drawing.panel(&run.events(), &[], "The election timeout of n2 ends first.");
    run.until("n2 is now Candidate");
    run.until("n2 receives");
    drawing.panel(
        &run.events(),
        &["RequestVote", "RequestVoteReply"],
        "In a pre-vote, a majority says that it would vote for n2. So n2 begins a term.",
    );
    run.until("n2 is now Leader");
    run.until("n2 receives");
    drawing.panel(
        &run.events(),
        &["RequestVote", "RequestVoteReply"],
        "n2 asks for real votes, and gets a majority.",
    );
    drawing
}

fn paused_holder() -> Drawing {
    let mut drawing = Drawing::new("A fencing token stops a late write", &["client A", "client B", "store"]);
    let mut run = Story::new("lock", "lock", 3);
    let leader = run.until("is now Leader");
    run.settle().act("A-locks", leader).settle().act("A-writes", leader);
    drawing.panel(&run.events(), &[], "A gets the lock, and writes with its token.");
    run.act("A-pauses", leader);
    (0..2).for_each(|_| _ = run.until(&format!("n{leader} wakes")));
    run.settle().act("B-locks", leader).until("client B: holds");
    run.act("B-writes", leader);
    drawing.panel(
        &run.events(),
        &[],
        "A is paused until its lease has expired. B gets the lock with a higher token, and writes.",
    );
    run.act("A-writes", leader).expect("store: refuses");
    drawing.panel(
        &run.events(),
        &[],
        "A still believes that it has the lock, and writes. The store has seen a higher token.",
    );
    drawing
}

fn blocking() -> Drawing {
    let mut drawing = Drawing::new("Two-phase commit waits for its coordinator", NODES)
        .worded(|label| label.replace(": ", ":\n"));
    let mut run = Story::new("commit", "commit", 3);
    run.settle().act("commit", 1).until("n3 -> n1");
    drawing.panel(&run.events(), &["Prepare"], "n1 coordinates. All nodes vote yes.");
    run.until("delivered: Decision");
    run.lose("Decision").act("crash", 1).settle();
    drawing.panel(
        &run.events(),
        &["Decision"],
        "n1 decides, and crashes before the others hear of it. They may not decide alone.",
    );
    run.act("restart", 1).until("n3 is now committed");
    drawing.panel(&run.events(), &["Decision"], "n1 restarts, and repeats its decision.");
    drawing
}

fn split() -> Drawing {
    let mut drawing = Drawing::new("A partition splits three-phase commit", NODES).worded(first_word);
    let mut run = Story::new("three-phase", "three-phase", 3);
    run.settle().act("commit", 1).until("n3 -> n1");
    drawing.panel(&run.events(), &["Prepare"], "n1 coordinates. All nodes vote yes.");
    run.until("PreCommit");
    run.lose("n1 -> n3").act("isolate", 3).settle();
    drawing.panel(&run.events(), &["PreCommit"], "n3 is cut off, and its PreCommit is lost.");
    run.until("violates");
    drawing.panel(&run.events(), &[], "After a timeout, each side decides alone.");
    drawing
}

fn two_proposers() -> Drawing {
    let mut drawing = Drawing::new("Paxos keeps a value that may be chosen", NODES)
        .worded(|label| label.replace(" at b", "\nballot ").replace(" b", "\nballot "));
    let mut run = Story::new("paxos", "register", 3);
    run.act("write", 1).until("Accept(");
    run.lose("Accept(").settle();
    drawing.panel(&run.events(), &["Accept"], "n1 proposes the list [1]. Only n1 accepts.");
    run.act("write", 2).until("Accept(");
    drawing.panel(
        &run.events(),
        &["Prepare", "Promise"],
        "n2 wants to append 2. The promise of n1 reports [1], so n2 has to build on that.",
    );
    run.settle();
    drawing.panel(&run.events(), &["Accept"], "A majority accepts [1, 2], so it is chosen.");
    drawing
}

fn compensation() -> Drawing {
    let mut drawing = Drawing::new("A saga undoes its steps in reverse", &["flight", "hotel", "car"]);
    let mut run = Story::new("saga", "saga", 3);
    let leader = run.until("is now Leader");
    run.settle().act("book-a-trip", leader).settle();
    let mut work = |result| run.act("claim-a-step", leader).settle().act(result, leader).settle().events();
    work("step-succeeds");
    drawing.panel(&work("step-succeeds"), &[], "The flight is booked, and then the hotel.");
    drawing.panel(&work("step-fails"), &[], "No car is left.");
    drawing.panel(&work("step-succeeds"), &[], "The saga cancels the hotel first.");
    drawing.panel(&work("step-succeeds"), &[], "Then it cancels the flight.");
    drawing
}

fn bully() -> Drawing {
    let mut drawing = Drawing::new("The bully algorithm can elect two leaders", NODES);
    let mut run = Story::new("elections", "bully", 3);
    drawing.panel(&run.settle().events(), &[], "The node with the highest ID leads.");
    run.act("isolate", 3).act("elect", 1).settle();
    drawing.panel(&run.events(), &["Election", "Answer"], "n3 is cut off, and n1 calls an election.");
    run.until("violates");
    drawing.panel(&run.events(), &[], "n2 hears from no higher node, and leads too.");
    drawing
}

fn two_requests() -> Drawing {
    let mut drawing = Drawing::new("A node enters once all others have replied", NODES);
    let mut run = Story::new("mutex", "mutex", 3);
    drawing.skip(&run.settle().act("acquire", 1).settle().act("release", 1).settle().events());
    run.act("acquire", 3).act("acquire", 2);
    drawing.panel(&run.events(), &[], "n2 and n3 ask all nodes at the same time.");
    run.until("n2 is now holds");
    drawing.panel(&run.settle().events(), &["Reply"], "n2 has priority, so it defers its reply to n3.");
    run.act("release", 2).settle();
    drawing.panel(&run.events(), &["Reply"], "n2 releases the resource, and replies.");
    drawing
}

fn healing() -> Drawing {
    let mut drawing = Drawing::new("A node without its data gets a new ID", NODES)
        .worded(|label| format!("{}\n{}", first_word(label), label.split_once(", ").unwrap_or_default().1));
    let mut run = settled::<Cluster<cluster::ReplicatedChain>, _>(cluster::Site::scripted(), 2);
    drawing.panel(run.events(), &[], "Each member has an ID.");
    run.ask(NodeId::new(3), "empty-its-disk");
    until(&mut run, "n3", "empty");
    drawing.panel(
        run.events(),
        &[],
        "n3 restarts with an empty disk. It has forgotten its votes, so its ID is retired.",
    );
    run.run_for(Duration::from_secs(2));
    drawing.panel(run.events(), &[], "n3 joins as a new member, and gets the log.");
    drawing
}

fn counting() -> Drawing {
    let mut drawing = Drawing::new("Counters agree without a leader", NODES);
    let mut run = settled::<counters::Machine, _>(counters::Clients::new(0), 0);
    run.run_for(Duration::from_millis(1));
    [1, 3].into_iter().for_each(|node| run.ask(NodeId::new(node), "count"));
    drawing.panel(run.events(), &[], "n1 and n3 each count once, and ask nobody.");
    NODES.iter().for_each(|node| until(&mut run, node, "2 counted"));
    drawing.panel(run.events(), &["Changes"], "The nodes exchange their changes, in any order.");
    drawing
}

fn silence() -> Drawing {
    let mut drawing = Drawing::new("SWIM asks others before it suspects", NODES)
        .worded(|label| label.replace("Suspect:", "suspects"));
    let mut run = settled::<swim::Machine, _>(swim::Observer::new(0), 3);
    run.crash(NodeId::new(3));
    drawing.skip(run.events());
    let is_asking = |event: &quorate_sim::TraceEvent| event.to_string().contains("PingRequest");
    run.run_until(Duration::from_secs(30), |run| run.events().iter().rev().take(4).any(is_asking));
    drawing.panel(run.events(), &["Ping"], "n3 does not answer a ping.");
    until(&mut run, "n1", "Suspect");
    until(&mut run, "n2", "Suspect");
    drawing.panel(
        run.events(),
        &["PingRequest", "Ping"],
        "Each node asks the other one to try. That fails too, so they suspect n3.",
    );
    drawing
}

fn attempts() -> Drawing {
    let mut drawing = Drawing::new("Only one attempt at a task counts", &["attempt 1", "attempt 2"])
        .worded(|label| label.replace(": ", ":\n"));
    let mut run = settled::<ServiceMachine<Jobs>, _>(Service::<Jobs>::default(), 5);
    let mut ask = |node, request| {
        run.ask(NodeId::new(node), request);
        run.run_for(Duration::from_millis(20));
        run.events().to_vec()
    };
    ask(1, "1-starts");
    drawing.panel(&ask(3, "2-starts"), &[], "The first attempt is slow, so a backup starts.");
    drawing.panel(&ask(3, "2-ends"), &[], "The backup ends first. The cluster records it.");
    drawing.panel(&ask(1, "1-ends"), &[], "The first attempt ends, and finds that record.");
    drawing
}

/// Placement sends no messages. Each key is an actor, whose label is its node.
fn moving_keys() -> Drawing {
    const KEYS: &[&str] = &["apple", "fig", "grape", "lime", "pear", "plum"];
    let (mut drawing, mut recorder) =
        (Drawing::new("A hash ring moves a key only if it must", KEYS), Recorder::default());
    let rings = [
        (&[1, 2, 3][..], "Each key belongs to one of three nodes."),
        (&[1, 2, 3, 4], "n4 joins. Keys move only to n4."),
        (&[1, 3, 4], "n2 leaves. Only the keys of n2 move."),
    ];
    for (nodes, caption) in rings {
        let weighted = nodes.iter().map(|node| (NodeId::new(*node), 160));
        let ring = Ring::<NodeId, Fixed<0, 0>, 8, 1024>::of(weighted).expect("they fit");
        let owner = |key: &&str| (key.to_string(), ring.owner_of(key.as_bytes()).to_string());
        recorder.actors(KEYS.iter().map(owner).collect());
        drawing.panel(&recorder.events, &[], caption);
    }
    drawing
}

/// Three nodes that have run for some seconds.
fn settled<M: DurableMachine + 'static, W: Workload<M>>(workload: W, seconds: u64) -> Script<M, W> {
    let mut script = Script::new(3, workload).tolerant();
    script.run_for(Duration::from_secs(seconds));
    script
}

/// Runs until the label of a node begins with this text.
fn until<M: DurableMachine + 'static, W: Workload<M>>(run: &mut Script<M, W>, node: &str, text: &str) {
    run.run_until(Duration::from_secs(30), |run| label_of(node, run.events()).starts_with(text));
}

fn first_word(label: &str) -> String {
    label.split(' ').next().unwrap_or_default().into()
}
