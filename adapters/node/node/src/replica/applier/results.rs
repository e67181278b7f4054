//! The file in which a node keeps hashes of its latest results, so that its next start can check the replay.
//!
//! The file is local, and a node also runs without it. Hashes in the log would become a stored format, and a
//! wrong one would stop every node for ever. The file is overwritten in place and never synced: an earlier
//! content is still true, and a checksum reveals a torn one.

use std::fs::{self, File};
use std::io::{self, Seek, Write};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate::{ClusterId, CommandIndex, Index, Instant, NodeId, codec};
use quorate_disk::Anchor;
use serde::{Deserialize, Serialize};
use tracing::info;

use crate::replica::types::schema::Schemes;
use crate::start::directory::RESULTS_FILE;
use crate::sync::lock;

/// The first byte of the file. A file with another one is ignored.
const FORMAT: u8 = 1;
/// The number of hashes of the replies that are kept. With this many, the file still fits into one sector.
const MAX_REPLY_MARKS: usize = 8;
/// The shortest time between two writes of the results. A kill leaves the replies of this time unchecked.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// What the application of a node has computed from its log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Results {
    pub(crate) state: Option<Mark>,
    /// A running hash of the replies: at the latest entries from which a replay may start, and at the end.
    pub(crate) replies: Vec<Mark>,
    pub(crate) agreement: Agreement,
}

/// What the comparisons with the other replicas have shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Agreement {
    /// The last entry after which a quorum has had the same state.
    pub(crate) confirmed: Place,
    /// The snapshots that end before this entry are confirmed. An earlier value covers no later snapshot.
    pub(crate) snapshot_bound: Index,
    /// A voter has contradicted the state since, so the hashes may be wrong.
    pub(crate) is_doubted: bool,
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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Place {
    pub(crate) index: CommandIndex,
    pub(crate) log_index: Index,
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
    pub(crate) fn retain(&mut self, is_kept: impl Fn(&Mark) -> bool) {
        self.state.take_if(|mark| !is_kept(mark));
        self.replies.retain(is_kept);
    }

    /// The hashes that a build with these schemes can compute again.
    pub(crate) fn comparable(mut self, schemes: Schemes) -> Self {
        self.state.take_if(|mark| mark.scheme != schemes.state);
        self.replies.retain(|mark| mark.scheme == schemes.replies);
        self
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.state.is_none() && self.replies.is_empty()
    }

    /// The item of `ACCEPTED_CHANGES` that lets a replay differ from these results, and from no later ones.
    pub(crate) fn acceptance(&self) -> String {
        let replies = self.replies.last().map(|mark| mark.hash);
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
        lock(&self.latest).clone()
    }

    pub(crate) fn set_state(&self, place: Place, hash: Option<u64>) {
        lock(&self.latest).state = hash.map(|hash| Mark { place, scheme: self.schemes.state, hash });
    }

    /// Starts a new running hash of the replies, with the value 0.
    pub(crate) fn restart_replies(&self, place: Place) {
        lock(&self.latest).replies = vec![Mark { place, scheme: self.schemes.replies, hash: 0 }];
    }

    /// Sets the running hash at the end. The previous end stays if a replay may start there.
    pub(crate) fn set_replies(&self, place: Place, hash: u64, keeps_previous: bool) {
        let marks = &mut lock(&self.latest).replies;
        marks.pop_if(|previous| !keeps_previous || previous.place.index == place.index);
        if marks.len() == MAX_REPLY_MARKS {
            marks.remove(0);
        }
        marks.push(Mark { place, scheme: self.schemes.replies, hash });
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

/// Schedules the writes of the results of this run.
#[derive(Default)]
pub(crate) struct ResultWrites {
    file: Option<Arc<ResultsFile>>,
    has_changed: bool,
    paused_until: Instant,
}

impl ResultWrites {
    pub(super) fn new(file: Arc<ResultsFile>) -> Self {
        Self { file: Some(file), ..Self::default() }
    }

    pub(crate) const fn on_change(&mut self) {
        self.has_changed = true;
    }

    pub(super) fn set_agreement(&mut self, agreement: Agreement) {
        if let Some(file) = &self.file {
            lock(&file.latest).agreement = agreement;
            self.has_changed = true;
        }
    }

    /// Returns the file, if a write is due.
    pub(crate) fn poll(&mut self, now: Instant) -> Option<Arc<ResultsFile>> {
        self.deadline().filter(|due| *due <= now)?;
        self.has_changed = false;
        self.paused_until = now.after(WRITE_INTERVAL);
        self.file.clone()
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.has_changed.then_some(self.paused_until)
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
        file.restart_replies(Place::default());
        file.set_replies(PLACE, 12, true);
        lock(&file.latest).agreement =
            Agreement { confirmed: PLACE, snapshot_bound: Index::new(3), is_doubted: true };
        file.write();
        file
    }

    #[test]
    fn file_has_its_documented_bytes() {
        let directory = tempfile::tempdir().expect("a directory");
        written(directory.path());

        let bytes = fs::read(directory.path().join(RESULTS_FILE)).expect("it exists");
        let header = [1, 207, 203, 215, 236, 6, 20];
        assert_eq!(
            bytes,
            [&header[..], &[7, 2], &[1, 9, 5, 3, 11], &[2, 0, 0, 4, 0, 9, 5, 4, 12], &[9, 5, 3, 1]].concat()
        );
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
