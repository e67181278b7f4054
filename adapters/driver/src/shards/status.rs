//! The shards of each machine and the progress of moves, for people.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use quorate::shards::{Assignment, Phase, REPLICAS, ReplicaCondition, Shard, Stage};
use quorate::{ClusterId, Timestamp, cluster};
use serde::{Deserialize, Serialize};

use super::layout::replica_address;
use super::machine::{Machine, View};
use crate::sync::lock;

const NO_MAJORITY: &str = "the machines have no majority, so nothing moves, and these values may be old; if \
    most of them have lost their data, see `quorate recover --help`";
const OUTDATED_LIST: &str = "the list in `cluster` names none of the present machines, so new ones cannot \
    join, or would bootstrap a separate cluster: correct the list";

/// All machines and shards, as one machine sees them. It displays as tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ShardsStatus {
    /// False while this machine lacks a majority of the machines. Shards may then still serve, but nothing
    /// moves, and the other values may be old.
    pub is_current: bool,
    /// All shards have their three voters, the machines have their shares, and none is draining.
    pub is_balanced: bool,
    /// Sorted by address.
    pub machines: Vec<MachineStatus>,
    /// In the order of their numbers.
    pub shards: Vec<ShardStatus>,
    /// The moves that have begun and not ended.
    pub moves: Vec<MoveStatus>,
    /// The number of moves that have not ended, including those that have yet to begin.
    pub moves_left: usize,
    /// The number of moves that have begun since the bootstrap or the last restore.
    pub move_count: u64,
    /// What needs the attention of a person.
    pub problems: Vec<String>,
}

/// A machine in a [`ShardsStatus`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MachineStatus {
    /// The address with which the machine was started.
    pub address: String,
    /// The reporting machine has heard from it within two seconds.
    pub is_live: bool,
    /// The machine gives up its replicas.
    pub is_draining: bool,
    /// The shards that are assigned to the machine, or still have a member there.
    pub shards: Vec<usize>,
}

/// A shard in a [`ShardsStatus`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ShardStatus {
    /// `None` until the shard is bootstrapped.
    pub cluster: Option<ClusterId>,
    /// The machine that leads the shard, if one does and can commit.
    pub leader: Option<String>,
    /// The voters on live machines, by machine. Each is the address at which operators reach the shard
    /// itself.
    pub replicas: BTreeMap<String, String>,
}

/// A move in a [`ShardsStatus`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MoveStatus {
    /// The number of the shard.
    pub shard: usize,
    /// `None` if the shard gains a replica after a restore.
    pub from: Option<String>,
    /// The machine that gets the replica.
    pub to: String,
    /// How far the members have followed.
    pub phase: Phase,
    /// What the target has received since it started, rounded down to whole MiB and by up to an eighth.
    pub copied_bytes: u64,
    /// The time since the move began.
    pub seconds: u64,
}

impl Machine {
    pub(super) fn status(&self) -> ShardsStatus {
        let view = self.view();
        let members = self.node.status();
        let live =
            members.nodes.iter().filter(|node| node.is_live).map(|node| &*node.row.node.address).collect();
        let facts = Facts { assignment: &view.assignment, live, now: *lock(&self.time) };

        let mut status = facts.status(view.is_confirmed && members.can_serve());
        let of_shards = std::mem::take(&mut status.problems);
        status.problems = [self.problems_of_members(&view, &members), of_shards].concat();
        status
    }

    /// The problems of the cluster of the assignment.
    fn problems_of_members(&self, view: &View, members: &cluster::Status) -> Vec<String> {
        let is_machine = |address: &String| view.assignment.machines.contains_key(address);
        let listed = &self.layout.listed;

        let mut problems = Vec::new();
        if view.assignment.is_placed() && !members.can_serve() {
            problems.push(NO_MAJORITY.into());
        }
        if view.assignment.is_placed() && listed.len() >= REPLICAS && !listed.iter().any(is_machine) {
            problems.push(OUTDATED_LIST.into());
        }

        let silent =
            members.nodes.iter().filter(|node| view.is_confirmed && !node.is_live).map(|node| &node.row);
        for row in silent.filter(|row| row.removal.is_none() && !is_machine(&row.node.address)) {
            problems.push(format!(
                "{} has stopped before it had joined, and blocks upgrades: start it with the right `count`, \
                 or run `quorate members remove {}`",
                row.node.address,
                row.id.get()
            ));
        }
        problems.extend(members.problems.iter().map(|problem| format!("the assignment: {problem}")));
        problems
    }
}

struct Facts<'f> {
    assignment: &'f Assignment,
    live: Vec<&'f str>,
    now: Timestamp,
}

impl Facts<'_> {
    fn status(&self, is_current: bool) -> ShardsStatus {
        let Assignment { machines, shards, move_count, .. } = self.assignment;
        let numbered = || shards.iter().enumerate();
        let moves_left = self.assignment.moves_left();

        let is_balanced = self.assignment.is_placed()
            && moves_left == 0
            && shards.iter().all(|shard| shard.is_settled() && shard.machines.len() == REPLICAS)
            && machines.values().all(|machine| !machine.is_draining);
        let machines = machines.iter().map(|(address, machine)| MachineStatus {
            address: address.clone(),
            is_live: self.is_live(address),
            is_draining: machine.is_draining,
            shards: numbered()
                .filter(|(_, shard)| shard.hosts().contains(&**address))
                .map(|(number, _)| number)
                .collect(),
        });

        ShardsStatus {
            is_current,
            is_balanced,
            machines: machines.collect(),
            shards: numbered().map(|(number, shard)| self.shard(number, shard)).collect(),
            moves: numbered().filter_map(|(number, shard)| self.move_of(number, shard)).collect(),
            moves_left,
            move_count: *move_count,
            problems: self.problems(),
        }
    }

    fn shard(&self, number: usize, shard: &Shard) -> ShardStatus {
        let members = shard.members.values().filter(|member| self.is_live(&member.machine));
        let leads = |machine: &&String| {
            self.condition(machine, number).is_some_and(|replica| replica.is_leader && replica.can_serve)
        };
        let voters = members.clone().filter(|member| member.stage == Stage::Voter);

        ShardStatus {
            cluster: shard.cluster,
            leader: members.map(|member| &member.machine).find(leads).cloned(),
            replicas: voters
                .map(|voter| (voter.machine.clone(), replica_address(&voter.machine, number)))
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
        let Assignment { machines, shards, .. } = self.assignment;
        let mut problems = Vec::new();
        let counts = BTreeSet::from_iter(machines.values().map(|machine| machine.count));
        if counts.len() > 1 {
            problems.push(format!("the machines are set to {counts:?} shards: start all with one `count`"));
        }
        if (1..REPLICAS).contains(&machines.len()) {
            problems.push(format!(
                "a shard needs {REPLICAS} machines, and {} joined: start more",
                machines.len()
            ));
        }

        let needed_bytes = (0..shards.len()).map(|shard| self.assignment.needed_bytes(shard)).max();
        for (address, machine) in machines {
            if !self.is_live(address) {
                let problem = format!("{address} is silent, so balancing pauses: start it, or drain it");
                problems.extend((!machine.is_draining).then_some(problem));
                continue;
            }

            if Some(machine.condition.spare_bytes) < needed_bytes && !machine.is_draining {
                problems.push(format!("{address} lacks the disk space for a further replica: free space"));
            }
            for (shard, replica) in &machine.condition.replicas {
                problems.extend(
                    replica.problem.iter().map(|problem| format!("shard {shard} on {address}: {problem}")),
                );
            }
        }
        problems
    }

    fn condition(&self, machine: &str, shard: usize) -> Option<&ReplicaCondition> {
        self.assignment.machines.get(machine)?.condition.replicas.get(&shard)
    }

    fn is_live(&self, machine: &str) -> bool {
        self.live.contains(&machine)
    }
}

impl ShardsStatus {
    /// The tables of the machines and of the moves. They fit 80 columns with any IPv4 addresses.
    #[must_use]
    pub fn tables(&self) -> String {
        const SHARDS_PER_LINE: usize = 12;
        let row = |machine: &str, state: &str, shards: &str| format!("{machine:<21}  {state:<8}  {shards}");

        let mut lines = vec![row("machine", "state", "shards (* leads, + arrives, - leaves)")];
        for machine in &self.machines {
            let shards =
                Vec::from_iter(machine.shards.iter().map(|shard| self.marked(*shard, &machine.address)));
            let mut parts = shards.chunks(SHARDS_PER_LINE).map(|part| part.join(" "));
            lines.push(row(
                &machine.address,
                machine.state(),
                &parts.next().unwrap_or_else(|| "none".into()),
            ));
            lines.extend(parts.map(|part| row("", "", &part)));
        }

        if !self.moves.is_empty() {
            lines.push(format!("\nshard  {:<21}  {:<21}  progress", "from", "to"));
            lines.extend(self.moves.iter().map(MoveStatus::row));
        }
        if self.moves_left > 0 {
            lines.push(format!("\nmoves left: {}", self.moves_left));
        }
        lines.join("\n")
    }

    fn marked(&self, shard: usize, machine: &str) -> String {
        let leader = self.shards.get(shard).and_then(|shard| shard.leader.as_deref());
        let mark = match self.moves.iter().find(|moving| moving.shard == shard) {
            Some(moving) if moving.to == machine => "+",
            Some(moving) if moving.from.as_deref() == Some(machine) => "-",
            _ if leader == Some(machine) => "*",
            _ => "",
        };
        format!("{shard}{mark}")
    }
}

impl MachineStatus {
    const fn state(&self) -> &'static str {
        match (self.is_draining, self.is_live) {
            (true, _) => "draining",
            (false, true) => "runs",
            (false, false) => "silent",
        }
    }
}

impl MoveStatus {
    fn row(&self) -> String {
        let Self { shard, to, seconds, .. } = self;
        let from = self.from.as_deref().unwrap_or("-");
        let phase = match self.phase {
            Phase::Starting => "starting".into(),
            Phase::Copying => format!("copied {} MiB", self.copied_bytes >> 20),
            Phase::Removing => "removing".into(),
        };
        format!("{shard:>5}  {from:<21}  {to:<21}  {phase}, {seconds} s")
    }
}

impl fmt::Display for ShardsStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.tables())?;
        for problem in &self.problems {
            writeln!(f, "{problem}")?;
        }
        Ok(())
    }
}
