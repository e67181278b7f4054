//! The application of the cluster: a counter.

use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::{Application, EntryMeta, Timestamp};

/// The number of increments.
#[derive(Clone, Debug, Default)]
pub struct CounterApplication {
    pub(crate) total: u64,
}

/// A command for the counter.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum CounterCommand {
    /// Adds one.
    Add,
}

impl Application for CounterApplication {
    type Command = CounterCommand;
    type Reply = u64;
    type Query = ();
    type QueryReply = u64;
    type Notification = ();

    fn apply(&mut self, _: EntryMeta, _: &CounterCommand) -> u64 {
        self.total += 1;
        self.total
    }

    fn query(&self, _: Timestamp, (): &()) -> u64 {
        self.total
    }

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode(&self.total, sink)
    }

    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        self.total = codec::decode_exact(bytes)?;
        Ok(())
    }
}
