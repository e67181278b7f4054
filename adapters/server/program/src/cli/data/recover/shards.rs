//! The recovery of a host of shards.

use crate::cli::arguments::RecoverArgs;
use crate::cli::data::archive::{Key, open, unix_time};
use crate::cli::error::BoxError;
use crate::cli::escape::escape;
use crate::cli::output::Output;
use crate::cli::terminal::{spinner, wrap};
use quorate_node::shards::offline::{Recovery, Source, check_backup, name_of};
use quorate_tokio::backup::explain;
use serde_json::json;
use std::path::Path;
use std::time::UNIX_EPOCH;

const JOIN_ASSIGNMENT: &str = "Stop each other host that has survived, move only its subdirectory \
    `assignment` away, and start it again.";
const EMPTY_REPLICAS: &str = "Stop each other host with a replica of a replaced shard, move only that \
    subdirectory `shard-N` away, and start it again.";
const REPLACE_HOSTS: &str = "Start each lost host with an empty directory, or add a new host and \
    `quorate drain` it. Never start this host with its old directory again, but keep that until you have \
    checked the data.";

/// Shows what each shard may lose. With `--accept-data-loss`, writes the host that replaces them.
pub(super) fn run(application: &str, arguments: &RecoverArgs) -> Result<(), BoxError> {
    let RecoverArgs { from, data, accept_data_loss, skip, lost, backup, encryption, output, .. } = arguments;
    let key = Key::read(encryption)?;

    let mut backed_up = Vec::new();
    if let Some(path) = backup {
        let _progress = spinner("checking the backup");
        let (first, blocks) = open(path, &key)?;
        if name_of(&first.application) != name_of(application) {
            return Err(format!("{} is no backup of these shards; choose another", path.display()).into());
        }
        backed_up = check_backup(&first, blocks).map_err(|error| explain(path, error))?;
    }

    let recovery = Recovery::read(application, from, lost, &backed_up)?;
    print_plan(&recovery, lost.is_empty(), *output);
    if recovery.is_empty() {
        let steps = numbered(&steps_for_other_shards(&recovery));
        let old = from[0].display();
        output.note(format!("\n{steps}"));
        return Err(format!("this host has nothing to recover; start it again with the data in {old}").into());
    }
    if !accept_data_loss {
        return Err(format!(
            "nothing was changed. If the lost hosts can still be started with their data, start them \
             instead: then nothing is lost. Otherwise repeat this command with --accept-data-loss, which \
             writes the host to {}",
            data.display()
        )
        .into());
    }

    let steps = next_steps(&recovery, data, !skip.is_empty());
    let progress = spinner("copying the host");
    match backup {
        Some(path) => {
            let (first, blocks) = open(path, &key)?;
            recovery.prepare_with_backup(data, skip, path, &first, blocks, unix_time())?;
        }
        None => recovery.prepare(data, skip)?,
    }
    drop(progress);

    output.note(format!("\n{}", numbered(&steps)));
    Ok(())
}

fn print_plan(recovery: &Recovery, is_default: bool, output: Output) {
    // Without a list of the lost hosts, nothing is known about the majorities.
    let knows_majorities = !recovery.lost.is_empty();
    if knows_majorities {
        let hosts = Vec::from_iter(recovery.lost.iter().map(String::as_str)).join(", ");
        let hint =
            if is_default { " If any of them has its data, name only the others in --lost." } else { "" };
        output.note(format!("{}\n", wrap(&format!("These hosts count as lost: {hosts}.{hint}"))));
    }

    output.note("shard  continues with   may lose");
    let mut shards = Vec::new();
    for (number, source) in recovery.sources.iter().enumerate() {
        let (data, loss) = match source {
            Source::Majority if !knows_majorities => continue,
            Source::Majority => ("its majority", "nothing".into()),
            Source::Survivors { are_majority: true, .. } => {
                ("these replicas", "nothing, unless they are old copies".into())
            }
            Source::Survivors { last, .. } => {
                ("this replica", format!("the commands after entry {}", last.index.get()))
            }
            Source::Backup(time) => (
                "the backup",
                format!("the commands after {}", humantime::format_rfc3339_seconds(UNIX_EPOCH + *time)),
            ),
            Source::Elsewhere(host) => ("another host", format!("what {host} lacks")),
            Source::Nothing => ("nothing", "everything: name a file in --backup".into()),
        };
        output.note(escape(format!("{number:>5}  {data:<15}  {loss}")));
        shards.push(json!({ "shard": number, "continues_with": data, "may_lose": loss }));
    }

    let fate = match (recovery.replaces_assignment, knows_majorities) {
        (true, _) => "The shard map is lost, and is replaced.",
        (false, true) => "The shard map keeps its majority.",
        (false, false) => "The other shards, and the shard map, are not changed.",
    };
    output.note(format!("\n{fate}"));
    output.summarize(&json!({
        "lost": recovery.lost, "shards": shards, "replaces_assignment": recovery.replaces_assignment,
    }));
}

/// The steps for the lost shards that this host does not replace.
fn steps_for_other_shards(recovery: &Recovery) -> Vec<String> {
    let step = |(number, source): (usize, &Source)| match source {
        Source::Elsewhere(host) => Some(format!(
            "Stop {host}, and run this command there. In --lost, name shard-{number} and no address."
        )),
        Source::Nothing => Some(format!(
            "Shard {number} stays unavailable until it is recovered with --backup, or on another host."
        )),
        Source::Majority | Source::Survivors { .. } | Source::Backup(_) => None,
    };
    recovery.sources.iter().enumerate().filter_map(step).collect()
}

fn next_steps(recovery: &Recovery, data: &Path, skips: bool) -> Vec<String> {
    let address = recovery.address();
    let mut steps = steps_for_other_shards(recovery);
    if recovery.replaces_assignment {
        steps.push(format!(
            "Change the seed nodes of each host to the hosts that will run, including {address}. The new \
             shard map serves once a majority of them has joined."
        ));
        steps.push(JOIN_ASSIGNMENT.into());
    }
    if skips {
        steps.push(EMPTY_REPLICAS.into());
    }

    let data = data.display();
    steps.push(format!(
        "Start {address} with the directory {data}. A shard is not replaced if it serves then, or while \
         another host has a replica of it: see `quorate status`."
    ));
    steps.push(REPLACE_HOSTS.into());
    steps
}

fn numbered(steps: &[String]) -> String {
    let lines = steps.iter().zip(1..).map(|(step, number)| wrap(&format!("{number}. {step}")));
    Vec::from_iter(lines).join("\n")
}
