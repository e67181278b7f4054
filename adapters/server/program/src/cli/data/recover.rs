//! `quorate recover`: starts a new cluster from the data of one that has lost its majority.

use crate::cli::arguments::RecoverArgs;
use crate::cli::endpoint::is_loopback;
use crate::cli::error::BoxError;
use crate::cli::node::prepare::check_unused;
use crate::cli::node::settings::NodeSettings;
use quorate::{NodeId, Position};
use quorate_disk::Error;
use quorate_frontend::Group;
use quorate_server::{read_survivors, recover};
use quorate_tokio::backup::Survivors;
use std::path::{Path, PathBuf};

/// File in a data directory that each write changes.
const LAST_WRITTEN_FILE: &str = "mark";

/// Shows what is left of a cluster. With `--accept-data-loss`, bootstraps a new cluster from those data.
pub(crate) fn run(arguments: &RecoverArgs) -> Result<(), BoxError> {
    let RecoverArgs { from, data, accept_data_loss, peer_address, listen } = arguments;
    let survivors = read_survivors(from)?;
    if survivors.last_entries().all(|(_, last)| last == Position::default()) {
        return Err(format!(
            "{} has no data; choose the directory of a node that still has them",
            join(from)
        )
        .into());
    }

    print_assessment(from, &survivors);
    if !accept_data_loss {
        return Err(format!(
            "nothing was changed. If a majority of the nodes can still be started with their data, start \
             them instead: then nothing is lost. Otherwise repeat this command with --accept-data-loss, \
             which starts a new cluster in {}",
            data.display()
        )
        .into());
    }
    check_unused(data)?;

    // Use the first settings that can be read. A directory may have lost its settings, and a directory that
    // holds the data of a node's earlier ID has none.
    let old =
        from.iter().find_map(|directory| NodeSettings::read(directory).ok().flatten()).unwrap_or_default();
    let required = |argument: &Option<String>, old_value: String, flag| {
        let value = argument.clone().or(Some(old_value)).filter(|value| !value.is_empty());
        value.ok_or_else(|| format!("{flag} is required: the old settings do not have it"))
    };
    let settings = NodeSettings {
        // The old advertised address is valid only together with the old `--listen` address.
        advertise: if listen.is_none() { old.advertise } else { None },
        listen: required(listen, old.listen, "--listen")?,
        peer_address: required(peer_address, old.peer_address, "--peer-address")?,
        replace_after: old.replace_after,
        election_timeout: old.election_timeout,
        security: old.security,
        ..NodeSettings::default()
    };

    let id = recover(survivors, &settings.peer_address, data)?;
    finish_bootstrap(data, id, &settings)?;
    println!(
        "\nNever start the nodes of the old cluster again. Keep {} until you have checked the data.",
        join(from)
    );
    Ok(())
}

/// Stores the settings of the first node of a recovered or restored cluster, and prints the next steps.
pub(crate) fn finish_bootstrap(data: &Path, id: NodeId, settings: &NodeSettings) -> Result<(), BoxError> {
    settings.store(data)?;

    let NodeSettings { peer_address, listen, advertise, security, .. } = settings;
    let is_local = is_loopback(peer_address) && is_loopback(listen);
    let (serve_option, join_option) = match (security.tls.is_some(), is_local) {
        (true, _) => ("", " --tls DIR"),
        (false, true) => ("", ""),
        (false, false) => (" --insecure", " --insecure"),
    };
    let needs_password = security.password_file.is_some() || security.tls.is_some();
    let password = if needs_password { " --password-file FILE" } else { "" };

    if security.password_file.is_none() {
        println!(
            "\nWarning: the data do not contain the password of --password-file. If the old nodes\n\
             had one, start the new ones with --password-file FILE, or clients need none."
        );
    }
    println!(
        "\nThe new cluster has one node, {id}, with its data in {data}. Start it, then let new nodes join:\n\
         \n  quorate serve --data {data}{serve_option}\
         \n  quorate serve --join {contact} --peer-address HOST:PORT --listen HOST:PORT --data \
         NEW_DIR{join_option}{password}",
        id = id.get(),
        data = data.display(),
        contact = advertise.as_ref().unwrap_or(listen),
    );
    Ok(())
}

/// Prints where the surviving log of each group ends, which files are damaged, and when each directory was
/// last written.
fn print_assessment(from: &[PathBuf], state: &Survivors<Group>) {
    println!("The data in {} end with these entries:\n\n group  last entry  term", join(from));
    for (group, last) in state.last_entries() {
        println!("{:>6}  {:>10}  {:>4}", group.get(), last.index.get(), last.term.get());
    }
    println!(
        "\nWrites that were acknowledged after these entries are lost, and a transaction over\n\
         several groups may have taken effect in some of them only. A saga may lack steps\n\
         that its services have performed: check the running ones before you start workers."
    );

    for (_, damage) in state.damages() {
        if let Error::Corrupt { file, offset, evidence } = damage {
            println!("{} is damaged at byte {offset}: {evidence}. What followed it is lost.", file.display());
        }
    }
    for directory in from {
        let written = std::fs::metadata(directory.join(LAST_WRITTEN_FILE)).and_then(|file| file.modified());
        if let Ok(written) = written {
            println!(
                "{} was last written to at {}.",
                directory.display(),
                humantime::format_rfc3339_seconds(written)
            );
        }
    }
}

fn join(directories: &[PathBuf]) -> String {
    directories.iter().map(|directory| directory.display().to_string()).collect::<Vec<_>>().join(" and ")
}
