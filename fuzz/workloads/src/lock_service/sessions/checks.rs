//! Compares the replies to clients with the guarantees of a session.

use super::client::PendingCommand;
use super::operation::{Work, WorkResult, group_of};
use super::workload::{Clients, Path};
use quorate::GroupId;
use quorate::lock_service::{Name, Reply, SessionId, Token};
use quorate_kv::service::LockCommand as Command;
use quorate_sim::{Check, ensure};

impl Clients {
    /// A client got the reply to its request.
    pub(super) fn on_reply(
        &mut self,
        at: usize,
        pending: &PendingCommand,
        result: &WorkResult,
        now: u64,
    ) -> Check {
        match (&pending.work, result) {
            (Work::Command(command), WorkResult::Reply(reply)) => {
                self.on_command_reply(at, command, pending, reply, now)
            }
            (Work::AcquireAll { names, .. }, WorkResult::Granted(tokens)) => {
                if pending.attempts > 1 {
                    self.hit(Path::RepeatedAll);
                }
                names.iter().zip(tokens).for_each(|(name, token)| self.on_held(at, name, *token));
                Ok(())
            }
            (Work::AcquireAll { session, .. }, WorkResult::Reply(Reply::SessionExpired)) => {
                self.clients[at].forget_session();
                self.check_expired(*session, now)
            }
            _ => Ok(()),
        }
    }

    /// A client got the token of a lock.
    fn on_held(&mut self, at: usize, name: &Name, token: Token) {
        let locks = self.lock_index(name).map(|lock| (lock, token));
        self.clients[at].held.extend(locks);
        let held = self.clients[at].held.keys();
        let groups: Vec<_> = held.map(|lock| group_of(&self.names[*lock], self.groups)).collect();
        if groups.iter().any(|group| *group != groups[0]) {
            self.hit(Path::Spanned);
        }
    }

    fn on_command_reply(
        &mut self,
        at: usize,
        command: &Command,
        pending: &PendingCommand,
        reply: &Reply,
        now: u64,
    ) -> Check {
        match (command, reply) {
            (Command::Open { .. }, Reply::Opened { session }) => self.on_opened(at, *session, pending, now),
            (Command::Renew { session }, Reply::Renewed) => {
                self.on_renewed(at, *session, pending);
                Ok(())
            }
            (Command::Acquire { name, .. } | Command::Cancel { name, .. }, Reply::Granted { token }) => {
                if let Command::Cancel { .. } = command {
                    self.hit(Path::CancelledLate);
                }
                self.on_held(at, name, *token);
                Ok(())
            }
            // An earlier attempt may have released the lock.
            (Command::Release { session, .. }, Reply::NotHeld) if pending.attempts == 1 => {
                let holds = self.leases.is_valid(*session, now);
                ensure(!holds, "a session holds its locks until its lease expires", || format!("{pending:?}"))
            }
            (Command::Close { .. }, _) => {
                self.clients[at].forget_session();
                self.final_client_is_done = self.base.is_healed;
                Ok(())
            }
            (Command::Renew { session } | Command::Acquire { session, .. }, Reply::SessionExpired) => {
                self.clients[at].forget_session();
                self.check_expired(*session, now)
            }
            (_, Reply::Full(_)) => {
                self.hit(Path::Full);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn on_opened(&mut self, at: usize, session: SessionId, pending: &PendingCommand, now: u64) -> Check {
        let client = &mut self.clients[at];
        let was_forgotten = client.session.is_none();
        let last = client.last_session.replace(session);
        if last != Some(session) {
            client.forget_session();
        } else if was_forgotten {
            self.hit(Path::Reopened);
        }
        self.clients[at].session = Some(session);
        self.on_renewed(at, session, pending);
        last.filter(|last| *last != session).map_or(Ok(()), |last| self.check_expired(last, now))
    }

    fn on_renewed(&mut self, at: usize, session: SessionId, pending: &PendingCommand) {
        let client = &mut self.clients[at];
        client.renewed_micros = pending.first_sent_micros;
        self.leases.on_renewed(session, pending.first_sent_micros, client.ttl_micros);
    }

    /// A client learned that its session has ended.
    fn check_expired(&mut self, session: SessionId, now: u64) -> Check {
        self.hit(Path::Expired);
        let lasts = self.leases.is_valid(session, now);
        ensure(!lasts, "a session lasts until its lease expires", || format!("{session:?}"))
    }

    /// A session or subsession was granted a lock. No other one gets the lock while the holder's lease is
    /// valid.
    pub(super) fn on_granted(
        &mut self,
        group: GroupId,
        session: SessionId,
        name: &Name,
        token: Token,
        now: u64,
    ) -> Check {
        let Some(lock) = self.lock_index(name) else { return Ok(()) };
        self.grants[group.get() as usize].on_granted(lock, session, token, true)?;
        for client in &self.clients {
            let Some(earlier) = client.held.get(&lock).filter(|held| **held < token) else { continue };
            let holds = client.session.is_some_and(|session| self.leases.is_valid(session, now));
            ensure(!holds, "a lock has one holder at a time during its lease", || {
                format!("{client:?} holds {name:?} with {earlier:?}, {session:?} with {token:?}")
            })?;
        }
        Ok(())
    }
}
