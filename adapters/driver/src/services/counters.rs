//! A counter and a quota that need no agreement.

use std::sync::Arc;
use std::time::Duration;

use quorate::cluster::address_id;
use quorate::crdt::{self, Full, PnCounter, QuotaCommand as Command, Replica};
use quorate::{ClusterConfig, NodeId};

use super::builder::MAX_REQUESTS;
use super::{Builder, Door, Port, refused};
use crate::bare::Bare;
use crate::driver::Runtime;
use crate::node::Service;
use crate::replica::{Error, ErrorKind};

const EXCHANGE_INTERVAL: Duration = Duration::from_millis(100);
const REMEDY: &str = "empty its directory and start it again, and it gets the counts of the other nodes";

/// Has room for 64 actors that are not retired.
type Space = quorate::space::Heap<64, 1, 1, MAX_REQUESTS>;
type Counts = Replica<PnCounter<Space, 256>, Space>;
type Parts = crdt::Quota<Space, 8192>;
type Machine = Replica<Parts, Space>;

/// One node of a counter. It counts without the other nodes, and all agree once they have exchanged their
/// changes. A node that has lost data goes on. `docs/protocols/reference/counters.md` says which changes can
/// be lost then.
#[must_use = "dropping the node stops it as in a crash"]
pub struct SharedCounter<R: Runtime>(Arc<Door<Bare<Counts>, R>>);

/// One node of a quota. Each node spends its own part without the others, so together they cannot overspend.
///
/// After each start, changes fail until all nodes have answered once: any of them may know of spending that
/// the directory lacks. An old copy can spend again only what it had spent without any other node learning of
/// it.
///
/// If the future of a change is dropped, the change may still take effect, and a new call makes it again. So
/// a dropped [`spend`](Self::spend) can use up an amount that no caller gets.
#[must_use = "dropping the node stops it as in a crash"]
pub struct Quota<R: Runtime>(Arc<Door<Bare<Machine>, R>>);

door!(SharedCounter, linger);
door!(Quota, linger);

fn config(id: NodeId, nodes: &[NodeId]) -> ClusterConfig<Space> {
    ClusterConfig::new(id, nodes, EXCHANGE_INTERVAL)
}

impl<R: Runtime> Builder<SharedCounter<R>> {
    /// Starts the node, without waiting for its peers. [`Builder`] lists the errors.
    pub fn start(self) -> R::Output<Result<SharedCounter<R>, Error>> {
        R::wait(async move { self.launch(config, Bare::new, REMEDY, ()).await.map(SharedCounter) })
    }
}

impl<R: Runtime> Builder<Quota<R>> {
    /// Starts the node, without waiting for its peers. [`Builder`] lists the errors.
    pub fn start(self) -> R::Output<Result<Quota<R>, Error>> {
        R::wait(async move {
            let door = self.launch(config, Bare::new, REMEDY, ()).await?;
            door.node.handle.tasks().spawn(Box::pin(Arc::clone(&door.node).announce()));
            Ok(Quota(door))
        })
    }
}

impl<R: Runtime> SharedCounter<R> {
    /// Adds an amount, which may be negative, and waits until that is durable on this node.
    ///
    /// If the future is dropped, the amount may still be added, and a new call adds it again.
    pub fn add(&self, amount: i32) -> R::Output<Result<(), Error>> {
        let node = Arc::clone(&self.0.node);
        R::wait(async move { node.request(amount).await?.map_err(full) })
    }

    /// The sum of the changes that this node knows. Fails while earlier starts of the nodes take all 64
    /// places of the counter, because changes may be missing then.
    pub fn value(&self) -> R::Output<Result<i64, Error>> {
        let value =
            self.0.node.clone().inspect(|machine| machine.document().unless_full().map(PnCounter::value));
        R::wait(async move { value.await?.map_err(full) })
    }
}

impl<R: Runtime> Quota<R> {
    /// Enlarges the quota, and the part of this node.
    pub fn add(&self, amount: u32) -> R::Output<Result<(), Error>> {
        R::wait(self.0.node.clone().change_quota(move |_| Some(Command::Create(amount)), drop))
    }

    /// Spends from the part of this node. Returns false, and spends nothing, if that is too small.
    pub fn spend(&self, amount: u32) -> R::Output<Result<bool, Error>> {
        R::wait(self.0.node.clone().change_quota(move |_| Some(Command::Spend(amount)), bool::from))
    }

    /// Gives from the part of this node to the node at an address. Returns false if the part is too small.
    pub fn transfer(&self, to: &str, amount: u32) -> R::Output<Result<bool, Error>> {
        let (node, id) = (Arc::clone(&self.0.node), address_id(to));
        let unknown = refused(format!("{to} is no peer: choose another address of `cluster`"));
        R::wait(async move {
            node.peers.get(&id).ok_or(unknown)?;
            node.change_quota(move |parts| Some(Command::Give(parts.recipient(id)?, amount)), bool::from)
                .await
        })
    }

    /// Takes over the parts of the lost directories of this node. Returns false if there are none, or if the
    /// nodes have not all agreed on them yet. **Amounts that no other node knows as spent can then be spent
    /// again.**
    pub fn reclaim(&self) -> R::Output<Result<bool, Error>> {
        R::wait(self.0.node.clone().change_quota(|_| Some(Command::Inherit), bool::from))
    }

    /// The part of this node.
    pub fn available(&self) -> R::Output<Result<u64, Error>> {
        R::wait(
            self.0.node.clone().inspect(|machine| machine.document().parts().permissions(machine.actor())),
        )
    }

    /// The parts of all nodes, as far as this one knows.
    pub fn remaining(&self) -> R::Output<Result<u64, Error>> {
        let value = |machine: &Machine| Ok(machine.document().parts().unless_full()?.value());
        let value = self.0.node.clone().inspect(value);
        R::wait(async move { value.await?.map_err(full) })
    }
}

impl Port<Bare<Machine>> {
    /// After a start, the machine holds commands back until all peers have answered. This waits for that
    /// before it sends the command, so a timeout during the wait has had no effect.
    async fn change_quota<T>(
        self: Arc<Self>,
        command: impl Fn(&Parts) -> Option<Command> + Copy + Send + 'static,
        convert: fn(bool) -> T,
    ) -> Result<T, Error> {
        let deadline = self.handle.now().after(self.timeout);
        let next = move |machine: &Machine| command(machine.document()).filter(|_| !machine.is_waiting());
        while self.handle.now() <= deadline {
            if let Some(command) = self.clone().inspect(next).await? {
                return self.request(command).await?.map(convert).map_err(full);
            }
            self.handle.tasks().sleep(EXCHANGE_INTERVAL).await;
        }
        Err(self.unavailable("this node has not heard from all nodes since its start"))
    }

    /// Shows the peers to which actor they can transfer, for as long as the node runs.
    async fn announce(self: Arc<Self>) {
        loop {
            _ = self.clone().change_quota(|_| Some(Command::Announce), drop).await;
            self.handle.tasks().sleep(2 * EXCHANGE_INTERVAL).await;
        }
    }
}

impl<S: Service, R: Runtime> Door<S, R> {
    /// The last changes may be only in the directory of this node, which may never start again. So the peers
    /// get time to fetch them before the shutdown.
    async fn linger(&self) -> Result<(), Error> {
        self.node.handle.tasks().sleep(3 * EXCHANGE_INTERVAL).await;
        self.shut_down().await
    }
}

fn full(_: Full) -> Error {
    let message = "earlier starts take all 64 places, so changes may be missing: run all nodes of `cluster` \
        to free them, or else begin again with another `name`";
    Error::new(ErrorKind::Unavailable, message)
}
