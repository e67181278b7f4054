//! The page of a failed check.

use super::copies::{Copies, Flaw, cut_off};
use super::failure::{Explanation, Failure, Origin};
use crate::Violation;
use crate::base::laws;
use crate::report::{self, Page, Run};
use crate::trace::{Happening, NodeView, Recorder, TraceEvent, Value};

/// The page has only the end of a longer list.
const MAX_STEPS: usize = 200;

impl Failure {
    pub(super) fn in_cluster(violation: &Violation, mut page: Page, origin: &Origin) -> Self {
        page.repeat = report::repeat_test(violation.seed);
        let (path, text) = page.announce(violation, &origin.test);
        Self { invariant: violation.invariant, commands: Vec::new(), input: Vec::new(), page: path, text }
    }
}

/// Writes the page of a flaw, and returns its path.
pub(super) fn save(copies: &Copies, flaw: &Flaw, explanation: &Explanation<'_>) -> String {
    let &Explanation { origin, about, detail, test, seed } = explanation;
    let run = Run { about: about.into(), test: test.into(), events: events(flaw, detail) };

    let mut page = Page::of(&origin.test, run);
    page.copies = if flaw.copies.len() == 1 {
        vec!["applies the commands"]
    } else {
        treatments(flaw.broken.invariant).into()
    };
    page.repeat = seed.map(report::repeat_test).unwrap_or_default();

    let name = seed.map_or_else(|| copies.application.name().into(), |seed| format!("seed-{seed}"));
    page.save(&format!("{}-{name}", origin.test))
}

/// The difference between the two copies that a check compares.
fn treatments(invariant: &str) -> [&'static str; 2] {
    match invariant {
        laws::WHOLE_SNAPSHOT | laws::OLD_SNAPSHOT | laws::READABLE_SNAPSHOT => {
            ["never restarts", "restarts from its snapshots"]
        }
        laws::WHOLE_COMMAND => ["gets the commands as they are", "decodes the commands from the log"],
        laws::WHOLE_COMMIT => ["never crashes", "crashes before its commits"],
        laws::SAME_RELEASES | laws::SHARED_TYPES => ["runs the new release", "runs the old release at times"],
        laws::ANY_HOST => ["runs on this host", "runs as on another host"],
        laws::NO_STATICS => ["stays in one process", "continues in a new process"],
        _ => ["applies the commands", "applies the same commands"],
    }
}

/// Each copy is a node, and each command a step.
fn events(Flaw { broken, steps, copies, .. }: &Flaw, detail: &str) -> Vec<TraceEvent> {
    let (mut recorder, mut micros) = (Recorder::default(), 0);
    for at in steps.len().saturating_sub(MAX_STEPS)..=steps.len() {
        let step = at.checked_sub(1).map(|at| &steps[at]);
        micros = copies[0][at].time.as_micros().max(micros);
        recorder.at(at as u64, micros);
        for (node, seen) in (1..).zip(copies).filter_map(|(node, seen)| Some((node, seen.get(at)?))) {
            let text = step.map(|step| cut_off(&format!("{:?}", step.command)));
            recorder.push(
                node,
                text.map_or(Happening::Start, |text| {
                    let name = Some(Value::parse(&text).variant())
                        .filter(|name| !name.is_empty())
                        .unwrap_or("command")
                        .into();
                    Happening::Request { number: 0, name, text, refusal: None }
                }),
            );
            if !seen.reply.is_empty() {
                recorder.push(
                    node,
                    Happening::Event {
                        name: "reply".into(),
                        text: cut_off(&Value::parse(&seen.reply).sorted().to_string()),
                        ends: None,
                    },
                );
            }
            let Some(state) = &seen.state else { continue };
            // With a new label, the page learns of a state even if that has not changed.
            recorder.state(
                node,
                NodeView::labelled(format!("after command {at}")).parts("", &format_args!("{state}")),
            );
        }
    }
    recorder.violation(broken.invariant, detail);
    recorder.events
}
