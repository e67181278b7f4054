//! Checks and restores backups of all shards, without the type of their state.
//!
//! Such a backup is a series of [backups of replicas](crate::replica::offline) in one file: first that of the
//! assignment, then that of each shard, in the order of their numbers.

use std::io::{self, ErrorKind, Read};
use std::path::Path;

use quorate::cluster::IdentityFile;
use quorate::placement::shards::{Assignment, MAX_SHARDS};
use quorate::{ClusterId, CommandIndex};

use super::layout::{ENGINE, Layout, replica_address, shard_name};
use crate::backup::{BackupHeader, BlockReader, explain};
use crate::error::Error;
use crate::replica::fill_empty_directory;
use crate::replica::offline;
use crate::storage::read_identity;

/// The name of the application, if this is the first header of a backup of all shards.
#[must_use]
pub fn sharded_name(header: &BackupHeader) -> Option<&str> {
    header.application.strip_prefix(ENGINE)?.strip_prefix(": ")
}

/// Reads the blocks after the first header. Returns the header of each shard, with the size of its state in
/// bytes.
///
/// # Errors
/// The backup lacks a shard, or is damaged.
pub fn check_backup(
    first: &BackupHeader,
    mut blocks: BlockReader<impl Read>,
) -> io::Result<Vec<(BackupHeader, u64)>> {
    let mut assignment = Assignment::default();
    offline::edit_backup(&mut blocks, |stored| assignment.clone_from(stored))?;

    let mut shards = Vec::new();
    for number in 0..count_of(&assignment)? {
        let header = read_header(first, &assignment, number, &mut blocks)?;
        let state_bytes = offline::check_backup(&header, &mut blocks)?;
        shards.push((header, state_bytes));
    }

    blocks.finish()?;
    Ok(shards)
}

/// Writes the machine at `address` into an empty `directory`, with the only replica of each shard. `blocks`
/// are those after the first header of `file`.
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
) -> Result<(), Error> {
    let explain = |error| explain(file, error);

    fill_empty_directory(directory, &first.application, |directory| {
        let mut old = Assignment::default();
        let mut of_assignment =
            offline::edit_backup(&mut blocks, |stored| old.clone_from(stored)).map_err(explain)?;
        let count = count_of(&old).map_err(explain)?;
        let name = sharded_name(first).unwrap_or_default().into();
        let layout =
            Layout { name, count, address: address.into(), directory: directory.into(), listed: Vec::new() };

        let mut clusters = Vec::new();
        for number in 0..count {
            let header = read_header(first, &old, number, &mut blocks).map_err(explain)?;
            let directory = layout.shard_directory(number);
            offline::restore_part(file, &header, &mut blocks, &replica_address(address, number), &directory)?;
            clusters.push(cluster_in(&directory)?.ok_or("a restored shard has no identity")?);
        }

        let mut restored = old.restored(address, &clusters);
        let mut edited =
            offline::edit_backup(&mut of_assignment, |state: &mut Assignment| state.clone_from(&restored))
                .map_err(explain)?;
        offline::restore_part(file, first, &mut edited, address, &layout.assignment_directory())?;

        // Several machines may have been restored, so no shard runs before the assignment serves.
        restored.shards.clear();
        layout.store(first.cluster, CommandIndex::default(), restored)?;
        Ok(blocks.finish().map_err(explain)?)
    })
}

/// The cluster of the replica in a directory.
fn cluster_in(directory: &Path) -> Result<Option<ClusterId>, Error> {
    Ok(match read_identity(directory)? {
        Some(IdentityFile::Member(identity)) => Some(identity.cluster),
        Some(IdentityFile::Empty) | None => None,
    })
}

fn count_of(assignment: &Assignment) -> io::Result<usize> {
    if !assignment.is_placed() || assignment.shards.len() > MAX_SHARDS {
        return Err(io::Error::other("its assignment is not valid"));
    }
    Ok(assignment.shards.len())
}

/// Reads the next header, which has to be that of the shard with this number.
fn read_header(
    first: &BackupHeader,
    assignment: &Assignment,
    number: usize,
    blocks: &mut BlockReader<impl Read>,
) -> io::Result<BackupHeader> {
    let header = match blocks.next_block() {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => None,
        block => BackupHeader::decode(&block?).ok(),
    };

    let name = shard_name(sharded_name(first).unwrap_or_default(), number, assignment.shards.len());
    let family = assignment.shards[number].cluster.map(|cluster| cluster.family());
    let is_of_shard =
        |header: &BackupHeader| header.application == name && Some(header.cluster.family()) == family;
    header
        .filter(is_of_shard)
        .ok_or_else(|| io::Error::other(format!("it lacks shard {number}; use another backup")))
}
