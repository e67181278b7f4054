//! Backups: the state of all groups at one moment, as a series of blocks.
//!
//! The [first block](quorate_tokio::backup) is a [`BackupHeader`]. The state of each group follows, in the
//! order of the groups. A client gets the blocks one by one from `QUORATE.BACKUP`.
//!
//! All groups are copied at the same moment. So a transaction over several groups is in the backup either
//! completely, or as an undecided transaction, or not at all.

use futures_util::stream::{self, BoxStream, StreamExt};
use quorate::codec::{BufferFull, Sink};
use quorate::{FrozenSnapshot, NodeId, Position};
use quorate_frontend::{Backup, FrozenGroup};
use quorate_kv::VERSION;
use quorate_kv::keyspace::limits::STATE_BYTES;
use quorate_tokio::backup::{BLOCK_BYTES, BackupKey, BlockReader, LATEST_TIME, open_blocks};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read};
use tokio::sync::mpsc;

/// Version of the format.
const FORMAT: u32 = 2;
/// Maximum number of encoded blocks that wait for the client.
const QUEUED_BLOCKS: usize = 4;
/// Maximum size of the state of a group, with all its tables.
const MAX_STATE_BYTES: u64 = 4 * STATE_BYTES;

/// Description of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    /// Version of the format.
    pub format: u32,
    /// Latest version of the [commands](quorate_kv::VERSION) that may have contributed to the states.
    pub version: u8,
    /// Release of the node that made the backup.
    pub release: String,
    /// ID of the cluster, as 16 hexadecimal digits.
    pub cluster: String,
    /// Unix time in seconds.
    pub created: u64,
    /// All nodes that the cluster had.
    pub nodes: BTreeSet<NodeId>,
    /// The groups, in their order.
    pub groups: Vec<GroupHeader>,
}

/// Description of a group in a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupHeader {
    /// Last entry that the state includes.
    pub last: Position,
    /// Number of keys.
    pub keys: u64,
    /// Approximate size of the keys and values.
    pub bytes: u64,
}

/// Encodes a backup on another thread, as fast as the stream's blocks are consumed.
pub(crate) fn encode(
    Backup { cluster, created, nodes, groups }: Backup,
) -> BoxStream<'static, Result<Vec<u8>, BufferFull>> {
    let split = |FrozenGroup { last, stats, state }| {
        (GroupHeader { last, keys: stats.keys, bytes: stats.bytes }, state)
    };
    let (groups, states) = groups.into_iter().map(split).unzip();
    let release = env!("CARGO_PKG_VERSION").to_owned();
    let header = BackupHeader {
        format: FORMAT,
        version: VERSION,
        release,
        cluster,
        created: created.as_secs(),
        nodes,
        groups,
    };

    let (sender, mut blocks) = mpsc::channel(QUEUED_BLOCKS);
    // The task fails if the client has disconnected, and then nobody needs its result.
    tokio::task::spawn_blocking(move || send_blocks(&header, states, sender));

    stream::poll_fn(move |context| {
        blocks.poll_recv(context).map(|received| match received {
            Some(Some(block)) => Some(Ok(block)),
            // The end marker of a complete backup.
            Some(None) => None,
            // The task has ended without the marker, so the backup is incomplete.
            None => Some(Err(BufferFull)),
        })
    })
    .boxed()
}

/// Sends the header and the states. `None` follows the last block.
fn send_blocks(
    header: &BackupHeader,
    states: Vec<FrozenSnapshot>,
    blocks: mpsc::Sender<Option<Vec<u8>>>,
) -> Result<(), BufferFull> {
    let mut sink = BlockSink { blocks, block: serde_json::to_vec(header).map_err(|_| BufferFull)? };
    sink.flush()?;

    for state in states {
        state.write(&mut sink)?;
        if !sink.block.is_empty() {
            sink.flush()?;
        }
        // An empty block ends the state of a group.
        sink.flush()?;
    }

    sink.blocks.blocking_send(None).map_err(|_| BufferFull)
}

/// Cuts bytes into blocks of [`BLOCK_BYTES`], and sends each block when it is full.
struct BlockSink {
    blocks: mpsc::Sender<Option<Vec<u8>>>,
    block: Vec<u8>,
}

impl BlockSink {
    fn flush(&mut self) -> Result<(), BufferFull> {
        self.blocks.blocking_send(Some(std::mem::take(&mut self.block))).map_err(|_| BufferFull)
    }
}

impl Sink for BlockSink {
    fn put(&mut self, mut bytes: &[u8]) -> Result<(), BufferFull> {
        while !bytes.is_empty() {
            let (fitting, rest) = bytes.split_at(bytes.len().min(BLOCK_BYTES - self.block.len()));
            self.block.extend_from_slice(fitting);
            if self.block.len() == BLOCK_BYTES {
                self.flush()?;
            }
            bytes = rest;
        }
        Ok(())
    }
}

/// Reads a backup from a file, one group at a time.
#[derive(Debug)]
pub struct BackupReader<R> {
    header: BackupHeader,
    blocks: BlockReader<R>,
}

/// Reads the header of a backup from a file.
///
/// # Errors
/// The file is not a backup, was truncated or altered, or has another key.
pub fn open_backup<'f, F: Read + 'f>(
    file: F,
    key: Option<&BackupKey>,
) -> io::Result<BackupReader<impl Read + use<'f, F>>> {
    BackupReader::new(open_blocks(file, key)?)
}

impl<R: Read> BackupReader<R> {
    /// Reads the header.
    ///
    /// # Errors
    /// The file is not a backup, or has a version that this build does not read.
    pub fn new(mut blocks: BlockReader<R>) -> io::Result<Self> {
        let bytes = blocks.next_block()?;
        let not_a_backup = |_| io::Error::new(ErrorKind::InvalidData, "this is no backup of quorate");
        let header: serde_json::Value = serde_json::from_slice(&bytes).map_err(not_a_backup)?;

        // The versions are checked first, since another format may have other fields.
        if let (Some(format), Some(version)) = (header["format"].as_u64(), header["version"].as_u64())
            && (format != u64::from(FORMAT) || version > u64::from(VERSION))
        {
            let reason = format!(
                "the backup has format {format} and version {version} of the commands, and this build reads \
                 format {FORMAT} up to version {VERSION}; use the build that made it, of release {}",
                header["release"]
            );
            return Err(io::Error::new(ErrorKind::Unsupported, reason));
        }

        let header: BackupHeader = serde_json::from_value(header).map_err(not_a_backup)?;
        if header.groups.len() != 1 {
            return Err(io::Error::new(ErrorKind::InvalidData, "the number of groups is invalid"));
        }
        if header.created > LATEST_TIME {
            return Err(io::Error::new(ErrorKind::InvalidData, "the time is invalid"));
        }
        Ok(Self { header, blocks })
    }

    /// The description of the backup.
    pub const fn header(&self) -> &BackupHeader {
        &self.header
    }

    /// Reads the state of the next group.
    ///
    /// # Errors
    /// The file is truncated, damaged or unreadable, or all groups have been read.
    pub fn next_state(&mut self) -> io::Result<Vec<u8>> {
        let mut state = Vec::new();
        self.blocks.copy_state(MAX_STATE_BYTES, &mut state)?;
        Ok(state)
    }

    /// Checks that nothing follows the last group.
    ///
    /// # Errors
    /// Something follows, or the file is damaged.
    pub fn finish(self) -> io::Result<()> {
        self.blocks.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A state of one byte, repeated.
    struct State(u8, usize);

    impl quorate::Snapshot for State {
        fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
            sink.put(&vec![self.0; self.1])
        }
    }

    fn header(format: u32) -> BackupHeader {
        let group = GroupHeader { last: Position::default(), keys: 0, bytes: 0 };
        BackupHeader {
            format,
            version: VERSION,
            release: "0.1.0".to_owned(),
            cluster: "7".to_owned(),
            created: 0,
            nodes: BTreeSet::new(),
            groups: vec![group.clone(), group],
        }
    }

    /// A file with two groups.
    fn file(format: u32) -> Vec<u8> {
        let (sender, mut blocks) = mpsc::channel(10);
        let states: Vec<FrozenSnapshot> =
            vec![Box::new(State(1, BLOCK_BYTES + 9)), Box::new(State(2, BLOCK_BYTES))];
        send_blocks(&header(format), states, sender).expect("the channel is large enough");
        let mut file = Vec::new();
        while let Ok(Some(block)) = blocks.try_recv() {
            file.extend_from_slice(&(block.len() as u32).to_le_bytes());
            file.extend_from_slice(&block);
        }
        file
    }

    #[test]
    fn states_of_any_length_are_read_back() {
        let file = file(FORMAT);
        let mut backup = BackupReader::new(BlockReader::new(&*file)).expect("valid");
        assert_eq!(backup.header(), &header(FORMAT));
        assert_eq!(backup.next_state().expect("valid"), vec![1; BLOCK_BYTES + 9]);
        assert_eq!(backup.next_state().expect("valid"), vec![2; BLOCK_BYTES]);
        backup.finish().expect("nothing follows");
    }

    /// Reads a file to its end.
    fn check(file: &[u8]) -> io::Result<()> {
        let mut backup = BackupReader::new(BlockReader::new(file))?;
        for _ in 0..backup.header().groups.len() {
            backup.next_state()?;
        }
        backup.finish()
    }

    #[test]
    fn truncated_or_longer_file_is_an_error() {
        let mut file = file(FORMAT);
        check(&file).expect("valid");
        for length in [0, 3, 40, BLOCK_BYTES, file.len() - 1] {
            assert!(check(&file[..length]).is_err(), "{length} bytes");
        }
        file.push(0);
        assert!(check(&file).is_err());
    }

    fn read_header(header: &BackupHeader) -> io::Result<()> {
        let block = serde_json::to_vec(header).expect("a JSON form");
        BackupReader::new(BlockReader::new(&*[&(block.len() as u32).to_le_bytes()[..], &block].concat()))
            .map(drop)
    }

    #[test]
    fn damaged_header_is_an_error_or_another_header() {
        let good = file(FORMAT);
        for at in 0..good.len().min(400) {
            let mut bad = good.clone();
            bad[at] ^= 0x11;
            let _ = check(&bad);
        }
        for invalid in [
            BackupHeader { groups: Vec::new(), ..header(FORMAT) },
            BackupHeader { created: u64::MAX, ..header(FORMAT) },
        ] {
            assert!(read_header(&invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn backup_of_another_version_is_refused_with_its_release() {
        for other in [header(FORMAT + 1), BackupHeader { version: VERSION + 1, ..header(FORMAT) }] {
            let error = read_header(&other).expect_err("another version");
            assert_eq!(error.kind(), ErrorKind::Unsupported);
            assert!(error.to_string().contains("release \"0.1.0\""), "{error}");
        }
    }
}
