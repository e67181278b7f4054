//! Checks and restores backups of all shards, without the type of their state.
//!
//! Such a backup is a series of [backups of replicas](crate::replica::offline) in one file: first that of the
//! assignment, then that of each shard, in the order of their numbers.

use std::io::{self, ErrorKind, Read};
use std::path::Path;

use quorate::CommandIndex;
use quorate::placement::shards::{Assignment, MAX_SHARDS};

use super::layout::{ENGINE, Layout, replica_address, shard_name};
use crate::backup::{BackupHeader, BlockReader, explain};
use crate::error::Error;
use crate::replica::fill_empty_directory;
use crate::replica::offline;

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
        // The new cluster must know none of the old machines, which may still run.
        let mut old = Assignment::default();
        let replace = |assignment: &mut Assignment| {
            old = std::mem::replace(assignment, Assignment::restored(address, assignment.shards.len()));
        };
        let mut edited = offline::edit_backup(&mut blocks, replace).map_err(explain)?;

        let count = count_of(&old).map_err(explain)?;
        let name = sharded_name(first).unwrap_or_default().into();
        let layout =
            Layout { name, count, address: address.into(), directory: directory.into(), listed: Vec::new() };
        offline::restore_part(file, first, &mut edited, address, &layout.assignment_directory())?;
        layout.store(first.cluster, CommandIndex::default(), Assignment::restored(address, count))?;

        for number in 0..count {
            let header = read_header(first, &old, number, &mut blocks).map_err(explain)?;
            let address = replica_address(address, number);
            offline::restore_part(file, &header, &mut blocks, &address, &layout.shard_directory(number))?;
        }
        Ok(blocks.finish().map_err(explain)?)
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
