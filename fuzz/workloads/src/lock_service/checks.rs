//! Compares the replies to clients with the guarantees of the lock service.

use super::Command;
use super::client::{LockClient, Pending};
use super::steps::lock;
use super::workload::{Clients, KEYS, Path, Table};
use crate::checks::replicated::fastest_micros;
use quorate::lock_service::lease_holder::{Action, Input, Reason, Status};
use quorate::lock_service::{Notification, Reply, SessionId};
use quorate::replicated::{Failure, Outcome};
use quorate::{EntryMeta, Index, Instant};
use quorate_sim::{At, BrokenInvariant, Check, ensure};
use quorate_specification::lease::Step;
use serde_json::json;
use std::time::Duration;

/// Longest time between a failure and the next call: the pause of a holder, and the steps of its client.
const RETRY_TIME: Duration = Duration::from_millis(200);

impl Clients {
    /// A request completed on a node.
    pub(super) fn check_outcome(&mut self, at: At, id: u64, outcome: Outcome<Table>) -> Check {
        self.count_paths(&outcome);
        self.verdict.clone()?;
        self.check_closed()?;
        self.check_residents(at.now)?;

        let is_waiting = |owner: &LockClient| owner.pending.as_ref().is_some_and(|pending| pending.id == id);
        let Some(client) = self.clients.iter().position(is_waiting) else { return Ok(()) };
        match outcome {
            Outcome::Applied { reply, entry } => {
                let pending = self.clients[client].pending.take().expect("the client waits");
                self.on_reply(client, at.now.as_micros(), &pending, reply, entry)
            }
            Outcome::Failed(Failure::TimedOut | Failure::SessionExpired) => {
                self.clients[client].abandon_pending();
                self.hit(Path::Unconfirmed);
                Ok(())
            }
            Outcome::Failed(_) | Outcome::Queried(_) | Outcome::MembersChanged => {
                Err(BrokenInvariant::new("a command is applied, or in doubt", format!("{outcome:?}")))
            }
        }
    }

    /// Compares the holders that have closed with the latest state of the lock table.
    fn check_closed(&self) -> Check {
        let table = &self.replicas.reference.model;
        // The reference learns of an entry only when a node completes its step.
        let Some(last) = table.last.filter(|last| last.index.to_log() >= self.reported) else {
            return Ok(());
        };
        // A `Close` in the entry of a grant leaves the removal of the session to the next entry.
        let mut open = table.model.sessions.values().filter(|session| session.expires_at > last.time);
        let left = open.find(|session| self.closed.contains(&session.client));
        ensure(left.is_none(), "a holder that has closed leaves no session behind", || format!("{left:?}"))
    }

    /// A holder has taken a step, from the status `before`.
    pub(super) fn check_step(&mut self, client: usize, now: Instant, before: Status) -> Check {
        self.take_holder_steps(client, before)?;
        let owner = &mut self.clients[client];
        let status = owner.holder.status();
        owner.was_granted |= owner.grant().is_some();
        let is_timeout = matches!(status, Status::Closing(Reason::Lapsed) | Status::Abandoned(_));
        let was_idle = now.since(owner.delayed_at) > RETRY_TIME;
        let rule = "a holder runs out of time only while it waits for the cluster";
        ensure(!(is_timeout && status != before && was_idle), rule, || format!("{owner:?}"))?;
        match status {
            Status::Held { .. } => {
                let rule = "a holder accepts no grant after the end of its lease";
                ensure(!status.remaining(now).is_zero(), rule, || format!("{owner:?}"))?;
            }
            // The holder assumes that a command in doubt does not take effect after a later one.
            Status::Closed(_) if owner.may_open_late => {}
            Status::Closed(_) => _ = self.closed.insert(owner.number),
            Status::Abandoned(_) if status != before => self.hit(Path::Abandoned),
            Status::Pending | Status::Closing(_) | Status::Abandoned(_) => {}
        }
        self.check_closed()
    }

    /// A holder relies on what its status promises, and stops with the call that closes its session.
    fn take_holder_steps(&mut self, client: usize, before: Status) -> Check {
        let (owner, steps) = (&self.clients[client], &mut self.replicas.reference.model.steps);
        let step =
            match (owner.holder.status(), owner.holder.session(), owner.calls.back().map(|call| call.action))
            {
                (status @ Status::Held { token, valid_until }, Some(session), _) if status != before => {
                    let length = valid_until.since(owner.lease_since).as_micros() as u64;
                    Step::Rely(
                        session.get(),
                        owner.lock,
                        token.get(),
                        fastest_micros(owner.lease_since),
                        length,
                    )
                }
                (Status::Closing(_), _, Some(Action::Close(session))) => Step::Waive(session.get()),
                _ => return Ok(()),
            };
        steps.on_holder(self.reported, step)
    }

    /// Counts the rare outcomes that mostly the erratic client gets.
    fn count_paths(&mut self, outcome: &Outcome<Table>) {
        match outcome {
            Outcome::Applied { reply: Reply::Cancelled, .. } => self.hit(Path::Cancelled),
            Outcome::Applied { reply: Reply::NotHeld, .. } => self.hit(Path::NotHeld),
            Outcome::Applied { reply: Reply::Deadlock, .. } => self.hit(Path::Deadlock),
            _ => {}
        }
        let locks = self.replicas.reference.model.model.locks.values();
        let is_shared =
            locks.clone().any(|requests| requests.get(1).is_some_and(|second| second.token.is_some()));
        let is_delayed = locks.clone().flatten().any(|request| request.session == SessionId::NONE);
        let is_upgraded = locks.flatten().any(|request| request.is_upgrade && request.token.is_none());
        [(is_shared, Path::Shared), (is_delayed, Path::Delayed), (is_upgraded, Path::Upgraded)]
            .into_iter()
            .filter(|(is_reached, _)| *is_reached)
            .for_each(|(_, path)| self.hit(path));
    }

    fn on_reply(
        &mut self,
        client: usize,
        now: u64,
        pending: &Pending,
        reply: Reply,
        entry: EntryMeta,
    ) -> Check {
        let Pending { command, call, .. } = pending;
        self.reported = self.reported.max(entry.index.to_log());
        self.record_history(client, now, pending, &reply);
        let owner = &mut self.clients[client];
        owner.inputs.push_back(Input::Replied(*call, reply.clone()));
        match (command.acquires(), reply) {
            (Some((session, _)), Reply::Granted { token }) => {
                self.grants.on_granted(owner.lock, session, token, owner.is_exclusive())?;
            }
            (Some((session, _)), Reply::Queued { .. }) if owner.acquire_count == 1 => {
                self.grants.on_queued(owner.lock, session, entry.index.to_log());
            }
            (_, Reply::Held) => self.hit(Path::Held),
            (_, Reply::Full(_)) => self.hit(Path::Full),
            _ => {}
        }
        Ok(())
    }

    pub(super) fn on_notice(&mut self, notice: &Notification) -> Check {
        if let Some((session, input)) = Input::from_notification(notice)
            && let Some(owner) = self.clients.iter_mut().find(|owner| owner.holder.session() == Some(session))
        {
            owner.inputs.push_back(input);
        }
        match notice {
            Notification::Granted { session, name, token } => {
                self.hit(Path::PassedOn);
                self.reported = self.reported.max(Index::new(token.get()));
                // A slow node reports old grants, so the options are not known.
                self.grants.on_granted(lock(name), *session, *token, false)
            }
            Notification::Expired { .. } => {
                self.hit(Path::Expired);
                Ok(())
            }
            Notification::Changed { .. }
            | Notification::TimedOut { .. }
            | Notification::Cancelled { .. }
            | Notification::Closed { .. } => Ok(()),
            _ => unreachable!("this check does not know that notification"),
        }
    }

    /// Adds an operation to the history, for external checkers. A history has exclusive locks only.
    fn record_history(&mut self, client: usize, now: u64, pending: &Pending, reply: &Reply) {
        let owner = &self.clients[client];
        let (op, session) = match (pending.command.acquires(), &pending.command) {
            (Some((session, _)), _) if owner.is_exclusive() => ("acquire", session),
            (_, &Command::Close { session }) if owner.is_exclusive() && owner.was_granted => {
                ("release", session)
            }
            _ => return,
        };
        let mut line = json!({
            "client": owner.number, "op": op, "key": KEYS[owner.lock], "session": session.get(),
            "call": pending.sent_micros, "return": now,
            "ok": matches!(reply, Reply::Granted { .. } | Reply::Closed),
        });
        if let (Reply::Granted { token }, Some(line)) = (reply, line.as_object_mut()) {
            line.insert("token".into(), token.get().into());
        }
        self.history_lines.push(line.to_string());
    }
}
