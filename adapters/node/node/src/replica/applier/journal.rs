//! The journal that a node stores beside the state of its application. It holds the cached replies to
//! commands that may be repeated, and the index at which each version became active.
//!
//! After a restart, the node rebuilds the journal for the entries that it replays. A state on disk skips the
//! entries that it has applied already, so its journal needs a file. The file is written before each commit,
//! and synced with the state. The reply to a command with a key is also synced before any commit that may
//! survive a power failure. `docs/internals/reference/storage-formats.md` describes the bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use quorate::{CommandIndex, Position, SnapshotId, codec};
use quorate_disk::Anchor;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::replica::types::parcel::Parcel;

/// The first byte of a journal.
const FORMAT: u8 = 2;
/// A reply of up to this size is kept until the log forgets its command, which limits the number of replies.
const SMALL_BYTES: usize = 64;
/// The limit for the total size of the larger replies. Beyond the limit, the oldest of them are dropped.
const MAX_LARGE_BYTES: usize = 32 << 20;
/// No journal is longer, even with the largest table of keys.
const MAX_FILE_BYTES: u64 = 2 << 30;
/// The memory that a reply takes besides its bytes.
const ROW_BYTES: usize = 64;
/// The file is rewritten once it exceeds twice the size of the live replies by this much.
const SLACK_BYTES: usize = 1 << 20;

/// The encoded reply to a command, or the error that its callers get instead.
pub(crate) type CachedReply = Result<Parcel, Error>;

#[derive(Default)]
pub(crate) struct Journal {
    replies: BTreeMap<CommandIndex, CachedReply>,
    size_bytes: usize,
    /// The replies with more than `SMALL_BYTES`, and their part of `size_bytes`.
    large: BTreeSet<CommandIndex>,
    large_bytes: usize,
    versions: BTreeMap<CommandIndex, u8>,
    file: Option<JournalFile>,
    /// The reply to a command with a key was added since the last sync.
    pub(super) has_unsynced_key: bool,
}

struct JournalFile {
    path: PathBuf,
    directory: Anchor,
    file: File,
    size_bytes: usize,
    unwritten: Vec<Record>,
    is_synced: bool,
    /// The directory was synced after the file was renamed, so the rename is durable.
    is_name_synced: bool,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Record {
    Reply(CommandIndex, CachedReply),
    Forgotten(CommandIndex),
    Version(CommandIndex, u8),
}

impl Journal {
    /// Reads the records for the entries up to `applied`. Stops at the first damaged record.
    pub(super) fn read(from: impl Read, applied: CommandIndex) -> io::Result<Self> {
        let mut bytes = Vec::new();
        from.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
        let mut unread = bytes
            .strip_prefix(&[FORMAT])
            .ok_or_else(|| io::Error::other("the journal is damaged, or has another format"))?;

        let mut journal = Self::default();
        while let Ok((frame, checksum)) = codec::decode::<(&[u8], u64)>(&mut unread)
            && checksum == checksum_of(frame)
            && let Ok(record) = codec::decode_exact(frame)
        {
            let (Record::Reply(index, _) | Record::Forgotten(index) | Record::Version(index, _)) = record;
            if index <= applied {
                journal.add(record);
            }
        }
        Ok(journal)
    }

    /// Atomically replaces the file at `path` by the whole journal. Later flushes append to the new file.
    pub(super) fn store(&mut self, path: &Path) -> io::Result<()> {
        let directory = match &self.file {
            Some(file) => file.directory.clone(),
            None => Anchor::new(path.parent().unwrap_or(path))?,
        };
        let encode_journal = self.freeze();
        let bytes = encode_journal();
        let temporary_path = path.with_extension("new");
        let mut file = File::create(&temporary_path)?;
        file.write_all(&bytes)?;
        file.sync_all()?;
        fs::rename(temporary_path, path)?;

        self.file = Some(JournalFile {
            path: path.into(),
            directory,
            file,
            size_bytes: bytes.len(),
            unwritten: Vec::new(),
            is_synced: true,
            is_name_synced: false,
        });
        self.sync()
    }

    pub(crate) fn reply(&self, index: CommandIndex) -> Option<&CachedReply> {
        self.replies.get(&index)
    }

    /// The version after the last entry.
    pub(crate) fn version(&self) -> u8 {
        self.versions.last_key_value().map_or(1, |(_, version)| *version)
    }

    /// Applies a record in memory, queues it for the file, and evicts large replies beyond their limit.
    pub(super) fn add(&mut self, record: Record) {
        if let Some(file) = &mut self.file {
            file.unwritten.push(record.clone());
        }

        match record {
            Record::Reply(index, reply) => self.insert_reply(index, reply),
            Record::Forgotten(index) => self.remove_reply(index),
            Record::Version(index, version) => {
                self.versions.insert(index, version);
            }
        }

        while self.large_bytes > MAX_LARGE_BYTES
            && let Some(&oldest) = self.large.first()
        {
            self.remove_reply(oldest);
        }
    }

    /// Drops the replies to commands that cannot be repeated any more.
    #[inline]
    pub(super) fn forget(&mut self, commands: &[CommandIndex]) {
        for index in commands {
            self.add(Record::Forgotten(*index));
        }
    }

    /// Writes the new records to the file, if there is one.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        let Some(file) = self.file.as_mut().filter(|file| !file.unwritten.is_empty()) else { return Ok(()) };
        let bytes = encode(std::mem::take(&mut file.unwritten));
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

    /// Returns a function that encodes the journal as it is now.
    pub(super) fn freeze(&self) -> impl FnOnce() -> Vec<u8> + use<> {
        let versions = self.versions.iter().map(|(index, version)| Record::Version(*index, *version));
        let replies = self.replies.iter().map(|(index, reply)| Record::Reply(*index, reply.clone()));
        let records = Vec::from_iter(versions.chain(replies));
        || [vec![FORMAT], encode(records)].concat()
    }

    fn insert_reply(&mut self, index: CommandIndex, reply: CachedReply) {
        let row_bytes = size_of_row(&reply);
        if let Some(replaced) = self.replies.insert(index, reply) {
            self.on_removed(index, &replaced);
        }

        self.size_bytes += row_bytes;
        if row_bytes > ROW_BYTES + SMALL_BYTES {
            self.large.insert(index);
            self.large_bytes += row_bytes;
        }
    }

    fn remove_reply(&mut self, index: CommandIndex) {
        if let Some(reply) = self.replies.remove(&index) {
            self.on_removed(index, &reply);
        }
    }

    fn on_removed(&mut self, index: CommandIndex, reply: &CachedReply) {
        let row_bytes = size_of_row(reply);
        self.size_bytes -= row_bytes;
        if row_bytes > ROW_BYTES + SMALL_BYTES {
            self.large.remove(&index);
            self.large_bytes -= row_bytes;
        }
    }
}

/// Encodes each record as a frame: its length, its bytes, and a checksum.
fn encode(records: Vec<Record>) -> Vec<u8> {
    const HAS_SPACE: &str = "a vector is never full";

    let mut bytes = Vec::new();
    let mut frame = Vec::new();
    for record in records {
        frame.clear();
        codec::encode(&record, &mut frame).expect(HAS_SPACE);

        codec::encode(&frame.len(), &mut bytes).expect(HAS_SPACE);
        bytes.extend(&frame);
        codec::encode(&checksum_of(&frame), &mut bytes).expect(HAS_SPACE);
    }
    bytes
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
        journal.replies.keys().map(|index| index.get()).collect()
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
