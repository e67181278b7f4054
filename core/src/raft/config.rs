//! The configuration of a Raft node, constant while it runs.

use super::width;
use crate::machine::quorum::NodeSet;
use crate::space::List;
use crate::{NodeId, RestoreError, Space, StoreOwner, time};
use core::time::Duration;

/// Proposals leave an eighth of the log free, for the first entries of new leaders.
pub(super) const RESERVE_DIVISOR: usize = 8;

/// The propagation of a new commit index to followers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitPropagation {
    /// The leader sends the commit index at once, in a separate message. Followers apply entries as early as
    /// possible. The compact profile refuses this setting.
    Immediate,
    /// The leader sends the commit index at once to a follower that waits for the entry. Other followers
    /// receive it with the next entries, or after 1 to 5 ms. Saves two messages per entry in a busy
    /// cluster of three.
    OnDemand,
    /// The commit index travels only with the next entries or heartbeat. Even an idle cluster sends no extra
    /// messages for it.
    Piggybacked,
}

/// Identity, peers, timeouts and limits of a node.
///
/// ```
/// use quorate::{NodeId, raft::Config, fixed_space};
/// use core::time::Duration;
///
/// type Space = fixed_space! { nodes: 3, log_entries: 64 };
///
/// let nodes = [1, 2, 3].map(NodeId::new);
/// let config = Config::<Space>::new(nodes[0], &nodes);
/// assert_eq!(config.election_timeout, Duration::from_millis(300));
/// assert!(config.validate().is_ok());
/// ```
#[derive(Clone, Debug)]
pub struct Config<S: Space> {
    /// ID of this node.
    pub id: NodeId,
    /// IDs of the initial voters of the cluster, including this node. All initial voters list the same
    /// nodes, in any order. A restart with another list is refused, until a snapshot has the members.
    pub voters: S::NodeIds,
    /// This node joins a running cluster, and `voters` is empty. It waits until a leader adds it.
    pub joins: bool,
    /// The shortest election timeout. The [actual timeout](super::Raft::election_timeout) grows with round
    /// trips and syncs. A follower that does not hear from a leader starts an election after a random time
    /// between one and two timeouts.
    pub election_timeout: Duration,
    /// The longest election timeout. If it does not exceed `election_timeout`, the timeout is always
    /// `election_timeout`.
    pub max_election_timeout: Duration,
    /// Interval of the leader's heartbeats. Choose at most a fifth of `election_timeout`, so that a few lost
    /// heartbeats cause no election.
    pub heartbeat_interval: Duration,
    /// Maximum size of the entries in a message, and of a single command.
    pub append_bytes: usize,
    /// Maximum size of the entries in flight to a peer.
    pub inflight_bytes: u64,
    /// Maximum size of the entries in a record.
    pub record_bytes: usize,
    /// Maximum size of the log in memory. A checkpoint writes all of it in a single record.
    pub window_bytes: u64,
    /// Number of compacted entries that stay in memory, so that a follower which is slightly behind needs no
    /// snapshot. They take at most a quarter of `window_bytes` in addition, and are dropped when new entries
    /// need their slots. The default is 0.
    pub trailing_entries: u32,
    /// The propagation of a new commit index to followers. The default is `OnDemand`.
    pub commit_propagation: CommitPropagation,
    /// Pre-vote: a node asks if it could win an election before it raises its term (thesis 9.6).
    pub pre_vote: bool,
    /// A leader steps down unless a quorum answers it and stores its entries (thesis 6.2). Followers with a
    /// live leader ignore vote requests (thesis 4.2.3).
    pub check_quorum: bool,
    /// This node [notices its removal](crate::Raft::is_removed), and tells former members of theirs. The
    /// default is true. A `Cluster` with managed members turns it off, and decides itself when a node has
    /// left.
    pub detects_removal: bool,
    /// Saves the commit index in an extra record when the log becomes idle. The node can then [detect
    /// divergence](crate::Raft::has_diverged) in its last entries too. An idle leader with a silent voter
    /// also writes one record per election timeout, to detect a hung disk.
    ///
    /// The default is true on the heap. It is false on `Fixed`, where the records would wear out flash. The
    /// compact profile refuses true.
    pub saves_idle_commit: bool,
    /// Lets a leader confirm reads by a lease, without a message (thesis 6.4.1). The clock of this node must
    /// not drift from real time by more than this percentage, plus
    /// [`MAX_CLOCK_ERROR`](super::MAX_CLOCK_ERROR) in any interval. **Otherwise reads can be stale.**
    ///
    /// A leader has a lease only if a quorum has this setting. To turn the setting off or to shorten
    /// `election_timeout`, keep the node stopped for at least its former election timeout. The default is
    /// `None`. `Fixed` refuses any other value.
    pub lease_drift_percent: Option<u8>,
}

impl<S: Space> Config<S> {
    /// Default settings, for round trips and syncs of up to about a second.
    #[cfg_attr(target_pointer_width = "32", inline(always))]
    pub fn new(id: NodeId, voters: &[NodeId]) -> Self {
        Self {
            id,
            // Too many voters give an empty list, which `validate` rejects. A truncated list would let two
            // nodes disagree on what a majority is.
            voters: S::NodeIds::from_items(voters.iter().copied().filter(|_| voters.len() <= S::PEERS)),
            joins: false,
            election_timeout: Duration::from_millis(300),
            max_election_timeout: Duration::from_secs(5),
            heartbeat_interval: Duration::from_millis(60),
            append_bytes: 64 << 10,
            inflight_bytes: 1 << 20,
            record_bytes: 1 << 20,
            window_bytes: 32 << 20,
            trailing_entries: 0,
            commit_propagation: CommitPropagation::OnDemand,
            pre_vote: true,
            check_quorum: true,
            detects_removal: true,
            saves_idle_commit: S::IS_ON_HEAP,
            lease_drift_percent: None,
        }
    }

    /// Default settings for a new node that joins a running cluster. `id` is greater than the ID of any
    /// earlier member.
    pub fn joining(id: NodeId) -> Self {
        Self { joins: true, ..Self::new(id, &[]) }
    }

    /// The settings that the store records.
    pub fn owner(&self) -> StoreOwner {
        StoreOwner::new(self.id, &self.voters)
    }

    /// Checks the settings.
    ///
    /// # Errors
    /// The first invalid setting.
    pub fn validate(&self) -> Result<(), RestoreError> {
        let voters: &[NodeId] = &self.voters;
        let is_duplicate =
            |position: usize, id: &NodeId| voters.iter().skip(position + 1).any(|later| later == id);
        let has_commit_notices =
            self.commit_propagation == CommitPropagation::Immediate || self.saves_idle_commit;

        // Separate calls let the compiler omit the checks that `S` decides, with their texts.
        reject(self.joins && !S::MEMBERSHIP_CHANGES, "`joins` needs `membership_changes`")?;
        reject(self.lease_drift_percent.is_some() && !S::IS_ON_HEAP, "a lease needs the space `Heap`")?;
        reject(has_commit_notices && !S::COMMIT_NOTICES, "commit notices need the profile `Standard`")?;

        reject(
            if self.joins { !voters.is_empty() } else { !voters.contains(&self.id) },
            "`voters` does not contain `id`, or has more nodes than `Space::PEERS`",
        )?;
        reject(
            voters.iter().enumerate().any(|(position, id)| is_duplicate(position, id)),
            "`voters` contains a node twice",
        )?;
        reject(S::PEERS > NodeSet::MAX_NODES, "`Space::PEERS` exceeds the bits of a machine word")?;
        let fits = |id: &NodeId| width::fits::<S>(id.get());
        reject(!fits(&self.id) || !voters.iter().all(fits), "an ID exceeds `NUMBER_BITS`")?;

        reject(S::WINDOW < 4, "`Space::WINDOW` is less than 4")?;
        reject(S::CHUNK == 0, "`Space::CHUNK` is 0")?;
        reject(self.heartbeat_interval.is_zero(), "`heartbeat_interval` is 0")?;
        reject(
            time::duration_to_micros(self.election_timeout) / 2 < self.heartbeat_interval_micros(),
            "`election_timeout` is less than two heartbeat intervals",
        )?;
        reject(self.append_bytes as u64 > self.window_bytes, "`append_bytes` exceeds `window_bytes`")?;
        reject(self.append_bytes > self.record_bytes, "`append_bytes` exceeds `record_bytes`")
    }

    /// Maximum number and total size of the entries in the log when a command is proposed.
    pub(crate) const fn proposal_limits(&self) -> (usize, u64) {
        (
            // Rule raft.log.reserve: Proposals leave space in the log for the first entries of new leaders.
            S::WINDOW - S::WINDOW.div_ceil(RESERVE_DIVISOR),
            self.window_bytes - self.window_bytes.div_ceil(RESERVE_DIVISOR as u64),
        )
    }

    pub(super) const fn heartbeat_interval_micros(&self) -> u64 {
        time::duration_to_micros(self.heartbeat_interval)
    }
}

#[inline(always)]
const fn reject(is_invalid: bool, why: &'static str) -> Result<(), RestoreError> {
    if is_invalid { Err(RestoreError::InvalidSettings(why)) } else { Ok(()) }
}
