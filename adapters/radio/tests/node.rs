//! Three nodes on one radio channel elect one leader, apply each command once, and recover from their flash.

mod support;

use quorate::codec::Sink;
use quorate::{ClusterId, DurableMachine, Instant, NodeId, Position, Rng, Term, raft, replicated};
use quorate_radio::{FlashError, LinkConfig, MessageKind, NodeError, Phy, StartError, Store};
use support::cluster::{ClusterLink, Machine, TestCluster};
use support::nor::NorError;

#[test]
fn three_nodes_elect_a_leader_and_apply_each_command_once() {
    for (seed, loss) in [(1, 0), (2, 20), (3, 40)] {
        let mut world = TestCluster::new(seed, loss);
        world.wait_for_leader();
        for number in 0..60 {
            world.propose(number as usize % 3, number);
            world.run_for_millis(40);
        }
        world.wait_for_convergence();
        assert!(world.acknowledged.len() >= 50, "{} at {loss} %", world.acknowledged.len());
    }
}

#[test]
fn acknowledged_commands_survive_power_cuts_during_writes() {
    for seed in 1..=6 {
        let (mut world, mut rng) = (TestCluster::new(seed, 10), Rng::new(seed));
        let mut number = 0;
        for _ in 0..25 {
            let at = (rng.next() % 3) as usize;
            world.cut_power_after(at, rng.next() % 300);
            for _ in 0..10 {
                number += 1;
                world.propose((rng.next() % 3) as usize, number);
                world.run_for_millis(40);
            }
            match &world.boards[at].stopped {
                None | Some(NodeError::Store(FlashError::Device(NorError::PowerOff))) => {}
                Some(other) => panic!("{other:?}"),
            }
            world.kill(at);
            world.boot(at).expect("its flash is valid");
        }
        world.wait_for_convergence();
        assert!(world.acknowledged.len() > 60, "{} only", world.acknowledged.len());
    }
}

#[test]
fn message_that_is_too_long_is_reported_once() {
    let mut world = TestCluster::new(1, 0);
    let node = world.boards[0].node.as_mut().expect("it runs");
    assert!(
        !node.enqueue(Instant::default(), NodeId::new(9), MessageKind::Reply, |room| room.put(&[0; 513]))
    );
    world.run_for_millis(1_000);
    assert_eq!(world.too_long_reports, 1);
}

#[test]
fn lagging_node_resumes_a_snapshot_after_power_loss() {
    for (seed, loss) in [(1, 0), (2, 20)] {
        let mut world = TestCluster::new(seed, loss);
        let leader = world.wait_for_leader();
        let away = (leader + 1) % 3;
        world.kill(away);
        for number in 0..150 {
            world.propose(leader, number);
            world.run_for_millis(40);
        }
        world.boot(away).expect("its flash is valid");
        assert!(world.machine(away).status().applied.get() < 20, "the node missed most commands");
        // It loses power in the middle of the snapshot, and resumes with the stored part.
        for _ in 0..5000 {
            world.run_for_millis(1);
            let store = world.boards[away].node.as_ref().expect("it runs").store();
            if store.snapshots().iter().any(|(of, have)| *have > 64 && *have < of.size_bytes) {
                break;
            }
        }
        world.kill(away);
        world.boot(away).expect("its flash is valid");
        let store = world.boards[away].node.as_ref().expect("it runs").store();
        let stored = store.snapshots();
        assert!(
            stored.iter().any(|(of, have)| *have > 64 && *have < of.size_bytes),
            "its flash kept {stored:?}"
        );
        world.wait_for_convergence();
        let snapshots = world.boards[away].node.as_ref().expect("it runs").store().snapshots();
        assert!(
            snapshots.iter().any(|(of, have)| of.size_bytes == *have && of.size_bytes > 150),
            "{snapshots:?}"
        );
    }
}

#[test]
fn election_storm_does_not_fill_the_flash() {
    let (mut world, mut rng) = (TestCluster::new(1, 0), Rng::new(9));
    for _ in 0..100 {
        // The leader loses radio contact for a while.
        let leader = world.wait_for_leader();
        world.channel.borrow_mut().jammed[leader] = true;
        world.run_for_millis(700);
        world.channel.borrow_mut().jammed[leader] = false;
        if rng.next().is_multiple_of(10) {
            let at = (rng.next() % 3) as usize;
            world.kill(at);
            world.boot(at).expect("its flash is valid");
        }
    }
    world.propose(0, 1);
    world.wait_for_convergence();
}

#[test]
fn thousands_of_vote_requests_do_not_fill_the_flash() {
    let mut world = TestCluster::new(1, 0);
    (1..3).for_each(|at| world.kill(at));
    // Another node starts elections again and again, and nothing is committed.
    let config = LinkConfig::new(ClusterId::new(7), NodeId::new(2), 1, Phy::IEEE_802_15_4);
    let mut link = ClusterLink::new(config, 3).expect("sound settings");
    let mut port = world.radio(1);
    for term in 10..6_000 {
        let vote = raft::Message::RequestVote {
            term: Term::new(term),
            last_log: Position::ORIGIN,
            campaign: raft::Campaign::Election,
        };
        let vote = replicated::Message::Raft(vote);
        let now = Instant::from_micros(world.now);
        assert!(
            link.enqueue(now, NodeId::new(1), MessageKind::Peer, |room| Machine::encode_message(&vote, room))
        );
        let now = link.deadline().expect("a message waits");
        link.transmit(now, &mut port).expect("this air never fails");
        world.now = world.now.max(now.as_micros());
        world.run_for_millis(1);
        assert_eq!(world.boards[0].stopped, None, "term {term}");
        assert!(world.machine(0).status().term >= Term::new(term));
        if term.is_multiple_of(500) {
            world.kill(0);
            world.boot(0).expect("its flash is valid");
            assert!(world.machine(0).status().term >= Term::new(term), "a vote is forgotten");
        }
    }
    assert!(!world.boards[0].node.as_ref().expect("it runs").store().needs_checkpoint());
}

#[test]
fn cluster_makes_progress_despite_noise() {
    let mut world = TestCluster::new(4, 10);
    world.channel.borrow_mut().noise = true;
    world.wait_for_leader();
    for number in 0..60 {
        world.propose(number as usize % 3, number);
        world.run_for_millis(60);
    }
    world.wait_for_convergence();
    assert!(world.acknowledged.len() >= 40, "{}", world.acknowledged.len());
}

#[test]
fn node_refuses_foreign_or_damaged_flash() {
    let mut world = TestCluster::new(5, 0);
    world.wait_for_leader();
    (0..20).for_each(|number| {
        world.propose(0, number);
        world.run_for_millis(60);
    });
    (0..3).for_each(|at| world.kill(at));
    let (first, second) = (world.boards[0].device.clone(), world.boards[1].device.clone());
    world.boards[0].device = second;
    assert!(matches!(world.boot(0), Err(StartError::Store(FlashError::WrongNode))));
    world.boards[0].device = first;
    // Flash with the data of another program, or with another format.
    let mut old = support::cluster::Device::new(48, 1);
    old.overwrite(5000, b"an old program");
    let sound = std::mem::replace(&mut *world.boards[2].device.0.borrow_mut(), old);
    assert!(matches!(world.boot(2), Err(StartError::Store(FlashError::NotEmpty { page: 9 }))));
    *world.boards[2].device.0.borrow_mut() = sound;
    (0..3).for_each(|at| world.boot(at).expect("each has its own"));
    world.wait_for_convergence();
}
