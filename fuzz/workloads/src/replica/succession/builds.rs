//! Builds whose programmer has changed the state or its `apply`, and has kept the version.

use super::{Command, List, Succession, Tally};
use crate::operator::Runbook;
use quorate::CommandIndex;
use quorate_sim::nodes::{self, Harness, SECOND};
use quorate_sim::{BrokenInvariant, Check, ensure};
use serde::{Deserialize, Deserializer};
use std::cell::Cell;
use std::rc::Rc;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// The fields of the state have another order.
    Fields,
    /// `apply` appends a zero in place of this number.
    Apply(u32),
}

#[derive(Deserialize)]
struct Original {
    numbers: Vec<u32>,
    ticks: Vec<CommandIndex>,
    tally: Tally,
}

#[derive(Deserialize)]
struct Reordered {
    ticks: Vec<CommandIndex>,
    numbers: Vec<u32>,
    tally: Tally,
}

/// All hosts of a simulation share one Rust type, so the running host selects its layout.
impl<'de> Deserialize<'de> for List {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let list = |numbers, ticks, tally| Self { numbers, ticks, tally, events: Vec::new() };
        let world = nodes::current::<Succession>();
        if world.change_at(world.running_host()) == Some(Change::Fields) {
            Reordered::deserialize(from).map(|fields| list(fields.numbers, fields.ticks, fields.tally))
        } else {
            Original::deserialize(from).map(|fields| list(fields.numbers, fields.ticks, fields.tally))
        }
    }
}

impl Succession {
    /// Deploys a build with other types on some members, and then goes back.
    pub(super) async fn change_type(self: &Rc<Self>) -> Check {
        // A cluster without any data has nothing to misread.
        self.append().await?;
        let members = self.shuffled(self.members());
        let hosts = self.some_of(&members);
        self.deploy(hosts, Change::Fields).await?;

        for node in hosts.iter().filter_map(|at| self.node(*at)) {
            let read = self.tasks.within(2 * SECOND, node.read(|list| list.numbers.clone())).await;
            ensure(!matches!(read, Some(Ok(_))), "a build with other types does not serve", || {
                format!("{read:?}")
            })?;
        }
        self.go_back(hosts).await
    }

    /// Deploys a build that replays an acknowledged command differently, and then goes back. Its nodes may
    /// serve if a snapshot has the command.
    pub(super) async fn change_apply(self: &Rc<Self>) -> Check {
        let number = self.append().await?;
        let members = self.shuffled(self.members());
        let hosts = self.some_of(&members);
        for &at in hosts {
            self.retry("a member applies a command", async || self.node(at)?.read(|_| ()).await.ok()).await?;
        }
        // No node can check the commands of its last moments.
        self.tasks.sleep(SECOND).await;
        self.deploy(hosts, Change::Apply(number)).await?;

        for node in hosts.iter().filter_map(|at| self.node(*at)) {
            let read = self.tasks.within(2 * SECOND, node.read(|list| list.numbers.contains(&0))).await;
            ensure(read != Some(Ok(true)), "a replay gives the acknowledged results", || {
                format!("the number {number} has become 0")
            })?;
        }
        self.go_back(hosts).await
    }

    /// Appends a new number, and returns it.
    async fn append(&self) -> Result<u32, BrokenInvariant> {
        let sent = Cell::new(0);
        self.retry("a command succeeds", async || {
            let node = self.node(self.any_member())?;
            let send = async |command| {
                if let Command::Append(number) = command {
                    sent.set(number);
                }
                node.command(command).await
            };
            self.write(send).await.ok()
        })
        .await?;
        Ok(sent.get())
    }

    async fn deploy(self: &Rc<Self>, hosts: &[usize], change: Change) -> Check {
        for &at in hosts {
            self.end_process(at).await?;
            self.changed_builds.borrow_mut().insert(at, change);
            self.start(at)?;
        }
        Ok(())
    }

    async fn go_back(self: &Rc<Self>, hosts: &[usize]) -> Check {
        self.linger(4).await;
        for &at in hosts {
            self.stop(at);
            self.changed_builds.borrow_mut().remove(&at);
            self.start(at)?;
        }
        self.await_ready(hosts).await
    }

    pub(super) fn change_at(&self, at: usize) -> Option<Change> {
        self.changed_builds.borrow().get(&at).copied()
    }

    /// The number that the build of the running host appends for a command.
    pub(super) fn number_to_append(&self, number: u32) -> u32 {
        if self.change_at(self.running_host()) == Some(Change::Apply(number)) { 0 } else { number }
    }
}
