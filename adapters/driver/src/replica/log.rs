//! The machine under a replica. It is the same for all applications.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use quorate::codec::{BufferFull, Malformed, Sink, decode_exact, encode};
use quorate::replicated::{Request, Settings};
use quorate::{Application, EntryMeta, Index, NodeId, Replicated, Timestamp, raft, space::Heap};
use serde::{Deserialize, Serialize};

/// Maximum size of the encoding of a command.
pub const MAX_COMMAND_BYTES: usize = 1 << 20;
/// Maximum number of members. Each may have a successor at the same time.
pub(super) const MAX_MEMBERS: usize = 15;
/// Limits of the log in memory. A snapshot is due at half of either.
const LOG_ENTRIES: usize = 1 << 18;
const LOG_BYTES: u64 = 64 << 20;
const CHUNK_BYTES: usize = 1 << 20;
/// One for each run of a node, including runs that have ended.
const SESSIONS: usize = 64;
/// Commands of one node that are in flight. Further ones wait.
const IN_FLIGHT: usize = 4096;

pub(super) type Space = Heap<{ 2 * MAX_MEMBERS + 1 }, LOG_ENTRIES, CHUNK_BYTES, { 2 * IN_FLIGHT }>;

/// The machine that a driver runs for a replica.
pub type Log = Replicated<Feed, Space, SESSIONS, IN_FLIGHT>;

#[cfg(feature = "backup")]
pub(super) type Detached = quorate::replicated::DetachedState<Feed, Space, SESSIONS, IN_FLIGHT>;

/// Stands in for the application: it passes the entries on, as notifications.
#[derive(Debug, Default)]
pub struct Feed {
    /// The last entry that was passed on.
    last: Index,
    /// The latest version of any command so far.
    version: u8,
    next: Option<Delivery>,
    /// As the application has last reported it. Only a leader acts on it, so it may lag.
    pub(super) deadline: Cell<Option<Timestamp>>,
}

/// A command as the log has it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Encoded {
    pub(super) version: u8,
    pub(super) bytes: Bytes,
}

/// The next step for the application.
#[derive(Debug)]
pub enum Delivery {
    /// Time passes, and then there may be a command.
    Entry(EntryMeta, Option<Encoded>),
    /// A snapshot was loaded. A state that lacks the entry `last` has to be replaced by its body.
    Snapshot { last: Index, version: u8 },
}

impl Feed {
    #[cfg(feature = "backup")]
    pub(super) const fn last(&self) -> Index {
        self.last
    }

    /// The earliest version that can read the state.
    pub(super) fn version(&self) -> u8 {
        self.version.max(1)
    }
}

impl Application for Feed {
    const CHECKS_SNAPSHOTS: bool = false;
    const NOTIFIES_CLIENTS: bool = false;

    type Command = Encoded;
    type Reply = ();
    type Query = ();
    type QueryReply = ();
    type Notification = Delivery;

    fn tick(&mut self, entry: EntryMeta) {
        (self.last, self.next) = (entry.index, Some(Delivery::Entry(entry, None)));
    }

    fn apply(&mut self, entry: EntryMeta, command: &Encoded) {
        self.version = self.version.max(command.version);
        self.next = Some(Delivery::Entry(entry, Some(command.clone())));
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.deadline.get()
    }

    fn next_notification(&mut self) -> Option<Delivery> {
        self.next.take()
    }

    fn query(&self, _: Timestamp, (): &()) {}

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        encode(&(self.last, self.version), sink)
    }

    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        (self.last, self.version) = decode_exact(bytes)?;
        self.next = Some(Delivery::Snapshot { last: self.last, version: self.version() });
        Ok(())
    }
}

pub(super) const fn version_of(request: &Request<Feed>) -> u8 {
    if let Request::Command(command) = request { command.version } else { 0 }
}

/// The settings of a node without an ID.
pub(super) fn settings(election_timeout: Duration, is_state_durable: bool) -> Settings<Space> {
    let raft = raft::Config {
        election_timeout,
        heartbeat_interval: election_timeout / 5,
        // A message takes the largest command whole.
        append_bytes: MAX_COMMAND_BYTES + (4 << 10),
        inflight_bytes: 4 << 20,
        record_bytes: 4 << 20,
        window_bytes: LOG_BYTES,
        ..raft::Config::joining(NodeId::new(1))
    };
    Settings { is_state_durable, ..Settings::with_raft(raft) }
}

/// A checkpoint has the whole log in one record.
pub(super) fn disk_options() -> quorate_disk::Options {
    crate::DiskStorage::options_for(LOG_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_and_head_have_their_golden_bytes() {
        let (mut feed, mut bytes) = (Feed::default(), Vec::new());
        let command = Encoded { version: 2, bytes: Bytes::from_static(b"abc") };
        encode(&command, &mut bytes).expect("a vector is never full");
        assert_eq!(bytes, b"\x02\x03abc");

        let entry = EntryMeta { index: Index::new(300), ..EntryMeta::default() };
        feed.tick(entry);
        feed.apply(entry, &command);
        bytes.clear();
        feed.write_snapshot(&mut bytes).expect("a vector is never full");
        assert_eq!(bytes, [0xac, 0x02, 2]);
    }
}
