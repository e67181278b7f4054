//! Configuration files: options of a command in TOML.

use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, ArgAction, Command};
use std::error::Error;
use toml::de::{DeTable, DeValue};

/// The options in a configuration file, validated against the definition of a command.
#[derive(Debug)]
pub struct ConfigFile(Vec<Entry>);

#[derive(Debug)]
struct Entry {
    id: String,
    value: String,
    /// The option as it would be on a command line. `None` for a flag that is not set.
    argument: Option<String>,
}

/// Why a configuration file is not valid. The message has the name of the file, the line and the problem.
#[derive(Debug, thiserror::Error)]
#[error("{place}: {source}")]
pub struct ConfigError {
    place: String,
    source: Box<dyn Error + Send + Sync>,
}

impl ConfigError {
    fn new(place: impl Into<String>, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self { place: place.into(), source: source.into() }
    }
}

impl ConfigFile {
    /// Parses the text of a file. Checks each option by itself, and then all options together. Required
    /// options may be missing, because they can also come from the command line.
    ///
    /// # Errors
    /// The text is not TOML, or an option is unknown, has an invalid value, or conflicts with another.
    pub fn parse(name: &str, text: &str, command: &Command) -> Result<Self, ConfigError> {
        let place = |offset: usize| {
            let breaks = text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
            format!("{name}:{}", breaks + 1)
        };
        let table = DeTable::parse(text).map_err(|error| {
            let place = error.span().map_or_else(|| name.to_owned(), |span| place(span.start));
            ConfigError::new(place, format!("this is not TOML: {}", error.message()))
        })?;
        let command = command.clone().mut_args(|argument| argument.required(false));

        let mut entries = Vec::new();
        for (key, value) in table.get_ref() {
            let entry = Entry::parse(key.get_ref(), value.get_ref(), &command);
            entries.push(entry.map_err(|error| ConfigError::new(place(key.span().start), error))?);
        }

        match check(&command, entries.iter().filter_map(|entry| entry.argument.as_deref())) {
            Err(error) if error.kind() == ErrorKind::ArgumentConflict => {
                let [one, other] = [ContextKind::InvalidArg, ContextKind::PriorArg]
                    .map(|kind| error.get(kind).map(ToString::to_string).unwrap_or_default());
                Err(ConfigError::new(name, format!("{one} cannot be used with {other}")))
            }
            Ok(()) | Err(_) => Ok(Self(entries)),
        }
    }

    /// Makes the values the defaults of the command's options.
    #[must_use]
    pub fn set_defaults(self, mut command: Command) -> Command {
        for Entry { id, value, .. } in self.0 {
            command = command.mut_arg(id, |argument| argument.required(false).default_value(value));
        }
        command
    }
}

impl Entry {
    /// Converts one key and value of the file to a command-line option, and validates the option with
    /// `command`.
    fn parse(key: &str, value: &DeValue<'_>, command: &Command) -> Result<Self, String> {
        let definition = command.get_arguments().find(|argument| argument.get_long() == Some(key));
        let definition = definition.ok_or_else(|| unknown(key, command))?;
        let choices = choices(definition);
        if matches!(value, DeValue::Boolean(_)) && !choices.iter().any(|choice| choice == "true") {
            let form = definition.get_value_names().and_then(<[_]>::first).filter(|_| choices.is_empty());
            let accepted = form.map_or_else(|| choices.join(" or "), ToString::to_string);
            return Err(format!("`{key}` takes {accepted}, and not true or false"));
        }

        let value =
            value_text(value).ok_or("the value must be a text, a number, true or false, or a list")?;
        let argument = match value.as_str() {
            "false" if is_flag(definition) => None,
            "true" if is_flag(definition) => Some(format!("--{key}")),
            _ => Some(format!("--{key}={value}")),
        };

        match check(command, argument.as_deref()) {
            // A missing required option is not an error here, because that option can come from the command
            // line or the environment.
            Err(error) if error.kind() != ErrorKind::MissingRequiredArgument => {
                if has_login(&value) {
                    return Err(format!("`{key}` takes no login; remove it from the URL"));
                }

                let reason = match error.source() {
                    _ if !choices.is_empty() => format!(": write {}", choices.join(" or ")),
                    Some(reason) => format!(": {reason}"),
                    None => String::new(),
                };
                Err(format!("invalid value '{value}' for `{key}`{reason}"))
            }
            Ok(()) | Err(_) => Ok(Self { id: definition.get_id().to_string(), value, argument }),
        }
    }
}

/// Returns true if an invalid value may be a URL with a password, which no error must repeat.
#[must_use]
pub fn has_login(value: &str) -> bool {
    value.split_once("://").is_some_and(|(_, rest)| rest.contains('@'))
}

fn is_flag(argument: &Arg) -> bool {
    matches!(argument.get_action(), ArgAction::SetTrue)
}

/// The values that an option accepts. Empty if they cannot be listed.
fn choices(argument: &Arg) -> Vec<String> {
    if is_flag(argument) {
        return vec!["true".to_owned(), "false".to_owned()];
    }
    argument.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect()
}

fn check<'a>(command: &'a Command, arguments: impl IntoIterator<Item = &'a str>) -> Result<(), clap::Error> {
    let arguments = [command.get_name()].into_iter().chain(arguments);
    command.clone().try_get_matches_from(arguments).map(|_| ())
}

/// The value as it would be written on a command line. The items of a list are separated by commas.
fn value_text(value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => {
            Some(i128::from_str_radix(number.as_str(), number.radix()).ok()?.to_string())
        }
        DeValue::Float(number) => Some(number.as_str().to_owned()),
        DeValue::Boolean(flag) => Some(flag.to_string()),
        DeValue::Array(items) => {
            let items: Option<Vec<_>> = items.iter().map(|item| value_text(item.get_ref())).collect();
            Some(items?.join(","))
        }
        DeValue::Datetime(_) | DeValue::Table(_) => None,
    }
}

/// The error message for an unknown option, with clap's suggestion of a similar option if there is one.
fn unknown(key: &str, command: &Command) -> String {
    let error = check(command, [&*format!("--{key}")]).err();
    let similar = error.as_ref().and_then(|error| error.get(ContextKind::SuggestedArg));
    let hint = match similar {
        Some(similar) => format!("did you mean `{}`?", similar.to_string().trim_start_matches('-')),
        None => format!("`quorate {} --help` lists all options", command.get_name()),
    };
    format!("unknown option `{key}`; {hint}")
}
