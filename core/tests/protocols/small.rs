//! The compact profile, with its narrow numbers. `.ci/release` also runs this with `--cfg quorate_narrow`.

use crate::driver::disk::{Disk, encoded};
use crate::driver::{Driver, Envelope};
use core::time::Duration;
use quorate::codec::Malformed;
use quorate::fixed_space;
use quorate::raft::{self, CommitPropagation, Config, Role};
use quorate::replicated::{Reason, Request, Settings};
use quorate::space::Compact;
use quorate::{
    DurableMachine, EntryMeta, Instant, Machine, NodeId, Raft, Replicated, RestoreError, SnapshotId,
    SnapshotResult, State, StoredState,
};

type Small = fixed_space! { requests: 4, profile: Compact };
/// Only node 1 runs.
type Cluster = Driver<Raft<u8, Small, ()>>;

/// The greatest number that fits.
const LAST: u64 = u32::MAX as u64 - 1;

impl Cluster {
    /// Restores one of `voters` nodes from a snapshot that ends with this term and index.
    fn restore(voters: u64, term: u64, index: u64) -> Result<Self, RestoreError> {
        let (ids, mut cluster) = (Vec::from_iter((1..=voters).map(NodeId::new)), Self::default());
        let at = quorate::Position { term: quorate::Term::new(term), index: quorate::Index::new(index) };
        let snapshot = SnapshotId::new(at, 0);
        let record = raft::Record::Checkpoint {
            owner: quorate::StoreOwner::new(ids[0], &ids),
            term: at.term,
            vote: None,
            snapshot: Some(snapshot),
            entries: quorate::Batch::empty(),
        };
        let checkpoint = encoded(|sink| Raft::<u8, Small, ()>::encode_record(&record, sink));
        let disk = Disk { snapshots: vec![(snapshot, Vec::new())], ..Disk::with_records([checkpoint]) };
        cluster.host(1).machine = Some(disk.restore(&Config::new(ids[0], &ids), 1, cluster.now)?);
        let loaded = SnapshotResult::Loaded { snapshot, bytes: &[quorate::codec::VERSION, 0] };
        cluster.call(1, |raft, now| raft.handle_snapshot_result(now, loaded))?;
        Ok(cluster)
    }

    fn hear(&mut self, message: &[u64]) {
        self.deliver(&Envelope { from: 2, to: 1, bytes: numbers(message) });
    }

    fn sent_bytes(&self) -> Vec<&[u8]> {
        self.sent.iter().map(|sent| sent.bytes.as_slice()).collect()
    }

    fn propose(&mut self) -> Result<u64, raft::Reason> {
        let at = self.act(1, |raft, now| raft.propose(now, 200)).map_err(|(_, reason)| reason)?;
        Ok(at.index.get())
    }
}

fn numbers(numbers: &[u64]) -> Vec<u8> {
    encoded(|sink| numbers.iter().try_for_each(|number| quorate::codec::encode(number, sink)))
}

/// The formats are those of `golden.rs`. Only the times in heartbeats are 0.
#[test]
fn leader_bytes_are_stable() {
    let mut cluster = Cluster::restore(2, 299, 5).unwrap();
    cluster.tick(Duration::from_secs(1));
    cluster.hear(&[1, 300, 1, 1]);
    cluster.hear(&[1, 300, 1, 0]);
    cluster.hear(&[3, 300, 6, 1]);
    assert_eq!(cluster.propose(), Ok(7));
    let sent: [&[u8]; 5] = [
        &[0, 0xAC, 2, 0xAB, 2, 5, 1],
        &[0, 0xAC, 2, 0xAB, 2, 5, 0],
        &[11, 0xAC, 2, 0, 0, 5, 1, 0, 0],
        &[2, 0xAC, 2, 0xAB, 2, 5, 5, 1, 1, 1, 0xAC, 2, 0],
        &[2, 0xAC, 2, 0xAC, 2, 6, 6, 1, 0, 1, 0xAC, 2, 1, 200],
    ];
    assert_eq!(cluster.sent_bytes(), sent);
    let records: [&[u8]; 3] = [
        &[2, 0, 0xAC, 2, 1, 1, 1, 219, 155, 217, 248, 12],
        &[2, 1, 5, 5, 1, 0xAC, 2, 0],
        &[2, 1, 6, 6, 1, 0xAC, 2, 1, 200],
    ];
    assert_eq!(cluster.host(1).disk.record_bytes(), records);
}

#[test]
fn follower_bytes_are_stable() {
    let mut cluster = Cluster::restore(2, 2, 5).unwrap();
    cluster.hear(&[11, 2, 2, 5, 5, 9, 0, 0]);
    cluster.hear(&[2, 2, 2, 8, 5, 9, 0, 0]);
    cluster.hear(&[6, 2, 9, 2, LAST, 9, 77, 0, 1, 42]);
    let sent: [&[u8]; 3] =
        [&[12, 2, 9, 0, 0, 0], &[4, 2, 8, 2, 5, 9], &[7, 2, 9, 2, 0xFE, 0xFF, 0xFF, 0xFF, 0x0F, 9, 77, 1]];
    assert_eq!(cluster.sent_bytes(), sent);
}

#[test]
fn commands_end_a_window_before_the_last_index() {
    let mut cluster = Cluster::restore(1, 1, LAST - 18).unwrap();
    cluster.tick(Duration::from_secs(1));
    assert_eq!(
        [(); 3].map(|()| cluster.propose()),
        [Ok(LAST - 16), Ok(LAST - 15), Err(raft::Reason::Exhausted)]
    );
    assert_eq!(cluster.node(1).status().applied.get(), LAST - 15);
}

#[test]
fn node_stands_only_with_a_further_term_and_index() {
    for (term, index, role) in
        [(LAST - 1, LAST - 1, Role::Leader), (LAST, 1, Role::Follower), (1, LAST, Role::Follower)]
    {
        let mut cluster = Cluster::restore(1, term, index).unwrap();
        cluster.tick(Duration::from_secs(1));
        assert_eq!((cluster.node(1).status().role, cluster.node(1).is_exhausted()), (role, true));
    }
}

#[test]
fn follower_appends_no_entry_beyond_the_last_index() {
    let mut cluster = Cluster::restore(2, 1, LAST - 1).unwrap();
    cluster.hear(&[2, 1, 1, LAST - 1, u64::MAX, 1, 0, 3, 1, 0, 1, 0, 1, 0]);
    assert_eq!(cluster.sent_bytes(), [numbers(&[3, 1, LAST, 1])]);
}

/// Truncated to 32 bits, the second number would be a plausible one.
#[test]
fn wider_numbers_are_refused_wherever_they_come_from() {
    for wide in [LAST + 1, (1 << 32) + 7, u64::MAX] {
        assert!(Cluster::restore(1, wide, 1).is_err() && Cluster::restore(1, 1, wide).is_err());
        assert!(Config::<Small>::new(NodeId::new(1), &[1, wide].map(NodeId::new)).validate().is_err());
        let mut cluster = Cluster::restore(2, 1, 1).unwrap();
        cluster.hear(&[5, wide]);
        cluster.hear(&[6, 1, 1, 1, wide, 1, 0, 0, 1, 42]);
        assert_eq!(
            (cluster.node(1).counters().invalid_messages, cluster.host(1).disk.record_bytes().len()),
            (2, 0)
        );
    }
}

#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Nothing;

impl State for Nothing {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, (): &()) {}
}

#[test]
fn requests_and_messages_of_absent_parts_are_refused() {
    type Follower = Replicated<Nothing, Small>;
    let (ids, now) = ([1, 2].map(NodeId::new), Instant::default());
    let blank = StoredState { records: core::iter::empty(), snapshots: &[] };
    let mut node = Follower::restore(&Settings::new(ids[0], &ids), 1, now, blank).unwrap();
    let requests = [Request::Query(()), Request::Command(())];
    let reasons = requests.map(|request| node.request(now, request).unwrap_err().reason);
    assert_eq!(reasons, [Reason::Unsupported; 2]);
    // `ReadIndex` and its reply, `TimeoutNow`, `Forward`, `Flush` and its reply.
    for message in [&[0, 8, 1, 3][..], &[0, 9, 1, 3, 5], &[0, 10, 1, 5], &[1, 0], &[2, 3], &[3, 3, 5]] {
        assert_eq!(Follower::decode_message(message).err(), Some(Malformed::Content));
    }
    let refusal = Cluster::restore(1, 1, 1).unwrap().offer(1, raft::Request::Read).unwrap_err();
    assert_eq!(refusal.reason, raft::Reason::Unsupported);
}

#[test]
fn settings_of_absent_features_are_refused() {
    type Change = fn(&mut Settings<Small>);
    let changes: [(Change, &str); 6] = [
        (|settings| settings.raft = Config::joining(NodeId::new(4)), "`membership_changes`"),
        (|settings| settings.raft.lease_drift_percent = Some(1), "`Heap`"),
        (|settings| settings.raft.commit_propagation = CommitPropagation::Immediate, "`Standard`"),
        (|settings| settings.raft.saves_idle_commit = true, "`Standard`"),
        (|settings| settings.log_bytes = 1 << 20, "`Heap`"),
        (|settings| settings.is_state_durable = true, "`Heap`"),
    ];

    for (change, remedy) in changes {
        let mut settings = Settings::new(NodeId::new(1), &[NodeId::new(1)]);
        change(&mut settings);

        let blank = StoredState { records: core::iter::empty(), snapshots: &[] };
        let error =
            Replicated::<Nothing, Small>::restore(&settings, 1, Instant::default(), blank).unwrap_err();
        assert!(matches!(error, RestoreError::InvalidSettings(why) if why.contains(remedy)), "{error}");
    }
}
