//! Repeats the random decisions of a run, without some of its faults.
//!
//! A run takes all its decisions from one sequence of numbers. If one more message were sent, each later
//! decision would get the number of another one, and the run would pass or fail by chance. So a replay sorts
//! the decisions into *streams*: one for each place in the code and each [`Topic`].
//!
//! A decision gets the value that its stream had at the same simulated time. All that an omitted fault does
//! not affect thus happens as before. A decision whose time has shifted gets the next value of its stream.

use crate::world::faults::ProcessFault;
use quorate::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::panic::Location;
use std::sync::Arc;

/// The part of the world that decisions are about. Nodes are given by index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Topic {
    /// The schedule of the faults, and all that has no other topic.
    #[default]
    World,
    Node(usize),
    /// Sender, receiver, and the first byte of the message, which usually names its kind.
    Link(usize, usize, u8),
    /// A timer of the workload.
    Timer(u64),
}

/// One fault of a run. A replay can leave it out.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Incident {
    pub(crate) step: u64,
    pub(crate) micros: u64,
    /// The index of the victim, or of the sender of the message.
    pub(crate) node: usize,
    pub(crate) harm: Harm,
}

/// The kinds of incidents. A text continues a sentence about the message or the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Harm {
    Message(u32, &'static str),
    Process(ProcessFault),
    Node(&'static str),
}

/// The kinds of random numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Draw {
    Seed,
    Delay,
    Choice,
}

/// A topic, and a line, a column and a file of the source.
type Stream = (Topic, u32, u32, &'static str);

#[derive(Clone, Copy, Debug)]
struct Decision {
    micros: u64,
    /// A number below `bound`. For a fault, its position among the incidents, or [`NO_INCIDENT`].
    value: u64,
    bound: u64,
}

const NO_INCIDENT: u64 = u64::MAX;

/// The decisions and the faults of one run.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    streams: BTreeMap<Stream, Vec<Decision>>,
    pub(crate) incidents: Vec<Incident>,
}

/// The differences between a replay and the run that it repeats. A replay never has new faults.
#[derive(Clone, Debug, Default)]
pub(crate) struct Changes {
    /// Positions among the incidents.
    pub(crate) omitted: Range<usize>,
    /// The numbers of frames that arrive in spite of a partition, or of another lasting loss.
    pub(crate) spared: Range<u32>,
    /// A fault whose moment has shifted is left out too. Otherwise it strikes at the next opportunity.
    pub(crate) omits_shifted: bool,
    pub(crate) variation: Option<Variation>,
}

/// Decisions that a replay draws anew.
#[derive(Clone, Debug)]
pub(crate) struct Variation {
    pub(crate) rng: Rng,
    pub(crate) first_step: u64,
    /// One in so many decisions of any kind. Without this, all delays of messages and disks.
    pub(crate) one_in: Option<u64>,
}

/// Writes the journal of a run, and takes its decisions from an earlier journal if there is one.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    earlier: Option<Arc<Journal>>,
    changes: Changes,
    /// For each stream: the time of its last decision, and the position of its next value.
    cursors: BTreeMap<Stream, (u64, usize)>,
    /// The earlier incidents that have struck again.
    repeated: BTreeSet<u64>,
    pub(crate) journal: Journal,
    pub(super) step: u64,
    pub(super) micros: u64,
    pub(super) topic: Topic,
}

impl Replay {
    pub(crate) fn of(earlier: Arc<Journal>, changes: Changes) -> Self {
        Self { earlier: Some(earlier), changes, ..Self::default() }
    }

    /// Returns a number below `bound`. It is `fresh` if the earlier run had no such decision.
    pub(super) fn decide(&mut self, at: &'static Location<'_>, draw: Draw, bound: u64, fresh: u64) -> u64 {
        let stream = (self.topic, at.line(), at.column(), at.file());
        let scaled = |earlier: Decision| {
            (u128::from(earlier.value) * u128::from(bound) / u128::from(earlier.bound.max(1))) as u64
        };
        let repeated = self.next_of(stream).map_or(fresh, scaled);
        let value = self.vary(draw, bound).unwrap_or(repeated);
        self.journal.streams.entry(stream).or_default().push(Decision { micros: self.micros, value, bound });
        value
    }

    /// Returns true if a fault that the run has drawn takes place.
    pub(super) fn strikes(&mut self, at: &'static Location<'_>, node: usize, harm: Harm) -> bool {
        let (stream, step, micros) =
            ((self.topic, at.line(), at.column(), at.file()), self.step, self.micros);
        let is_repeated = self.next_of(stream).is_some_and(|earlier| {
            earlier.value != NO_INCIDENT
                && !self.changes.omitted.contains(&(earlier.value as usize))
                && (earlier.micros == micros || !self.changes.omits_shifted)
                && self.repeated.insert(earlier.value)
        });
        let strikes = is_repeated || self.earlier.is_none();
        let Journal { streams, incidents } = &mut self.journal;
        let value = if strikes { incidents.len() as u64 } else { NO_INCIDENT };
        streams.entry(stream).or_default().push(Decision { micros, value, bound: 0 });
        incidents.extend(strikes.then_some(Incident { step, micros, node, harm }));
        strikes
    }

    pub(super) fn spares(&self, frame: u32) -> bool {
        self.changes.spared.contains(&frame)
    }

    fn next_of(&mut self, stream: Stream) -> Option<Decision> {
        let decisions = self.earlier.as_ref()?.streams.get(&stream)?;
        let (last_micros, next) = self.cursors.entry(stream).or_insert((u64::MAX, 0));
        if std::mem::replace(last_micros, self.micros) != self.micros {
            let first = decisions.partition_point(|decision| decision.micros < self.micros);
            if decisions.get(first).is_some_and(|decision| decision.micros == self.micros) {
                *next = first;
            }
        }
        *next += 1;
        decisions.get(*next - 1).copied()
    }

    fn vary(&mut self, draw: Draw, bound: u64) -> Option<u64> {
        let Variation { rng, first_step, one_in } = self.changes.variation.as_mut()?;
        // Before the first step, a run draws its settings.
        let is_open = self.step >= *first_step && (self.step > 0 || draw == Draw::Seed);
        let is_delay = draw == Draw::Delay && self.topic != Topic::World;
        (is_open && one_in.map_or(is_delay, |count| rng.below(count) == 0)).then(|| rng.below(bound))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes a decision for each node at each time. The fresh values count up from `first`.
    fn decide(replay: &mut Replay, first: u64, moments: &[(usize, u64)]) -> Vec<u64> {
        let one = |(fresh, &(node, micros))| {
            (replay.topic, replay.micros) = (Topic::Node(node), micros);
            replay.decide(Location::caller(), Draw::Delay, 100, fresh)
        };
        (first..).zip(moments).map(one).collect()
    }

    fn replayed(moments: &[(usize, u64)]) -> Vec<u64> {
        let mut first = Replay::default();
        decide(&mut first, 1, &[(0, 10), (1, 20), (0, 30), (0, 40)]);
        decide(&mut Replay::of(first.journal.into(), Changes::default()), 50, moments)
    }

    #[test]
    fn further_or_missing_decision_changes_no_other() {
        assert_eq!(replayed(&[(2, 5), (0, 10), (0, 15), (1, 20), (0, 30)]), [50, 1, 3, 2, 3]);
        assert_eq!(replayed(&[(0, 10), (0, 40)]), [1, 4]);
    }

    #[test]
    fn shifted_decisions_keep_their_order() {
        assert_eq!(replayed(&[(0, 11), (0, 31), (1, 35), (0, 41)]), [1, 3, 2, 4]);
    }
}
