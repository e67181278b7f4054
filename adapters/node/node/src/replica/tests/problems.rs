//! The traces that problems leave in the metrics.

use prometheus_client::encoding::text;
use prometheus_client::registry::Registry;

use super::nodes::{Nodes, TIMEOUT};
use super::{ERROR, List};
use crate::problem::Kind;
use crate::replica::ReplicaHandle;

/// The value of one series in a scrape.
fn scrape(node: &ReplicaHandle<List>, series: &str) -> f64 {
    let mut registry = Registry::default();
    registry.register_collector(node.metrics());
    let mut scraped = String::new();
    text::encode(&mut scraped, &registry).expect("a string has space");

    let value = scraped.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    value.expect(&scraped).parse().expect("a number")
}

#[test]
fn repaired_divergence_leaves_a_counter() {
    let (mut nodes, [odd, ..]) = Nodes::start();
    assert_eq!(scrape(&odd, "quorate_divergences_total"), 0.0);

    ERROR.set(1);
    assert_eq!(nodes.complete(odd.command(7)), Ok(7));
    nodes.run_for(5 * TIMEOUT);
    assert_eq!(nodes.complete(odd.read(|list| list.0.clone())), Ok(vec![7]));

    assert_eq!(scrape(&odd, "quorate_state_differences"), 0.0);
    assert!(scrape(&odd, "quorate_divergences_total") > 0.0);
}

#[test]
fn silent_peer_is_a_problem_until_it_returns_and_counts_once() {
    let (mut nodes, [leader, ..]) = Nodes::start();
    let unreachable = format!("quorate_logged_problems_total{{code=\"{}\"}}", Kind::NodeUnreachable);
    nodes.run_for(TIMEOUT);
    assert_eq!(scrape(&leader, &unreachable), 0.0, "a start is no outage");

    nodes.set_cut(2, true);
    nodes.run_for(2 * TIMEOUT);
    assert_eq!(scrape(&leader, "quorate_problems"), 1.0);

    nodes.set_cut(2, false);
    nodes.run_for(2 * TIMEOUT);
    assert_eq!(scrape(&leader, "quorate_problems"), 0.0);
    assert_eq!(scrape(&leader, &unreachable), 1.0);
}
