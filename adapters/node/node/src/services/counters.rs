//! A counter and a quota that need no agreement.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate::cluster::address_id;
use quorate::crdt::{self, Full, Peer, PnCounter, QuotaCommand as Command};
use quorate::{ClusterConfig, NodeId};

use super::launch::{MAX_REQUESTS, launch};
use super::{Builder, Port, Running, refused};
use crate::bare::Bare;
use crate::error::{Error, ErrorKind};
use crate::event_loop::Runtime;
use crate::node::Service;
use crate::start::NodeKind;

const EXCHANGE_INTERVAL: Duration = Duration::from_millis(100);
const REMEDY: &str = "empty its directory and start it again, and it gets the counts of the other nodes";

/// The capacities of the machine. A counter tracks up to 64 *actors* (incarnations of nodes) that are not
/// retired.
type Space = quorate::space::Heap<64, 1, 1, MAX_REQUESTS>;
type Counts = Peer<PnCounter<Space, 256>, Space>;
type Parts = crdt::Quota<Space, 8192>;
type Machine = Peer<Parts, Space>;

/// One node of a replicated counter. Each node changes the counter without asking the other nodes, and all
/// nodes agree on the value once they have exchanged their changes. A node that has lost data keeps running.
/// `docs/protocols/reference/counters.md` describes which changes can be lost in that case.
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug)]
#[debug("SharedCounter({})", self.node.port.handle.id())]
#[must_use = "dropping the node stops it as in a crash"]
pub struct SharedCounter<R: Runtime> {
    node: Running<Bare<Counts>, R>,
}

/// One node of a quota that is divided among the nodes. Each node spends only its own part, without asking
/// the other nodes, so the nodes together cannot overspend.
///
/// After each start, changes fail until every node has answered once, because any node may have recorded
/// spending that is missing from this node's directory. A node that starts from an old copy of its directory
/// can spend an amount twice only if no other node has learned of the first spending.
///
/// If the future of a change is dropped, the change may still take effect, and a new call applies the change
/// a second time. So a dropped [`spend`](Self::spend) can use up an amount without any caller learning of it.
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug)]
#[debug("Quota({})", self.node.port.handle.id())]
#[must_use = "dropping the node stops it as in a crash"]
pub struct Quota<R: Runtime> {
    node: Running<Bare<Machine>, R>,
}

fn config(id: NodeId, nodes: &[NodeId]) -> ClusterConfig<Space> {
    ClusterConfig::new(id, nodes, EXCHANGE_INTERVAL)
}

impl<R: Runtime> NodeKind for SharedCounter<R> {
    type Runtime = R;
    type Settings = ();

    fn launch(builder: Builder<Self>) -> BoxFuture<'static, Result<Self, Error>> {
        Box::pin(async { Ok(Self { node: launch(builder.settings, config, Bare::new, REMEDY).await? }) })
    }
}

impl<R: Runtime> NodeKind for Quota<R> {
    type Runtime = R;
    type Settings = ();

    fn launch(builder: Builder<Self>) -> BoxFuture<'static, Result<Self, Error>> {
        Box::pin(async {
            let node = launch(builder.settings, config, Bare::new, REMEDY).await?;
            node.port.handle.tasks().spawn(Box::pin(node.port().announce()));
            Ok(Self { node })
        })
    }
}

impl<R: Runtime> SharedCounter<R> {
    /// Configures the node that the others reach at `address`, as `host:port`, with its data in `directory`.
    /// End with [`start`](Builder::start).
    pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>) -> Builder<Self> {
        Builder::new(Some("SharedCounter"), address, directory, ())
    }

    /// Adds an amount, which may be negative, and waits until that is durable on this node.
    ///
    /// If the future is dropped, the amount may still be added, and a new call adds it again.
    pub fn add(&self, amount: i32) -> BoxFuture<'static, Result<(), Error>> {
        let node = self.node.port();
        Box::pin(async move { node.request(amount).await?.map_err(full_error) })
    }

    /// The sum of all changes that have reached this node. A counter has 64 slots for incarnations of nodes.
    /// The call fails while all slots are occupied, because changes may then be missing from the sum.
    pub fn value(&self) -> BoxFuture<'static, Result<i64, Error>> {
        let value =
            self.node.port().inspect(|machine| machine.document().unless_full().map(PnCounter::value));
        Box::pin(async move { value.await?.map_err(full_error) })
    }

    /// Gives the peers time to fetch the last changes, and then shuts the node down. If the future is
    /// dropped, the node may keep running: call this again.
    ///
    /// # Errors
    /// The node had stopped before for another reason, or its disk hangs.
    pub fn shutdown(&self) -> BoxFuture<'static, Result<(), Error>> {
        Box::pin(self.node.clone().shut_down_after_exchange())
    }

    /// Waits until the node has stopped and closed its files.
    ///
    /// # Errors
    /// The node was not shut down.
    pub fn stopped(&self) -> BoxFuture<'static, Result<(), Error>> {
        self.node.stopped()
    }
}

impl<R: Runtime> Quota<R> {
    /// Configures the node that the others reach at `address`, as `host:port`, with its data in `directory`.
    /// End with [`start`](Builder::start).
    pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>) -> Builder<Self> {
        Builder::new(Some("Quota"), address, directory, ())
    }

    /// Adds `amount` to the quota. The amount goes to this node's part.
    pub fn add(&self, amount: u32) -> BoxFuture<'static, Result<(), Error>> {
        Box::pin(self.node.port().change_quota(move |_| Some(Command::Create(amount)), drop))
    }

    /// Spends `amount` from this node's part of the quota. Returns false, and spends nothing, if the part is
    /// too small.
    pub fn spend(&self, amount: u32) -> BoxFuture<'static, Result<bool, Error>> {
        Box::pin(self.node.port().change_quota(move |_| Some(Command::Spend(amount)), bool::from))
    }

    /// Moves `amount` from this node's part of the quota to the node at the address `to`. Returns false if
    /// this node's part is too small.
    pub fn transfer(&self, to: &str, amount: u32) -> BoxFuture<'static, Result<bool, Error>> {
        let node = self.node.port();
        let recipient_id = address_id(to);
        let not_a_peer = refused(format!("{to} is no peer: choose another address of `cluster`"));
        Box::pin(async move {
            node.peers.get(&recipient_id).ok_or(not_a_peer)?;
            node.change_quota(
                move |parts| Some(Command::Give(parts.recipient(recipient_id)?, amount)),
                bool::from,
            )
            .await
        })
    }

    /// Takes over the parts of the quota that belonged to earlier data directories of this node, which were
    /// lost. Returns false if there are no such parts, or if the nodes have not all agreed on them yet. **An
    /// amount can then be spent again if no other node has recorded its spending.**
    pub fn reclaim(&self) -> BoxFuture<'static, Result<bool, Error>> {
        Box::pin(self.node.port().change_quota(|_| Some(Command::Inherit), bool::from))
    }

    /// The amount that this node can spend without a transfer.
    pub fn available(&self) -> BoxFuture<'static, Result<u64, Error>> {
        Box::pin(self.node.port().inspect(|machine| machine.document().parts().permissions(machine.actor())))
    }

    /// The sum of the unspent parts of all nodes, according to the changes that have reached this node.
    pub fn remaining(&self) -> BoxFuture<'static, Result<u64, Error>> {
        let value = |machine: &Machine| Ok(machine.document().parts().unless_full()?.value());
        let value = self.node.port().inspect(value);
        Box::pin(async move { value.await?.map_err(full_error) })
    }

    /// Gives the peers time to fetch the last changes, and then shuts the node down. If the future is
    /// dropped, the node may keep running: call this again.
    ///
    /// # Errors
    /// The node had stopped before for another reason, or its disk hangs.
    pub fn shutdown(&self) -> BoxFuture<'static, Result<(), Error>> {
        Box::pin(self.node.clone().shut_down_after_exchange())
    }

    /// Waits until the node has stopped and closed its files.
    ///
    /// # Errors
    /// The node was not shut down.
    pub fn stopped(&self) -> BoxFuture<'static, Result<(), Error>> {
        self.node.stopped()
    }
}

impl Port<Bare<Machine>> {
    /// Sends the command that `make_command` builds from the current quota, and converts the outcome with
    /// `convert`. After a start, the machine delays commands until all peers have answered. The command is
    /// sent only after that delay, and only once `make_command` returns it. So a timeout while waiting means
    /// that nothing has changed.
    async fn change_quota<T>(
        self: Arc<Self>,
        make_command: impl Fn(&Parts) -> Option<Command> + Copy + Send + 'static,
        convert: fn(bool) -> T,
    ) -> Result<T, Error> {
        let deadline = self.handle.now().after(self.timeout);
        let command_if_ready = move |machine: &Machine| {
            let command = make_command(machine.document());
            if machine.is_waiting() { None } else { command }
        };

        while self.handle.now() <= deadline {
            if let Some(command) = self.clone().inspect(command_if_ready).await? {
                return self.request(command).await?.map(convert).map_err(full_error);
            }
            self.handle.tasks().sleep(EXCHANGE_INTERVAL).await;
        }
        Err(self.unavailable("this node has not heard from all nodes since its start"))
    }

    /// Periodically announces the current incarnation (*actor*) of this node, so that the peers can address
    /// their transfers to it.
    async fn announce(self: Arc<Self>) {
        loop {
            _ = self.clone().change_quota(|_| Some(Command::Announce), drop).await;
            self.handle.tasks().sleep(2 * EXCHANGE_INTERVAL).await;
        }
    }
}

impl<S: Service, R: Runtime> Running<S, R> {
    /// Waits for three exchanges with the peers, and then shuts the node down. Without the wait, the last
    /// changes might exist only in the directory of this node, which may never start again.
    async fn shut_down_after_exchange(self) -> Result<(), Error> {
        self.port.handle.tasks().sleep(3 * EXCHANGE_INTERVAL).await;
        self.shut_down().await
    }
}

fn full_error(_: Full) -> Error {
    let message = "earlier starts take all 64 places, so changes may be missing: run all nodes of `cluster` \
        to free them, or else begin again with another `name`";
    Error::new(ErrorKind::Unavailable, message)
}
