//! Timers that are still due after a tick, because each tick does a bounded part of their work.
//!
//! Such timers get the next tick as soon as the last one is applied. A state that never moves its deadline
//! would fill the log in that way, so the ticks for one deadline have a limit. Beyond it, the deadline gets
//! only [periodic ticks](super::tick).

use crate::{EntryMeta, Timestamp, WallTime};
use core::time::Duration;

/// The most ticks that follow each other at once for one deadline.
const MAX_TICKS: u16 = 1_000;

/// Decides whether a state needs another tick at once. A [`Replicated`](super::Replicated) on the heap has
/// one for its application, and a host has one for a state that it keeps outside the machine.
#[derive(Clone, Copy, Debug, Default)]
pub struct OverdueTimers {
    /// The latest deadlines that were overdue, since the state last had no such deadline.
    deadline: Option<Timestamp>,
    wall_deadline: Option<WallTime>,
    /// The ticks that have left these deadlines due.
    tick_count: u16,
    next_tick: Option<Timestamp>,
}

impl OverdueTimers {
    /// Notes the deadlines that the state has after `entry`.
    pub fn on_applied(
        &mut self,
        entry: EntryMeta,
        deadline: Option<Timestamp>,
        wall_deadline: Option<WallTime>,
    ) {
        let deadline = deadline.filter(|deadline| *deadline <= entry.time);
        let wall_deadline = wall_deadline.filter(|deadline| *deadline <= entry.wall_time);
        if deadline.is_none() && wall_deadline.is_none() {
            *self = Self::default();
            return;
        }

        // A deadline that only follows the time of the ticks could do so for ever, and is no new deadline.
        let has_advanced = (deadline > self.deadline && deadline < Some(entry.time))
            || (wall_deadline > self.wall_deadline && wall_deadline < Some(entry.wall_time));
        self.tick_count = if has_advanced { 1 } else { self.tick_count.saturating_add(1) };
        self.deadline = self.deadline.max(deadline);
        self.wall_deadline = self.wall_deadline.max(wall_deadline);

        // No entry up to this one serves a later time, so exactly one further tick follows.
        let next_tick = entry.time.after(Duration::from_micros(1));
        self.next_tick = (self.tick_count < MAX_TICKS).then_some(next_tick);
    }

    /// The cluster time for which the state needs a tick in order to continue its overdue work.
    #[must_use]
    pub const fn next_tick(&self) -> Option<Timestamp> {
        self.next_tick
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CommandIndex;

    /// The number of ticks that follow each other at once, up to 5,000. The first is at the time 10,000.
    fn burst(timers: &mut OverdueTimers, deadline_after: impl Fn(u64) -> u64, is_date: bool) -> usize {
        let date = |micros| WallTime::from_unix(Duration::from_micros(micros));
        let continues = |now: &u64| {
            let entry = EntryMeta::new(CommandIndex::new(*now), Timestamp::from_micros(*now));
            let due = deadline_after(*now);
            let deadline = (!is_date).then_some(Timestamp::from_micros(due));
            let entry = EntryMeta { wall_time: date(*now), ..entry };
            timers.on_applied(entry, deadline, is_date.then_some(date(due)));
            timers.next_tick().is_some()
        };
        1 + (10_000..14_999).take_while(continues).count()
    }

    #[test]
    fn only_a_deadline_that_advances_gets_more_than_the_limit() {
        for is_date in [false, true] {
            let ticks = |deadline: fn(u64) -> u64| burst(&mut OverdueTimers::default(), deadline, is_date);
            assert_eq!(ticks(|now| now + 1), 1);
            assert_eq!(ticks(|_| 7), 1_000);
            assert_eq!(ticks(|now| now), 1_000);
            assert_eq!(ticks(|now| now % 2 + 7), 1_001);
            assert_eq!(ticks(|now| now - 9_000), 5_000);
        }
    }

    #[test]
    fn limit_begins_again_once_nothing_is_due() {
        let mut timers = OverdueTimers::default();
        assert_eq!([7, 7, u64::MAX, 7].map(|due| burst(&mut timers, |_| due, false)), [1_000, 1, 1, 1_000]);
    }
}
