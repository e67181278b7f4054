//! The queue of events, ordered by simulated time, then by the order in which they were scheduled.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

/// An event of the simulation. Nodes are given by index. An event with an earlier `incarnation` of its node
/// is ignored.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SimEvent {
    /// A frame arrives.
    Arrival { frame: u32 },
    /// The deadline of a machine expires.
    Wake { node: u8 },
    /// A driver polls after a delay.
    Poll { node: u8, incarnation: u32 },
    /// A sync completes. It covers all writes up to `last_write`.
    Synced { node: u8, incarnation: u32, last_write: u64 },
    /// A receipt reaches the machine.
    Receipt { node: u8, incarnation: u32 },
    /// A snapshot request completes.
    SnapshotJob { node: u8, incarnation: u32 },
    /// A pause ends, or a slow node finishes an input.
    Resume { node: u8, incarnation: u32 },
    /// A crashed node restarts.
    Restart { node: u8 },
    /// The next crash of a restart storm.
    Storm { left: u8 },
    /// A timer of the workload expires.
    Timer { timer: u64 },
    /// The next process fault.
    Nemesis,
    /// A process fault hits a node shortly after a critical moment.
    AimedFault { node: u8 },
    /// The long fault of the run starts.
    Outage,
    /// A partition ends. A flapping partition starts or ends once more.
    Partition { generation: u32, flaps_left: u8 },
    /// A clogged link releases its frames.
    Unclog { link: u16 },
    /// The next check of the liveness phase.
    Check,
}

impl SimEvent {
    /// Returns true if the event may begin or end a fault other than a crash or a pause.
    pub(crate) const fn changes_faults(self) -> bool {
        matches!(
            self,
            Self::Nemesis
                | Self::AimedFault { .. }
                | Self::Outage
                | Self::Partition { .. }
                | Self::Unclog { .. }
        )
    }
}

#[derive(Debug)]
struct ScheduledEvent {
    at_micros: u64,
    sequence: u64,
    event: SimEvent,
}

impl ScheduledEvent {
    const fn key(&self) -> (u64, u64) {
        (self.at_micros, self.sequence)
    }
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Eq for ScheduledEvent {}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledEvent {
    /// Reverses the order, because [`BinaryHeap`] returns its greatest element.
    fn cmp(&self, other: &Self) -> Ordering {
        other.key().cmp(&self.key())
    }
}

/// Scheduled events and the current simulated time in microseconds.
#[derive(Debug, Default)]
pub(crate) struct EventQueue {
    heap: BinaryHeap<ScheduledEvent>,
    sequence: u64,
    now_micros: u64,
}

impl EventQueue {
    pub(crate) const fn now_micros(&self) -> u64 {
        self.now_micros
    }

    /// Schedules an event. A time in the past counts as now.
    pub(crate) fn schedule_at(&mut self, at_micros: u64, event: SimEvent) {
        self.sequence += 1;
        self.heap.push(ScheduledEvent {
            at_micros: at_micros.max(self.now_micros),
            sequence: self.sequence,
            event,
        });
    }

    pub(crate) fn schedule_after(&mut self, micros: u64, event: SimEvent) {
        self.schedule_at(self.now_micros + micros, event);
    }

    /// Returns true if any event matches.
    pub(crate) fn contains(&self, matches: impl Fn(SimEvent) -> bool) -> bool {
        self.heap.iter().any(|scheduled| matches(scheduled.event))
    }

    /// Removes the earliest arrival of a frame that matches. Returns its time and the frame.
    pub(crate) fn take_arrival(&mut self, mut matches: impl FnMut(u32) -> bool) -> Option<(u64, u32)> {
        let arrivals = self.heap.iter().filter_map(|scheduled| match scheduled.event {
            SimEvent::Arrival { frame } if matches(frame) => Some((scheduled.key(), frame)),
            _ => None,
        });
        let (key, frame) = arrivals.min()?;
        self.heap.retain(|scheduled| scheduled.key() != key);
        Some((key.0, frame))
    }

    /// Removes the next event up to `limit_micros`, and advances the time to it. Without one, advances the
    /// time to the limit.
    pub(crate) fn next(&mut self, limit_micros: u64) -> Option<SimEvent> {
        if self.heap.peek().is_none_or(|next| next.at_micros > limit_micros) {
            self.now_micros = self.now_micros.max(limit_micros);
            return None;
        }
        let next = self.heap.pop()?;
        self.now_micros = next.at_micros;
        Some(next.event)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simultaneous_events_run_in_scheduling_order() {
        let mut queue = EventQueue::default();
        for (at, timer) in [(5, 1), (3, 2), (5, 3), (3, 4)] {
            queue.schedule_at(at, SimEvent::Timer { timer });
        }
        let order: Vec<u64> = std::iter::from_fn(|| match queue.next(u64::MAX) {
            Some(SimEvent::Timer { timer }) => Some(timer),
            _ => None,
        })
        .collect();
        assert_eq!(order, [2, 4, 1, 3]);
    }

    #[test]
    fn time_stops_at_the_limit() {
        let mut queue = EventQueue::default();
        queue.schedule_at(9, SimEvent::Nemesis);
        assert!(queue.next(8).is_none());
        assert_eq!(queue.now_micros(), 8);
        assert!(queue.next(9).is_some());
    }
}
