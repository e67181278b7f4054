//! All nodes have the same state after the same entry, and a snapshot loses nothing of it.

use crate::node::Server;

use quorate::{Application, Index, NodeId, Timestamp};
use quorate_kv::keyspace::{Database, Query};
use quorate_kv::service::Service;
use quorate_sim::{Check, ensure};
use std::collections::BTreeMap;

/// The state is compared after entries this far apart, unless a step passes them.
const INTERVAL: u64 = 24;

/// The first snapshot after each such entry, and the last entry at which each replica was compared.
#[derive(Default)]
pub(super) struct Replicas {
    snapshots: BTreeMap<Index, Vec<u8>>,
    compared: BTreeMap<NodeId, Index>,
}

impl Replicas {
    pub(super) fn after_step(&mut self, node: NodeId, server: &Server) -> Check {
        let Some(machine) = server.cluster.machine() else { return Ok(()) };
        let index = machine.applied();
        if index.get() % INTERVAL != INTERVAL - 1 || self.compared.get(&node) == Some(&index) {
            return Ok(());
        }
        self.compared.insert(node, index);

        let service = machine.application();
        let place = || format!("{node} after {index}");
        let mut snapshot = Vec::new();
        service.write_snapshot(&mut snapshot).expect("a vector is never full");
        if let Some(first) = self.snapshots.get(&index) {
            ensure(*first == snapshot, "replicas agree", place)?;
        } else {
            let mut copy = Service::default();
            let is_whole = copy.load_snapshot(&snapshot).is_ok() && observe(&copy) == observe(service);
            ensure(is_whole, "a snapshot has the whole state", place)?;
            self.snapshots.insert(index, snapshot);
        }
        Ok(())
    }
}

/// The keys with all their metadata, and what a state derives from them.
fn observe(service: &Service) -> impl PartialEq + use<> {
    let query = |query| service.keyspace.query(Timestamp::default(), &query);
    let copy = service.keyspace.copy(Timestamp::default());
    let mut keys = Vec::from_iter(Database::all().flat_map(|database| copy.keys(database)).cloned());
    keys.sort();
    let items = keys.into_iter().flat_map(|key| [Query::Item { key: key.clone() }, Query::Revision { key }]);
    let replies: Vec<_> = items.chain([Query::Stats]).map(query).collect();
    (
        replies,
        service.deadline(),
        service.keyspace.first_time_of_day(),
        service.locks.totals(),
        service.usage(),
    )
}
