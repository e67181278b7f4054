//! What the tasks and the handles of a host share. Nothing here knows the type of the state.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{Either, select};
use quorate::Timestamp;
use quorate::cluster::DiskState;
use quorate::placement::shards::{Assignment, Command, Condition, ReplicaCondition};

use super::layout::Layout;
use crate::error::{Error, ErrorKind};
use crate::event_loop::Handle;
use crate::replica::api::node_port::NodePort;
use crate::replica::{ReplicaHandle, StateService};
use crate::sync::{Monitor, lock};

/// The time between two rounds of the controller or of a supervisor.
const ROUND_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct Host {
    pub(super) layout: Layout,
    /// The directory of the shard map. The host touches no file while that is lost, because the path of the
    /// host may lead to the files of another one.
    pub(super) anchor: quorate_disk::Anchor,
    /// The replica of the shard map, and its node.
    pub(super) replica: ReplicaHandle<Assignment>,
    pub(super) node: Handle<StateService>,
    /// The directory had a copy of the shard map at the start.
    pub(super) was_member: bool,
    pub(super) view: Monitor<View>,
    /// The cluster time at the last read of the shard map.
    pub(super) time: Mutex<Timestamp>,
    /// The findings of the supervisors, by shard.
    pub(super) findings: Mutex<BTreeMap<usize, Finding>>,
    life: Monitor<Life>,
}

/// The latest shard map that this host knows.
#[derive(Clone, Default)]
pub(super) struct View {
    pub(super) assignment: Arc<Assignment>,
    /// This process has read the shard map from a majority. Otherwise it is empty, or the stored copy.
    pub(super) is_confirmed: bool,
    /// The address of a host whose cluster has replaced this one. The shard map then has no shards.
    pub(super) successor: Option<String>,
}

/// The result of a supervisor's last look at its replica.
#[derive(Clone, Default)]
pub(super) struct Finding {
    pub(super) condition: ReplicaCondition,
    /// `None` unless the replica runs.
    pub(super) port: Option<Arc<NodePort>>,
    /// See [`Shard::relies_on`](quorate::placement::shards::Shard::relies_on).
    pub(super) has_kept_data: bool,
}

enum Life {
    Running,
    Stopping,
    Stopped(Result<(), Error>),
}

impl Host {
    pub(super) fn new(
        layout: Layout,
        anchor: quorate_disk::Anchor,
        was_member: bool,
        replica: &ReplicaHandle<Assignment>,
        node: &Handle<StateService>,
    ) -> Self {
        Self {
            layout,
            anchor,
            replica: replica.clone(),
            node: node.clone(),
            was_member,
            view: Monitor::default(),
            time: Mutex::default(),
            findings: Mutex::default(),
            life: Monitor::new(Life::Running),
        }
    }

    pub(super) fn view(&self) -> View {
        self.view.read(View::clone)
    }

    /// Changes the shard map. A refusal has the kind `Refused`.
    pub(super) async fn command(&self, command: Command) -> Result<(), Error> {
        self.replica.command(command).await?.map_err(|refusal| Error::caused_by(ErrorKind::Refused, refusal))
    }

    /// The addresses of the hosts that this one hears in the cluster of the shard map, with its own.
    pub(super) fn running(&self) -> BTreeSet<String> {
        let members = self.node.status().nodes.into_iter();
        members.filter(|member| member.is_live).map(|member| member.row.node.address).collect()
    }

    pub(super) fn condition(&self) -> Condition {
        let findings = lock(&self.findings);
        let nodes = findings.values().flat_map(|finding| &finding.port).map(|port| &port.node);
        let spare_bytes = nodes.map(spare_bytes).fold(spare_bytes(&self.node), u64::min);
        let replicas = findings.iter().map(|(shard, finding)| (*shard, finding.condition.clone())).collect();
        Condition { id: self.node.id(), spare_bytes: rounded(spare_bytes), replicas, running: self.running() }
    }

    /// Waits for the next round. Never returns once the node has stopped, so that no loop spins.
    pub(super) async fn pause(&self) {
        let expired = self.node.tasks().timer(self.node.now().after(ROUND_INTERVAL)).await;
        if expired.is_err() {
            std::future::pending().await
        }
    }

    /// Waits for a future. Returns `None` if the host begins to stop first.
    pub(super) async fn unless_stopping<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let is_asked = pin!(self.life.until(|life| (!matches!(life, Life::Running)).then_some(())));
        let has_failed = pin!(self.node.stopped());

        match select(select(is_asked, has_failed), pin!(future)).await {
            Either::Left(_) => None,
            Either::Right((output, _)) => Some(output),
        }
    }

    pub(super) fn begin_stop(&self) {
        self.life.update(|life| {
            if matches!(life, Life::Running) {
                *life = Life::Stopping;
            }
        });
    }

    /// Reports the end of the host. Only the first result counts.
    pub(super) fn on_stopped(&self, result: Result<(), Error>) {
        self.life.update(|life| {
            if !matches!(life, Life::Stopped(_)) {
                *life = Life::Stopped(result);
            }
        });
    }

    pub(super) async fn stopped(&self) -> Result<(), Error> {
        let result = |life: &mut Life| match life {
            Life::Stopped(result) => Some(result.clone()),
            Life::Running | Life::Stopping => None,
        };
        self.life.until(result).await
    }
}

/// The free space that a node does not need for its own snapshots. A disk that is not measured has no limit.
fn spare_bytes(node: &Handle<StateService>) -> u64 {
    if node.status().disk != DiskState::Ample {
        return 0;
    }
    node.disk().map_or(u64::MAX, |disk| disk.free_bytes.saturating_sub(disk.needed_bytes()))
}

/// Rounds down to whole MiB and four significant bits, so that few changes of a size need a report.
pub(super) fn rounded(bytes: u64) -> u64 {
    let dropped_bits = (u64::BITS - bytes.leading_zeros()).saturating_sub(4).max(20);
    bytes >> dropped_bits << dropped_bits
}
