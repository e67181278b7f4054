//! Opens a data directory, and distinguishes an incomplete write from damage.
//!
//! A batch is written only after the previous one was synced. So an invalid batch must once have been durable
//! if a newer batch follows it, or if its number is not above the high-water mark. Such a batch is damaged.
//! Any other invalid batch is a write that a crash interrupted. It was never acknowledged, and is truncated.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use crate::batch::{Batch, RetentionStart};
use crate::direct::{Writes, align};
use crate::error::Error;
use crate::files::{DataFile, Directory};
use crate::format::{SEGMENT_HEADER_BYTES, SegmentHeader, split_base, split_record};
use crate::high_water_mark::HighWaterMark;
use crate::incoming::{IncomingSnapshots, PartialSnapshot};
use crate::log::RecordLog;
use crate::names::{self, FileName};
use crate::options::{Identity, Options, SnapshotId};
use crate::preallocation::{Preallocation, Purpose};
use crate::retention::Retention;
use crate::runs::Location;
use crate::sectors::Sectors;
use crate::segment::{BatchRead, Segment, create_segment};
use crate::snapshot;
use crate::snapshot_index::SnapshotIndex;

/// Result of opening a log. [`RecordLog::records`] reads the records.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovered {
    /// Number of records, counted for each group from its last checkpoint.
    pub records: u64,
    /// The snapshots, each with its number of durable bytes. The transfer of an incomplete snapshot can
    /// resume at that offset.
    pub snapshots: Vec<(SnapshotId, u64)>,
    /// Length of the incomplete batch that was truncated, if its header was written. The batch was never
    /// acknowledged.
    pub truncated_bytes: Option<u64>,
}

/// Files of the directory by kind.
#[derive(Default)]
struct DirectoryContents {
    segments: Vec<u64>,
    preallocated: Vec<u64>,
    snapshots: Vec<SnapshotId>,
    partials: Vec<SnapshotId>,
    has_high_water_mark: bool,
    has_reserve: bool,
}

/// The valid part of the log.
pub(crate) struct LogExtent {
    /// The oldest needed segment.
    pub(crate) base: u64,
    pub(crate) retention: Retention,
    pub(crate) tail: Segment,
    pub(crate) end: u64,
    next_batch: u64,
    truncated_bytes: Option<u64>,
    /// Offset of the last batch in the tail.
    last_batch_offset: Option<u64>,
}

/// The snapshots in a directory. `durable` lists all of them, and `partials` only the incomplete ones.
struct Snapshots {
    durable: DurableSnapshots,
    partials: Vec<PartialSnapshot>,
}

/// Snapshots, each with its number of durable bytes.
pub(crate) type DurableSnapshots = Vec<(SnapshotId, u64)>;

/// What [`read`] finds in a directory.
pub(crate) struct ReadOnlyLog {
    /// `None` if the directory has no log.
    pub(crate) log: Option<LogExtent>,
    pub(crate) snapshots: DurableSnapshots,
    /// The damage before which `log` ends, if any.
    pub(crate) damage: Option<Error>,
}

/// Opens the log in a directory for writing, or creates it.
pub(crate) fn open(
    directory: Arc<dyn Directory>,
    identity: Identity,
    options: Options,
) -> Result<(RecordLog, Recovered), Error> {
    let contents = read_contents(&*directory)?;
    let (high_water_mark, marked_batch) = open_high_water_mark(&*directory, identity, &contents)?;
    // Reads everything before it changes anything, so that a damaged directory is left as it is.
    let mut existing_log = find_log(&*directory, identity, &contents, marked_batch)?;
    let Snapshots { durable: snapshots, partials } = read_snapshots(&*directory, identity, &contents)?;

    if let Some(extent) = &mut existing_log {
        let name = names::segment(extent.tail.header.number);
        extent.tail.file =
            directory.open_direct(&name, Writes::Durable).map_err(|source| extent.tail.io(source))?;
        // The last batch records the oldest needed segment, so the batch must be durable before older
        // segments are deleted. If a power failure lost the batch, the remaining log could need the deleted
        // segments.
        if marked_batch.is_none_or(|batch| batch < extent.next_batch - 1) {
            sync_last_batch(extent).map_err(|source| extent.tail.io(source))?;
        }
    }
    remove_leftovers(&*directory, &contents, existing_log.as_ref(), &partials)?;

    let index = Arc::new(SnapshotIndex::default());
    for (id, _) in snapshots.iter().filter(|(id, bytes)| id.size == *bytes) {
        index.add(*id);
    }
    let preallocated = Preallocation::new(
        Arc::clone(&directory),
        Arc::clone(&index),
        &options,
        &contents.preallocated,
        contents.has_reserve,
    )?;

    let extent = match existing_log {
        Some(extent) => extent,
        None => begin_log(&*directory, identity, &preallocated)?,
    };
    let partials = resume_partial_snapshots(&*directory, identity, partials)?;
    directory.sync().map_err(|source| Error::io(directory.path(), source))?;
    high_water_mark.write(extent.next_batch - 1)?;
    preallocated.refill();

    let recovered = Recovered {
        records: extent.retention.retained_records(),
        snapshots,
        truncated_bytes: extent.truncated_bytes,
    };
    let incoming = IncomingSnapshots::new(Arc::clone(&directory), identity, Arc::clone(&index), partials);
    let LogExtent { base, retention, tail, end: tail_end, next_batch, .. } = extent;
    let log = RecordLog {
        identity,
        options,
        directory,
        preallocated,
        high_water_mark,
        base,
        retention,
        snapshots: index,
        tail,
        tail_end,
        next_batch,
        batch: Batch::new(options.max_batch_bytes()),
        incoming,
        obsolete_snapshots: BTreeSet::new(),
        located_at: None,
        frees_space: false,
        poisoned: false,
    };
    Ok((log, recovered))
}

/// Reads a log and the sizes of its snapshots, and changes nothing. A damaged log is read up to the damage.
pub(crate) fn read(directory: &dyn Directory, identity: Identity) -> Result<ReadOnlyLog, Error> {
    let contents = read_contents(directory)?;
    let marked_batch =
        if contents.has_high_water_mark { HighWaterMark::open(directory, identity)?.1 } else { None };

    let (log, damage) = match find_log(directory, identity, &contents, marked_batch) {
        Err(damage @ Error::Corrupt { .. }) => {
            // Segments after the damage do not continue the log. Try each segment as the last one, from the
            // newest to the oldest, until the log up to that segment is readable.
            let read_up_to = |last: &u64| read_log(directory, identity, *last, &contents.segments, None);
            let mut attempts = contents.segments.iter().rev().map(read_up_to);
            // The search also stops at a transient error, which is returned.
            match attempts.find(|read| read.as_ref().err().is_none_or(Error::is_transient)) {
                Some(intact) => (Some(intact?), Some(damage)),
                None => return Err(damage),
            }
        }
        found => (found?, None),
    };

    let snapshots = read_snapshots(directory, identity, &contents)?.durable;
    Ok(ReadOnlyLog { log, snapshots, damage })
}

fn read_contents(directory: &dyn Directory) -> Result<DirectoryContents, Error> {
    let mut contents = DirectoryContents::default();
    for name in directory.list().map_err(|source| Error::io(directory.path(), source))? {
        match FileName::parse(&name) {
            FileName::Segment(number) => contents.segments.push(number),
            FileName::Preallocated(number) => contents.preallocated.push(number),
            FileName::Snapshot(id) => contents.snapshots.push(id),
            FileName::PartialSnapshot(id) => contents.partials.push(id),
            FileName::HighWaterMark => contents.has_high_water_mark = true,
            FileName::Reserve => contents.has_reserve = true,
            FileName::Unfinished | FileName::Lock | FileName::Other => {}
        }
    }

    contents.segments.sort_unstable();
    contents.preallocated.sort_unstable();
    Ok(contents)
}

/// Reads the log, or returns `None` in a new directory. `marked_batch` is the high-water mark, if there is a
/// valid one.
fn find_log(
    directory: &dyn Directory,
    identity: Identity,
    contents: &DirectoryContents,
    marked_batch: Option<u64>,
) -> Result<Option<LogExtent>, Error> {
    match contents.segments.last() {
        Some(last) => {
            let last_durable = Some(marked_batch.unwrap_or(0));
            read_log(directory, identity, *last, &contents.segments, last_durable).map(Some)
        }
        None if marked_batch.is_some() => {
            Err(missing_file(directory, "the log is missing, but the high-water mark exists"))
        }
        None => Ok(None),
    }
}

fn open_high_water_mark(
    directory: &dyn Directory,
    identity: Identity,
    contents: &DirectoryContents,
) -> Result<(HighWaterMark, Option<u64>), Error> {
    if contents.has_high_water_mark {
        HighWaterMark::open(directory, identity)
    } else {
        Ok((HighWaterMark::create(directory, identity)?, None))
    }
}

/// Reads all needed segments up to the one with the number `last_segment`. Fails if a durable batch is
/// damaged. A batch was durable if a newer one follows, or if its number is at most `last_durable`. If
/// `last_durable` is `None`, the log may end with a damaged batch.
fn read_log(
    directory: &dyn Directory,
    identity: Identity,
    last_segment: u64,
    segments: &[u64],
    last_durable: Option<u64>,
) -> Result<LogExtent, Error> {
    let base = read_base(&Segment::open(directory, last_segment, identity)?, last_durable)?;
    if (base..=last_segment).any(|number| segments.binary_search(&number).is_err()) {
        return Err(missing_file(
            directory,
            "a segment between the oldest needed one and the newest is missing",
        ));
    }

    let mut body = Vec::new();
    let mut retention = Retention::default();
    // The next batch number and the base of the previous segment.
    let mut previous = None;
    for number in base..=last_segment {
        let tail = Segment::open(directory, number, identity)?;
        let SegmentHeader { first_batch, base: header_base, .. } = tail.header;
        if let Some((next_batch, previous_base)) = previous
            && (next_batch != first_batch || previous_base > header_base)
        {
            return Err(tail.corrupt(0, "the segment does not continue the previous one"));
        }

        let mut extent = LogExtent {
            base,
            retention,
            tail,
            end: SEGMENT_HEADER_BYTES,
            next_batch: first_batch,
            truncated_bytes: None,
            last_batch_offset: None,
        };
        let truncated_bytes = read_segment(&mut extent, &mut body)?;
        if number == last_segment {
            extent.truncated_bytes = truncated_bytes;
            return Ok(extent);
        }

        let next_segment_batch = first_batch_of(directory, number + 1, identity)?;
        check_log_end(&extent.tail, extent.end, extent.next_batch, Some(next_segment_batch), last_durable)?;
        retention = extent.retention;
        previous = Some((extent.next_batch, header_base));
    }
    Err(missing_file(directory, "the newest segment names a later one as the oldest"))
}

/// Returns the number of the oldest needed segment, as recorded by the last valid batch of the segment
/// `newest`. Fails if a durable batch of `newest` is damaged.
fn read_base(newest: &Segment, last_durable: Option<u64>) -> Result<u64, Error> {
    let SegmentHeader { mut base, first_batch: mut batch, .. } = newest.header;
    let mut position = SEGMENT_HEADER_BYTES;
    let mut body = Vec::new();
    while let BatchRead::Batch { end, base: batch_base } = newest.read_batch(position, batch, &mut body)? {
        base = batch_base;
        batch += 1;
        position = end;
    }

    // No segment follows the newest one.
    check_log_end(newest, position, batch, None, last_durable)?;
    Ok(base)
}

fn first_batch_of(directory: &dyn Directory, number: u64, identity: Identity) -> Result<u64, Error> {
    Ok(Segment::open(directory, number, identity)?.header.first_batch)
}

/// Reads all valid batches of a segment. Returns the length of a torn batch after them, if there is one.
fn read_segment(extent: &mut LogExtent, body: &mut Vec<u8>) -> Result<Option<u64>, Error> {
    loop {
        match extent.tail.read_batch(extent.end, extent.next_batch, body)? {
            BatchRead::Batch { end, .. } => {
                retain_records(extent, body);
                extent.last_batch_offset = Some(extent.end);
                extent.end = end;
                extent.next_batch += 1;
            }
            BatchRead::Torn { bytes } => return Ok(Some(bytes)),
            BatchRead::Missing => return Ok(None),
        }
    }
}

/// Replays the records of one batch into `extent.retention`, which tracks the records that each group needs.
fn retain_records(extent: &mut LogExtent, body: &[u8]) {
    let mut unread = split_base(body).map_or(body, |(_, unread)| unread);
    let mut retention_starts = Vec::new();
    let mut ordinal = 0;
    while let Some((record, after_record)) = split_record(unread) {
        let bytes = record.bytes.len() as u64;
        let needs_location = extent.retention.on_append(record.header, bytes);
        if needs_location {
            retention_starts.push(RetentionStart { header: record.header, ordinal, bytes });
        }
        unread = after_record;
        ordinal += 1;
    }

    let location =
        Location { segment: extent.tail.header.number, offset: extent.end, batch: extent.next_batch };
    extent.retention.on_write(&retention_starts, location);
    extent.retention.on_durable(&retention_starts, extent.next_batch);
}

/// Fails if the invalid batch at `end` was once durable, which makes it damaged rather than incomplete.
/// `next_segment_batch` is the first batch of the next segment, if there is one.
fn check_log_end(
    tail: &Segment,
    end: u64,
    next_batch: u64,
    next_segment_batch: Option<u64>,
    last_durable: Option<u64>,
) -> Result<(), Error> {
    match next_segment_batch {
        Some(first) if first == next_batch => return Ok(()),
        Some(_) => {
            return Err(tail.corrupt(end, "a batch is invalid, but the next segment continues after it"));
        }
        None => {}
    }

    let Some(last_durable) = last_durable else { return Ok(()) };
    if next_batch <= last_durable {
        return Err(
            tail.corrupt(end, "a batch is invalid, but the high-water mark shows that it was durable")
        );
    }
    // Every segment except segment 1 is created atomically with its first batch, so that batch was durable.
    if end == SEGMENT_HEADER_BYTES && tail.header.number > 1 {
        return Err(tail.corrupt(end, "the first batch of a segment is invalid, but it was durable"));
    }
    if tail.find_newer_batch(end, next_batch)?.is_some() {
        return Err(tail.corrupt(end, "a batch is invalid, but a newer one follows"));
    }
    Ok(())
}

/// Verifies the complete snapshots, and finds the durable end of the newest incomplete one of each group.
fn read_snapshots(
    directory: &dyn Directory,
    identity: Identity,
    contents: &DirectoryContents,
) -> Result<Snapshots, Error> {
    let mut found = Snapshots { durable: Vec::new(), partials: Vec::new() };
    for id in &contents.snapshots {
        let name = names::snapshot(*id);
        let resumed = resume(directory, &name, identity, *id)?;
        if resumed.as_ref().is_none_or(|(sectors, _)| sectors.bytes != id.size) {
            let offset = resumed.map_or(0, |(sectors, _)| sectors.bytes);
            let file = directory.path().join(name);
            let evidence = "a complete snapshot is invalid";
            return Err(Error::Corrupt { file, offset, evidence });
        }
        found.durable.push((*id, id.size));
    }

    let mut newest = BTreeMap::<u64, SnapshotId>::new();
    for id in &contents.partials {
        let newest_of_group = newest.entry(id.group).or_insert(*id);
        *newest_of_group = (*newest_of_group).max(*id);
    }

    for id in newest.into_values().filter(|id| !contents.snapshots.contains(id)) {
        // Skips a file without a valid header, because none of its chunks can have been acknowledged.
        let Some((sectors, file)) = resume(directory, &names::partial_snapshot(id), identity, id)? else {
            continue;
        };
        let durable_bytes = sectors.bytes;
        found.durable.push((id, durable_bytes));
        found.partials.push(PartialSnapshot { id, sectors, file: Some(file), durable_bytes, is_new: false });
    }
    Ok(found)
}

type Resumed = (Sectors, Arc<dyn DataFile>);

/// Opens a snapshot file and finds the end of its valid sectors. Returns `None` if the header is invalid.
fn resume(
    directory: &dyn Directory,
    name: &str,
    identity: Identity,
    id: SnapshotId,
) -> Result<Option<Resumed>, Error> {
    let path = directory.path().join(name);
    let io = |source| Error::io(&path, source);
    let file = directory.open(name).map_err(io)?;
    if snapshot::check_header(&path, &*file, identity, id)?.is_none() {
        return Ok(None);
    }

    let sectors = Sectors::resume(&*file, identity, id).map_err(io)?;
    Ok(Some((sectors, file)))
}

/// Makes the incomplete snapshots durable. Renames those that are in fact complete, and returns the others.
fn resume_partial_snapshots(
    directory: &dyn Directory,
    identity: Identity,
    partials: Vec<PartialSnapshot>,
) -> Result<Vec<PartialSnapshot>, Error> {
    let mut incomplete = Vec::new();
    for mut partial in partials {
        let id = partial.id;
        let name = names::partial_snapshot(id);
        let io = |source| Error::io(&directory.path().join(&name), source);
        if let Some(file) = partial.file.take() {
            partial.sectors.rewrite(&*file, identity, id).map_err(io)?;
        }
        if partial.durable_bytes < id.size {
            incomplete.push(partial);
        } else {
            directory.rename(&name, &names::snapshot(id)).map_err(io)?;
        }
    }
    Ok(incomplete)
}

/// Deletes files that a crash has left: unfinished ones, and those that a durable checkpoint has made
/// obsolete.
fn remove_leftovers(
    directory: &dyn Directory,
    contents: &DirectoryContents,
    log: Option<&LogExtent>,
    partials: &[PartialSnapshot],
) -> Result<(), Error> {
    let io = |source| Error::io(directory.path(), source);
    let base = log.map_or(0, |extent| extent.base);
    for number in contents.segments.iter().filter(|number| **number < base) {
        directory.remove(&names::segment(*number)).map_err(io)?;
    }
    for id in contents.partials.iter().filter(|id| partials.iter().all(|partial| partial.id != **id)) {
        directory.remove(&names::partial_snapshot(*id)).map_err(io)?;
    }
    for name in directory.list().map_err(io)? {
        if FileName::parse(&name) == FileName::Unfinished {
            directory.remove(&name).map_err(io)?;
        }
    }
    Ok(())
}

/// Creates the first segment of a new log.
fn begin_log(
    directory: &dyn Directory,
    identity: Identity,
    preallocated: &Arc<Preallocation>,
) -> Result<LogExtent, Error> {
    let file = preallocated.allocate(Purpose::Checkpoint, SEGMENT_HEADER_BYTES)?;
    let header = SegmentHeader { identity, number: 1, base: 1, first_batch: 1, salt: directory.random() };
    let tail = create_segment(directory, file, header, &[])?;

    Ok(LogExtent {
        base: 1,
        retention: Retention::default(),
        tail,
        end: SEGMENT_HEADER_BYTES,
        next_batch: 1,
        truncated_bytes: None,
        last_batch_offset: None,
    })
}

/// Makes the last batch durable.
///
/// The batch's original sync may have failed. The operating system then treats the pages as clean although
/// they are not on disk, and the batch must be written again. A batch that is already on the disk is left
/// alone: it may have been acknowledged, and a power failure during the rewrite could garble it.
fn sync_last_batch(extent: &LogExtent) -> io::Result<()> {
    let file = &extent.tail.file;
    file.sync()?;
    let Some(offset) = extent.last_batch_offset else { return Ok(()) };

    let mut cached = vec![0; (extent.end - offset) as usize];
    let mut on_disk = cached.clone();
    let cached = align(&mut cached);
    let on_disk = align(&mut on_disk);
    file.read_at(cached, offset)?;
    let on_disk_bytes = file.read_uncached(on_disk, offset)?;
    if on_disk_bytes == Some(cached.len()) && on_disk == cached {
        return Ok(());
    }

    file.write_durably(cached, offset)
}

fn missing_file(directory: &dyn Directory, evidence: &'static str) -> Error {
    Error::Corrupt { file: directory.path().into(), offset: 0, evidence }
}
