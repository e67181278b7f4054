//! The names, ports and files of a host.
//!
//! ```text
//!  application          the name, which keeps other programs out of the directory
//!  host.json            the address of the host, and its latest copy of the shard map
//!  assignment/          the replica of the shard map
//!  shard-7/             the replica of shard 7
//!  shard-7/replaces     the cluster that this replica was prepared to replace, if any
//!  shard-7.deleted/     a former replica whose deletion was interrupted
//!  replaced-shard-7.1/  a replica of another cluster than the shard's, which only an operator deletes
//! ```

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use quorate::cluster::{Identity, IdentityFile};
use quorate::placement::shards::Assignment;
use quorate::{ClusterId, CommandIndex, NodeId};
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::replica::offline;
use crate::start::shard_names::ENGINE;
use crate::storage::read_identity;

const HOST_FILE: &str = "host.json";
const REPLACES_FILE: &str = "replaces";
const FORMAT: u32 = 2;
pub(super) const ASSIGNMENT_DIRECTORY: &str = "assignment";

#[derive(Clone, Debug)]
pub(super) struct Layout {
    pub(super) name: String,
    pub(super) count: usize,
    pub(super) address: String,
    pub(super) directory: PathBuf,
    /// The hosts from `Builder::cluster`.
    pub(super) listed: Vec<String>,
}

/// The content of [`HOST_FILE`].
#[derive(Serialize, Deserialize)]
struct HostFile {
    format: u32,
    /// The CRC-32 of `stored` as JSON.
    checksum: u32,
    stored: Stored,
}

/// A host's copy of the shard map. A restarted replica applies nothing until it has a leader, so without
/// this copy no shard could be found while the map lacks its majority.
#[derive(Serialize, Deserialize)]
pub(super) struct Stored {
    pub(super) address: String,
    /// The cluster of the shard map, and the index at which the map was read.
    pub(super) cluster: ClusterId,
    pub(super) index: CommandIndex,
    pub(super) assignment: Assignment,
}

impl Stored {
    /// Reads the copy in the directory of a host, if there is one.
    pub(super) fn read(directory: &Path) -> Result<Option<Self>, Error> {
        let path = directory.join(HOST_FILE);
        let Some(bytes) = read_if_present(&path)? else { return Ok(None) };

        match serde_json::from_slice::<HostFile>(&bytes) {
            Ok(file) if file.format == FORMAT && file.stored.checksum().ok() == Some(file.checksum) => {
                Ok(Some(file.stored))
            }
            Ok(_) | Err(_) => Err(Error::setup(format!(
                "{} is damaged, or belongs to another release: delete it, and the host writes it again",
                path.display()
            ))),
        }
    }

    fn checksum(&self) -> serde_json::Result<u32> {
        Ok(crc32fast::hash(&serde_json::to_vec(self)?))
    }
}

impl Layout {
    pub(super) fn assignment_directory(&self) -> PathBuf {
        self.directory.join(ASSIGNMENT_DIRECTORY)
    }

    pub(super) fn shard_directory(&self, shard: usize) -> PathBuf {
        self.directory.join(shard_directory_name(shard))
    }

    /// Reads the stored shard map, and checks that it belongs to this host.
    pub(super) fn load(&self) -> Result<Option<Stored>, Error> {
        let Some(stored) = Stored::read(&self.directory)? else { return Ok(None) };
        if stored.address != self.address {
            return Err(Error::setup(format!(
                "{} belongs to the host {}, and a host cannot change its address: use that address, or \
                 an empty directory",
                self.directory.display(),
                stored.address
            )));
        }
        self.check_count(&stored.assignment)?;
        Ok(Some(stored))
    }

    pub(super) fn store(
        &self,
        cluster: ClusterId,
        index: CommandIndex,
        assignment: Assignment,
    ) -> io::Result<()> {
        let stored = Stored { address: self.address.clone(), cluster, index, assignment };
        let file = HostFile { format: FORMAT, checksum: stored.checksum()?, stored };
        quorate_disk::replace_file(&self.directory, HOST_FILE, &serde_json::to_vec(&file)?)
    }

    pub(super) fn check_count(&self, assignment: &Assignment) -> Result<(), Error> {
        assignment.check_count(self.count).map_err(Error::setup_from)
    }
}

/// Refuses the directory of a host that has belonged to a cluster.
pub(super) fn check_unused(directory: &Path) -> Result<(), Error> {
    let has_shards = quorate_disk::exists(&directory.join(HOST_FILE)).map_err(Error::setup_from)?;
    let assignment = directory.join(ASSIGNMENT_DIRECTORY);
    offline::check_no_recovery(&assignment)?;
    if has_shards || identity_in(&assignment)?.is_some() {
        let directory = directory.display();
        return Err(Error::setup(format!("{directory} has the data of a host: start it without `init`")));
    }
    Ok(())
}

/// The identity of the replica in a directory, if that is a member of a cluster. The log prevails over the
/// identity file, which has no checksum.
pub(super) fn identity_in(directory: &Path) -> Result<Option<Identity>, Error> {
    let of_file = read_identity(directory)?.and_then(member_in);
    if !quorate_disk::exists(directory).map_err(Error::setup_from)? {
        return Ok(None);
    }

    let owner = match quorate_disk::owner(directory) {
        Ok(Some(owner)) => owner,
        Err(error @ quorate_disk::Error::Io { .. }) => return Err(Error::setup_from(error)),
        Ok(None) | Err(_) => return Ok(of_file),
    };
    let cluster = ClusterId::new(owner.cluster);
    let id = NodeId::new(owner.node);
    let agreeing = of_file.filter(|identity| identity.cluster == cluster && identity.id == id);
    Ok(agreeing.or_else(|| Some(Identity::first(cluster, id, &BTreeMap::new(), 0))))
}

pub(super) fn member_in(file: IdentityFile) -> Option<Identity> {
    match file {
        IdentityFile::Member(identity) => Some(identity),
        IdentityFile::Empty => None,
    }
}

pub(super) fn shard_directory_name(shard: usize) -> String {
    format!("shard-{shard}")
}

pub(super) fn assignment_name(name: &str) -> String {
    format!("{ENGINE}: {name}")
}

/// The address of a host's replica of a shard.
pub(super) fn replica_address(host: &str, shard: usize) -> String {
    let (name, port) = split(host);
    format!("{name}:{}", port + 1 + shard)
}

/// The inverse of [`replica_address`].
pub(super) fn host_address(replica: &str, shard: usize) -> String {
    let (name, port) = split(replica);
    format!("{name}:{}", port.saturating_sub(1 + shard))
}

/// The host name and the port. The port is zero if the address has none.
pub(super) fn split(address: &str) -> (&str, usize) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    (host, port.parse::<u16>().unwrap_or_default().into())
}

/// The cluster that the replica in a directory was prepared to replace. A damaged file names the cluster
/// zero, which is as unknown as that of a flipped digit.
pub(super) fn read_replaces(directory: &Path) -> Result<Option<ClusterId>, Error> {
    let bytes = read_if_present(&directory.join(REPLACES_FILE))?;
    Ok(bytes.map(|bytes| serde_json::from_slice(&bytes).unwrap_or_default()))
}

pub(super) fn write_replaces(directory: &Path, cluster: ClusterId) -> Result<(), Error> {
    quorate_disk::replace_file(directory, REPLACES_FILE, cluster.get().to_string().as_bytes())
        .map_err(|error| Error::setup_from(error).context(format!("cannot write in {}", directory.display())))
}

fn read_if_present(path: &Path) -> Result<Option<Vec<u8>>, Error> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::setup_from(error).context(format!("cannot read {}", path.display()))),
    }
}

/// Renames the directory of a shard's replica, and returns its new path.
pub(super) fn set_aside(directory: &Path, shard: usize) -> io::Result<PathBuf> {
    let name = |number: u32| format!("replaced-{}.{number}", shard_directory_name(shard));
    let unused =
        (1..u32::MAX).map(|number| directory.with_file_name(name(number))).find(|path| !path.exists());
    let path = unused.ok_or(io::ErrorKind::AlreadyExists)?;

    fs::rename(directory, &path)?;
    quorate_disk::sync_directory(directory.parent().unwrap_or(directory))?;
    Ok(path)
}

/// Deletes the directory of a replica. It is renamed first, so that no replica starts from a part of it.
pub(super) fn delete(directory: &Path) -> io::Result<()> {
    finish_deletion(directory)?;
    if !directory.try_exists()? {
        return Ok(());
    }

    fs::rename(directory, directory.with_extension("deleted"))?;
    quorate_disk::sync_directory(directory.parent().unwrap_or(directory))?;
    finish_deletion(directory)
}

pub(super) fn finish_deletion(directory: &Path) -> io::Result<()> {
    match fs::remove_dir_all(directory.with_extension("deleted")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// The size of the files below a directory, without those that vanish meanwhile.
pub(super) fn size_bytes(directory: &Path) -> u64 {
    let size_of = |entry: fs::DirEntry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() { size_bytes(&entry.path()) } else { metadata.len() })
    };
    fs::read_dir(directory).into_iter().flatten().flatten().filter_map(size_of).sum()
}

#[cfg(test)]
mod tests {
    use quorate::placement::shards::Shard;

    use super::*;
    use crate::storage::{DiskStorage, IDENTITY_FILE, Storage};

    #[test]
    fn log_prevails_over_a_damaged_identity_file() {
        let root = tempfile::tempdir().expect("a directory");
        let id = NodeId::new(5);
        let identity = Identity::first(ClusterId::new(7), id, &[(id, "a:1".into())].into(), 1);
        let mut storage = DiskStorage::open_managed(root.path(), Default::default()).expect("it is empty");
        storage.init(identity.clone()).expect("there is space");
        drop(storage);
        assert_eq!(identity_in(root.path()), Ok(Some(identity)));

        let path = root.path().join(IDENTITY_FILE);
        let intact = fs::read_to_string(&path).expect("it was written");
        for damaged in [intact.replace('5', "4"), intact.replace('{', "z")] {
            fs::write(&path, damaged).expect("there is space");
            assert_eq!(identity_in(root.path()).map(|identity| Some(identity?.id)), Ok(Some(id)));
        }
    }

    #[test]
    fn no_flipped_bit_changes_the_stored_assignment() {
        let root = tempfile::tempdir().expect("a directory");
        let directory = root.path().to_owned();
        let layout =
            Layout { name: "Sum".into(), count: 1, address: "a:1".into(), directory, listed: Vec::new() };
        let mut assignment = Assignment::default();
        assignment.shards.push(Shard::default());
        let assignment = assignment.restored("a:1", &[ClusterId::new(8)]);
        layout.store(ClusterId::new(7), CommandIndex::new(9), assignment.clone()).expect("there is space");

        let path = root.path().join(HOST_FILE);
        let intact = fs::read(&path).expect("it was written");
        for bit in 0..8 * intact.len() {
            let mut damaged = intact.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, damaged).expect("there is space");

            match layout.load() {
                Ok(stored) => assert_eq!(stored.expect("it exists").assignment, assignment),
                Err(error) => assert!(error.to_string().contains("host.json is damaged"), "{error}"),
            }
        }
    }
}
