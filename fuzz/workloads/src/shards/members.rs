//! Checks the members of each shard against the statuses of its own replicas, and not against the assignment.

use super::{Path, ShardsNode, World, address, host_of};
use quorate::NodeId;
use quorate::cluster::NodeState;
use quorate_node::replica::{Member, Status};
use quorate_sim::nodes::Site;
use quorate_sim::{Check, ensure, excused};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

const POLL_MICROS: u64 = 50_000;

/// What any replica of a shard has shown.
#[derive(Default)]
pub(super) struct Members {
    have_voted: BTreeSet<NodeId>,
    have_left: BTreeSet<NodeId>,
    /// The members of each host whose files the simulator has taken away.
    lost_files: BTreeMap<usize, BTreeSet<NodeId>>,
    /// The volume of each host's replica, and the member that it holds.
    stored: BTreeMap<usize, (Option<u64>, NodeId)>,
}

impl Members {
    fn on_status(&mut self, previous: &Status, status: &Status, damaged: &BTreeSet<usize>) -> Check {
        let Some(latest) = status.members.last() else { return Ok(()) };
        let active = status.members.iter().filter(|member| member.state == NodeState::Active);
        self.have_voted.extend(active.map(|member| member.id));

        let known =
            (1..latest.id.get()).map(NodeId::new).chain(previous.members.iter().map(|member| member.id));
        self.have_left.extend(known.filter(|id| status.members.iter().all(|member| member.id != *id)));

        // The successor of a member that has lost its data takes the vote in one step.
        let votes = |member: &&Member| {
            self.have_voted.contains(&member.id) || damaged.contains(&host_of(&member.address))
        };
        let (leaving, staying): (Vec<_>, Vec<_>) =
            status.members.iter().filter(votes).partition(|member| member.state == NodeState::Leaving);
        let hosts = BTreeSet::from_iter(staying.iter().map(|member| &member.address));
        let is_displaced = |member: &&Member| self.has_lost_with_successor(member);
        let has_three = leaving.is_empty()
            || hosts.len() >= 3
            || excused(
                hosts.len() == 2 && leaving.iter().all(is_displaced),
                "earlier directory: a replica leaves with its successor",
            );
        ensure(has_three, "a move leaves three voters", || status.to_string())
    }

    /// Returns true if a member has lost its files, and so has another member on the same host.
    fn has_lost_with_successor(&self, member: &Member) -> bool {
        let lost = self.lost_files.get(&host_of(&member.address));
        lost.is_some_and(|lost| lost.contains(&member.id) && lost.len() > 1)
    }
}

impl World {
    /// Reads the statuses of each replica that a host runs for a shard.
    pub(super) async fn follow_replica(self: Rc<Self>, at: usize, shard: usize, host: ShardsNode) -> Check {
        // Bounded by the process.
        loop {
            self.tasks.sleep(POLL_MICROS).await;
            let replica = host.local(shard).filter(|_| !self.outdated.borrow().contains(&at));
            let Some(mut statuses) = replica.map(|replica| replica.statuses()) else { continue };
            self.check_deletion(at, shard)?;
            let volume = Site::volume_of(&self.shard_directory(at, shard));

            let mut previous = Status::default();
            while let Some(status) = statuses.next().await
                && !self.outdated.borrow().contains(&at)
            {
                let mut members = self.members[shard].borrow_mut();
                members.on_status(&previous, &status, &self.damaged.borrow())?;
                members.stored.extend(status.id.map(|id| (at, (volume, id))));
                previous = status;
            }
        }
    }

    pub(super) async fn check_deletions(self: Rc<Self>) -> Check {
        // Bounded by the run.
        loop {
            self.tasks.sleep(POLL_MICROS).await;
            for at in self.all() {
                let is_stopped =
                    |shard: &usize| self.node(at).is_none_or(|host| host.local(*shard).is_none());
                for shard in (0..self.count).filter(is_stopped) {
                    self.check_deletion(at, shard)?;
                }
            }
        }
    }

    fn check_deletion(&self, at: usize, shard: usize) -> Check {
        let mut members = self.members[shard].borrow_mut();
        let Some(&(volume, id)) = members.stored.get(&at) else { return Ok(()) };
        if Site::volume_of(&self.shard_directory(at, shard)) == volume {
            return Ok(());
        }

        members.stored.remove(&at);
        let entries = std::fs::read_dir(&self.host(at).directory).into_iter().flatten().flatten();
        let is_set_aside = entries.map(|entry| entry.path()).any(|path| {
            path.to_string_lossy().contains("replaced-shard") && Site::volume_of(&path) == volume
        });
        if is_set_aside {
            return Ok(());
        }

        self.reach(Path::Deleted);
        ensure(members.have_left.contains(&id), "no replica is deleted while it is a member", || {
            format!("{id} of shard {shard} on {}", address(at))
        })
    }

    /// Excuses the files of a host from the checks, because a scenario is about to change them.
    pub(super) fn forget_files(&self, at: usize) {
        for members in &self.members {
            let mut members = members.borrow_mut();
            let lost = members.stored.remove(&at);
            members.lost_files.entry(at).or_default().extend(lost.map(|(_, id)| id));
        }
    }
}
