//! Preallocates segment files. Overwriting allocated blocks is the fastest durable write, and succeeds on a
//! full disk.
//!
//! A new segment is usually filled with zeros, so that a sync need not update the metadata of its file. For
//! large syncs, that update costs less than writing each block twice. Their segments are only allocated.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::direct::{Writes, align};
use crate::error::{Error, is_full, is_out_of_descriptors};
use crate::files::{DataFile, Directory, SYNC_INTERVAL_BYTES};
use crate::format::SECTOR_BYTES;
use crate::names;
use crate::options::Options;
use crate::snapshot_index::SnapshotIndex;
use crate::zeros::{IDLE_TIME, Pace};

/// Obsolete segments are kept for reuse, which saves writing zeros. The ready segments occupy at most this
/// many times `segment_bytes`.
const MAX_READY_SEGMENTS: u64 = 4;
/// Delay after a full disk before the next segment is preallocated.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Use of a preallocated segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Append,
    Checkpoint,
}

/// How a new file gets its blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fill {
    /// The blocks are written, which takes their space even on a thinly provisioned volume.
    Zeros,
    /// The blocks are only reserved in the file system, if that can do so.
    Allocation,
}

/// A file of zeros that becomes a segment.
struct ReadySegment {
    name: String,
    bytes: u64,
}

/// A file that the next sync turns into a segment. The file is already open, so that the sync needs no
/// descriptor.
pub(crate) struct PreallocatedSegment {
    pub(crate) name: String,
    pub(crate) bytes: u64,
    pub(crate) file: Arc<dyn DataFile>,
}

/// The preallocated segments of a log, and the reserved space for its snapshots.
pub(crate) struct Preallocation {
    directory: Arc<dyn Directory>,
    snapshots: Arc<SnapshotIndex>,
    first_segment_bytes: u64,
    usual_segment_bytes: u64,
    /// The number of segments of the usual size that, together with the reserve, have space for the longest
    /// record.
    checkpoint_segments: usize,
    /// Maximum size of a segment.
    segment_bytes: u64,
    reserve_bytes: u64,
    large_sync_bytes: u64,
    progress: Arc<AllocationProgress>,
    pace: Pace,
}

/// Progress of a background allocation. This state has its own `Arc`, so that the thread can drop the
/// directory before it reports completion. The thread therefore no longer holds the directory's lock when
/// `close` returns.
struct AllocationProgress {
    state: Mutex<AllocationState>,
    changed: Condvar,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reserve {
    Available,
    Missing,
    /// Released for a snapshot. Allocated again after the checkpoint that refers to the snapshot.
    Released,
}

struct AllocationState {
    /// The preallocated segments. A background allocation may push their total size above the limit that
    /// `MAX_READY_SEGMENTS` sets.
    ready: VecDeque<ReadySegment>,
    /// The files to delete in the background. Recovery deletes or reuses any that remain.
    obsolete: Vec<String>,
    /// The tail at the time when the log last returned to short segments, or 0.
    shrunk_at_segment: u64,
    next_number: u64,
    /// Size of the next segment. It doubles with each segment, up to the usual size. While the size still
    /// doubles, the segment that is reserved for a checkpoint is longer than the whole log before it.
    next_bytes: u64,
    reserve: Reserve,
    /// `true` while a thread allocates files.
    is_allocating: bool,
    is_closing: bool,
    /// `true` if an allocation lacked a file descriptor.
    is_interrupted: bool,
    /// Time at which the disk was full, unless a checkpoint has freed space since.
    full_since: Option<Duration>,
    /// An exponential moving average over about 16 syncs.
    mean_sync_bytes: u64,
}

impl Preallocation {
    /// Takes over the preallocated segments and the reserve of an earlier run. `preallocated_numbers` has the
    /// numbers of the preallocated files in the directory. Files beyond the limit for ready segments are
    /// deleted.
    pub(crate) fn new(
        directory: Arc<dyn Directory>,
        snapshots: Arc<SnapshotIndex>,
        options: &Options,
        preallocated_numbers: &[u64],
        has_reserve: bool,
    ) -> Result<Arc<Self>, Error> {
        let Options { segment_bytes, reserve_bytes, .. } = *options;
        let mut ready = VecDeque::new();
        let mut next_bytes = options.first_segment_bytes();
        for number in preallocated_numbers {
            let name = names::preallocated(*number);
            let io = |source| Error::io(&directory.path().join(&name), source);
            let bytes = directory.file_bytes(&name).map_err(io)?;
            if fits_among_ready(&ready, bytes, segment_bytes) {
                ready.push_back(ReadySegment { name, bytes });
                next_bytes = next_bytes.max(2 * bytes).min(options.usual_segment_bytes());
            } else {
                directory.remove(&name).map_err(io)?;
            }
        }

        ready.make_contiguous().sort_by_key(|segment| segment.bytes);

        let next_number = preallocated_numbers.iter().max().map_or(0, |last| last + 1);
        let reserve = if has_reserve || reserve_bytes == 0 { Reserve::Available } else { Reserve::Missing };
        let state = AllocationState {
            ready,
            obsolete: Vec::new(),
            shrunk_at_segment: 0,
            next_number,
            next_bytes,
            reserve,
            is_allocating: false,
            is_closing: false,
            is_interrupted: false,
            full_since: None,
            mean_sync_bytes: 0,
        };

        Ok(Arc::new(Self {
            directory,
            snapshots,
            first_segment_bytes: options.first_segment_bytes(),
            usual_segment_bytes: options.usual_segment_bytes(),
            checkpoint_segments: u64::from(options.max_record_bytes)
                .saturating_sub(reserve_bytes)
                .div_ceil(options.usual_segment_bytes()) as usize,
            segment_bytes,
            reserve_bytes,
            large_sync_bytes: options.large_sync_bytes(),
            progress: Arc::new(AllocationProgress { state: state.into(), changed: Condvar::new() }),
            pace: Pace::default(),
        }))
    }

    /// Returns a preallocated segment of `min_bytes` or more. Waits for one, or creates one, if none is
    /// ready.
    pub(crate) fn allocate(
        self: &Arc<Self>,
        purpose: Purpose,
        min_bytes: u64,
    ) -> Result<PreallocatedSegment, Error> {
        let mut state = self.lock();
        // Each iteration waits for an allocation or creates a segment. The loop ends once a large enough
        // segment is ready. An append may not take the segments that are reserved for a checkpoint.
        let allocated = loop {
            let fitting_position = state.ready.iter().position(|segment| segment.bytes >= min_bytes);
            let may_take = purpose == Purpose::Checkpoint || self.has_spare(&state);
            if may_take && let Some(position) = fitting_position {
                let file = self.directory.open_direct(&state.ready[position].name, Writes::Durable);
                let file = file.map_err(|source| Error::io(self.directory.path(), source))?;
                let ReadySegment { name, bytes } = state.ready.remove(position).expect("it was just found");
                break PreallocatedSegment { name, bytes, file };
            }

            self.pace.on_awaited();
            if state.is_allocating {
                state = self.progress.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
                continue;
            }
            if purpose == Purpose::Append && self.was_recently_full(&state) {
                return Err(Error::DiskFull { file: self.directory.path().into() });
            }

            if min_bytes > state.next_bytes {
                state.next_bytes = self.segment_bytes; // any record fits
            }
            state.is_allocating = true;
            drop(state);

            let created = self.allocate_segment_now(purpose, min_bytes);

            state = self.lock();
            state.is_allocating = false;
            self.progress.changed.notify_all();
            created.map_err(|source| Error::io(self.directory.path(), source))?;
        };
        drop(state);

        // Only an append triggers a refill. A checkpoint soon makes old segments obsolete, and reusing them
        // is cheaper than creating new ones.
        if purpose == Purpose::Append {
            self.refill();
        }
        Ok(allocated)
    }

    /// Creates a segment on the caller's thread. On a full disk, a checkpoint may use the space of the
    /// reserve and of the ready segments.
    fn allocate_segment_now(&self, purpose: Purpose, min_bytes: u64) -> io::Result<()> {
        let allocated = self.allocate_segment(purpose, min_bytes);
        let may_release = purpose == Purpose::Checkpoint && allocated.as_ref().is_err_and(is_full);
        if !may_release {
            return allocated;
        }

        let has_released = self.release_for_checkpoint(min_bytes);
        if has_released { self.allocate_segment(purpose, min_bytes) } else { allocated }
    }

    /// Reuses or deletes the first few of the obsolete segments `numbers`. The remaining segments are deleted
    /// in the background after the sync, because each deletion takes milliseconds.
    pub(crate) fn recycle(&self, mut numbers: Range<u64>) -> io::Result<()> {
        let max_recycled = MAX_READY_SEGMENTS * (self.segment_bytes / self.usual_segment_bytes);
        for number in numbers.by_ref().take(max_recycled as usize) {
            self.recycle_segment(number)?;
        }

        self.lock().obsolete.extend(numbers.map(names::segment));
        Ok(())
    }

    /// Renames an obsolete segment for reuse, or deletes it. A segment shorter than the usual size is reused
    /// only if no spare segment is ready. Of the segments that the log left by shrinking, one of the first
    /// size is reused, so that an idle log alternates between two files and writes no zeros.
    fn recycle_segment(&self, number: u64) -> io::Result<()> {
        let name = &names::segment(number);
        let mut state = self.lock();
        let bytes = self.directory.file_bytes(name)?;
        let precedes_shrinking = number <= state.shrunk_at_segment;
        let is_wanted = if precedes_shrinking {
            bytes == self.first_segment_bytes && !state.has_ready(bytes)
        } else {
            bytes >= self.usual_segment_bytes || !self.has_spare(&state)
        };
        if !is_wanted || !fits_among_ready(&state.ready, bytes, self.segment_bytes) {
            return self.directory.remove(name);
        }

        let preallocated = state.next_name();
        self.directory.rename(name, &preallocated)?;
        let position = if precedes_shrinking { 0 } else { state.ready.len() };
        state.ready.insert(position, ReadySegment { name: preallocated, bytes });
        Ok(())
    }

    /// Allocates missing segments and the reserve after a checkpoint, which may have freed space.
    pub(crate) fn on_checkpoint(self: &Arc<Self>) {
        let mut state = self.lock();
        state.full_since = None;
        if state.reserve == Reserve::Released {
            state.reserve = Reserve::Missing;
        }
        drop(state);
        self.refill();
    }

    /// Notes the size of a sync, and resumes an allocation that lacked a file descriptor.
    pub(crate) fn on_sync(self: &Arc<Self>, bytes: u64) {
        self.pace.on_sync(bytes);

        let mut state = self.lock();
        state.mean_sync_bytes = (15 * state.mean_sync_bytes + bytes) / 16;

        if !state.is_allocating && state.is_interrupted {
            state.is_interrupted = false;
            drop(state);
            self.refill();
        }
    }

    /// Deletes obsolete segments, and allocates missing ones and the reserve, in the background.
    pub(crate) fn refill(self: &Arc<Self>) {
        let state = self.lock();
        let has_enough = self.has_spare(&state) && state.reserve != Reserve::Missing;
        let was_full = self.was_recently_full(&state);
        let has_work = (!has_enough && !was_full) || !state.obsolete.is_empty();
        if state.is_allocating || !has_work {
            return;
        }

        self.spawn(state, |this| {
            this.delete_obsolete();
            this.allocate_missing();
            this.delete_obsolete();
        });
    }

    /// The sizes of the segments of a new log: its tail, the next segment, and the one for a checkpoint.
    pub(crate) fn initial_sizes(&self) -> [u64; 3] {
        [1, 2, 4].map(|factor| self.first_segment_bytes.saturating_mul(factor))
    }

    /// The total size of the ready segments.
    pub(crate) fn ready_bytes(&self) -> u64 {
        self.lock().ready.iter().map(|segment| segment.bytes).sum()
    }

    /// Replaces the ready segments by those of a new log, to follow the segment `tail`. Returns `false` if
    /// these have to be created first, which then happens in the background.
    pub(crate) fn shrink(self: &Arc<Self>, tail: u64) -> bool {
        let mut state = self.lock();
        if state.is_allocating {
            return false;
        }

        let sizes = self.initial_sizes();
        // Rule disk.shrink.ready: The space for a checkpoint is released only after its replacement exists.
        if !sizes.iter().all(|bytes| state.has_ready(*bytes)) {
            self.spawn(state, Self::allocate_initial);
            return false;
        }

        for segment in std::mem::take(&mut state.ready) {
            if sizes.contains(&segment.bytes) && !state.has_ready(segment.bytes) {
                state.insert_by_size(segment);
            } else {
                state.obsolete.push(segment.name);
            }
        }
        state.shrunk_at_segment = tail;
        true
    }

    /// Runs `work` on a background thread. No other allocation may be in progress.
    fn spawn(self: &Arc<Self>, mut state: MutexGuard<'_, AllocationState>, work: fn(&Self)) {
        state.is_allocating = true;
        drop(state);

        let preallocated = Arc::clone(self);
        let progress = Arc::clone(&self.progress);
        let job = move || {
            work(&preallocated);
            drop(preallocated);
            progress.finish();
        };

        // If no thread can be started, `allocate` creates segments itself, and reports errors.
        let spawned = self.directory.spawn(Box::new(job));
        if spawned.is_err() {
            self.progress.finish();
        }
    }

    /// Deletes the reserve file and surplus ready segments, to make space for a snapshot on a full disk.
    /// Returns `false` if nothing was deleted.
    pub(crate) fn release_reserve(&self) -> bool {
        let mut state = self.lock();
        let was_available = state.reserve == Reserve::Available;
        state.reserve = Reserve::Released;
        // Marking the disk as full keeps new segments from taking the released space before the snapshot
        // does.
        state.full_since = Some(self.directory.now());

        let mut released = false;
        if was_available && self.reserve_bytes > 0 {
            released = self.directory.remove(names::RESERVE).is_ok();
        }
        // Keeps the segments that are reserved for a checkpoint, and one more for appends.
        while state.ready.len() > self.reserved_segments(&state) + 1
            && let Some(surplus) = state.ready.pop_front()
        {
            let removed = self.directory.remove(&surplus.name);
            if removed.is_ok() {
                released = true;
            }
        }
        released
    }

    /// Deletes the reserve and all ready segments, if that frees enough space for a segment of
    /// `segment_bytes`. This serves a checkpoint that fits into none of the ready segments. Returns `true` if
    /// the space suffices.
    fn release_for_checkpoint(&self, segment_bytes: u64) -> bool {
        let mut state = self.lock();
        let reserve_bytes = if state.reserve == Reserve::Available { self.reserve_bytes } else { 0 };
        let ready_bytes: u64 = state.ready.iter().map(|segment| segment.bytes).sum();
        let is_enough = self
            .directory
            .free_bytes()
            .is_ok_and(|free| free.saturating_add(reserve_bytes + ready_bytes) >= segment_bytes);
        if !is_enough {
            return false;
        }

        for segment in state.ready.drain(..) {
            // A file that cannot be deleted leaves less space, and the allocation then reports that.
            let removed = self.directory.remove(&segment.name);
            if removed.is_err() {
                break;
            }
        }
        drop(state);

        self.release_reserve();
        true
    }

    /// Releases the reserve and surplus segments if a snapshot of this size needs their space. Fails if that
    /// is not enough.
    pub(crate) fn make_space(&self, snapshot_bytes: u64) -> Result<(), Error> {
        // Each 512-byte sector of a snapshot file holds 504 bytes of data. The header takes one more sector.
        let needed_bytes = snapshot_bytes.div_ceil(504).saturating_add(1).saturating_mul(512);
        let io = |source| Error::io(self.directory.path(), source);
        let fits = || Ok(self.directory.free_bytes().map_err(io)? >= needed_bytes);
        if fits()? {
            return Ok(());
        }

        let has_released = self.release_reserve();
        if has_released && fits()? {
            Ok(())
        } else {
            Err(Error::DiskFull { file: self.directory.path().into() })
        }
    }

    /// Cancels the background allocation and waits for its end.
    pub(crate) fn close(&self) {
        let mut state = self.lock();
        state.is_closing = true;
        self.pace.on_awaited();
        while state.is_allocating {
            state = self.progress.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// The number of ready segments that are reserved for a checkpoint, which frees space on a full disk.
    /// While the segment size is still doubling, one segment is enough, because the next segment is longer
    /// than the whole log.
    fn reserved_segments(&self, state: &AllocationState) -> usize {
        let full_size_segments =
            state.ready.iter().filter(|segment| segment.bytes >= self.usual_segment_bytes);
        full_size_segments.count().min(self.checkpoint_segments).max(1)
    }

    /// Returns `true` if a segment is ready in addition to those reserved for a checkpoint.
    fn has_spare(&self, state: &AllocationState) -> bool {
        state.ready.len() > self.reserved_segments(state)
    }

    /// Returns `true` if the disk was full so recently that no allocation should be attempted yet.
    fn was_recently_full(&self, state: &AllocationState) -> bool {
        state.full_since.is_some_and(|since| self.directory.now() < since + RETRY_INTERVAL)
    }

    fn delete_obsolete(&self) {
        let obsolete = std::mem::take(&mut self.lock().obsolete);
        for name in obsolete {
            // Each deletion is synced separately, because one sync that frees all the files would hold up the
            // log. Errors are ignored: a file that remains is found when the log is next opened.
            let removed = self.directory.remove(&name);
            if removed.is_ok() {
                let _ = self.directory.sync();
            }
        }
    }

    /// Creates segments until a spare one is ready, and then the reserve file if it is missing. Stops at the
    /// first error.
    fn allocate_missing(&self) {
        // The loop creates at most the reserved segments, one spare, and a replacement for each segment that
        // the log takes meanwhile.
        while !self.has_spare(&self.lock()) {
            let allocated = self.allocate_segment(Purpose::Append, 0);
            if allocated.is_err() {
                return;
            }
        }

        let is_reserve_missing = self.lock().reserve == Reserve::Missing;
        if is_reserve_missing {
            // Rule disk.reserve.written: The blocks of the reserve are written, not only allocated.
            let created = self.create_file(names::RESERVE, self.reserve_bytes, Fill::Zeros);
            if created.is_ok() {
                self.lock().reserve = Reserve::Available;
            }
        }
    }

    /// Creates those segments of a new log that are not ready. Stops at the first error.
    fn allocate_initial(&self) {
        for bytes in self.initial_sizes() {
            if self.lock().has_ready(bytes) {
                continue;
            }

            let name = self.lock().next_name();
            let created = self.create_file(&name, bytes, Fill::Zeros);
            if created.is_err() {
                return;
            }
            self.lock().insert_by_size(ReadySegment { name, bytes });
        }
    }

    /// Creates a segment of `min_bytes` or more.
    fn allocate_segment(&self, purpose: Purpose, min_bytes: u64) -> io::Result<()> {
        let snapshot_bytes = match purpose {
            // Leaves space for the next snapshot, because the log cannot be truncated without a snapshot.
            Purpose::Append => self.snapshots.max_bytes(),
            Purpose::Checkpoint => 0,
        };
        let usable_bytes = self.directory.free_bytes()?.saturating_sub(snapshot_bytes);

        let mut state = self.lock();
        // On a small disk, a segment takes only a quarter of the free space, so that preallocation alone
        // never fills the disk.
        let bytes = state.next_bytes.min((usable_bytes / 4).max(self.first_segment_bytes).max(min_bytes));
        if bytes > usable_bytes {
            state.full_since = Some(self.directory.now());
            return Err(io::ErrorKind::StorageFull.into());
        }
        let name = state.next_name();
        let has_large_syncs = state.mean_sync_bytes >= self.large_sync_bytes;
        drop(state);

        let fill = if purpose == Purpose::Append && has_large_syncs { Fill::Allocation } else { Fill::Zeros };
        self.create_file(&name, bytes, fill)?;

        let mut state = self.lock();
        state.ready.push_back(ReadySegment { name, bytes });
        state.next_bytes = (2 * bytes).min(self.usual_segment_bytes);
        drop(state);
        self.progress.changed.notify_all();
        Ok(())
    }

    /// Creates a file that reads as zeros. Renames it to `name` after all its blocks are durable.
    fn create_file(&self, name: &str, bytes: u64, fill: Fill) -> io::Result<()> {
        let unfinished = names::unfinished("zeros", 0);
        let result =
            self.fill_file(&unfinished, bytes, fill).and_then(|()| self.directory.rename(&unfinished, name));
        if let Err(error) = &result {
            if is_full(error) {
                self.lock().full_since = Some(self.directory.now());
            }
            if is_out_of_descriptors(error) {
                self.lock().is_interrupted = true;
            }
            // If the removal fails, recovery deletes the file when the log is next opened.
            let _ = self.directory.remove(&unfinished);
        }
        result
    }

    /// Creates the file `name` with `bytes` durable zeros. Fails early if the log is closing, or if other
    /// files take the space.
    fn fill_file(&self, name: &str, bytes: u64, fill: Fill) -> io::Result<()> {
        // Checks the free space first. Writing a file that does not fit would fill the disk, and other writes
        // would fail until the file is deleted.
        let Some(surplus_bytes) = self.directory.free_bytes()?.checked_sub(bytes) else {
            return Err(io::ErrorKind::StorageFull.into());
        };
        let margin_bytes = bytes.min(surplus_bytes / 2);

        drop(self.directory.create(name)?);
        // Reopens the file for direct writes. The zeros are never read, so caching them would only cost time
        // and evict other pages.
        let file = self.directory.open_direct(name, Writes::Unsynced)?;

        if fill == Fill::Allocation {
            match file.allocate(bytes) {
                Ok(()) => return file.sync(),
                // A partial allocation may remain, and keeps the disk full until the file is deleted.
                Err(error) if is_full(&error) => return Err(error),
                // Writing the zeros either works, or reports what is wrong.
                Err(_) => {}
            }
        }

        self.pace.on_new_file();
        let mut buffer = vec![0; SYNC_INTERVAL_BYTES.min(bytes) as usize];
        let zeros = &*align(&mut buffer);
        for offset in (0..bytes).step_by(SYNC_INTERVAL_BYTES as usize) {
            if self.lock().is_closing {
                return Err(io::Error::other("the log is closing"));
            }
            // The log can wait for space, but a state on the same disk stops its node.
            // Rule disk.zeros.yield: Preallocation ends early if the disk fills up meanwhile.
            if offset > 0 && self.directory.free_bytes()? < bytes - offset + margin_bytes {
                return Err(io::ErrorKind::StorageFull.into());
            }

            let chunk = &zeros[..SYNC_INTERVAL_BYTES.min(bytes - offset) as usize];
            self.write_in_pieces(&*file, chunk, offset)?;
            file.sync()?;
        }
        Ok(())
    }

    /// Writes zeros at the [`Pace`] of the log, without a sync.
    fn write_in_pieces(&self, file: &dyn DataFile, mut zeros: &[u8], mut offset: u64) -> io::Result<()> {
        // Without threads, the log cannot sync before the file is complete.
        let idle_time = if self.directory.has_threads() { IDLE_TIME } else { Duration::ZERO };

        while !zeros.is_empty() {
            let piece_bytes = self.pace.next_piece_bytes(idle_time).min(zeros.len() as u64);
            let (piece, rest) = zeros.split_at(piece_bytes as usize);
            if piece_bytes.is_multiple_of(SECTOR_BYTES) {
                file.write_uncached(piece, offset)?;
            } else {
                file.write_at(piece, offset)?;
            }

            zeros = rest;
            offset += piece_bytes;
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, AllocationState> {
        self.progress.lock()
    }
}

/// Returns `true` if a further segment of `bytes` may be kept for reuse. One segment may have at most
/// `segment_bytes`, and all ready segments together `MAX_READY_SEGMENTS` times as much.
fn fits_among_ready(ready: &VecDeque<ReadySegment>, bytes: u64, segment_bytes: u64) -> bool {
    let ready_bytes: u64 = ready.iter().map(|segment| segment.bytes).sum();
    bytes <= segment_bytes && (ready_bytes + bytes).div_ceil(MAX_READY_SEGMENTS) <= segment_bytes
}

impl AllocationState {
    fn has_ready(&self, bytes: u64) -> bool {
        self.ready.iter().any(|segment| segment.bytes == bytes)
    }

    /// Adds a ready segment before all longer ones, which so remain for a checkpoint.
    fn insert_by_size(&mut self, segment: ReadySegment) {
        let position = self.ready.iter().take_while(|ready| ready.bytes <= segment.bytes).count();
        self.ready.insert(position, segment);
    }

    fn next_name(&mut self) -> String {
        let name = names::preallocated(self.next_number);
        self.next_number += 1;
        name
    }
}

impl AllocationProgress {
    fn finish(&self) {
        self.lock().is_allocating = false;
        self.changed.notify_all();
    }

    /// Locks the state, which is valid whenever the lock is free, even after a panic.
    fn lock(&self) -> MutexGuard<'_, AllocationState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
