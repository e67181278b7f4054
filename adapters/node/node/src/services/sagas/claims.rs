//! Lets only as many workers of a node claim a step as their queue has steps.
//!
//! Otherwise each idle worker would answer each new step with a claim, and these would fill the log.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;

use super::{NodeHandle, Table};
use crate::error::Error;
use crate::replica::ReplicaHandle;
use crate::sync::lock;

/// Workers that find all steps reserved look again one by one, at this interval.
const PAUSE_PER_WORKER: Duration = Duration::from_micros(500);

/// The queues that have had workers on one node. Their names are constants of the program.
#[derive(Clone, Debug, Default)]
pub(super) struct Queues(Arc<Mutex<BTreeMap<Bytes, Arc<Claims>>>>);

/// The workers of one queue on one node. The number of references to a field counts them.
#[derive(Debug, Default)]
pub(super) struct Claims {
    claiming: Arc<()>,
    pausing: Arc<()>,
}

/// The right to claim one step. Drop it when the claim is answered.
pub(super) struct Reservation {
    _claiming: Arc<()>,
}

impl Queues {
    pub(super) fn claims(&self, queue: &Bytes) -> Arc<Claims> {
        Arc::clone(lock(&self.0).entry(queue.clone()).or_default())
    }
}

impl Claims {
    /// Waits until this node's copy of the table has a step that no other worker of the node is claiming.
    pub(super) async fn reserve(
        self: &Arc<Self>,
        table: &ReplicaHandle<Table>,
        node: &NodeHandle,
        queue: &Bytes,
    ) -> Result<Reservation, Error> {
        // The loop ends at the latest when the node stops.
        loop {
            let claims = Arc::clone(self);
            let queue = queue.clone();
            let check = move |table: &Table| {
                let ready_steps = table.ready_steps(&queue);
                (ready_steps > 0).then(|| claims.reserve_one_of(ready_steps))
            };
            if let Some(reservation) = table.wait_for(check).await? {
                return Ok(reservation);
            }

            // Another worker may give up its claim without any entry, so waiting for one could take for ever.
            let pausing = Arc::clone(&self.pausing);
            let position = u32::try_from(Arc::strong_count(&pausing) - 1).unwrap_or(u32::MAX);
            node.tasks().sleep(PAUSE_PER_WORKER.saturating_mul(position)).await;
        }
    }

    /// The reads of a table run one at a time, so two calls do not race.
    fn reserve_one_of(&self, ready_steps: usize) -> Option<Reservation> {
        let claiming = Arc::strong_count(&self.claiming) - 1;
        (claiming < ready_steps).then(|| Reservation { _claiming: Arc::clone(&self.claiming) })
    }
}
