//! The server's additions to the library's [HTTP port](quorate_node::http): its clients and its keys.

pub(crate) mod metrics;

use metrics::{ClientMetrics, SERVER_METRICS, ServerFigures};
use prometheus_client::collector::Collector;
use quorate::raft::{FollowerStatus, Status};
use quorate_frontend::{Frontend, FrontendService, Machine, NodeHandle, limits_of};
use quorate_kv::numbering::Numbering;
use quorate_node::Durations;
use quorate_node::admin::{LimitsReport, Verdict};
use quorate_node::http::{MAX_LOCKS, Monitored, ObservedLocks, ShownLock};
use quorate_node::prometheus::{NodeFigures, collector};
use quorate_tokio::tls::Tls;
use serde_json::{Value, json};
use std::sync::Arc;

/// Maximum number of keys that are searched for locks. The search blocks the machine.
const MAX_KEYS: usize = 10_000;

/// A node of the server, as its HTTP port sees it.
pub(crate) struct Pages {
    pub(crate) frontend: Arc<Frontend>,
    pub(crate) node: NodeHandle,
    pub(crate) clients: Arc<ClientMetrics>,
    pub(crate) tls: Option<Arc<Tls>>,
    pub(crate) max_connections: usize,
}

impl Monitored for Pages {
    type Service = FrontendService;

    fn handle(&self) -> &NodeHandle {
        &self.node
    }

    fn replication(machine: &Machine) -> (Status, Vec<FollowerStatus>) {
        (machine.status(), machine.followers().collect())
    }

    fn locks(machine: &Machine) -> ObservedLocks {
        held_locks(machine)
    }

    fn limits(machine: &Machine) -> Option<LimitsReport> {
        Some(limits_of(machine.application()))
    }

    fn complete(&self, figures: &mut NodeFigures) {
        figures.leader_changes = self.frontend.counters().leader_changes;
        figures.commits = self.clients.commits.read();
        figures.certificate_expires_at = self.tls.as_ref().map(|tls| tls.expires_at());
    }

    fn requests(&self) -> Vec<(&'static str, Durations)> {
        self.clients.requests().collect()
    }

    async fn confirm_read(&self) -> bool {
        self.frontend.confirm_read().await.is_ok()
    }

    async fn verdict(&self) -> Verdict {
        self.frontend.verdict().await
    }

    async fn extend_page(&self, page: &mut Value) {
        let figures = self.figures().await;
        let keyspace = figures.keyspace.unwrap_or_default();
        page["keys"] = json!(keyspace.keys);
        page["has_unsearched_keys"] = json!(keyspace.keys > MAX_KEYS as u64);
        page["bytes"] = json!(keyspace.bytes);
        page["longest_wait"] = json!(figures.frontend.longest_wait.as_secs_f64());
        page["connections"] = json!(self.clients.connected());

        let member = self.frontend.cluster().member;
        let numbering = member.map(|(cluster, _)| Numbering::of(cluster)).unwrap_or_default();
        for lock in page["locks"].as_array_mut().into_iter().flatten() {
            lock["session"] = json!(lock["session"].as_u64().map(|session| numbering.to_client(session)));
        }
    }

    async fn own_metrics(&self) -> Box<dyn Collector> {
        collector(SERVER_METRICS, self.figures().await)
    }
}

impl Pages {
    async fn figures(&self) -> ServerFigures {
        let read = |machine: &Machine| {
            let keyspace = &machine.application().keyspace;
            (keyspace.stats(), keyspace.limit_bytes())
        };
        let (keyspace, keyspace_limit_bytes) = self.node.inspect(read).await.ok().unzip();
        ServerFigures {
            keyspace,
            keyspace_limit_bytes,
            frontend: self.frontend.counters(),
            refuses_data: self.frontend.cluster().refuses_data,
            clients: Arc::clone(&self.clients),
            max_connections: self.max_connections,
        }
    }
}

/// Summarizes the locks for display. Keys that serve as locks follow the locks of sessions.
#[must_use]
pub fn held_locks(machine: &Machine) -> ObservedLocks {
    let service = machine.application();
    let keys = service.keyspace.leases(MAX_KEYS).map(|(name, token, deadline)| ShownLock {
        name: String::from_utf8_lossy(name).into_owned(),
        token: token.get(),
        key_expires_in: Some(deadline.since(machine.time()).as_secs()),
        holders: 1,
        ..ShownLock::default()
    });

    let mut locks = ObservedLocks::of(&service.locks, machine.time());
    locks.shown.extend(keys.take(MAX_LOCKS - locks.shown.len()));
    locks
}
