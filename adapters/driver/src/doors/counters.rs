//! A counter and a quota that need no agreement.

use std::sync::Arc;
use std::time::Duration;

use quorate::cluster::address_id;
use quorate::crdt::{
    Actor, BoundedCounter, Counter, Document, Full, PnCounter, Replica, SpendError, Versions,
};
use quorate::{ClusterConfig, NodeId};
use serde::{Deserialize, Serialize};

use super::builder::MAX_REQUESTS;
use super::{Builder, Door, Port};
use crate::replica::{Error, ErrorKind};
use crate::{Bare, Runtime};

const EXCHANGE_INTERVAL: Duration = Duration::from_millis(100);
const REMEDY: &str = "empty its directory and start it again, and it gets the counts of the other nodes";

/// Has room for 64 actors that are not retired.
type Space = quorate::space::Heap<64, 1, 1, MAX_REQUESTS>;
type Machine = Replica<Counts, Space>;

/// One node of a counter. It counts without the other nodes, and all agree once they have exchanged their changes.
/// A node that has lost data goes on, and only the changes that no other node had received are lost.
#[must_use = "dropping the node stops it as in a crash"]
pub struct SharedCounter<R: Runtime>(Arc<Door<Bare<Machine>, R>>);

/// One node of a quota. Each node spends its own part without the others, so together they cannot overspend.
///
/// After a restart, changes fail until all nodes have answered once: the directory may be an old copy, whose part is
/// spent. Such a copy can spend again only what it had spent without any other node learning of it.
#[must_use = "dropping the node stops it as in a crash"]
pub struct Quota<R: Runtime>(Arc<Door<Bare<Machine>, R>>);

door!(SharedCounter, before_shutdown: linger);
door!(Quota, before_shutdown: linger);

fn config(id: NodeId, nodes: &[NodeId]) -> ClusterConfig<Space> {
    ClusterConfig::new(id, nodes, EXCHANGE_INTERVAL)
}

impl<R: Runtime> Builder<SharedCounter<R>> {
    /// Starts the node.
    pub fn start(self) -> R::Output<Result<SharedCounter<R>, Error>> {
        R::wait(async move { self.launch(config, Bare::new, REMEDY, ()).await.map(SharedCounter) })
    }
}

impl<R: Runtime> Builder<Quota<R>> {
    /// Starts the node.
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
    pub fn add(&self, amount: i32) -> R::Output<Result<(), Error>> {
        let node = Arc::clone(&self.0.node);
        R::wait(async move { node.change(Command::Count(amount)).await.map(drop) })
    }

    /// The sum of the changes that this node knows.
    pub fn value(&self) -> R::Output<Result<i64, Error>> {
        R::wait(self.0.node.clone().inspect(|machine| machine.document().counter.value()))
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
        let unknown =
            Error::new(ErrorKind::Refused, format!("{to} is no peer: choose another address of `cluster`"));
        R::wait(async move {
            node.peers.get(&id).ok_or(unknown)?;
            node.change_quota(move |counts| Some(Command::Give(counts.latest_actor(id)?, amount)), bool::from)
                .await
        })
    }

    /// Takes over the parts of the lost directories of this node. Returns false if there are none, or if the nodes
    /// have not all agreed on them yet. **Amounts that no other node knows as spent can then be spent again.**
    pub fn reclaim(&self) -> R::Output<Result<bool, Error>> {
        R::wait(self.0.node.clone().change_quota(|_| Some(Command::Inherit), bool::from))
    }

    /// The part of this node.
    pub fn available(&self) -> R::Output<Result<u64, Error>> {
        R::wait(self.0.node.clone().inspect(|machine| machine.document().quota.permissions(machine.actor())))
    }

    /// The parts of all nodes, as far as this one knows.
    pub fn remaining(&self) -> R::Output<Result<u64, Error>> {
        R::wait(self.0.node.clone().inspect(|machine| machine.document().quota.value()))
    }
}

impl Port<Bare<Machine>> {
    async fn change(&self, command: Command) -> Result<bool, Error> {
        self.request(command)
            .await?
            .map_err(|Full| self.unavailable("too many earlier starts wait to be retired"))
    }

    /// Waits until the actor has resumed, since a new one would have no part, and until there is a command.
    async fn change_quota<T>(
        self: Arc<Self>,
        command: impl Fn(&Counts) -> Option<Command> + Copy + Send + 'static,
        convert: fn(bool) -> T,
    ) -> Result<T, Error> {
        let deadline = self.handle.now().after(self.timeout);
        let next = move |machine: &Machine| command(machine.document()).filter(|_| !machine.is_resuming());
        while self.handle.now() <= deadline {
            if let Some(command) = self.clone().inspect(next).await? {
                return self.change(command).await.map(convert);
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

    /// Gives the peers time to fetch the last changes, in case that the directory does not come back.
    async fn linger(&self) {
        self.handle.tasks().sleep(3 * EXCHANGE_INTERVAL).await;
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Counts {
    /// Beside a quota, it ranks the actors of each node.
    counter: PnCounter<Space, 256>,
    quota: BoundedCounter<Space, 8192>,
}

#[derive(Debug)]
enum Command {
    Count(i32),
    Create(u32),
    Spend(u32),
    Give(Actor, u32),
    Inherit,
    Announce,
}

impl Counts {
    fn latest_actor(&self, node: NodeId) -> Option<Actor> {
        let ranks = self.counter.versions();
        ranks
            .iter()
            .filter(|(actor, _)| actor.node == node)
            .map(|(actor, rank)| (rank, actor))
            .max()
            .unzip()
            .1
    }
}

impl Document for Counts {
    type Versions = (Versions<Space>, Versions<Space>);
    type Command = Command;
    /// False if the command had nothing to take.
    type Reply = Result<bool, Full>;

    fn apply(&mut self, actor: Actor, command: Command) -> Self::Reply {
        let spent = |result: Result<(), _>| {
            if result == Err(SpendError::Full) { Err(Full) } else { Ok(result.is_ok()) }
        };
        match command {
            Command::Count(amount @ 0..) => self.counter.increment(actor, amount.unsigned_abs())?,
            Command::Count(amount) => self.counter.decrement(actor, amount.unsigned_abs())?,
            Command::Create(amount) => self.quota.increment(actor, amount)?,
            Command::Spend(amount) => return spent(self.quota.decrement(actor, amount)),
            Command::Give(to, amount) => return spent(self.quota.transfer(actor, to, amount)),
            Command::Inherit => return Ok(self.quota.inherit(actor)? > 0),
            Command::Announce if self.latest_actor(actor.node) == Some(actor) => {}
            Command::Announce => self.counter.increment(actor, 1)?,
        }
        Ok(true)
    }

    fn versions(&self) -> Self::Versions {
        (self.counter.versions(), self.quota.versions())
    }

    fn delta_since(&self, (counter, quota): &Self::Versions) -> Self {
        Self { counter: self.counter.delta_since(counter), quota: self.quota.delta_since(quota) }
    }

    fn merge(&mut self, delta: &Self) -> Result<(), Full> {
        self.counter.merge(&delta.counter).and(self.quota.merge(&delta.quota))
    }

    fn for_each_counter(&mut self, mut visit: impl FnMut(&mut dyn Counter)) {
        visit(&mut self.counter);
        visit(&mut self.quota);
    }
}
