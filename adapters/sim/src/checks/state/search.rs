//! The parts of a check, from the cheapest on, and the report of one that passes.

use super::commands::{Step, set_clocks};
use super::copies::{Copies, DEFAULT_CLUSTERS, Flaw, Sampling};
use super::erased::{Application, Command};
use super::failure::{Failure, Origin};
use super::hosts::COMMON_VARIABLES;
use super::lists::{self, Generate};
use super::reuse::tally::Tally;
use super::reuse::{Draft, Habits};
use super::runs::RunCluster;
use super::{Technique, releases};
use crate::Simulation;
use crate::base::overflow;
use crate::base::text::paragraph;
use crate::report::selected;
use quorate::Rng;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// About this many lists wait together for the clock, and share their new processes.
const BATCH_LISTS: usize = 1_000;
/// The time of faults in the first clusters, which mostly repeat what the lists have tried.
const SHORT_FAULTS: Duration = Duration::from_millis(1_500);
/// The lengths of the edited lists of one seed. Some mistakes need the first state, or a list that ends
/// early.
const EDITED_LENS: [usize; 24] =
    [3, 3, 3, 3, 4, 4, 4, 4, 4, 4, 6, 6, 6, 6, 12, 12, 160, 120, 100, 60, 40, 30, 20, 12];
/// A state that refuses most commands gets these lists up to this often.
const MAX_EDITED_ROUNDS: usize = 3;
/// Each copy of a state on disk takes milliseconds.
const EDITED_LENS_ON_DISK: [usize; 2] = [24, 6];
/// The edited commands among those of a cluster.
const EDITED_IN_CLUSTER: usize = 48;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The work that a check has done.
pub(super) struct Tried {
    application: &'static str,
    lists: usize,
    commands: usize,
    longest: usize,
    lists_in_processes: usize,
    clusters: usize,
    tally: Tally,
    shown_at: Instant,
}

impl Tried {
    fn new(application: &Application) -> Self {
        Self {
            application: application.name(),
            lists: 0,
            commands: 0,
            longest: 0,
            lists_in_processes: 0,
            clusters: 0,
            tally: Tally::of(&(application.command_schema)()),
            shown_at: Instant::now(),
        }
    }

    pub(super) fn add(&mut self, steps: &[Step]) {
        self.lists += 1;
        self.commands += steps.len();
        self.longest = self.longest.max(steps.len());
    }

    /// Prints a line, unless the last one is recent.
    pub(super) fn show_progress(&mut self, next: std::fmt::Arguments<'_>) {
        if self.shown_at.elapsed() >= PROGRESS_INTERVAL {
            self.shown_at = Instant::now();
            // The test harness would hold `eprintln` back.
            let _ = writeln!(
                io::stderr(),
                "checking {}: {} commands, now {next}",
                self.application,
                self.commands
            );
        }
    }
}

impl Copies {
    pub(super) fn search(
        self: &Arc<Self>,
        generate: &Generate,
        cluster: RunCluster,
        origin: &Origin,
    ) -> Option<Failure> {
        let mut tried = Tried::new(self.application);
        let found = self
            .examine_short_lists(generate, &mut tried)
            .or_else(|| self.examine_long_lists(generate, &mut tried));
        if let Some((seed, flaw)) = found {
            let seed = (!flaw.needs_other_lists).then_some(seed);
            return Some(Failure::of(self, flaw, origin, seed));
        }

        let pool = |seed| {
            let drafts = lists::drafts(&lists::mix(seed, generate), EDITED_IN_CLUSTER, &mut Rng::new(seed));
            let edited = self.resolve(drafts, &mut Habits::default(), None);
            let mut commands = lists::pool(seed, generate, self.shrink);
            commands.extend(edited.into_iter().map(|step| step.command));
            commands
        };
        self.finish_in_clusters(cluster, pool, tried, origin)
    }

    pub(super) fn search_corpus(
        self: &Arc<Self>,
        inputs: Vec<Vec<Draft>>,
        cluster: RunCluster,
        origin: &Origin,
    ) -> Option<Failure> {
        let mut tried = Tried::new(self.application);
        let count = inputs.len();
        let mut lists = Vec::new();
        for (number, drafts) in (1..).zip(inputs) {
            tried.show_progress(format_args!("input {number} of {count}"));
            let steps = self.resolve(drafts, &mut Habits::default(), Some(&mut tried.tally));
            if let Err(flaw) = self.examine(&steps, Sampling::Dense) {
                return Some(Failure::of(self, flaw, origin, None));
            }
            tried.add(&steps);
            lists.push(steps);
        }

        let found = lists.chunks(BATCH_LISTS).find_map(|batch| self.examine_batch(batch, &mut tried));
        if let Some((_, flaw)) = found {
            return Some(Failure::of(self, flaw, origin, None));
        }

        let pool = |seed| {
            let share = lists.iter().skip(seed as usize % lists.len()).step_by(self.clusters as usize);
            let mut commands = Vec::from_iter(share.flatten().map(|step| step.command.clone()));
            commands.dedup_by(|one, other| one.is_clone_of(other));
            commands
        };
        self.finish_in_clusters(cluster, pool, tried, origin)
    }

    /// Returns the first flaw, with its seed.
    fn examine_short_lists(&self, generate: &Generate, tried: &mut Tried) -> Option<(u64, Flaw)> {
        let mut waiting = Vec::new();
        let mut remaining = selected(0..self.seeds).peekable();
        while let Some(seed) = remaining.next() {
            for steps in self.lists(seed, generate, &mut tried.tally) {
                tried.show_progress(format_args!("seed {seed} of {}", self.seeds));
                if let Err(flaw) = self.examine(&steps, Sampling::Dense) {
                    return Some((seed, flaw));
                }
                tried.add(&steps);
                waiting.push((seed, steps));
            }

            if waiting.len() >= BATCH_LISTS || remaining.peek().is_none() {
                let (seeds, batch): (Vec<_>, Vec<_>) = waiting.drain(..).unzip();
                let found = self.examine_batch(&batch, tried);
                if let Some((at, flaw)) = found {
                    return Some((seeds[at], flaw));
                }
            }
        }
        None
    }

    /// Repeats lists a second later, and in new processes. Returns the position of a list, and its flaw.
    fn examine_batch(&self, lists: &[Vec<Step>], tried: &mut Tried) -> Option<(usize, Flaw)> {
        tried.show_progress(format_args!("new processes"));
        tried.lists_in_processes += lists.len();
        self.examine_later(lists, Sampling::Sparse).or_else(|| self.examine_processes(lists))
    }

    /// Runs the clusters with the `pool` of commands of each seed. Prints the summary if they pass.
    fn finish_in_clusters(
        self: &Arc<Self>,
        cluster: RunCluster,
        pool: impl Fn(u64) -> Vec<Command>,
        mut tried: Tried,
        origin: &Origin,
    ) -> Option<Failure> {
        for seed in selected(0..self.clusters).take(self.clusters as usize) {
            tried.clusters += 1;
            let number = tried.clusters;
            tried.show_progress(format_args!("cluster {number} of {}", self.clusters));

            let mut simulation = Simulation::random(seed, 3).for_replicas();
            if seed < DEFAULT_CLUSTERS {
                simulation.faults.duration = SHORT_FAULTS;
                simulation.faults.outage = Duration::ZERO;
            }

            if let Some(failure) = self.examine_cluster(cluster, &pool(seed), &simulation, origin) {
                return Some(failure);
            }
        }

        print!("passed: {}\n{}", tried.application, self.summary(&tried));
        None
    }

    fn lists(&self, seed: u64, generate: &Generate, tally: &mut Tally) -> Vec<Vec<Step>> {
        let (skipped, edited_lens) =
            if self.application.is_durable { (38, &EDITED_LENS_ON_DISK[..]) } else { (0, &EDITED_LENS[..]) };
        let mut lists = Vec::from_iter(lists::lists(seed, generate, self.shrink).skip(skipped));
        let mut rng = Rng::new(seed.rotate_left(32));
        for steps in &mut lists {
            set_clocks(steps, &mut rng);
        }

        // Each seed learns its own habits, so that it can be repeated alone.
        let mut habits = Habits::default();
        let mix = lists::mix(seed, generate);
        for _ in 0..MAX_EDITED_ROUNDS {
            let mut round = Tally::default();
            for &len in edited_lens {
                lists.push(self.resolve(lists::drafts(&mix, len, &mut rng), &mut habits, Some(&mut round)));
            }

            let is_demanding = round.is_mostly_unchanged() && self.edit.is_some();
            tally.merge(round);
            if !is_demanding || self.application.is_durable {
                break;
            }
        }
        lists
    }

    fn summary(
        &self,
        Tried { lists, commands, longest, lists_in_processes, clusters, tally, .. }: &Tried,
    ) -> String {
        let (mut tried, mut unseen) =
            (vec![format!("{commands} commands in {lists} lists of up to {longest}")], Vec::new());
        tried.push("restarts from snapshots".into());
        tried.push("dates from 1974 to 2097, and jumps of the clock".into());
        let mut note = |is_tried: bool, done: &str, missed: &str| match is_tried {
            true => tried.push(done.to_owned()),
            false => unseen.push(missed.to_owned()),
        };
        let (edits, early) =
            ("values from earlier commands, replies and events", "ticks before the deadline");
        let has_corpus = self.settings[0].name.starts_with("check_corpus");
        note(self.edit.is_some(), edits, edits);
        note(self.uses(Technique::EarlyTicks), early, early);
        note(
            self.has_met_deadline.load(Ordering::Relaxed),
            "ticks at the deadline",
            "timers (no state had a deadline)",
        );
        let versions = releases::earlier_versions(self);
        if self.application.version > 1 {
            note(
                !versions.is_empty(),
                &format!("upgrades from version {} on", versions.start),
                "earlier versions",
            );
            note(
                self.release.is_some(),
                "the earlier release",
                "the code of earlier releases (add `upgraded_from`)",
            );
        }
        let lack = self.processes.lack.get();
        note(
            lack.is_none(),
            &format!("{lists_in_processes} lists that resume in a new process"),
            &format!("statics ({})", lack.map_or("", String::as_str)),
        );
        let has_hosts = lack.is_none() && self.uses(Technique::OtherHosts);
        let places = "another working directory and time zone";
        note(has_hosts, places, places);
        let reads = self.processes.reads().filter(|_| has_hosts);
        let inputs = "another date and environment";
        let missed = match has_hosts {
            true => format!(
                "another date, and variables other than {} (these need Linux, `cc` and LD_PRELOAD)",
                COMMON_VARIABLES.join(", ")
            ),
            false => inputs.into(),
        };
        note(reads.is_some(), inputs, &missed);

        let has =
            |names: &[&str]| self.settings.iter().filter(|setting| names.contains(&setting.name)).count();
        let invariants = has(&["invariant", "invariant_at", "postcondition"]);
        note(
            invariants > 0,
            &format!("your invariants ({invariants})"),
            "states that are wrong on all nodes alike (add an `invariant`)",
        );
        note(has(&["model"]) > 0, "your model", "replies that are wrong on all nodes alike (add a `model`)");
        if self.application.is_durable {
            note(has(&["compare"]) > 0, "the data on disk", "the data on disk (add `compare`)");
            unseen.push("a crash within a call, and a missing `fsync`".into());
        }
        tried.push(format!("{clusters} cluster{} under faults", if *clusters == 1 { "" } else { "s" }));
        let source = if has_corpus { "the corpus lacks" } else { "your generator does not make" };
        unseen.push(format!("commands that {source}"));
        let reads = reads.unwrap_or_default();
        unseen.extend(reads.names().map(|names| format!("most values of {names}, which the state reads")));
        unseen.extend(reads.has_date.then(|| "most dates, although the state reads the clock".into()));
        unseen.extend(overflow::are_unchecked().then(|| overflow::NOT_SEEN.into()));
        unseen.push("variables from `env::vars`, or read before the check".into());
        unseen.push("other files, host names and processors".into());
        paragraph("tried", &tried.join("; ")) + &tally.summary() + &paragraph("not seen", &unseen.join("; "))
    }
}
