//! Lists of commands with their times, and their bytes in a printed test.

use super::clock::Clock;
use super::erased::{ALL_FIELDS, AnyState, Application, Command};
use quorate::{CommandIndex, EntryMeta, Rng, Timestamp, WallTime, codec};
use std::time::Duration;

/// The cluster time that may pass before a command, in milliseconds.
const GAPS_MILLIS: [u64; 16] =
    [1, 1, 1, 1, 0, 0, 2, 10, 50, 200, 1_000, 3_000, 10_000, 60_000, 3_600_000, 86_400_000];
/// These two gaps end at the deadline of the state instead, and a microsecond before it.
const AT_DEADLINE: u8 = 2;
const BEFORE_DEADLINE: u8 = 3;
/// A deadline that is further away stands for never.
pub(super) const HORIZON: Duration = Duration::from_secs(400 * 86_400);
/// The time of day before the first command, which usually sets another one: the start of 2030.
const FIRST_DAY: WallTime = WallTime::from_unix(Duration::from_secs(1_893_456_000));

/// In the bytes of a step, this bit of the gap says that a [`Clock`] follows.
const HAS_CLOCK: u8 = 0x10;

/// Returns simpler commands.
pub(super) type Shrink = fn(&Command) -> Box<dyn Iterator<Item = Command>>;

#[derive(Clone, Debug)]
pub(super) struct Step {
    /// A place in [`GAPS_MILLIS`].
    pub(super) gap: u8,
    pub(super) clock: Clock,
    pub(super) command: Command,
}

impl Step {
    pub(super) const fn new(gap: u8, command: Command) -> Self {
        Self { gap: gap % GAPS_MILLIS.len() as u8, clock: Clock::Runs, command }
    }

    pub(super) const fn gap(&self) -> Duration {
        Duration::from_millis(GAPS_MILLIS[self.gap as usize])
    }

    pub(super) const fn needs_deadline(&self) -> bool {
        matches!(self.gap, AT_DEADLINE | BEFORE_DEADLINE)
    }

    /// The entry of the command, after the `last` one has left this state.
    pub(super) fn entry(&self, last: EntryMeta, state: &dyn AnyState) -> EntryMeta {
        let is_ahead =
            |deadline: &Timestamp| last.time < *deadline && *deadline <= Timestamp::default().after(HORIZON);
        let time = match self.needs_deadline().then(|| next_deadline(state, last)).flatten().filter(is_ahead)
        {
            Some(deadline) => {
                Timestamp::from_micros(deadline.as_micros() - u64::from(self.gap == BEFORE_DEADLINE))
            }
            None => last.time.after(self.gap()),
        };
        self.entry_at(last, time)
    }

    /// The entry of the command at this cluster time.
    pub(super) fn entry_at(&self, last: EntryMeta, time: Timestamp) -> EntryMeta {
        let entry = entry_after(last, time);
        EntryMeta { wall_time: self.clock.read(entry.wall_time), ..entry }
    }
}

/// Gives a list its first date. In half of the lists, the clock also jumps before every fourth command or so.
pub(super) fn set_clocks<'s>(steps: impl IntoIterator<Item = &'s mut Step>, rng: &mut Rng) {
    let mut rest = steps.into_iter();
    let Some(first) = rest.next() else { return };
    first.clock = Clock::on_any_date(rng);
    if rng.below(2) == 0 {
        return;
    }

    for step in rest {
        if rng.below(4) == 0 {
            step.clock = Clock::jump(rng.next() as u8);
        }
    }
}

/// Stands for the entry before the first command.
pub(super) fn origin(version: u8) -> EntryMeta {
    EntryMeta { index: CommandIndex::default(), time: Timestamp::default(), wall_time: FIRST_DAY, version }
}

/// The next entry, if the clock has run since the `last` one.
pub(super) fn entry_after(last: EntryMeta, time: Timestamp) -> EntryMeta {
    let wall_time = last.wall_time.after(time.since(last.time));
    EntryMeta { index: last.index.next(), time, wall_time, version: last.version }
}

/// The earlier of the two deadlines of a state, in cluster time, if the clock runs on from the `last` entry.
pub(super) fn next_deadline(state: &dyn AnyState, last: EntryMeta) -> Option<Timestamp> {
    let wall_deadline = state.wall_deadline().map(|time| last.time.after(time.since(last.wall_time)));
    state.deadline().into_iter().chain(wall_deadline).min()
}

/// Each step is its gap, its clock unless that runs, and its command as the log has it.
pub(super) fn encode(steps: &[Step]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for step in steps {
        if step.clock == Clock::Runs {
            bytes.push(step.gap);
        } else {
            bytes.push(step.gap | HAS_CLOCK);
            codec::encode(&step.clock, &mut bytes).expect("a vector grows");
        }

        // A command that cannot be encoded is a failure of its own.
        let _ = step.command.encode(ALL_FIELDS, &mut bytes);
    }
    bytes
}

/// Returns `None` unless [`encode`] has made the bytes of commands of this application.
pub(super) fn decode(application: &Application, mut bytes: &[u8]) -> Option<Vec<Step>> {
    let mut steps = Vec::new();
    while let Some(&first) = bytes.split_off_first() {
        let gap = Some(first & !HAS_CLOCK).filter(|gap| usize::from(*gap) < GAPS_MILLIS.len())?;
        let clock = if gap == first { Clock::Runs } else { codec::decode(&mut bytes).ok()? };
        let command = (application.take_command)(ALL_FIELDS, &mut bytes)?;
        steps.push(Step { gap, clock, command });
    }
    Some(steps)
}
