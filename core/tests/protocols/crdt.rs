//! Counters, quotas and sets: the laws of their merges, and the replica that stores and exchanges them.

use crate::driver::disk::{Disk, encoded};
use crate::driver::{Driver, node};
use quickcheck::{Arbitrary, Gen};
use quorate::crdt::{
    Actor, BoundedCounter, Busy, Document, Event, Full, Message, OrSet, Peer, PnCounter, Record, SpendError,
};
use quorate::space::{Fixed, Heap};
use quorate::{
    ClusterConfig, DurableMachine, Input, Instant, Machine, NodeId, Output, Pending, RestoreError, Space,
    codec,
};
use quorate_support::quickcheck;
use quorate_support::stock::{Command, Stock};
use std::time::Duration;

type Inline = Fixed<4, 1, 1, 4>;
type OnHeap = Heap<4, 1, 1, 4>;
type Node = Peer<Stock<Inline>, Inline>;

const fn actor(node: u64) -> Actor {
    Actor { node: NodeId::new(node), incarnation: 1 }
}

/// A step of a run with three replicas.
#[derive(Clone, Copy, Debug)]
enum Step {
    Change {
        at: usize,
        command: Command,
    },
    /// A replica gets what it lacks from another one.
    Exchange {
        from: usize,
        to: usize,
    },
}

impl Arbitrary for Step {
    fn arbitrary(g: &mut Gen) -> Self {
        let at = usize::arbitrary(g) % 3;
        let amount = u8::arbitrary(g) % 8;
        let command = match u8::arbitrary(g) % 8 {
            0 => Command::Count(i8::arbitrary(g)),
            1 => Command::Increment(amount),
            2 => Command::Decrement(amount),
            3 => Command::Transfer(actor(u64::arbitrary(g) % 3), amount),
            kind @ (4 | 5) => Command::SetOnline { node: node(u64::from(amount % 4)), is_online: kind == 4 },
            _ => return Self::Exchange { from: at, to: usize::arbitrary(g) % 3 },
        };
        Self::Change { at, command }
    }
}

fn copy<S: Space>(state: &Stock<S>) -> Stock<S> {
    state.delta_since(&Default::default())
}

fn merged<S: Space>(states: [&Stock<S>; 2]) -> Stock<S> {
    let mut sum = Stock::default();
    states.into_iter().for_each(|state| sum.merge(state).expect("there is capacity"));
    sum
}

/// All that an application can see.
fn contents<S: Space>(state: &Stock<S>) -> (i64, u64, [u64; 3], Vec<NodeId>) {
    let mut online: Vec<NodeId> = state.online.iter().copied().collect();
    online.sort_unstable();
    let permissions = [0, 1, 2].map(|at| state.quota.permissions(actor(at)));
    (state.count.value(), state.quota.value(), permissions, online)
}

fn is_equal<S: Space>(a: &Stock<S>, b: &Stock<S>) -> bool {
    contents(a) == contents(b) && a.versions() == b.versions()
}

/// Runs the steps. Calls `check` after each with the replicas, and the true value of the quota.
fn run<S: Space>(
    steps: &[Step],
    mut check: impl FnMut(&[Stock<S>; 3], i64) -> bool,
) -> Option<[Stock<S>; 3]> {
    let mut replicas = [(); 3].map(|()| Stock::default());
    let mut quota = 0;
    for step in steps {
        match *step {
            Step::Change { at, command } => {
                let reply = replicas[at].apply(actor(at as u64), command);
                match command {
                    Command::Increment(amount) if reply.is_ok() => quota += i64::from(amount),
                    Command::Decrement(amount) if reply.is_ok() => quota -= i64::from(amount),
                    _ => {}
                }
            }
            Step::Exchange { from, to } => {
                let delta = replicas[from].delta_since(&replicas[to].versions());
                replicas[to].merge(&delta).expect("there is capacity");
                if !is_equal(&merged([&replicas[from], &replicas[to]]), &replicas[to]) {
                    return None;
                }
            }
        }
        if !check(&replicas, quota) {
            return None;
        }
    }
    Some(replicas)
}

fn obeys_merge_laws<S: Space>(steps: &[Step]) -> bool {
    let [a, b, c] = run::<S>(steps, |_, _| true).expect("a delta has the same effect as the whole state");
    is_equal(&merged([&a, &b]), &merged([&b, &a]))
        && is_equal(&merged([&merged([&a, &b]), &c]), &merged([&a, &merged([&b, &c])]))
        && is_equal(&merged([&a, &a]), &a)
}

quickcheck! {
    fn merges_are_commutative_associative_and_idempotent(steps: Vec<Step>) -> bool {
        obeys_merge_laws::<Inline>(&steps) && obeys_merge_laws::<OnHeap>(&steps)
    }

    fn deltas_in_any_order_and_doubled_give_the_whole_state(steps: Vec<Step>, order: Vec<usize>) -> bool {
        let (mut deltas, mut before) = (Vec::<Stock<Inline>>::new(), Stock::default());
        let all = run(&steps, |[first, ..], _| {
            deltas.push(first.delta_since(&before.versions()));
            before = copy(first);
            true
        });
        let mut other = Stock::default();
        let random = order.iter().filter_map(|at| deltas.get(at.checked_rem(deltas.len())?));
        random.chain(deltas.iter().rev()).for_each(|delta| other.merge(delta).expect("there is capacity"));
        is_equal(&other, &all.expect("the checks are true")[0])
    }

    fn quota_is_never_overspent(steps: Vec<Step>) -> bool {
        run::<Inline>(&steps, |replicas, quota| {
            let own: u64 = (0..3).map(|at| replicas[at].quota.permissions(actor(at as u64))).sum();
            quota >= 0 && own <= quota as u64
        })
        .is_some()
    }

    fn permissions_of_a_lost_actor_go_to_another_one(steps: Vec<Step>) -> bool {
        let [a, b, c] = run::<Inline>(&steps, |_, _| true).expect("the checks are true");
        let mut all = merged([&merged([&a, &b]), &c]);
        let before = (all.quota.value(), [0, 1, 2].map(|at| all.quota.permissions(actor(at))));
        let lost = u32::try_from(before.1[2]).expect("the steps give few permissions");
        all.quota.transfer(actor(2), actor(0), lost).expect("there is capacity");
        // An older state changes nothing.
        all.merge(&b).expect("there is capacity");
        let [own, other, lost] = before.1;
        (all.quota.value(), [0, 1, 2].map(|at| all.quota.permissions(actor(at))))
            == (before.0, [own + lost, other, 0])
    }
}

#[test]
fn addition_wins_over_a_concurrent_removal() {
    let mut here = OrSet::<u8, Inline, 4>::default();
    here.insert(actor(1), 7).expect("it fits");
    let mut there = OrSet::default();
    there.merge(&here).expect("it fits");
    assert_eq!(there.remove(actor(2), &7), Ok(true));
    here.insert(actor(1), 7).expect("it fits");
    there.merge(&here).expect("it fits");
    here.merge(&there).expect("it fits");
    assert!(here.contains(&7) && there.contains(&7));
    assert_eq!(there.remove(actor(2), &7), Ok(true));
    here.merge(&there).expect("it fits");
    assert!(here.iter().next().is_none(), "a removal without a concurrent addition counts");
}

#[test]
fn full_tables_refuse_changes_and_stay_correct() {
    let (mut here, mut there) = (OrSet::<u8, Inline, 2>::default(), OrSet::default());
    for (at, name) in [(&mut here, 1), (&mut there, 2)] {
        at.insert(actor(name.into()), name).expect("it fits");
        at.insert(actor(name.into()), name + 10).expect("it fits");
        assert_eq!(at.insert(actor(name.into()), 9), Err(Full));
    }
    assert_eq!(here.merge(&there), Err(Full));
    assert_eq!(here.iter().collect::<Vec<_>>(), [&1, &11]);

    let mut count = PnCounter::<Inline, 2>::default();
    assert_eq!([1, 2, 3].map(|at| count.increment(actor(at), 5)), [Ok(()), Ok(()), Err(Full)]);
    assert_eq!(count.value(), 10);
    let mut quota = BoundedCounter::<Inline, 1>::default();
    quota.increment(actor(1), 5).expect("it fits");
    assert_eq!(quota.decrement(actor(1), 1), Err(SpendError::Full));
}

fn new_node(seed: u64) -> Node {
    Disk::default().restore(&settings(1), seed, Instant::default()).expect("there are no records")
}

fn settings(id: u64) -> ClusterConfig<Inline> {
    ClusterConfig::new(node(id), &[node(1), node(2)], Duration::from_millis(100))
}

#[test]
fn invalid_settings_are_refused() {
    let too_many = ClusterConfig::new(node(1), &[1, 2, 3, 4, 5].map(node), Duration::from_millis(100));
    for settings in [too_many, ClusterConfig { timeout: Duration::ZERO, ..settings(1) }] {
        let refused = Disk::default().restore::<Node>(&settings, 1, Instant::default());
        assert!(matches!(refused, Err(RestoreError::InvalidSettings(_))));
    }
}

/// No correct node sends a dot that the versions of its delta do not cover.
#[test]
fn malformed_delta_of_a_set_is_ignored() {
    let mut set = OrSet::<u8, Inline, 4>::default();
    (1..5).for_each(|id| set.insert(actor(id), id as u8).expect("there is capacity"));
    // No elements, no versions, and one unknown dot: change 5 of another actor.
    let delta = codec::decode_exact(&[0, 0, 0, 1, 99, 1, 5]).expect("a delta");
    set.merge(&delta).expect("there is capacity");
    assert_eq!(set.versions().iter().count(), 4);
}

/// Polls until the node has saved a record. The write is not durable yet.
fn save(machine: &mut Node) -> (Record<Stock<Inline>>, Pending) {
    match machine.poll() {
        Some(Output::Save(write)) => write.split(),
        other => panic!("no record, but {other:?}"),
    }
}

/// Node 1, after two durable changes.
fn changed_node() -> Driver<Node> {
    let mut driver = Driver::default();
    driver.start(1, settings(1));
    for command in [Command::Count(3), Command::SetOnline { node: node(9), is_online: true }] {
        let ticket = driver.request(1, command);
        assert_eq!(driver.outcome(1, ticket), Some(&Ok(())));
    }
    driver
}

#[test]
fn change_is_durable_before_others_learn_of_it() {
    let mut machine = new_node(1);
    machine.request(Instant::default(), Command::Count(3)).expect("the queue has capacity");
    let (_, pending) = save(&mut machine);
    let digest = || Input::Message { from: node(2), message: Message::Digest(Default::default()) };
    machine.handle(Instant::default(), digest());
    assert!(machine.poll().is_none());
    // A command during the write does not delay the answer.
    machine.request(Instant::default(), Command::Count(4)).expect("the queue has capacity");
    machine.handle(Instant::default(), Input::Saved(pending.assert_durable()));
    assert!(matches!(machine.poll(), Some(Output::Event(Event { ticket: 1, reply: Ok(()) }))));
    let Some(Output::Send { message: Message::Changes { delta, .. }, .. }) = machine.poll() else {
        panic!("the peer has asked")
    };
    assert_eq!(delta.count.value(), 3);
    assert_eq!(save(&mut machine).0.delta.count.value(), 7);
}

#[test]
fn restored_node_continues_as_the_same_actor() {
    let mut driver = changed_node();
    let (actor, document) = (driver.node(1).actor(), copy(driver.node(1).document()));
    driver.restart(1);
    assert_eq!(driver.node(1).actor(), actor);
    assert!(is_equal(driver.node(1).document(), &document));
    assert_ne!(new_node(2).actor(), actor, "others may know changes that an empty store lacks");
}

#[test]
fn checkpoint_replaces_earlier_records() {
    let mut driver = changed_node();
    let document = copy(driver.node(1).document());
    driver.act(1, |machine, now| machine.checkpoint(now));
    assert_eq!(driver.host(1).disk.records().len(), 1);
    driver.restart(1);
    assert!(is_equal(driver.node(1).document(), &document));
}

#[test]
fn refused_command_needs_no_record_and_is_returned_if_the_queue_is_full() {
    let mut machine = new_node(1);
    let commands = [1, 2, 3, 4, 5].map(Command::Decrement);
    let tickets = commands.map(|command| machine.request(Instant::default(), command));
    assert_eq!(tickets, [Ok(1), Ok(2), Ok(3), Ok(4), Err(Busy(Command::Decrement(5)))]);
    for ticket in 1..=4 {
        let reply = Err(SpendError::InsufficientPermissions { available: 0 });
        let Some(Output::Event(event)) = machine.poll() else { panic!("the command has ended") };
        assert_eq!(event, Event { ticket, reply });
    }
}

#[test]
fn message_of_a_stranger_is_dropped_and_counted() {
    let mut machine = new_node(1);
    machine.handle(
        Instant::default(),
        Input::Message { from: node(9), message: Message::Digest(Default::default()) },
    );
    assert!(machine.poll().is_none());
    assert_eq!(machine.counters().unknown_nodes, 1);
}

/// Golden bytes, as in `docs/internals/reference/wire-format.md` and
/// `docs/internals/reference/record-formats.md`. A change needs a new `codec::VERSION`.
#[test]
fn encoding_is_stable() {
    let mut state = Stock::<Inline>::default();
    let commands = [
        Command::Count(3),
        Command::Count(-4),
        Command::Increment(5),
        Command::Transfer(actor(2), 2),
        Command::SetOnline { node: node(6), is_online: true },
    ];
    commands.into_iter().for_each(|command| state.apply(actor(1), command).expect("it fits"));
    let count = [2, 1, 1, 0, 3, 1, 1, 1, 4, 0];
    let quota = [2, 1, 1, 0, 5, 1, 1, 2, 2, 1, 2, 0];
    let online = [1, 1, 1, 1, 6, 1, 1, 1, 1, 0, 0];
    let delta = [&count[..], &quota, &online].concat();
    let versions = [1, 1, 1, 7, 0, 1, 1, 1, 7, 0, 1, 1, 1, 1, 0];

    let bytes_of = |message: &Message<Stock<Inline>>| {
        let bytes = encoded(|sink| Node::encode_message(message, sink));
        let decoded = Node::decode_message(&bytes).expect("a message");
        assert_eq!(encoded(|sink| Node::encode_message(&decoded, sink)), bytes);
        bytes
    };
    assert_eq!(bytes_of(&Message::Digest(state.versions())), [&[0][..], &versions].concat());
    let changes = Message::Changes { delta: copy(&state), versions: Some(state.versions()) };
    assert_eq!(bytes_of(&changes), [&[1][..], &delta, &[1], &versions].concat());
    assert_eq!(bytes_of(&Message::Survey { round: 9 }), [2, 9]);
    let mut document = copy(&state);
    document.quota.retire(actor(1)).expect("it fits");
    let hash = [187, 188, 186, 250, 230, 218, 204, 161, 97];
    assert_eq!(
        bytes_of(&Message::Digest(document.versions())),
        [&[0], &versions[..5], &[0], &hash, &versions[10..]].concat()
    );
    let report = Message::Report { round: 9, incarnation: 8, document };
    assert_eq!(bytes_of(&report), [&[3, 9, 8][..], &count, &quota[..11], &[1, 1, 1], &online].concat());

    let owner = quorate::StoreOwner::new(node(1), &[]);
    let whole = Record { owner, incarnation: 300, is_checkpoint: true, delta: state };
    let record = encoded(|sink| Node::encode_record(&whole, sink));
    assert_eq!(record, [&[2, 1, 0, 0xAC, 2, 1][..], &delta].concat());
}
