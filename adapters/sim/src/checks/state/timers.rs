//! The laws of timers. After its last command, a copy gets a tick just before each deadline, and ticks at it.

use super::claims::{Claim, Since};
use super::commands::{HORIZON, entry_after, next_deadline};
use super::copies::{Copies, Instance, cut_off};
use super::{Technique, failed};
use crate::base::laws;
use crate::base::value::Value;
use crate::{BrokenInvariant, Check, ensure};
use quorate::{EntryMeta, Timestamp, WallTime};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Each tick is an entry. Deadlines that follow each other faster keep a cluster busy.
const PAUSE: Duration = Duration::from_millis(1);
/// The deadlines that a copy reaches.
const DEADLINES: usize = 5;

/// The time of day of an early tick.
#[derive(Clone, Copy)]
pub(super) enum WallClock {
    /// No further work becomes due by it.
    Stopped,
    /// A deadline that is computed from it stays the same.
    Running,
    /// No work at all is due in 1970.
    Reset,
}

pub(super) struct Timers<'c> {
    pub(super) copies: &'c Copies,
    pub(super) copy: Instance,
    pub(super) claims: &'c [Claim],
    /// The state after the last command, if it is known.
    pub(super) text: Option<String>,
    /// The clock runs on from this entry.
    pub(super) last_command: EntryMeta,
    pub(super) last: EntryMeta,
}

impl Timers<'_> {
    /// A tick may do a bounded part of the work. A cluster would need hours for this many.
    fn max_ticks(&self) -> u32 {
        let least = if self.copy.application.is_durable { 1 << 12 } else { 1 << 14 };
        // Each command of the list may have set a timer.
        (4 * self.last_command.index.get() as u32).next_power_of_two().max(least)
    }

    pub(super) fn check(mut self, clock: WallClock) -> Check {
        let horizon = self.last.time.after(HORIZON);
        for _ in 0..DEADLINES {
            let deadline = self.deadline().filter(|deadline| *deadline <= horizon);
            if deadline.is_none_or(|deadline| deadline > self.last.time)
                && self.copies.uses(Technique::EarlyTicks)
            {
                let time =
                    deadline.map_or(horizon, |deadline| Timestamp::from_micros(deadline.as_micros() - 1));
                let entry = self.next(time);
                // A state that names a time of day must have no work at an earlier one.
                let names_time_of_day = self.copy.state.wall_deadline().is_some();
                let clock = if names_time_of_day { WallClock::Running } else { clock };
                let wall_time = match clock {
                    WallClock::Stopped => self.last.wall_time,
                    WallClock::Running => entry.wall_time,
                    WallClock::Reset => WallTime::default(),
                };
                self.tick_early(EntryMeta { wall_time, ..entry })?;
            }
            let Some(deadline) = deadline else { break };
            self.tick_at(deadline)?;
        }
        self.tick_until_pause()
    }

    fn tick_until_pause(&mut self) -> Check {
        let end = self.last.index.get() + u64::from(self.max_ticks());
        while let Some(deadline) = self.deadline()
            && self.last.time < deadline
            && deadline < self.last.time.after(PAUSE)
        {
            ensure(self.last.index.get() < end, laws::ENDLESS_TICKS, || {
                format!("{} ticks follow each other without a pause of {PAUSE:?}", self.max_ticks())
            })?;
            self.tick_at(deadline)?;
        }
        Ok(())
    }

    fn tick_early(&mut self, entry: EntryMeta) -> Check {
        let look = |this: &Self| ((this.copies.describe)(&*this.copy.state), this.deadline());
        let (before, deadline) = look(self);
        let has_events = self.tick(entry)?;
        self.copy.commit(entry.index)?;
        self.check_claims()?;
        let (after, next) = look(self);
        let change = change(&before, &after, entry)
            .or_else(|| has_events.then(|| "has events".into()))
            .or_else(|| (next != deadline).then(|| format!("changes it to {:?}", next.map(elapsed))));
        change.map_or(Ok(()), |change| {
            let (deadline, now) = (deadline.map(elapsed), elapsed(entry.time));
            Err(BrokenInvariant::new(
                laws::EARLY_TICK,
                format!("the deadline is {deadline:?}, but a tick at {now:?}\n  {change}"),
            ))
        })
    }

    fn tick_at(&mut self, deadline: Timestamp) -> Check {
        self.copies.has_met_deadline.store(true, Ordering::Relaxed);
        let time = deadline.max(self.last.time);
        let wall_deadline = self.copy.state.wall_deadline();

        let mut has_moved = false;
        for ticks in 1..=self.max_ticks() {
            self.tick(self.next(time))?;
            // A state on disk shows its deadline only after a commit, and that takes time.
            if ticks.is_power_of_two() {
                self.copy.commit(self.last.index)?;
                // After a jump of the clock, the next time of day may be overdue too.
                has_moved = self.deadline().is_none_or(|next| next > deadline)
                    || self.copy.state.wall_deadline() > wall_deadline;
            }
            if has_moved {
                break;
            }
        }
        ensure(has_moved, laws::DUE_TICK, || {
            format!(
                "the deadline {:?} is still due after {} ticks at {:?}",
                elapsed(deadline),
                self.max_ticks(),
                elapsed(time)
            )
        })?;
        self.check_claims()
    }

    /// Returns true if the tick has caused events.
    fn tick(&mut self, entry: EntryMeta) -> Result<bool, BrokenInvariant> {
        self.copies.note_call();
        self.last = entry;
        self.copy.state.tick(entry).map_err(failed("tick"))?;
        Ok(!self.copy.state.take_events().is_empty())
    }

    fn check_claims(&self) -> Check {
        let Self { copies, copy, claims, text, last, .. } = self;
        let since = text.as_deref().map_or(Since::Unknown, Since::Ticks);
        let check_claim = |claim| copies.check_claim(claim, &*copy.state, *last, None, since);
        let check = |()| claims.iter().try_for_each(check_claim);
        copies.check_invariants(&*copy.state, since).and_then(check).map_err(
            |BrokenInvariant { invariant, detail }| {
                BrokenInvariant::new(invariant, format!("after a tick at {:?}: {detail}", elapsed(last.time)))
            },
        )
    }

    fn next(&self, time: Timestamp) -> EntryMeta {
        EntryMeta { index: self.last.index.next(), ..entry_after(self.last_command, time) }
    }

    fn deadline(&self) -> Option<Timestamp> {
        next_deadline(&*self.copy.state, self.last_command)
    }
}

/// Names the first part of a state that has changed, unless it only records the entry.
fn change(before: &str, after: &str, entry: EntryMeta) -> Option<String> {
    let [before, after] =
        (before != after).then(|| [before, after].map(|text| Value::parse(text).sorted()))?;
    let mut readings = vec![entry.index.get().to_string()];
    for time in [elapsed(entry.time), entry.wall_time.as_unix()] {
        let numbers = [time.as_nanos(), time.as_micros(), time.as_millis(), time.as_secs().into()];
        readings.extend(numbers.map(|number| number.to_string()));
        readings.extend([format!("{time:?}"), format!("{:?}", time.as_secs_f64())]);
    }
    let (path, before, after) = before.difference(&after, &readings)?;
    Some(format!(
        "changes state{path} from {} to {}",
        cut_off(&before.to_string()),
        cut_off(&after.to_string())
    ))
}

const fn elapsed(time: Timestamp) -> Duration {
    Duration::from_micros(time.as_micros())
}
