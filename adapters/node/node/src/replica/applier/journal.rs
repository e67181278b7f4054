//! The journal that a node stores beside the state of its application. It holds the cached replies to
//! commands that may be repeated, and the index at which each version became active.
//!
//! After a restart, the node rebuilds the journal for the entries that it replays. A state on disk skips the
//! entries that it has applied already, so its journal needs a file. The file is written before each commit,
//! and synced with the state. The reply to a command with a key is also synced before any commit that may
//! survive a power failure. `docs/internals/reference/storage-formats.md` describes the bytes.

mod small;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use quorate::{CommandIndex, Position, SnapshotId, codec};
use quorate_disk::Anchor;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::replica::types::parcel::Parcel;
use small::SmallReplies;

/// The first byte of a journal.
const FORMAT: u8 = 2;
/// A reply of up to this size is kept until the log forgets its command, which limits the number of replies.
const SMALL_BYTES: usize = 64;
/// The limit for the total size of the larger replies. Beyond the limit, the oldest of them are dropped.
const MAX_LARGE_BYTES: usize = 32 << 20;
/// No journal is longer, even with the largest table of keys.
const MAX_FILE_BYTES: u64 = 2 << 30;
/// The size of a reply besides its bytes, for the limits of the large replies and of the file.
const ROW_BYTES: usize = 64;
/// The file is rewritten once it exceeds twice the size of the live replies by this much.
const SLACK_BYTES: usize = 1 << 20;
/// A journal is read and written in pieces of about this size.
const PIECE_BYTES: usize = 64 << 10;
const HAS_SPACE: &str = "a vector is never full";

/// The encoded reply to a command, or the error that its callers get instead.
pub(crate) type CachedReply = Result<Parcel, Error>;

#[derive(Default)]
pub(crate) struct Journal {
    contents: Contents,
    /// The size of all replies, and of the large ones.
    size_bytes: usize,
    large_bytes: usize,
    file: Option<JournalFile>,
    /// The reply to a command with a key was added since the last sync.
    pub(super) has_unsynced_key: bool,
}

/// What a journal stores. Copies share the bytes of their replies.
#[derive(Clone, Default)]
pub(super) struct Contents {
    versions: BTreeMap<CommandIndex, u8>,
    small: SmallReplies,
    /// The replies with more than `SMALL_BYTES`.
    large: BTreeMap<CommandIndex, CachedReply>,
}

struct JournalFile {
    path: PathBuf,
    directory: Anchor,
    file: File,
    size_bytes: usize,
    /// The frames that the next flush appends.
    unwritten: Vec<u8>,
    is_synced: bool,
    /// The directory was synced after the file was renamed, so the rename is durable.
    is_name_synced: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Record {
    Reply(CommandIndex, CachedReply),
    Forgotten(CommandIndex),
    Version(CommandIndex, u8),
}

impl Journal {
    /// Reads the records for the entries up to `applied`. Stops at the first damaged record.
    pub(super) fn read(from: impl Read, applied: CommandIndex) -> io::Result<Self> {
        let mut from = from.take(MAX_FILE_BYTES);
        let mut bytes = Vec::new();
        from.by_ref().take(1).read_to_end(&mut bytes)?;
        if bytes.pop() != Some(FORMAT) {
            return Err(io::Error::other("the journal is damaged, or has another format"));
        }

        let mut journal = Self::default();
        while from.by_ref().take(PIECE_BYTES as u64).read_to_end(&mut bytes)? > 0 {
            let Some(used_bytes) = journal.add_frames(&bytes, applied) else { break };
            bytes.drain(..used_bytes);
        }
        // In a snapshot, the state follows the journal, even a damaged one.
        io::copy(&mut from, &mut io::sink())?;
        Ok(journal)
    }

    /// Adds the records of the whole frames in `bytes`, and returns their size. Returns `None` at damage.
    fn add_frames(&mut self, bytes: &[u8], applied: CommandIndex) -> Option<usize> {
        let mut unread = bytes;
        while let Ok((frame, checksum)) = codec::decode::<(&[u8], u64)>(&mut unread) {
            if checksum != checksum_of(frame) {
                return None;
            }
            let record = codec::decode_exact(frame).ok()?;
            let (Record::Reply(index, _) | Record::Forgotten(index) | Record::Version(index, _)) = record;
            if index <= applied {
                self.add(record);
            }
        }
        Some(bytes.len() - unread.len())
    }

    /// Atomically replaces the file at `path` by the whole journal. Later flushes append to the new file.
    pub(super) fn store(&mut self, path: &Path) -> io::Result<()> {
        let directory = match &self.file {
            Some(file) => file.directory.clone(),
            None => Anchor::new(path.parent().unwrap_or(path))?,
        };
        let temporary_path = path.with_extension("new");
        let mut file = File::create(&temporary_path)?;
        let size_bytes = self.contents.write(&mut file)? as usize;
        file.sync_all()?;
        fs::rename(temporary_path, path)?;

        self.file = Some(JournalFile {
            path: path.into(),
            directory,
            file,
            size_bytes,
            unwritten: Vec::new(),
            is_synced: true,
            is_name_synced: false,
        });
        self.sync()
    }

    pub(crate) fn reply(&self, index: CommandIndex) -> Option<CachedReply> {
        self.contents.large.get(&index).cloned().or_else(|| self.contents.small.get(index))
    }

    /// The version after the last entry.
    pub(crate) fn version(&self) -> u8 {
        self.contents.versions.last_key_value().map_or(1, |(_, version)| *version)
    }

    /// Applies a record in memory, queues it for the file, and evicts large replies beyond their limit.
    pub(super) fn add(&mut self, record: Record) {
        if let Some(file) = &mut self.file {
            put_frame(&record, &mut file.unwritten);
        }

        match record {
            Record::Reply(index, reply) => self.insert_reply(index, reply),
            Record::Forgotten(index) => self.remove_replies(&[index]),
            Record::Version(index, version) => {
                self.contents.versions.insert(index, version);
            }
        }

        while self.large_bytes > MAX_LARGE_BYTES
            && let Some(&oldest) = self.contents.large.keys().next()
        {
            self.remove_replies(&[oldest]);
        }
    }

    /// Drops the replies to commands that cannot be repeated any more.
    #[inline]
    pub(super) fn forget(&mut self, commands: &[CommandIndex]) {
        if commands.is_empty() {
            return;
        }
        if let Some(file) = &mut self.file {
            for index in commands {
                put_frame(&Record::Forgotten(*index), &mut file.unwritten);
            }
        }
        self.remove_replies(commands);
    }

    /// Writes the new records to the file, if there is one.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        let Some(file) = self.file.as_mut().filter(|file| !file.unwritten.is_empty()) else { return Ok(()) };
        let bytes = std::mem::take(&mut file.unwritten);
        file.size_bytes += bytes.len();
        file.is_synced = false;
        file.file.write_all(&bytes)?;
        if file.size_bytes <= 2 * self.size_bytes + SLACK_BYTES || file.directory.is_lost() {
            return Ok(());
        }

        // Most records in the file are obsolete, so it is rewritten. If the process is out of file
        // descriptors, or the directory is lost, a later flush tries again.
        let path = file.path.clone();
        let directory = file.directory.clone();
        match self.store(&path) {
            Err(error) if quorate_disk::is_out_of_descriptors(&error) || directory.is_lost() => Ok(()),
            stored => stored,
        }
    }

    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.flush()?;
        let Some(file) = &mut self.file else { return Ok(()) };
        if !file.is_synced {
            file.file.sync_data()?;
        }
        if !file.is_name_synced {
            file.directory.sync()?;
        }

        file.is_synced = true;
        file.is_name_synced = true;
        self.has_unsynced_key = false;
        Ok(())
    }

    /// The contents as they are now, for another thread.
    pub(super) fn freeze(&self) -> Contents {
        self.contents.clone()
    }

    fn insert_reply(&mut self, index: CommandIndex, reply: CachedReply) {
        // Only a journal that no node has written has its replies out of order.
        let is_in_order = self.contents.small.accepts(index);
        if !is_in_order || self.contents.large.contains_key(&index) {
            self.remove_replies(&[index]);
        }

        let row_bytes = size_of_row(&reply);
        self.size_bytes += row_bytes;
        if row_bytes <= ROW_BYTES + SMALL_BYTES && is_in_order {
            self.contents.small.push(index, &reply);
        } else {
            self.contents.large.insert(index, reply);
            self.large_bytes += row_bytes;
        }
    }

    fn remove_replies(&mut self, indexes: &[CommandIndex]) {
        for index in indexes {
            if let Some(reply) = self.contents.large.remove(index) {
                let row_bytes = size_of_row(&reply);
                self.size_bytes -= row_bytes;
                self.large_bytes -= row_bytes;
            }
        }

        for rising in indexes.chunk_by(|earlier, later| earlier < later) {
            let (count, reply_bytes) = self.contents.small.remove(rising);
            self.size_bytes -= count * ROW_BYTES + reply_bytes;
        }
    }
}

impl Contents {
    /// Writes a whole journal, and returns its size.
    pub(super) fn write(&self, to: &mut dyn Write) -> io::Result<u64> {
        let versions = self.versions.iter().map(|(index, version)| Record::Version(*index, *version));
        let replies = self.replies().map(|(index, reply)| Record::Reply(index, reply));

        let mut piece = vec![FORMAT];
        let mut written_bytes = 0;
        for record in versions.chain(replies) {
            put_frame(&record, &mut piece);
            if piece.len() >= PIECE_BYTES {
                to.write_all(&piece)?;
                written_bytes += piece.len();
                piece.clear();
            }
        }
        to.write_all(&piece)?;
        Ok((written_bytes + piece.len()) as u64)
    }

    /// The small and the large replies, in the order of their indexes.
    fn replies(&self) -> impl Iterator<Item = (CommandIndex, CachedReply)> {
        let mut small = self.small.iter().peekable();
        let mut large = self.large.iter().map(|(index, reply)| (*index, reply.clone())).peekable();
        std::iter::from_fn(move || {
            let next_large = large.peek().map(|(index, _)| *index);
            small.next_if(|(index, _)| next_large.is_none_or(|next| *index < next)).or_else(|| large.next())
        })
    }
}

/// Appends a record as a frame: its length, its bytes, and a checksum.
fn put_frame(record: &Record, bytes: &mut Vec<u8>) {
    let start = bytes.len();
    codec::encode(record, bytes).expect(HAS_SPACE);
    let len = bytes.len() - start;
    let checksum = checksum_of(&bytes[start..]);

    // The length is known only now, and has to move to the front.
    codec::encode(&len, bytes).expect(HAS_SPACE);
    bytes[start..].rotate_left(len);
    codec::encode(&checksum, bytes).expect(HAS_SPACE);
}

fn size_of_row(reply: &CachedReply) -> usize {
    ROW_BYTES + reply.as_ref().map_or_else(codec::encoded_bytes, |parcel| parcel.bytes.len())
}

fn checksum_of(frame: &[u8]) -> u64 {
    SnapshotId::of(Position::ORIGIN, frame).digest
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::types::parcel::Label;
    use crate::start::directory::JOURNAL_FILE;

    fn reply(index: u64, bytes: usize) -> Record {
        let label = Label { release: 2, fingerprint: 9 };
        Record::Reply(CommandIndex::new(index), Ok(Parcel { label, bytes: vec![7; bytes].into() }))
    }

    fn indexes(journal: &Journal) -> Vec<u64> {
        journal.contents.replies().map(|(index, _)| index.get()).collect()
    }

    fn encode(records: Vec<Record>) -> Vec<u8> {
        let mut bytes = Vec::new();
        for record in records {
            put_frame(&record, &mut bytes);
        }
        bytes
    }

    #[test]
    fn records_have_their_golden_bytes() {
        let bytes = encode(vec![reply(5, 1)]);
        assert_eq!(
            (&bytes[..8], codec::decode_exact(&bytes[8..])),
            (&[7, 0, 5, 0, 2, 9, 1, 7][..], Ok(checksum_of(&bytes[1..8])))
        );
        assert_eq!(encode(vec![Record::Forgotten(CommandIndex::new(5))])[..3], [2, 1, 5]);
        assert_eq!(encode(vec![Record::Version(CommandIndex::new(5), 3)])[..4], [3, 2, 5, 3]);
    }

    #[test]
    fn journal_ends_at_its_damage_and_at_its_state() {
        let bytes =
            encode(vec![reply(1, 3), reply(2, 3), Record::Version(CommandIndex::new(3), 2), reply(3, 3)]);
        let read = |bytes: &[u8], applied| {
            Journal::read([FORMAT].chain(bytes), CommandIndex::new(applied)).expect("it is in memory")
        };
        assert_eq!(
            [2, 3].map(|at| (indexes(&read(&bytes, at)), read(&bytes, at).version())),
            [(vec![1, 2], 1), (vec![1, 2, 3], 2)]
        );
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert!(
                [&bytes[..at], &damaged].iter().all(|bytes| [1, 2].starts_with(&indexes(&read(bytes, 3))))
            );
        }
    }

    #[test]
    fn journal_of_several_pieces_keeps_its_bytes() {
        let size = |index| if index == 2_000 { 3 * PIECE_BYTES } else { index as usize % 80 };
        let bytes = [vec![FORMAT], encode(Vec::from_iter((1..4_000).map(|index| reply(index, size(index)))))]
            .concat();
        let journal = Journal::read(&bytes[..], CommandIndex::new(4_000)).expect("it is in memory");

        let mut written = Vec::new();
        assert_eq!(journal.freeze().write(&mut written).ok(), Some(bytes.len() as u64));
        assert!(written == bytes);
    }

    #[test]
    fn later_reply_replaces_one_with_its_index() {
        let mut journal = Journal::default();
        for (index, size) in [(2, 100), (2, 1), (3, 1), (3, 2), (1, 3)] {
            journal.add(reply(index, size));
        }
        assert_eq!((indexes(&journal), journal.size_bytes), (vec![1, 2, 3], 3 * ROW_BYTES + 6));
    }

    #[test]
    fn replies_to_keys_take_half_the_memory_of_their_table_even_in_a_snapshot() {
        const KEYS: u64 = 20_000;
        let memory = allocation_counter::measure(|| {
            let mut journal = Journal::default();
            for index in 1..=KEYS {
                journal.add(reply(1_000 * index, 0));
            }
            journal.freeze().write(&mut io::sink()).expect("a sink takes all bytes");
        });
        let table_bytes = KEYS * quorate::exactly_once::KeyLimits::KEY_BYTES as u64;
        assert!(memory.bytes_max <= table_bytes / 2 + 3 * PIECE_BYTES as u64, "{memory:?}");
    }

    #[test]
    fn large_replies_displace_no_small_one() {
        let mut journal = Journal::default();
        journal.add(reply(1, SMALL_BYTES));
        for index in 2..=4 {
            journal.add(reply(index, MAX_LARGE_BYTES / 2));
        }
        assert_eq!(indexes(&journal), [1, 4]);
    }

    #[test]
    fn memory_and_file_are_bounded() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join(JOURNAL_FILE);
        let mut journal = Journal::default();
        journal.store(&path).expect("there is space");
        for index in 1..=9 {
            journal.add(reply(index, MAX_LARGE_BYTES / 3));
            journal.flush().expect("there is space");
        }
        assert!(fs::metadata(&path).expect("it exists").len() <= (2 * MAX_LARGE_BYTES + SLACK_BYTES) as u64);
        let read =
            Journal::read(File::open(path).expect("it exists"), CommandIndex::new(9)).expect("it is whole");
        assert_eq!((indexes(&journal), indexes(&read)), (vec![8, 9], vec![8, 9]));
    }
}
