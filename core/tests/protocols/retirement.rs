//! Stores of a counter come and go, and their actors retire.

use crate::driver::Driver;
use crate::driver::disk::Disk;
use quorate::crdt::{Actor, BoundedCounter, Message, Peer, PnCounter, QuotaCommand, Standing};
use quorate::space::Fixed;
use quorate::{ClusterConfig, HostedMachine, NodeId};
use quorate_support::quickcheck;
use std::time::Duration;

type Space = Fixed<6, 1, 1, 4>;
type Quota = BoundedCounter<Space, 12>;
type Node = Peer<PnCounter<Space, 12>, Space>;

const INTERVAL: Duration = Duration::from_millis(100);
const ALL: &[u64] = &[0, 1, 2];

const fn actor(node: u64, incarnation: u32) -> Actor {
    Actor { node: NodeId::new(node), incarnation }
}

quickcheck! {
    fn late_deltas_of_retired_actors_count_once(amounts: Vec<u8>, order: Vec<usize>) -> bool {
        let (mut writer, mut reader, mut deltas) = (Quota::default(), Quota::default(), Vec::new());
        for (incarnation, &amount) in (0..).zip(&amounts) {
            let (own, before) = (actor(u64::from(amount % 2), incarnation), writer.versions());
            writer.increment(own, amount.into()).expect("it fits");
            deltas.push(writer.delta_since(&before));
            writer.retire(own).expect("it fits");
            reader.retire(own).expect("it fits");
        }
        let random = order.iter().filter_map(|at| deltas.get(at.checked_rem(deltas.len())?));
        random.chain(deltas.iter().rev()).for_each(|delta| reader.merge(delta).expect("it fits"));
        reader.value() == amounts.into_iter().map(u64::from).sum() && reader.versions() == writer.versions()
    }
}

#[test]
fn permissions_of_retired_actors_wait_for_their_heir() {
    let ([first, second, heir], giver) = ([1, 2, 3].map(|number| actor(1, number)), actor(2, 1));
    let (mut here, mut there) = (Quota::default(), Quota::default());
    here.increment(first, 10).expect("it fits");
    here.decrement(first, 3).expect("permissions");
    here.retire(second).expect("it fits");
    there.increment(giver, 5).expect("it fits");
    [first, second].into_iter().for_each(|to| there.transfer(giver, to, 2).expect("permissions"));
    here.merge(&there).expect("it fits");
    assert_eq!([first, second, heir, giver].map(|actor| here.permissions(actor)), [0, 0, 0, 1]);
    assert_eq!([second, giver, heir, heir].map(|actor| here.inherit(actor)), [0, 0, 11, 0].map(Ok));
    there.merge(&here).expect("it fits");
    assert_eq!((there.permissions(heir), there.value()), (11, 12));
}

#[test]
fn new_store_of_a_quota_waits_until_the_same_stores_of_all_peers_report_twice() {
    type Node = Peer<quorate::crdt::Quota<Space, 12>, Space>;
    let mut cluster = Driver::<Node>::of(3, |id, ids| ClusterConfig::new(id, ids, INTERVAL));
    // The test answers for the peers.
    (2..=3).for_each(|id| cluster.crash(id));
    cluster.request(1, QuotaCommand::Create(5));
    let mut value_after_round = |peers: &[u64], incarnation| {
        cluster.tick(INTERVAL);
        for sent in std::mem::take(&mut cluster.in_flight) {
            if let Message::Survey { round } = sent.decode::<Node>()
                && peers.contains(&sent.to)
            {
                cluster.receive(
                    sent.to,
                    1,
                    Message::Report { round, incarnation, document: Default::default() },
                );
                cluster.drain(1);
            }
        }
        cluster.node(1).document().parts().value()
    };

    for _ in 0..30 {
        assert_eq!(value_after_round(&[2], 1), 0, "node 3 is away");
    }
    for incarnation in 1..=3 {
        assert_eq!(value_after_round(&[2, 3], incarnation), 0, "the peers have new stores");
    }
    assert_eq!(value_after_round(&[2, 3], 3), 5);
}

type Cluster = Driver<Node>;

impl Cluster {
    /// Three nodes that have counted 1 each.
    fn new() -> Self {
        let mut cluster = Self::default();
        ALL.iter().for_each(|&at| cluster.replace(at));
        cluster.run_on(ALL, 4);
        cluster
    }

    fn values(&mut self) -> [i64; 3] {
        [0, 1, 2].map(|at| self.node(at).document().value())
    }

    /// Gives a node an empty store, which counts 1 before any message.
    fn replace(&mut self, at: u64) {
        self.host(at).disk = Disk::default();
        self.start(at, ClusterConfig::new(NodeId::new(at), &[0, 1, 2].map(NodeId::new), INTERVAL));
        self.count(at, 1);
    }

    fn count(&mut self, at: u64, amount: i32) {
        self.offer(at, amount).expect("the queue has capacity");
        self.wake(at);
    }

    /// Runs some nodes for some intervals. Messages from and to the others are lost.
    fn run_on(&mut self, nodes: &[u64], intervals: u32) {
        for _ in 0..intervals {
            self.now = self.now.after(INTERVAL);
            nodes.iter().for_each(|&at| self.wake(at));
            self.run_dropping(|sent| !nodes.contains(&sent.from) || !nodes.contains(&sent.to));
        }
    }
}

#[test]
fn many_stores_count_once_despite_old_messages() {
    let mut cluster = Cluster::new();
    let old = cluster.sent.clone();
    for store in 4..200 {
        cluster.in_flight.extend(old.iter().cloned());
        cluster.replace(store % 3);
        cluster.run_on(ALL, 4);
        ALL.iter().for_each(|&at| cluster.restart_unpolled(at));
        assert_eq!(cluster.values(), [store as i64; 3]);
    }
}

#[test]
fn retirement_waits_for_a_node_that_is_away() {
    let mut cluster = Cluster::new();
    cluster.count(0, 100);
    cluster.run_on(&[0, 2], 4);
    // The last of these stores overfills the tables.
    for _ in 0..4 {
        cluster.replace(0);
        cluster.run_on(&[0, 1], 4);
    }
    assert!(cluster.node(0).counters().full > 0 && cluster.node(0).document().unless_full().is_err());
    cluster.run_on(ALL, 20);
    assert_eq!(cluster.values(), [107; 3]);
    assert_eq!(cluster.node(2).document().versions().iter().count(), 3);
}

#[test]
fn retirement_waits_until_all_nodes_have_the_totals() {
    let mut cluster = Cluster::new();
    cluster.count(0, 100);
    cluster.run_on(&[0, 1], 4);
    let lost = cluster.node(0).actor();
    cluster.replace(0);
    for loses_digests in [true, false] {
        cluster.lose(move |sent| loses_digests && matches!(sent.decode::<Node>(), Message::Digest(_)));
        cluster.run_on(ALL, 4);
        assert_eq!(cluster.node(0).document().is_retired(lost), !loses_digests);
    }
}

#[test]
fn retired_store_comes_back_with_its_counts() {
    let mut cluster = Cluster::new();
    cluster.count(0, 100);
    cluster.run_on(&[], 1);
    let (retired, store) = (cluster.node(0).actor(), cluster.hosts[&0].disk.clone());
    cluster.replace(0);
    cluster.run_on(ALL, 4);
    assert_eq!(cluster.values(), [4; 3]);
    cluster.host(0).disk = store;
    cluster.restart_unpolled(0);
    cluster.run_on(ALL, 8);
    assert_eq!(cluster.values(), [104; 3]);
    assert!(cluster.node(0).actor() > retired);
}

#[test]
fn new_stores_that_reach_only_each_other_lose_nothing() {
    let mut cluster = Cluster::new();
    for _ in 0..5 {
        cluster.replace(0);
        cluster.run_on(ALL, 4);
    }
    [0, 1].into_iter().for_each(|at| cluster.replace(at));
    cluster.run_on(&[0, 1], 15);
    assert_eq!((cluster.values(), Standing::of(cluster.node(0).actor())), ([2, 2, 8], Standing::Permanent));
    cluster.run_on(ALL, 4);
    assert_eq!(cluster.values(), [10; 3]);
}

impl Cluster {
    /// Starts a node on a store as a `Node` does, and counts 1 before any message.
    fn put_back(&mut self, at: u64, store: Disk) {
        self.host(at).disk = store;
        self.restart_unpolled(at);
        self.node_mut(at).distrust_store();
        self.count(at, 1);
    }

    /// Gives the first node five stores, one after the other.
    fn age(&mut self) {
        for _ in 0..5 {
            self.replace(0);
            self.run_on(ALL, 4);
        }
    }
}

#[test]
fn old_copy_resumes_its_actor_only_if_all_peers_answer() {
    for reached in [ALL, &[0, 1], &[0]] {
        let mut cluster = Cluster::new();
        let (actor, copy) = (cluster.node(0).actor(), cluster.hosts[&0].disk.clone());
        cluster.count(0, 100);
        cluster.run_on(&[0, 2], 4);
        cluster.put_back(0, copy);
        cluster.run_on(reached, 12);
        cluster.run_on(ALL, 4);
        assert_eq!((cluster.values(), cluster.node(0).actor() == actor), ([104; 3], reached == ALL));
    }
}

#[test]
fn old_copy_follows_the_store_that_has_replaced_it() {
    let mut cluster = Cluster::new();
    let copy = cluster.hosts[&0].disk.clone();
    cluster.replace(0);
    cluster.run_on(&[0, 1], 4);
    let successor = cluster.node(0).actor();
    cluster.put_back(0, copy);
    cluster.run_on(ALL, 8);
    assert!(cluster.node(2).document().is_retired(successor));
}

#[test]
fn new_store_does_not_take_its_place_from_an_old_copy() {
    let mut cluster = Cluster::new();
    let copy = cluster.hosts[&1].disk.clone();
    cluster.age();
    cluster.put_back(1, copy);
    cluster.replace(0);
    cluster.run_on(&[0, 1], 4);
    cluster.run_on(ALL, 8);
    assert_eq!(cluster.values(), [10; 3]);
}

#[test]
fn private_actors_report_the_retired_ones() {
    let mut cluster = Cluster::new();
    cluster.age();
    for at in [1, 2] {
        cluster.put_back(at, cluster.hosts[&at].disk.clone());
        cluster.run_on(&[at], 12);
    }
    cluster.replace(0);
    cluster.run_on(ALL, 8);
    assert_eq!(cluster.values(), [11; 3]);
}

#[test]
fn restarts_in_many_outages_do_not_add_up() {
    let mut cluster = Cluster::new();
    for sum in (5..45).step_by(2) {
        [0, 1].into_iter().for_each(|at| cluster.put_back(at, cluster.hosts[&at].disk.clone()));
        cluster.run_on(&[0, 1], 30);
        assert_eq!(cluster.values(), [sum, sum, sum - 2]);
        cluster.run_on(ALL, 8);
        assert_eq!(cluster.node(2).document().versions().iter().count(), 3);
    }
}
