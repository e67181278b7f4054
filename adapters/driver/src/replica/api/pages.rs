//! The values of a replica for its [HTTP port](crate::http).

use std::fmt;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use quorate::GroupId;
use quorate::cluster::Role;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::admin::{Extension, held_locks};
use super::node_port::NodePort;
use crate::admin::{GroupStatus, HeldLock};
use crate::error::Error;
use crate::event_loop::Runtime;
use crate::event_loop::system::Listen;
use crate::http::{self, Check, MAX_LOCKS, Monitored, READ_TIMEOUT, ShownLock, Traffic};
use crate::node::StopReason;
use crate::replica::CommandLog;
use crate::sync::lock;

#[derive(Clone)]
struct Pages {
    port: Arc<NodePort>,
    extension: Arc<dyn Extension>,
    traffic: Arc<Traffic>,
}

pub(super) fn bind<R: Runtime>(address: &str) -> Result<Option<TcpListener>, Error> {
    crate::start::check_address(address)?;
    Ok(Listen::Address(address.into()).open::<R>()?)
}

/// Serves the pages on a new thread, until the node stops.
pub(super) fn serve(
    port: &Arc<NodePort>,
    extension: Arc<dyn Extension>,
    listener: TcpListener,
) -> Result<(), Error> {
    let pages = Arc::new(Pages { port: Arc::clone(port), extension, traffic: Arc::default() });
    let run = async move {
        let listener = tokio::net::TcpListener::from_std(listener)?;
        tokio::select! {
            () = http::serve(&pages, listener) => {}
            () = pages.traffic.record(|| vec![("write", pages.port.published.commits.read())]) => {}
            _ = pages.port.node.stopped() => {}
        }
        Ok(())
    };

    let open_port = port.shared.http_port.try_lock_owned();
    let job = Box::new(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        if let Err(error) = runtime.and_then(|runtime| runtime.block_on(run)) {
            tracing::error!(code = "Q303", "cannot serve the HTTP port: {error}");
        }
        drop(open_port);
    });
    (port.shared.spawn_thread)("quorate-http", job).map_err(Error::setup)
}

impl Monitored for Pages {
    async fn status(&self, shows_locks: bool) -> Result<Value, String> {
        let node = &self.port.node;
        let is_readable = matches!(timeout(READ_TIMEOUT, self.port.catch_up()).await, Ok(Ok(())));
        let cluster = node.status();
        let mut page = node.inspect(move |log| describe_log(log, shows_locks)).await;
        let page = page.as_mut().map_err(|_| crate::admin::not_member(&cluster))?;

        let status = self.port.report(|report| report.status.clone());
        let voters = status.members.iter().filter(|member| member.role == Role::Voter);
        let serving = cluster.nodes.iter().filter(|node| node.can_serve);
        page["id"] = json!(node.id());
        page["application"] = json!(self.port.shared.name);
        page["version"] = json!(status.version);
        page["readable"] = json!([(0, is_readable)]);
        page["addresses"] = status.members.iter().map(|member| json!((member.id, &member.address))).collect();
        page["voters"] = voters.map(|member| member.id.get()).collect();
        page["serving"] = serving.map(|node| node.row.id.get()).collect();
        page["traffic"] = json!(*self.traffic);
        page["disk"] = json!(node.disk_report());

        let defect = self.port.report(|report| report.defect.as_ref().map(Error::to_string));
        let problems = status.problems.iter().map(ToString::to_string);
        page["problems"] = problems.chain(defect).chain(self.service_problem()).collect();
        for peer in page["peers"].as_array_mut().into_iter().flatten() {
            let member = status.members.iter().find(|member| peer["node"] == member.id.get());
            peer["is_connected"] = json!(member.is_some_and(|member| member.is_live));
        }

        self.extension.extend_page(page);
        Ok(page.take())
    }

    async fn metrics(&self) -> Result<Box<dyn Collector>, String> {
        Ok(Box::new(self.clone()))
    }

    async fn sync_running_for(&self) -> Result<Duration, String> {
        match self.port.node.inspect(|_| ()).await {
            // A restart would not help a node that waits for its cluster.
            Ok(()) | Err(StopReason::NotMember) => Ok(self.port.node.metrics().sync_timer.running_for()),
            Err(reason) => Err(reason.to_string()),
        }
    }

    async fn readiness(&self) -> Vec<Check> {
        if let Some(checks) = self.extension.readiness() {
            return checks;
        }

        let health = timeout(READ_TIMEOUT, self.port.health()).await;
        let health =
            health.unwrap_or_else(|_| Err(self.port.report(|report| report.unavailable(READ_TIMEOUT))));
        vec![
            ("replica".into(), health.err().map(|error| error.to_string())),
            ("service".into(), self.service_problem()),
        ]
    }
}

impl Pages {
    fn service_problem(&self) -> Option<String> {
        lock(&self.port.published.service_problem).clone()
    }
}

/// The group, the peers and the locks of the status page.
fn describe_log(log: &CommandLog, shows_locks: bool) -> Value {
    let table = log.application().locks();
    let mut group = json!(GroupStatus::new(GroupId::default(), &log.status()));
    group["locks"] = json!(table.names(&[]).count());
    group["lock_waiters"] = json!(table.totals().waiters);

    let mut locks = if shows_locks { held_locks(log, "") } else { Vec::new() };
    locks.sort_by_key(|lock| std::cmp::Reverse(lock.waiter_count));
    let locks = Vec::from_iter(locks.into_iter().filter_map(summarize).take(MAX_LOCKS));

    json!({ "groups": [group], "peers": http::observe_peers([log]), "locks": locks })
}

fn summarize(lock: HeldLock) -> Option<ShownLock> {
    let first = lock.holders.first()?;
    Some(ShownLock {
        session: first.session,
        value: first.value.clone(),
        token: first.token?,
        held_for: Duration::from_millis(first.age_ms?),
        key_expires_in: None,
        holders: lock.holders.len(),
        waiters: lock.waiters.len(),
        name: lock.name,
    })
}

impl Collector for Pages {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.extension.encode_metrics(&mut encoder)?;
        super::metrics::encode(&self.port, &mut encoder)
    }
}

impl fmt::Debug for Pages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pages({})", self.port.node.id())
    }
}
