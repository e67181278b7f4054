//! Three protocols from textbooks, and for each of them the schedule that splits it.
//!
//! ```text
//! cargo run -p quorate-workloads --example split_brain
//! ```

use quorate::NodeId;
use quorate::textbook::election::{Algorithm, Bully, Elect, Ring};
use quorate::textbook::three_phase::{Body, Request, State};
use quorate_sim::Script;
use quorate_workloads::election::{self, Observers};
use quorate_workloads::three_phase::{self, Transactions};
use std::time::Duration;

/// Three nodes commit a transaction. The last one is cut off between its vote and the second phase. The
/// others take it for dead and commit; it takes them for dead and aborts.
pub fn split_transaction() -> [State; 3] {
    let nodes @ [first, _, last] = [1, 2, 3].map(NodeId::new);
    let mut script = Script::<three_phase::Machine, _>::new(3, Transactions::allowing_split(0));
    script.hold(move |_, to, message| to == last && message.body == Body::PreCommit);
    script.request(first, 0, Request::Begin);
    script.run_until(Duration::from_secs(1), |script| script.held() == 1);
    script.isolate(last);
    script.run_for(Duration::from_secs(10));
    nodes.map(|node| script.machine(node).latest(first).expect("each node has voted").1)
}

/// Five nodes, led by the last one, are split into three and two. The three elect a leader too.
pub fn split_election<A: Algorithm>() -> Script<election::Machine<A>, Observers> {
    let [a, b, c, d, e] = [1, 2, 3, 4, 5].map(NodeId::new);
    let mut script = Script::new(5, Observers::allowing_two_leaders(0));
    script.run_for(Duration::from_secs(5));
    script.partition(&[&[a, b, c], &[d, e]]);
    script.request(a, 0, Elect);
    script.run_for(Duration::from_secs(5));
    script
}

/// The nodes that consider themselves the leader.
pub fn leaders<A: Algorithm>(script: &Script<election::Machine<A>, Observers>) -> Vec<NodeId> {
    let nodes = (1..=5).map(NodeId::new);
    nodes.filter(|&node| script.machine(node).leader() == Some(node)).collect()
}

#[allow(dead_code, reason = "the tests include this file for the schedules")]
fn main() {
    println!("three-phase commit, n3 cut off after its vote: {:?}", split_transaction());
    let list = |leaders: Vec<NodeId>| leaders.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" and ");
    println!(
        "bully algorithm, n1 to n3 cut off from n4 and n5: {} lead",
        list(leaders(&split_election::<Bully>()))
    );
    println!("ring algorithm, the same: {} lead", list(leaders(&split_election::<Ring>())));
}
