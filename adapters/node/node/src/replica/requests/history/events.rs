//! The latest events in the order of the log, with an index by which a watch finds those of its key.

use std::collections::{BTreeSet, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use quorate::{CommandIndex, Event};

/// The size of an event without its key and its value.
pub(super) const EVENT_BYTES: usize = 96;
/// The index has an event under its key, and under this many levels of the key. That limits its memory.
const INDEXED_LEVELS: usize = 4;

#[derive(Default)]
pub(super) struct Events {
    queue: VecDeque<(CommandIndex, Event)>,
    /// The number of events that have left the queue. The *number* of an event is this plus its position.
    evicted: u64,
    /// The hash of each [indexed key](indexed_keys) of each event, with the event's number.
    by_key: BTreeSet<(u64, u64)>,
    size_bytes: usize,
}

impl Events {
    pub(super) const fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    pub(super) fn push(&mut self, index: CommandIndex, event: Event) {
        let number = self.evicted + self.queue.len() as u64;
        self.by_key.extend(indexed_keys(event.key()).map(|key| (hash_of(key), number)));
        self.size_bytes += EVENT_BYTES + event.size_bytes();
        self.queue.push_back((index, event));
    }

    /// Removes the oldest event, and returns the index of its entry.
    pub(super) fn evict(&mut self) -> Option<CommandIndex> {
        let (index, event) = self.queue.pop_front()?;
        for key in indexed_keys(event.key()) {
            self.by_key.remove(&(hash_of(key), self.evicted));
        }
        self.evicted += 1;
        self.size_bytes -= EVENT_BYTES + event.size_bytes();
        Some(index)
    }

    /// The events after the entry `after` that a watch of `key` may cover, in their order.
    pub(super) fn candidates(
        &self,
        key: &str,
        after: CommandIndex,
    ) -> Box<dyn Iterator<Item = &(CommandIndex, Event)> + '_> {
        let start = self.queue.partition_point(|(index, _)| *index <= after);
        if key.is_empty() {
            return Box::new(self.queue.range(start..));
        }

        let indexed = if key.ends_with('/') { levels(key).take(INDEXED_LEVELS).last() } else { None };
        let hash = hash_of(indexed.unwrap_or(key));
        let numbers = self.by_key.range((hash, self.evicted + start as u64)..=(hash, u64::MAX));
        Box::new(numbers.map(|(_, number)| &self.queue[(number - self.evicted) as usize]))
    }
}

/// The keys that cover an event: the empty key, each level of the event's key, and the event's key.
pub(super) fn covering_keys(key: &str) -> impl Iterator<Item = &str> {
    levels(key).chain(["", key])
}

fn indexed_keys(key: &str) -> impl Iterator<Item = &str> {
    levels(key).take(INDEXED_LEVELS).chain([key])
}

/// The prefixes of a key that end with a slash.
fn levels(key: &str) -> impl Iterator<Item = &str> {
    key.match_indices('/').map(|(slash, _)| &key[..=slash])
}

fn hash_of(key: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(key)
}
