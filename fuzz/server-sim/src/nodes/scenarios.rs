//! Promises that only a healthy cluster keeps. Each seed checks one of them after its faults.

use super::client::Client;
use super::{Path, World, name};
use futures_util::future::try_join;
use quorate::raft;
use quorate_frontend::Machine;
use quorate_sim::nodes::{Harness, SECOND};
use quorate_sim::{BrokenInvariant, Check, ensure};
use quorate_workloads::operator::Runbook;
use std::rc::Rc;

/// A node whose disk was full [refuses to take over](quorate::Raft::resign) for ten more election timeouts.
const RESIGNATION_MICROS: u64 = 3 * SECOND;

/// What happens to the cluster after the faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// A running node finds its data damaged.
    Damage,
    /// The leader shuts down.
    Shutdown,
    /// The nodes change to a later release, one after the other.
    Upgrade,
}

impl Scenario {
    const ALL: [Self; 3] = [Self::Damage, Self::Shutdown, Self::Upgrade];

    pub(crate) const fn of_seed(seed: u64) -> Self {
        Self::ALL[(seed % Self::ALL.len() as u64) as usize]
    }
}

impl World {
    pub(super) async fn play(self: &Rc<Self>, scenario: Scenario) -> Check {
        let (result, path) = match scenario {
            Scenario::Damage => (self.heal_damaged(self.any_member()).await, Path::Damaged),
            Scenario::Shutdown => (self.shut_down_leader().await, Path::HandedOver),
            Scenario::Upgrade => (self.try_upgrade().await, Path::Upgraded),
        };
        result?;

        self.reach(path);
        Ok(())
    }

    async fn heal_damaged(&self, at: usize) -> Check {
        let process = self.process(at);
        let id = process.handle().id();
        let mut waiter = self.block_client(at).await?;

        self.report_damage(at);
        self.expect_dismissal(&mut waiter).await?;
        self.retry("a node gets a new ID", async || self.latest_ids[at].get().filter(|new| *new != id))
            .await?;
        self.settle().await?;
        ensure(Rc::ptr_eq(&process, &self.process(at)), "a node heals without a restart", || name(at))
    }

    async fn shut_down_leader(&self) -> Check {
        self.tasks.sleep(RESIGNATION_MICROS).await;

        let mut leaders = Vec::new();
        for at in self.members() {
            if self.leads(at).await {
                leaders.push(at);
            }
        }
        ensure(!leaders.is_empty(), "a healthy cluster has a leader", String::new)?;
        let at = self.choose(&leaders);

        let mut waiter = self.block_client(at).await?;
        let observer = async {
            self.expect_dismissal(&mut waiter).await?;
            ensure(!self.leads(at).await, "a node hands over before it disconnects clients", || name(at))
        };
        let (is_clean, ()) = try_join(self.shut_down(at), observer).await?;
        ensure(is_clean, "a node shuts down", || name(at))
    }

    /// Connects a client that waits for an element of a list, without a timeout.
    async fn block_client(&self, at: usize) -> Result<Client, BrokenInvariant> {
        let mut waiter = self.connect(at).expect("a healthy node accepts clients");
        waiter.send_line("BLPOP nothing 0");

        let reply = self.tasks.within(SECOND / 5, waiter.next_reply()).await;
        ensure(reply.is_none(), "a client waits for an element", || format!("{reply:?}"))?;
        Ok(waiter)
    }

    /// Checks that a waiting client is told to use another node.
    async fn expect_dismissal(&self, waiter: &mut Client) -> Check {
        let reply = waiter.receive(self).await;
        ensure(reply.matches("-CLUSTERDOWN"), "a node sends its waiting clients away", || reply.to_string())
    }

    /// Returns true if the node of a host is the leader.
    async fn leads(&self, at: usize) -> bool {
        let leads = |machine: &Machine| machine.status().role == raft::Role::Leader;
        self.process(at).handle().inspect(leads).await.unwrap_or(false)
    }
}
