//! The file in which a node keeps hashes of its latest results, so that its next start can check the replay.
//!
//! The file is local, and a node also runs without it. Hashes in the log would become a stored format, and a
//! wrong one would stop every node for ever. The file is overwritten in place and never synced: an earlier
//! content is still true, and a checksum reveals a torn one.

use std::fs::{self, File};
use std::io::{self, Seek, Write};
use std::path::Path;
use std::sync::Mutex;

use quorate::{ClusterId, CommandIndex, Index, NodeId, codec};
use quorate_disk::Anchor;
use serde::{Deserialize, Serialize};
use tracing::info;

use crate::start::directory::RESULTS_FILE;
use crate::sync::lock;

/// The first byte of the file. A file with another one is ignored.
const FORMAT: u8 = 1;

/// What the application of a node has computed from its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Results {
    pub(crate) state: Option<Mark>,
    /// The hash covers the replies after the log entry with this index.
    pub(crate) replies: Option<(Index, Mark)>,
}

/// A hash after an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    pub(crate) place: Place,
    /// The [scheme](Schemes) of the hash.
    pub(crate) scheme: u64,
    pub(crate) hash: u64,
}

/// The end of an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Place {
    pub(crate) index: CommandIndex,
    pub(crate) log_index: Index,
}

/// Name the ways in which a build hashes its state and its replies. Builds with other types, or of another
/// compiler, may hash equal values differently.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Schemes {
    pub(crate) state: u64,
    pub(crate) replies: u64,
}

impl Results {
    /// The results in a data directory, and their member. `None` if the file is missing or unusable.
    pub(crate) fn read(directory: &Path) -> Option<((ClusterId, NodeId), Self)> {
        let bytes = fs::read(directory.join(RESULTS_FILE)).ok()?;
        let (format, checksum, content): (u8, u32, &[u8]) = codec::decode(&mut &bytes[..]).ok()?;
        let is_intact = format == FORMAT && checksum == crc32fast::hash(content);
        is_intact.then(|| codec::decode_exact(content).ok())?
    }

    /// Keeps only the hashes that satisfy a condition.
    pub(crate) fn filter(self, is_kept: impl Fn(&Mark) -> bool) -> Self {
        Self { state: self.state.filter(&is_kept), replies: self.replies.filter(|(_, mark)| is_kept(mark)) }
    }

    /// The hashes that a build with these schemes can compute again.
    pub(crate) fn comparable(self, schemes: Schemes) -> Self {
        Self {
            state: self.state.filter(|mark| mark.scheme == schemes.state),
            replies: self.replies.filter(|(_, mark)| mark.scheme == schemes.replies),
        }
    }

    /// The end of the last entry that has a hash.
    pub(crate) fn last(&self) -> Option<Place> {
        let replies = self.replies.map(|(_, mark)| mark.place);
        self.state.map(|mark| mark.place).max(replies)
    }

    /// The item of `ACCEPTED_CHANGES` that lets a replay differ from these results, and from no later ones.
    pub(crate) fn acceptance(&self) -> String {
        let replies = self.replies.map(|(_, mark)| mark.hash);
        let hash = codec::digest(&(self.state.map(|mark| mark.hash), replies)) >> 32;
        format!("other results than {hash:08x}")
    }
}

/// Collects the results of a member on any thread, and writes them.
pub(crate) struct ResultsFile {
    directory: Anchor,
    member: (ClusterId, NodeId),
    schemes: Schemes,
    latest: Mutex<Results>,
    file: Mutex<Option<File>>,
}

impl ResultsFile {
    /// Continues the results that the file has.
    pub(crate) fn new(
        directory: Anchor,
        member: (ClusterId, NodeId),
        schemes: Schemes,
        stored: Results,
    ) -> Self {
        Self { directory, member, schemes, latest: Mutex::new(stored), file: Mutex::new(None) }
    }

    pub(crate) fn latest(&self) -> Results {
        *lock(&self.latest)
    }

    pub(crate) fn set_state(&self, place: Place, hash: Option<u64>) {
        lock(&self.latest).state = hash.map(|hash| Mark { place, scheme: self.schemes.state, hash });
    }

    pub(crate) fn set_replies(&self, since: Index, place: Place, hash: u64) {
        lock(&self.latest).replies = Some((since, Mark { place, scheme: self.schemes.replies, hash }));
    }

    /// Writes the latest results, which may block. After a failure, the next start checks fewer commands.
    pub(crate) fn write(&self) {
        // The path may lead to the directory of another node.
        if self.directory.is_lost() {
            return;
        }

        let path = self.directory.path().join(RESULTS_FILE);
        if let Err(error) = self.overwrite(&path) {
            info!("cannot write {}: {error}", path.display());
        }
    }

    fn overwrite(&self, path: &Path) -> io::Result<()> {
        let mut open = lock(&self.file);
        let file = match &mut *open {
            Some(file) => file,
            None => open.insert(File::options().write(true).create(true).truncate(false).open(path)?),
        };

        let (mut content, mut bytes) = (Vec::new(), Vec::new());
        codec::encode(&(self.member, self.latest()), &mut content).map_err(io::Error::other)?;
        codec::encode(&(FORMAT, crc32fast::hash(&content), &content), &mut bytes)
            .map_err(io::Error::other)?;
        file.rewind()?;
        file.write_all(&bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: (ClusterId, NodeId) = (ClusterId::new(7), NodeId::new(2));
    const PLACE: Place = Place { index: CommandIndex::new(9), log_index: Index::new(5) };

    fn written(directory: &Path) -> ResultsFile {
        let directory = Anchor::new(directory).expect("it exists");
        let file = ResultsFile::new(directory, MEMBER, Schemes { state: 3, replies: 4 }, Results::default());
        file.set_state(PLACE, Some(11));
        file.set_replies(Index::new(1), PLACE, 12);
        file.write();
        file
    }

    #[test]
    fn file_has_its_documented_bytes() {
        let directory = tempfile::tempdir().expect("a directory");
        written(directory.path());

        let bytes = fs::read(directory.path().join(RESULTS_FILE)).expect("it exists");
        let header = [1, 194, 132, 247, 172, 8, 13];
        assert_eq!(bytes, [&header[..], &[7, 2], &[1, 9, 5, 3, 11], &[1, 1, 9, 5, 4, 12]].concat());
    }

    #[test]
    fn shorter_results_replace_longer_ones() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = written(directory.path());

        file.set_state(PLACE, None);
        file.write();

        assert_eq!(Results::read(directory.path()), Some((MEMBER, file.latest())));
    }

    #[test]
    fn damaged_file_is_ignored() {
        let directory = tempfile::tempdir().expect("a directory");
        written(directory.path());
        let path = directory.path().join(RESULTS_FILE);
        let intact = fs::read(&path).expect("it exists");

        for offset in 0..intact.len() {
            let mut bytes = intact.clone();
            bytes[offset] ^= 1;
            fs::write(&path, bytes).expect("there is space");
            assert_eq!(Results::read(directory.path()), None, "byte {offset}");
        }
    }
}
