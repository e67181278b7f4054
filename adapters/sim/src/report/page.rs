//! One HTML file with the events of a run, and the viewer that draws them.

use super::shrink::{Odds, Search};
use super::source::test_of;
use crate::trace::{Happening, TRACE_VERSION, TraceEvent};
use crate::{Outcome, Simulation};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Serialize;
use std::path::PathBuf;
use std::{env, fs};

/// The steps that shrinking may take. The two curves take as many together.
const BUDGET_STEPS: u64 = if cfg!(debug_assertions) { 150_000 } else { 3_000_000 };

/// A report. Its HTML needs no server and nothing from the network.
#[derive(Clone, Debug, Serialize)]
pub struct Page {
    version: u32,
    /// What has run.
    pub title: String,
    /// The command that repeats the run, or an empty text.
    pub repeat: String,
    /// The shrunk run if there is one, and the original.
    pub runs: Vec<Run>,
}

/// One run on a [`Page`].
#[derive(Clone, Debug, Default, Serialize)]
pub struct Run {
    /// Its size, and its relation to the other run.
    pub about: String,
    /// The source of a test that repeats it, or an empty text.
    pub test: String,
    /// What has happened.
    pub events: Vec<TraceEvent>,
    odds: Vec<Odds>,
}

impl Run {
    /// A run of which only the events are known.
    #[must_use]
    pub fn of(events: Vec<TraceEvent>) -> Self {
        let nodes = events.iter().map(|event| event.node).max().unwrap_or(0);
        let steps = events.last().map_or(0, |event| event.step);
        Self { about: format!("{nodes} nodes, {steps} steps"), events, ..Self::default() }
    }
}

impl Page {
    /// The page of one run.
    pub fn of(title: impl Into<String>, run: Run) -> Self {
        Self { version: TRACE_VERSION, title: title.into(), repeat: String::new(), runs: vec![run] }
    }

    /// The page of a simulation. If that violates an invariant, the page also has a shrunk run, and for both
    /// the share of the futures that fail from each step. The tests on it end with the statements `check`.
    pub fn investigate(
        title: impl Into<String>,
        run: &dyn Fn(Simulation) -> Outcome,
        simulation: &Simulation,
        check: &str,
    ) -> Self {
        let record = |simulation: &Simulation, kind: &str| {
            let Outcome { events, violation, .. } = run(simulation.clone().recorded());
            let is_fault =
                |event: &&TraceEvent| matches!(event.what, Happening::Fault { .. }) && event.node > 0;
            let (faults, run) = (events.iter().filter(is_fault).count(), Run::of(events));
            let about =
                format!("{kind}: {}, {faults} fault{}", run.about, if faults == 1 { "" } else { "s" });
            (Run { about, test: test_of(simulation, check), ..run }, violation)
        };
        let (mut original, violation) = record(simulation, &format!("seed {}", simulation.seed));
        let Some(violation) = violation else { return Self::of(title, original) };
        let (last, mut search) = (violation.step, Search::new(run, violation));
        let (shrunk, step) = search.shrink(simulation, BUDGET_STEPS);
        let (mut small, _) = record(&shrunk, "shrunk");
        small.odds = search.odds(&shrunk, step, BUDGET_STEPS / 3);
        original.odds = search.odds(simulation, last, BUDGET_STEPS / 6);
        Self { runs: vec![small, original], ..Self::of(title, Run::default()) }
    }

    /// The same page has the same bytes.
    #[must_use]
    pub fn html(&self) -> String {
        html(&[("page", &serde_json::to_vec(self).expect("all keys are texts"))], include_str!("report.js"))
    }

    /// Writes the page to `target/quorate`. Returns its path, or why there is none.
    pub(crate) fn save(&self, name: &str) -> String {
        let program = env::current_exe().unwrap_or_default();
        let target = program.ancestors().filter(|folder| folder.join("CACHEDIR.TAG").exists()).last();
        let folder = target.map_or_else(env::temp_dir, PathBuf::from).join("quorate");
        let path = folder
            .join(name.replace(|letter: char| !letter.is_alphanumeric() && letter != '_', "-") + ".html");
        match fs::create_dir_all(&folder).and_then(|()| fs::write(&path, self.html())) {
            Ok(()) => path.display().to_string(),
            Err(error) => format!("none, because {} cannot be written: {error}", path.display()),
        }
    }
}

/// The viewer with a script that starts it, and with data for that. The data are compressed and in Base64, so
/// no text in them is ever markup.
pub fn html(data: &[(&str, &[u8])], script: &str) -> String {
    let element = |(id, bytes): &(&str, &[u8])| {
        let text = BASE64_STANDARD.encode(miniz_oxide::deflate::compress_to_vec_zlib(bytes, 9));
        format!("<script type=\"text/plain\" id=\"{id}-data\">{text}</script>\n")
    };
    let data: String = data.iter().map(element).collect();
    let scripts =
        [include_str!("run.js"), include_str!("lanes.js"), include_str!("viewer.js"), script].concat();
    format!("{}{data}<script>\n'use strict';\n{scripts}</script>\n", include_str!("viewer.html"))
}
