//! `quorate backup` and `quorate restore`.

mod file;

use crate::cli::arguments::{BackupArgs, BackupCommand, Output, RestoreArgs};
use crate::cli::client::{
    Client, NO_ANSWER, field, number, send_request, transfer_leaderships, with_timeout,
};
use crate::cli::cluster::membership;
use crate::cli::data::recover::finish_bootstrap;
use crate::cli::endpoint::Endpoint;
use crate::cli::error::BoxError;
use crate::cli::node::prepare::check_unused;
use crate::cli::node::settings::NodeSettings;
use crate::cli::node::stop;
use file::{Key, open};
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use quorate_server::{BackupHeader, check_backup, restore_backup};
use quorate_tokio::backup::{NewBackup, explain};
use redis_protocol::resp2::types::OwnedFrame;
use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

/// Time limit for one block.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(30);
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
    let (mut client, header_block) = first_block(connect).await?;
    let header: BackupHeader = serde_json::from_slice(&header_block)?;
    file.blocks.write_block(&header_block)?;

    let style = ProgressStyle::with_template("{bar:40} {bytes} of about {total_bytes}, {bytes_per_sec}")?;
    let progress = ProgressBar::new(header.groups.iter().map(|group| group.bytes).sum()).with_style(style);
    while let Some(block) = next_block(&mut client).await? {
        file.blocks.write_block(&block)?;
        progress.inc(block.len() as u64);
    }
    progress.finish_and_clear();

    let bytes = file.finish()?;
    let keys: u64 = header.groups.iter().map(|group| group.keys).sum();
    println!("{}: {keys} keys, {}", path.display(), HumanBytes(bytes));
    Ok(())
}

/// Requests the first block of a backup, and returns it with the connection for the other blocks. Retries
/// while the node starts, joins its cluster, or becomes the leader of all groups.
async fn first_block(connect: &Endpoint) -> Result<(Client, Vec<u8>), BoxError> {
    let started = Instant::now();
    loop {
        let error = match try_first_block(connect).await {
            Ok(first) => return Ok(first),
            Err(error) => error.to_string(),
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

/// Requests the first block of a backup once. If the node does not lead all groups, asks the other nodes to
/// transfer their leaderships to it, and fails.
async fn try_first_block(connect: &Endpoint) -> Result<(Client, Vec<u8>), BoxError> {
    let nodes = membership::fetch(connect).await?;
    let status = send_request(connect, &["QUORATE.STATUS"]).await?;
    let id = field(&status, "id").and_then(number).ok_or("this is no quorate node")?;
    // A voter is listed as joining until it has applied its log, so that state is accepted too.
    let is_voter = |state: &str| state == "member" || state.starts_with("joining");
    if nodes.iter().any(|node| node.id == id && !is_voter(&node.state)) {
        return Err(format!("node {id} {NO_VOTE}").into());
    }

    let mut client = Client::connect(connect).await?;
    let first = next_block(&mut client).await;
    if first.as_ref().is_err_and(|error| error.to_string().starts_with("TRYAGAIN")) {
        transfer_leaderships(connect, id).await?;
    }
    Ok((client, first?.ok_or("the node sent an empty backup")?))
}

/// Requests the next block of a backup. Returns `None` after the last block.
async fn next_block(client: &mut Client) -> Result<Option<Vec<u8>>, BoxError> {
    match with_timeout(BLOCK_TIMEOUT, client.request(&["QUORATE.BACKUP"])).await? {
        OwnedFrame::BulkString(block) => Ok(Some(block)),
        OwnedFrame::Null => Ok(None),
        OwnedFrame::Error(error) => Err(error.into()),
        _ => Err("unexpected reply; is this a quorate node?".into()),
    }
}

fn inspect(path: &Path, key: &Key, output: Option<Output>) -> Result<(), BoxError> {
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

    // Check the whole backup before anything is written.
    check(&file, &key)?;
    check_unused(&node.data)?;

    let id = restore_backup(open(&file, &key)?, &node.peer_address, &node.data)?;
    finish_bootstrap(&node.data, id, &NodeSettings::prepared(&node))
}
