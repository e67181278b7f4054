//! Fuzzes the reader of configuration files. What it accepts, the command accepts too.

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, Command, value_parser};
use quorate_server::ConfigFile;

/// A command with options of each kind that `quorate serve` has.
fn command() -> Command {
    Command::new("serve").args([
        Arg::new("data").long("data").required(true),
        Arg::new("peer_address").long("peer-address").conflicts_with("cluster"),
        Arg::new("cluster").long("cluster"),
        Arg::new("join").long("join").value_delimiter(',').conflicts_with("cluster"),
        Arg::new("replace").long("replace").requires("join").value_parser(value_parser!(u64).range(1..)),
        Arg::new("insecure").long("insecure").action(ArgAction::SetTrue),
        Arg::new("log").long("log").default_value("text").value_parser(["text", "json"]),
    ])
}

/// The input is the text of a file.
pub fn run(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else { return };
    let Ok(file) = ConfigFile::parse("file", text, &command()) else { return };
    if let Err(error) = file.set_defaults(command()).try_get_matches_from(["serve"]) {
        assert_eq!(error.kind(), ErrorKind::MissingRequiredArgument, "{error}");
    }
}
