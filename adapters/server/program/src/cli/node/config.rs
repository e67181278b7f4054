//! Options of `quorate serve` from the environment and from a configuration file.
//!
//! Both sources are added to the definition of the command line. So `clap` validates them like options, and
//! applies their precedence.

use crate::cli::arguments::{Arguments, ConfigArgs, ConfigCommand, ServeArgs};
use crate::cli::error::BoxError;
use crate::cli::escape::exit_escaped;
use crate::cli::node::checks::Checked;
use crate::cli::node::environment::variable;
use clap::error::ContextKind;
use clap::{Arg, Command, CommandFactory, FromArgMatches};
use quorate_node::input::text;
use quorate_server::{ConfigFile, has_login};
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

    let matches = command.clone().try_get_matches_from(arguments);
    let mut matches = matches.unwrap_or_else(|error| exit_escaped(&without_login(error)));
    Arguments::from_arg_matches_mut(&mut matches).unwrap_or_else(|error| error.with_cmd(&command).exit())
}

/// Replaces an error that would repeat a URL with a login, because a service's errors reach its log.
fn without_login(error: clap::Error) -> clap::Error {
    match (error.get(ContextKind::InvalidArg), error.get(ContextKind::InvalidValue)) {
        (Some(option), Some(value)) if has_login(&value.to_string()) => {
            clap::Error::raw(error.kind(), format!("'{option}' takes no login; remove it from the URL\n"))
        }
        _ => error,
    }
}

/// The definition of the command line, with the values of the configuration file as defaults.
fn define(arguments: &[OsString]) -> Result<Command, String> {
    let command = with_tls_variable(Arguments::command()).mut_subcommand(SERVE, with_variables);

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

fn with_variables(command: Command) -> Command {
    command.mut_args(with_variable)
}

/// Lets each command take `--tls` from the environment. A command would otherwise take the password from
/// there, and send it in the clear.
fn with_tls_variable(command: Command) -> Command {
    command
        .mut_args(|option| if option.get_id() == "tls" { with_variable(option) } else { option })
        .mut_subcommands(with_tls_variable)
}

fn with_variable(option: Arg) -> Arg {
    let variable = variable(&option);
    option.env(variable).hide_env(true)
}

/// The definition of `quorate serve`, without the environment.
pub(super) fn serve_command() -> Command {
    Arguments::command().find_subcommand(SERVE).cloned().unwrap_or_default()
}

/// Checks a configuration file as `quorate serve --config FILE` would, in the same environment.
pub(crate) async fn run(ConfigArgs { command, output }: &ConfigArgs) -> Result<(), BoxError> {
    let ConfigCommand::Check { file } = command;
    let serve = read(file)?.set_defaults(with_variables(serve_command()));
    let matches = serve.try_get_matches_from([SERVE.as_ref(), "--config".as_ref(), file.as_os_str()]);
    let arguments = matches.and_then(|matches| ServeArgs::from_arg_matches(&matches));
    let arguments = arguments.map_err(|error| format!("{}: {}", file.display(), summary(error)))?;
    Checked::new(&arguments).await?;

    output.print(format!("{} is valid", file.display()), &json!({ "valid": true }));
    Ok(())
}

/// The first paragraph of an error, on one line. The usage that follows it does not apply to a file.
fn summary(error: clap::Error) -> String {
    let message = without_login(error).to_string();
    let lines = message.trim_start_matches("error: ").lines().take_while(|line| !line.is_empty());
    Vec::from_iter(lines.map(str::trim)).join(" ")
}

fn read(path: &Path) -> Result<ConfigFile, String> {
    let name = path.display().to_string();
    let text = text::read(path).map_err(|error| error.to_string())?;
    ConfigFile::parse(&name, &text, &serve_command()).map_err(|error| error.to_string())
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
            ("join = 'redis://:secret@a:1'", ":1: `join` takes no login; remove it from the URL"),
            ("insecure = 'maybe'", ":1: invalid value 'maybe' for `insecure`: write true or false"),
            ("rejoin = 'no'", ":1: invalid value 'no' for `rejoin`: write true or false"),
            ("tls = true", ":1: `tls` takes DIR, and not true or false"),
            ("log = false", ":1: `log` takes text or json, and not true or false"),
            ("connections = 0", ":1: invalid value '0' for `connections`: give a number from 1"),
            ("[listen]\nport = 1", ":1: the value must be a text, a number, true or false, or a list"),
            ("cluster = '1=a:1'\njoin = 'b:1'", "cannot be used with"),
            ("id = 1\nlisten = ", ":2: "),
        ] {
            let error = read(file(text).path()).expect_err(text);
            assert!(error.contains(expected), "{error}");
        }
    }
}
