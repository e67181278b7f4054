//! Compares the replies to clients with the guarantees of the lock service.

use super::client::{ClientAction, LockState, PendingAction, max_holders};
use super::workload::{Clients, Path, Table};
use crate::world::rng::SimRng;
use crate::world::workload::{At, BrokenInvariant, Check, WorkloadContext, ensure};
use quorate::EntryMeta;
use quorate::lock_service::{LockStatus, Notification, QueryReply, Reply, SessionId, Token};
use quorate::replicated::{Failure, Outcome};
use quorate_kv::service::LockCommand as Command;
use serde_json::json;

impl Clients {
    /// A request completed on a node.
    pub(super) fn check_outcome(
        &mut self,
        at: At,
        id: u64,
        outcome: Outcome<Table>,
        context: &mut WorkloadContext<super::Machine>,
    ) -> Check {
        let now = at.now.as_micros();
        self.count_paths(&outcome);
        let Some(request) = self.requests.get_mut(&id) else { return Ok(()) };
        let (client, number) = (request.client, request.number);
        if let Outcome::Applied { reply, entry: moment } = &outcome {
            let reply_with_meta = (reply.clone(), *moment);
            let first = request.reply.get_or_insert_with(|| reply_with_meta.clone());
            ensure(*first == reply_with_meta, "a repeated command gets the same reply", || {
                format!("{first:?}, then {reply_with_meta:?}")
            })?;
            if self.clients[client].pending.as_ref().is_none_or(|pending| pending.id != id) {
                self.hit(Path::ToldTwice);
            }
        }
        let is_current = self.clients[client].number == number;
        let doing = self.clients[client].pending.take_if(|doing| is_current && doing.id == id);
        let Some(doing) = doing else { return Ok(()) };
        match outcome {
            Outcome::Opened(session) => self.clients[client].session = Some(session),
            Outcome::Applied { reply, entry: moment } => {
                self.on_reply(client, now, &doing, &reply, moment, &mut context.rng)?;
            }
            Outcome::Queried(answer) => {
                self.on_query_answer(client, now, &doing, &answer, &mut context.rng)?
            }
            Outcome::Closed | Outcome::MembersChanged => {}
            Outcome::Failed(Failure::TimedOut) => {
                self.hit(Path::Unconfirmed);
                self.clients[client].pending = Some(doing);
                self.send(client, now, context);
            }
            Outcome::Failed(Failure::SessionExpired) => {
                self.hit(Path::Evicted);
                self.replace_client(client, &mut context.rng);
            }
            Outcome::Failed(Failure::OutOfOrder | Failure::TooLarge) => {
                return Err(BrokenInvariant::new(
                    "a client's next command is in order",
                    format!("{doing:?}"),
                ));
            }
        }
        Ok(())
    }

    /// Counts the rare outcomes that mostly the erratic client gets.
    fn count_paths(&mut self, outcome: &Outcome<Table>) {
        match outcome {
            Outcome::Applied { reply: Reply::Cancelled, .. } => self.hit(Path::Cancelled),
            Outcome::Applied { reply: Reply::NotHeld, .. } => self.hit(Path::NotHeld),
            Outcome::Applied { reply: Reply::Deadlock, .. } => self.hit(Path::Deadlock),
            Outcome::Failed(Failure::OutOfOrder) => self.hit(Path::OutOfOrder),
            _ => {}
        }
        let mut locks = self.replicas.reference.model.model.locks.values();
        let is_shared =
            locks.clone().any(|requests| requests.get(1).is_some_and(|second| second.token.is_some()));
        let is_delayed =
            locks.any(|requests| requests.iter().any(|request| request.session == SessionId::NONE));
        [(is_shared, Path::Shared), (is_delayed, Path::Delayed)]
            .into_iter()
            .filter(|(is_reached, _)| *is_reached)
            .for_each(|(_, path)| self.hit(path));
    }

    fn on_reply(
        &mut self,
        client: usize,
        now: u64,
        pending: &PendingAction,
        reply: &Reply,
        moment: EntryMeta,
        rng: &mut SimRng,
    ) -> Check {
        let ClientAction::Submit { command, .. } = &pending.action else { return Ok(()) };
        self.record_history(client, now, pending, command, reply);
        let ttl = self.clients[client].ttl_micros;
        match (command, reply) {
            (Command::Open { .. }, Reply::Opened { session }) => {
                self.leases.on_renewed(*session, pending.first_sent_micros, ttl);
                self.clients[client].lease = Some(*session);
                self.clients[client].renewed_micros = pending.first_sent_micros;
            }
            (Command::Renew { session }, Reply::Renewed) => {
                self.leases.on_renewed(*session, pending.first_sent_micros, ttl);
                self.clients[client].renewed_micros = pending.first_sent_micros;
            }
            (
                Command::Acquire { session, name, .. } | Command::AcquireWith { session, name, .. },
                Reply::Granted { token },
            ) => {
                let (lock, max_holders) = (self.lock_index(name), max_holders(command));
                self.on_granted(*session, lock, *token, max_holders, now)?;
                self.clients[client].on_granted(lock, *token, max_holders, now, rng);
            }
            (
                Command::Acquire { session, name, .. } | Command::AcquireWith { session, name, .. },
                Reply::Queued { ahead },
            ) => {
                let (lock, max_holders) = (self.lock_index(name), max_holders(command));
                if let LockState::Holding { .. } = self.clients[client].lock_state {
                    self.hit(Path::Upgraded);
                    ensure(*ahead == 0, "a holder that excludes others is the first waiter", || {
                        format!("{ahead} are ahead of {command:?}")
                    })?;
                } else {
                    self.grants.on_queued(lock, *session, moment.index);
                }
                self.clients[client].lock_state = LockState::Waiting { lock, max_holders };
            }
            (Command::Acquire { .. } | Command::AcquireWith { .. }, Reply::Held) => self.hit(Path::Held),
            (Command::Release { session, .. } | Command::Update { session, .. }, Reply::NotHeld) => {
                let lasts = self.leases.is_valid(*session, now);
                ensure(!lasts, "a session holds its locks until its lease expires", || {
                    format!("{command:?}")
                })?;
                self.clients[client].lose_lease();
            }
            (_, Reply::SessionExpired) => self.clients[client].lose_lease(),
            (_, Reply::Full(_)) => self.hit(Path::Full),
            _ => {}
        }
        Ok(())
    }

    fn on_query_answer(
        &mut self,
        client: usize,
        now: u64,
        pending: &PendingAction,
        answer: &QueryReply,
        rng: &mut SimRng,
    ) -> Check {
        match (&pending.action, answer) {
            (ClientAction::CheckWait { lock }, QueryReply::Status(LockStatus::Held(token))) => {
                let LockState::Waiting { max_holders, .. } = self.clients[client].lock_state else {
                    return Ok(());
                };
                if let Some(session) = self.clients[client].lease {
                    self.on_granted(session, *lock, *token, max_holders, now)?;
                }
                self.clients[client].on_granted(*lock, *token, max_holders, now, rng);
                Ok(())
            }
            (ClientAction::CheckWait { .. }, QueryReply::Status(LockStatus::NotRequested)) => {
                let lasts =
                    self.clients[client].lease.is_some_and(|session| self.leases.is_valid(session, now));
                self.clients[client].lock_state = LockState::Idle;
                ensure(!lasts, "a session keeps its place in the wait queue until its lease expires", || {
                    format!("{pending:?}")
                })
            }
            _ => Ok(()),
        }
    }

    /// A session was granted a lock. While the lease of another holder is valid, both have to tolerate each
    /// other.
    fn on_granted(
        &mut self,
        session: SessionId,
        lock: usize,
        token: Token,
        max_holders: u32,
        now: u64,
    ) -> Check {
        self.grants.on_granted(lock, session, token, max_holders == 1)?;
        for client in &self.clients {
            let LockState::Holding { lock: held, token: earlier, max_holders: tolerated, .. } =
                client.lock_state
            else {
                continue;
            };
            let excludes = held == lock && earlier < token && max_holders.min(tolerated) == 1;
            let Some(holder) = client.lease.filter(|holder| excludes && *holder != session) else { continue };
            ensure(
                !self.leases.is_valid(holder, now),
                "an exclusive lock has one holder at a time during its lease",
                || {
                    format!(
                        "{holder:?} holds {:?} with {earlier:?}, {session:?} with {token:?}",
                        self.names[lock]
                    )
                },
            )?;
        }
        Ok(())
    }

    pub(super) fn on_notice(&mut self, at: At, notice: &Notification) -> Check {
        match notice {
            Notification::Granted { session, name, token } => {
                self.hit(Path::PassedOn);
                let lock = self.lock_index(name);
                // A slow node reports old grants, so the options are not known.
                self.on_granted(*session, lock, *token, u32::MAX, at.now.as_micros())
            }
            Notification::Expired { session } => {
                self.hit(Path::Expired);
                self.leases.on_expired(*session, at.now.as_micros())
            }
            Notification::Changed { .. }
            | Notification::TimedOut { .. }
            | Notification::Cancelled { .. }
            | Notification::Closed { .. } => Ok(()),
        }
    }

    /// Adds an operation to the history, for external checkers.
    fn record_history(
        &mut self,
        client: usize,
        now: u64,
        pending: &PendingAction,
        command: &Command,
        reply: &Reply,
    ) {
        let (op, session, name) = match command {
            // A history has exclusive locks only.
            Command::Acquire { session, name, .. } => ("acquire", session, name),
            Command::Release { session, name, .. } => ("release", session, name),
            _ => return,
        };
        let mut line = json!({
            "client": self.clients[client].number, "op": op, "key": self.key(name), "session": session.get(),
            "call": pending.first_sent_micros, "return": now, "ok": matches!(reply, Reply::Granted { .. } | Reply::Released),
        });
        if let (Reply::Granted { token }, Some(line)) = (reply, line.as_object_mut()) {
            line.insert("token".into(), token.get().into());
        }
        self.history_lines.push(line.to_string());
    }
}
