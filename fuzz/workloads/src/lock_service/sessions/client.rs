//! A client whose session spans groups.

use super::operation::Work;
use quorate::lock_service::{Name, SessionId, Token, Ttl, Wait};
use quorate_kv::service::LockCommand as Command;
use quorate_sim::SimRng;
use std::collections::BTreeMap;
use std::time::Duration;

/// A connection of a client, with one request at a time. Renewals have their own, since requests can wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Connection {
    Requests,
    Renewals,
}

/// A request, which the client repeats on other nodes until it gets a reply.
#[derive(Debug)]
pub(super) struct PendingCommand {
    pub(super) work: Work,
    pub(super) first_sent_micros: u64,
    pub(super) next_attempt_micros: u64,
    pub(super) attempts: u64,
    /// The operation of the latest attempt.
    pub(super) operation: u64,
}

impl PendingCommand {
    pub(super) const fn new(work: Work, now_micros: u64) -> Self {
        Self {
            work,
            first_sent_micros: now_micros,
            next_attempt_micros: now_micros,
            attempts: 0,
            operation: 0,
        }
    }

    /// The client no longer waits for a lock.
    pub(super) fn give_up(&mut self) {
        if let Work::Command(Command::Acquire { session, name, .. }) = &self.work {
            self.work = Work::Command(Command::Cancel { session: *session, name: name.clone() });
        }
    }
}

/// A client and what it knows about its session.
#[derive(Debug)]
pub(super) struct LockClient {
    number: u64,
    pub(super) ttl_micros: u64,
    pub(super) session: Option<SessionId>,
    /// The last session of this number, also if the client has forgotten it.
    pub(super) last_session: Option<SessionId>,
    /// Time of the last renewal, as the client calculates it.
    pub(super) renewed_micros: u64,
    /// The locks of the session, by number.
    pub(super) held: BTreeMap<usize, Token>,
    pub(super) pending: BTreeMap<Connection, PendingCommand>,
    /// End of a pause, in which the client sends nothing.
    pub(super) paused_until_micros: u64,
}

impl LockClient {
    pub(super) fn new(number: u64, ttl_micros: u64) -> Self {
        Self {
            number,
            ttl_micros,
            session: None,
            last_session: None,
            renewed_micros: 0,
            held: BTreeMap::new(),
            pending: BTreeMap::new(),
            paused_until_micros: 0,
        }
    }

    /// The client forgets its session and its requests.
    pub(super) fn forget_session(&mut self) {
        self.session = None;
        self.held.clear();
        self.pending.clear();
    }

    /// Restarts the client with the same number. An unfinished close or release could take effect later, when
    /// the client relies on the session or the lock again, so it does not restart then.
    pub(super) fn restart(&mut self) {
        if !matches!(self.request(), Some(Command::Close { .. } | Command::Release { .. })) {
            self.forget_session();
        }
    }

    /// Selects the next request on a connection.
    pub(super) fn next_command(
        &mut self,
        connection: Connection,
        now_micros: u64,
        names: &[Name],
        rng: &mut SimRng,
    ) -> Option<Work> {
        let ttl = Ttl::new(Duration::from_micros(self.ttl_micros)).expect("it is within the limits");
        let open = Command::Open { client: self.number, ttl };
        match (connection, self.session) {
            (Connection::Requests, None) => Some(Work::Command(open)),
            (Connection::Requests, Some(session)) => Some(self.next_request(session, names, rng)),
            (Connection::Renewals, None) => None,
            (Connection::Renewals, Some(session)) => {
                let is_closing = matches!(self.request(), Some(Command::Close { .. }));
                let is_due = now_micros > self.renewed_micros + self.ttl_micros / 3 && !is_closing;
                is_due
                    .then(|| Work::Command(if rng.below(4) == 0 { open } else { Command::Renew { session } }))
            }
        }
    }

    fn next_request(&mut self, session: SessionId, names: &[Name], rng: &mut SimRng) -> Work {
        if rng.below(24) == 0 {
            return Work::Command(Command::Close { session });
        }
        let lock = rng.below(names.len() as u64) as usize;
        let name = names[lock].clone();
        if let Some(token) = self.held.remove(&lock) {
            return Work::Command(Command::Release { session, name, token });
        }
        // A client that holds a lock does not wait forever for another one, which could be a deadlock.
        let wait = match rng.below(4) {
            0 => Wait::No,
            1 | 2 if self.held.is_empty() => Wait::Unlimited,
            _ => Wait::AtMost(Duration::from_micros(rng.below(1_000_000))),
        };
        if wait != Wait::Unlimited && rng.below(2) == 0 {
            let others = (0..1 + rng.below(2)).map(|_| names[rng.below(names.len() as u64) as usize].clone());
            return Work::AcquireAll { session, names: others.chain([name]).collect(), wait };
        }
        Work::Command(Command::Acquire { session, name, wait })
    }

    /// The next request of the last client. It acquires all locks, and then closes its session.
    pub(super) fn next_final_request(&self, session: SessionId, names: &[Name]) -> Command {
        match names.iter().enumerate().find(|(lock, _)| !self.held.contains_key(lock)) {
            Some((_, name)) => Command::Acquire { session, name: name.clone(), wait: Wait::Unlimited },
            None => Command::Close { session },
        }
    }

    fn request(&self) -> Option<&Command> {
        let Work::Command(command) = &self.pending.get(&Connection::Requests)?.work else { return None };
        Some(command)
    }
}
