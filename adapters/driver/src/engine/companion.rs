//! Code that works with a machine on its thread, in the place of clients and of an observer.

use quorate::cluster::{Cluster, Event};
use quorate::{Instant, SnapshotId};

use crate::engine::Drained;
use crate::engine::control::Control;
use crate::engine::reason::StopReason;
use crate::engine::request::Driven;
use crate::network::local_node::LocalNode;
use crate::storage::body::Body;
use crate::storage::thread::SnapshotSource;
use crate::sync::Arc;

/// What other threads need of a driver.
pub struct Host {
    /// Makes the driver take a step soon. Does not block.
    pub wake: Box<dyn Fn() + Send + Sync>,
    /// Reads the clock of the machine.
    pub now: Box<dyn Fn() -> Instant + Send + Sync>,
}

impl std::fmt::Debug for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Host")
    }
}

/// Makes all requests to a machine, and gets all its events. No method blocks.
///
/// A companion needs no channel to the machine, and sees outcomes and other events in their order. The
/// requests of a handle get no outcome while there is one.
pub trait Companion<M: Driven>: Send {
    /// Called once, before the first step.
    fn start(&mut self, host: Host);

    /// Called in each step before the machine is polled. Returns requests for the driver.
    ///
    /// # Errors
    /// The node has to stop for this reason.
    fn before_poll(&mut self, now: Instant, machine: &mut Cluster<M>) -> Result<Vec<Control<M>>, StopReason>;

    /// Gets an event of the machine, unless it is a request for a snapshot.
    fn on_event(&mut self, event: M::Event<'_>);

    /// Gets an event of the cluster around the machine.
    fn on_cluster_event(&mut self, event: &Event<'_, M::Event<'_>, M::Ticket>) {
        let _ = event;
    }

    /// Called in each step after the machine was polled.
    fn after_poll(&mut self, machine: &Cluster<M>, drained: Drained);

    /// The time at which it needs the next step.
    fn deadline(&self) -> Option<Instant>;

    /// The machine has ended. Another one follows, unless the companion is dropped.
    fn on_stop(&mut self, reason: &StopReason);

    /// Returns `true` if it applies the entries itself, on another thread. Then the methods below matter.
    #[doc(hidden)]
    fn has_applier(&self) -> bool {
        false
    }

    /// Called after [`start`](Self::start).
    #[doc(hidden)]
    fn attach(&mut self, _: SnapshotSource, _: Arc<LocalNode>) {}

    /// The machine loads the head of this snapshot.
    #[doc(hidden)]
    fn on_load(&mut self, _: SnapshotId) {}

    /// The body for the snapshot that the machine writes at this moment.
    #[doc(hidden)]
    fn body(&mut self, _needs_state: bool) -> Option<Body> {
        None
    }

    /// Returns `true` while another thread works for it.
    #[doc(hidden)]
    fn is_busy(&self) -> bool {
        false
    }
}
