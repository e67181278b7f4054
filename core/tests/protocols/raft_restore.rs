//! Restarts: a node continues from its records, and contradictory records are errors.

use crate::driver::disk::{Disk, encoded};
use crate::driver::{Driver, node};
use quorate::Unrestored;
use quorate::raft::{Config, Content, Entry, Record};
use quorate::{
    Batch, DurableMachine, Index, Instant, NodeId, Position, RestoreError, SnapshotId, StoredState, Term,
};

type Space = quorate::space::Heap<7, 64, 16, 64, false>;
type Node = quorate::Raft<u64, Space>;

fn encode(record: &Record<'_, u64>) -> Vec<u8> {
    encoded(|sink| Node::encode_record(record, sink))
}

fn restore(records: &[Record<'_, u64>], snapshots: &[(SnapshotId, u64)]) -> Result<Node, RestoreError> {
    restore_bytes(&Vec::from_iter(records.iter().map(encode)), snapshots)
}

fn restore_bytes(records: &[Vec<u8>], snapshots: &[(SnapshotId, u64)]) -> Result<Node, RestoreError> {
    let stored = StoredState { records: records.iter().map(Vec::as_slice), snapshots };
    <Node as DurableMachine>::restore(&settings(), 1, Instant::default(), stored)
}

fn settings() -> Config<Space> {
    Config::new(node(1), &[1, 2, 3].map(NodeId::new))
}

fn entries(term_number: u64, count: usize) -> Vec<Entry<u64>> {
    vec![Entry { term: Term::new(term_number), content: Content::Command(7) }; count]
}

fn hard_state(term: u64) -> Record<'static, u64> {
    Record::HardState { owner: settings().owner(), term: Term::new(term), vote: Some(node(2)) }
}

fn append(after: u64, entries: &[Entry<u64>]) -> Record<'_, u64> {
    Record::Append { after: Index::new(after), commit: Index::default(), entries: Batch::from_slice(entries) }
}

fn snapshot(term: u64, index: u64, size: u64) -> SnapshotId {
    SnapshotId::new(Position { term: Term::new(term), index: Index::new(index) }, size)
}

fn checkpoint(snapshot: SnapshotId) -> Record<'static, u64> {
    Record::Checkpoint {
        owner: settings().owner(),
        term: Term::new(3),
        vote: None,
        snapshot: Some(snapshot),
        entries: Batch::empty(),
    }
}

#[test]
fn later_records_overwrite_earlier_ones() {
    let (first, second) = (entries(1, 5), entries(2, 1));
    let node = restore(&[hard_state(1), append(0, &first), hard_state(2), append(2, &second)], &[])
        .expect("consistent records");
    let status = node.status();
    assert_eq!((status.term.get(), status.last.get(), status.commit.get()), (2, 3, 0));
}

#[test]
fn log_term_overrides_an_older_hard_state() {
    let node = restore(&[hard_state(1), append(0, &entries(4, 1))], &[]).expect("consistent records");
    assert_eq!(node.status().term.get(), 4);
}

#[test]
fn missing_entries_fail_the_restore() {
    let missing = restore(&[append(0, &entries(1, 2)), append(3, &entries(1, 1))], &[]);
    assert_eq!(
        missing.err(),
        Some(RestoreError::LogGap { last_before: Index::new(2), first_after: Index::new(4) })
    );
    let id = snapshot(1, 10, 8);
    let covered = restore(&[checkpoint(id), append(4, &entries(3, 1))], &[(id, 8)]);
    assert!(matches!(covered.err(), Some(RestoreError::LogGap { .. })));
}

#[test]
fn decreasing_terms_fail_the_restore() {
    let error = |from, to| Some(RestoreError::TermDecreased { from: Term::new(from), to: Term::new(to) });
    assert_eq!(restore(&[hard_state(3), hard_state(2)], &[]).err(), error(3, 2));
    assert_eq!(restore(&[append(0, &entries(5, 1)), append(1, &entries(4, 1))], &[]).err(), error(5, 4));
}

#[test]
fn log_requires_its_complete_snapshot() {
    let id = snapshot(2, 10, 8);
    assert_eq!(restore(&[checkpoint(id)], &[]).err(), Some(RestoreError::SnapshotMissing(id)));
    assert_eq!(restore(&[checkpoint(id)], &[(id, 7)]).err(), Some(RestoreError::SnapshotMissing(id)));
    assert_eq!(
        restore(&[checkpoint(id)], &[(id, 8)]).expect("the snapshot is complete").status().applied.get(),
        10
    );
}

#[test]
fn complete_snapshot_is_installed_and_partial_one_resumed() {
    let id = snapshot(3, 20, 8);
    let node = restore(&[hard_state(3), append(0, &entries(1, 2))], &[(id, 8)]).expect("consistent records");
    assert_eq!((node.status().applied.get(), node.snapshot()), (20, Some(id)));
    let node = restore(&[hard_state(3), append(0, &entries(1, 2))], &[(id, 5)]).expect("consistent records");
    assert_eq!((node.status().applied.get(), node.status().last.get(), node.snapshot()), (0, 2, None));
}

#[test]
fn damaged_record_fails_the_restore() {
    let mut bytes = Vec::new();
    Node::encode_record(&append(0, &entries(1, 3)), &mut bytes).expect("a vector is never full");
    for cut in 0..bytes.len() {
        assert!(restore_bytes(&[bytes[..cut].to_vec()], &[]).is_err(), "cut at {cut}");
    }
    bytes.push(0);
    assert!(restore_bytes(&[bytes], &[]).is_err(), "one byte too many");
}

#[test]
fn log_longer_than_the_window_fails_with_advice() {
    let error = restore(&[append(0, &entries(1, 65))], &[]).err();
    assert_eq!(error, Some(RestoreError::LogTooLong { window_entries: 64 }));
    assert!(error.is_some_and(|error| error.to_string().contains("enlarge the window")));
}

#[test]
fn invalid_config_is_rejected() {
    let ids = [1, 2, 3].map(NodeId::new);
    let refused = |adjust: fn(&mut Config<Space>)| {
        let mut config = settings();
        adjust(&mut config);
        Node::new(config, 1, Instant::default()).is_err()
    };
    assert!(Node::new(Config::new(node(9), &ids), 1, Instant::default()).is_err(), "node 9 is not a voter");
    assert!(Node::new(Config::new(node(1), &[node(1), node(1)]), 1, Instant::default()).is_err(), "twice");
    assert!(refused(|config| config.heartbeat_interval = config.election_timeout));
    assert!(refused(|config| config.window_bytes = 10));
    assert!(refused(|config| config.record_bytes = 10));
    assert!(!refused(|_| {}));
}

#[test]
fn checkpoint_replaces_all_earlier_records() {
    let (first, second, mut driver) = (entries(1, 5), entries(2, 1), Driver::<Node>::default());
    let records = [hard_state(1), append(0, &first), append(2, &second), hard_state(9)];
    driver.host(1).disk = Disk::with_records(records.iter().map(encode));
    driver.start(1, settings());
    driver.drain(1);
    assert_eq!(driver.host(1).disk.log.len(), 4, "replayed records are not written again");

    driver.call(1, Node::checkpoint);
    driver.act(1, Node::checkpoint);
    let disk = &driver.host(1).disk;
    assert_eq!((disk.log.len(), disk.records().len()), (5, 1), "a single checkpoint record");

    driver.restart(1);
    let status = driver.node(1).status();
    assert_eq!((status.term.get(), status.last.get()), (9, 3));
}

#[test]
fn machine_is_restored_only_once() {
    let mut place = Unrestored::<Node>::new(&settings(), Instant::default());
    let nothing = || StoredState { records: core::iter::empty(), snapshots: &[] };
    assert!(place.restore(1, nothing()).is_ok());
    let again =
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| place.restore(1, nothing()).is_ok()));
    assert!(again.is_err(), "a machine is restored once");
}
