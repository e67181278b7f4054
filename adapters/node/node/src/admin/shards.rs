//! The shards of each host and the progress of moves, for people.

use std::collections::BTreeMap;
use std::fmt;

use quorate::ClusterId;
use quorate::placement::shards::Phase;
use serde::{Deserialize, Serialize};

use super::{Health, Verdict};

/// All hosts and shards, as one host sees them. It displays as tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ShardsStatus {
    /// False while this host lacks a majority of the hosts. Shards may then still serve, but nothing
    /// moves, and the other values may be old.
    pub is_current: bool,
    /// All shards have their three voters, the hosts have their shares, and none is draining.
    pub is_balanced: bool,
    /// Sorted by address.
    pub hosts: Vec<HostStatus>,
    /// In the order of their numbers.
    pub shards: Vec<ShardStatus>,
    /// The moves that have begun and not ended.
    pub moves: Vec<MoveStatus>,
    /// The number of moves that have not ended, including those that have yet to begin.
    pub moves_left: usize,
    /// The number of moves that have begun since the bootstrap or the last restore.
    pub move_count: u64,
    /// Problems that an operator has to resolve.
    pub problems: Vec<String>,
}

/// A host in a [`ShardsStatus`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostStatus {
    /// The address with which the host was started.
    pub address: String,
    /// The reporting host has heard from it within two seconds.
    pub is_live: bool,
    /// The host gives up its replicas.
    pub is_draining: bool,
    /// The shards that are assigned to the host, or still have a member there.
    pub shards: Vec<usize>,
}

/// A shard in a [`ShardsStatus`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ShardStatus {
    /// `None` until the shard is bootstrapped.
    pub cluster: Option<ClusterId>,
    /// The host that leads the shard, if one does and can commit.
    pub leader: Option<String>,
    /// The voters on live hosts, by host. Each is the address at which operators reach the shard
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
    /// The host that gets the replica.
    pub to: String,
    /// The current phase of the move.
    pub phase: Phase,
    /// Bytes that the target has received since it started, rounded down to whole MiB and by up to an eighth.
    pub copied_bytes: u64,
    /// The time since the move began.
    pub seconds: u64,
}

impl ShardsStatus {
    /// Judges all shards together. They are unavailable while any shard has no leader.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        let leaderless = self.shards.iter().enumerate().filter(|(_, shard)| shard.leader.is_none());
        let leaderless = Vec::from_iter(leaderless.map(|(number, _)| number.to_string())).join(", ");

        let mut verdict = Verdict::default();
        if self.shards.is_empty() {
            verdict.fail("this host knows no shards yet");
        } else if !leaderless.is_empty() {
            verdict.fail(format!(
                "no leader in shard {leaderless}: a shard needs two of its hosts; if their data are lost \
                 for good, see `quorate recover --help`"
            ));
        }

        for problem in &self.problems {
            verdict.add(Health::Degraded, problem);
        }
        if !self.is_current {
            verdict.add(Health::Degraded, "no quorum of hosts has confirmed this status");
        }
        verdict
    }

    /// The tables of the hosts and of the moves. They fit 80 columns with any IPv4 addresses.
    #[must_use]
    pub fn tables(&self) -> String {
        const SHARDS_PER_LINE: usize = 12;
        let row = |host: &str, state: &str, shards: &str| format!("{host:<21}  {state:<8}  {shards}");

        let mut lines = vec![row("host", "state", "shards (* leads, + arrives, - leaves)")];
        for host in &self.hosts {
            let shards = Vec::from_iter(host.shards.iter().map(|shard| self.marked(*shard, &host.address)));
            let mut parts = shards.chunks(SHARDS_PER_LINE).map(|part| part.join(" "));
            lines.push(row(&host.address, host.state(), &parts.next().unwrap_or_else(|| "none".into())));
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

    fn marked(&self, shard: usize, host: &str) -> String {
        let leader = self.shards.get(shard).and_then(|shard| shard.leader.as_deref());
        let mark = match self.moves.iter().find(|moving| moving.shard == shard) {
            Some(moving) if moving.to == host => "+",
            Some(moving) if moving.from.as_deref() == Some(host) => "-",
            _ if leader == Some(host) => "*",
            _ => "",
        };
        format!("{shard}{mark}")
    }
}

impl HostStatus {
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
