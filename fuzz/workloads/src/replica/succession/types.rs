//! A build whose programmer has reordered the fields of the state.

use super::{List, Succession};
use crate::operator::Runbook;
use quorate::CommandIndex;
use quorate_sim::nodes::{self, Harness, SECOND};
use quorate_sim::{Check, ensure};
use serde::{Deserialize, Deserializer};
use std::rc::Rc;

#[derive(Deserialize)]
struct Original {
    numbers: Vec<u32>,
    ticks: Vec<CommandIndex>,
}

#[derive(Deserialize)]
struct Reordered {
    ticks: Vec<CommandIndex>,
    numbers: Vec<u32>,
}

/// All hosts of a simulation share one Rust type, so the running host selects its layout.
impl<'de> Deserialize<'de> for List {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let list = |numbers, ticks| Self { numbers, ticks, events: Vec::new() };
        let world = nodes::current::<Succession>();
        if world.has_changed_build(world.running_host()) {
            Reordered::deserialize(from).map(|fields| list(fields.numbers, fields.ticks))
        } else {
            Original::deserialize(from).map(|fields| list(fields.numbers, fields.ticks))
        }
    }
}

impl Succession {
    /// Deploys the changed build on some members, and then goes back.
    pub(super) async fn change_type(self: &Rc<Self>) -> Check {
        // A cluster without any data has nothing to misread.
        self.retry("a command succeeds", async || {
            let node = self.node(self.any_member())?;
            self.write(async |command| node.command(command).await).await.ok()
        })
        .await?;

        let members = self.shuffled(self.members());
        let hosts = self.some_of(&members);
        for &at in hosts {
            self.end_process(at).await?;
            self.changed_builds.borrow_mut().push(at);
            self.start(at)?;
        }

        for node in hosts.iter().filter_map(|at| self.node(*at)) {
            let read = self.tasks.within(2 * SECOND, node.read(|list| list.numbers.clone())).await;
            ensure(!matches!(read, Some(Ok(_))), "a build with other types does not serve", || {
                format!("{read:?}")
            })?;
        }
        self.linger(4).await;

        for &at in hosts {
            self.stop(at);
            self.changed_builds.borrow_mut().retain(|changed| *changed != at);
            self.start(at)?;
        }
        self.await_ready(hosts).await
    }

    pub(super) fn has_changed_build(&self, at: usize) -> bool {
        self.changed_builds.borrow().contains(&at)
    }
}
