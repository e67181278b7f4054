//! Calls of more clients than there are sessions, which are repeated, given up and delayed at random.

use quorate::replicated::{Call, CallStatus, Settings};
use quorate::space::{Fixed, parts};
use quorate::{
    DurableMachine, EntryMeta, Input, Instant, Machine, NodeId, Output, Replicated, Rng, State, StoredState,
};

const CLIENTS: usize = 5;

type Node = Replicated<Latest, Fixed<1, 256, 64, 1, false, { parts::NONE }, 32>, 3, 1>;

/// The last command of each client.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Latest([u8; CLIENTS]);

impl State for Latest {
    type Command = (usize, u8);
    type Reply = u8;

    fn apply(&mut self, _: EntryMeta, &(client, step): &(usize, u8)) -> u8 {
        assert!(self.0[client] < step, "command {step} comes after {}", self.0[client]);
        self.0[client] = step;
        step
    }
}

fn commit(node: &mut Node, now: Instant) {
    while let Some(output) = node.poll() {
        if let Output::Save(write) = output {
            let receipt = write.commit(|_| Ok::<_, ()>(())).unwrap();
            node.handle(now, Input::Saved(receipt));
        }
    }
}

fn leader() -> (Node, Instant) {
    let (id, nothing) = (NodeId::new(1), StoredState { records: core::iter::empty(), snapshots: &[] });
    let mut node = Node::restore(&Settings::new(id, &[id]), 1, Instant::default(), nothing).unwrap();
    let now = node.deadline().unwrap();
    node.handle(now, Input::Wake);
    commit(&mut node, now);
    (node, now)
}

#[test]
fn call_takes_effect_once_and_never_after_a_later_one() {
    for seed in 0..200 {
        let ((mut node, now), mut rng) = (leader(), Rng::new(seed));
        let (mut numbers, mut sent) = ([1 << 20; CLIENTS], Vec::new());
        for step in 1..40 {
            let client = rng.below(CLIENTS as u64) as usize;
            // The client loses count, perhaps with a call in flight.
            if rng.below(4) == 0 {
                numbers[client] -= 1_000;
            }
            numbers[client] += 1;
            let call = Call { client: client as u64, number: numbers[client], since: node.applied() };
            assert_eq!(node.call_status(&call), CallStatus::New, "seed {seed}");
            sent.push((call, (client, step)));
            for _ in 0..rng.below(4) {
                let age = rng.below(sent.len() as u64) >> rng.below(6);
                let (call, command) = sent[sent.len() - 1 - age as usize];
                node.propose_call(now, &call, Some(command)).unwrap();
            }
            commit(&mut node, now);
            let is_applied =
                matches!(node.call_status(&call), CallStatus::Applied(_, Some(&reply)) if reply == step);
            assert_eq!(is_applied, node.application().0[client] == step, "seed {seed}");
        }
    }
}

#[test]
fn call_follows_one_that_its_client_has_given_up() {
    let (mut node, now) = leader();
    for step in [1, 2] {
        let call = Call { client: 0, number: step.into(), since: node.applied() };
        node.propose_call(now, &call, Some((0, step))).unwrap();
    }
    commit(&mut node, now);
    assert_eq!(node.application().0[0], 2);
}

#[test]
fn old_call_is_stale_although_its_client_now_has_a_lower_number() {
    let (mut node, now) = leader();
    let [old, _] = [(1, 11), (2, 10)].map(|(step, number)| {
        let call = Call { client: 0, number, since: node.applied() };
        node.propose_call(now, &call, Some((0, step))).unwrap();
        commit(&mut node, now);
        call
    });
    assert_eq!(node.call_status(&old), CallStatus::Stale);
}
