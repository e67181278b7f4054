//! A user who is confined to a share of a node.
//!
//! A stopwatch measures the work of the tenant's connections. The work of the machine is
//! [estimated](super::cost), and counts once for each node that executes it. Both are charged to one
//! [`Meter`], and requests wait while the meter is exhausted.

use super::admission::Admitted;
use super::cost::Cost;
use super::machine::Machine;
use super::pubsub::Quota;
use super::{Meter, Node, REQUEST_TIMEOUT, Unavailable};
use crate::sync::{Permit, Semaphore, Timers};
use quorate::cluster::NodeState;
use quorate::transaction::{Outcome, Request};
use quorate_kv::keyspace::{Blob, OperationReply, Query};
use quorate_kv::service::Service;
use std::sync::Arc;

/// A tenant gets the permits of each kind divided by this number.
pub(crate) const SHARES: usize = 4;
/// Maximum number of keys and arguments in one request. The machine does nothing else while it applies them.
pub(super) const MAX_ITEMS: usize = 10_000;
/// Maximum number of requests in flight whose cost is known only afterwards. Such a request runs alone if its
/// collections may exceed `LARGE_BYTES`.
const MAX_UNPAID: usize = 8;
const LARGE_BYTES: usize = 64 << 10;
/// Maximum number of inspections of the machine in one step.
const MAX_INSPECTIONS: usize = 2;

/// The state that all connections of a tenant at one node have in common.
#[derive(Debug)]
pub(crate) struct Tenant {
    pub(crate) name: String,
    /// Work on the thread of the node.
    pub(crate) meter: Meter,
    /// Work on other threads. It has its own meter, so that a long script delays further scripts, but no
    /// lease renewal.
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
    /// Waits for the turn of a tenant's request, charges it, and waits for its permits.
    pub(super) async fn admit_metered(
        &self,
        tenant: &Tenant,
        request: &Request<Service>,
    ) -> Result<Admitted, Unavailable> {
        let cost = Cost::of(request);
        let is_query = matches!(request, Request::Query { .. });
        let nodes = if is_query { 1 } else { self.member_count() };

        let mut largest_bytes = 0;
        let mut permit = None;
        if cost.is_scan || !cost.collections.is_empty() {
            largest_bytes = self.largest_bytes(cost.collections.clone()).await?;
            let is_large = cost.is_scan || largest_bytes.saturating_mul(cost.collections.len()) > LARGE_BYTES;
            let acquired = tenant.unpaid.acquire(if is_large { MAX_UNPAID } else { 1 });
            permit = Some(self.timers.timeout(REQUEST_TIMEOUT, acquired).await.ok_or(Unavailable::Busy)?);
        }
        if cost.items(largest_bytes) > MAX_ITEMS && !is_query {
            return Err(Unavailable::TooManyItems);
        }

        // Rule meter.machine: A tenant's request reaches the machine only within its share.
        self.timers.timeout(REQUEST_TIMEOUT, tenant.meter.turn()).await.ok_or(Unavailable::Busy)?;
        tenant.meter.charge(cost.time(largest_bytes) * nodes);
        let unpaid =
            |_permit| Box::new(Unpaid { meter: tenant.meter.clone(), nodes, cost, largest_bytes, _permit });

        // Admission comes last: a tenant that held its permits during a pause would delay other users.
        let mut admitted = self.admissions.admit(request, &self.timers).await?;
        admitted.unpaid = permit.map(unpaid);
        Ok(admitted)
    }

    fn member_count(&self) -> u32 {
        let cluster = self.cluster();
        let members = cluster.nodes.iter().filter(|node| node.state != NodeState::Removed);
        members.count().max(1) as u32
    }

    /// The size of the largest of these values, as this node has applied them.
    async fn largest_bytes(&self, keys: Vec<Blob>) -> Result<usize, Unavailable> {
        let placement = Arc::clone(&self.placement);
        let size = move |machine: &Machine, key: Blob| {
            let group = machine.groups().get(placement.group(&key))?;
            let keyspace = &group.application().application().keyspace;
            match keyspace.query_committed(group.time(), &Query::Item { key }) {
                OperationReply::Item(item) => Some(item?.value.len()),
                _ => None,
            }
        };
        self.inspect(move |machine| keys.into_iter().filter_map(|key| size(machine, key)).max().unwrap_or(0))
            .await
    }
}
