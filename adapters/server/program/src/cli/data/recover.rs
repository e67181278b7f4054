//! `quorate recover`: starts a new cluster from the data of one that has lost its majority.

mod shards;

use crate::cli::arguments::RecoverArgs;
use crate::cli::endpoint::is_loopback;
use crate::cli::error::BoxError;
use crate::cli::node::prepare::check_unused;
use crate::cli::node::settings::{NodeSettings, Protection};
use crate::cli::output::Output;
use crate::cli::terminal::{spinner, wrap};
use quorate::{Application, NodeId, Position, Replicated, Space};
use quorate_disk::Error;
use quorate_node::replica::offline;
use quorate_node::shards::offline::{is_part_of_host, name_of};
use quorate_server::{read_survivors, recover};
use quorate_tokio::backup::{Survivors, all_or_nothing};
use serde_json::json;
use std::path::{Path, PathBuf};

/// File in a data directory that each write changes.
const LAST_WRITTEN_FILE: &str = "mark";

const MAJORITY: &str = "These nodes are a majority of the voters that their logs name. Unless the \
    directories are old copies, they have every write that was acknowledged. Their last entries also take \
    effect if they were not: see `quorate transactions` afterwards.";
const REPLICA_RISK: &str = "Commands that were acknowledged after this entry are lost. Transactions and \
    sagas without a committed decision are in doubt: see `quorate transactions` afterwards.";
const SERVER_RISK: &str = "Writes that were acknowledged after this entry are lost. Sagas without a \
    committed decision are in doubt: see `quorate transactions` afterwards.";

/// Shows what is left of a cluster. With `--accept-data-loss`, bootstraps a new cluster from those data.
pub(crate) fn run(arguments: &RecoverArgs) -> Result<(), BoxError> {
    let applications = arguments.from.iter().map(|directory| offline::application_of(directory));
    let application = applications.collect::<Result<Vec<_>, _>>()?.into_iter().flatten().next();

    if let Some(application) = &application {
        if let Some(part) = arguments.from.iter().find(|directory| is_part_of_host(application, directory)) {
            let part = part.display();
            return Err(
                format!("{part} is one replica of a host of shards; name the whole host in --from").into()
            );
        }
        if name_of(application).is_some() {
            return shards::run(application, arguments);
        }
    }
    if !arguments.lost.is_empty() || arguments.backup.is_some() {
        return Err("--lost and --backup are for a host of shards, and this is none; omit them".into());
    }

    let steps = match application {
        Some(application) => recover_replica(&application, arguments)?,
        None => recover_server(arguments)?,
    };

    let from = join(&arguments.from);
    let advice = format!(
        "Never start the nodes of the old cluster again. Keep {from} until you have checked the data."
    );
    arguments.output.note(format!("\n{steps}\n\n{}", wrap(&advice)));
    Ok(())
}

fn recover_replica(application: &str, arguments: &RecoverArgs) -> Result<String, BoxError> {
    let survivors = offline::read_survivors(application, &arguments.from)?;
    assess(arguments, &survivors, REPLICA_RISK)?;

    let progress = spinner("copying the survivors");
    offline::plan_recovery(application, survivors, &arguments.skip, &arguments.data)?;
    drop(progress);

    Ok(replica_steps(application, &arguments.data))
}

fn recover_server(arguments: &RecoverArgs) -> Result<String, BoxError> {
    let RecoverArgs { from, data, skip, peer_address, listen, .. } = arguments;
    let survivors = read_survivors(from)?;
    if !skip.is_empty() {
        return Err("--skip is for services on the library, and this is a lock server; omit it".into());
    }
    assess(arguments, &survivors, SERVER_RISK)?;
    check_unused(data)?;

    // Use the first settings that can be read. A directory may have lost its settings, and a directory that
    // holds the data of a node's earlier ID has none.
    let old =
        from.iter().find_map(|directory| NodeSettings::read(directory).ok().flatten()).unwrap_or_default();
    let required = |argument: &Option<String>, old_value: String, flag| {
        let value = argument.clone().or(Some(old_value)).filter(|value| !value.is_empty());
        value.ok_or_else(|| format!("{flag} is required: the old settings do not have it"))
    };
    let has_password = old.security.has_password() || old.protection == Some(Protection::Local);
    let settings = NodeSettings {
        // The old advertised address is valid only together with the old `--listen` address.
        advertise: if listen.is_none() { old.advertise } else { None },
        listen: required(listen, old.listen, "--listen")?,
        peer_address: required(peer_address, old.peer_address, "--peer-address")?,
        replace_after: old.replace_after,
        election_timeout: old.election_timeout,
        security: old.security,
        protection: has_password.then_some(Protection::Local),
        ..NodeSettings::default()
    };

    bootstrap_server(data, &settings, |target| {
        Ok((recover(survivors, &settings.peer_address, target)?, old.protection.is_some()))
    })
}

/// Prints what a recovery would lose, and fails unless the operator has accepted that.
fn assess<A: Application + 'static, S: Space, const SESSIONS: usize, const REPLIES: usize>(
    RecoverArgs { from, data, accept_data_loss, skip, output, .. }: &RecoverArgs,
    survivors: &Survivors<Replicated<A, S, SESSIONS, REPLIES>>,
    risk: &str,
) -> Result<(), BoxError> {
    let last = survivors.last_entry();
    if last == Position::default() {
        return Err(format!(
            "{} has no data; choose the directory of a node that still has them",
            join(from)
        )
        .into());
    }

    output.note(format!(
        "The surviving data end with entry {} of term {}.",
        last.index.get(),
        last.term.get()
    ));
    output.note(format!("\n{}", wrap(if survivors.are_majority() { MAJORITY } else { risk })));
    for command in skip {
        output.note(format!("The command {command} is to be left out, if the log has it."));
    }
    print_files(from, survivors.damages(), *output);
    output.summarize(&json!({ "last": last, "is_majority": survivors.are_majority() }));

    if *accept_data_loss {
        return Ok(());
    }
    let alternative = if skip.is_empty() {
        "If a majority of the nodes can still be started with their data, start them instead"
    } else {
        "If the program can be corrected in time, restart the nodes with it instead"
    };
    Err(format!(
        "nothing was changed. {alternative}: then nothing is lost. Otherwise repeat this command with \
         --accept-data-loss, which starts a new cluster in {}",
        data.display()
    )
    .into())
}

/// The next steps for the first node of a recovered or restored service on the library.
pub(crate) fn replica_steps(application: &str, data: &Path) -> String {
    let steps = format!(
        "Start one node of '{application}' with the directory {}, and the other nodes with empty \
         directories, all with their usual settings. The cluster serves once a majority of its seed \
         nodes has joined.",
        data.display()
    );
    wrap(&steps)
}

/// Lets `write` create the first node of a recovered or restored lock server, and returns the next steps.
/// `write` returns the ID of the node, and whether its data need a password.
pub(crate) fn bootstrap_server(
    data: &Path,
    settings: &NodeSettings,
    write: impl FnOnce(&Path) -> Result<(NodeId, bool), BoxError>,
) -> Result<String, BoxError> {
    let (id, data_need_password) = all_or_nothing(data, |target| {
        settings.store(target)?;
        write(target)
    })?;

    let NodeSettings { peer_address, listen, advertise, security, .. } = settings;
    let is_local = is_loopback(peer_address) && is_loopback(listen);
    let (serve_option, join_option) = match (security.tls.is_some(), is_local) {
        (true, _) => ("", " --tls DIR"),
        (false, true) => ("", ""),
        (false, false) => (" --insecure", " --insecure"),
    };
    let needs_password = data_need_password || settings.protection.is_some() || security.tls.is_some();
    let password = if needs_password { " --password-file FILE" } else { "" };
    let own_password = if security.password_file.is_none() { password } else { "" };

    let warning = if needs_password {
        ""
    } else {
        "The data do not contain the password of --password-file. If the old nodes had\n\
         one, start the new ones with --password-file FILE.\n\n"
    };
    Ok(format!(
        "{warning}The new cluster has one node, {id}, with its data in {data}.\n\
         Start all nodes of --cluster with their usual options, the others with empty\n\
         directories. Without such a list, start this node, and let new nodes join:\n\
         \n  quorate serve --data {data}{serve_option}{own_password}\
         \n  quorate serve --join {contact} --peer-address HOST:PORT --listen HOST:PORT --data \
         NEW_DIR{join_option}{password}",
        id = id.get(),
        data = data.display(),
        contact = advertise.as_ref().unwrap_or(listen),
    ))
}

/// Prints which files are damaged, and when each directory was last written.
fn print_files<'s>(from: &[PathBuf], damages: impl Iterator<Item = (&'s Path, &'s Error)>, output: Output) {
    for (_, damage) in damages {
        if let Error::Corrupt { file, offset, evidence } = damage {
            let file = file.display();
            output.note(format!("{file} is damaged at byte {offset}: {evidence}. What followed it is lost."));
        }
    }
    for directory in from {
        let written = std::fs::metadata(directory.join(LAST_WRITTEN_FILE)).and_then(|file| file.modified());
        if let Ok(written) = written {
            let written = humantime::format_rfc3339_seconds(written);
            output.note(format!("{} was last written to at {written}.", directory.display()));
        }
    }
}

fn join(directories: &[PathBuf]) -> String {
    directories.iter().map(|directory| directory.display().to_string()).collect::<Vec<_>>().join(" and ")
}
