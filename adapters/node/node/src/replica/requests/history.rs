//! The latest events of the application, and the watchers that wait for more.

mod events;

use std::collections::BTreeMap;

use quorate::{CommandIndex, Event, Instant};

use crate::error::{Error, ErrorKind};
use crate::node::Reply;
use crate::replica::types::call::Answer;
use events::{EVENT_BYTES, Events, covering_keys};

/// An answer stops at the end of an entry once it has `MAX_ANSWER_BYTES` of events, or once `MAX_SCANNED`
/// events were scanned for it.
const MAX_ANSWER_BYTES: usize = 256 << 10;
const MAX_SCANNED: usize = 4096;
/// The most events that a node scans in one step, for all watchers together. Beyond that, it refuses watches
/// as overload.
const MAX_SCANNED_IN_STEP: usize = 1 << 17;
const MAX_WATCHERS: usize = 1 << 16;

pub(super) struct History {
    /// The events of all entries after `floor`, up to `applied`.
    events: Events,
    floor: CommandIndex,
    applied: CommandIndex,
    max_bytes: usize,
    /// The waiting watchers, by key. None of them has an undelivered event up to `applied`.
    watchers: BTreeMap<String, Vec<Watcher>>,
    watcher_count: usize,
    /// The number of events that were scanned in the current step of the node.
    scanned: usize,
    /// No watcher gets an event, because the replay of the log is not checked yet.
    is_held: bool,
    /// The release of this node, which has encoded the events.
    release: u8,
}

struct Watcher {
    after: CommandIndex,
    /// The time at which the watcher gets an answer even without events.
    until: Instant,
    reply: Reply<Result<Answer, Error>>,
}

impl History {
    pub(super) fn new(max_bytes: usize, release: u8) -> Self {
        Self {
            events: Events::default(),
            floor: CommandIndex::default(),
            applied: CommandIndex::default(),
            max_bytes,
            watchers: BTreeMap::new(),
            watcher_count: 0,
            scanned: 0,
            is_held: false,
            release,
        }
    }

    /// Holds all answers back, or answers the watchers that have waited meanwhile.
    pub(super) fn set_held(&mut self, is_held: bool) {
        if self.is_held == is_held {
            return;
        }

        self.is_held = is_held;
        self.watcher_count = 0;
        for (key, watchers) in std::mem::take(&mut self.watchers) {
            for watcher in watchers {
                self.watch(key.clone(), watcher.after, watcher.until, watcher.reply);
            }
        }
    }

    pub(super) const fn has_watchers(&self) -> bool {
        self.watcher_count > 0
    }

    pub(super) const fn end_step(&mut self) {
        self.scanned = 0;
    }

    /// Answers `reply` with the events under `key` after the entry `after`. If there are none yet, the
    /// watcher waits for new events, at most until the time `until`.
    pub(super) fn watch(
        &mut self,
        key: String,
        after: CommandIndex,
        until: Instant,
        reply: Reply<Result<Answer, Error>>,
    ) {
        // A watch fails rather than skip an event.
        if after < self.floor {
            let after = after.get();
            let floor = self.floor.get();
            let message = format!(
                "the events after entry {after} are gone, and this node has those after {floor}: read the \
                 state, and watch from its index"
            );
            reply.answer(Err(Error::new(ErrorKind::TooOld, message)));
            return;
        }
        if self.scanned >= MAX_SCANNED_IN_STEP || self.watcher_count >= MAX_WATCHERS {
            reply.answer(Err(Error::overloaded()));
            return;
        }

        let (through, events) = if self.is_held { (after, Vec::new()) } else { self.collect(&key, after) };
        if self.is_held || events.is_empty() && through >= self.applied {
            self.watchers.entry(key).or_default().push(Watcher { after, until, reply });
            self.watcher_count += 1;
        } else {
            reply.answer(Ok(Answer::Events { release: self.release, through, events }));
        }
    }

    /// Records the `events` of the entries up to `applied`, answers their watchers, and evicts the oldest
    /// events beyond the size limit. If `gap` is set, the events up to that index are unknown, and the
    /// history starts again there.
    pub(super) fn on_applied(
        &mut self,
        applied: CommandIndex,
        events: Vec<(CommandIndex, Event)>,
        gap: Option<CommandIndex>,
    ) {
        // A watcher that is not held has seen all events so far.
        let seen = if self.is_held { CommandIndex::default() } else { self.applied };
        self.applied = applied;

        let mut woken = Vec::new();
        if let Some(floor) = gap {
            self.events = Events::default();
            self.floor = floor;
            woken.extend(std::mem::take(&mut self.watchers));
        }
        for (index, event) in events {
            for key in covering_keys(event.key()) {
                woken.extend(self.watchers.remove_entry(key));
            }
            self.events.push(index, event);
        }

        for (key, watchers) in woken {
            self.watcher_count -= watchers.len();
            for watcher in watchers {
                self.watch(key.clone(), watcher.after.max(seen), watcher.until, watcher.reply);
            }
        }

        while self.events.size_bytes() > self.max_bytes
            && let Some(index) = self.events.evict()
        {
            self.floor = index;
        }
    }

    /// Answers and removes the watchers that have timed out by `now`, or have left. The answer has no events,
    /// and names the applied index. If `error` is given, the watchers get the error instead.
    pub(super) fn expire(&mut self, now: Instant, error: Option<&Error>) {
        self.watchers.retain(|_, watchers| {
            let has_ended = |watcher: &mut Watcher| watcher.until <= now || !watcher.reply.is_waiting();
            for watcher in watchers.extract_if(.., has_ended) {
                let through = if self.is_held { watcher.after } else { watcher.after.max(self.applied) };
                let progress = Answer::Events { release: self.release, through, events: Vec::new() };
                watcher.reply.answer(error.cloned().map_or(Ok(progress), Err));
                self.watcher_count -= 1;
            }
            !watchers.is_empty()
        });
    }

    /// Collects the events under `key` after the entry `after`, up to the limits of one answer. Returns the
    /// index up to which the result is complete, and the events.
    fn collect(&mut self, key: &str, after: CommandIndex) -> (CommandIndex, Vec<(CommandIndex, Event)>) {
        let mut found = Vec::new();
        let mut size_bytes = 0;
        let mut through = after;

        for (scanned, (index, event)) in self.events.candidates(key, after).enumerate() {
            let starts_new_entry = *index > through;
            let is_answer_full = size_bytes >= MAX_ANSWER_BYTES || scanned >= MAX_SCANNED;
            if starts_new_entry && is_answer_full {
                return (through, found);
            }
            through = *index;
            self.scanned += 1;
            if covering_keys(event.key()).any(|covering| covering == key) {
                size_bytes += EVENT_BYTES + event.size_bytes();
                found.push((*index, event.clone()));
            }
        }
        (through.max(self.applied), found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history_of<K: Into<String>>(max_bytes: usize, keys: impl IntoIterator<Item = K>) -> History {
        let events = Vec::from_iter(
            (1..).map(CommandIndex::new).zip(keys.into_iter().map(|key| Event::new(key, &()))),
        );
        let mut history = History::new(max_bytes, 1);
        history.on_applied(CommandIndex::new(events.len() as u64), events, None);
        history
    }

    #[test]
    fn watch_scans_only_the_events_of_its_key() {
        let mut history = history_of(usize::MAX, (0..1_000).map(|job| format!("jobs/{job}/state")));
        for key in ["jobs/7/state", "jobs/7/"] {
            let (through, events) = history.collect(key, CommandIndex::default());
            assert_eq!((through.get(), events.len()), (1_000, 1));
        }
        assert_eq!(history.scanned, 2);
    }

    #[test]
    fn watch_gets_the_kept_events_that_its_key_covers() {
        let keys = [
            "",
            "/",
            "a",
            "a/",
            "a//",
            "a/b",
            "ab",
            "a/b/c/d/",
            "a/b/c/d/e",
            "a/b/c/d/e/",
            "a/b/c/d/e/f/g",
            "a/b/c/d/x/",
        ];
        let all = keys.repeat(4);
        let mut history = history_of(30 * EVENT_BYTES, all.clone());
        assert!(history.floor.get() > 12);

        for key in keys {
            for after in history.floor.get()..=all.len() as u64 {
                let is_covered = |other: &str| {
                    other == key || (key.is_empty() || key.ends_with('/')) && other.starts_with(key)
                };
                let expected = (1..).zip(&all).filter(|(index, other)| *index > after && is_covered(other));
                let (_, events) = history.collect(key, CommandIndex::new(after));
                assert!(
                    events.iter().map(|(index, _)| index.get()).eq(expected.map(|(index, _)| index)),
                    "{key}"
                );
            }
        }
    }
}
