//! The settings that only nodes on a replica have.

use std::borrow::{Borrow, BorrowMut};
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate::cluster::{Level, Role};
use quorate::{ClusterId, CommandIndex};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::launch::{ReplicaLaunch, ReplicaSettings};
use super::query::{self, Query};
use crate::error::Error;
use crate::event_loop::Runtime;
use crate::limits::Limits;
use crate::replica::requests::ClientAccess;
use crate::replica::{Replica, ReplicaRuntime, StateMachine};
use crate::start::{Builder, NodeKind};

/// The settings of a [`Replica`] of the state `S` on the runtime `R`. [`Builder`] lists them.
pub type ReplicaBuilder<S, R> = Builder<Replica<S, R>>;

/// A type of node that runs on a [`Replica`], and so has its settings. Only this crate implements it.
pub trait ReplicaKind: NodeKind<Settings: BorrowMut<ReplicaSettings>> {
    /// The replicated state.
    type State: StateMachine;

    /// False for a service, whose commands are votes and decisions.
    #[doc(hidden)]
    const ACCEPTS_CLIENT_COMMANDS: bool = false;

    /// Tells a recovered state up to which index its log is known to be committed.
    #[doc(hidden)]
    fn on_recovery(_state: &mut Self::State, _committed: CommandIndex) {}
}

/// The settings of replicas, and of the services that run on them.
impl<N: ReplicaKind> Builder<N> {
    /// Makes this node a cluster of its own, which no other node can join while it has this setting. For
    /// development and tests.
    pub fn alone(mut self) -> Self {
        self.replica().is_alone = true;
        self
    }

    /// Makes an empty node join the cluster with this ID, and no other.
    pub fn join(mut self, cluster: ClusterId) -> Self {
        self.replica().joins = Some(cluster);
        self
    }

    /// The role in which this node joins. The default is a voter.
    pub fn role(mut self, role: Role) -> Self {
        self.replica().role = role;
        self
    }

    /// Runs as the release of an earlier version would. No upgrade beyond that version can be finished, and a
    /// new cluster starts with it.
    pub fn max_version(mut self, version: u8) -> Self {
        self.replica().version = version.clamp(1, N::State::VERSION);
        self
    }

    /// Runs as an earlier release of this library would, for simulations.
    #[doc(hidden)]
    pub fn max_level(mut self, level: Level) -> Self {
        self.replica().level = level;
        self
    }

    /// Lets a node that is started after its removal join as a new member, which replaces its old data. A
    /// node that is removed while it runs still stops. So with this setting, each restart undoes a removal.
    pub fn rejoin(mut self) -> Self {
        self.replica().rejoins = true;
        self
    }

    /// Lets clients connect to the port of this node. They can send commands, take locks and watch events,
    /// and have no rights of a member. With `tls` they need a certificate. `Transactions` and `Sagas` refuse
    /// the commands of clients.
    pub fn serve_clients(mut self) -> Self {
        let clients = &mut self.replica().clients;
        if *clients == ClientAccess::None {
            *clients = if N::ACCEPTS_CLIENT_COMMANDS { ClientAccess::Full } else { ClientAccess::Locks };
        }
        self
    }

    /// [Serves clients](Self::serve_clients), but refuses their commands and locks.
    pub fn read_only_clients(mut self) -> Self {
        self.replica().clients = ClientAccess::ReadOnly;
        self
    }

    /// [Serves clients](Self::serve_clients), and lets them send this query.
    ///
    /// # Panics
    /// Another query has the same [name](Query::name).
    pub fn serve_query<Q>(mut self) -> Self
    where
        Q: Query<N::State, Reply: Serialize + DeserializeOwned> + Serialize + DeserializeOwned,
    {
        self.replica().add_query(Q::name(), query::handle::<N::State, Q>);
        self.serve_clients()
    }

    /// Serves the status page, `/metrics`, `/livez` and `/readyz` over plain HTTP at `address`, which is
    /// `host:port`. The pages change nothing. They have a thread of their own, so they also answer while the
    /// runtime of the program is blocked.
    ///
    /// The pages need no login. They never show the state, but each process on the node's host can read the
    /// names of held locks, their tokens, and the values that their holders have set.
    #[cfg(feature = "http")]
    pub fn http(mut self, address: impl Into<String>) -> Self {
        self.replica().http = Some(address.into());
        self
    }

    /// The shortest time without a leader before an election. It grows by itself on slow networks and disks.
    /// The default is 300 ms.
    pub fn election_timeout(mut self, timeout: Duration) -> Self {
        self.replica().election_timeout = timeout;
        self
    }

    /// Lets the leader answer reads without a message, for as long as a majority has promised not to elect
    /// another one. **Reads can be stale unless the clock of this host runs within `max_drift_percent` of
    /// the true time**, also while the host is suspended or migrated. 10 covers the corrections of NTP.
    ///
    /// The leader and a majority need this setting. Before a node restarts without it, or with a shorter
    /// [`election_timeout`](Self::election_timeout), the node has to be down for the former timeout.
    pub fn lease_reads(mut self, max_drift_percent: u8) -> Self {
        self.replica().lease_drift_percent = Some(max_drift_percent);
        self
    }

    /// Replaces the log by a snapshot after this many entries, where each command counts as one.
    ///
    /// The default is 131,072, or a 32nd of the [log
    /// on disk](Self::log_on_disk) if that comes first. If the snapshot is larger than that, the next
    /// snapshot waits until the log has grown to the same size.
    pub fn snapshot_entries(mut self, entries: usize) -> Self {
        self.replica().snapshot_entries = Some(entries);
        self
    }

    /// The bytes of the log that a leader keeps on its disk while it transfers a snapshot to a node. If
    /// commands would fill this size before the transfer ends, the leader slows them down, at most to 1/64 of
    /// it in 1.25 s. A node that still falls further behind needs another snapshot, and the leader logs an
    /// error. The default is 8 GiB.
    ///
    /// Each node keeps up to an eighth of this size for nodes that were away, and up to five quarters in all.
    /// These are the bytes of the entries: each sync also takes up to 4 KiB of padding, which is most of a
    /// log of rare, small commands. A node keeps less if its disk is almost full. Memory holds only the last
    /// 64 MiB.
    pub fn log_on_disk(mut self, bytes: u64) -> Self {
        self.replica().log_bytes = bytes;
        self
    }

    /// Changes the sizes of queues and buffers, as in `limits(|limits| limits.backlog_bytes = 1 << 20)`.
    pub fn limits(mut self, change: impl FnOnce(&mut Limits)) -> Self {
        change(&mut self.replica().limits);
        self
    }

    /// Bootstraps a new cluster in the directory, with this node as its first member. The cluster serves once
    /// a majority of the [listed](Self::cluster) nodes votes in it, or at once without a list. If a listed
    /// node belongs to a cluster with data, this node joins that cluster instead. Several listed nodes that
    /// were initialized make one cluster.
    ///
    /// The indexes of the cluster start at a number that the clock gives, so its fencing tokens exceed those
    /// of any cluster that it replaces.
    ///
    /// Call this after the other settings, and only when a person asks for it. At each start, it would turn
    /// the loss of all disks into an empty cluster that serves.
    ///
    /// # Errors
    /// The directory has data or cannot be written, the port is in use, or a certificate or a setting is not
    /// valid.
    pub fn init(mut self) -> Result<Self, Error> {
        let replica: &mut ReplicaSettings = self.own.borrow_mut();
        replica.init(
            &mut self.settings,
            N::Runtime::bind,
            N::Runtime::seed(),
            N::Runtime::clock().wall_time(),
        )?;
        Ok(self)
    }

    /// Checks the settings, the certificates and the port, without a change to the directory. This may block.
    ///
    /// # Errors
    /// The port is in use, or a certificate or a setting is not valid.
    pub fn check(&self) -> Result<(), Error> {
        let replica: &ReplicaSettings = self.own.borrow();
        replica.check_start(&self.settings, N::Runtime::bind)
    }

    /// Checks the [`Since`](quorate::Since) markers, as a start does. This may block.
    pub(crate) fn check_markers(&self) -> Result<(), Error> {
        let replica: &ReplicaSettings = self.own.borrow();
        (replica.state_type.describe)().check_markers()
    }

    fn replica(&mut self) -> &mut ReplicaSettings {
        self.own.borrow_mut()
    }
}

impl<S: StateMachine, R: ReplicaRuntime> ReplicaKind for Replica<S, R> {
    type State = S;

    const ACCEPTS_CLIENT_COMMANDS: bool = true;
}

impl<S: StateMachine, R: ReplicaRuntime> NodeKind for Replica<S, R> {
    type Runtime = R;
    type Settings = ReplicaSettings;

    fn launch(builder: Builder<Self>) -> BoxFuture<'static, Result<Self, Error>> {
        Box::pin(Self::launch_with(ReplicaLaunch::new(builder.settings, builder.own)))
    }
}
