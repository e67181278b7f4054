//! An application for `Replicated`: a counter, with padding that makes its snapshots large.

use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::{Application, EntryMeta, FrozenSnapshot, Snapshot, Timestamp};

#[derive(Clone, Debug, Default)]
pub struct Counter {
    sum: u64,
    padding: String,
}

/// Each command returns the sum, as the query does.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub enum Command {
    AddOne,
    Pad(String),
}

impl Application for Counter {
    const CHECKS_SNAPSHOTS: bool = false;

    type Command = Command;
    type Reply = u64;
    type Query = ();
    type QueryReply = u64;
    type Notification = ();

    fn apply(&mut self, _: EntryMeta, command: &Command) -> u64 {
        match command {
            Command::AddOne => self.sum += 1,
            Command::Pad(text) => self.padding.push_str(text),
        }
        self.sum
    }

    fn query(&self, _: Timestamp, (): &()) -> u64 {
        self.sum
    }

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.write(sink)
    }

    /// With this, a job of the node encodes and compresses the snapshots.
    fn freeze(&self, _: u8) -> Option<FrozenSnapshot> {
        Some(Box::new(self.clone()))
    }

    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        (self.sum, self.padding) = codec::decode_exact(bytes)?;
        Ok(())
    }
}

impl Snapshot for Counter {
    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode(&(self.sum, &self.padding), sink)
    }
}
