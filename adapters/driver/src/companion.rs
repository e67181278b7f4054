//! Code that works with a machine on its thread, in the place of clients and of an observer.

use quorate::cluster::Cluster;
use quorate::{Instant, SnapshotId};

use crate::control::Control;
use crate::engine::Drained;
use crate::local_node::LocalNode;
use crate::reason::StopReason;
use crate::request::Driven;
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
pub(crate) trait Companion<M: Driven>: Send {
    fn start(&mut self, host: Host, snapshots: SnapshotSource, local: Arc<LocalNode>);

    /// Called in each step before the machine is polled. Returns requests for the driver.
    fn before_poll(&mut self, now: Instant, machine: &mut Cluster<M>) -> Result<Vec<Control<M>>, StopReason>;

    fn on_event(&mut self, event: M::Event<'_>);

    /// The machine loads the head of this snapshot.
    fn on_load(&mut self, snapshot: SnapshotId);

    /// The body for the snapshot that the machine writes at this moment.
    fn body(&mut self, needs_state: bool) -> Body;

    fn after_poll(&mut self, machine: &Cluster<M>, drained: Drained);

    fn deadline(&self) -> Option<Instant>;

    /// Returns `true` while another thread works for it.
    fn is_busy(&self) -> bool;

    /// The machine has ended. Another one follows, unless the companion is dropped.
    fn on_stop(&mut self, reason: &StopReason);
}
