//! The replicated state that assigns shards to machines.

use super::{MAX_SHARDS, Move, Observation, REPLICAS, Shard};
use crate::{ClusterId, EntryMeta, NodeId, State, Timestamp};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::fmt;
use serde::{Deserialize, Serialize};

/// The least disk space for a new replica.
const EMPTY_REPLICA_BYTES: u64 = 64 << 20;

/// The machines and their shards. Each machine is a member of the cluster that replicates this state.
///
/// ```
/// use quorate::placement::shards::{Assignment, Command, Condition, Refusal};
/// use quorate::{EntryMeta, State};
///
/// let mut assignment = Assignment::default();
/// for (machine, count) in [("a:7500", 16), ("b:7500", 12), ("c:7500", 12)] {
///     let command = Command::Register { machine: machine.into(), count, condition: Condition::default() };
///     assignment.apply(EntryMeta::default(), &command)?;
/// }
/// assert_eq!(assignment.check_count(16), Err(Refusal::OtherCount { cluster: 12, machine: 16 }));
/// # Ok::<(), Refusal>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// Rises with each change.
    pub revision: u64,
    /// Rises with each change that makes a planned [`Step`] invalid.
    pub epoch: u64,
    /// The registered machines, by address.
    pub machines: BTreeMap<String, Machine>,
    /// The shards, by number. Empty until the first machines have registered with one number of shards.
    pub shards: Vec<Shard>,
    /// The number of moves that have begun since the bootstrap or the last restore.
    pub move_count: u64,
    /// The time at which the latest machine has registered.
    pub(super) grown_at: Timestamp,
}

/// The row of a machine in the [`Assignment`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// The number of shards in the settings of the machine.
    pub count: usize,
    /// The machine gives up its replicas, and then leaves.
    pub is_draining: bool,
    /// The last report of the machine, which is old if the machine is silent.
    pub condition: Condition,
}

/// What a machine reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The ID of the machine in the cluster of the assignment.
    pub id: NodeId,
    /// The free disk space that the present replicas do not need. Zero if the disk is almost full.
    pub spare_bytes: u64,
    /// The replicas that have files or cannot start, by shard.
    pub replicas: BTreeMap<usize, ReplicaCondition>,
    /// The machines that this one hears.
    pub running: BTreeSet<String>,
}

/// What a machine reports about one of its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaCondition {
    /// The replica leads its shard.
    pub is_leader: bool,
    /// The replica has a leader, and has caught up.
    pub can_serve: bool,
    /// The replica is empty, or belongs to another cluster. One that has failed may still have its data.
    pub is_lost: bool,
    /// The active version of the application in the shard, or zero if it is unknown.
    pub version: u8,
    /// The approximate size of the files of the replica.
    pub disk_bytes: u64,
    /// The approximate number of bytes that a joining replica has received.
    pub copied_bytes: u64,
    /// The first problem of the replica, for an operator.
    pub problem: Option<String>,
}

/// A change of the [`Assignment`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Adds a machine. Until the shards are placed, it may register again with another number of them.
    Register {
        /// The address of the machine.
        machine: String,
        /// The number of shards in the settings of the machine.
        count: usize,
        /// The first report of the machine.
        condition: Condition,
    },
    /// Replaces the condition of a machine.
    Report(String, Condition),
    /// Reports the members of the shard with this number.
    Observe(usize, Observation),
    /// Moves all replicas off these machines. A drain cannot be undone.
    Drain(BTreeSet<String>),
    /// Carries out a step that was planned in this [epoch](Assignment::epoch).
    Step(u64, Step),
    /// Replaces the cluster of the shard with this number.
    Replace(usize, Replacement),
    /// Rules a prepared cluster out for good, because the shard with this number serves.
    Withdraw(usize, ClusterId),
}

/// A cluster that an operator has prepared for a shard, from a surviving replica or from a backup. It does
/// not run before the assignment has accepted it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    /// The cluster that the operator has found lost. It has just failed to answer a read.
    pub old: ClusterId,
    /// The prepared cluster.
    pub new: ClusterId,
    /// The machine with the only replica of `new`.
    pub machine: String,
    /// The machines that `machine` has heard since its start. Any other that none of them hears is lost.
    pub running: BTreeSet<String>,
}

/// A decision of [the planner](super::plan).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Assigns the first machines of each shard, which then bootstrap it.
    Place(Vec<BTreeSet<String>>),
    /// Begins a [`Move`].
    Move {
        /// The number of the shard.
        shard: usize,
        /// The machine that is no longer assigned.
        from: Option<String>,
        /// The machine that is assigned instead.
        to: String,
    },
    /// Sets the preferred leader of each shard.
    PreferLeaders(Vec<String>),
    /// Forgets a drained machine. The caller first removes the machine from the cluster of the assignment.
    Release(String),
}

/// Why a [`Command`] has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The number of shards is not between 1 and [`MAX_SHARDS`].
    InvalidCount(usize),
    /// A machine is configured with another number of shards than its cluster.
    OtherCount {
        /// The number in the assignment.
        cluster: usize,
        /// The number in the settings of the machine.
        machine: usize,
    },
    /// No machine has this address.
    UnknownMachine(String),
    /// A drain would leave only this many machines.
    TooFewMachines(usize),
    /// The remaining machines lack the disk space for this shard, beside the others that have to move.
    NoSpace(usize),
    /// This shard still needs its first machines.
    NotBootstrapped(usize),
    /// The shard with this number has a replica on this machine, which is not lost.
    NotLost(usize, String),
    /// The command does not fit the present assignment.
    Outdated,
}

impl State for Assignment {
    /// The cluster of the assignment runs with the version of the sharded application, whichever that is. So
    /// it keeps out a machine whose release is too old, and one upgrade of it decides for all shards.
    const VERSION: u8 = u8::MAX;

    type Command = Command;
    type Reply = Result<(), Refusal>;

    fn apply(&mut self, entry: EntryMeta, command: &Command) -> Self::Reply {
        match command {
            Command::Register { machine, count, condition } => {
                self.register(machine, *count, entry.time)?;
                self.report(machine, condition)?;
            }
            Command::Report(machine, condition) => self.report(machine, condition)?,
            Command::Observe(shard, observation) => self.shard_mut(*shard)?.observe(observation),
            Command::Drain(machines) => self.drain(machines)?,
            Command::Step(epoch, step) => self.step(*epoch, step, entry.time)?,
            Command::Replace(shard, replacement) => self.replace(*shard, replacement)?,
            Command::Withdraw(shard, cluster) => self.shard_mut(*shard)?.supersede(*cluster),
        }
        self.revision += 1;
        Ok(())
    }
}

impl Assignment {
    /// The assignment after a restore, which has put the only replica of each shard on one machine.
    /// `clusters` are those of the restored shards. The result names none of the old machines, which may
    /// still run.
    #[must_use]
    pub fn restored(&self, machine: &str, clusters: &[ClusterId]) -> Self {
        let mut shards = self.shards.clone();
        for (shard, cluster) in shards.iter_mut().zip(clusters) {
            shard.machines = [machine.into()].into();
            shard.replace(*cluster);
        }

        let row = Machine { count: shards.len(), ..Machine::default() };
        Self { machines: [(machine.into(), row)].into(), shards, ..Self::default() }
    }

    fn register(&mut self, machine: &str, count: usize, now: Timestamp) -> Result<(), Refusal> {
        if !(1..=MAX_SHARDS).contains(&count) {
            return Err(Refusal::InvalidCount(count));
        }

        // Rule shards.count: A machine that maps keys to other shards is refused.
        if self.is_placed() {
            self.check_count(count)?;
        }

        self.machines.entry(machine.into()).or_default().count = count;
        self.grown_at = now;
        self.epoch += 1;
        Ok(())
    }

    fn report(&mut self, machine: &str, condition: &Condition) -> Result<(), Refusal> {
        let row = self.machines.get_mut(machine).ok_or_else(|| Refusal::UnknownMachine(machine.into()))?;
        row.condition.clone_from(condition);
        Ok(())
    }

    fn drain(&mut self, drained: &BTreeSet<String>) -> Result<(), Refusal> {
        self.check_drain(drained)?;

        for (address, machine) in &mut self.machines {
            machine.is_draining |= drained.contains(address);
        }
        self.epoch += 1;
        Ok(())
    }

    fn check_drain(&self, drained: &BTreeSet<String>) -> Result<(), Refusal> {
        if let Some(unknown) = drained.iter().find(|machine| !self.machines.contains_key(*machine)) {
            return Err(Refusal::UnknownMachine(unknown.clone()));
        }

        let remaining = Vec::from_iter(self.staying().filter(|machine| !drained.contains(*machine)));
        // Rule shards.drain.three: A drain leaves three machines.
        if remaining.len() < REPLICAS {
            return Err(Refusal::TooFewMachines(remaining.len()));
        }

        let needs_drained = |shard: &Shard| shard.cluster.is_none() && !shard.machines.is_disjoint(drained);
        if let Some(number) = self.shards.iter().position(needs_drained) {
            return Err(Refusal::NotBootstrapped(number));
        }
        self.check_space(&remaining)
    }

    /// Checks that the `remaining` machines can take all replicas of the others together. The largest shard
    /// comes first, and goes to the emptiest disks.
    fn check_space(&self, remaining: &[&str]) -> Result<(), Refusal> {
        let mut disks = Vec::from_iter(remaining.iter().map(|machine| (*machine, self.free_bytes(machine))));
        let mut moved = Vec::from_iter(self.shards.iter().enumerate());
        moved.retain(|(_, shard)| shard.machines.iter().any(|machine| !remaining.contains(&&**machine)));
        moved.sort_by_key(|(number, _)| Reverse(self.needed_bytes(*number)));

        for (number, shard) in moved {
            let kept = remaining.iter().filter(|machine| shard.needs(machine)).count();
            let needed_bytes = self.needed_bytes(number);
            disks.sort_by_key(|(_, free_bytes)| Reverse(*free_bytes));

            let targets = disks.iter_mut().filter(|(machine, _)| !shard.needs(machine));
            for (_, free_bytes) in targets.take(REPLICAS.saturating_sub(kept)) {
                *free_bytes = free_bytes.checked_sub(needed_bytes).ok_or(Refusal::NoSpace(number))?;
            }
        }
        Ok(())
    }

    fn step(&mut self, epoch: u64, step: &Step, now: Timestamp) -> Result<(), Refusal> {
        // A late placement would bootstrap the shards again, and a late move could leave two machines.
        // Rule shards.step.epoch: A step applies only to the assignment for which it was planned.
        if epoch != self.epoch {
            return Err(Refusal::Outdated);
        }

        match step {
            Step::Place(placement) => self.shards = placement.iter().cloned().map(Shard::on).collect(),
            Step::Move { shard, from, to } => {
                self.shard_mut(*shard)?.begin(Move { from: from.clone(), to: to.clone(), since: now });
                self.move_count += 1;
            }
            Step::PreferLeaders(leaders) => {
                for (shard, leader) in self.shards.iter_mut().zip(leaders) {
                    shard.preferred_leader = Some(leader.clone());
                }
            }
            Step::Release(machine) => {
                self.machines.remove(machine);
            }
        }
        self.epoch += 1;
        Ok(())
    }

    fn replace(&mut self, number: usize, replacement: &Replacement) -> Result<(), Refusal> {
        let Replacement { old, new, machine, running } = replacement;
        let shard = self.shards.get(number).ok_or(Refusal::Outdated)?;
        // An operator may have prepared a recovery on several machines, or long ago.
        // Rule shards.replace.once: A prepared cluster replaces only the one for which it was prepared.
        if shard.cluster != Some(*old) || shard.superseded.contains(new) {
            return Err(Refusal::Outdated);
        }

        // A replica that has not reported yet may be reading its log.
        let may_have_data = |other: &&String| match self.machines.get(*other) {
            Some(row) => match row.condition.replicas.get(&number) {
                Some(report) => !report.is_lost,
                None => shard.voters().contains(other.as_str()),
            },
            None => true,
        };
        // The proposer may be cut off from just the machines of this shard.
        let witnesses = running.iter().filter_map(|witness| self.machines.get(witness));
        let heard = running.iter().chain(witnesses.flat_map(|witness| &witness.condition.running));

        // Even a single replica may have commands that the prepared cluster lacks.
        // Rule shards.replace.lost: A shard is not replaced while another machine runs with its data.
        if let Some(other) = heard.filter(|other| *other != machine).find(may_have_data) {
            return Err(Refusal::NotLost(number, other.clone()));
        }

        self.shard_mut(number)?.replace(*new);
        self.epoch += 1;
        Ok(())
    }

    /// Returns true once the shards have their first machines. The number of shards is final from then on.
    pub fn is_placed(&self) -> bool {
        !self.shards.is_empty()
    }

    /// Checks the number of shards in the settings of a machine.
    ///
    /// # Errors
    /// The cluster has another number. Before the placement, that is the number of most registered machines,
    /// so a mistake on the first machine does not prevail.
    pub fn check_count(&self, machine: usize) -> Result<(), Refusal> {
        let counts = self.machines.values().map(|row| row.count);
        let is_of_most =
            |count: &usize| 2 * counts.clone().filter(|other| other == count).count() > counts.len();
        let agreed = if self.is_placed() { Some(self.shards.len()) } else { counts.clone().find(is_of_most) };

        match agreed {
            Some(cluster) if cluster != machine => Err(Refusal::OtherCount { cluster, machine }),
            Some(_) | None => Ok(()),
        }
    }

    /// The number of moves that have not ended, including those that have yet to begin.
    pub fn moves_left(&self) -> usize {
        let begun = self.shards.iter().filter(|shard| shard.moving.is_some()).count();
        let missing =
            self.shares().into_iter().map(|(machine, share)| share.saturating_sub(self.load(machine)));
        begun + missing.sum::<usize>()
    }

    /// Returns true if a restored shard lacks a replica, and this machine could take it.
    pub fn may_get_replica(&self, machine: &str) -> bool {
        let could_move_here = |(number, shard): (usize, &Shard)| {
            shard.machines.len() < REPLICAS
                && !shard.machines.contains(machine)
                && self.free_bytes(machine) >= self.needed_bytes(number)
        };
        self.staying().any(|staying| staying == machine)
            && self.shards.iter().enumerate().any(could_move_here)
    }

    /// The number of replicas that each staying machine should have. The fullest machines keep the remainder,
    /// which takes the fewest moves.
    pub(super) fn shares(&self) -> BTreeMap<&str, usize> {
        let mut machines = Vec::from_iter(self.staying());
        machines.sort_by_key(|machine| Reverse(self.load(machine)));

        let count = machines.len();
        let total = self.shards.len() * REPLICAS.min(count);
        let share = |rank| total / count + usize::from(rank < total % count);
        machines.into_iter().enumerate().map(|(rank, machine)| (machine, share(rank))).collect()
    }

    /// The number of shards that are assigned to a machine.
    pub fn load(&self, machine: &str) -> usize {
        self.shards.iter().filter(|shard| shard.machines.contains(machine)).count()
    }

    /// The machines that are not draining.
    pub(super) fn staying(&self) -> impl Iterator<Item = &str> + Clone {
        self.machines.iter().filter(|(_, machine)| !machine.is_draining).map(|(address, _)| address.as_str())
    }

    pub(super) fn spare_bytes(&self, machine: &str) -> u64 {
        self.machines.get(machine).map_or(0, |machine| machine.condition.spare_bytes)
    }

    /// The spare disk space of a machine, without that for the replicas that it is still copying.
    pub(super) fn free_bytes(&self, machine: &str) -> u64 {
        let shards = self.shards.iter().enumerate();
        let incoming = shards.filter(|(_, shard)| shard.machines.contains(machine) && !shard.votes(machine));
        incoming
            .map(|(number, _)| self.needed_bytes(number))
            .fold(self.spare_bytes(machine), u64::saturating_sub)
    }

    /// The disk space for a new replica of a shard: twice that of its smallest complete replica, because the
    /// new one stores a snapshot beside the state.
    pub fn needed_bytes(&self, shard: usize) -> u64 {
        let replicas = self.machines.values().filter_map(|machine| machine.condition.replicas.get(&shard));
        let sizes = replicas.filter(|replica| replica.can_serve).map(|replica| replica.disk_bytes);
        sizes.min().unwrap_or_default().saturating_mul(2).max(EMPTY_REPLICA_BYTES)
    }

    fn shard_mut(&mut self, number: usize) -> Result<&mut Shard, Refusal> {
        self.shards.get_mut(number).ok_or(Refusal::Outdated)
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InvalidCount(count) => {
                write!(f, "set `count` to the number of shards, from 1 to {MAX_SHARDS}: it is {count}")
            }
            Self::OtherCount { cluster, machine } => write!(
                f,
                "the cluster has {cluster} shards, and this machine is set to {machine}: start it with \
                 `count({cluster})`"
            ),
            Self::UnknownMachine(address) => {
                write!(f, "no machine has the address {address}: `quorate status` lists the machines")
            }
            Self::TooFewMachines(count) => {
                write!(f, "a shard needs {REPLICAS} machines, and {count} would be left: add machines first")
            }
            Self::NoSpace(shard) => write!(
                f,
                "the remaining machines lack the disk space for shard {shard}: free space, or add a machine"
            ),
            Self::NotBootstrapped(shard) => {
                write!(f, "shard {shard} is not bootstrapped yet: start all of its machines first")
            }
            Self::NotLost(shard, machine) => write!(
                f,
                "{machine} has a replica that may be more recent. To discard it, stop that machine, move its \
                 `shard-{shard}` away, and start it. To use it, do that here, and then run `quorate recover \
                 --lost shard-{shard}` there. If that machine is gone, restart this one"
            ),
            Self::Outdated => f.write_str("the assignment has changed since this command was planned"),
        }
    }
}

impl core::error::Error for Refusal {}
