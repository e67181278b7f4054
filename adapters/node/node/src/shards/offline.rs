//! Checks and restores backups of all shards, and prepares recoveries, without the type of their state.
//!
//! Such a backup is a series of [backups of replicas](crate::replica::offline) in one file: first that of the
//! shard map, then that of each shard, in the order of their numbers. A *partial* backup lacks some shards.

mod recovery;

pub use crate::start::shard_names::{name_of, shard_of};
pub use recovery::{Loss, Recovery, Source};

use std::io::{self, Cursor, ErrorKind, Read};
use std::path::Path;
use std::time::Duration;

use quorate::placement::shards::{Assignment, MAX_SHARDS};
use quorate::{ClusterId, CommandIndex};

use super::layout::{self, Layout, replica_address};
use crate::backup::{BackupHeader, BlockReader, explain};
use crate::error::Error;
use crate::replica::{fill_empty_directory, offline};
use crate::start::shard_names::shard_name;

/// The part of a backup that holds one shard.
#[derive(Clone, Debug)]
pub struct BackedUpShard {
    /// The cluster of the shard, and the time of the copy.
    pub header: BackupHeader,
    /// The size of the state.
    pub state_bytes: u64,
}

/// Returns true if a directory of this application holds only one of the replicas of a host.
#[must_use]
pub fn is_part_of_host(application: &str, directory: &Path) -> bool {
    let is_assignment =
        name_of(application).is_some() && matches!(quorate_disk::owner(directory), Ok(Some(_)));
    is_assignment || shard_of(application).is_some()
}

/// Reads the blocks after the first header. Returns each shard, or `None` for one that the backup lacks.
///
/// # Errors
/// The backup is damaged.
pub fn check_backup(
    first: &BackupHeader,
    mut blocks: BlockReader<impl Read>,
) -> io::Result<Vec<Option<BackedUpShard>>> {
    let (assignment, _) = read_assignment(&mut blocks)?;

    let mut shards = vec![None; assignment.shards.len()];
    read_shards(first, &assignment, blocks, std::convert::identity, |number, header, blocks| {
        let state_bytes = offline::check_backup(&header, blocks)?;
        shards[number] = Some(BackedUpShard { header, state_bytes });
        Ok(())
    })?;
    Ok(shards)
}

/// Writes the host at `address` into an empty `directory`, with the only replica of each shard. `blocks`
/// are those after the first header of `file`, and `now` is the Unix time.
///
/// # Errors
/// The backup lacks a shard or is damaged, the clock is behind it, or the directory is not empty or cannot be
/// written. Nothing is left behind.
pub fn restore(
    file: &Path,
    first: &BackupHeader,
    mut blocks: BlockReader<impl Read>,
    address: &str,
    directory: &Path,
    now: Duration,
) -> Result<(), Error> {
    let explain = |error| explain(file, error);

    fill_empty_directory(directory, &first.application, |directory| {
        let (old, mut of_assignment) = read_assignment(&mut blocks).map_err(explain)?;
        let layout = Layout {
            name: name_of(&first.application).unwrap_or_default().into(),
            count: old.shards.len(),
            address: address.into(),
            directory: directory.into(),
            listed: Vec::new(),
        };

        read_shards(first, &old, blocks, explain, |number, header, blocks| {
            restore_shard(&layout, number, file, &header, blocks, now)
        })?;
        let mut clusters = Vec::new();
        for number in 0..layout.count {
            let missing =
                || explain(io::Error::other(format!("it lacks shard {number}; use another backup")));
            clusters.push(cluster_in(&layout.shard_directory(number))?.ok_or_else(missing)?);
        }

        let mut restored = old.restored(address, &clusters);
        let replace = |state: &mut Assignment| state.clone_from(&restored);
        let mut edited = offline::edit_backup(&mut of_assignment, replace).map_err(explain)?;
        offline::restore_part(file, first, &mut edited, address, &layout.assignment_directory(), now)?;

        // Several hosts may have been restored, so no shard runs before the shard map serves.
        restored.shards.clear();
        Ok(layout.store(first.cluster, CommandIndex::default(), restored)?)
    })
}

fn restore_shard(
    layout: &Layout,
    number: usize,
    file: &Path,
    header: &BackupHeader,
    blocks: &mut BlockReader<impl Read>,
    now: Duration,
) -> Result<(), Error> {
    let address = replica_address(&layout.address, number);
    offline::restore_part(file, header, blocks, &address, &layout.shard_directory(number), now)
}

/// The cluster of the replica in a directory.
fn cluster_in(directory: &Path) -> Result<Option<ClusterId>, Error> {
    Ok(layout::identity_in(directory)?.map(|identity| identity.cluster))
}

/// Reads the first part of a backup. Returns the shard map, and a copy of its blocks.
fn read_assignment(
    blocks: &mut BlockReader<impl Read>,
) -> io::Result<(Assignment, BlockReader<Cursor<Vec<u8>>>)> {
    let mut assignment = Assignment::default();
    let copy = offline::edit_backup(blocks, |stored| assignment.clone_from(stored))?;
    if !assignment.is_placed() || assignment.shards.len() > MAX_SHARDS {
        return Err(io::Error::other("its shard map is not valid"));
    }
    Ok((assignment, copy))
}

/// Lets `read` consume the blocks of each shard that a backup has, after the part of its `assignment`.
fn read_shards<R: Read, E>(
    first: &BackupHeader,
    assignment: &Assignment,
    mut blocks: BlockReader<R>,
    explain: impl Fn(io::Error) -> E,
    mut read: impl FnMut(usize, BackupHeader, &mut BlockReader<R>) -> Result<(), E>,
) -> Result<(), E> {
    let name = name_of(&first.application).unwrap_or_default();
    let mut unread = 0..assignment.shards.len();

    while !unread.is_empty() {
        let header = match blocks.read_header() {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(()),
            header => header.map_err(&explain)?,
        };

        let is_of_shard = |number: &usize| {
            let family = assignment.shards[*number].cluster.map(ClusterId::family);
            header.application == shard_name(name, *number, assignment.shards.len())
                && Some(header.cluster.family()) == family
        };
        let foreign = || explain(io::Error::other("it has a part that belongs to none of its shards"));
        let number = unread.find(is_of_shard).ok_or_else(foreign)?;
        read(number, header, &mut blocks)?;
    }
    blocks.finish().map_err(explain)
}
