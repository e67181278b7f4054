//! A client of the lock service. It has one request at a time, and repeats it on other nodes until it gets
//! a reply.

use crate::world::rng::SimRng;
use quorate::lock_service::{LockOptions, Name, SessionId, Token, Ttl, Value, Wait};
use quorate::replicated;
use quorate_kv::service::LockCommand as Command;
use std::num::NonZeroU32;
use std::time::Duration;

/// A client's next request.
#[derive(Clone, Debug)]
pub(super) enum ClientAction {
    /// Opens the client session, in which each command takes effect once.
    OpenClientSession,
    /// A command with its sequence number.
    Submit { sequence: u64, command: Command },
    /// Queries whether the client still waits for a lock.
    CheckWait { lock: usize },
    /// Queries the owner of a lock.
    Observe { lock: usize },
}

/// A pending request.
#[derive(Clone, Debug)]
pub(super) struct PendingAction {
    pub(super) id: u64,
    pub(super) action: ClientAction,
    /// Time of the first and of the last attempt.
    pub(super) first_sent_micros: u64,
    pub(super) last_sent_micros: u64,
}

/// State of the lock that the client wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockState {
    Idle,
    Waiting { lock: usize, max_holders: u32 },
    Holding { lock: usize, token: Token, until_micros: u64, max_holders: u32 },
}

/// A client. After a crash, it continues as a new client with a new number.
#[derive(Debug)]
pub(super) struct LockClient {
    pub(super) number: u64,
    pub(super) session: Option<replicated::SessionId>,
    sequence: u64,
    pub(super) lease: Option<SessionId>,
    pub(super) ttl_micros: u64,
    /// Time of the last lease renewal, as the client calculates it.
    pub(super) renewed_micros: u64,
    pub(super) lock_state: LockState,
    pub(super) pending: Option<PendingAction>,
}

impl LockClient {
    pub(super) fn new(number: u64, rng: &mut SimRng) -> Self {
        Self {
            number,
            session: None,
            sequence: 0,
            lease: None,
            ttl_micros: 500_000 + rng.below(3_000_000),
            renewed_micros: 0,
            lock_state: LockState::Idle,
            pending: None,
        }
    }

    /// Selects the next request, if there is one.
    pub(super) fn next_action(
        &mut self,
        now_micros: u64,
        names: &[Name],
        rng: &mut SimRng,
    ) -> Option<ClientAction> {
        if self.session.is_none() {
            return Some(ClientAction::OpenClientSession);
        }
        let Some(session) = self.lease else {
            let ttl = Ttl::new(Duration::from_micros(self.ttl_micros)).expect("it is within the limits");
            return Some(self.submit(Command::Open { client: self.number, ttl }));
        };
        let dozes = matches!(self.lock_state, LockState::Holding { token, .. } if overstays_lease(token));
        if now_micros > self.renewed_micros + self.ttl_micros / 3 && !dozes {
            return Some(self.submit(Command::Renew { session }));
        }
        match self.lock_state {
            LockState::Idle if rng.below(64) == 0 => Some(self.submit(Command::Close { session })),
            LockState::Idle => {
                let name = names[rng.below(names.len() as u64) as usize].clone();
                let wait = if rng.below(4) > 0 { Wait::Unlimited } else { Wait::No };
                Some(self.submit(if rng.below(4) == 0 {
                    Command::Acquire { session, name, wait }
                } else {
                    Command::AcquireWith { options: random_options(rng), session, name, wait }
                }))
            }
            LockState::Waiting { lock, .. } => Some(ClientAction::CheckWait { lock }),
            LockState::Holding { until_micros, .. } if now_micros < until_micros => None,
            LockState::Holding { lock, token, max_holders, .. } => {
                let name = names[lock].clone();
                let command = match rng.below(4) {
                    // The session upgrades its lock, and holds it meanwhile.
                    0 if max_holders > 1 => {
                        Command::AcquireWith { options: Box::default(), session, name, wait: Wait::Unlimited }
                    }
                    1 => {
                        let options = random_options(rng);
                        let max_holders = max_holders.max(options.max_holders.get());
                        let until_micros = now_micros + rng.below(200_000);
                        self.lock_state = LockState::Holding { lock, token, until_micros, max_holders };
                        Command::Update { options, session, name, token }
                    }
                    _ => {
                        self.lock_state = LockState::Idle;
                        Command::Release { session, name, token }
                    }
                };
                Some(self.submit(command))
            }
        }
    }

    fn submit(&mut self, command: Command) -> ClientAction {
        self.sequence += 1;
        ClientAction::Submit { sequence: self.sequence, command }
    }

    /// The client acquired a lock and holds it for some time.
    pub(super) fn on_granted(
        &mut self,
        lock: usize,
        token: Token,
        max_holders: u32,
        now_micros: u64,
        rng: &mut SimRng,
    ) {
        let span = if overstays_lease(token) { 8_000_000 } else { 200_000 };
        let until_micros = now_micros + rng.below(span);
        self.lock_state = LockState::Holding { lock, token, until_micros, max_holders };
    }

    /// The lease expired, so the client lost its lock.
    pub(super) fn lose_lease(&mut self) {
        self.lease = None;
        self.lock_state = LockState::Idle;
    }
}

/// The number of holders that an acquire command tolerates.
pub(super) fn max_holders(command: &Command) -> u32 {
    if let Command::AcquireWith { options, .. } = command { options.max_holders.get() } else { 1 }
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

/// One holder in eight pauses, and uses the lock long after its lease has expired.
const fn overstays_lease(token: Token) -> bool {
    token.get().is_multiple_of(8)
}
