//! Generates the references of commands and settings from the help texts, and checks that they are current.

use std::fs;
use std::path::Path;

use clap::builder::StyledStr;
use clap::{Arg, Command, CommandFactory};

use crate::cli::arguments::Arguments;

/// Each page is written by hand up to this line.
const MARKER: &str = "<!-- The rest is generated from the help texts. To update it, run: \
    UPDATE_PAGES=1 cargo test -p quorate-server --bin quorate pages -->\n";
/// The command whose options are the settings of the server.
const SERVE: &str = "serve";
/// An option that this many commands share is described only once.
const COMMON_USES: usize = 10;

#[test]
fn page_of_commands_is_current() {
    let root = root();
    let commands = descendants(&root);
    let rows = Vec::from_iter(commands.iter().flat_map(|command| arguments(command)).map(row));
    let is_common = |argument: &&Arg| {
        let own = row(argument);
        rows.iter().filter(|row| **row == own).count() >= COMMON_USES
    };

    let mut common = Vec::from_iter(commands.iter().flat_map(|command| arguments(command)).filter(is_common));
    common.sort_by_key(|argument| argument.get_id());
    common.dedup_by_key(|argument| argument.get_id());

    let index = root.get_subcommands().filter(|command| !command.is_hide_set()).map(|command| {
        let name = command.get_name();
        format!("| [`{name}`](#quorate-{name}) | {} |\n", markdown(&text(command.get_about())))
    });
    let mut blocks = vec![
        markdown(&text(root.get_long_about())),
        format!("| command | purpose |\n|--|--|\n{}", String::from_iter(index)),
        "## Common options".to_owned(),
        table(&common),
    ];
    blocks.extend(commands.iter().flat_map(|command| section(command, is_common)));
    check("docs/server/reference/commands.md", &blocks);
}

#[test]
fn page_of_settings_is_current() {
    let root = root();
    let serve = root.find_subcommand(SERVE).expect("the server has this command");
    check("docs/server/reference/settings.md", &[table(&Vec::from_iter(arguments(serve)))]);
}

/// Compares the generated part of a page with these blocks, or replaces it if `UPDATE_PAGES` is set.
fn check(page: &str, blocks: &[String]) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").join(page);
    let stored = fs::read_to_string(&path).expect(page);
    let (head, _) = stored.split_once(MARKER).unwrap_or_else(|| panic!("{page} lacks the line {MARKER}"));
    let body = String::from_iter(blocks.iter().map(|block| format!("\n{}\n", block.trim_end())));
    let current = format!("{head}{MARKER}{body}");

    if std::env::var_os("UPDATE_PAGES").is_some() {
        fs::write(&path, current).expect(page);
    } else {
        assert!(
            stored == current,
            "{page} differs from the help texts: run \
             `UPDATE_PAGES=1 cargo test -p quorate-server --bin quorate pages`"
        );
    }
}

/// The command line, in which each command has its full name and the arguments that it inherits.
fn root() -> Command {
    let mut root = Arguments::command().disable_help_subcommand(true);
    root.build();
    root
}

/// The commands below `parent` that the help shows, each followed by its own.
fn descendants(parent: &Command) -> Vec<&Command> {
    let children = parent.get_subcommands().filter(|command| !command.is_hide_set());
    children.flat_map(|child| [child].into_iter().chain(descendants(child))).collect()
}

fn arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|argument| !argument.is_hide_set() && argument.get_id() != "help")
}

fn section(command: &Command, is_common: impl Fn(&&Arg) -> bool) -> Vec<String> {
    let name = command.get_bin_name().expect("the command line is built");
    let mut blocks = vec![
        format!("{} {name}", "#".repeat(name.split(' ').count())),
        markdown(&text(command.get_long_about().or(command.get_about()))),
        format!("```text\n{}\n```", command.clone().render_usage()),
    ];

    let (common, own): (Vec<_>, Vec<_>) = arguments(command).partition(is_common);
    if command.get_name() == SERVE {
        blocks.push("Its options are [the settings of the server](settings.md).".to_owned());
    } else if !own.is_empty() {
        blocks.push(table(&own));
    }
    if !common.is_empty() {
        let names = common.iter().filter_map(|argument| argument.get_long());
        let names = Vec::from_iter(names.map(|name| format!("`--{name}`")));
        blocks.push(format!("[Common options](#common-options): {}.", names.join(", ")));
    }
    blocks
}

fn table(arguments: &[&Arg]) -> String {
    let rows = String::from_iter(arguments.iter().map(|argument| row(argument)));
    format!("| argument | default | meaning |\n|--|--|--|\n{rows}")
}

fn row(argument: &Arg) -> String {
    let short = argument.get_short().map(|short| format!("`-{short}`, ")).unwrap_or_default();
    let help = text(argument.get_long_help().or(argument.get_help())).replace("\n\n", " ");

    // The help names those defaults itself that the parser does not apply.
    let (default, mut meaning) = match help.split_once(" [default: ") {
        Some((before, rest)) => {
            let (default, after) = rest.split_once(']').expect("the default ends");
            (markdown(default), markdown(&format!("{before}{after}")))
        }
        None => (parser_default(argument), markdown(&help)),
    };
    for value in argument.get_possible_values() {
        let help = value.get_help().map(|help| format!(": {}", markdown(&text(Some(help)))));
        meaning += &format!("<br>- `{}`{}", value.get_name(), help.unwrap_or_default());
    }

    let cells = [format!("{short}`{argument}`"), default, meaning].map(|cell| cell.replace('|', "\\|"));
    format!("| {} |\n", cells.join(" | "))
}

fn parser_default(argument: &Arg) -> String {
    let is_shown = argument.get_action().takes_values() && !argument.is_hide_default_value_set();
    match argument.get_default_values() {
        [value] if is_shown && !value.is_empty() => format!("`{}`", value.display()),
        _ if argument.is_required_set() => "required".to_owned(),
        _ => String::new(),
    }
}

/// A help text with the full stop that clap removes.
fn text(help: Option<&StyledStr>) -> String {
    let help = help.expect("each command and argument has a help text").to_string();
    format!("{}.", help.trim_end_matches('.'))
}

/// Marks as code the words that Markdown would change, such as options and URLs.
fn markdown(help: &str) -> String {
    let mark = |word: &str| {
        let code = word.trim_start_matches('(').trim_end_matches([' ', '\n', '.', ',', ';', ':', ')']);
        let is_code = code.contains("--") || code.contains("://") || code.contains(['<', '*', '\\', '_']);
        if is_code { word.replacen(code, &format!("`{code}`"), 1) } else { word.to_owned() }
    };

    let parts = help.split('`').enumerate().map(|(number, part)| match number % 2 {
        0 => String::from_iter(part.split_inclusive([' ', '\n']).map(mark)),
        _ => format!("`{part}`"),
    });
    parts.collect()
}
