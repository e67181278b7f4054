//! Creation and restart of a node. Any sequence of records gives a valid node or an error, never a panic.

use super::compaction::Recipients;
use super::divergence::StoredCommit;
use super::election::ElectionTimer;
use super::log::Log;
use super::older::IfOnDisk;
use super::read::Reads;
use super::record::Record;
use super::retention::Retention;
use super::role::{Follower, RoleState, Standing};
use super::snapshot::IncomingSnapshot;
use super::timing::Timing;
use super::{Config, Counters, Entry, Member, MemberRole, Raft, SnapshotState, UnsavedRecords, width};
use crate::codec::Malformed;
use crate::machine::durable::Ledger;
use crate::machine::quorum::{NodeSet, Quorum};
use crate::rng::mix;
use crate::space::List;
use crate::{
    Batch, Command, Index, Instant, NodeId, Position, RestoreError, Rng, SnapshotId, Space, StoreOwner, Term,
};

impl<C: Command, S: Space, A: SnapshotState> Raft<C, S, A> {
    /// Creates a node without stored state.
    ///
    /// # Errors
    /// The configuration is invalid.
    pub fn new(config: Config<S>, seed: u64, now: Instant) -> Result<Self, RestoreError> {
        Self::restore(config, seed, now, core::iter::empty(), &[])
    }

    /// Restores a node from its records, in order, and its snapshots, each with the number of stored bytes.
    ///
    /// `seed` must differ between restarts. Otherwise the receipt of an earlier run could confirm a write of
    /// this one.
    ///
    /// # Errors
    /// The configuration is invalid, or the records contradict each other.
    pub fn restore<'r>(
        config: Config<S>,
        seed: u64,
        now: Instant,
        records: impl IntoIterator<Item = Record<'r, C>>,
        snapshots: &[(SnapshotId, u64)],
    ) -> Result<Self, RestoreError> {
        config.validate()?;

        let log_bytes = 0; // The log stays in memory.
        let mut raft = Self::unrestored(config, log_bytes, now);
        let mut record_count = 0;
        for record in records {
            raft.replay(record)?;
            record_count += 1;
        }

        raft.start_incarnation(seed, record_count, snapshots)?;
        Ok(raft)
    }

    /// Creates a node that still lacks its stored state. Its log is on the disk unless `log_bytes` is 0.
    #[cfg_attr(target_pointer_width = "32", inline(never))] // The node is then built in place.
    pub(crate) fn unrestored(config: Config<S>, log_bytes: u64, now: Instant) -> Self {
        let voter = |&id: &NodeId| Member { id, role: MemberRole::Voter };
        let mut members = S::PeerList::from_items(config.voters.iter().map(voter));
        let voter_count = members.len();
        let me = members.iter().position(|member| member.id == config.id).unwrap_or(voter_count);
        if me == voter_count {
            // This node is joining. If the list is full, `Config::validate` rejects the settings.
            let _ = members.push(Member { id: config.id, role: MemberRole::Stranger });
        }

        let log = Log::new(Position::ORIGIN, log_bytes);
        let ledger = Ledger::new(0);
        Self {
            me,
            quorum: Quorum::new(NodeSet::first(voter_count)),
            replicas: NodeSet::first(voter_count),
            last_change: Index::default(),
            rng: Rng::new(0),
            now,
            term: Term::default(),
            vote: None,
            hard_state_epoch: ledger.epoch(),
            checkpoint_epoch: ledger.epoch(),
            unsaved: UnsavedRecords::default(),
            log,
            snapshot: None,
            stored_commit: StoredCommit::default(),
            incoming: None,
            commit_index: Index::default(),
            last_applied: Index::default(),
            state: RoleState::Follower(Follower::new(None)),
            election_timer: ElectionTimer { started_at: now, postponed_at: now, timeout_micros: 0 },
            stalls: super::Stalls::default(),
            timing: Timing::default(),
            has_yielded: false,
            blocks_candidate: false,
            standing: Standing::Active,
            recipients: Recipients::Members,
            resigned_until: Instant::default(),
            promised_until: Default::default(),
            leader_commit: Default::default(),
            heartbeat_at: now,
            reads: Reads::new(0),
            pending_load: None,
            retention: IfOnDisk::new(|| (log_bytes > 0).then(|| Retention::new(now))),
            outgoing: None,
            unwritten_snapshot: None,
            loaded_state: None,
            pending_replies: S::PeerList::from_items(members.iter().map(|_| None)),
            base_members: S::PeerList::from_items(
                // With fixed members, the list stays empty.
                config.voters.iter().filter(|_| S::MEMBERSHIP_CHANGES).map(voter),
            ),
            members,
            peers_due: NodeSet::EMPTY,
            peers_gated: NodeSet::EMPTY,
            next_peer: 0,
            status_due: true,
            counters: Counters::default(),
            ledger,
            config,
        }
    }

    /// Applies the next stored record to the term, the vote and the log, during a restart.
    pub(crate) fn replay(&mut self, record: Record<'_, C>) -> Result<(), RestoreError> {
        match record {
            Record::HardState { owner, term, vote } => self.replay_hard_state(owner, term, vote),
            Record::Append { after, commit, entries } => {
                self.stored_commit.restored = self.stored_commit.restored.max(commit);
                self.stored_commit.saved = commit;
                self.replay_entries(after, entries)
            }
            Record::Checkpoint { owner, term, vote, snapshot, entries } => {
                self.log.reset(snapshot.map_or(Position::ORIGIN, |snapshot| snapshot.last_included));
                self.snapshot = snapshot;
                self.replay_hard_state(owner, term, vote)?;
                self.stored_commit.saved = Index::default();
                self.replay_entries(self.log.base().index, entries)
            }
            Record::PartialCheckpoint { owner, term, vote, snapshot, spans, entries, .. }
                if self.is_log_on_disk() =>
            {
                self.log.reset_to_spans(spans)?;
                self.snapshot = snapshot.first();
                self.replay_hard_state(owner, term, vote)?;
                self.stored_commit.saved = Index::default();
                if !self.log.contains(self.compacted()) {
                    return Err(Malformed::Content.into());
                }
                self.replay_entries(self.log.base().index, entries)
            }
            Record::PartialCheckpoint { .. } if S::IS_ON_HEAP => {
                Err(RestoreError::InvalidSettings("the log is on the disk, and `log_bytes` is 0"))
            }
            // Snapshots are stored beside the log. On a chip, a partial checkpoint already fails to decode.
            Record::SnapshotChunk { .. } | Record::PartialCheckpoint { .. } => Ok(()),
        }
    }

    #[cfg_attr(target_pointer_width = "32", inline(always))]
    fn replay_hard_state(
        &mut self,
        owner: StoreOwner,
        term: Term,
        vote: Option<NodeId>,
    ) -> Result<(), RestoreError> {
        // The members in a snapshot take the place of the first voters.
        let own = self.config.owner();
        let has_stored_members = S::MEMBERSHIP_CHANGES && self.snapshot.is_some();
        owner.check(if has_stored_members { own.with_list_of(owner) } else { own })?;

        // Rule raft.restore.term: The terms in a node's records never decrease.
        if term < self.term {
            return Err(RestoreError::TermDecreased { from: self.term, to: term });
        }

        self.term = term;
        self.vote = vote;
        // Rule raft.removed.restored: A removed node stays removed after a restart.
        if owner.is_removed() {
            self.standing = Standing::Removed;
        }
        Ok(())
    }

    /// Replaces the entries after `after` with those of a stored record, and marks them as durable.
    fn replay_entries(&mut self, after: Index, entries: Batch<'_, Entry<C>>) -> Result<(), RestoreError> {
        let base = self.log.base().index;
        let last = self.log.last().index;
        // The entries after a gap would be replayed at the wrong indexes.
        // Rule raft.restore.gap: A gap between the entries of two records is an error.
        let leaves_gap = after > last;
        if leaves_gap || after < base {
            return Err(RestoreError::LogGap { last_before: last, first_after: after.next() });
        }

        self.log.truncate(after);
        let result = entries.try_for_each_owned(|entry| {
            let previous_term = self.log.last().term;
            if entry.term < previous_term {
                return Err(RestoreError::TermDecreased { from: previous_term, to: entry.term });
            }
            self.log
                .push(entry, self.ledger.epoch())
                .ok_or(RestoreError::LogTooLong { window_entries: S::WINDOW })?;
            Ok(())
        });

        // Replayed entries are durable.
        self.log.set_saved(self.log.last().index);
        self.log.advance_durable(&self.ledger);
        result
    }

    /// Starts a new run of the machine, after all records were replayed.
    pub(crate) fn start_incarnation(
        &mut self,
        seed: u64,
        record_count: u64,
        snapshots: &[(SnapshotId, u64)],
    ) -> Result<(), RestoreError> {
        // The incarnation hashes more than the seed, so that it differs between runs even if the seed
        // repeats. For example, a run that wrote anything leaves more records.
        let identity =
            [self.config.id.get(), record_count, self.log.last().index.get(), self.now.as_micros()];
        // Without the rotation, a seed and a node ID that are equal could cancel each other out.
        let incarnation = identity
            .into_iter()
            .fold(mix(!seed), |hash, number| mix(hash.rotate_left(21).wrapping_add(number)));
        self.ledger = Ledger::new(incarnation);
        self.reads = Reads::new(incarnation);
        self.rng = Rng::new(mix(seed) ^ self.config.id.get());

        // An entry may have a later term than the last hard state record, because a crash may have lost the
        // record of that term.
        let log_term = self.log.last().term;
        if self.term < log_term {
            self.term = log_term;
            self.vote = None;
        }

        self.stored_commit.restored = self.known_commit();
        let compacted = self.compacted().index;
        self.commit_index = compacted;
        self.last_applied = compacted;

        self.reset_election_timer();
        // Promises are not stored. A node that voted right after a quick restart could elect a new leader
        // during the lease of the old one.
        // Rule raft.lease.restart: A node that restarts keeps any promise that it may have made.
        if self.term > Term::default() {
            self.start_promise();
        }

        self.restore_snapshots(snapshots)?;
        // Rule raft.width.restore: A node does not start from records whose numbers exceed its width.
        if !width::fits::<S>(self.term.get()) || !self.has_indexes(0) {
            return Err(RestoreError::InvalidSettings("the log exceeds `NUMBER_BITS`"));
        }
        // Rule raft.restore.evicted: Entries that were evicted from memory are committed.
        if self.is_log_on_disk() {
            self.commit_index = self.commit_index.max(self.log.base().index);
        }
        if S::MEMBERSHIP_CHANGES {
            self.refresh_members()?;
        }

        self.assert_invariants();
        Ok(())
    }

    /// Checks that the snapshot before the log is complete. A later snapshot is installed if it is complete;
    /// otherwise its transfer resumes.
    fn restore_snapshots(&mut self, snapshots: &[(SnapshotId, u64)]) -> Result<(), RestoreError> {
        if let Some(base_snapshot) = self.snapshot {
            // Rule raft.restore.snapshot: A log that begins after a snapshot cannot be restored without it.
            if !snapshots.contains(&(base_snapshot, base_snapshot.size_bytes)) {
                return Err(RestoreError::SnapshotMissing(base_snapshot));
            }
            self.request_snapshot_load(base_snapshot);
        }

        // A snapshot with a later term than the node's is ignored. Snapshots are stored beside the log, so
        // one may survive a crash that lost the record of its term.
        let candidates = snapshots.iter().filter(|(snapshot, _)| {
            let last_included = snapshot.last_included;
            last_included.term <= self.term && last_included.index > self.commit_index
        });
        // A complete snapshot is preferred even to a part of a later one, because this node may have
        // acknowledged the complete one.
        let preference = |(snapshot, stored_len): &(SnapshotId, u64)| {
            (*stored_len == snapshot.size_bytes, snapshot.last_included.index, *stored_len)
        };
        let preferred =
            candidates.reduce(|best, next| if preference(next) < preference(best) { best } else { next });
        let Some(&(snapshot, stored_bytes)) = preferred else { return Ok(()) };

        if stored_bytes == snapshot.size_bytes {
            self.install_snapshot(snapshot);
        } else {
            let stored_bytes = stored_bytes.min(snapshot.size_bytes);
            self.incoming = Some(IncomingSnapshot::new(snapshot, stored_bytes, &self.ledger));
        }
        Ok(())
    }
}
