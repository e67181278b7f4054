//! `quorate backup` and `quorate restore`.

mod file;
mod shards;

use crate::cli::admin::Admin;
use crate::cli::arguments::{BackupArgs, BackupCommand, Output, RestoreArgs};
use crate::cli::client::{NO_ANSWER, Protocol};
use crate::cli::data::recover::{bootstrap_server, print_replica_steps};
use crate::cli::endpoint::Endpoint;
use crate::cli::error::BoxError;
use crate::cli::node::prepare::check_unused;
use crate::cli::node::settings::NodeSettings;
use crate::cli::node::stop;
use crate::cli::terminal::spinner;
use bytes::Bytes;
use file::{Key, open, open_of_replica};
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use quorate::cluster::Role;
use quorate_driver::admin::Request;
use quorate_driver::replica::offline;
use quorate_driver::shards::offline::sharded_name;
use quorate_server::{BackupHeader, check_backup, restore_backup};
use quorate_tokio::backup::{NewBackup, explain};
use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

/// Time within which the node has to become the leader of all groups.
const LEAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two requests for the first block.
const LEAD_INTERVAL: Duration = Duration::from_millis(50);
/// Time within which a starting node has to accept connections, and to appear as a voter.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const NO_VOTE: &str = "does not vote; use a member that `quorate members` lists";

/// Writes a backup, or shows one.
pub(crate) async fn run(arguments: &BackupArgs) -> Result<(), BoxError> {
    let BackupArgs { command, file, contact, encryption } = arguments;
    match (command, file) {
        (Some(BackupCommand::Inspect { file, encryption, output }), _) => {
            inspect(file, &Key::read(encryption)?, *output)
        }
        (None, Some(file)) => {
            let node = contact.node()?;
            let key = Key::read(encryption)?;
            let key_file = encryption.key.as_deref().and_then(|path| path.canonicalize().ok());
            if key_file.is_some() && key_file == file.canonicalize().ok() {
                return Err("the backup would overwrite its key; choose another file".into());
            }
            let stopped = stop::requested()?;

            let created = tokio::select! {
                created = create(&node, file, &key) => created,
                () = stopped => Err("it was interrupted".into()),
            };
            created.map_err(|error| format!("no backup was written: {error}").into())
        }
        (None, None) => unreachable!("the file is required"),
    }
}

/// Downloads a backup from a node block by block into a new file, and shows the progress.
async fn create(connect: &Endpoint, path: &Path, key: &Key) -> Result<(), BoxError> {
    let mut file = NewBackup::create(path, key.0.as_ref())?;
    let progress = spinner("waiting for a copy of the state");
    let (mut admin, header) = first_block(connect).await?;
    file.blocks.write_block(&header)?;

    let (mut content, template) = match offline::BackupHeader::decode(&header) {
        Some(header) => (
            format!("the application '{}'", header.application),
            "{spinner} {prefix}{bytes}, {bytes_per_sec}",
        ),
        None => {
            let BackupHeader { groups, .. } = serde_json::from_slice(&header)?;
            progress.set_length(groups.iter().map(|group| group.bytes).sum());
            let keys: u64 = groups.iter().map(|group| group.keys).sum();
            (format!("{keys} keys"), "{bar:40} {bytes} of about {total_bytes}, {bytes_per_sec}")
        }
    };
    progress.set_style(ProgressStyle::with_template(template)?);

    copy_blocks(&mut admin, &mut file, &progress).await?;
    if let Some(status) = admin.shards().await? {
        content += &format!(" with {} shards", status.shards.len());
        shards::append(connect, status.shards.len(), &mut file, &progress).await?;
    }
    progress.finish_and_clear();

    let bytes = file.finish()?;
    println!("{}: {content}, {}", path.display(), HumanBytes(bytes));
    Ok(())
}

/// Downloads the blocks after the header.
async fn copy_blocks(
    admin: &mut Admin,
    file: &mut NewBackup,
    progress: &ProgressBar,
) -> Result<(), BoxError> {
    while let Some(block) = admin.block(&Request::NextBlock).await? {
        file.blocks.write_block(&block)?;
        progress.inc(block.len() as u64);
    }
    Ok(())
}

/// Requests the first block of a backup, and returns it with the connection for the other blocks. Retries
/// while the node starts, joins its cluster, or becomes the leader of all groups.
async fn first_block(connect: &Endpoint) -> Result<(Admin, Bytes), BoxError> {
    let started = Instant::now();
    loop {
        let error = match try_first_block(connect, started).await {
            Ok(first) => return Ok(first),
            Err(error) => error,
        };

        let mentions_any = |texts: [&str; 2]| texts.iter().any(|text| error.contains(text));
        if mentions_any(["TRYAGAIN", "CLUSTERDOWN"]) {
            if started.elapsed() > LEAD_TIMEOUT {
                let reason = "a group has no majority, or another backup takes long";
                return Err(format!("{reason} ({error}); see `quorate status`").into());
            }
        } else if !mentions_any([NO_ANSWER, NO_VOTE]) || started.elapsed() > START_TIMEOUT {
            return Err(error.into());
        }
        tokio::time::sleep(LEAD_INTERVAL).await;
    }
}

/// Requests the first block of a backup on one connection. A node of the lock server has to lead all groups
/// for that, and asks the other nodes for their leaderships.
async fn try_first_block(connect: &Endpoint, started: Instant) -> Result<(Admin, Bytes), String> {
    let mut admin = Admin::connect(connect).await?;
    let cluster = admin.status().await?;
    let own_role =
        cluster.members.iter().find(|member| member.id == cluster.node).and_then(|member| member.role);
    if admin.protocol == Protocol::Redis && own_role != Some(Role::Voter) {
        return Err(format!("node {} {NO_VOTE}", cluster.node.get()));
    }

    loop {
        match admin.block(&Request::Backup).await {
            Err(error) if error.contains("TRYAGAIN") && started.elapsed() < LEAD_TIMEOUT => {}
            first => return Ok((admin, first?.ok_or("the node sent an empty backup")?)),
        }
        admin.call(&Request::Transfer(cluster.node)).await?;
        tokio::time::sleep(LEAD_INTERVAL).await;
    }
}

fn inspect(path: &Path, key: &Key, output: Option<Output>) -> Result<(), BoxError> {
    let Some((header, mut blocks)) = open_of_replica(path, key)? else {
        return inspect_of_server(path, key, output);
    };
    if sharded_name(&header).is_some() {
        return shards::inspect(path, &header, blocks, output);
    }

    let progress = spinner("checking the backup");
    let bytes = offline::check_backup(&header, &mut blocks).map_err(|error| explain(path, &error))?;
    blocks.finish().map_err(|error| explain(path, &error))?;
    drop(progress);

    let offline::BackupHeader { application, cluster, created, last, .. } = header;
    let cluster = format!("{:016x}", cluster.get());
    if let Some(Output::Json) = output {
        let fields = serde_json::json!({
            "application": application, "cluster": cluster, "created": created, "last": last, "bytes": bytes,
        });
        println!("{fields}");
        return Ok(());
    }

    let created = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(created));
    println!("Backup of cluster {cluster}, made at {created}\n");
    println!("the application '{application}': {} after entry {}", HumanBytes(bytes), last.index.get());
    Ok(())
}

fn inspect_of_server(path: &Path, key: &Key, output: Option<Output>) -> Result<(), BoxError> {
    let header = check(path, key)?;
    if let Some(Output::Json) = output {
        println!("{}", serde_json::to_string(&header)?);
        return Ok(());
    }

    let created = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(header.created));
    println!("Backup of cluster {}, made by release {} at {created}\n", header.cluster, header.release);
    println!("group        keys         size  last entry");
    for (group, content) in header.groups.iter().enumerate() {
        let size = HumanBytes(content.bytes).to_string();
        println!("{group:>5}  {:>10}  {size:>11}  {:>10}", content.keys, content.last.index.get());
    }
    Ok(())
}

/// Reads the whole file, and loads each group.
fn check(path: &Path, key: &Key) -> Result<BackupHeader, BoxError> {
    let backup = open(path, key)?;
    let header = backup.header().clone();
    check_backup(backup).map_err(|error| explain(path, &error))?;
    Ok(header)
}

/// Prepares the first node of a new cluster with the data of a backup.
pub(crate) fn restore(arguments: RestoreArgs) -> Result<(), BoxError> {
    let RestoreArgs { file, encryption, node } = arguments;
    let key = Key::read(&encryption)?;

    let progress = spinner("restoring the backup");
    if let Some((header, blocks)) = open_of_replica(&file, &key)? {
        if sharded_name(&header).is_some() {
            return shards::restore(&file, &header, blocks, &node, progress);
        }
        offline::restore(&file, &header, blocks, &node.peer_address, &node.data)?;
        drop(progress);
        print_replica_steps(&header.application, &node.data);
        return Ok(());
    }

    // Check the whole backup before anything is written.
    check(&file, &key)?;
    check_unused(&node.data)?;

    bootstrap_server(&node.data, &NodeSettings::prepared(&node), |target| {
        let id = restore_backup(open(&file, &key)?, &node.peer_address, target)?;
        drop(progress);
        Ok(id)
    })
}
