//! Collects the events of a run. It remembers states and open requests, to record only what changes.

use super::{Happening, NodeView, TraceEvent, Value};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Further events are left out, but for the violation.
const MAX_EVENTS: usize = 1_000_000;
/// A longer text is cut off.
const MAX_TEXT_CHARS: usize = 500;
/// Requests of a node that wait for an event with their ticket. Older ones are forgotten.
const MAX_OPEN_REQUESTS: usize = 32;

/// The events of a run that is recorded.
#[derive(Debug, Default)]
pub struct Recorder {
    /// In the order in which they have happened.
    pub events: Vec<TraceEvent>,
    step: u64,
    micros: u64,
    /// The nodes whose state may have changed since it was recorded.
    pub(crate) touched: BTreeSet<u8>,
    states: BTreeMap<u8, (String, BTreeMap<String, String>)>,
    actors: BTreeMap<String, String>,
    cut: Vec<(u8, u8)>,
    last_request: u64,
    /// The numbers and tickets of accepted requests.
    open_requests: BTreeMap<u8, VecDeque<(u64, String)>>,
}

impl Recorder {
    /// Begins a step.
    pub const fn at(&mut self, step: u64, micros: u64) {
        (self.step, self.micros) = (step, micros);
    }

    pub(crate) fn push(&mut self, node: u8, what: Happening) {
        if matches!(what, Happening::Crash { .. }) {
            self.open_requests.remove(&node);
        }
        if !self.is_full() || matches!(what, Happening::Violation { .. }) {
            self.events.push(TraceEvent { step: self.step, micros: self.micros, node, what });
        }
    }

    pub(crate) const fn is_full(&self) -> bool {
        self.events.len() >= MAX_EVENTS
    }

    /// `answer` has the `Debug` text of the ticket or of the refusal.
    pub(crate) fn request(&mut self, node: u8, request: &str, answer: Result<String, String>) {
        self.last_request += 1;
        let (number, (name, text)) = (self.last_request, name_and_text(request));
        let reason = |refusal: &String| {
            let reason =
                refusal.rsplit_once("reason: ").map(|(_, reason)| reason.trim_end_matches([')', '}']));
            name_and_text(reason.unwrap_or(refusal).trim()).1
        };
        self.push(
            node,
            Happening::Request { number, name, text, refusal: answer.as_ref().err().map(reason) },
        );
        let open = self.open_requests.entry(node).or_default();
        open.extend(answer.map(|ticket| (number, ticket)));
        open.drain(..open.len().saturating_sub(MAX_OPEN_REQUESTS));
    }

    pub(crate) fn send(&mut self, (from, to): (u8, u8), frame: u32, message: &str, fate: &str) {
        let (name, text) = name_and_text(message);
        self.push(from, Happening::Send { frame, to, name, text, fate: fate.into() });
    }

    pub(crate) fn save(&mut self, node: u8, record: &str) {
        self.push(node, Happening::Save { text: name_and_text(record).1 });
    }

    pub(crate) fn event(&mut self, node: u8, event: &str) {
        let (value, open) = (Value::parse(event), self.open_requests.entry(node).or_default());
        let ended = open.iter().position(|(_, ticket)| value.names(&Value::parse(ticket)));
        let (ends, (name, text)) = (ended.and_then(|at| Some(open.remove(at)?.0)), name_and_text(event));
        self.push(node, Happening::Event { name, text, ends });
    }

    /// Records the violation at the node that has acted last.
    pub(crate) fn violation(&mut self, invariant: &str, text: &str) {
        let has_acted =
            |event: &&TraceEvent| !matches!(event.what, Happening::State { .. }) && event.node > 0;
        let last = self.events.iter().rev().take_while(|event| event.step == self.step).find(has_acted);
        let node = last.map(|event| event.node).or(self.touched.first().copied()).unwrap_or(0);
        self.push(node, Happening::Violation { invariant: invariant.into(), text: text.into() });
    }

    /// Records what has changed in the view of a node.
    pub fn state(&mut self, node: u8, NodeView { label, fields }: NodeView) {
        let (old_label, mut old) = self.states.remove(&node).unwrap_or_default();
        let differs = |(name, text): &&(String, String)| old.remove(name).as_ref() != Some(text);
        let mut changes: Vec<_> =
            fields.iter().filter(differs).map(|(name, text)| (name.clone(), Some(cut_off(text)))).collect();
        changes.extend(old.into_keys().map(|name| (name, None)));
        if label != old_label || !changes.is_empty() {
            self.push(node, Happening::State { label: label.clone(), fields: changes });
        }
        self.states.insert(node, (label, fields.into_iter().collect()));
    }

    /// Records what has changed in the labels of the actors.
    pub fn actors(&mut self, actors: Vec<(String, String)>) {
        for (name, label) in actors {
            if self.actors.insert(name.clone(), label.clone()).as_ref() != Some(&label) {
                self.push(0, Happening::Actor { name, label });
            }
        }
    }

    pub(crate) fn links(&mut self, cut: Vec<(u8, u8)>) {
        if self.cut != cut {
            self.cut.clone_from(&cut);
            self.push(0, Happening::Links { cut });
        }
    }
}

fn name_and_text(debug: &str) -> (String, String) {
    let value = Value::parse(debug);
    (value.variant().chars().take(32).collect(), cut_off(&value.short()))
}

fn cut_off(text: &str) -> String {
    text.char_indices()
        .nth(MAX_TEXT_CHARS)
        .map_or_else(|| text.into(), |(end, _)| format!("{}…", &text[..end]))
}
