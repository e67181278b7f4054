//! Ticks: entries that only let time pass, so that timers expire in an idle cluster.
//!
//! A leader appends a tick at the next deadline. Before that, it appends periodic ticks, because a cluster
//! whose nodes all restart continues from the last logged time. Each tick costs a sync on each node, so the
//! periodic ticks are further apart the more distant the deadline is.
//!
//! A deadline comes from the [application](Application::deadline), or from a host that applies the
//! commands outside this machine. An entry *serves* a deadline if it brings the state to that time. The
//! application sees each entry, so any entry serves the application's deadline. A host may withhold commands
//! from the state that it keeps, so only a tick serves the host's deadline.
//!
//! A deadline at a [time of day](Application::wall_deadline) needs no periodic ticks, because no restart
//! loses that time.
//!
//! On the heap, a deadline that a tick has left due gets [further ticks at once](super::overdue).

use super::{ENVELOPE_BYTES, LogOperation, OverdueTimers, Replicated};
use crate::space::{HeapOnly, Profile};
use crate::{Application, EntryMeta, Space, Timestamp, WallTime};

/// Periodic ticks are apart by the distance of the deadline divided by this number. A power of two needs no
/// division on a chip.
const SPACING_DIVISOR: u64 = 64;
/// The distance of a deadline spaces the ticks by no more than two minutes.
const MAX_SPACING_MICROS: u64 = 120_000_000;

/// The timer of a state that the host keeps outside the machine.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HostTimer {
    pub(super) deadline: Option<Timestamp>,
    pub(super) wall_deadline: Option<WallTime>,
    /// The time of the last tick that this node has appended in its present leadership.
    pub(super) last_tick: Timestamp,
    /// The host allows no ticks, not even those for the application.
    pub(super) is_paused: bool,
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// Returns true if the application or the host waits for a time.
    pub(super) fn has_deadline(&self) -> bool {
        let host_deadline = self.host_timer.get().and_then(|timer| timer.deadline);
        self.application.deadline().is_some() || host_deadline.is_some() || self.wall_deadline().is_some()
    }

    pub(super) fn are_timers_paused(&self) -> bool {
        self.host_timer.get().is_some_and(|timer| timer.is_paused)
    }

    /// The earliest time of day for which the application or the host waits. The compact profile has none.
    fn wall_deadline(&self) -> Option<WallTime> {
        if S::Profile::IS_COMPACT {
            return None;
        }

        let host_deadline = self.host_timer.get().and_then(|timer| timer.wall_deadline);
        self.application.wall_deadline().into_iter().chain(host_deadline).min()
    }

    pub(super) fn propose_tick(&mut self) {
        let is_due = self.next_tick().is_some_and(|time| time <= self.clock.estimate(self.now));
        if is_due {
            self.propose(LogOperation::Tick);
        }
    }

    /// Records the time of this leader's latest tick. The log has a tick for each deadline of the host up to
    /// that time.
    pub(super) fn record_tick(&mut self, time: Timestamp) {
        if let Some(timer) = self.host_timer.get_mut() {
            timer.last_tick = time;
        }
    }

    /// Checks whether the application has overdue work after `entry`, unless a later entry will continue it.
    pub(super) fn note_overdue_timers(&mut self, entry: EntryMeta) {
        if self.applied.index == self.raft.last_entry().index
            && self.is_leader()
            && let Some(overdue) = self.overdue.get_mut()
        {
            overdue.on_applied(entry, self.application.deadline(), self.application.wall_deadline());
        }
    }

    /// The cluster time at which this node appends the next tick.
    pub(super) fn next_tick(&self) -> Option<Timestamp> {
        // No tick is scheduled while the log cannot accept it. The next call of `poll` or `deadline` checks
        // again.
        let may_tick = self.clock.is_running()
            && self.wall_time.is_some()
            && !self.are_timers_paused()
            && self.raft.accepts_command(ENVELOPE_BYTES)
            // Ticks leave a slot to commands, which also advance cluster time.
            && !self.raft.is_pacing(1);
        if !may_tick {
            return None;
        }

        let mut tick = self.tick_for_cluster_time();
        if let Some(overdue_tick) = self.overdue.get().and_then(OverdueTimers::next_tick)
            && overdue_tick > self.last_stamp
        {
            tick = Some(tick.map_or(overdue_tick, |time| time.min(overdue_tick)));
        }

        let Some(wall_deadline) = self.wall_deadline() else { return tick };
        let wall_tick = self.tick_for_time_of_day(wall_deadline);
        Some(tick.map_or(wall_tick, |time| time.min(wall_tick)))
    }

    /// The time of the next tick for a `deadline` at a time of day. The result follows a clock that is set,
    /// because a leader computes it again at each heartbeat.
    fn tick_for_time_of_day(&self, deadline: WallTime) -> Timestamp {
        let now = S::Profile::from_logged(self.wall_time.unwrap_or_default());
        let last_tick = S::Profile::from_logged(self.last_tick_wall_time);

        // A last tick that lies ahead shows that the clock was set back. It says nothing about this deadline.
        // A time of day that stays due gets one tick in each interval.
        let is_served = (deadline..=now).contains(&last_tick);
        let due = if is_served { last_tick.after(self.limits.tick_interval) } else { deadline };
        self.time().after(due.since(now))
    }

    fn tick_for_cluster_time(&self) -> Option<Timestamp> {
        let application_tick =
            self.application.deadline().map(|deadline_at| self.tick_for(deadline_at, self.last_stamp));
        let Some(&HostTimer { deadline: Some(deadline_at), last_tick, .. }) = self.host_timer.get() else {
            return application_tick;
        };

        // Only a tick serves the deadline of the host.
        let mut host_tick = self.tick_for(deadline_at, last_tick);
        // Other entries do not postpone the ticks for a deadline that remains.
        if deadline_at <= last_tick {
            host_tick = host_tick.min(last_tick.after(self.limits.tick_interval));
        }

        Some(application_tick.map_or(host_tick, |time| time.min(host_tick)))
    }

    /// The time of the next tick for `deadline`: the deadline itself, or the next periodic tick if that is
    /// earlier. The log already has an entry for each deadline up to `logged_until`, so such a deadline needs
    /// only the periodic tick.
    fn tick_for(&self, deadline: Timestamp, logged_until: Timestamp) -> Timestamp {
        let next_periodic_tick = self.periodic_tick_for(deadline);

        // An entry runs the application's tick before its command. So a deadline that the last command has
        // set needs another entry, even if it is not later than that command.
        let may_be_set_by_last_command =
            self.ends_with_command && self.applied.index == self.raft.last_entry().index;
        let is_covered_by_log = deadline <= logged_until && !may_be_set_by_last_command;
        if is_covered_by_log { next_periodic_tick } else { deadline.min(next_periodic_tick) }
    }

    /// The time of the next periodic tick while the state waits for `deadline`.
    fn periodic_tick_for(&self, deadline: Timestamp) -> Timestamp {
        let last_logged = self.last_stamp.max(self.clock.applied());
        let distance_micros = deadline.as_micros().saturating_sub(last_logged.as_micros());
        // A restart of all nodes delays even a distant timer by little.
        let spacing_micros = (distance_micros / SPACING_DIVISOR).min(MAX_SPACING_MICROS);

        let spaced = Timestamp::from_micros(last_logged.as_micros() + spacing_micros);
        spaced.max(last_logged.after(self.limits.tick_interval))
    }
}
