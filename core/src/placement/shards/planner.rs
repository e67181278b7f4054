//! Chooses the next change of a shard map.

use super::{Assignment, Host, Phase, REPLICAS, Shard, Step, leaders};
use crate::{NodeId, Timestamp};
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

/// The most moves that copy data at a time: in all, and to one host.
const MAX_MOVES: usize = 4;
const MAX_INCOMING: usize = 2;
/// No move begins for this long after a host has registered. Hosts are often added together, and the
/// first one would get replicas only to pass them on.
const GROWTH_DELAY: Duration = Duration::from_secs(5);
/// After these times, a move counts as stuck. It continues, and other moves begin beside it.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const COPY_TIMEOUT: Duration = Duration::from_secs(600);
/// A drain stops waiting for a host that is silent for this long.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// The cluster of the shard map, as the planning host sees it.
#[derive(Clone, Debug, Default)]
pub struct Roster {
    /// The hosts that vote, each with the time for which it has been silent, if it is.
    pub voters: BTreeMap<String, Option<Duration>>,
    /// The greatest ID of a present or former member. A restarted host may not know the latest ones yet.
    pub last_id: NodeId,
}

/// Returns the next step, or `None` if there is nothing to do now.
///
/// `now` is the cluster time of the shard map. The steps, from the most urgent on:
///
/// 1. Place the shards, once the first hosts have registered.
/// 2. Move replicas off draining hosts, and give each shard its three replicas after a restore.
/// 3. Release a drained host.
/// 4. Move replicas from the fullest hosts to the emptiest, unless a host is silent.
/// 5. Spread the preferred leaders, unless a host is silent.
pub fn plan(assignment: &Assignment, roster: &Roster, now: Timestamp) -> Option<Step> {
    let planner = Planner { assignment, roster, now };
    if !assignment.is_placed() {
        return planner.place();
    }

    let needed = planner.replace_replica().or_else(|| planner.release());
    // The silent host may be restarting, and a move would load the shards that have lost their redundancy.
    // Balancing pauses while a host is silent.
    let is_paused = assignment.staying().any(|host| planner.is_silent(host));
    if needed.is_some() || is_paused {
        return needed;
    }
    planner.balance_replicas().or_else(|| planner.balance_leaders())
}

struct Planner<'p> {
    assignment: &'p Assignment,
    roster: &'p Roster,
    now: Timestamp,
}

impl<'p> Planner<'p> {
    /// Deals the replicas to the hosts in turn.
    fn place(&self) -> Option<Step> {
        let hosts = &self.assignment.hosts;
        let mut counts = hosts.values().filter(|host| !host.is_draining).map(|host| host.count);
        let count = counts.next()?;
        let do_all_agree = counts.all(|other| other == count);
        let have_all_registered = self.roster.voters.keys().all(|voter| hosts.contains_key(voter));
        if !have_all_registered || !do_all_agree || self.assignment.staying().count() < REPLICAS {
            return None;
        }

        let mut turns = self.assignment.staying().map(String::from).cycle();
        Some(Step::Place((0..count).map(|_| turns.by_ref().take(REPLICAS).collect()).collect()))
    }

    /// A move that a shard needs, whatever the balance is.
    fn replace_replica(&self) -> Option<Step> {
        self.shards().find_map(|(number, shard)| {
            let source = self.unfit_host(shard);
            let lacks_replica = shard.hosts.len() < REPLICAS && shard.do_all_vote();
            if source.is_none() && !lacks_replica {
                return None;
            }

            let target = self.best_target(number, shard)?;
            Some(Step::Move { shard: number, from: source.cloned(), to: target.into() })
        })
    }

    /// An assigned host that has to be replaced, and can be now. A silent one comes first, because the
    /// shard already lacks its vote.
    fn unfit_host(&self, shard: &'p Shard) -> Option<&'p String> {
        let is_unfit = |host: &&String| {
            let is_draining = self.is_draining(host);
            if shard.votes(host) {
                return is_draining && shard.is_settled();
            }

            // A move is never cancelled. A second move takes the place of its target.
            is_draining || self.failed_target(shard) == Some(*host)
        };
        shard.hosts.iter().filter(is_unfit).max_by_key(|host| self.is_silent(host))
    }

    /// The target of a shard's move if its disk is full, or if it holds up a drain. The drained host may
    /// be dead, and the shard one failure away from stopping.
    fn failed_target(&self, shard: &'p Shard) -> Option<&'p String> {
        let moving = shard.moving.as_ref()?;
        let is_late = shard.phase() == Some(Phase::Starting) && self.now.since(moving.since) >= START_TIMEOUT;
        let is_stuck = is_late || self.silence(&moving.to) >= Some(SILENCE_TIMEOUT);
        let holds_up_drain = is_stuck && shard.all_hosts().iter().any(|host| self.is_draining(host));

        (holds_up_drain || self.assignment.spare_bytes(&moving.to) == 0).then_some(&moving.to)
    }

    /// A host that still votes in the shard, or else one of the emptiest that can take it. If these are
    /// busy, the shard waits: a fuller host would have to pass a replica on.
    fn best_target(&self, number: usize, shard: &Shard) -> Option<&'p str> {
        let others = self.assignment.staying().filter(|host| !shard.hosts.contains(*host));
        if let Some(voter) = others.clone().find(|host| shard.votes(host)) {
            return Some(voter);
        }

        let mut candidates = others.filter(|host| self.can_take(host, number));
        let least_load = candidates.clone().map(|host| self.assignment.load(host)).min()?;
        candidates.find(|host| self.assignment.load(host) == least_load && self.has_turn(host))
    }

    /// Silent hosts come first. Releasing a running one before them could cost the majority.
    fn release(&self) -> Option<Step> {
        let released = self.assignment.hosts.iter().filter(|(address, host)| self.is_drained(address, host));
        let (address, _) = released.max_by_key(|(address, _)| self.silence(address))?;
        Some(Step::Release(address.clone()))
    }

    fn is_drained(&self, address: &str, host: &Host) -> bool {
        // A host that is forgotten while it is a member would register again.
        // Rule shards.release.known: A roster that has not reached the ID of a host shows no removal.
        let is_in_roster = host.condition.id <= self.roster.last_id;
        // After a recovery, the source of a move may have no member.
        let is_source =
            |shard: &Shard| shard.moving.iter().any(|moving| moving.from.as_deref() == Some(address));
        let has_shard =
            self.shards().any(|(_, shard)| shard.all_hosts().contains(address) || is_source(shard));
        let is_gone = self.silence(address) >= Some(SILENCE_TIMEOUT);

        host.is_draining && is_in_roster && !has_shard && (host.condition.replicas.is_empty() || is_gone)
    }

    /// A move from a host above its share to a host below its share.
    fn balance_replicas(&self) -> Option<Step> {
        let load = |host: &str| self.assignment.load(host);
        let shares = self.assignment.shares();
        let is_above_share =
            |host: &&String| shares.get(host.as_str()).is_some_and(|share| load(host) > *share);

        let mut moves = Vec::new();
        for (target, _) in shares.iter().filter(|(host, share)| load(host) < **share && self.has_turn(host)) {
            for (number, shard) in self.shards() {
                if shard.is_settled() && !shard.hosts.contains(*target) && self.can_take(target, number) {
                    let sources = shard.hosts.iter().filter(is_above_share);
                    moves.extend(sources.map(|source| (number, source, *target)));
                }
            }
        }

        let (shard, source, target) =
            moves.into_iter().min_by_key(|(_, source, target)| (load(target), Reverse(load(source))))?;
        Some(Step::Move { shard, from: Some(source.clone()), to: target.into() })
    }

    fn balance_leaders(&self) -> Option<Step> {
        if self.active_targets().next().is_some() {
            return None;
        }

        let leaders = leaders::spread(&self.assignment.shards)?;
        let present = self.shards().map(|(_, shard)| shard.preferred_leader.as_deref());
        let is_unchanged = present.eq(leaders.iter().copied().map(Some));
        (!is_unchanged).then(|| Step::PreferLeaders(leaders.into_iter().map(String::from).collect()))
    }

    /// Returns true if a host runs, and has the space for a shard beside those that it is still copying.
    fn can_take(&self, host: &str, number: usize) -> bool {
        // No replica moves to a disk that it would fill.
        let has_space = self.assignment.free_bytes(host) >= self.assignment.needed_bytes(number);
        has_space && !self.is_silent(host)
    }

    /// Returns true if a further move to a host may begin now.
    fn has_turn(&self, target: &str) -> bool {
        self.now.since(self.assignment.grown_at) >= GROWTH_DELAY
            && self.active_targets().count() < MAX_MOVES
            && self.active_targets().filter(|active| *active == target).count() < MAX_INCOMING
    }

    /// The target of each move that copies data, or is about to.
    fn active_targets(&self) -> impl Iterator<Item = &'p str> {
        self.shards().filter_map(|(_, shard)| {
            let moving = shard.moving.as_ref()?;
            let timeout = match shard.phase()? {
                Phase::Starting => START_TIMEOUT,
                Phase::Copying => COPY_TIMEOUT,
                Phase::Removing => return None,
            };
            // A stuck move blocks no other.
            let is_stuck = self.is_silent(&moving.to) || self.now.since(moving.since) >= timeout;
            (!is_stuck).then_some(moving.to.as_str())
        })
    }

    fn shards(&self) -> impl Iterator<Item = (usize, &'p Shard)> + use<'p> {
        self.assignment.shards.iter().enumerate()
    }

    fn is_draining(&self, host: &str) -> bool {
        self.assignment.staying().all(|staying| staying != host)
    }

    fn is_silent(&self, host: &str) -> bool {
        self.silence(host).is_some()
    }

    fn silence(&self, host: &str) -> Option<Duration> {
        self.roster.voters.get(host).copied().unwrap_or(Some(Duration::MAX))
    }
}
