//! The log in memory: a bounded window of entries after a snapshot. It tracks which entries are saved, and
//! which of those are durable.

use super::older::{IfOnDisk, OlderEntries, Span};
use super::{Config, Content, Entry};
use crate::batch::{Batch, WindowSlot};
use crate::codec::Malformed;
use crate::machine::durable::{Epoch, Ledger};
use crate::space::{List, Window};
use crate::{Command, Index, Instant, Position, Space, Term};

/// The entries after `base`.
///
/// Everything up to `base` is either covered by a snapshot, or was evicted to the disk as `older` entries.
/// The last of those entries may stay in the window as *trailing* entries, for followers that are slightly
/// behind.
#[derive(Debug)]
// The large window comes last: a chip reaches only the first kilobytes of a struct with a single instruction.
#[repr(C)]
pub(super) struct Log<C: Command, S: Space> {
    base: Position,
    last: Position,
    /// Running totals of the entry sizes since the last reset: up to `base`, and up to `last`.
    base_end_bytes: u64,
    last_end_bytes: u64,
    last_epoch: Epoch,
    saved: Index,
    durable: Index,
    /// The number of trailing entries: those in the window up to and including `base`.
    trailing: usize,
    /// The evicted entries, if the log is on the disk.
    pub(super) older: IfOnDisk<OlderEntries<C, S>, S>,
    window: S::Window<WindowSlot<Entry<C>>>,
}

impl<C: Command, S: Space> Log<C, S> {
    /// Creates an empty log that starts after `base`.
    pub(super) fn new(base: Position, log_bytes: u64) -> Self {
        Self {
            window: S::Window::default(),
            base,
            last: base,
            base_end_bytes: 0,
            last_end_bytes: 0,
            last_epoch: Epoch::default(),
            saved: base.index,
            durable: base.index,
            trailing: 0,
            older: IfOnDisk::new(|| (log_bytes > 0).then(|| OlderEntries::new(log_bytes))),
        }
    }

    /// Removes all entries and starts after `base`, which is durable.
    pub(super) fn reset(&mut self, base: Position) {
        self.window.truncate(0);
        self.base = base;
        self.last = base;
        self.trailing = 0;
        self.base_end_bytes = 0;
        self.last_end_bytes = 0;
        self.last_epoch = Epoch::default();
        self.saved = base.index;
        self.durable = base.index;
        self.forget_older();
    }

    pub(super) fn forget_older(&mut self) {
        if let Some(older) = self.older.get_mut() {
            older.clear();
        }
    }

    /// Empties the log, and restores the summary of its evicted entries from `spans`. The end of the last
    /// span becomes the base.
    pub(super) fn reset_to_spans(&mut self, spans: Batch<'_, Span>) -> Result<(), Malformed> {
        let mut last_span_end = None;
        spans.for_each(|span| last_span_end = Some((span.last, span.end_bytes)));
        let (base, end_bytes) = last_span_end.ok_or(Malformed::Content)?;

        self.reset(base);
        self.base_end_bytes = end_bytes;
        self.last_end_bytes = end_bytes;
        self.older.get_mut().ok_or(Malformed::Content)?.restore(spans)
    }

    /// The spans of the older entries, which end at the base.
    pub(super) fn spans(&self) -> &[Span] {
        self.older.get().map_or(&[], |older| &older.spans)
    }

    /// Adds the entries up to `to` to the spans, which summarise the entries that are only on the disk. Stops
    /// early if the list of spans is full. Returns the last summarised entry, which the caller must make the
    /// new base.
    pub(super) fn summarize_in_spans(&mut self, to: Index) -> Position {
        let base = self.base;
        let end_offset = self.offset(to.next());
        let Some(older) = self.older.get_mut() else { return base };
        if older.spans.is_empty() {
            // The first span only marks the entry that precedes the summarised ones.
            let marker = Span { last: base, end_bytes: self.base_end_bytes, change: Content::Noop };
            older.spans = List::from_items([marker]);
        }

        let (front, back) = self.window.range(self.trailing, end_offset);
        let mut index = base.index;
        for slot in front.iter().chain(back) {
            index = index.next();
            let begins_span = index == base.index.next();
            let fits = older.push(index, slot, begins_span);
            if !fits {
                break;
            }
        }

        older.spans.last().map_or(base, |span| span.last)
    }

    #[cfg(feature = "alloc")]
    pub(super) fn shrink_to_fit(&mut self) {
        self.trim(0, 0); // Drops all trailing entries.
        self.window.shrink_to_fit();
        if let Some(older) = self.older.get_mut() {
            older.drop_pages();
        }
    }

    /// The entry that precedes the window, not counting trailing entries.
    pub(super) const fn base(&self) -> Position {
        self.base
    }

    /// The lowest index that an append can name as its previous entry. A follower whose log reaches this
    /// index needs no snapshot.
    pub(super) fn start(&self) -> Index {
        // An append needs the term of its previous entry. That term is unknown for the oldest trailing entry,
        // so only the later trailing entries can be sent.
        let sendable_trailing = self.trailing.saturating_sub(1) as u64;
        let window_start = Index::new(self.base.index.get() - sendable_trailing);

        self.older
            .get()
            .and_then(OlderEntries::start)
            .map_or(window_start, |disk_start| disk_start.min(window_start))
    }

    /// Returns true if the log is on the disk, and the window begins after this entry.
    pub(super) fn is_evicted(&self, index: Index) -> bool {
        S::IS_ON_HEAP && index.get() <= self.before_window() && self.older.get().is_some()
    }

    /// The last entry, or `base` if there is none.
    pub(super) const fn last(&self) -> Position {
        self.last
    }

    /// Index up to which `poll` has returned entries in records.
    pub(super) const fn saved(&self) -> Index {
        self.saved
    }

    /// Index up to which entries are durable on this node.
    pub(super) const fn durable(&self) -> Index {
        self.durable
    }

    /// Number of entries after the base.
    pub(super) fn len(&self) -> usize {
        self.window.len() - self.trailing
    }

    /// Total size of the entries after the base.
    pub(super) const fn size_bytes(&self) -> u64 {
        self.last_end_bytes - self.base_end_bytes
    }

    /// The term of the entry at `index`, including the base.
    #[cfg_attr(target_pointer_width = "64", inline(always))]
    pub(super) fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.last.index {
            return Some(self.last.term);
        }
        if index == self.base.index {
            return Some(self.base.term);
        }
        self.slot(index).map(|slot| slot.item.term).or_else(|| self.older.get()?.term_at(index))
    }

    pub(super) fn contains(&self, position: Position) -> bool {
        self.term_at(position.index) == Some(position.term)
    }

    /// The last entry whose index is at most `index` and whose term is at most `term`. This is the last entry
    /// that can match another log whose entry at `index` has `term`. Returns `None` if the entry was
    /// compacted.
    pub(super) fn find_conflict_by_term(&self, index: Index, term: Term) -> Option<Position> {
        let count = self.window.partition_point(0, self.offset(index.next()), &|slot| slot.item.term <= term);
        let found_index = Index::new(self.before_window() + count as u64);
        let found_term = self.term_at(found_index)?;
        if found_index <= index && found_term <= term {
            return Some(Position { term: found_term, index: found_index });
        }

        self.older.get()?.find_conflict_by_term(index, term)
    }

    pub(super) fn entry(&self, index: Index) -> Option<&Entry<C>> {
        self.slot(index).map(|slot| &slot.item)
    }

    /// An entry before the window, if it was read from the disk.
    pub(super) fn older_entry(&self, index: Index) -> Option<&Entry<C>> {
        let (front, back) = self.older.get()?.loaded(index.prev()?, index);
        front.first().or(back.first()).map(|slot| &slot.item)
    }

    pub(super) fn ends_with_placeholder(&self) -> bool {
        self.entry(self.last.index).is_some_and(|entry| matches!(entry.content, Content::Placeholder))
    }

    /// Appends an entry that belongs to `epoch`. Returns its position, or `None` if the window is full.
    #[cfg_attr(target_pointer_width = "64", inline(always))]
    pub(super) fn push(&mut self, entry: Entry<C>, epoch: Epoch) -> Option<Position> {
        let position = Position { term: entry.term, index: self.last.index.next() };
        let end_bytes = self.last_end_bytes + entry_size_bytes(&entry);

        // In a full window, the oldest trailing entry gives up its slot.
        if self.trailing > 0 && self.window.len() == S::WINDOW {
            self.trim(self.trailing - 1, u64::MAX);
        }
        self.window.push_back(WindowSlot { item: entry, epoch, end_bytes }).ok()?;

        self.last = position;
        self.last_end_bytes = end_bytes;
        self.last_epoch = epoch;
        Some(position)
    }

    /// Removes all entries after `index`.
    #[cold]
    pub(super) fn truncate(&mut self, index: Index) {
        assert!(index >= self.base.index, "entries in a snapshot are never truncated");

        self.window.truncate(self.offset(index.next()));
        self.last_end_bytes = self.end_bytes(index);
        let (term, epoch) = match self.slot(index) {
            Some(slot) => (slot.item.term, slot.epoch),
            None => (self.base.term, Epoch::default()),
        };
        self.last = Position { term, index };
        self.last_epoch = epoch;

        self.saved = self.saved.min(index);
        // Rule raft.log.overwritten: The receipt for a removed entry says nothing about the entry that
        // replaces it.
        // Otherwise the node would acknowledge the new entry before that entry is on the disk.
        self.durable = self.durable.min(index);
    }

    /// Removes the entries up to `to`, which a snapshot or spans now cover. The last of them stay as trailing
    /// entries, up to the given number and total size.
    pub(super) fn compact(&mut self, to: Position, (kept_entries, kept_bytes): (usize, u64)) {
        assert!(self.contains(to) && to.index >= self.base.index, "only entries in the log are compacted");

        self.base_end_bytes = self.end_bytes(to.index);
        self.trailing += to.index.since(self.base.index) as usize;
        self.base = to;
        self.trim(kept_entries, kept_bytes);

        self.saved = self.saved.max(to.index);
        self.durable = self.durable.max(to.index);
    }

    /// Removes the oldest trailing entries, until the remaining ones are within `max_entries` and
    /// `max_bytes`.
    #[cold]
    fn trim(&mut self, max_entries: usize, max_bytes: u64) {
        let is_within_limits = |log: &Self| {
            let is_small = |first: &WindowSlot<_>| log.base_end_bytes - first.end_bytes <= max_bytes;
            log.trailing <= max_entries && log.window.get(0).is_some_and(is_small)
        };
        while self.trailing > 0 && !is_within_limits(self) {
            self.window.pop_front();
            self.trailing -= 1;
        }
    }

    /// Records that `poll` has returned all entries up to `index`.
    pub(super) const fn set_saved(&mut self, index: Index) {
        self.saved = index;
    }

    /// Advances the durable index to what the ledger confirms. Returns whether it changed.
    ///
    /// Each entry has its own epoch. So the receipt for an overwritten entry does not confirm the new entry
    /// at the same index.
    pub(super) fn advance_durable(&mut self, ledger: &Ledger) -> bool {
        let previous = self.durable;
        if self.saved == self.last.index && ledger.is_durable(self.last_epoch) {
            self.durable = self.saved;
            return self.durable > previous;
        }

        let from = self.offset(previous.next());
        let to = self.offset(self.saved.next());
        let newly_durable = self.window.partition_point(from, to, &|slot| ledger.is_durable(slot.epoch));
        self.durable = previous.forward(newly_durable as u64);
        self.durable > previous
    }

    #[cfg_attr(target_pointer_width = "64", inline(always))]
    pub(super) fn entries(&self, after: Index, to: Index) -> Batch<'_, Entry<C>> {
        if let Some(older) = self.older.get()
            && self.is_evicted(after.next())
        {
            return Batch::from_window(older.loaded(after, to));
        }
        Batch::from_window(self.window.range(self.offset(after.next()), self.offset(to.next())))
    }

    /// The index of the last entry in a batch that starts after `after` and has at most `max_bytes`. The
    /// batch includes its first entry even if that entry alone is larger.
    #[inline]
    pub(super) fn batch_end(&self, after: Index, max_bytes: u64) -> Index {
        let limit_bytes = self.end_bytes(after).saturating_add(max_bytes);
        if self.last_end_bytes <= limit_bytes {
            return self.last.index;
        }

        let count = self
            .window
            .partition_point(self.offset(after.next()), usize::MAX, &|slot| slot.end_bytes <= limit_bytes);
        after.forward(count.max(1) as u64).min(self.last.index)
    }

    /// The index of the last entry in an append that starts after `after`.
    ///
    /// If the next entry is not in memory, this returns `after`, so the append is empty. The log then
    /// requests entries from the disk for the peer `reader`.
    #[inline(always)]
    pub(super) fn message_end(
        &mut self,
        reader: usize,
        after: Index,
        config: &Config<S>,
        now: Instant,
    ) -> Index {
        if self.is_evicted(after.next()) {
            self.older_message_end(reader, after, config, now)
        } else {
            self.batch_end(after, config.append_bytes as u64)
        }
    }

    /// The index of the last entry in an append of evicted entries that starts after `after`. If the first of
    /// those entries is not loaded, requests it from the disk and returns `after`.
    #[cold]
    fn older_message_end(&mut self, reader: usize, after: Index, config: &Config<S>, now: Instant) -> Index {
        let Some(older) = self.older.get_mut() else { return after };
        let (front, back) = older.loaded(after, self.base.index);
        let Some(first) = front.first().or(back.first()) else {
            older.request(reader, after, now, config.heartbeat_interval_micros());
            return after;
        };

        let start_bytes = first.end_bytes - entry_size_bytes(&first.item);
        let limit_bytes = start_bytes.saturating_add(config.append_bytes as u64);
        let fits = |slot: &WindowSlot<_>| slot.end_bytes <= limit_bytes;
        let count = front.partition_point(fits) + back.partition_point(fits);
        after.forward(count.max(1) as u64)
    }

    /// Total size of the entries after the base, up to `to`. `to` does not precede the base.
    #[inline(always)]
    pub(super) fn size_bytes_to(&self, to: Index) -> u64 {
        self.end_bytes(to) - self.base_end_bytes
    }

    /// Total size of the entries after `after`, up to `to`.
    #[cfg_attr(target_pointer_width = "64", inline(always))]
    pub(super) fn bytes_between(&self, after: Index, to: Index) -> u64 {
        if after >= to {
            return 0;
        }
        self.end_bytes(to).saturating_sub(self.end_bytes(after))
    }

    /// Total size of all entries up to `index`.
    #[cfg_attr(target_pointer_width = "64", inline(always))]
    fn end_bytes(&self, index: Index) -> u64 {
        if index >= self.last.index {
            return self.last_end_bytes;
        }
        let in_memory = self.slot(index).map(|slot| slot.end_bytes);
        in_memory.or_else(|| self.older_end_bytes(self.older.get()?, index)).unwrap_or(self.base_end_bytes)
    }

    /// Total size of all entries up to `index`, for an entry before the window of a log on the disk.
    #[cold]
    fn older_end_bytes(&self, older: &OlderEntries<C, S>, index: Index) -> Option<u64> {
        // Spans only estimate sizes. With an estimate, a message that starts at the first trailing entry
        // could exceed its limit.
        // Rule raft.older.exact: The size of a trailing entry is exact.
        if index < self.base.index
            && let Some(next) = self.slot(index.next())
        {
            return Some(next.end_bytes.saturating_sub(entry_size_bytes(&next.item)));
        }
        older.end_bytes(index)
    }

    fn slot(&self, index: Index) -> Option<&WindowSlot<Entry<C>>> {
        if index.get() <= self.before_window() {
            return None;
        }
        self.window.get(self.offset(index))
    }

    /// Position of an entry in the window.
    #[cfg_attr(target_pointer_width = "32", inline(never))]
    const fn offset(&self, index: Index) -> usize {
        index.get().saturating_sub(self.before_window()).saturating_sub(1) as usize
    }

    /// The index that precedes the first slot of the window.
    const fn before_window(&self) -> u64 {
        self.base.index.get() - self.trailing as u64
    }
}

/// Size of an entry without contents.
pub(super) const FRAMING_BYTES: u64 = 8;

/// Size of an entry: its command and an allowance for the encoding.
pub(super) fn entry_size_bytes<C: Command>(entry: &Entry<C>) -> u64 {
    match &entry.content {
        Content::Noop | Content::Placeholder | Content::LeaveJoint => FRAMING_BYTES,
        Content::Membership(_) => FRAMING_BYTES + 8,
        Content::Command(command) => FRAMING_BYTES + command.size_bytes() as u64,
    }
}

#[cfg(all(test, feature = "alloc"))]
mod tests {
    use super::*;
    use crate::space::Heap;
    use alloc::{vec, vec::Vec};

    #[test]
    fn batch_with_a_large_trailing_entry_keeps_its_limit() {
        let mut log = Log::<Vec<u8>, Heap<3, 16>>::new(Position::ORIGIN, 1 << 30);
        for bytes in [1, 1, 1, 900, 500] {
            log.push(
                Entry { term: Term::new(1), content: Content::Command(vec![0; bytes]) },
                Epoch::default(),
            );
        }

        let end = log.summarize_in_spans(Index::new(4));
        log.compact(end, (1, u64::MAX));

        assert_eq!(log.batch_end(Index::new(3), 1_000), Index::new(4));
    }
}
