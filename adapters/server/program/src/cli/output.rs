//! The option `--output`, which each command that prints a result has.

use clap::{Args, ValueEnum};
use serde_json::Value;
use std::fmt::Display;

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Output {
    /// Output format.
    #[arg(id = "output", short, long, global = true, default_value = "table", value_name = "FORMAT")]
    pub(crate) format: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    Table,
    Json,
}

impl Output {
    /// Prints the result of a command.
    pub(crate) fn print(self, text: impl Display, json: &Value) {
        match self.format {
            Format::Table => println!("{text}"),
            Format::Json => println!("{json}"),
        }
    }

    /// Prints progress or advice. It goes to standard error if standard output is reserved for JSON.
    pub(crate) fn note(self, text: impl Display) {
        match self.format {
            Format::Table => println!("{text}"),
            Format::Json => {
                for line in text.to_string().lines() {
                    eprintln!("{line}");
                }
            }
        }
    }

    /// Prints a result that the [notes](Self::note) have already put into words.
    pub(crate) fn summarize(self, json: &Value) {
        if self.format == Format::Json {
            println!("{json}");
        }
    }
}
