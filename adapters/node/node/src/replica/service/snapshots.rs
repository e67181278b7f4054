//! Copies of the state, for snapshots and for backups.
//!
//! The snapshot of a state in memory is held back until a comparison of digests shows that a quorum has the
//! same state. A wrong snapshot would do lasting harm: it replaces the commands that a corrected program
//! would have to replay, and peers copy it. The snapshot proceeds without a confirmation after a timeout,
//! because peers may run another release. The snapshot does not wait if no majority runs, or if the log or
//! the disk is full.

use std::io;
use std::time::Duration;

use quorate::cluster::Cluster;
use quorate::{Index, Instant, Position, Snapshot};

use super::StateService;
use crate::error::Error;
use crate::node::{Order, Reply, StopReason};
use crate::replica::applier::worker::{Backup, Frozen, Purpose, Task, Turn};
use crate::replica::types::cluster::{lacks_majority, needs_space};
use crate::replica::types::log::CommandLog;
use crate::storage::Body;

/// The longest time for which a snapshot waits for its confirmation, apart from the time for hashing. It
/// exceeds the time that a cluster takes to report a dispute.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between the comparisons for a waiting snapshot. One comparison may not be enough, because a
/// node that has just hashed its state pauses hashing for a while.
const COMPARISON_INTERVAL: Duration = Duration::from_millis(500);

pub(super) type BackupReply = Reply<Result<Frozen, Error>>;

#[derive(Default)]
pub(super) struct Snapshots {
    held: Option<HeldSnapshot>,
    /// The callers that have asked for a backup in this step, or whose turn has come.
    pub(super) backups: Vec<(BackupReply, Option<Turn>)>,
}

/// A snapshot that waits for a comparison.
struct HeldSnapshot {
    /// The last command in the snapshot.
    index: Index,
    /// `None` while the application copies its state.
    body: Option<Body>,
    compare_at: Instant,
    expires_at: Instant,
}

impl Snapshots {
    pub(super) const fn is_held(&self) -> bool {
        self.held.is_some()
    }

    /// Postpones the next comparison for the waiting snapshot, because a comparison that may confirm the
    /// snapshot is in progress.
    pub(super) fn on_comparison(&mut self, now: Instant) {
        if let Some(held) = &mut self.held {
            held.compare_at = now.after(COMPARISON_INTERVAL);
        }
    }

    /// Gives the peers as much time for their hashes as this node has needed.
    pub(super) fn on_hashed(&mut self, now: Instant, took: Duration) {
        if let Some(held) = &mut self.held
            && held.body.is_some()
        {
            held.compare_at = held.compare_at.max(now.after(took));
            held.expires_at = held.expires_at.after(took);
        }
    }

    /// Forgets the snapshot until its turn has come.
    pub(super) fn postpone(&mut self) {
        self.held = None;
    }

    /// Drops all work for a machine that has stopped.
    pub(super) fn abandon(&mut self, error: &Error) {
        self.held = None;
        for (reply, _) in self.backups.drain(..) {
            reply.answer(Err(error.clone()));
        }
    }
}

impl StateService {
    /// Queues the copy for a snapshot, which is then held back until a comparison confirms the state. The
    /// snapshot of a state on disk does not wait, because no replay rebuilds such a state.
    pub(super) fn copy_for_snapshot(&mut self, needs_state: bool, turn: Option<Turn>) {
        // A snapshot replaces the log only once a quorum confirms its state.
        if !self.config.state_type.is_durable {
            self.snapshots.held = Some(HeldSnapshot {
                index: self.log.last_command,
                body: None,
                compare_at: self.now,
                expires_at: self.now.after(CONFIRMATION_TIMEOUT),
            });
        }

        self.applier.backlog.add_task(self.now, Task::Copy { needs_state, purpose: Purpose::Snapshot, turn });
    }

    /// Receives the copy of the state for a snapshot. The body is stored if the snapshot waits for a
    /// confirmation. Otherwise the body, or its error, is passed on at once.
    pub(super) fn on_snapshot_body(&mut self, body: io::Result<Body>) {
        match (&mut self.snapshots.held, body) {
            (Some(held), Ok(body)) => {
                held.body = Some(body);
                held.expires_at = self.now.after(CONFIRMATION_TIMEOUT);

                // The leader runs its next check at once, and that check proposes the comparison. Followers
                // copy a cheap state at about the same entry, so the leader's comparison serves them too.
                if self.log.is_leader() {
                    self.health.check_at = self.now;
                }
            }
            (_, body) => {
                self.snapshots.held = None;
                self.orders.push_back(Order::Body(body));
            }
        }
    }

    /// Returns true if a snapshot waits for a confirmation of its state, and another comparison is due for
    /// it.
    pub(super) fn needs_confirmation(&self, machine: &Cluster<CommandLog>) -> bool {
        let Some(held) = &self.snapshots.held else { return false };
        let is_due = held.body.is_some() && self.now >= held.compare_at && !self.is_checking_state();
        is_due && machine.confirmed() < held.index
    }

    /// Passes the waiting snapshot on to be written, once its wait has ended. If the state may be wrong,
    /// fails the snapshot instead, unless the log or the disk urgently needs the space.
    pub(super) fn release_snapshot(&mut self, machine: &Cluster<CommandLog>) {
        let is_hashing = self.is_checking_state() && !self.health.is_hung;
        let Some(held) = &mut self.snapshots.held else { return };
        let needs_space = needs_space(machine);
        let is_confirmed = machine.confirmed() >= held.index;
        let is_hopeless = (self.now >= held.expires_at && !is_hashing) || lacks_majority(machine.status());
        let has_wait_ended =
            is_confirmed || is_hopeless || needs_space || self.applier.difference().is_some();
        if !has_wait_ended {
            return;
        }

        let Some(body) = held.body.take() else { return };
        self.snapshots.held = None;
        let body = match self.applier.difference() {
            Some(difference) if !needs_space => Err(io::Error::other(difference.error())),
            Some(_) | None => Ok(body),
        };
        self.orders.push_back(Order::Body(body));
    }

    /// Starts the requested backups: encodes the head of a snapshot, and queues a copy of the state. The
    /// caller must have drained the machine's outputs. Otherwise the backlog could lack entries that the head
    /// includes.
    pub(super) fn begin_backups(&mut self, machine: &Cluster<CommandLog>) {
        for (reply, turn) in std::mem::take(&mut self.snapshots.backups) {
            match self.copy_log(machine) {
                Ok((last, head)) => {
                    let purpose = Purpose::Backup(Backup { last, head, reply });
                    self.applier.backlog.add_task(self.now, Task::Copy { needs_state: true, purpose, turn });
                }
                Err(error) => {
                    reply.answer(Err(error));
                }
            }
        }
    }

    /// Returns the last applied entry, and the head of a snapshot at that entry.
    fn copy_log(&self, machine: &Cluster<CommandLog>) -> Result<(Position, Vec<u8>), Error> {
        // A state that may be wrong is not copied to a backup.
        if let Some(difference) = self.applier.difference() {
            return Err(difference.error());
        }
        if self.applier.gate.hides_state() {
            return Err(self.view().obstacle());
        }
        let log = machine.machine().ok_or(StopReason::NotMember)?;
        if !self.applier.backlog.has_capacity() {
            return Err(Error::overloaded());
        }

        let mut head = Vec::new();
        log.snapshot().write(&mut head).expect("a vector has space");
        Ok((Position { term: log.status().term, index: log.applied() }, head))
    }
}
