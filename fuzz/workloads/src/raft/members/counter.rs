//! The application of each group: a counter with an alarm.

use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::{Application, EntryMeta, Timestamp};
use std::time::Duration;

/// A counter and its alarm.
#[derive(Clone, Debug, Default)]
pub struct CounterApplication {
    pub(crate) total: u64,
    alarm_at: Option<Timestamp>,
    fired: Option<Timestamp>,
}

/// A command for the counter.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum CounterCommand {
    /// Adds one.
    Add,
    /// Adds one, and sets an alarm. The group stays active until the alarm.
    SetAlarm(Duration),
    /// Adds one. Its size varies, and it does not always decode.
    AddWithNote {
        /// Without it, the encoding of the command is incomplete.
        #[serde(skip_serializing_if = "Option::is_none")]
        author: Option<u8>,
        /// Any text.
        note: String,
    },
}

impl Application for CounterApplication {
    type Command = CounterCommand;
    type Reply = u64;
    type Query = ();
    type QueryReply = u64;
    type Notification = Timestamp;

    fn tick(&mut self, now: EntryMeta) {
        if self.alarm_at.is_some_and(|alarm| alarm <= now.time) {
            self.fired = self.alarm_at.take();
        }
    }

    fn apply(&mut self, now: EntryMeta, command: &CounterCommand) -> u64 {
        if let CounterCommand::SetAlarm(delay) = command {
            self.alarm_at = Some(now.time.after(*delay));
        }
        self.total += 1;
        self.total
    }

    fn next_notification(&mut self) -> Option<Timestamp> {
        self.fired.take()
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.alarm_at
    }

    fn query(&self, _: Timestamp, (): &()) -> u64 {
        self.total
    }

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode(&(self.total, self.alarm_at), sink)
    }

    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        (self.total, self.alarm_at) = codec::decode_exact(bytes)?;
        self.fired = None;
        Ok(())
    }
}
