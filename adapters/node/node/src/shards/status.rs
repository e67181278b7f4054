//! Derives the status of all shards from the shard map.

use std::collections::BTreeSet;

use quorate::cluster::Problem;
use quorate::placement::shards::{Assignment, REPLICAS, ReplicaCondition, Shard, Stage};
use quorate::{Timestamp, cluster};

use super::host::{Host, View};
use super::layout::{ASSIGNMENT_DIRECTORY, replica_address};
use crate::admin::{HostStatus, MoveStatus, ShardStatus, ShardsStatus};
use crate::problem::unjoined;
use crate::sync::lock;

const NO_MAJORITY: &str = "the hosts have no majority, so nothing moves, and these values may be old; if \
    most of them have lost their data, see `quorate recover --help`";

impl Host {
    pub(super) fn status(&self) -> ShardsStatus {
        let view = self.view();
        let members = self.node.status();

        // This host knows its own replicas, also if it cannot report them.
        let mut assignment = Assignment::clone(&view.assignment);
        if let Some(own) = assignment.hosts.get_mut(&self.layout.address) {
            own.condition = self.condition();
        }
        let facts = Facts { assignment: &assignment, live: self.running(), now: *lock(&self.time) };

        let mut status = facts.status(view.is_confirmed && members.can_serve());
        let of_shards = std::mem::take(&mut status.problems);
        status.problems = [self.problems_of_members(&view, &members), of_shards].concat();
        status
    }

    pub(super) fn describe_successor(&self, address: &str) -> String {
        format!(
            "the cluster at {address} has replaced that of this host, whose replicas have stopped: to \
             join it, stop this host, move {} away, and start it again",
            self.layout.assignment_directory().display()
        )
    }

    /// The problems of the cluster of the shard map.
    fn problems_of_members(&self, view: &View, members: &cluster::Status) -> Vec<String> {
        let is_host = |address: &String| view.assignment.hosts.contains_key(address);

        let mut problems =
            Vec::from_iter(view.successor.iter().map(|address| self.describe_successor(address)));
        if view.assignment.is_placed() && !members.can_serve() {
            problems.push(NO_MAJORITY.into());
        }

        problems.extend(unjoined(members).map(|problem| problem.to_string()));

        let silent =
            members.nodes.iter().filter(|node| view.is_confirmed && !node.is_live).map(|node| &node.row);
        for row in silent.filter(|row| row.removal.is_none() && !is_host(&row.node.address)) {
            problems.push(format!(
                "{0} has stopped before it had joined, and blocks upgrades: start it with the right `count`, \
                 or run `quorate members remove {0}`",
                row.node.address
            ));
        }
        for problem in &members.problems {
            problems.push(format!("the assignment: {}", describe(problem, ASSIGNMENT_DIRECTORY)));
        }
        problems
    }
}

/// The text of a replica's problem. Its advice to empty directories concerns only those called `directory`.
pub(super) fn describe(problem: &Problem, directory: &str) -> String {
    let advises_to_empty = matches!(
        problem,
        Problem::SeveralClusters { .. }
            | Problem::OtherCluster { .. }
            | Problem::OtherHistory { .. }
            | Problem::LostFounder
    );
    if advises_to_empty {
        format!("{problem} (only `{directory}` in the directory of such a host: keep its other shards)")
    } else {
        problem.to_string()
    }
}

struct Facts<'f> {
    assignment: &'f Assignment,
    live: BTreeSet<String>,
    now: Timestamp,
}

impl Facts<'_> {
    fn status(&self, is_current: bool) -> ShardsStatus {
        let Assignment { hosts, shards, move_count, .. } = self.assignment;
        let numbered = || shards.iter().enumerate();
        let moves_left = self.assignment.moves_left();

        let is_balanced = self.assignment.is_placed()
            && moves_left == 0
            && shards.iter().all(|shard| shard.is_settled() && shard.hosts.len() == REPLICAS)
            && hosts.values().all(|host| !host.is_draining);
        let hosts = hosts.iter().map(|(address, host)| HostStatus {
            address: address.clone(),
            is_live: self.is_live(address),
            is_draining: host.is_draining,
            shards: numbered()
                .filter(|(_, shard)| shard.all_hosts().contains(&**address))
                .map(|(number, _)| number)
                .collect(),
        });

        ShardsStatus {
            is_current,
            is_balanced,
            hosts: hosts.collect(),
            shards: numbered().map(|(number, shard)| self.shard(number, shard)).collect(),
            moves: numbered().filter_map(|(number, shard)| self.move_of(number, shard)).collect(),
            moves_left,
            move_count: *move_count,
            problems: self.problems(),
        }
    }

    fn shard(&self, number: usize, shard: &Shard) -> ShardStatus {
        let members = shard.members.values().filter(|member| self.is_live(&member.host));
        let leads = |host: &&String| {
            self.condition(host, number).is_some_and(|replica| replica.is_leader && replica.can_serve)
        };
        let voters = members.clone().filter(|member| member.stage == Stage::Voter);

        ShardStatus {
            cluster: shard.cluster,
            leader: members.map(|member| &member.host).find(leads).cloned(),
            replicas: voters
                .map(|voter| (voter.host.clone(), replica_address(&voter.host, number)))
                .collect(),
        }
    }

    fn move_of(&self, number: usize, shard: &Shard) -> Option<MoveStatus> {
        let moving = shard.moving.clone()?;
        Some(MoveStatus {
            shard: number,
            phase: shard.phase()?,
            copied_bytes: self.condition(&moving.to, number).map_or(0, |replica| replica.copied_bytes),
            seconds: self.now.since(moving.since).as_secs(),
            from: moving.from,
            to: moving.to,
        })
    }

    fn problems(&self) -> Vec<String> {
        let Assignment { hosts, shards, .. } = self.assignment;
        let mut problems = Vec::new();
        let counts = BTreeSet::from_iter(hosts.values().map(|host| host.count));
        if counts.len() > 1 {
            problems.push(format!("the hosts are set to {counts:?} shards: start all with one `count`"));
        }
        if (1..REPLICAS).contains(&hosts.len()) {
            problems.push(format!("a shard needs {REPLICAS} hosts, and {} joined: start more", hosts.len()));
        }

        for (number, _) in shards.iter().enumerate().filter(|(_, shard)| shard.voters().len() == 1) {
            problems.push(format!("shard {number} has only one replica, until other hosts have copied it"));
        }

        let needed_bytes = (0..shards.len()).map(|shard| self.assignment.needed_bytes(shard)).max();
        for (address, host) in hosts {
            if !self.is_live(address) {
                let problem = format!("{address} is silent, so balancing pauses: start it, or drain it");
                problems.extend((!host.is_draining).then_some(problem));
                continue;
            }

            if Some(host.condition.spare_bytes) < needed_bytes && !host.is_draining {
                problems.push(format!("{address} lacks the disk space for a further replica: free space"));
            }
            for (number, shard) in shards.iter().enumerate() {
                let problem = self.problem_of_replica(address, number, shard);
                problems.extend(problem.map(|problem| format!("shard {number} on {address}: {problem}")));
            }
        }
        problems
    }

    fn problem_of_replica(&self, host: &str, number: usize, shard: &Shard) -> Option<&str> {
        match self.condition(host, number) {
            Some(ReplicaCondition { problem: Some(problem), .. }) => Some(problem),
            Some(ReplicaCondition { can_serve: true, .. }) => None,
            Some(_) | None => shard.relies_on(host, true).then_some("the replica cannot serve yet"),
        }
    }

    fn condition(&self, host: &str, shard: usize) -> Option<&ReplicaCondition> {
        self.assignment.hosts.get(host)?.condition.replicas.get(&shard)
    }

    fn is_live(&self, host: &str) -> bool {
        self.live.contains(host)
    }
}
