//! Clients in the processes of the nodes. Each is a [`Lock`], which crashes with its node.

use super::workload::{Clients, Machine, Path, Table};
use crate::checks::recording::Recording;
use quorate::lock_service::lease_holder::Reason;
use quorate::lock_service::{Lock, LockChange, Name, Token, Ttl, Wait};
use quorate::replicated::{Event, Request};
use quorate::{Instant, NodeId};
use quorate_sim::internals::Turn;
use quorate_sim::{At, Check, SimRng, WorkloadContext, ensure};
use std::time::Duration;

/// The largest number of clients on one node.
const MAX_PER_NODE: usize = 2;

/// One request for a lock.
#[derive(Debug)]
pub(super) struct Resident {
    pub(super) node: NodeId,
    name: Name,
    lock: Lock,
    waits_for_ever: bool,
    /// The last change that the lock has reported.
    change: Option<LockChange>,
    is_released: bool,
}

impl Resident {
    fn new(now: Instant, node: NodeId, name: Name, rng: &mut SimRng) -> Self {
        let ttl = Ttl::new(Duration::from_millis(500 + rng.below(3_000))).expect("it is within the limits");
        let wait = rng.choose(&[Wait::No, Wait::AtMost(ttl.duration()), Wait::Unlimited, Wait::Unlimited]);
        let lock = Lock::new(now, name.clone(), ttl).with_wait(wait);
        Self { node, name, lock, waits_for_ever: wait == Wait::Unlimited, change: None, is_released: false }
    }

    /// Checks that a change may follow the last one.
    fn on_change(&mut self, change: LockChange) -> Check {
        let is_in_order = match (self.change, change) {
            (None, LockChange::Acquired(_)) | (Some(LockChange::Acquired(_)), LockChange::Lost(_)) => {
                !self.is_released
            }
            (None, LockChange::Ended(reason)) => {
                self.is_released || !self.waits_for_ever || matches!(reason, Reason::Full(_))
            }
            (Some(LockChange::Acquired(_)), LockChange::Ended(_)) => self.is_released,
            (Some(LockChange::Lost(_)), LockChange::Ended(_)) => true,
            (_, _) => false,
        };
        ensure(is_in_order, "a lock waits, and reports its grant and its loss in order", || {
            format!("{change:?} of {self:?}")
        })?;

        self.change = Some(change);
        Ok(())
    }

    fn release(&mut self, now: Instant) {
        self.lock.release(now);
        self.is_released = true;
    }
}

impl Clients {
    /// Lets the clients on the nodes begin and release their requests, and gives a turn to those that are
    /// due. In the liveness phase, each waits until it is granted its lock.
    pub(super) fn step_residents(&mut self, now: Instant, context: &mut WorkloadContext<Machine>) {
        let is_healed = self.replicas.base.is_healed;
        let node = context.rng.choose(&self.replicas.base.healthy);
        let count = self.residents.iter().filter(|resident| resident.node == node).count();
        if !is_healed && count < MAX_PER_NODE && context.rng.below(8) == 0 {
            let name = self.names[context.rng.below(self.name_count as u64) as usize].clone();
            self.residents.push(Resident::new(now, node, name, &mut context.rng));
        }

        self.residents.retain(|resident| self.replicas.base.healthy.contains(&resident.node));
        for resident in &mut self.residents {
            let is_held = resident.lock.token(now).is_some();
            let steps = if is_held { 30 } else { 300 };
            let is_done = if is_healed { is_held } else { context.rng.below(steps) == 0 };
            if is_done {
                resident.release(now);
            }
            if resident.lock.deadline().is_some_and(|deadline| deadline <= now) {
                context.take_turn(resident.node);
            }
        }
    }

    pub(super) fn show_to_residents(
        &mut self,
        at: At,
        event: &Event<Table>,
        context: &mut WorkloadContext<Machine>,
    ) {
        for resident in self.residents.iter_mut().filter(|resident| resident.node == at.node) {
            resident.lock.on_event(at.now, event);
            context.take_turn(at.node);
            if matches!(event, Event::SnapshotLoaded { .. }) && resident.change.is_none() {
                self.replicas.base.coverage.hit(Path::WaitedThroughSnapshot as usize);
            }
        }
    }

    /// Polls the locks of a node.
    pub(super) fn poll_residents(&mut self, at: At, turn: &mut Turn<'_, Machine>) -> Check {
        let mut node = Recording::new(turn, |request| {
            let Request::Command(command) = request else { panic!("a lock makes commands only") };
            Request::Command(command.clone())
        });
        let mut changes = Vec::new();
        for resident in self.residents.iter_mut().filter(|resident| resident.node == at.node) {
            let Some(change) = resident.lock.poll(at.now, &mut node) else { continue };
            resident.on_change(change)?;
            changes.push(change);
        }
        self.residents.retain(|resident| resident.lock.deadline().is_some());

        for (request, ticket) in node.requests {
            self.replicas.on_submitted_in_turn(at, &request, ticket);
        }
        for change in changes {
            match change {
                LockChange::Acquired(_) => self.hit(Path::AcquiredOnNode),
                LockChange::Lost(_) => self.hit(Path::LostOnNode),
                LockChange::Ended(_) => {}
            }
        }
        self.check_residents(at.now)
    }

    /// Compares the locks that are held with the latest state of the lock table.
    pub(super) fn check_residents(&self, now: Instant) -> Check {
        let table = &self.replicas.reference.model;
        // The reference learns of an entry only when a node completes its step.
        let is_known = |token: &Token| table.last.is_some_and(|last| last.index.get() >= token.get());

        for resident in &self.residents {
            let Some(token) = resident.lock.token(now).filter(is_known) else { continue };
            let tokens = Vec::from_iter(table.model.holders(&resident.name).map(|holder| holder.token));
            ensure(tokens == [Some(token)], "a lock that has a token is held, and by nobody else", || {
                format!("{tokens:?} in the table, and {resident:?}")
            })?;
        }
        Ok(())
    }
}
