//! Options of `quorate serve` from the environment and from a configuration file.
//!
//! Both sources are added to the definition of the command line. So `clap` validates them like options, and
//! applies their precedence.

use crate::cli::arguments::{Arguments, ConfigArgs, ConfigCommand};
use crate::cli::error::BoxError;
use clap::{Command, CommandFactory, FromArgMatches};
use quorate_node::input::text;
use quorate_server::ConfigFile;
use serde_json::json;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::exit;

/// Exit status if the command line or the configuration is wrong.
const USAGE_STATUS: i32 = 2;
const SERVE: &str = "serve";

/// Parses the command line. If it is invalid, prints the error and exits the process.
pub(crate) fn parse_arguments() -> Arguments {
    let arguments: Vec<_> = std::env::args_os().collect();
    let command = define(&arguments).unwrap_or_else(|error| {
        eprintln!("quorate: {error}");
        exit(USAGE_STATUS)
    });

    let mut matches = command.clone().get_matches_from(arguments);
    Arguments::from_arg_matches_mut(&mut matches).unwrap_or_else(|error| error.with_cmd(&command).exit())
}

/// The definition of the command line, with the values of the configuration file as defaults.
fn define(arguments: &[OsString]) -> Result<Command, String> {
    let command = Arguments::command().mut_subcommand(SERVE, |serve| {
        serve.mut_args(|argument| {
            let variable = format!("QUORATE_{}", argument.get_id().as_str().to_uppercase());
            argument.env(variable).hide_env(true)
        })
    });

    // A first, lenient pass only finds the configuration file.
    let matches = command.clone().ignore_errors(true).try_get_matches_from(arguments);
    let file = matches.ok().and_then(|matches| {
        let serve = matches.subcommand_matches(SERVE)?;
        serve.get_one::<PathBuf>("config").cloned()
    });
    let Some(file) = file else { return Ok(command) };

    let file = read(&file)?;
    Ok(command.mut_subcommand(SERVE, |serve| file.set_defaults(serve)))
}

/// Checks a configuration file.
pub(crate) fn run(ConfigArgs { command, output }: &ConfigArgs) -> Result<(), BoxError> {
    let ConfigCommand::Check { file } = command;
    read(file)?;
    output.print(format!("{} is valid", file.display()), &json!({ "valid": true }));
    Ok(())
}

fn read(path: &Path) -> Result<ConfigFile, String> {
    let name = path.display().to_string();
    let text = text::read(path).map_err(|error| error.to_string())?;
    let serve = Arguments::command().find_subcommand(SERVE).cloned().unwrap_or_default();
    ConfigFile::parse(&name, &text, &serve).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::arguments;
    use std::io::Write;
    use std::time::Duration;
    use tempfile::NamedTempFile;

    fn file(text: &str) -> NamedTempFile {
        let mut file = NamedTempFile::new().expect("a file");
        file.write_all(text.as_bytes()).expect("it is new");
        file
    }

    fn serve(file: &NamedTempFile, options: &[&str]) -> arguments::ServeArgs {
        let path = file.path().to_str().expect("a path");
        let all = ["quorate", SERVE, "--config", path].into_iter().chain(options.iter().copied());
        let all: Vec<OsString> = all.map(OsString::from).collect();
        let matches = define(&all).expect("a valid file").get_matches_from(all);
        match Arguments::from_arg_matches(&matches).expect("valid options").command {
            arguments::Command::Serve(serve) => serve,
            _ => unreachable!("the command is `serve`"),
        }
    }

    #[test]
    fn options_come_from_the_file_unless_they_are_on_the_command_line() {
        let file = file(
            "data = '/data'\nlisten = 'a:1'\njoin = ['b:2', 'c:3']\npeer-address = 'd:4'\ninsecure = true\n\
             connections = 100\nreplace-after = '1h'\n",
        );
        let arguments = serve(&file, &["--listen", "e:5"]);
        assert_eq!(arguments.listen.as_deref(), Some("e:5"));
        assert_eq!(arguments.join, Some(vec!["b:2".to_owned(), "c:3".to_owned()]));
        assert_eq!((arguments.data, arguments.connections), (PathBuf::from("/data"), 100));
        assert_eq!(
            (arguments.insecure, arguments.replace_after),
            (Some(true), Some(Duration::from_secs(3600)))
        );
    }

    #[test]
    fn errors_name_the_line_and_what_to_do() {
        for (text, expected) in [
            ("data = 'x'\n\nlisten-to = 'a:1'\n", ":3: unknown option `listen-to`; did you mean `listen`?"),
            ("color = 'red'", ":1: unknown option `color`; `quorate serve --help` lists all options"),
            ("'listen=a' = 'b'", ":1: unknown option `listen=a`; `quorate serve --help` lists all options"),
            ("help = true", ":1: unknown option `help`; `quorate serve --help` lists all options"),
            ("id = 0", ":1: invalid value '0' for `id`: '0' is not a node ID; IDs are integers from 1"),
            (
                "log-on-disk = 0",
                ":1: invalid value '0' for `log-on-disk`: that is 0 B; give a size from 1.0 MiB",
            ),
            ("insecure = 'maybe'", ":1: invalid value 'maybe' for `insecure`"),
            ("[listen]\nport = 1", ":1: the value must be a text, a number, true or false, or a list"),
            ("cluster = '1=a:1'\njoin = 'b:1'", "cannot be used with"),
            ("id = 1\nlisten = ", ":2: "),
        ] {
            let error = read(file(text).path()).expect_err(text);
            assert!(error.contains(expected), "{error}");
        }
    }
}
