//! A run with captions, and the methods that its script is written with.

use super::Replay;
use quorate_sim::{Happening, TraceEvent};
use serde::{Serialize, Serializer};
use std::cell::RefCell;

/// The steps within which an awaited event has to happen.
const MAX_WAIT_STEPS: u64 = 400;

/// Steps that a run takes beyond those that are needed now, because the script will ask for them next.
const LOOKAHEAD_STEPS: u64 = 24;

/// A timer that expires this soon belongs to the exchange before it, as the delay of a commit notice does.
const SHORT_TIMER_MICROS: u64 = 1_000;

/// A replay, and what to say about it.
#[derive(Debug, Serialize)]
pub struct Story {
    /// The heading of the page, and the entry in its list of stories.
    pub title: &'static str,
    /// The machine, and all actions up to the last caption.
    #[serde(serialize_with = "as_text")]
    pub replay: Replay,
    /// In the order of their steps.
    pub captions: Vec<Caption>,
    /// The messages of the next captions.
    #[serde(skip)]
    messages: &'static [&'static str],
    /// The step that the script of the story has reached.
    #[serde(skip)]
    step: u64,
    /// The last step and the events of the longest run since the last action. A run is slow to record.
    #[serde(skip)]
    known: RefCell<Option<(u64, Vec<TraceEvent>)>>,
}

/// A place at which a story waits for its reader.
#[derive(Debug, Serialize)]
pub struct Caption {
    /// The page shows the cluster after this step.
    pub step: u64,
    /// What has happened since the previous caption.
    pub text: String,
    /// The names of the only messages that the page draws since the previous caption.
    pub messages: &'static [&'static str],
}

fn as_text<S: Serializer>(replay: &Replay, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(replay)
}

impl Story {
    pub(super) fn new(title: &'static str, machine: &str, nodes: usize) -> Self {
        let replay =
            format!("machine={machine}&nodes={nodes}").parse().expect("the machine runs without a seed");
        Self { title, replay, captions: Vec::new(), messages: &[], step: 0, known: RefCell::default() }
    }

    /// The events up to the end of the story.
    #[must_use]
    pub fn events(&self) -> Vec<TraceEvent> {
        self.events_until(self.step)
    }

    fn events_until(&self, step: u64) -> Vec<TraceEvent> {
        let mut known = self.known.borrow_mut();
        known.take_if(|(last, _)| *last < step);
        let last = step + LOOKAHEAD_STEPS;
        let (_, events) = known.get_or_insert_with(|| (last, self.replay.play(last).events));
        events.iter().take_while(|event| event.step <= step).cloned().collect()
    }

    /// The events after the story so far, up to the first of a kind. Short runs are tried first.
    fn future(&self, is_last: impl Fn(&TraceEvent) -> bool) -> Vec<TraceEvent> {
        let mut events = Vec::new();
        for ahead in [1, 4, 16, 32, 100, MAX_WAIT_STEPS] {
            events = self.events_until(self.step + ahead);
            events.retain(|event| event.step > self.step);
            if let Some(last) = events.iter().position(&is_last) {
                events.truncate(last + 1);
                break;
            }
        }
        events
    }

    pub(super) fn say(&mut self, caption: impl Into<String>) {
        self.captions.push(Caption { step: self.step, text: caption.into(), messages: self.messages });
    }

    /// Draws only the messages with these names, from the previous caption on.
    pub(super) fn show(&mut self, messages: &'static [&'static str]) -> &mut Self {
        self.messages = messages;
        self
    }

    pub(super) fn act(&mut self, verb: &str, number: u32) -> &mut Self {
        self.step += 1;
        self.known.take();
        self.replay.actions.push((self.step, verb.into(), number));
        self
    }

    /// Advances to the next event whose line has this text. Returns its node.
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

    /// Advances until only long timers are left.
    pub(super) fn settle(&mut self) -> &mut Self {
        while self.advance(|_| false) {}
        self
    }

    /// The same, and loses each message whose line has this text.
    pub(super) fn settle_without(&mut self, text: &str) -> &mut Self {
        while self.lose(text).advance(|event| line(event).contains(text)) {}
        self
    }

    /// Advances to the next event of a kind or short timer, and returns true, unless a long timer comes
    /// first.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn captions_keep_their_messages_until_others_are_shown() {
        let mut story = Story::new("", "commit", 3);
        story.say("The nodes start.");
        story.show(&["Prepare"]).say("n1 asks.");
        story.say("n1 asks again.");
        story.show(&["Decision"]).say("n1 decides.");
        let shown = Vec::from_iter(story.captions.iter().map(|caption| caption.messages.concat()));
        assert_eq!(shown, ["", "Prepare", "Prepare", "Decision"]);
    }
}
