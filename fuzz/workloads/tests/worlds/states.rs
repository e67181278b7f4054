//! An application whose state is a hash map, and does not always decode.

use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::replicated::{Event, Request, Settings};
use quorate::space::Heap;
use quorate::{Application, EntryMeta, Instant, NodeId, Replicated, Timestamp};
use quorate_sim::{At, Check, Simulation, Workload, WorkloadContext, ensure};
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::collections::HashMap;
use std::time::Duration;

type Space = Heap<3, 64, 32>;
type Node = Replicated<Seats, Space, 8, 8>;

#[derive(Debug, Default, Serialize, Deserialize)]
struct Seats {
    /// How often each seat was booked.
    bookings: HashMap<u8, u32>,
    total: u32,
    #[serde(skip_serializing_if = "is_aisle")]
    last_seat: u8,
}

fn is_aisle(seat: &u8) -> bool {
    seat.is_multiple_of(4)
}

impl Application for Seats {
    type Command = u8;
    type Reply = ();
    type Query = ();
    type QueryReply = ();
    type Notification = ();

    fn apply(&mut self, _: EntryMeta, seat: &u8) {
        *self.bookings.entry(*seat).or_default() += 1;
        (self.total, self.last_seat) = (self.total + 1, *seat);
    }
    fn query(&self, _: Timestamp, (): &()) {}
    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode(self, sink)
    }
    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        *self = codec::decode_exact(bytes)?;
        Ok(())
    }
}

/// Books random seats. Counts the snapshots that were refused, and those that were loaded.
struct Bookings<'c> {
    refused: &'c Cell<u32>,
    loaded: &'c Cell<u32>,
}

impl Workload<Node> for Bookings<'_> {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> Settings<Space> {
        let mut settings = Settings::new(node, nodes);
        settings.snapshot_entries = 16;
        settings
    }

    fn on_clients_start(&mut self, context: &mut WorkloadContext<Node>) {
        context.set_timer(Duration::from_millis(100), 0);
    }

    fn on_timer(&mut self, _: Instant, _: u64, context: &mut WorkloadContext<Node>) -> Check {
        let (node, seat) = (NodeId::new(1 + context.rng.below(3)), context.rng.below(100) as u8);
        context.submit(node, 0, Request::Command(seat));
        context.set_timer(Duration::from_millis(20), 0);
        Ok(())
    }

    fn on_event(&mut self, _: At, event: Event<Seats>, _: &mut WorkloadContext<Node>) -> Check {
        self.refused.update(|count| count + u32::from(matches!(event, Event::SnapshotRefused(_))));
        self.loaded.update(|count| count + u32::from(matches!(event, Event::SnapshotLoaded { .. })));
        Ok(())
    }

    fn after_step(&mut self, at: At, node: &Node) -> Check {
        let Seats { bookings, total, .. } = node.application();
        ensure(bookings.values().sum::<u32>() == *total, "no booking is lost", || at.node.to_string())
    }
}

#[test]
fn every_snapshot_that_replaces_a_log_can_be_loaded() {
    let (refused, loaded) = (&Cell::new(0), &Cell::new(0));
    for seed in 0..20 {
        let outcome = Simulation::random(seed, 3).workload(|_| Bookings { refused, loaded });
        assert_eq!(outcome.violation, None, "seed {seed}");
    }
    assert!(refused.get() > 0 && loaded.get() > 0, "{refused:?} refused, {loaded:?} loaded");
}
