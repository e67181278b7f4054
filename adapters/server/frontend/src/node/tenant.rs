//! A user who is confined to a share of a node.
//!
//! A stopwatch measures the work of the tenant's connections. The work of the machine is
//! [estimated](super::cost), and counts once for each node that executes it. Both are charged to one
//! [`Meter`], and requests wait while the meter is exhausted.

use super::admission::Admitted;
use super::cost::Cost;
use super::pubsub::Quota;
use super::{Meter, Node, REQUEST_TIMEOUT, Unavailable};
use crate::sync::{Permit, Semaphore, Timers};
use quorate::Application;
use quorate::cluster::NodeState;
use quorate::replicated::{Outcome, Request};
use quorate_kv::keyspace::{Blob, OperationReply, Query};
use quorate_kv::service::Service;
use std::sync::Arc;

/// A tenant may use the fraction `1 / SHARES` of each pool of permits.
pub(crate) const SHARES: usize = 4;
/// Maximum number of keys and arguments in one request. The machine does nothing else while it applies them.
pub(super) const MAX_ITEMS: usize = 10_000;
/// Maximum number of a tenant's requests in flight whose full cost is known only from their outcome. A
/// request takes all of these permits if its collections may exceed `LARGE_BYTES`.
const MAX_UNPAID: usize = 8;
const LARGE_BYTES: usize = 64 << 10;
/// Maximum number of inspections of the machine in one step.
const MAX_INSPECTIONS: usize = 2;

/// The state that all connections of a tenant at one node have in common.
#[derive(Debug)]
pub(crate) struct Tenant {
    pub(crate) name: String,
    /// The rate limiter for work on the node's thread.
    pub(crate) meter: Meter,
    /// The rate limiter for jobs on other threads. It is separate from `meter`, so that a long script delays
    /// the tenant's next scripts but not its lease renewals.
    pub(crate) jobs: Meter,
    pub(crate) subscribers: Arc<Quota>,
    pub(super) inspections: Semaphore,
    unpaid: Semaphore,
}

impl Tenant {
    pub(super) fn new(name: &str, timers: &Timers) -> Self {
        let meter = Meter::new(timers);
        Self {
            name: name.to_owned(),
            subscribers: Quota::new(meter.clone()).into(),
            meter,
            jobs: Meter::new(timers),
            inspections: Semaphore::new(MAX_INSPECTIONS),
            unpaid: Semaphore::new(MAX_UNPAID),
        }
    }
}

/// The part of a request's cost that is charged when its outcome arrives.
#[derive(Debug)]
pub(super) struct Unpaid {
    meter: Meter,
    /// The number of nodes that execute the request.
    nodes: u32,
    cost: Cost,
    largest_bytes: usize,
    _permit: Permit,
}

impl Unpaid {
    pub(super) fn charge(self, outcome: &Outcome<Service>) {
        self.meter.charge(self.cost.time_of(outcome, self.largest_bytes) * self.nodes);
    }
}

impl Node {
    /// Admits a tenant's request: waits for the tenant's rate limit, charges the estimated cost, and then
    /// waits for admission permits.
    pub(super) async fn admit_metered(
        &self,
        tenant: &Tenant,
        request: &Request<Service>,
    ) -> Result<Admitted, Unavailable> {
        let cost = Cost::of(request);
        let is_query = matches!(request, Request::Query(_));
        // A query runs only on this node, but every member applies a write.
        let nodes = if is_query { 1 } else { self.member_count() };

        // The cost of a scan or of a collection command is fully known only afterwards. A permit limits how
        // many such requests the tenant can start before it is charged.
        let mut largest_bytes = 0;
        let mut unpaid_permit = None;
        if cost.is_scan || !cost.collections.is_empty() {
            largest_bytes = self.largest_bytes(cost.collections.clone()).await?;
            let is_large = cost.is_scan || largest_bytes.saturating_mul(cost.collections.len()) > LARGE_BYTES;
            let acquisition = tenant.unpaid.acquire(if is_large { MAX_UNPAID } else { 1 });
            unpaid_permit =
                Some(self.timers.timeout(REQUEST_TIMEOUT, acquisition).await.ok_or(Unavailable::Busy)?);
        }
        if cost.items(largest_bytes) > MAX_ITEMS && !is_query {
            return Err(Unavailable::TooManyItems);
        }

        // A tenant's request reaches the machine only within its share.
        self.timers.timeout(REQUEST_TIMEOUT, tenant.meter.turn()).await.ok_or(Unavailable::Busy)?;
        tenant.meter.charge(cost.time(largest_bytes) * nodes);
        let new_unpaid =
            |_permit| Box::new(Unpaid { meter: tenant.meter.clone(), nodes, cost, largest_bytes, _permit });

        // Admission comes last: a tenant that held its permits during a pause would delay other users.
        let mut admitted = self.admissions.admit(request, &self.timers).await?;
        admitted.unpaid = unpaid_permit.map(new_unpaid);
        Ok(admitted)
    }

    fn member_count(&self) -> u32 {
        let cluster = self.cluster();
        let members = cluster.nodes.iter().filter(|node| node.state != NodeState::Removed);
        members.count().max(1) as u32
    }

    /// The size of the largest value among `keys`, in the state that this node has applied.
    async fn largest_bytes(&self, keys: Vec<Blob>) -> Result<usize, Unavailable> {
        let read = |service: &Service, now| {
            let size = |key| match service.keyspace.query(now, &Query::Item { key }) {
                OperationReply::Item(Some(item)) => item.value.len(),
                _ => 0,
            };
            keys.into_iter().map(size).max().unwrap_or(0)
        };
        self.inspect_service(read).await
    }
}
