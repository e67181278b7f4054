//! Runs the seeds of one command, and prints the progress and the summary.

use crate::options::{Options, OutputFormat};
use crate::{pages, say};
use indicatif::{ProgressBar, ProgressStyle};
use quorate_sim::{Coverage, Fault, Outcome, SimRng, Simulation, Violation, write_trace};
use quorate_workloads::SimulatedMachine;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// From this number of seeds on, every declared fault, rare path and known violation must occur.
const MIN_SEEDS_FOR_COVERAGE: u64 = 300;

/// The numbers of nodes from which a seed draws. Most clusters have three.
const NODE_COUNTS: [u8; 16] = [1, 2, 4, 7, 5, 5, 5, 5, 3, 3, 3, 3, 3, 3, 3, 3];

/// Violations of one invariant that are printed; the summary counts all.
const MAX_PRINTED_VIOLATIONS: usize = 2;

/// The seeds to run, and the options of the command.
pub(crate) struct Campaign<'o> {
    options: &'o Options,
    seeds: Range<u64>,
}

/// The sum of the reports.
struct Summary {
    worlds: u64,
    events: u64,
    simulated: Duration,
    /// The sum of the digests, which does not depend on the order in which the jobs finish.
    digest: u64,
    faults: Coverage,
    paths: Coverage,
    /// The number of runs that have needed each exception.
    exceptions: BTreeMap<&'static str, u64>,
    violations: Vec<Violation>,
    known_violations: Vec<Violation>,
}

impl Summary {
    fn add(&mut self, Outcome { report, violation, known_violation, exceptions, .. }: Outcome) {
        self.worlds += 1;
        self.events += report.events;
        self.simulated += report.simulated;
        self.digest = self.digest.wrapping_add(report.digest);
        self.faults.merge(&report.faults);
        self.paths.merge(&report.paths);
        for exception in exceptions {
            *self.exceptions.entry(exception).or_default() += 1;
        }
        self.violations.extend(violation);
        self.known_violations.extend(known_violation);
    }

    /// Declared faults, rare paths and known violations that never occurred, except for the exempt faults.
    fn unreached(&self, workload: &SimulatedMachine) -> Vec<&'static str> {
        let faults = self.faults.unreached().filter(|name| workload.meets(name));
        let violation = workload.known_violation.filter(|_| self.known_violations.is_empty());
        faults.chain(self.paths.unreached()).chain(violation).collect()
    }
}

impl<'o> Campaign<'o> {
    pub(crate) fn new(options: &'o Options) -> Self {
        let seeds = match options.seed {
            Some(seed) => seed.min(u64::MAX - 1)..seed.saturating_add(1),
            None => options.seeds.0.clone(),
        };
        Self { options, seeds }
    }

    /// Runs all seeds and prints the summary. Returns `false` after a violation or if coverage is incomplete.
    pub(crate) fn run(&self) -> io::Result<bool> {
        if self.options.seeds.0.end == u64::MAX && self.options.seconds.is_none() {
            return Err(io::Error::other("--seeds has no end: add one, or --seconds"));
        }

        let begin = Instant::now();
        let summary = Summary {
            worlds: 0,
            events: 0,
            simulated: Duration::ZERO,
            digest: 0,
            faults: Coverage::of(Fault::NAMES),
            paths: Coverage::of(&[]),
            exceptions: BTreeMap::new(),
            violations: Vec::new(),
            known_violations: Vec::new(),
        };
        let sum = Mutex::new(summary);
        let has_time = || self.options.seconds.is_none_or(|seconds| begin.elapsed().as_secs() < seconds);
        let seeds = Mutex::new(self.seeds.clone().take_while(|seed| *seed == self.seeds.start || has_time()));
        let next_seed = || seeds.lock().expect("no job panics while it holds the lock").next();

        let bar = self.progress();
        let work = || -> io::Result<()> {
            while let Some(seed) = next_seed() {
                let outcome = self.run_one(self.simulation(seed))?;
                sum.lock().expect("no job panics while it holds the lock").add(outcome);
                bar.inc(1);
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let jobs: Vec<_> = (0..self.options.jobs).map(|_| scope.spawn(work)).collect();
            jobs.into_iter().try_for_each(|job| job.join().expect("a world catches panics"))
        })?;
        bar.finish_and_clear();
        let mut sum = sum.into_inner().expect("a world catches panics");
        sum.violations.sort_by_key(|violation| violation.seed);
        sum.known_violations.sort_by_key(|violation| violation.seed);
        if let Some(action) =
            self.options.with.iter().find(|action| sum.paths.iter().all(|(name, _)| name != **action))
            && sum.violations.is_empty()
        {
            return Err(io::Error::other(format!("--with: no run of this workload has the action {action}")));
        }

        let has_passed = self.print_summary(&sum, begin.elapsed());
        self.options.report.iter().try_for_each(|path| self.write_report(path))?;
        Ok(has_passed)
    }

    fn simulation(&self, seed: u64) -> Simulation {
        Simulation::random(seed, self.nodes(seed).into()).with_actions(&self.options.with)
    }

    /// The draw has a generator of its own, so `--nodes` with its result gives the same run.
    fn nodes(&self, seed: u64) -> u8 {
        self.options.nodes.unwrap_or_else(|| SimRng::seeded(!seed).choose(&NODE_COUNTS))
    }

    /// Runs a seed, and writes the files that were asked for.
    fn run_one(&self, simulation: Simulation) -> io::Result<Outcome> {
        let Options { workload, trace, history, steps, .. } = self.options;
        let outcome =
            workload.run(if trace.is_some() { simulation.clone().recorded() } else { simulation.clone() });
        if let Some(path) = trace {
            let is_json = path.extension().is_some_and(|extension| extension == "jsonl");
            save(path, |to| {
                if is_json {
                    write_trace(&outcome.events, to)
                } else {
                    outcome.events.iter().try_for_each(|event| writeln!(to, "{event}"))
                }
            })?;
        }
        if let Some(path) = history {
            let none = || io::Error::other("--history: only the clients of --workload lock record one");
            let lines = outcome.history.as_ref().ok_or_else(none)?;
            save(path, |to| lines.iter().try_for_each(|line| writeln!(to, "{line}")))?;
        }
        if let Some(path) = steps {
            let (_, traces) = quorate_specification::record(|| workload.run(simulation.clone()));
            if traces.is_empty() {
                return Err(io::Error::other(
                    "--steps: this workload has no specification; try raft, commit or lock",
                ));
            }
            save(path, |to| traces.iter().try_for_each(|trace| write!(to, "{trace}")))?;
        }
        Ok(outcome)
    }

    /// Writes the page of the seed, and prints the cause of its violation.
    fn write_report(&self, path: &Path) -> io::Result<()> {
        let spinner = ProgressBar::new_spinner().with_message("recording, and looking for a cause");
        spinner.enable_steady_tick(Duration::from_millis(100));
        let mut page = self.options.workload.investigate(self.simulation(self.seeds.start));
        spinner.finish_and_clear();
        page.repeat = self.repeat_command(self.seeds.start);
        eprint!("{}", page.summary());
        pages::write(path, page.html())
    }

    fn progress(&self) -> ProgressBar {
        let style = ProgressStyle::with_template(match self.options.seconds {
            Some(_) => "{pos} seeds, {per_sec}, {elapsed}",
            None => "{bar:40} {pos}/{len} seeds, {per_sec}, {eta} left",
        });
        ProgressBar::new(self.seeds.end - self.seeds.start)
            .with_style(style.expect("the template is well-formed"))
    }

    /// Prints the summary. Returns `false` after a violation or if coverage is incomplete.
    fn print_summary(&self, summary: &Summary, elapsed: Duration) -> bool {
        let mut printed = BTreeMap::<&str, usize>::new();
        for violation in &summary.violations {
            let count = printed.entry(violation.invariant).or_default();
            *count += 1;
            if *count <= MAX_PRINTED_VIOLATIONS {
                say(format_args!("{violation}\n  repeat: {}", self.repeat_command(violation.seed)));
            }
        }
        if let Some(violation) = summary.known_violations.first() {
            let command = self.repeat_command(violation.seed);
            say(format_args!(
                "{violation}\n  expected: this is a flaw of the protocol itself\n  repeat: {command}"
            ));
        }
        let unreached = match summary.worlds {
            MIN_SEEDS_FOR_COVERAGE.. => summary.unreached(self.options.workload),
            _ => Vec::new(),
        };
        for name in &unreached {
            say(format_args!("never reached in {} runs: {name}", summary.worlds));
        }
        match self.options.output {
            OutputFormat::Text => self.print_text(summary, elapsed),
            OutputFormat::Json => say(self.json(summary, elapsed)),
        }
        summary.violations.is_empty() && (unreached.is_empty() || self.options.seconds.is_some())
    }

    /// The command that repeats the run of a seed.
    fn repeat_command(&self, seed: u64) -> String {
        let workload = self.options.workload;
        let nodes = self.nodes(seed);
        let actions = String::from_iter(self.options.with.iter().map(|name| format!("--with {name} ")));
        format!(
            "cargo run --profile search -p quorate-sim-cli -- --workload {workload} --nodes {nodes} \
             --seed {seed} {actions}--report run.html"
        )
    }

    fn print_text(&self, summary: &Summary, elapsed: Duration) {
        // The counts would push the violation of a report off the screen.
        if self.options.report.is_none() {
            print_counts("faults", summary.faults.iter());
            print_counts("rare paths", summary.paths.iter());
            print_counts(
                "runs with exceptions",
                summary.exceptions.iter().map(|(name, runs)| (*name, *runs)),
            );
        }
        let load = summary.simulated.as_secs_f64() / elapsed.as_secs_f64();
        let rate = summary.events as f64 / elapsed.as_secs_f64();
        say(format_args!(
            "{}{}: {} seeds, {} events ({rate:.0} a second), {} faults, \
             {:.0} s simulated ({load:.0} times real time), digest {:016x}, {} failed{}",
            self.options.workload,
            self.options.nodes.map(|nodes| format!(" of {nodes} nodes")).unwrap_or_default(),
            summary.worlds,
            summary.events,
            summary.faults.iter().map(|(_, count)| count).sum::<u64>(),
            summary.simulated.as_secs_f64(),
            summary.digest,
            summary.violations.len() + summary.known_violations.len(),
            match summary.known_violations.len() {
                0 => String::new(),
                known => format!(" ({known} as expected of this protocol)"),
            },
        ));
    }

    fn json(&self, summary: &Summary, elapsed: Duration) -> serde_json::Value {
        let counts = |coverage: &Coverage| -> serde_json::Map<String, serde_json::Value> {
            coverage.iter().map(|(name, count)| (name.to_owned(), count.into())).collect()
        };
        serde_json::json!({
            "workload": self.options.workload.to_string(),
            "nodes": self.options.nodes,
            "seeds": summary.worlds,
            "events": summary.events,
            "events_per_second": summary.events as f64 / elapsed.as_secs_f64(),
            "simulated_seconds": summary.simulated.as_secs_f64(),
            "digest": format!("{:016x}", summary.digest),
            "faults": counts(&summary.faults),
            "paths": counts(&summary.paths),
            "exceptions": summary.exceptions,
            "known_violations": summary.known_violations.len(),
            "violations": summary.violations.iter().map(|violation| serde_json::json!({
                "invariant": violation.invariant,
                "seen": violation.detail,
                "seed": violation.seed,
                "step": violation.step,
                "again": self.repeat_command(violation.seed),
            })).collect::<Vec<_>>(),
        })
    }
}

fn print_counts(title: &str, counts: impl Iterator<Item = (&'static str, u64)>) {
    let rows = String::from_iter(counts.map(|(name, count)| format!("\n  {count:>12} {name}")));
    if !rows.is_empty() {
        say(format_args!("{title}{rows}"));
    }
}

/// Writes a file, which may be a pipe whose reader has gone.
fn save(path: &Path, write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
    let mut file = BufWriter::new(File::create(path).map_err(pages::about(path))?);
    let written = write(&mut file).and_then(|()| file.flush()).map_err(pages::about(path));
    written.or_else(|error| if error.kind() == io::ErrorKind::BrokenPipe { Ok(()) } else { Err(error) })
}
