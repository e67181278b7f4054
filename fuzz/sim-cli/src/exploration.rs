//! The command `quorate-sim explore`.

use crate::files;
use crate::options::workload_parser;
use crate::{pages, say};
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use indicatif::{HumanCount, ProgressBar, ProgressStyle};
use quorate_sim::explore::{Bounds, RequestKind};
use quorate_sim::report::{Page, Run};
use quorate_workloads::SimulatedMachine;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Searches all schedules of a small cluster, and prints the shortest one that violates an invariant.
///
/// From each state, the search tries every possible step: a message arrives or is lost, the timers of a node
/// expire, a write becomes durable, a snapshot request completes, or a node gets the next client request. The
/// exit status is 1 if an invariant is violated, or if a protocol that is known to violate one does not.
#[derive(Debug, Args)]
pub(crate) struct Exploration {
    /// Protocol to search.
    #[arg(long, default_value = "raft", value_parser = workload_parser(|workload| workload.search.is_some()))]
    workload: &'static SimulatedMachine,
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=5))]
    nodes: u8,
    /// How often the timers of a node expire. In Raft, this starts an election.
    #[arg(long, default_value_t = 2)]
    timeouts: u8,
    /// The client requests, in order. None without a value.
    #[arg(long, value_parser = kind_parser(), value_delimiter = ',', num_args = 0.., default_value = "write")]
    requests: Vec<RequestKind>,
    /// Lets node 1 lead before the search, and submits these requests to it. All messages arrive meanwhile.
    #[arg(long, value_parser = kind_parser(), value_delimiter = ',', num_args = 0..)]
    #[arg(value_name = "REQUESTS", hide_possible_values = true)]
    setup: Option<Vec<RequestKind>>,
    /// How often a node crashes and restarts.
    #[arg(long, default_value_t = 0)]
    restarts: u8,
    /// Messages may arrive several times.
    #[arg(long)]
    duplicates: bool,
    /// Raft uses pre-vote and check-quorum, as it does by default outside a search.
    #[arg(long)]
    pre_vote: bool,
    /// Ends the search after this number of states. A million takes 200 to 400 MB.
    #[arg(long, default_value_t = 20_000_000)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000_000_000))]
    max_states: u32,
    /// Writes the schedule of a violation as one HTML page.
    #[arg(long, value_parser = files::page, value_name = "FILE")]
    report: Option<PathBuf>,
}

fn kind_parser() -> impl TypedValueParser<Value = RequestKind> {
    PossibleValuesParser::new(RequestKind::NAMED.map(|(name, _)| name)).map(|given| {
        let named = RequestKind::NAMED.into_iter().find(|(name, _)| *name == given);
        named.expect("the parser accepts these names only").1
    })
}

impl Exploration {
    /// Searches, and prints the result. Returns whether it is the expected one.
    pub(crate) fn run(&self) -> io::Result<bool> {
        let Self {
            workload,
            nodes,
            timeouts,
            ref requests,
            ref setup,
            restarts,
            duplicates,
            pre_vote,
            max_states,
            ..
        } = *self;
        let bounds = Bounds {
            nodes: nodes.into(),
            timeouts,
            requests,
            setup: setup.as_deref(),
            restarts,
            duplicates,
            pre_vote,
            max_states: max_states as usize,
        };
        let begin = Instant::now();
        let style = ProgressStyle::with_template("{spinner} {human_pos} states, {per_sec}, {msg}");
        let bar = ProgressBar::new_spinner().with_style(style.expect("the template is well-formed"));
        bar.enable_steady_tick(Duration::from_millis(200));
        let search = workload.search.expect("the parser accepts explored workloads only");
        let report = search(bounds, &mut |depth, states| {
            bar.set_position(states as u64);
            bar.set_message(format!("schedules of {depth} steps"));
        });
        bar.finish_and_clear();
        let report = match report {
            Ok(report) => report,
            Err(kind) => {
                let named = RequestKind::NAMED.into_iter().find(|(_, named)| *named == kind);
                let (name, _) = named.expect("each kind has a name");
                let problem =
                    format!("the search of {workload} cannot submit `{name}`: change --requests or --setup");
                return Err(io::Error::other(problem));
            }
        };
        if let Some(counterexample) = &report.counterexample {
            say(counterexample);
            let mut run = Run::of(counterexample.events.clone());
            run.test = counterexample.to_string();
            self.report
                .iter()
                .try_for_each(|path| pages::write(path, Page::of(workload.name, run.clone()).html()))?;
        } else if self.report.is_some() {
            eprintln!("no page is written, because no schedule violates an invariant");
        }
        let violated = report.counterexample.as_ref().map(|counterexample| counterexample.broken.invariant);
        let is_expected = violated == workload.known_violation;
        let seconds = begin.elapsed().as_secs_f64();
        say(format_args!(
            "{workload}: {} states, up to {} steps, {seconds:.1} s ({:.1} million states a minute), {}",
            HumanCount(report.states as u64),
            report.depth,
            report.states as f64 * 60e-6 / seconds,
            match (violated, report.is_complete) {
                (Some(_), _) if is_expected => "violated, as is known of this protocol",
                (Some(_), _) => "violated",
                (None, false) => "not searched to the end, no violation so far: raise --max-states",
                (None, true) if is_expected => "searched to the end without a violation",
                (None, true) => "searched to the end without the known violation: raise the bounds",
            }
        ));
        Ok(is_expected)
    }
}
