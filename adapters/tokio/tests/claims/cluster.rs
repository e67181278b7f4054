//! Claims about [`quorate_tokio::node::TestCluster`].

use std::time::Duration;

use crate::driver::clusters;
use crate::shared::adder::{Adder, Outcome, Request};
use crate::shared::{ONE, THREE, TWO, add_one, settings, total, wait_for_outcome, wait_until};

const SHORT: Duration = Duration::from_millis(100);

#[test]
fn cut_link_drops_messages_until_healed() {
    for mut cluster in clusters::<Adder>(3, settings) {
        assert_eq!(add_one(&cluster.handle(ONE)), 1);
        cluster.0.cut(ONE, TWO);
        let pending = cluster.handle(ONE).submit(Request::Add(1)).expect("the node runs");
        let pending = pending.wait_timeout(SHORT).expect_err("the link is cut");
        wait_until("the third node has the addition", || total(&cluster.handle(THREE), ONE) == 2);
        cluster.restart(TWO);
        let pending = pending.wait_timeout(SHORT).expect_err("a restart heals no link");
        cluster.0.heal(ONE, TWO);
        assert_eq!(wait_for_outcome("addition", pending).expect("the node runs"), Outcome::Added(2));
    }
}

#[test]
fn isolated_node_reaches_no_peer_until_all_links_are_healed() {
    for mut cluster in clusters::<Adder>(3, settings) {
        assert_eq!(add_one(&cluster.handle(ONE)), 1);
        cluster.0.isolate(ONE);
        let pending = cluster.handle(ONE).submit(Request::Add(1)).expect("the node runs");
        let pending = pending.wait_timeout(SHORT).expect_err("the node is isolated");
        assert_eq!([TWO, THREE].map(|id| total(&cluster.handle(id), ONE)), [1, 1]);
        cluster.0.heal_all();
        assert_eq!(wait_for_outcome("addition", pending).expect("the node runs"), Outcome::Added(2));
    }
}
