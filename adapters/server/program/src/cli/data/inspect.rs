//! `quorate inspect`: shows the data directory of a stopped node.

use crate::cli::arguments::InspectArgs;
use crate::cli::error::BoxError;
use crate::cli::escape::escape;
use crate::cli::output::Format;
use crate::cli::terminal::{spinner, table, wrap};
use quorate::cluster::{Role, Row};
use quorate::{CommandIndex, Index};
use quorate_node::backup::{InspectedLog, Inspection, LoggedCommand, LoggedEntry, Selection};
use quorate_node::replica::offline;
use quorate_node::shards::offline::{is_part_of_host, name_of, shard_of};
use serde_json::{Value, json};
use std::process::ExitCode;

const DAMAGED_STATUS: u8 = 3;
/// Bytes in a line of a hexadecimal dump.
const DUMP_WIDTH: usize = 16;

pub(crate) fn run(arguments: &InspectArgs) -> Result<ExitCode, BoxError> {
    let InspectArgs { directory, entries, first, command, output } = arguments;
    let selection = match (command, first) {
        (Some(index), _) => Selection::Command(CommandIndex::new(*index)),
        (None, Some(first)) => Selection::From(Index::new(*first), *entries),
        (None, None) => Selection::Last(*entries),
    };

    let application = offline::application_of(directory)?;
    if application.is_none() && command.is_some() {
        return Err("--command is for services on the library, and this is a lock server; omit it".into());
    }

    if application.as_deref().is_some_and(|name| name_of(name).is_some() && !is_part_of_host(name, directory))
    {
        let directory = directory.display();
        return Err(
            format!("{directory} is a host of shards; inspect each {directory}/shard-N instead").into()
        );
    }

    let progress = spinner("checking the snapshots and the log");
    let inspection = match application {
        Some(_) => offline::inspect(directory, selection)?,
        None => quorate_server::inspect(directory, selection)?,
    };
    drop(progress);

    let first_entry = inspection.log.iter().flat_map(|log| &log.entries).next();
    match (output.format, command, first_entry) {
        (_, Some(index), None) if inspection.damage.is_empty() => {
            return Err(format!(
                "this log has no command with index {index}: it ends earlier, or its snapshot covers the \
                 index, so try another node. If this very node has panicked there, it did so in a tick or \
                 a migration, which only a corrected program can pass"
            )
            .into());
        }
        (Format::Json, ..) => println!("{}", to_json(application.as_deref(), &inspection)),
        (Format::Table, Some(_), Some(entry)) => {
            print_commands(entry, application.as_deref().and_then(shard_of))
        }
        (Format::Table, ..) => print_directory(application.as_deref(), &inspection),
    }
    Ok(if inspection.damage.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(DAMAGED_STATUS) })
}

fn print_directory(application: Option<&str>, inspection: &Inspection) {
    let program = application
        .map_or_else(|| "the lock server".into(), |name| format!("the application '{}'", escape(name)));
    match &inspection.identity {
        Some(node) => {
            println!(
                "node {} of cluster {:016x}: {program}, version {}",
                node.id.get(),
                node.cluster.get(),
                node.version
            );
        }
        None => println!("a node of {program}, which has lost its identity"),
    }

    let members = inspection
        .members
        .iter()
        .map(|row| [row.id.get().to_string(), state(row).into(), row.node.address.clone()]);
    print_table(["node", "state", "peers"], members);

    let log = inspection.log.iter().map(|InspectedLog { snapshot, commit, last, .. }| {
        [snapshot.get(), commit.get(), last.index.get(), last.term.get()].map(|number| number.to_string())
    });
    print_table(["snapshot", "committed", "last entry", "term"], log);

    let snapshots = inspection.snapshots.iter().map(|(id, stored_bytes)| {
        [id.last_included.index.get(), id.size_bytes, *stored_bytes].map(|number| number.to_string())
    });
    print_table(["snapshot", "bytes", "stored"], snapshots);
    print_table(["entry", "term", "content"], inspection.log.iter().flat_map(entry_rows));

    for damage in &inspection.damage {
        println!("\n{}", wrap(&format!("damage: {damage}")));
    }
    if inspection.damage.is_empty() {
        println!("\nThe log and the snapshots have no damage.");
        println!("Settings and a state on disk, such as redb's, are checked only at the start.");
    }
}

/// Prints a table after an empty line, unless it has no rows.
fn print_table<const N: usize>(titles: [&str; N], rows: impl Iterator<Item = [String; N]>) {
    let mut rows = rows.peekable();
    if rows.peek().is_some() {
        println!("\n{}", table(titles, rows));
    }
}

/// One row for each command of a replica, and one for each other entry.
fn entry_rows(log: &InspectedLog) -> Vec<[String; 3]> {
    let mut rows = Vec::new();
    for LoggedEntry { position, content, commands, .. } in &log.entries {
        let row =
            |content: String| [position.index.get().to_string(), position.term.get().to_string(), content];

        if commands.is_empty() {
            rows.push(row(content.clone()));
        }
        rows.extend(
            commands
                .iter()
                .map(|command| row(format!("command {}  {}", command.name, printable(&command.bytes)))),
        );
    }
    rows
}

fn print_commands(entry: &LoggedEntry, shard: Option<usize>) {
    let lost = shard.map(|number| format!(" --lost shard-{number}")).unwrap_or_default();
    let index = entry.position.index.get();
    for LoggedCommand { name, bytes, .. } in &entry.commands {
        println!("command {name} in entry {index}\n{} bytes in postcard's encoding:\n", bytes.len());
        for line in bytes.chunks(DUMP_WIDTH) {
            println!("  {:<48} {}", hexadecimal(line, " "), printable(line));
        }
        println!(
            "\nTo start a new cluster without this command, stop all nodes, and run:\n\
             \n  quorate recover --from DIR,... --data NEW{lost} --skip {name}"
        );
    }
}

fn to_json(application: Option<&str>, inspection: &Inspection) -> Value {
    let command = |LoggedCommand { name, index, bytes, .. }: &LoggedCommand| {
        let bytes = hexadecimal(bytes, "");
        json!({ "name": name, "index": index, "bytes": bytes })
    };
    let entry = |LoggedEntry { position, content, commands, .. }: &LoggedEntry| {
        let commands = Value::from_iter(commands.iter().map(command));
        json!({ "index": position.index, "term": position.term, "content": content, "commands": commands })
    };
    let log = |InspectedLog { snapshot, commit, last, entries, .. }: &InspectedLog| {
        let entries = Value::from_iter(entries.iter().map(entry));
        json!({ "snapshot": snapshot, "commit": commit, "last": last, "entries": entries })
    };
    let snapshots = inspection.snapshots.iter().map(|(id, stored_bytes)| {
        json!({ "last": id.last_included, "bytes": id.size_bytes, "stored": stored_bytes })
    });
    let member = |row: &Row| json!({ "id": row.id, "state": state(row), "peer_address": row.node.address });

    let identity = inspection.identity.as_ref();
    json!({
        "application": application,
        "cluster": identity.map(|identity| format!("{:016x}", identity.cluster.get())),
        "node": identity.map(|identity| identity.id),
        "version": identity.map(|identity| identity.version),
        "members": Value::from_iter(inspection.members.iter().map(member)),
        "snapshots": Value::from_iter(snapshots),
        "log": inspection.log.as_ref().map(log),
        "damage": inspection.damage,
    })
}

/// The state of a member, in the words of `quorate members`.
const fn state(row: &Row) -> &'static str {
    match (row.removal, row.joining, row.role) {
        (Some(_), ..) => "removed",
        (None, Some(_), _) => "joining",
        (None, None, Role::Voter) => "member",
        (None, None, Role::Spare) => "spare",
        (None, None, Role::Learner) => "learner",
    }
}

fn hexadecimal(bytes: &[u8], separator: &str) -> String {
    Vec::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))).join(separator)
}

/// The bytes as ASCII, with a dot for each one that a terminal would not show.
fn printable(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| if matches!(byte, b' '..=b'~') { char::from(*byte) } else { '.' }).collect()
}
