//! Checks of the state that run beside the application: the hash of a frozen state, the check that an
//! encoding can be restored, and the write of the results against which the next start checks its replay.

use std::sync::Arc;
use std::time::Duration;

use quorate::cluster::{Digest, Fact};
use quorate::codec::InvalidValue;
use quorate::{FrozenDigest, Index, Instant};
use tracing::warn;

use super::StateService;
use crate::error::Error;
use crate::node::Order;
use crate::replica::applier::results::ResultsFile;
use crate::replica::applier::worker::{Hashing, Job};
use crate::replica::{EncodingCheck, SnapshotCost};

/// One check runs at a time, and the latest one of each kind waits.
#[derive(Default)]
pub(super) struct Checks {
    running: Option<RunningCheck>,
    next_digest: Option<(Digest, FrozenDigest)>,
    next_encoding: Option<EncodingCheck>,
    next_write: Option<Arc<ResultsFile>>,
    /// The error of the last check of the encoding.
    pub(super) encoding_error: Option<Error>,
}

struct RunningCheck {
    began_at: Instant,
    is_cancelled: bool,
}

/// The result of a check.
pub(super) enum Checked {
    Digest(Digest),
    Encoding(Result<(), InvalidValue>),
    Written,
}

impl Checks {
    pub(super) fn add_encoding_check(&mut self, check: EncodingCheck) {
        self.next_encoding = Some(check);
    }

    pub(super) fn add_write(&mut self, file: Arc<ResultsFile>) {
        self.next_write = Some(file);
    }

    /// Forgets all checks of a state that was closed or replaced.
    pub(super) fn cancel(&mut self) {
        let running = self.running.take().map(|check| RunningCheck { is_cancelled: true, ..check });
        *self = Self { running, ..Self::default() };
    }

    /// Returns the next check, unless one is running.
    pub(super) fn poll(&mut self, now: Instant) -> Option<Order<Job>> {
        if self.running.is_some() {
            return None;
        }

        let order = if let Some(file) = self.next_write.take() {
            order(move || {
                file.write();
                Checked::Written
            })
        } else if let Some((digest, hash)) = self.next_digest.take() {
            // The states of an application without a digest count as equal.
            order(move || Checked::Digest(Digest { state: Some(hash().unwrap_or_default()), ..digest }))
        } else {
            let check = self.next_encoding.take()?;
            order(move || Checked::Encoding(check()))
        };
        self.running = Some(RunningCheck { began_at: now, is_cancelled: false });
        Some(order)
    }

    pub(super) fn running_since(&self) -> Option<Instant> {
        self.running.as_ref().map(|check| check.began_at)
    }
}

fn order(check: impl FnOnce() -> Checked + Send + 'static) -> Order<Job> {
    Order::Check(Box::new(|| Box::new(check())))
}

impl StateService {
    /// Continues a comparison whose job has ended after the time `took`.
    pub(super) fn on_hashing(&mut self, hashing: Hashing, took: Duration) {
        match hashing {
            Hashing::Done(index, cost) => {
                self.on_hashed(index, cost, took);
                self.turns.want_check(cost);
            }
            Hashing::Frozen(digest, hash) => {
                // The replies of a comparison that is overtaken still count.
                let overtaken = self.checks.next_digest.replace((digest, hash));
                self.facts.extend(overtaken.map(|(digest, _)| Fact::Digest(digest)));
                self.turns.want_check(SnapshotCost::Background);
            }
            Hashing::Spared => self.comparisons.on_spared(self.now, self.log.last_command),
        }
    }

    fn on_hashed(&mut self, index: Index, cost: SnapshotCost, took: Duration) {
        self.comparisons.on_hashed(self.now, index, cost, took);
        self.snapshots.on_hashed(self.now, took);
    }

    pub(super) fn finish_check(&mut self, checked: Checked) {
        let Some(check) = self.checks.running.take() else { unreachable!("a result comes from a check") };
        if check.is_cancelled {
            return;
        }

        match checked {
            Checked::Digest(digest) => {
                self.on_hashed(digest.index, SnapshotCost::Background, self.now.since(check.began_at));
                self.facts.push(Fact::Digest(digest));
                self.applier.result_writes.on_change();
            }
            Checked::Written => {}
            Checked::Encoding(result) => {
                let error = result.err().map(|invalid| Error::encoding("the state", invalid));
                if let (None, Some(error)) = (&self.checks.encoding_error, &error) {
                    warn!(code = "Q207", "{error}");
                }
                self.checks.encoding_error = error;
                self.health.is_report_due = true;
            }
        }
    }

    /// Returns true while this node copies, hashes or checks its state.
    pub(super) fn is_checking_state(&self) -> bool {
        self.applier.backlog.paused_since().is_some() || self.checks.running.is_some()
    }
}
