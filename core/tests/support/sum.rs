//! A small application for tests.

use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::{Application, EntryMeta, Timestamp};
use std::time::Duration;

/// Adds numbers, and has an alarm in cluster time.
#[derive(Debug, Default)]
pub struct Sum {
    pub total: u64,
    alarm: Option<Timestamp>,
    fired_alarm: Option<Timestamp>,
}

/// The commands of [`Sum`].
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub enum SumCommand {
    Add(u64),
    Alarm(Duration),
}

impl Application for Sum {
    type Command = SumCommand;
    type Reply = u64;
    type Query = ();
    type QueryReply = u64;
    type Notification = Timestamp;

    fn tick(&mut self, now: EntryMeta) {
        if self.alarm.is_some_and(|alarm| alarm <= now.time) {
            self.fired_alarm = self.alarm.take();
        }
    }

    fn apply(&mut self, now: EntryMeta, command: &SumCommand) -> u64 {
        match command {
            SumCommand::Add(number) => self.total += number,
            SumCommand::Alarm(span) => self.alarm = Some(now.time.after(*span)),
        }
        self.total
    }

    fn next_notification(&mut self) -> Option<Timestamp> {
        self.fired_alarm.take()
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.alarm
    }

    fn query(&self, _now: Timestamp, (): &()) -> u64 {
        self.total
    }

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode(&(self.total, self.alarm), sink)
    }

    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        (self.total, self.alarm) = codec::decode_exact(bytes)?;
        self.fired_alarm = None;
        Ok(())
    }
}
