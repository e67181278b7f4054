//! An application whose state is a chain of hashes.

use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::{Application, EntryMeta, Index, Rng, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// The state after a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The number of commands so far.
    pub count: u64,
    /// The entry of the last one, which a lock would use as its token.
    pub index: Index,
    /// A hash of all of them.
    pub hash: u64,
}

/// A state that depends on all commands, and on their order.
#[derive(Debug, Default)]
pub struct Chain {
    pub last: Link,
    unreported: VecDeque<(u64, Link)>,
}

impl Application for Chain {
    /// A unique number, and the last link that any client had seen.
    type Command = (u64, Link);
    /// The link of the command, and the new one.
    type Reply = (Link, Link);
    /// The last link that any client had seen.
    type Query = Link;
    /// That link, and the present one.
    type QueryReply = (Link, Link);
    /// The number of a command, and the link after it.
    type Notification = (u64, Link);

    fn apply(&mut self, entry: EntryMeta, (number, seen): &Self::Command) -> Self::Reply {
        let hash = Rng::new(self.last.hash ^ number).next();
        self.last = Link { count: self.last.count + 1, index: entry.index.to_log(), hash };
        self.unreported.push_back((*number, self.last));
        (*seen, self.last)
    }

    fn next_notification(&mut self) -> Option<(u64, Link)> {
        self.unreported.pop_front()
    }

    fn query(&self, _: Timestamp, seen: &Link) -> (Link, Link) {
        (*seen, self.last)
    }

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode(&self.last, sink)
    }

    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        self.last = codec::decode_exact(bytes)?;
        Ok(())
    }
}
