//! The older entries of a log, which are only on the disk. All of them are committed and durable.
//!
//! Memory holds a summary in *spans*, which is all that elections, probes and membership need. A reader that
//! needs the entries themselves gets a *page* of them from the driver.

use super::log::entry_size_bytes;
use super::{Content, Entry};
use crate::batch::{Batch, WindowSlot};
use crate::codec::Malformed;
use crate::machine::durable::Epoch;
use crate::space::{HeapOnly, List, Window, retain};
use crate::{Command, Index, Instant, Position, Space, Term};
use core::fmt::Debug;
use serde::{Deserialize, Serialize};

/// Limits the size of a checkpoint, which contains all spans. A span takes up to 40 bytes.
pub(super) const MAX_SPANS: usize = 1 << 16;
/// A log that has reached its size limit has this many spans, plus one for each term, membership change and
/// checkpoint.
const SPANS_AT_LIMIT: u64 = 1 << 13;

type Slots<C> = [WindowSlot<Entry<C>>];

/// State that exists only if the log is on the disk. A chip has neither memory nor code for it.
#[derive(Debug)]
pub(super) struct IfOnDisk<T: Debug, S: Space>(S::HeapOnly<Option<T>>);

impl<T: Debug, S: Space> IfOnDisk<T, S> {
    pub(super) fn new(mut create: impl FnMut() -> Option<T>) -> Self {
        let mut state = S::HeapOnly::default();
        // The value is created in a closure, so that it stays out of this stack frame. With `if let`, an
        // unoptimized build would reserve stack for the value even on a chip, which never creates it.
        state.get_mut().into_iter().for_each(|place| *place = create());
        Self(state)
    }

    #[inline(always)]
    pub(super) fn get(&self) -> Option<&T> {
        if S::IS_ON_HEAP { self.0.get()?.as_ref() } else { None }
    }

    #[inline(always)]
    pub(super) fn get_mut(&mut self) -> Option<&mut T> {
        if S::IS_ON_HEAP { self.0.get_mut()?.as_mut() } else { None }
    }
}

/// Consecutive entries of one term on the disk. They follow those of the previous span.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The last of the entries.
    pub last: Position,
    /// Running total of the entry sizes up to `last`. Only differences between spans have a meaning.
    pub end_bytes: u64,
    /// The contents of `last` if that entry changes the members, or else `Noop`. No other entry of a span is
    /// a membership change.
    pub change: Content<()>,
}

/// Entries that were read from the disk, or are requested.
#[derive(Debug)]
struct Page<C: Command, S: Space> {
    /// The peer index of the follower that needs the entries, or of this node.
    reader: usize,
    after: Index,
    entries: S::Window<WindowSlot<Entry<C>>>,
    /// The earliest time at which the request is repeated.
    retry_at: Instant,
    is_due: bool,
}

#[derive(Debug)]
pub(super) struct OlderEntries<C: Command, S: Space> {
    /// The maximum size of the entries that a leader retains for a follower.
    pub(super) limit_bytes: u64,
    /// The first span only marks the entry before the others. The last span ends at the base of the log. The
    /// list is empty if the latest checkpoint contains all entries after its snapshot.
    pub(super) spans: S::Items<Span, MAX_SPANS>,
    /// The entries that were read back from the disk, with at most one page for each reader.
    pages: S::PeerList<Page<C, S>>,
}

impl<C: Command, S: Space> OlderEntries<C, S> {
    pub(super) fn new(limit_bytes: u64) -> Self {
        Self { limit_bytes, spans: Default::default(), pages: Default::default() }
    }

    pub(super) fn clear(&mut self) {
        *self = Self::new(self.limit_bytes);
    }

    /// Restores the spans of a checkpoint, and checks that they ascend.
    pub(super) fn restore(&mut self, spans: Batch<'_, Span>) -> Result<(), Malformed> {
        spans.try_for_each_owned(|span| {
            let is_ascending = self.spans.last().is_none_or(|previous| {
                previous.last.index < span.last.index
                    && previous.last.term <= span.last.term
                    && previous.end_bytes <= span.end_bytes
            });
            // The bound on `end_bytes` leaves space to add the sizes of later entries without overflow.
            let is_valid = is_ascending && span.end_bytes < u64::MAX / 2;
            if !is_valid {
                return Err(Malformed::Content);
            }

            self.spans.push(span).map_err(|_| Malformed::Content)
        })
    }

    /// Adds the next entry to the last span, or starts a new span with it. `begins_span` forces a new span.
    /// Returns false if the list of spans is full.
    pub(super) fn push(&mut self, index: Index, slot: &WindowSlot<Entry<C>>, begins_span: bool) -> bool {
        let change = match slot.item.content {
            Content::Membership(change) => Content::Membership(change),
            Content::LeaveJoint => Content::LeaveJoint,
            Content::Noop | Content::Command(_) | Content::Placeholder => Content::Noop,
        };
        let span = Span { last: Position { term: slot.item.term, index }, end_bytes: slot.end_bytes, change };

        // Extend the current span, unless the term changes, the span ends with a membership change, or the
        // span has reached its maximum size.
        if let [.., previous, current] = &mut *self.spans
            && !begins_span
            // Rule raft.older.term: The entries of a span have one term.
            && current.last.term == span.last.term
            // Rule raft.older.change: A membership change ends its span, so that it stays in memory.
            && !current.change.changes_members()
            && current.end_bytes - previous.end_bytes < self.limit_bytes / SPANS_AT_LIMIT
        {
            *current = span;
            return true;
        }

        self.spans.push(span).is_ok()
    }

    /// Drops the oldest spans, until the first remaining span satisfies `is_kept` and at most `max_spans` are
    /// left. The spans of the entries after `index` are never dropped.
    pub(super) fn release(&mut self, index: Index, is_kept: impl Fn(&Span) -> bool, max_spans: usize) {
        let excess_spans = self.spans.len().saturating_sub(max_spans);
        let wanted_start = self.spans.partition_point(|span| !is_kept(span)).max(excess_spans);
        let latest_allowed_start =
            self.spans.partition_point(|span| span.last.index <= index).saturating_sub(1);

        let Some(start) = self.spans.get(wanted_start.min(latest_allowed_start)).map(|span| span.last.index)
        else {
            return;
        };
        retain(&mut self.spans, |span| span.last.index >= start);
    }

    /// The entry before the first one on the disk.
    pub(super) fn start(&self) -> Option<Index> {
        self.spans.first().map(|span| span.last.index)
    }

    #[cold]
    #[inline(never)]
    pub(super) fn term_at(&self, index: Index) -> Option<Term> {
        let span = self.spans.get(self.position_of(index))?;
        (index >= self.start()?).then_some(span.last.term)
    }

    /// The last entry whose index is at most `index` and whose term is at most `term`.
    pub(super) fn find_conflict_by_term(&self, index: Index, term: Term) -> Option<Position> {
        let count = self.spans.partition_point(|span| span.last.term <= term);
        let index = index.min(self.spans.get(count.checked_sub(1)?)?.last.index);
        Some(Position { term: self.term_at(index)?, index })
    }

    /// Total size of all entries up to `index`. Inside a span, the result is interpolated from the mean size
    /// of the span's entries.
    #[cold]
    #[inline(never)]
    pub(super) fn end_bytes(&self, index: Index) -> Option<u64> {
        let position = self.position_of(index);
        let previous = self.spans.get(position.saturating_sub(1))?;
        let span = self.spans.get(position)?;

        let mean_entry_bytes =
            (span.end_bytes - previous.end_bytes).checked_div(span.last.index.since(previous.last.index));
        Some(span.end_bytes - mean_entry_bytes.unwrap_or(0) * span.last.index.since(index))
    }

    pub(super) fn changes(&self, after: Index) -> impl Iterator<Item = (Index, &Content<()>)> {
        let spans = self.spans.iter().skip(self.position_of(after.next()));
        spans.filter(|span| span.change.changes_members()).map(|span| (span.last.index, &span.change))
    }

    /// The position of the first span that ends at or after `index`.
    fn position_of(&self, index: Index) -> usize {
        self.spans.partition_point(|span| span.last.index < index)
    }

    /// The entries after `after`, up to `to`, that were read back from the disk. They come from a single
    /// page, so the result may end early. It is empty if no page holds the first entry.
    #[cold]
    #[inline(never)]
    pub(super) fn loaded(&self, after: Index, to: Index) -> (&Slots<C>, &Slots<C>) {
        let holds_first_entry = |page: &&Page<C, S>| page.after <= after && after < page.last();
        let Some(page) = self.pages.iter().find(holds_first_entry) else { return (&[], &[]) };
        let offset = |index: Index| usize::try_from(index.since(page.after)).unwrap_or(usize::MAX);
        page.entries.range(offset(after), offset(to))
    }

    /// Schedules a disk read of the entries after `after`, which replaces the current page of `reader`. Does
    /// nothing if the same read was requested within the last `retry_micros`.
    pub(super) fn request(&mut self, reader: usize, after: Index, now: Instant, retry_micros: u64) {
        let is_pending = |page: &Page<C, S>| page.after == after && now < page.retry_at;
        if self.pages.iter().any(is_pending) {
            return;
        }

        retain(&mut self.pages, |page| page.reader != reader);
        let retry_at = now.after_micros(retry_micros);
        let page = Page { reader, after, entries: Default::default(), retry_at, is_due: true };
        let fits = self.pages.push(page).is_ok();
        assert!(fits, "each peer has one page");
    }

    /// The first entry of the next page to request from the driver.
    pub(super) fn take_request(&mut self) -> Option<Index> {
        let page = self.pages.iter_mut().find(|page| page.is_due)?;
        page.is_due = false;
        Some(page.after.next())
    }

    /// Adds an entry that was read from the disk to each page that ends just before it. A page that already
    /// exceeds `max_page_bytes` is skipped.
    pub(super) fn on_read(&mut self, index: Index, entry: &Entry<C>, max_page_bytes: u64) {
        // An old record may still hold an entry that a later record has overwritten.
        // Rule raft.older.replaced: An entry from the disk is used only if it has the term of its span.
        if self.term_at(index) != Some(entry.term) {
            return;
        }

        for page in self.pages.iter_mut().filter(|page| page.last().next() == index) {
            let last_slot = page.entries.len().checked_sub(1).and_then(|offset| page.entries.get(offset));
            let filled_bytes = last_slot.map_or(0, |slot| slot.end_bytes);
            if filled_bytes <= max_page_bytes {
                let end_bytes = filled_bytes + entry_size_bytes(entry);
                let slot = WindowSlot { item: entry.clone(), epoch: Epoch::default(), end_bytes };
                // If the page is full, the reader requests the rest with its next page.
                let _ = page.entries.push_back(slot);
            }
        }
    }

    /// Frees the pages. A reader that still needs one requests it again.
    pub(super) fn drop_pages(&mut self) {
        self.pages = Default::default();
    }
}

impl<C: Command, S: Space> Page<C, S> {
    fn last(&self) -> Index {
        self.after.forward(self.entries.len() as u64)
    }
}
