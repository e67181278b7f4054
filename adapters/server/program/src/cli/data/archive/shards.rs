//! Backups of all shards, in one file.

use super::{copy_blocks, unix_time};
use crate::cli::admin::{Admin, AdminError, UNEXPECTED};
use crate::cli::arguments::NodeArgs;
use crate::cli::endpoint::Endpoint;
use crate::cli::error::BoxError;
use crate::cli::escape::escape;
use crate::cli::output::{Format, Output};
use crate::cli::terminal::{spinner, wrap};
use bytes::Bytes;
use indicatif::{HumanBytes, ProgressBar};
use quorate::ClusterId;
use quorate_node::admin::Request;
use quorate_node::shards::offline::{self, BackedUpShard};
use quorate_tokio::backup::{BackupHeader, BlockReader, NewBackup, explain};
use serde_json::json;
use std::collections::btree_map::{BTreeMap, Entry};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

/// The shards that a backup could not get, each with the cause.
pub(super) type Missing = BTreeMap<usize, String>;

/// Appends the backup of each shard to that of the shard map, and adds those that fail to `missing`. Returns
/// false if the file is of no use, because a shard has failed in the middle of its copy.
pub(super) async fn append(
    contact: &Endpoint,
    count: usize,
    missing: &mut Missing,
    file: &mut NewBackup,
    progress: &ProgressBar,
) -> Result<bool, BoxError> {
    if count == 0 {
        return Err("the shards are not bootstrapped; see `quorate status`".into());
    }

    for number in 0..count {
        let Entry::Vacant(failure) = missing.entry(number) else { continue };
        progress.set_prefix(format!("shard {number} of {count}: "));
        let (mut admin, header) = match begin(contact, number).await {
            Ok(begun) => begun,
            Err(error) => {
                failure.insert(error.to_string());
                continue;
            }
        };

        file.blocks.write_block(&header)?;
        match copy_blocks(&mut admin, file, progress).await {
            Err(error) if error.is::<AdminError>() => {
                failure.insert(error.to_string());
                return Ok(false);
            }
            copied => copied?,
        }
    }
    Ok(true)
}

/// A name that no file has yet. An earlier partial backup may have the last copy of a shard.
pub(super) fn partial_path(path: &Path) -> PathBuf {
    let first = path.with_added_extension("partial");
    let later = (2..u32::MAX).map(|number| first.with_added_extension(number.to_string()));
    std::iter::once(first.clone()).chain(later).find(|path| !path.exists()).unwrap_or_else(|| first.clone())
}

/// Fails if the backup for `path` lacks shards, and names each.
pub(super) fn check_complete(path: &Path, missing: &Missing) -> Result<(), BoxError> {
    if missing.is_empty() {
        return Ok(());
    }

    for (number, cause) in missing {
        eprintln!("shard {number} was not copied: {cause}");
    }
    Err(format!("{} was not written; `quorate recover --backup` can use a partial backup", path.display())
        .into())
}

/// Begins the backup of a shard at any of its replicas, and returns the header.
async fn begin(contact: &Endpoint, number: usize) -> Result<(Admin, Bytes), BoxError> {
    // The shard may have moved while the earlier ones were copied.
    let status = Admin::connect(contact).await?.shards().await?.ok_or(UNEXPECTED)?;
    let shard = status.shards.get(number).ok_or(UNEXPECTED)?;

    // A replica that is about to leave comes last, because it may stop during the copy.
    let moving = status.moves.iter().find(|moving| moving.shard == number);
    let is_source = |host: &String| {
        moving.is_some_and(|moving| moving.from.as_ref() == Some(host))
            || status.hosts.iter().any(|listed| listed.address == *host && listed.is_draining)
    };
    let mut replicas = Vec::from_iter(&shard.replicas);
    replicas.sort_by_key(|(host, _)| is_source(host));

    let mut last_error = "none of its replicas runs; see `quorate status`".into();
    for (_, address) in replicas {
        match begin_at(&contact.at(address), shard.cluster).await {
            Ok(begun) => return Ok(begun),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

async fn begin_at(replica: &Endpoint, cluster: Option<ClusterId>) -> Result<(Admin, Bytes), BoxError> {
    let mut admin = Admin::connect(replica).await?;
    let header = admin.block(&Request::Backup).await?.ok_or(UNEXPECTED)?;

    if BackupHeader::decode(&header).ok().map(|header| header.cluster) != cluster {
        return Err(
            format!("{replica} leads to another cluster; run this command on one of the hosts").into()
        );
    }
    Ok((admin, header))
}

pub(super) fn inspect(
    path: &Path,
    first: &BackupHeader,
    blocks: BlockReader<impl Read>,
    output: Output,
) -> Result<(), BoxError> {
    let progress = spinner("checking the backup");
    let shards = offline::check_backup(first, blocks).map_err(|error| explain(path, error))?;
    drop(progress);

    if output.format == Format::Json {
        let describe = |BackedUpShard { header, state_bytes }: &BackedUpShard| {
            let BackupHeader { created, last, .. } = header;
            json!({ "created": created, "last": last, "bytes": state_bytes })
        };
        let shards = Vec::from_iter(shards.iter().map(|shard| shard.as_ref().map(describe)));
        println!("{}", json!({ "application": first.application, "shards": shards }));
    } else {
        println!("Backup of the application '{}'\n", escape(&first.application));
        println!("shard  made at                      size  last entry");
        for (number, shard) in shards.iter().enumerate() {
            println!("{number:>5}  {}", shard.as_ref().map_or("missing".into(), row));
        }
    }

    match shards.iter().position(Option::is_none) {
        Some(number) => {
            Err(format!("the backup lacks shard {number}, so only `quorate recover` can use it").into())
        }
        None => Ok(()),
    }
}

fn row(BackedUpShard { header, state_bytes }: &BackedUpShard) -> String {
    let created = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(header.created));
    format!("{created}  {:>11}  {:>10}", HumanBytes(*state_bytes).to_string(), header.last.index.get())
}

/// Returns the next steps.
pub(super) fn restore(
    path: &Path,
    first: &BackupHeader,
    blocks: BlockReader<impl Read>,
    NodeArgs { data, peer_address, .. }: &NodeArgs,
) -> Result<String, BoxError> {
    // A host cannot change its address, so a restore with the lock server's default would be in vain.
    if peer_address == NodeArgs::DEFAULT_PEER_ADDRESS {
        return Err(
            format!("name the host in --peer-address (the default, {peer_address}, is refused)").into()
        );
    }
    offline::restore(path, first, blocks, peer_address, data, unix_time())?;

    let steps = format!(
        "All shards are in {}. Start the host {peer_address} with that directory, and the other hosts \
         with empty directories. Each list has to name {peer_address}. The shards serve once a majority of \
         its list has joined, and then spread by themselves.",
        data.display()
    );
    Ok(wrap(&steps))
}
