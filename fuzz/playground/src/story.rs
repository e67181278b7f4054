//! A run with captions, and how one is told.

use super::Replay;
use quorate_sim::{Happening, TraceEvent};
use serde::{Serialize, Serializer};

/// The steps within which an awaited event has to happen.
const PATIENCE_STEPS: u64 = 400;

/// A timer that expires this soon belongs to the exchange before it, as the delay of a commit notice does.
const SHORT_TIMER_MICROS: u64 = 1_000;

/// A replay, and what to say about it.
#[derive(Debug, Serialize)]
pub struct Story {
    /// Its name.
    pub title: &'static str,
    /// Its actions.
    #[serde(serialize_with = "as_text")]
    pub replay: Replay,
    /// Each caption follows its step.
    pub captions: Vec<(u64, String)>,
    /// The step up to which it is told so far.
    #[serde(skip)]
    step: u64,
}

fn as_text<S: Serializer>(replay: &Replay, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(replay)
}

impl Story {
    pub(super) fn new(title: &'static str, machine: &str, nodes: usize) -> Self {
        let replay = format!("machine={machine}&nodes={nodes}").parse().expect("the machine is calm");
        Self { title, replay, captions: Vec::new(), step: 0 }
    }

    /// The events up to the end of the story.
    #[must_use]
    pub fn events(&self) -> Vec<TraceEvent> {
        self.replay.play(self.step).events
    }

    /// The events after the story so far, up to the first of a kind. A long run is slow to record, so a short
    /// one is tried first.
    fn future(&self, is_last: impl Fn(&TraceEvent) -> bool) -> Vec<TraceEvent> {
        let mut events = Vec::new();
        for ahead in [PATIENCE_STEPS / 16, PATIENCE_STEPS] {
            events = self.replay.play(self.step + ahead).events;
            events.retain(|event| event.step > self.step);
            if let Some(last) = events.iter().position(&is_last) {
                events.truncate(last + 1);
                break;
            }
        }
        events
    }

    pub(super) fn say(&mut self, caption: impl Into<String>) {
        self.captions.push((self.step, caption.into()));
    }

    pub(super) fn act(&mut self, verb: &str, number: u32) -> &mut Self {
        self.step += 1;
        self.replay.actions.push((self.step, verb.into(), number));
        self
    }

    /// Goes on to the next event whose line has this text. Returns its node.
    pub(super) fn until(&mut self, text: &str) -> u32 {
        let has_text = |event: &TraceEvent| line(event).contains(text);
        let Some(event) = self.future(has_text).pop().filter(has_text) else { self.fail(text) };
        self.step = event.step;
        event.node.into()
    }

    /// Lets the next timer of a node expire.
    pub(super) fn expire(&mut self, node: u32) -> &mut Self {
        self.act("wake", node).until(&format!("n{node} wakes"));
        self
    }

    /// Lets the timers of a node expire until it is a candidate in this term. Most only repeat its requests.
    pub(super) fn campaign(&mut self, node: u32, term: u64) -> &mut Self {
        let text = format!("n{node} is now Candidate t{term}");
        for _ in 0..8 {
            if self.expire(node).events().iter().any(|event| line(event).contains(&text)) {
                return self;
            }
            self.settle();
        }
        self.fail(&text)
    }

    /// Goes on until only long timers are left.
    pub(super) fn settle(&mut self) -> &mut Self {
        while self.advance(|_| false) {}
        self
    }

    /// The same, and loses each message whose line has this text.
    pub(super) fn settle_without(&mut self, text: &str) -> &mut Self {
        while self.lose(text).advance(|event| line(event).contains(text)) {}
        self
    }

    /// Goes on to the next event of a kind or short timer, and returns true, unless a long timer comes first.
    fn advance(&mut self, is_wanted: impl Fn(&TraceEvent) -> bool) -> bool {
        let mut events = self.future(|event| is_wanted(event) || event.what == Happening::Wake);
        let wake = events.pop_if(|event| event.what == Happening::Wake);
        self.step = events.last().map_or(self.step, |event| event.step);
        let Some(wake) = wake else { return events.last().is_some_and(is_wanted) };
        let latest = events.pop().or_else(|| self.events().pop());
        let is_short = latest.is_some_and(|event| wake.micros <= event.micros + SHORT_TIMER_MICROS);
        if is_short {
            self.step = wake.step;
        }
        is_short
    }

    /// Loses each message in flight whose line has this text.
    pub(super) fn lose(&mut self, text: &str) -> &mut Self {
        let mut in_flight = Vec::new();
        for event in self.events() {
            match &event.what {
                Happening::Send { frame, fate, .. } if fate == "delivered" && line(&event).contains(text) => {
                    in_flight.push(*frame)
                }
                Happening::Receive { frame } | Happening::Drop { frame, .. } => {
                    in_flight.retain(|other| other != frame)
                }
                _ => {}
            }
        }
        in_flight.into_iter().fold(self, |story, frame| story.act("lose", frame))
    }

    /// Checks that the last step has an event with this text.
    pub(super) fn expect(&mut self, text: &str) {
        if !self.events().iter().any(|event| event.step == self.step && line(event).contains(text)) {
            self.fail(text);
        }
    }

    pub(super) fn expect_field(&mut self, node: u32, name: &str, expected: &str) -> &mut Self {
        let latest =
            self.events().into_iter().rev().filter(|event| u32::from(event.node) == node).find_map(|event| {
                let Happening::State { fields, .. } = event.what else { return None };
                fields.into_iter().find(|(field, _)| field == name).map(|(_, text)| text)
            });
        if latest.flatten().as_deref() != Some(expected) {
            self.fail(&format!("n{node} with {name} = {expected}"));
        }
        self
    }

    fn fail(&self, missing: &str) -> ! {
        let lines: Vec<_> = self.replay.play(self.step + 20).events.iter().map(ToString::to_string).collect();
        panic!("\"{}\" lacks \"{missing}\" after step {}:\n{}", self.title, self.step, lines.join("\n"));
    }
}

/// The text of an event. That of a state has its label only.
fn line(event: &TraceEvent) -> String {
    match &event.what {
        Happening::State { label, .. } => format!("n{} is now {label}", event.node),
        _ => event.to_string(),
    }
}
