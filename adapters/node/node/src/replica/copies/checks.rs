//! Checks of the state that run beside the application: the hash of a frozen state, the check that an
//! encoding can be restored, and the write of the results against which the next start checks its replay.

use std::sync::Arc;

use quorate::cluster::Digest;
use quorate::codec::InvalidValue;
use quorate::{FrozenDigest, Instant};

use crate::node::Order;
use crate::replica::EncodingCheck;
use crate::replica::applier::results::ResultsFile;
use crate::replica::applier::worker::Job;

/// One check runs at a time, and the latest one of each kind waits.
#[derive(Default)]
pub(super) struct Checks {
    running: Option<RunningCheck>,
    next_digest: Option<(Digest, FrozenDigest)>,
    next_encoding: Option<EncodingCheck>,
    next_write: Option<Arc<ResultsFile>>,
}

struct RunningCheck {
    began_at: Instant,
    is_hash: bool,
    is_cancelled: bool,
}

/// The result of a check.
pub(crate) enum Checked {
    Digest(Digest),
    Encoding(Result<(), InvalidValue>),
    Written,
}

impl Checks {
    pub(super) fn add_encoding_check(&mut self, check: EncodingCheck) {
        self.next_encoding = Some(check);
    }

    /// Returns the digest of an earlier comparison that this one has overtaken. Its replies still count.
    pub(super) fn add_hash(&mut self, digest: Digest, hash: FrozenDigest) -> Option<Digest> {
        self.next_digest.replace((digest, hash)).map(|(overtaken, _)| overtaken)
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

        let is_hash = self.next_write.is_none() && self.next_digest.is_some();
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
        self.running = Some(RunningCheck { began_at: now, is_hash, is_cancelled: false });
        Some(order)
    }

    /// Ends the running check. Returns the time at which it has begun, unless it was cancelled.
    pub(super) fn finish(&mut self) -> Option<Instant> {
        self.running.take().filter(|check| !check.is_cancelled).map(|check| check.began_at)
    }

    pub(super) fn is_hashing(&self) -> bool {
        self.next_digest.is_some() || self.running.as_ref().is_some_and(|check| check.is_hash)
    }

    pub(super) fn running_since(&self) -> Option<Instant> {
        self.running.as_ref().map(|check| check.began_at)
    }
}

fn order(check: impl FnOnce() -> Checked + Send + 'static) -> Order<Job> {
    Order::Check(Box::new(|| Box::new(check())))
}
