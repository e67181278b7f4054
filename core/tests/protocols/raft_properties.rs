//! Arbitrary messages and records never make a node panic or exceed its limits.

use quickcheck::TestResult;
use quorate::codec::decode_exact;
use quorate::raft::{
    Campaign, Config, Content, Entry, Message, Record, Request, Round, WantedMember, WantedRole,
};
use quorate::space::{Fixed, Heap};
use quorate::{
    Batch, DurableMachine, Index, Input, Instant, Machine, NodeId, Output, Pending, Position, Raft, Rng,
    SnapshotId, SnapshotResult, Space, StoredState, Term,
};
use quorate_support::quickcheck;
use std::fmt::Write;

/// A random number, usually small and sometimes near the maximum.
fn number(rng: &mut Rng) -> u64 {
    match rng.below(30) {
        0 => u64::MAX - rng.below(3),
        1 => rng.next(),
        _ => rng.below(12),
    }
}

fn position(rng: &mut Rng) -> Position {
    Position { term: Term::new(rng.below(6)), index: Index::new(number(rng)) }
}

/// A random change of the members, as it is encoded in an entry.
fn membership_change(rng: &mut Rng) -> Content<u64> {
    let changes = [vec![3], vec![2, rng.below(4) as u8, rng.below(12) as u8]];
    decode_exact(&changes[usize::from(rng.below(4) != 0)]).expect("a change of the members")
}

/// Random entries, with changes of the members if `S` allows them.
fn entries<S: Space>(rng: &mut Rng) -> Vec<Entry<u64>> {
    let mut entry_term = rng.below(4);
    (0..rng.below(6))
        .map(|_| {
            entry_term += rng.below(10) / 8;
            if rng.below(20) == 0 {
                entry_term = rng.below(6);
            }
            let content = match rng.below(5) {
                0 => Content::Noop,
                1 if S::MEMBERSHIP_CHANGES => membership_change(rng),
                _ => Content::Command(rng.below(100)),
            };
            Entry { term: Term::new(entry_term), content }
        })
        .collect()
}

/// A random message, valid or not.
fn message<'a>(rng: &mut Rng, entries: &'a [Entry<u64>], bytes: &'a [u8]) -> Message<'a, u64> {
    let term = Term::new(if rng.below(40) == 0 { rng.next() } else { rng.below(6) });
    let index = Index::new(number(rng));
    // Only nodes create rounds. The codec tests cover other values.
    let round = Round::default();
    let snapshot = SnapshotId::new(position(rng), number(rng));
    match rng.below(11) {
        0 => {
            let campaigns = [Campaign::Election, Campaign::PreVote, Campaign::Transfer];
            Message::RequestVote { term, last_log: position(rng), campaign: campaigns[rng.below(3) as usize] }
        }
        1 => Message::RequestVoteReply { term, granted: rng.below(4) != 0, pre_vote: rng.below(2) == 0 },
        2 | 3 => {
            let (prev_log, entries) = (position(rng), Batch::from_slice(entries));
            Message::AppendEntries {
                term,
                prev_log,
                entries,
                leader_commit: index,
                round,
                reply_now: rng.below(2) == 0,
            }
        }
        4 => Message::AppendEntriesReply { term, matched: index, round },
        5 => Message::AppendEntriesConflict { term, prev_index: index, hint: position(rng), round },
        6 => Message::HigherTerm { term },
        7 => Message::InstallSnapshot { term, round, snapshot, offset: number(rng), bytes },
        8 => Message::InstallSnapshotReply { term, round, snapshot, offset: number(rng) },
        9 => Message::TimeoutNow { term, last: index },
        _ if rng.below(2) == 0 => Message::ReadIndex { term, id: number(rng) },
        _ => Message::ReadIndexReply { term, id: rng.below(4), index },
    }
}

/// Runs a node with random input, and returns all its outputs.
fn run_random_steps<S: Space>(seed: u64, steps: u64) -> String {
    let mut rng = Rng::new(seed);
    let ids = [1, 2, 3].map(NodeId::new);
    let mut config = Config::<S>::new(ids[0], &ids);
    config.pre_vote = rng.below(2) == 0;
    config.check_quorum = rng.below(2) == 0;
    // Its default depends on the space.
    config.saves_idle_commit = rng.below(2) == 0;
    let mut raft = Raft::<u64, S, ()>::new(config, seed, Instant::default()).expect("valid settings");
    let (mut now, mut pending, mut trace) = (Instant::default(), None::<Pending>, String::new());
    let bytes = [7; 64];
    for _ in 0..steps {
        now = Instant::from_micros(now.as_micros() + rng.below(200_000));
        match rng.below(8) {
            0 => raft.handle(now, Input::Wake),
            1 => drop(raft.request(now, Request::Propose(rng.below(100)))),
            2 => drop(raft.request(now, Request::Read)),
            3 if rng.below(3) == 0 => {
                let id = SnapshotId::new(raft.applied(), rng.below(100));
                let _ = raft.request(now, Request::Compact { last_included: id.last_included, state: () });
                let _ = raft.handle_snapshot_result(now, SnapshotResult::Written(id));
            }
            3 if rng.below(2) == 0 => drop(raft.transfer_leadership(now, NodeId::new(rng.below(5)))),
            3 if rng.below(8) == 0 => raft.resign(now),
            3 if S::MEMBERSHIP_CHANGES => {
                let roles = [WantedRole::Voter, WantedRole::Learner, WantedRole::Removed];
                let role = roles[usize::try_from(rng.below(3)).unwrap_or_default()];
                let wanted = WantedMember { id: NodeId::new(rng.below(12)), role };
                let _ = raft.change_towards(now, &[wanted]);
            }
            3 => {
                let to = NodeId::new(rng.below(5));
                let snapshot = SnapshotId::new(position(&mut rng), 9);
                let chunk = SnapshotResult::Read { to, snapshot, offset: 0, bytes: &bytes[..4] };
                raft.handle_snapshot_result(now, chunk).expect("a chunk is not decoded");
            }
            4 => {
                if let Some(pending) = pending.take() {
                    raft.handle(now, Input::Saved(pending.assert_durable()));
                }
            }
            _ => {
                let entries = entries::<S>(&mut rng);
                let len = rng.below(20) as usize;
                let message = message(&mut rng, &entries, &bytes[..len]);
                raft.handle(now, Input::Message { from: NodeId::new(1 + rng.below(4)), message });
            }
        }
        for _ in 0..rng.below(6) {
            let Some(output) = raft.poll() else { break };
            write!(trace, "{output:?};").expect("a string is never full");
            if let Output::Save(save) = output {
                pending = Some(save.split().1);
            }
        }
        assert!(raft.window_usage().0 <= S::WINDOW);
        assert!(raft.deadline().is_some());
    }
    write!(trace, "{:?}", raft.status()).expect("a string is never full");
    trace
}

/// A space in which the members can change.
type Changing = Heap<7, 16, 16>;
type Unchanging = Heap<7, 16, 16, 16, false>;
type Node = Raft<u64, Changing>;

quickcheck! {
    fn no_peer_message_makes_a_node_panic(seed: u64) -> bool {
        !run_random_steps::<Unchanging>(seed, 400).is_empty()
    }

    fn no_peer_message_makes_a_node_with_changing_members_panic(seed: u64) -> bool {
        !run_random_steps::<Changing>(seed, 400).is_empty()
    }

    fn fixed_and_heap_behave_alike(seed: u64) -> bool {
        run_random_steps::<Fixed<7, 16, 16>>(seed, 150) == run_random_steps::<Unchanging>(seed, 150)
    }

    fn decoding_arbitrary_bytes_never_panics(bytes: Vec<u8>, tag: u8) -> bool {
        let mut tagged = vec![tag % 11];
        tagged.extend(&bytes);
        let _ = Node::decode_message(&tagged);
        let _ = Node::decode_message(&bytes);
        true
    }

    fn restoring_arbitrary_records_never_panics(records: Vec<Vec<u8>>) -> bool {
        let records: Vec<Vec<u8>> = records
            .into_iter()
            .map(|mut record| {
                record.splice(0..0, [quorate::codec::RECORD_VERSION, record.len() as u8 % 5]);
                record
            })
            .collect();
        restore_and_run(&records, &[]);
        true
    }

    fn restoring_valid_records_in_any_order_never_panics(seed: u64) -> TestResult {
        let mut rng = Rng::new(seed);
        let mut snapshots = Vec::new();
        let owner = owner();
        let records: Vec<Vec<u8>> = (0..rng.below(8))
            .map(|_| {
                let entries = entries::<Changing>(&mut rng);
                let id = SnapshotId::new(position(&mut rng), rng.below(9));
                snapshots.push((id, rng.below(12)));
                let snapshot = (rng.below(3) != 0).then_some(id);
                let (term, vote, after) =
                    (Term::new(rng.below(6)), Some(NodeId::new(rng.below(4))), Index::new(rng.below(9)));
                let entries = Batch::from_slice(&entries);
                let record = match rng.below(3) {
                    0 => Record::HardState { owner, term, vote },
                    1 => Record::Append {
                        after,
                        commit: Index::new(term.get()),
                        entries,
                    },
                    _ => Record::Checkpoint { owner, term, vote, snapshot, entries },
                };
                let mut bytes = Vec::new();
                Node::encode_record(&record, &mut bytes).expect("a vector is never full");
                bytes
            })
            .collect();
        // Most orders are refused, and do not count as cases.
        let has_run = restore_and_run(&records, &snapshots) && !records.is_empty();
        if has_run { TestResult::passed() } else { TestResult::discard() }
    }
}

fn owner() -> quorate::StoreOwner {
    quorate::StoreOwner::new(NodeId::new(1), &[1, 2, 3].map(NodeId::new))
}

/// Restores a node from these records, and runs it if that succeeds. Returns whether it did.
fn restore_and_run(records: &[Vec<u8>], snapshots: &[(SnapshotId, u64)]) -> bool {
    let ids = [1, 2, 3].map(NodeId::new);
    let stored = StoredState { records: records.iter().map(Vec::as_slice), snapshots };
    let restored =
        <Node as DurableMachine>::restore(&Config::new(ids[0], &ids), 1, Instant::default(), stored);
    let Ok(mut node) = restored else { return false };
    node.handle(Instant::from_micros(1_000_000), Input::Wake);
    (0..50).for_each(|_| _ = node.poll());
    true
}

#[test]
fn the_same_seed_gives_the_same_outputs() {
    assert_eq!(run_random_steps::<Unchanging>(42, 2_000), run_random_steps::<Unchanging>(42, 2_000));
}

#[test]
fn restoring_a_snapshot_at_the_maximum_index_never_panics() {
    let at = Position { term: Term::new(1), index: Index::new(u64::MAX) };
    let id = SnapshotId::new(at, 0);
    let entries = Batch::empty();
    let record =
        Record::Checkpoint { owner: owner(), term: at.term, vote: None, snapshot: Some(id), entries };
    let mut bytes = Vec::new();
    Node::encode_record(&record, &mut bytes).expect("a vector is never full");
    restore_and_run(&[bytes], &[(id, 0)]);
}
