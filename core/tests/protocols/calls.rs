//! Calls of more clients than there are sessions, which are repeated, given up and delayed at random.

use crate::driver::Driver;
use quorate::fixed_space;
use quorate::replicated::{Call, CallStatus, ClockReading, Reason, Settings};
use quorate::space::Compact;
use quorate::{EntryMeta, Replicated, Rng, State, Timestamp};

const CLIENTS: usize = 5;
/// The only command that needs version 2.
const NEW_STEP: u8 = u8::MAX;

type Node =
    Replicated<Latest, fixed_space! { nodes: 1, log_entries: 256, requests: 1, profile: Compact }, 3, 1>;

/// The last command of each client.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Latest([u8; CLIENTS]);

impl State for Latest {
    type Command = (usize, u8);
    type Reply = u8;

    const VERSION: u8 = 2;

    fn version_of(&(_, step): &(usize, u8)) -> u8 {
        if step == NEW_STEP { 2 } else { 1 }
    }

    fn apply(&mut self, _: EntryMeta, &(client, step): &(usize, u8)) -> u8 {
        assert!(self.0[client] < step, "command {step} comes after {}", self.0[client]);
        self.0[client] = step;
        step
    }
}

fn leader() -> Driver<Node> {
    let mut cluster = Driver::of(1, Settings::new);
    cluster.expire(1);
    cluster
}

#[test]
fn call_takes_effect_once_and_never_after_a_later_one() {
    for seed in 0..200 {
        let (mut cluster, mut rng) = (leader(), Rng::new(seed));
        let (mut numbers, mut sent) = ([1 << 20; CLIENTS], Vec::new());
        for step in 1..40 {
            let client = rng.below(CLIENTS as u64) as usize;
            // The client loses count, perhaps with a call in flight.
            if rng.below(4) == 0 {
                numbers[client] -= 1_000;
            }
            numbers[client] += 1;
            let call =
                Call { client: client as u64, number: numbers[client], since: cluster.node(1).applied() };
            assert_eq!(cluster.node(1).call_status(&call), CallStatus::New, "seed {seed}");
            sent.push((call, (client, step)));
            for _ in 0..rng.below(4) {
                let age = rng.below(sent.len() as u64) >> rng.below(6);
                let (call, command) = sent[sent.len() - 1 - age as usize];
                cluster.call(1, |node, now| node.propose_call(now, &call, Some(command))).unwrap();
            }
            cluster.drain(1);
            let is_applied = matches!(cluster.node(1).call_status(&call), CallStatus::Applied(_, Some(&reply))
                if reply == step);
            assert_eq!(is_applied, cluster.node(1).application().0[client] == step, "seed {seed}");
        }
    }
}

#[test]
fn call_follows_one_that_its_client_has_given_up() {
    let mut cluster = leader();
    for step in [1, 2] {
        let call = Call { client: 0, number: step.into(), since: cluster.node(1).applied() };
        cluster.call(1, |node, now| node.propose_call(now, &call, Some((0, step)))).unwrap();
    }
    cluster.drain(1);
    assert_eq!(cluster.node(1).application().0[0], 2);
}

#[test]
fn old_call_is_stale_although_its_client_now_has_a_lower_number() {
    let mut cluster = leader();
    let [old, _] = [(1, 11), (2, 10)].map(|(step, number)| {
        let call = Call { client: 0, number, since: cluster.node(1).applied() };
        cluster.call(1, |node, now| node.propose_call(now, &call, Some((0, step)))).unwrap();
        cluster.drain(1);
        call
    });
    assert_eq!(cluster.node(1).call_status(&old), CallStatus::Stale);
}

#[test]
fn call_of_a_later_version_is_refused_until_the_upgrade_is_applied() {
    let mut cluster = leader();
    let call = Call { client: 0, number: 1, since: cluster.node(1).applied() };
    let propose = |node: &mut Node, now| node.propose_call(now, &call, Some((0, NEW_STEP)));
    assert_eq!(cluster.call(1, propose), Err(Reason::NeedsUpgrade));

    cluster.call(1, |node, now| node.upgrade(now, 2)).unwrap();
    cluster.drain(1);

    assert_eq!(cluster.call(1, propose), Ok(()));
    cluster.drain(1);
    assert_eq!(cluster.node(1).application().0[0], NEW_STEP);
}

#[test]
fn reading_of_a_peer_counts_until_the_next_timestamp() {
    let mut cluster = leader();
    let reading = ClockReading { index: cluster.node(1).applied(), time: Timestamp::from_micros(1 << 40) };
    cluster.call(1, |node, now| node.handle_clock_reading(now, reading));
    assert_eq!(cluster.node(1).clock_reading(), reading);

    let call = Call { client: 0, number: 1, since: reading.index };
    cluster.call(1, |node, now| node.propose_call(now, &call, Some((0, 1)))).unwrap();
    cluster.drain(1);
    assert!(cluster.node(1).clock_reading().time < reading.time);

    cluster.call(1, |node, now| node.handle_clock_reading(now, reading));
    assert!(cluster.node(1).clock_reading().time < reading.time);
}

type Voter = Replicated<Latest, fixed_space! { nodes: 3, requests: 1, profile: Compact }, 3, 1>;

/// Three voters, of which the first leads.
fn three_voters() -> Driver<Voter> {
    let mut cluster = Driver::of(3, Settings::new);
    cluster.expire(1);
    cluster.run();
    cluster
}

fn propose(cluster: &mut Driver<Voter>, step: u8) {
    let call = Call { client: 0, number: step.into(), since: cluster.node(1).applied() };
    cluster.act(1, |node, now| node.propose_call(now, &call, Some((0, step)))).unwrap();
}

#[test]
fn state_is_current_only_up_to_a_heartbeat_that_a_quorum_has_answered() {
    let mut cluster = three_voters();
    let elected_at = cluster.node(1).current_at();
    assert!(elected_at.is_some());
    assert_eq!(cluster.node(2).current_at(), None);

    cluster.expire(1);
    assert_eq!(cluster.node(1).current_at(), elected_at);

    cluster.run();
    assert!(cluster.node(1).current_at() > elected_at);
}

#[test]
fn state_is_not_current_while_a_committed_call_is_unapplied() {
    let mut cluster = three_voters();
    propose(&mut cluster, 1);

    for reply in cluster.run_dropping(|envelope| envelope.to == 1) {
        cluster.receive(reply.from, 1, reply.decode::<Voter>());
    }

    assert_eq!(cluster.node(1).current_at(), None);
}

#[test]
fn leader_that_steps_down_withdraws_only_uncommitted_calls() {
    let mut cluster = three_voters();
    propose(&mut cluster, 1);
    cluster.run();
    let committed = cluster.node(1).last_entry();
    propose(&mut cluster, 2);

    cluster.act(1, Voter::step_down);
    cluster.crash(1);
    cluster.restart(1);

    assert_eq!(cluster.node(1).last_entry(), committed);
}
