//! Full tables, stalled disks and exhausted numbers.

use super::*;

#[test]
fn full_coordinator_refuses_then_recovers() {
    let mut cluster = Cluster::new(3);
    (0..16).for_each(|_| _ = cluster.begin(1, &[2, 3]));
    assert_eq!(cluster.try_begin(1, &[2, 3]), Err(coordinator::Reason::Busy));
    cluster.run();
    assert_eq!(cluster.app(1).outcomes.len(), 16);
    let tx = cluster.begin(1, &[2, 3]);
    cluster.run();
    assert_eq!(cluster.app(1).outcomes[&tx], Outcome::Committed);
}

#[test]
fn full_participant_votes_abort_then_recovers() {
    let mut cluster = Cluster::new(4);
    cluster.app(4).behavior = Behavior::Withholds;
    (0..8).for_each(|_| _ = cluster.begin(1, &[3, 4]));
    (0..8).for_each(|_| _ = cluster.begin(2, &[3, 4]));
    cluster.run();
    let refused = cluster.begin(1, &[3, 2]);
    let alone = cluster.begin(1, &[3]);
    cluster.run();
    assert_eq!(cluster.app(1).outcomes[&refused], Outcome::Aborted(AbortReason::VotedAbort(node(3))));
    assert_eq!(cluster.app(1).outcomes.get(&alone), None, "a no of the only one would be for good");
    cluster.run_millis(1_500);
    assert_eq!((cluster.app(3).decisions[&alone], cluster.transaction_counts(3)), ((1, true), (0, 0)));
    cluster.app(4).behavior = Behavior::VotesPrepared;
    let tx = cluster.begin(1, &[3, 4]);
    cluster.run();
    assert_eq!(cluster.app(1).outcomes[&tx], Outcome::Committed);
}

#[test]
fn stalled_disk_delays_but_loses_nothing() {
    let mut cluster = Cluster::new(3);
    cluster.begin(1, &[2, 3]);
    cluster.run();
    cluster.host(2).is_disk_stalled = true;
    // More transactions abort and restart than there are slots, and none of their records is written.
    for _ in 0..6 {
        (0..12).for_each(|_| _ = cluster.begin(1, &[2, 3]));
        cluster.run_millis(600);
    }
    let last: Vec<_> = (0..8).map(|_| cluster.begin(1, &[2, 3])).collect();
    cluster.run();
    cluster.resume_disk(2);
    cluster.run();
    cluster.run_millis(300);
    for tx in last {
        assert_eq!(cluster.app(1).outcomes[&tx], Outcome::Committed);
        assert_eq!(cluster.app(2).decisions[&tx], (1, true));
    }
    assert_no_transactions(&mut cluster);
}

#[test]
fn coordinator_with_exhausted_numbers_is_rejected() {
    let ids = [node(1), node(2)];
    let config = quorate::two_phase::Config::new(ids[0], &ids);
    let records = [quorate::two_phase::ByRole::Coordinator(quorate::two_phase::Record::NumbersReserved {
        below: u64::MAX,
    })]
    .map(|record| (quorate::StoreOwner::new(node(1), &[]), record));
    assert!(TestNode::restore(config, 1, quorate::Instant::default(), records).is_err());
}

#[test]
fn too_many_nodes_are_rejected() {
    use quorate::two_phase::{Config, Coordinator, Participant};
    type Small = quorate::space::Fixed<2, 4>;
    let (ids, now) = ([1, 2, 3].map(node), quorate::Instant::default());
    let config = |some: &[quorate::NodeId]| Config::<Small>::new(ids[0], some);
    assert!(Coordinator::<u32, Small>::new(config(&ids[..2]), 1, now).is_ok());
    assert!(Coordinator::<u32, Small>::new(config(&ids), 1, now).is_err());
    assert!(Participant::<u32, Small>::new(config(&ids), 1, now).is_err());
}
