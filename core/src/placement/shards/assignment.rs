//! The replicated state that assigns shards to hosts.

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

/// The *shard map*: the hosts and their shards. Each host is a member of the cluster that replicates this
/// state.
///
/// ```
/// use quorate::placement::shards::{Assignment, Command, Condition, Refusal};
/// use quorate::{EntryMeta, State};
///
/// let mut assignment = Assignment::default();
/// for (host, count) in [("a:7500", 16), ("b:7500", 12), ("c:7500", 12)] {
///     let command = Command::Register { host: host.into(), count, condition: Condition::default() };
///     assignment.apply(EntryMeta::default(), &command)?;
/// }
/// assert_eq!(assignment.check_count(16), Err(Refusal::OtherCount { cluster: 12, host: 16 }));
/// # Ok::<(), Refusal>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// Rises with each change.
    pub revision: u64,
    /// Rises with each change that makes a planned [`Step`] invalid.
    pub epoch: u64,
    /// The registered hosts, by address.
    pub hosts: BTreeMap<String, Host>,
    /// The shards, by number. Empty until the first hosts have registered with one number of shards.
    pub shards: Vec<Shard>,
    /// The number of moves that have begun since the bootstrap or the last restore.
    pub move_count: u64,
    /// The time at which the latest host has registered.
    pub(super) grown_at: Timestamp,
}

/// The row of a host in the [`Assignment`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// The number of shards in the settings of the host.
    pub count: usize,
    /// The host gives up its replicas, and then leaves.
    pub is_draining: bool,
    /// The last report of the host, which is old if the host is silent.
    pub condition: Condition,
}

/// What a host reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The ID of the host in the cluster of the shard map.
    pub id: NodeId,
    /// The free disk space that the present replicas do not need. Zero if the disk is almost full.
    pub spare_bytes: u64,
    /// The replicas that have files or cannot start, by shard.
    pub replicas: BTreeMap<usize, ReplicaCondition>,
    /// The hosts that this one hears.
    pub running: BTreeSet<String>,
}

/// What a host reports about one of its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaCondition {
    /// The replica leads its shard.
    pub is_leader: bool,
    /// The replica has a leader, and has caught up.
    pub can_serve: bool,
    /// The replica is empty, or belongs to another cluster. One that has failed may still have its data.
    pub is_lost: bool,
    /// The active version of the application in the shard. Zero if it is unknown, or if the shard does not
    /// use the [level](crate::cluster::Level) of the host's release yet.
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
    /// Adds a host. Until the shards are placed, it may register again with another number of them.
    Register {
        /// The address of the host.
        host: String,
        /// The number of shards in the settings of the host.
        count: usize,
        /// The first report of the host.
        condition: Condition,
    },
    /// Replaces the condition of a host.
    Report(String, Condition),
    /// Reports the members of the shard with this number.
    Observe(usize, Observation),
    /// Moves all replicas off these hosts. A drain cannot be undone.
    Drain(BTreeSet<String>),
    /// Carries out a step that was planned in this [epoch](Assignment::epoch).
    Step(u64, Step),
    /// Replaces the cluster of the shard with this number.
    Replace(usize, Replacement),
    /// Rules a prepared cluster out for good, because the shard with this number serves.
    Withdraw(usize, ClusterId),
}

/// A cluster that an operator has prepared for a shard, from a surviving replica or from a backup. It does
/// not run before the shard map has accepted it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    /// The cluster that the operator has found lost. It has just failed to answer a read.
    pub old: ClusterId,
    /// The prepared cluster.
    pub new: ClusterId,
    /// The host with the only replica of `new`.
    pub host: String,
    /// The hosts that `host` has heard since its start. Any other that none of them hears is lost.
    pub running: BTreeSet<String>,
}

/// A decision of [the planner](super::plan).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Assigns the first hosts of each shard, which then bootstrap it.
    Place(Vec<BTreeSet<String>>),
    /// Begins a [`Move`].
    Move {
        /// The number of the shard.
        shard: usize,
        /// The host that is no longer assigned.
        from: Option<String>,
        /// The host that is assigned instead.
        to: String,
    },
    /// Sets the preferred leader of each shard.
    PreferLeaders(Vec<String>),
    /// Forgets a drained host. The caller first removes the host from the cluster of the shard map.
    Release(String),
}

/// Why a [`Command`] has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Refusal {
    /// The number of shards is not between 1 and [`MAX_SHARDS`].
    InvalidCount(usize),
    /// A host is configured with another number of shards than its cluster.
    OtherCount {
        /// The number in the shard map.
        cluster: usize,
        /// The number in the settings of the host.
        host: usize,
    },
    /// No host has this address.
    UnknownHost(String),
    /// A drain would leave only this many hosts.
    TooFewHosts(usize),
    /// The remaining hosts lack the disk space for this shard, beside the others that have to move.
    NoSpace(usize),
    /// This shard still needs its first hosts.
    NotBootstrapped(usize),
    /// The shard with this number has a replica on this host, which is not lost.
    NotLost(usize, String),
    /// The command does not fit the present shard map.
    Outdated,
}

impl State for Assignment {
    /// The cluster of the shard map runs with the version of the sharded application, whichever that is. So
    /// it keeps out a host whose release is too old, and one upgrade of it decides for all shards.
    const VERSION: u8 = u8::MAX;

    type Command = Command;
    type Reply = Result<(), Refusal>;

    fn apply(&mut self, entry: EntryMeta, command: &Command) -> Self::Reply {
        match command {
            Command::Register { host, count, condition } => {
                self.register(host, *count, entry.time)?;
                self.report(host, condition)?;
            }
            Command::Report(host, condition) => self.report(host, condition)?,
            Command::Observe(shard, observation) => self.shard_mut(*shard)?.observe(observation),
            Command::Drain(hosts) => self.drain(hosts)?,
            Command::Step(epoch, step) => self.step(*epoch, step, entry.time)?,
            Command::Replace(shard, replacement) => self.replace(*shard, replacement)?,
            Command::Withdraw(shard, cluster) => self.shard_mut(*shard)?.supersede(*cluster),
        }
        self.revision += 1;
        Ok(())
    }
}

impl Assignment {
    /// The shard map after a restore, which has put the only replica of each shard on one host.
    /// `clusters` are those of the restored shards. The result names none of the old hosts, which may
    /// still run.
    #[must_use]
    pub fn restored(&self, host: &str, clusters: &[ClusterId]) -> Self {
        let mut shards = self.shards.clone();
        for (shard, cluster) in shards.iter_mut().zip(clusters) {
            shard.hosts = [host.into()].into();
            shard.replace(*cluster);
        }

        let row = Host { count: shards.len(), ..Host::default() };
        Self { hosts: [(host.into(), row)].into(), shards, ..Self::default() }
    }

    fn register(&mut self, host: &str, count: usize, now: Timestamp) -> Result<(), Refusal> {
        if !(1..=MAX_SHARDS).contains(&count) {
            return Err(Refusal::InvalidCount(count));
        }

        // Rule shards.count: A host that maps keys to other shards is refused.
        if self.is_placed() {
            self.check_count(count)?;
        }

        self.hosts.entry(host.into()).or_default().count = count;
        self.grown_at = now;
        self.epoch += 1;
        Ok(())
    }

    fn report(&mut self, host: &str, condition: &Condition) -> Result<(), Refusal> {
        let row = self.hosts.get_mut(host).ok_or_else(|| Refusal::UnknownHost(host.into()))?;
        row.condition.clone_from(condition);
        Ok(())
    }

    fn drain(&mut self, drained: &BTreeSet<String>) -> Result<(), Refusal> {
        self.check_drain(drained)?;

        for (address, host) in &mut self.hosts {
            host.is_draining |= drained.contains(address);
        }
        self.epoch += 1;
        Ok(())
    }

    fn check_drain(&self, drained: &BTreeSet<String>) -> Result<(), Refusal> {
        if let Some(unknown) = drained.iter().find(|host| !self.hosts.contains_key(*host)) {
            return Err(Refusal::UnknownHost(unknown.clone()));
        }

        let remaining = Vec::from_iter(self.staying().filter(|host| !drained.contains(*host)));
        // Rule shards.drain.three: A drain leaves three hosts.
        if remaining.len() < REPLICAS {
            return Err(Refusal::TooFewHosts(remaining.len()));
        }

        let needs_drained = |shard: &Shard| shard.cluster.is_none() && !shard.hosts.is_disjoint(drained);
        if let Some(number) = self.shards.iter().position(needs_drained) {
            return Err(Refusal::NotBootstrapped(number));
        }
        self.check_space(&remaining)
    }

    /// Checks that the `remaining` hosts can take all replicas of the others together. The largest shard
    /// comes first, and goes to the emptiest disks.
    fn check_space(&self, remaining: &[&str]) -> Result<(), Refusal> {
        let mut disks = Vec::from_iter(remaining.iter().map(|host| (*host, self.free_bytes(host))));
        let mut moved = Vec::from_iter(self.shards.iter().enumerate());
        moved.retain(|(_, shard)| shard.hosts.iter().any(|host| !remaining.contains(&&**host)));
        moved.sort_by_key(|(number, _)| Reverse(self.needed_bytes(*number)));

        for (number, shard) in moved {
            let kept = remaining.iter().filter(|host| shard.needs(host)).count();
            let needed_bytes = self.needed_bytes(number);
            disks.sort_by_key(|(_, free_bytes)| Reverse(*free_bytes));

            let targets = disks.iter_mut().filter(|(host, _)| !shard.needs(host));
            for (_, free_bytes) in targets.take(REPLICAS.saturating_sub(kept)) {
                *free_bytes = free_bytes.checked_sub(needed_bytes).ok_or(Refusal::NoSpace(number))?;
            }
        }
        Ok(())
    }

    fn step(&mut self, epoch: u64, step: &Step, now: Timestamp) -> Result<(), Refusal> {
        // A late placement would bootstrap the shards again, and a late move could leave two hosts.
        // Rule shards.step.epoch: A step applies only to the shard map for which it was planned.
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
            Step::Release(host) => {
                self.hosts.remove(host);
            }
        }
        self.epoch += 1;
        Ok(())
    }

    fn replace(&mut self, number: usize, replacement: &Replacement) -> Result<(), Refusal> {
        let Replacement { old, new, host, running } = replacement;
        let shard = self.shards.get(number).ok_or(Refusal::Outdated)?;
        // An operator may have prepared a recovery on several hosts, or long ago.
        // Rule shards.replace.once: A prepared cluster replaces only the one for which it was prepared.
        if shard.cluster != Some(*old) || shard.superseded.contains(new) {
            return Err(Refusal::Outdated);
        }

        // A replica that has not reported yet may be reading its log.
        let may_have_data = |other: &&String| match self.hosts.get(*other) {
            Some(row) => match row.condition.replicas.get(&number) {
                Some(report) => !report.is_lost,
                None => shard.voters().contains(other.as_str()),
            },
            None => true,
        };
        // The proposer may be cut off from just the hosts of this shard.
        let witnesses = running.iter().filter_map(|witness| self.hosts.get(witness));
        let heard = running.iter().chain(witnesses.flat_map(|witness| &witness.condition.running));

        // Even a single replica may have commands that the prepared cluster lacks.
        // Rule shards.replace.lost: A shard is not replaced while another host runs with its data.
        if let Some(other) = heard.filter(|other| *other != host).find(may_have_data) {
            return Err(Refusal::NotLost(number, other.clone()));
        }

        self.shard_mut(number)?.replace(*new);
        self.epoch += 1;
        Ok(())
    }

    /// Returns true once the shards have their first hosts. The number of shards is final from then on.
    pub fn is_placed(&self) -> bool {
        !self.shards.is_empty()
    }

    /// Checks the number of shards in the settings of a host.
    ///
    /// # Errors
    /// The cluster has another number. Before the placement, that is the number of most registered hosts,
    /// so a mistake on the first host does not prevail.
    pub fn check_count(&self, host: usize) -> Result<(), Refusal> {
        let counts = self.hosts.values().map(|row| row.count);
        let is_of_most =
            |count: &usize| 2 * counts.clone().filter(|other| other == count).count() > counts.len();
        let agreed = if self.is_placed() { Some(self.shards.len()) } else { counts.clone().find(is_of_most) };

        match agreed {
            Some(cluster) if cluster != host => Err(Refusal::OtherCount { cluster, host }),
            Some(_) | None => Ok(()),
        }
    }

    /// The number of moves that have not ended, including those that have yet to begin.
    pub fn moves_left(&self) -> usize {
        let begun = self.shards.iter().filter(|shard| shard.moving.is_some()).count();
        let missing = self.shares().into_iter().map(|(host, share)| share.saturating_sub(self.load(host)));
        begun + missing.sum::<usize>()
    }

    /// Returns true if a restored shard lacks a replica, and this host could take it.
    pub fn may_get_replica(&self, host: &str) -> bool {
        let could_move_here = |(number, shard): (usize, &Shard)| {
            shard.hosts.len() < REPLICAS
                && !shard.hosts.contains(host)
                && self.free_bytes(host) >= self.needed_bytes(number)
        };
        self.staying().any(|staying| staying == host) && self.shards.iter().enumerate().any(could_move_here)
    }

    /// The number of replicas that each staying host should have. The fullest hosts keep the remainder,
    /// which takes the fewest moves.
    pub(super) fn shares(&self) -> BTreeMap<&str, usize> {
        let mut hosts = Vec::from_iter(self.staying());
        hosts.sort_by_key(|host| Reverse(self.load(host)));

        let count = hosts.len();
        let total = self.shards.len() * REPLICAS.min(count);
        let share = |rank| total / count + usize::from(rank < total % count);
        hosts.into_iter().enumerate().map(|(rank, host)| (host, share(rank))).collect()
    }

    /// The number of shards that are assigned to a host.
    pub fn load(&self, host: &str) -> usize {
        self.shards.iter().filter(|shard| shard.hosts.contains(host)).count()
    }

    /// The hosts that are not draining.
    pub(super) fn staying(&self) -> impl Iterator<Item = &str> + Clone {
        self.hosts.iter().filter(|(_, host)| !host.is_draining).map(|(address, _)| address.as_str())
    }

    pub(super) fn spare_bytes(&self, host: &str) -> u64 {
        self.hosts.get(host).map_or(0, |host| host.condition.spare_bytes)
    }

    /// The spare disk space of a host, without that for the replicas that it is still copying.
    pub(super) fn free_bytes(&self, host: &str) -> u64 {
        let shards = self.shards.iter().enumerate();
        let incoming = shards.filter(|(_, shard)| shard.hosts.contains(host) && !shard.votes(host));
        incoming
            .map(|(number, _)| self.needed_bytes(number))
            .fold(self.spare_bytes(host), u64::saturating_sub)
    }

    /// The disk space for a new replica of a shard: twice that of its smallest complete replica, because the
    /// new one stores a snapshot beside the state.
    pub fn needed_bytes(&self, shard: usize) -> u64 {
        let replicas = self.hosts.values().filter_map(|host| host.condition.replicas.get(&shard));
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
            Self::OtherCount { cluster, host } => write!(
                f,
                "the cluster has {cluster} shards, and this host is set to {host}: start it with \
                 `count({cluster})`"
            ),
            Self::UnknownHost(address) => {
                write!(f, "no host has the address {address}: `quorate status` lists the hosts")
            }
            Self::TooFewHosts(count) => {
                write!(f, "a shard needs {REPLICAS} hosts, and {count} would be left: add hosts first")
            }
            Self::NoSpace(shard) => write!(
                f,
                "the remaining hosts lack the disk space for shard {shard}: free space, or add a host"
            ),
            Self::NotBootstrapped(shard) => {
                write!(f, "shard {shard} is not bootstrapped yet: start all of its hosts first")
            }
            Self::NotLost(shard, host) => write!(
                f,
                "{host} has a replica that may be more recent. To discard it, stop that host, move its \
                 `shard-{shard}` away, and start it. To use it, do that here, and then run `quorate recover \
                 --lost shard-{shard}` there. If that host is gone, restart this one"
            ),
            Self::Outdated => f.write_str("the shard map has changed since this command was planned"),
        }
    }
}

impl core::error::Error for Refusal {}
