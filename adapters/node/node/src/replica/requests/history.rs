//! The latest events of the application, and the watchers that wait for more.

use std::collections::{BTreeMap, VecDeque};

use quorate::{CommandIndex, Event, Instant};

use crate::error::{Error, ErrorKind};
use crate::node::Reply;
use crate::replica::types::call::Answer;

/// The size of an event without its key and its value.
const EVENT_BYTES: usize = 96;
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
    events: VecDeque<(CommandIndex, Event)>,
    floor: CommandIndex,
    applied: CommandIndex,
    size_bytes: usize,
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
            events: VecDeque::new(),
            floor: CommandIndex::default(),
            applied: CommandIndex::default(),
            size_bytes: 0,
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
            self.events = VecDeque::new();
            self.size_bytes = 0;
            self.floor = floor;
            woken.extend(std::mem::take(&mut self.watchers));
        }
        for (index, event) in events {
            for key in covering_keys(event.key()) {
                woken.extend(self.watchers.remove_entry(key));
            }
            self.size_bytes += EVENT_BYTES + event.size_bytes();
            self.events.push_back((index, event));
        }

        for (key, watchers) in woken {
            self.watcher_count -= watchers.len();
            for watcher in watchers {
                self.watch(key.clone(), watcher.after.max(seen), watcher.until, watcher.reply);
            }
        }

        while self.size_bytes > self.max_bytes {
            let Some((index, event)) = self.events.pop_front() else { break };
            self.floor = index;
            self.size_bytes -= EVENT_BYTES + event.size_bytes();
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

        let start = self.events.partition_point(|(index, _)| *index <= after);
        for (scanned, (index, event)) in self.events.range(start..).enumerate() {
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

/// The keys that cover an event: the empty key, each prefix of the event's key that ends with a slash, and
/// the event's key.
fn covering_keys(key: &str) -> impl Iterator<Item = &str> {
    key.match_indices('/').map(|(slash, _)| &key[..=slash]).chain(["", key])
}
