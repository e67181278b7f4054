//! `quorate backup` and `quorate restore`.

mod file;
mod shards;

pub(super) use file::{Key, open};

use crate::cli::admin::{Admin, AdminError, hint_at_init};
use crate::cli::arguments::{BackupArgs, BackupCommand, RestoreArgs};
use crate::cli::data::recover::{bootstrap_server, replica_steps};
use crate::cli::endpoint::Endpoint;
use crate::cli::error::BoxError;
use crate::cli::escape::escape;
use crate::cli::node::prepare::check_unused;
use crate::cli::node::settings::NodeSettings;
use crate::cli::node::stop;
use crate::cli::output::{Format, Output};
use crate::cli::terminal::spinner;
use bytes::Bytes;
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use quorate_frontend::APPLICATION;
use quorate_node::admin::Request;
use quorate_node::replica::offline;
use quorate_node::shards::offline::{name_of, shard_of};
use quorate_tokio::backup::{BackupHeader, NewBackup, explain};
use serde_json::json;
use shards::Missing;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Time within which the node has to reach a majority, and to finish another backup.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two requests for the first block.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Time within which a starting node has to accept connections.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// Writes a backup, or shows one.
pub(crate) async fn run(arguments: &BackupArgs) -> Result<(), BoxError> {
    let BackupArgs { command, file, nodes, encryption, output } = arguments;
    match (command, file) {
        (Some(BackupCommand::Inspect { file, encryption }), _) => {
            inspect(file, &Key::read(encryption)?, *output)
        }
        (None, Some(file)) => {
            let endpoints = nodes.endpoints_for_change()?;
            let key = Key::read(encryption)?;
            let stopped = stop::requested()?;
            tokio::spawn(hint_at_init(endpoints.clone()));

            let created = tokio::select! {
                created = create(&endpoints, file, &key, *output) => created,
                () = stopped => Err("it was interrupted".into()),
            };
            let missing = created.map_err(|error| format!("no backup was written: {error}"))?;
            shards::check_complete(file, &missing)
        }
        (None, None) => unreachable!("the file is required"),
    }
}

/// Downloads a backup from a node block by block into a new file, and shows the progress. Returns the shards
/// that the backup lacks.
async fn create(endpoints: &[Endpoint], path: &Path, key: &Key, output: Output) -> Result<Missing, BoxError> {
    let mut missing = Missing::new();
    // Bounded by the shards: each further attempt leaves out one more.
    loop {
        let mut file = NewBackup::create(path, key.0.as_ref())?;
        let progress = spinner("waiting for a copy of the state");
        let (mut admin, header) = first_block(endpoints).await?;
        let contact = admin.endpoint.clone();
        file.blocks.write_block(&header)?;

        let application = BackupHeader::decode(&header)?.application;
        if let Some(shard) = shard_of(&application) {
            let offset = shard + 1;
            return Err(format!("{contact} is only shard {shard}; subtract {offset} from the port").into());
        }

        let mut content = format!("the application '{application}'");
        progress.set_style(ProgressStyle::with_template("{spinner} {prefix}{bytes}, {bytes_per_sec}")?);

        copy_blocks(&mut admin, &mut file, &progress).await?;
        if let Some(status) = admin.shards().await? {
            let count = status.shards.len();
            let is_usable = shards::append(&contact, count, &mut missing, &mut file, &progress).await?;
            if !is_usable {
                continue;
            }
            if missing.len() == count {
                return Ok(missing);
            }
            content += &format!(" with {} of {count} shards", count - missing.len());
        }
        progress.finish_and_clear();

        // A partial backup must not replace a complete one.
        let path = if missing.is_empty() { path.into() } else { shards::partial_path(path) };
        file.set_path(path.clone());
        let bytes = file.finish()?;
        let path = path.display().to_string();
        output.print(
            escape(format!("{path}: {content}, {}", HumanBytes(bytes))),
            &json!({ "file": path, "application": application, "bytes": bytes, "missing_shards": missing }),
        );
        return Ok(missing);
    }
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
/// while the node starts, joins its cluster, or is busy.
async fn first_block(endpoints: &[Endpoint]) -> Result<(Admin, Bytes), BoxError> {
    let started = Instant::now();
    loop {
        let error = match try_first_block(endpoints).await {
            Ok(first) => return Ok(first),
            Err(error) => error,
        };

        if matches!(error.code(), Some("TRYAGAIN" | "CLUSTERDOWN")) {
            if started.elapsed() > BUSY_TIMEOUT {
                let reason = "the cluster has no quorum, or another backup takes long";
                return Err(format!("{reason} ({error}); see `quorate status`").into());
            }
        } else if !error.is_unanswered() || started.elapsed() > START_TIMEOUT {
            return Err(error.into());
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn try_first_block(endpoints: &[Endpoint]) -> Result<(Admin, Bytes), AdminError> {
    let admin = Admin::connect_any(endpoints).await?;
    let asked = admin.endpoint.address.clone();
    let error = match request_backup(admin).await {
        Err(error) if error.is_unavailable() => error,
        answer => return answer,
    };

    // Without a quorum, a node that has lost its directory may have the last copy of the data.
    for endpoint in endpoints.iter().filter(|endpoint| endpoint.address != asked) {
        if let Ok(mut admin) = Admin::connect(endpoint).await
            && admin.members().await.is_err()
            && let Ok(first) = request_backup(admin).await
        {
            return Ok(first);
        }
    }
    Err(error)
}

async fn request_backup(mut admin: Admin) -> Result<(Admin, Bytes), AdminError> {
    let header = admin.block(&Request::Backup).await?.ok_or(AdminError::Unexpected)?;
    Ok((admin, header))
}

fn inspect(path: &Path, key: &Key, output: Output) -> Result<(), BoxError> {
    let (header, mut blocks) = open(path, key)?;
    if name_of(&header.application).is_some() {
        return shards::inspect(path, &header, blocks, output);
    }

    let progress = spinner("checking the backup");
    let checked = if header.application == APPLICATION {
        quorate_server::check_backup(&header, &mut blocks).map(|stats| (Some(stats.keys), stats.bytes))
    } else {
        offline::check_backup(&header, &mut blocks).map(|bytes| (None, bytes))
    };
    let (keys, bytes) = checked.map_err(|error| explain(path, error))?;
    blocks.finish().map_err(|error| explain(path, error))?;
    drop(progress);

    let BackupHeader { application, version, cluster, created, last, .. } = header;
    let cluster = format!("{:016x}", cluster.get());
    if output.format == Format::Json {
        let fields = json!({
            "application": application, "version": version, "cluster": cluster, "created": created,
            "last": last, "keys": keys, "bytes": bytes,
        });
        println!("{fields}");
        return Ok(());
    }

    let created = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(created));
    let keys = keys.map(|count| format!("{count} keys, ")).unwrap_or_default();
    let application = escape(application);
    println!("Backup of cluster {cluster}, made at {created}\n");
    println!("the application '{application}': {keys}{} after entry {}", HumanBytes(bytes), last.index.get());
    Ok(())
}

/// Prepares the first node of a new cluster with the data of a backup.
pub(crate) fn restore(arguments: RestoreArgs) -> Result<(), BoxError> {
    let RestoreArgs { file, encryption, node, output } = arguments;
    let (header, blocks) = open(&file, &Key::read(&encryption)?)?;

    let progress = spinner("restoring the backup");
    let steps = if name_of(&header.application).is_some() {
        shards::restore(&file, &header, blocks, &node)?
    } else if header.application == APPLICATION {
        check_unused(&node.data)?;
        bootstrap_server(&node.data, &NodeSettings::prepared(&node)?, |target| {
            Ok(quorate_server::restore(&file, &header, blocks, &node.peer_address, target)?)
        })?
    } else {
        offline::restore(&file, &header, blocks, &node.peer_address, &node.data)?;
        replica_steps(&header.application, &node.data)
    };
    drop(progress);

    output.note(format!("\n{steps}"));
    output.summarize(&json!({ "application": header.application, "data": node.data.to_string_lossy() }));
    Ok(())
}

pub(super) fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
