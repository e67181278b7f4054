//! Drives one of three nodes by an input. The two peers can send anything.

use crate::Tape;
use crate::generate::{self, FuzzApplication};
use crate::peer;
use crate::store::NodeStore;
use quorate::codec::{encode, encode_batch};
use quorate::raft::{self, Config, Role, Status};
use quorate::replicated::{self, Settings};
use quorate::space::List;
use quorate::{
    DurableMachine, GroupId, Input, Instant, NodeId, Output, Pending, Position, Raft, Replicated,
    RestoreError, SnapshotId, SnapshotRequest, SnapshotResult, Space,
};
use serde::Serialize;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::io::Write as _;

/// Limit for the outputs of one poll loop. No correct machine reaches it.
const MAX_OUTPUTS: usize = 10_000;
/// Limit for the steps of an input.
const MAX_STEPS: usize = 300;

/// A machine that the harness can drive.
pub trait FuzzMachine: DurableMachine {
    /// Number of Raft groups in the machine.
    const GROUPS: u64 = 1;

    fn settings() -> Self::Settings;
    fn status(&self) -> Status {
        self.status_of(GroupId::default())
    }
    fn status_of(&self, group: GroupId) -> Status;
    fn generate_request(tape: &mut Tape<'_>) -> Self::Request;
    /// Writes the prefix of a Raft message.
    fn put_envelope(group: GroupId, out: &mut Vec<u8>);
    /// Writes a message that a peer could send.
    fn put_peer_message(&self, tape: &mut Tape<'_>, out: &mut Vec<u8>);
    /// Writes the command of a log entry.
    fn put_command(tape: &mut Tape<'_>, out: &mut Vec<u8>);
    /// Writes the parts of an event that its text omits.
    fn put_event(event: &Self::Event<'_>, out: &mut Vec<u8>);
    /// Returns the event for formatting.
    fn describe_event<'e>(event: &'e Self::Event<'_>) -> &'e dyn Debug;
    /// Position at which the application can write a snapshot, if the machine does not request snapshots
    /// itself.
    fn snapshot_at(&self) -> Option<Position> {
        None
    }
    /// Returns true if an event completes a request.
    fn ends_request(event: &Self::Event<'_>) -> bool {
        let _ = event;
        false
    }
    /// Panics if an invariant is violated.
    fn assert_invariants(&self);
}

pub fn config<S: Space>() -> Config<S> {
    let ids = [1, 2, 3].map(NodeId::new);
    let mut config = Config::new(ids[0], &ids[..S::PEERS.min(3)]);
    // The default depends on the space, and `spaces` compares machines with equal settings.
    config.saves_idle_commit = true;
    // Small limits, so that inputs reach them.
    config.append_bytes = 200;
    config.inflight_bytes = 400;
    config.record_bytes = 300;
    config.window_bytes = 1_000;
    config
}

/// A command of Raft alone. The input selects its size.
pub type Bytes = heapless::Vec<u8, 96>;

impl<S: Space> FuzzMachine for Raft<Bytes, S> {
    fn settings() -> Config<S> {
        config()
    }

    fn status_of(&self, _: GroupId) -> Status {
        Raft::status(self)
    }

    fn generate_request(tape: &mut Tape<'_>) -> raft::Request<Bytes> {
        match tape.below(4) {
            0 => raft::Request::Read,
            _ => raft::Request::Propose(Bytes::from_items(tape.length_prefixed_bytes().iter().copied())),
        }
    }

    fn put_envelope(_: GroupId, _: &mut Vec<u8>) {}

    fn put_peer_message(&self, tape: &mut Tape<'_>, out: &mut Vec<u8>) {
        peer::put_raft(tape, &self.status(), out, &mut Self::put_command);
    }

    fn put_command(tape: &mut Tape<'_>, out: &mut Vec<u8>) {
        encode(&Bytes::from_items(tape.length_prefixed_bytes().iter().copied()), out)
            .expect("a vector is never full");
    }

    fn put_event(event: &raft::Event<'_, Bytes>, out: &mut Vec<u8>) {
        if let raft::Event::Committed { entries, .. } = event {
            encode_batch(entries, out).expect("a vector is never full");
        }
    }

    fn describe_event<'e>(event: &'e raft::Event<'_, Bytes>) -> &'e dyn Debug {
        event
    }

    fn snapshot_at(&self) -> Option<Position> {
        Some(self.applied()).filter(|at| at.index.get() > 0)
    }

    fn assert_invariants(&self) {
        let (entries, bytes) = self.window_usage();
        assert!(
            entries <= S::WINDOW && bytes <= self.config().window_bytes,
            "a window does not exceed its limits"
        );
    }
}

impl<A: FuzzApplication, S: Space, const SESSIONS: usize, const REPLIES: usize> FuzzMachine
    for Replicated<A, S, SESSIONS, REPLIES>
{
    fn settings() -> Settings<S> {
        Settings::with_raft(config())
    }

    fn status_of(&self, _: GroupId) -> Status {
        Self::status(self)
    }

    fn generate_request(tape: &mut Tape<'_>) -> replicated::Request<A> {
        generate::request(tape)
    }

    fn put_envelope(_: GroupId, out: &mut Vec<u8>) {
        out.push(0);
    }

    fn put_peer_message(&self, tape: &mut Tape<'_>, out: &mut Vec<u8>) {
        if tape.byte() >= 32 {
            out.push(0);
            return peer::put_raft(tape, &self.status(), out, &mut Self::put_command);
        }
        let operations: Vec<_> = (0..tape.below(6)).map(|_| generate::operation::<A>(tape)).collect();
        encode(&(1_u8, operations), out).expect("a vector is never full");
    }

    fn put_command(tape: &mut Tape<'_>, out: &mut Vec<u8>) {
        encode(&generate::stamped::<A>(tape), out).expect("a vector is never full");
    }

    fn put_event(_: &Self::Event<'_>, _: &mut Vec<u8>) {}

    fn describe_event<'e>(event: &'e Self::Event<'_>) -> &'e dyn Debug {
        event
    }

    fn assert_invariants(&self) {
        self.application().assert_invariants();
    }
}

/// A snapshot request in progress.
enum SnapshotJob {
    Written(SnapshotId),
    Abandoned(GroupId),
    Read { to: NodeId, of: SnapshotId, offset: u64, len: usize },
    Load { of: SnapshotId },
}

/// A machine with its storage and its recorded outputs.
pub struct MachineHarness<M: FuzzMachine> {
    machine: M,
    now: u64,
    incarnation: u64,
    store: NodeStore,
    /// Unconfirmed writes, merged for each group.
    unconfirmed: Vec<Pending>,
    jobs: VecDeque<SnapshotJob>,
    /// The outputs since the last check.
    pub transcript: Vec<u8>,
    /// True if the transcript contains the text of events.
    pub with_event_text: bool,
    /// Number of accepted requests since the last start that are not complete.
    pub open_requests: usize,
}

impl<M: FuzzMachine> MachineHarness<M> {
    /// A harness for a restored machine.
    pub fn with_machine(machine: M, store: NodeStore) -> Self {
        let (unconfirmed, jobs) = (Vec::new(), VecDeque::new());
        Self {
            machine,
            now: 0,
            incarnation: 1,
            store,
            unconfirmed,
            jobs,
            transcript: Vec::new(),
            with_event_text: false,
            open_requests: 0,
        }
    }

    /// A new node.
    pub fn new() -> Self {
        let store = NodeStore::default();
        let machine = store.restore(1, Instant::default()).expect("sound settings");
        Self::with_machine(machine, store)
    }

    pub fn machine(&self) -> &M {
        &self.machine
    }

    fn now(&self) -> Instant {
        Instant::from_micros(self.now)
    }

    /// Runs until the input ends. Returns `false` if the node has to stop.
    pub fn run(&mut self, tape: &mut Tape<'_>) -> bool {
        for _ in 0..MAX_STEPS {
            if tape.is_empty() {
                break;
            }
            if self.step(tape).is_err() {
                return false;
            }
            self.transcript.clear();
        }
        true
    }

    /// Performs the next step.
    ///
    /// # Errors
    /// The node has to stop because a snapshot cannot be read.
    pub fn step(&mut self, tape: &mut Tape<'_>) -> Result<(), RestoreError> {
        let what = tape.byte();
        match what % 16 {
            0 => {
                let (from, bytes) = (NodeId::new(tape.byte().into()), tape.length_prefixed_bytes());
                self.deliver(from, bytes);
            }
            2..=8 => {
                let from = NodeId::new(2 + tape.below(2) as u64);
                let mut bytes = Vec::new();
                self.machine.put_peer_message(tape, &mut bytes);
                self.deliver(from, &bytes);
            }
            1 => {
                let round = u64::from(what >> 5);
                let group = GroupId::new(round % M::GROUPS);
                if what & 16 == 0 {
                    self.win_election(group);
                } else {
                    // A follower with all entries, which has acknowledged a heartbeat.
                    let status = self.machine.status_of(group);
                    self.deliver_raft(2 + round % 2, group, &(3_u8, status.term, status.last, 1 + round));
                }
            }
            9 => {
                self.now = self.machine.deadline().map_or(self.now, Instant::as_micros).max(self.now);
                self.machine.handle(self.now(), Input::Wake);
            }
            10 => {
                self.now += u64::from(tape.byte()) * 10_000;
                self.machine.handle(self.now(), Input::Wake);
            }
            11 | 12 => {
                let request = M::generate_request(tape);
                self.open_requests += usize::from(self.machine.request(self.now(), request).is_ok());
            }
            13 => self.confirm_saved_records(),
            14 => {
                let idle = self.jobs.is_empty();
                if let Some(at) = self.machine.snapshot_at().filter(|_| tape.flag() && idle) {
                    let bytes = vec![at.index.get() as u8; 100];
                    self.jobs.push_back(SnapshotJob::Written(self.store.write_snapshot(
                        GroupId::default(),
                        at,
                        bytes,
                    )));
                }
                self.finish_snapshot_job()?;
            }
            _ => self.crash_and_restore(),
        }
        // The driver can delay the poll.
        if what < 0xE0 {
            self.process_outputs();
        }
        Ok(())
    }

    /// Waits for the election timeout, and grants the node the vote of a peer.
    fn win_election(&mut self, group: GroupId) {
        for _ in 0..4 {
            let Status { role, term, .. } = self.machine.status_of(group);
            match role {
                Role::Follower => {
                    self.now = self.machine.deadline().map_or(self.now, Instant::as_micros).max(self.now);
                    self.machine.handle(self.now(), Input::Wake);
                }
                Role::PreCandidate => self.deliver_raft(2, group, &(1_u8, term.next(), true, true)),
                Role::Candidate => self.deliver_raft(2, group, &(1_u8, term, true, false)),
                Role::Leader => return,
            }
            self.process_outputs();
            self.confirm_saved_records();
            self.process_outputs();
        }
    }

    fn confirm_saved_records(&mut self) {
        for pending in std::mem::take(&mut self.unconfirmed) {
            self.machine.handle(self.now(), Input::Saved(pending.assert_durable()));
        }
    }

    /// Passes a Raft message to the machine.
    fn deliver_raft(&mut self, from: u64, group: GroupId, message: &impl Serialize) {
        let mut bytes = Vec::new();
        M::put_envelope(group, &mut bytes);
        encode(message, &mut bytes).expect("a vector is never full");
        self.deliver(NodeId::new(from), &bytes);
    }

    /// Passes a message to the machine, if the bytes decode.
    pub fn deliver(&mut self, from: NodeId, bytes: &[u8]) {
        let Ok(message) = M::decode_message(bytes) else { return };
        assert_canonical::<M>(&message, bytes);
        let now = Instant::from_micros(self.now);
        self.machine.handle(now, Input::Message { from, message });
    }

    /// Runs without faults for the given number of wake-ups.
    ///
    /// # Errors
    /// The node has to stop because a snapshot cannot be read.
    pub fn run_without_faults(&mut self, wakeups: usize) -> Result<(), RestoreError> {
        for _ in 0..wakeups {
            self.process_outputs();
            self.confirm_saved_records();
            while !self.jobs.is_empty() {
                self.finish_snapshot_job()?;
            }
            self.process_outputs();
            self.now = self.machine.deadline().map_or(self.now, Instant::as_micros).max(self.now);
            self.machine.handle(self.now(), Input::Wake);
        }
        Ok(())
    }

    /// Completes the oldest snapshot request.
    fn finish_snapshot_job(&mut self) -> Result<(), RestoreError> {
        let Some(job) = self.jobs.pop_front() else { return Ok(()) };
        let (now, store) = (Instant::from_micros(self.now), &self.store);
        match job {
            SnapshotJob::Written(of) => self.machine.handle_snapshot_result(now, SnapshotResult::Written(of)),
            SnapshotJob::Abandoned(group) => {
                self.machine.handle_snapshot_result(now, SnapshotResult::Abandoned(group))
            }
            SnapshotJob::Read { to, of, offset, len } => {
                let all = store.snapshot_bytes(of).unwrap_or_default();
                let from = usize::try_from(offset).expect("beyond the end of a snapshot");
                let Some(bytes) = all.get(from..from + len) else { return Ok(()) };
                self.machine
                    .handle_snapshot_result(now, SnapshotResult::Read { to, snapshot: of, offset, bytes })
            }
            SnapshotJob::Load { of } => {
                let Some(bytes) = store.snapshot_bytes(of) else { return Ok(()) };
                self.machine.handle_snapshot_result(now, SnapshotResult::Loaded { snapshot: of, bytes })
            }
        }
    }

    /// Crashes and restarts the node. A machine can always restore its own records, whatever its peers
    /// sent.
    fn crash_and_restore(&mut self) {
        self.incarnation += 1;
        (self.open_requests, self.now) = (0, self.now + 1_000);
        self.unconfirmed.clear();
        self.jobs.clear();
        self.machine = self
            .store
            .restore(self.incarnation, self.now())
            .expect("a machine restores from its own records");
    }

    /// Carries out all outputs of the machine.
    pub fn process_outputs(&mut self) {
        let Self { machine, store, unconfirmed, jobs, transcript, with_event_text, open_requests, .. } = self;
        for _ in 0..MAX_OUTPUTS {
            let Some(output) = machine.poll() else {
                machine.assert_invariants();
                return;
            };
            match output {
                Output::Save(write) => {
                    let (record, later) = write.split();
                    store.save_record::<M>(&record);
                    transcript.extend(store.records.last().into_iter().flatten());
                    let earlier = unconfirmed.iter().position(|earlier| earlier.is_same_incarnation(&later));
                    let pending = match earlier.map(|at| unconfirmed.swap_remove(at)) {
                        Some(earlier) => Pending::merge(earlier, later),
                        None => later,
                    };
                    unconfirmed.push(pending);
                }
                Output::Send { to, message } => {
                    assert!([2, 3].contains(&to.get()), "messages go to peers");
                    let start = transcript.len();
                    M::encode_message(&message, transcript).expect("a vector is never full");
                    let bytes = &transcript[start..];
                    let taken = M::decode_message(bytes).expect("a sent message decodes");
                    assert_canonical::<M>(&taken, bytes);
                }
                Output::Event(event) => {
                    M::put_event(&event, transcript);
                    *open_requests -= usize::from(M::ends_request(&event));
                    if *with_event_text {
                        write!(transcript, "{:?}", M::describe_event(&event))
                            .expect("a vector is never full");
                    }
                    let Some(errand) = M::snapshot_request(&event) else { continue };
                    // The snapshots of a group are written one at a time, because a checkpoint deletes all
                    // but one.
                    let writes = |group| {
                        jobs.iter().any(|job| matches!(job, SnapshotJob::Written(of) if of.group == group))
                    };
                    let is_full = jobs.len() >= 8;
                    match errand {
                        SnapshotRequest::Write { group, .. } if is_full || writes(group) => {
                            jobs.push_back(SnapshotJob::Abandoned(group));
                        }
                        _ if is_full => {}
                        errand => jobs.push_back(start_snapshot_job(errand, store, transcript)),
                    }
                }
            }
        }
        panic!("a drain comes to an end");
    }
}

fn start_snapshot_job(
    request: SnapshotRequest<'_>,
    store: &mut NodeStore,
    transcript: &mut Vec<u8>,
) -> SnapshotJob {
    match request {
        SnapshotRequest::Write { group, last_included, snapshot } => {
            let mut bytes = Vec::new();
            snapshot.write(&mut bytes).expect("a vector is never full");
            transcript.extend(&bytes);
            SnapshotJob::Written(store.write_snapshot(group, last_included, bytes))
        }
        SnapshotRequest::Read { to, snapshot: of, offset, len } => {
            assert!(len <= 48, "a chunk fits into a message");
            SnapshotJob::Read { to, of, offset, len }
        }
        SnapshotRequest::ReadEntries { .. } => unreachable!("the log is in memory"),
        SnapshotRequest::Load { snapshot: of } => SnapshotJob::Load { of },
    }
}

/// A decoded message encodes to the same bytes, or to fewer: some encodings of numbers have leading zeros.
fn assert_canonical<M: DurableMachine>(message: &M::Message<'_>, bytes: &[u8]) {
    let mut first = Vec::new();
    M::encode_message(message, &mut first).expect("a vector is never full");
    assert!(first.len() <= bytes.len(), "a message grows when it is encoded");
    let again = M::decode_message(&first).expect("encoded data decodes");
    let mut second = Vec::new();
    M::encode_message(&again, &mut second).expect("a vector is never full");
    assert_eq!(first, second, "a message changes when it is encoded");
}
