//! The command line.

use crate::exploration::Exploration;
use crate::files;
use crate::pages::{Playground, View};
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Parser, Subcommand, ValueEnum};
use quorate_server_sim::machines;
use quorate_workloads::SimulatedMachine;
use quorate_workloads::operator::Action;
use std::ops::Range;
use std::path::PathBuf;
use std::str::FromStr;

/// Simulates a cluster with many seeds, and checks its invariants at every step.
///
/// Each seed draws faults of the network, disks, processes and clocks. The exit status is 1 if an invariant
/// is violated, or if 300 seeds or more never reach a declared fault, rare path or known violation. A search
/// with --seconds only lists those, because its number of seeds depends on the host.
#[derive(Debug, Parser)]
#[command(name = "quorate-sim", version, args_conflicts_with_subcommands = true)]
pub(crate) struct Options {
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
    /// Protocol to simulate.
    #[arg(long, default_value = "raft", value_parser = workload_parser(|_| true))]
    pub(crate) workload: &'static SimulatedMachine,
    /// Prints the names of the workloads, one a line, and exits.
    #[arg(long, exclusive = true)]
    pub(crate) list: bool,
    /// Number of nodes. By default each seed draws it: three for half of the seeds, five for a quarter.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=9))]
    pub(crate) nodes: Option<u8>,
    /// Number of seeds, or a range such as 7000..8000. A range without an end needs --seconds.
    #[arg(long, default_value = "300")]
    pub(crate) seeds: Seeds,
    /// Starts no further seed after this time. The first seed always runs.
    #[arg(long, conflicts_with = "seed")]
    pub(crate) seconds: Option<u64>,
    /// Gives each run an operator with this action. For replica, server-nodes and shards.
    #[arg(long, value_name = "ACTION", value_parser = action_parser())]
    pub(crate) with: Vec<&'static str>,
    /// Runs one seed only.
    #[arg(long, conflicts_with = "seeds")]
    pub(crate) seed: Option<u64>,
    /// Writes the run as one HTML page. A violation is shrunk, and its cause is printed. Needs --seed.
    #[arg(long, requires = "seed", value_parser = files::page, value_name = "FILE")]
    pub(crate) report: Option<PathBuf>,
    /// Writes a line for each event of the run: JSON if the name ends with .jsonl, or else text. Needs
    /// --seed.
    #[arg(long, requires = "seed", value_parser = files::trace, value_name = "FILE")]
    pub(crate) trace: Option<PathBuf>,
    /// Writes the operations of the clients to this file, one JSON object a line. Needs --seed and --workload
    /// lock.
    #[arg(long, requires = "seed", value_parser = files::history, value_name = "FILE")]
    pub(crate) history: Option<PathBuf>,
    /// Writes the steps of the specification that the run takes, one JSON value a line. Needs --seed.
    #[arg(long, requires = "seed", value_parser = files::steps, value_name = "FILE")]
    pub(crate) steps: Option<PathBuf>,
    /// Number of seeds that run at the same time.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub(crate) jobs: u16,
    /// Format of the summary.
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Text)]
    pub(crate) output: OutputFormat,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Explore(Exploration),
    View(View),
    Playground(Playground),
    /// Draws the pictures in docs/pictures again.
    Pictures,
}

/// Accepts the names of [`machines`], and describes them in `--help`.
pub(crate) fn workload_parser(
    is_accepted: fn(&SimulatedMachine) -> bool,
) -> impl TypedValueParser<Value = &'static SimulatedMachine> {
    let names = machines()
        .filter(|workload| is_accepted(workload))
        .map(|workload| PossibleValue::new(workload.name).help(workload.about));
    PossibleValuesParser::new(names).map(|name| {
        machines().find(|workload| workload.name == name).expect("the parser accepts names of workloads only")
    })
}

fn action_parser() -> impl TypedValueParser<Value = &'static str> {
    PossibleValuesParser::new(Action::NAMES).map(|name| {
        *Action::NAMES.iter().find(|known| **known == name).expect("the parser accepts no other name")
    })
}

/// Format of the summary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFormat {
    /// Tables of faults and rare paths, and a summary line.
    Text,
    /// One JSON object.
    Json,
}

/// A range of seeds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Seeds(pub(crate) Range<u64>);

impl FromStr for Seeds {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |text: &str| text.parse::<u64>().map_err(|error| format!("{text:?}: {error}"));
        let range = match text.split_once("..") {
            Some((first, "")) => number(first)?..u64::MAX,
            Some((first, end)) => number(first)?..number(end)?,
            None => 0..number(text)?,
        };
        if range.is_empty() { Err("the range is empty".into()) } else { Ok(Self(range)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_a_number_or_a_range() {
        assert_eq!("10".parse(), Ok(Seeds(0..10)));
        assert_eq!("7..9".parse(), Ok(Seeds(7..9)));
        assert_eq!("7..".parse(), Ok(Seeds(7..u64::MAX)));
        assert!("9..7".parse::<Seeds>().is_err());
        assert!("x".parse::<Seeds>().is_err());
    }
}
