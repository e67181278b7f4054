//! A client of the lock service: a [`LeaseHolder`] for each request, and its connection to the cluster. The
//! connection has one command at a time, which it sends once, to any node. Without a reply the command is in
//! doubt, and the holder repeats it.

use super::Command;
use quorate::Instant;
use quorate::lock_service::lease_holder::{Action, Call, Input, LeaseHolder, Status};
use quorate::lock_service::{LockOptions, Name, Reply, SessionId, Token, Ttl, Value, Wait};
use quorate_sim::SimRng;
use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::time::Duration;

/// The command for which a connection waits.
#[derive(Debug)]
pub(super) struct Pending {
    pub(super) id: u64,
    pub(super) command: Command,
    pub(super) call: Call,
    pub(super) sent_micros: u64,
}

/// One request for a lock, from its first call until its holder has finished.
#[derive(Debug)]
pub(super) struct LockClient {
    pub(super) number: u64,
    pub(super) holder: LeaseHolder,
    pub(super) lock: usize,
    wait: Wait,
    options: Option<Box<LockOptions>>,
    /// Number of acquires that were sent. Only the first one tells the place in the queue.
    pub(super) acquire_count: u32,
    pub(super) was_granted: bool,
    pub(super) pending: Option<Pending>,
    /// An `Open` is in doubt. It may take effect after the holder has closed its session.
    pub(super) may_open_late: bool,
    /// The calls that wait for the connection, and the events that wait for the next step.
    pub(super) calls: VecDeque<Call>,
    pub(super) inputs: VecDeque<Input>,
    /// The client takes no step before this time, while its clock runs on.
    pub(super) suspended_until: Instant,
    pub(super) stepped_at: Instant,
    /// The last time at which the holder had to wait for the cluster, or was suspended.
    pub(super) delayed_at: Instant,
    /// The time of its last `Open` or `Renew`, and of the last one that the table has confirmed.
    renewing_since: Instant,
    pub(super) lease_since: Instant,
}

impl LockClient {
    pub(super) fn new(now: Instant, number: u64, lock_count: usize, rng: &mut SimRng) -> Self {
        let ttl = Ttl::new(Duration::from_micros(500_000 + rng.below(3_000_000))).expect("within the limits");
        Self {
            number,
            holder: LeaseHolder::new(now, number, ttl, Duration::from_secs(3)),
            lock: rng.below(lock_count as u64) as usize,
            wait: if rng.below(4) > 0 { Wait::Unlimited } else { Wait::No },
            options: (rng.below(3) > 0).then(|| random_options(rng)),
            acquire_count: 0,
            was_granted: false,
            pending: None,
            may_open_late: false,
            calls: VecDeque::new(),
            inputs: VecDeque::new(),
            suspended_until: now,
            stepped_at: now,
            delayed_at: now,
            renewing_since: now,
            lease_since: now,
        }
    }

    /// The command of a call, with the options of this request.
    pub(super) fn command(&self, call: Call, names: &[Name]) -> Command {
        match (call.command(&names[self.lock], self.wait), self.options.clone()) {
            (Command::Acquire { session, name, wait }, Some(options)) => {
                Command::AcquireWith { options, session, name, wait }
            }
            (command, _) => command,
        }
    }

    /// Stops waiting for the pending command, which may still take effect.
    pub(super) fn abandon_pending(&mut self) {
        if let Some(Pending { call, .. }) = self.pending.take() {
            self.may_open_late |= matches!(call.action, Action::Open(..));
            self.inputs.push_back(Input::InDoubt(call));
        }
    }

    /// The grant of the holder at its last step. Its lease may have expired since.
    pub(super) fn grant(&self) -> Option<(SessionId, Token)> {
        let Status::Held { token, .. } = self.holder.status() else { return None };
        Some((self.holder.session()?, token))
    }

    pub(super) fn is_exclusive(&self) -> bool {
        self.options.as_ref().is_none_or(|options| options.max_holders.get() == 1)
    }

    /// Passes the events to the holder, and takes its calls. Some fail before they reach the connection.
    pub(super) fn run_holder(&mut self, now: Instant, has_faults: bool, rng: &mut SimRng) {
        for input in self.inputs.drain(..) {
            if let Input::Replied(_, Reply::Opened { .. } | Reply::Renewed) = input {
                self.lease_since = self.renewing_since;
            }
            self.holder.handle(now, input);
        }
        while let Some(call) = self.holder.poll(now) {
            if let Action::Open(..) | Action::Renew(_) = call.action {
                self.renewing_since = now;
            }
            match rng.below(24) {
                0 if has_faults => self.inputs.push_back(Input::Refused(call)),
                1 if has_faults => self.inputs.push_back(Input::InDoubt(call)),
                _ => self.calls.push_back(call),
            }
        }
    }
}

pub(super) fn random_options(rng: &mut SimRng) -> Box<LockOptions> {
    let max_holders = [NonZeroU32::MIN, NonZeroU32::MAX, NonZeroU32::MAX, NonZeroU32::MIN.saturating_add(1)];
    Box::new(LockOptions {
        max_holders: max_holders[rng.below(4) as usize],
        value: Value::new([rng.below(256) as u8]).filter(|_| rng.below(4) > 0),
        delay: Ttl::new(Duration::from_micros(rng.below(1_000_000))).filter(|_| rng.below(4) == 0),
        detect_deadlock: rng.below(2) == 0,
        attempt: None,
    })
}
