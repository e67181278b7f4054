//! The peers and the clients of a machine that is built on Raft.

use crate::driver::{Driver, Environment, encoded};
use crate::generate::{self, FuzzApplication};
use crate::peer;
use crate::tape::Tape;
use quorate::codec::{self, encode, encode_batch};
use quorate::raft::{self, Config, Role, Status};
use quorate::replicated::{self, Settings, StampedOperation};
use quorate::space::List;
use quorate::{
    Command, DurableMachine, NodeId, Raft, Replicated, RestoreError, Snapshot, SnapshotRequest, Space,
    StoreOwner,
};
use serde::Serialize;
use std::collections::BTreeSet;

/// A machine that is built on Raft.
pub trait FuzzMachine: DurableMachine {
    /// The first byte of each Raft record.
    const RECORD_VERSION: u8 = codec::RECORD_VERSION;

    fn settings() -> Self::Settings;
    /// The owner that the records of a machine with these settings name.
    fn owner() -> StoreOwner;
    fn status(&self) -> Status;
    /// The contents of a snapshot that the machine can load.
    fn state(&self) -> Vec<u8>;
    fn generate_request(tape: &mut Tape<'_>) -> Self::Request;
    /// Writes the prefix of a Raft message.
    fn put_envelope(out: &mut Vec<u8>);
    /// Writes a message that a peer could send.
    fn put_peer_message(&self, tape: &mut Tape<'_>, out: &mut Vec<u8>);
    /// Writes the command of a log entry.
    fn put_command(tape: &mut Tape<'_>, out: &mut Vec<u8>);
    /// Writes the parts of an event that its text omits.
    fn put_event(_event: &Self::Event<'_>, _out: &mut Vec<u8>) {}
    /// The request to compact the log, if the machine does not write snapshots by itself.
    fn compaction(&self) -> Option<Self::Request> {
        None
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

fn owner<S: Space>() -> StoreOwner {
    let config = config::<S>();
    StoreOwner::new(config.id, &config.voters)
}

/// A command of Raft alone. The input selects its size.
pub type Bytes = heapless::Vec<u8, 96>;

impl<S: Space> FuzzMachine for Raft<Bytes, S, Bytes> {
    fn settings() -> Config<S> {
        config()
    }

    fn owner() -> StoreOwner {
        owner::<S>()
    }

    fn status(&self) -> Status {
        Raft::status(self)
    }

    fn state(&self) -> Vec<u8> {
        let snapshot = (quorate::codec::VERSION, self.members(), Bytes::from_items(0..90));
        quorate_support::disk::encoded(|sink| encode(&snapshot, sink))
    }

    fn generate_request(tape: &mut Tape<'_>) -> Self::Request {
        match tape.below(4) {
            0 => raft::Request::Read,
            _ => raft::Request::Propose(Bytes::from_items(tape.length_prefixed_bytes().iter().copied())),
        }
    }

    fn put_envelope(_: &mut Vec<u8>) {}

    fn put_peer_message(&self, tape: &mut Tape<'_>, out: &mut Vec<u8>) {
        peer::put_raft(self, tape, out);
    }

    fn put_command(tape: &mut Tape<'_>, out: &mut Vec<u8>) {
        encode(&Bytes::from_items(tape.length_prefixed_bytes().iter().copied()), out)
            .expect("a vector is never full");
    }

    fn put_event(event: &Self::Event<'_>, out: &mut Vec<u8>) {
        if let raft::Event::Committed { entries, .. } = event {
            encode_batch(entries, out).expect("a vector is never full");
        }
    }

    fn compaction(&self) -> Option<Self::Request> {
        let request =
            raft::Request::Compact { last_included: self.applied(), state: Bytes::from_items(0..90) };
        (self.applied().index.get() > 0).then_some(request)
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
    const RECORD_VERSION: u8 = StampedOperation::<A::Command, S::Profile>::RECORD_VERSION;

    fn settings() -> Settings<S> {
        Settings::with_raft(config())
    }

    fn owner() -> StoreOwner {
        owner::<S>()
    }

    fn status(&self) -> Status {
        Self::status(self)
    }

    fn state(&self) -> Vec<u8> {
        encoded(|sink| self.snapshot().write(sink))
    }

    fn generate_request(tape: &mut Tape<'_>) -> replicated::Request<A> {
        generate::request(tape)
    }

    fn put_envelope(out: &mut Vec<u8>) {
        out.push(0);
    }

    fn put_peer_message(&self, tape: &mut Tape<'_>, out: &mut Vec<u8>) {
        if tape.byte() >= 32 {
            return peer::put_raft(self, tape, out);
        }
        peer::put_forwarding::<A>(tape, &self.status(), Self::limits_in(1), out);
    }

    fn put_command(tape: &mut Tape<'_>, out: &mut Vec<u8>) {
        encode(&generate::stamped::<A>(tape, Self::limits_in(1)), out).expect("a vector is never full");
    }

    fn assert_invariants(&self) {
        self.application().assert_invariants();
    }
}

pub type RaftDriver<M> = Driver<M, RaftPeers>;

#[derive(Default)]
pub struct RaftPeers {
    /// A joining node knows no members yet, so any of these may get an answer.
    senders: BTreeSet<NodeId>,
}

impl<M: FuzzMachine> Environment<M> for RaftPeers {
    fn settings(&self) -> M::Settings {
        M::settings()
    }

    fn step(driver: &mut RaftDriver<M>, what: u8, tape: &mut Tape<'_>) -> Result<(), RestoreError> {
        let round = u64::from(what >> 5);
        match what % 16 {
            1 if what & 16 == 0 => driver.win_election(),
            1 => {
                // A follower with all entries, which has acknowledged a heartbeat.
                let status = driver.machine.status();
                driver.deliver_raft(2 + round % 2, &(3_u8, status.term, status.last, 1 + round));
            }
            2..=8 => {
                let (from, mut bytes) = (2 + tape.below(2) as u64, Vec::new());
                driver.machine.put_peer_message(tape, &mut bytes);
                driver.deliver(from, &bytes);
            }
            9 => driver.expire(),
            10 => driver.wait(tape.byte()),
            11 | 12 => {
                let _ = driver.machine.request(driver.now, M::generate_request(tape));
            }
            13 => driver.sync(),
            14 => {
                if let Some(request) = driver.machine.compaction().filter(|_| tape.flag()) {
                    let _ = driver.machine.request(driver.now, request);
                    driver.poll();
                }
                driver.finish_job()?;
            }
            _ => {
                driver.disk.sync();
                driver.restart().expect("a machine restores from its own records, whatever its peers sent");
            }
        }
        Ok(())
    }

    fn on_start(&mut self, _: usize) {}

    fn on_delivered(&mut self, from: NodeId, _: &M::Message<'_>) {
        self.senders.insert(from);
    }

    fn on_sent(&mut self, to: NodeId, _: &M::Message<'_>, _: &[u8]) {
        assert!(to.get() != 1, "a node sends nothing to itself");
        assert!([2, 3].contains(&to.get()) || self.senders.contains(&to), "messages go to peers");
    }

    fn on_event(&mut self, event: &M::Event<'_>, transcript: &mut Vec<u8>) {
        M::put_event(event, transcript);
    }

    fn on_snapshot_request(request: SnapshotRequest) {
        if let SnapshotRequest::Read { len, .. } = request {
            assert!(len <= peer::CHUNK_BYTES, "a chunk fits into a message");
        }
    }

    fn after_poll(machine: &M) {
        machine.assert_invariants();
    }
}

impl<M: FuzzMachine> RaftDriver<M> {
    /// Waits for the election timeout, and grants the node the vote of a peer.
    fn win_election(&mut self) {
        for _ in 0..4 {
            let Status { role, term, .. } = self.machine.status();
            match role {
                Role::Follower => self.expire(),
                Role::PreCandidate => self.deliver_raft(2, &(1_u8, term.next(), true, true)),
                Role::Candidate => self.deliver_raft(2, &(1_u8, term, true, false)),
                Role::Leader => return,
            }
            self.poll();
            self.sync();
            self.poll();
        }
    }

    /// Passes a Raft message to the machine.
    fn deliver_raft(&mut self, from: u64, message: &impl Serialize) {
        let mut bytes = Vec::new();
        M::put_envelope(&mut bytes);
        encode(message, &mut bytes).expect("a vector is never full");
        self.deliver(from, &bytes);
    }
}
