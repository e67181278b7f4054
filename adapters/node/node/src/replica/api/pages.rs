//! The values of a replica for its [HTTP port](crate::http).

use std::fmt;
use std::net::TcpListener;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use quorate::lock_service::SessionId;
use quorate::raft::{self, FollowerStatus};
use serde_json::{Value, json};

use super::admin::{Extension, process_of};
use super::node_port::NodePort;
use crate::admin::Verdict;
use crate::error::Error;
use crate::event_loop::Handle;
use crate::event_loop::Runtime;
use crate::event_loop::system::{Listen, Port};
use crate::http::{self, Monitored, ObservedLocks};
use crate::monitoring::Durations;
use crate::problem::{Kind, incident};
use crate::prometheus::NodeFigures;
use crate::replica::CommandLog;
use crate::replica::service::StateService;

#[derive(Clone, derive_more::Debug)]
#[debug("Pages({})", self.port.node.id())]
struct Pages {
    port: Arc<NodePort>,
    extension: Arc<dyn Extension>,
}

pub(super) fn bind<R: Runtime>(address: &str, may_be_public: bool) -> Result<Option<TcpListener>, Error> {
    crate::input::check_address(address)?;
    // The pages reveal no secrets, so any address is allowed. But only a public node widens the port.
    let refusal = (!may_be_public).then_some("it has no certificates (`tls`)");
    let port = Port { purpose: "HTTP", setting: "`http`", refusal };
    Ok(Listen::Address(address.into()).open::<R>(port)?)
}

/// Serves the pages on a new thread, until the node stops.
pub(super) fn serve(
    port: &Arc<NodePort>,
    extension: Arc<dyn Extension>,
    listener: TcpListener,
) -> Result<(), Error> {
    let pages = Pages { port: Arc::clone(port), extension };
    let run = async move {
        let listener = tokio::net::TcpListener::from_std(listener)?;
        tokio::select! {
            () = http::serve(pages.clone(), listener) => {}
            _ = pages.port.node.stopped() => {}
        }
        Ok(())
    };

    let open_port = port.shared.http_port.try_lock_owned();
    let problems = port.published.problems.clone();
    let job = Box::new(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        if let Err(error) = runtime.and_then(|runtime| runtime.block_on(run)) {
            incident!(problems, Kind::AcceptFailure, "cannot serve the HTTP port: {error}");
        }
        drop(open_port);
    });
    (port.shared.spawn_thread)("quorate-http", job).map_err(Error::setup_from)
}

impl Monitored for Pages {
    type Service = StateService;

    fn handle(&self) -> &Handle<StateService> {
        &self.port.node
    }

    fn replication(log: &CommandLog) -> (raft::Status, Vec<FollowerStatus>) {
        (log.status(), log.followers().collect())
    }

    fn locks(log: &CommandLog) -> ObservedLocks {
        let mut locks = ObservedLocks::of(log.application().locks(), log.time());
        for lock in &mut locks.shown {
            lock.value = process_of(log, lock.session.map_or(SessionId::NONE, SessionId::new));
        }
        locks
    }

    fn complete(&self, figures: &mut NodeFigures) {
        super::metrics::complete(&self.port, figures);
        figures.other_problems = self.extension.problem_count();
    }

    fn shards(&self) -> Vec<(usize, Self)> {
        let pages = |(shard, port)| (shard, Self { port, extension: Arc::new(()) });
        self.extension.shards().into_iter().map(pages).collect()
    }

    fn requests(&self) -> Vec<(&'static str, Durations)> {
        vec![("write", self.port.published.commits.read())]
    }

    async fn confirm_read(&self) -> bool {
        self.port.catch_up().await.is_ok()
    }

    async fn verdict(&self) -> Verdict {
        match Arc::clone(&self.extension).readiness() {
            Some(verdict) => verdict.await,
            None => self.port.verdict().await,
        }
    }

    async fn extend_page(&self, page: &mut Value) {
        page["application"] = json!(self.port.shared.name);
        self.extension.extend_page(page);
    }

    async fn own_metrics(&self) -> Box<dyn Collector> {
        Box::new(self.clone())
    }
}

impl Collector for Pages {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.extension.encode_metrics(&mut encoder)
    }
}
