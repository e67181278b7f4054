//! The clients of a cluster and of its successors, and the invariants about their answers.
//!
//! Each remote client does one thing, so the first of its requests that meets a successor is known.

use super::{Command, Handle, Succession, address};
use crate::operator::Runbook;
use quorate::CommandIndex;
use quorate_node::replica::{Client, Error, ErrorKind, LockGuard};
use quorate_sim::nodes::SECOND;
use quorate_sim::{BrokenInvariant, Check, ensure, excused};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

const LEASE_MICROS: u64 = 3 * SECOND;

/// The observations of the clients. Those of commands are in the [generations](super::Generation).
#[derive(Default)]
pub(super) struct Clients {
    /// The number of the latest command.
    pub(super) last_number: Cell<u32>,
    /// All guards so far, by their tokens.
    grants: RefCell<BTreeMap<u64, Weak<LockGuard>>>,
    /// The times of the latest successes of the remote clients.
    written_at: Cell<u64>,
    watched_at: Cell<u64>,
    granted_at: Cell<u64>,
}

impl Succession {
    /// Connects the remote clients to the first cluster, and then lets the operator begin.
    pub(super) async fn run_clients(self: Rc<Self>) -> Check {
        self.spawn(Rc::clone(&self).write_at_nodes());
        self.spawn(Rc::clone(&self).hold_lock(None));
        self.spawn(Rc::clone(&self).check_exclusion());

        self.spawn(Rc::clone(&self).write_remotely(self.client().await?));
        self.spawn(Rc::clone(&self).watch(self.client().await?));
        self.spawn(Rc::clone(&self).hold_lock(Some(self.client().await?)));
        self.run_operator().await
    }

    /// Waits until each remote client has succeeded once more.
    pub(super) async fn await_clients(&self) -> Check {
        let began = self.now();
        for (invariant, succeeded_at) in [
            ("a client continues without a restart", &self.clients.written_at),
            ("a watch continues or fails", &self.clients.watched_at),
            ("a lock is granted again", &self.clients.granted_at),
        ] {
            self.retry(invariant, async || (succeeded_at.get() > began).then_some(())).await?;
        }
        Ok(())
    }

    async fn client(&self) -> Result<Handle, BrokenInvariant> {
        let connect = async || self.connect(self.any_host(), Client::of(self.all().map(address))).await.ok();
        self.retry("a client connects", connect).await
    }

    /// The handle with which the program on some host uses its own node.
    fn local_handle(&self) -> Option<Handle> {
        let at = self.any_member();
        self.node(at).filter(|_| self.stranger.get() != Some(at)).map(|node| Handle::clone(&node))
    }

    pub(super) fn new_command(&self) -> Command {
        self.clients.last_number.update(|number| number + 1);
        Command::Append(self.clients.last_number.get())
    }

    /// Sends a new command with `send`, and checks its reply. Returns the generation that has answered.
    pub(super) async fn write(
        &self,
        send: impl AsyncFnOnce(Command) -> Result<(CommandIndex, Vec<u32>), Error>,
    ) -> Result<usize, Error> {
        let current = self.generations.borrow().len() - 1;
        let sent_at = self.now();
        let (index, numbers) = send(self.new_command()).await?;

        let generation = self.generation_of(index.get());
        let is_current = generation >= current || self.excuses_old_cluster(generation, sent_at);
        self.expect(ensure(is_current, "one cluster serves", || format!("an old one commits {index}")));
        self.expect(self.generations.borrow_mut()[generation].on_state(&numbers));
        Ok(generation)
    }

    /// Old nodes cannot know of a successor that is switched off. So they may grant a request that was sent
    /// before their stop.
    fn excuses_old_cluster(&self, generation: usize, sent_at: u64) -> bool {
        let has_returned = self.generations.borrow()[generation].returned_until >= Some(sent_at);
        excused(has_returned, "all old hosts return: they serve while the successor is off")
    }

    async fn write_at_nodes(self: Rc<Self>) -> Check {
        // Bounded by the run, like the other loops.
        loop {
            self.linger(1).await;
            if let Some(node) = self.local_handle() {
                self.tasks.within(SECOND, self.write(async |command| node.command(command).await)).await;
            }
        }
    }

    async fn write_remotely(self: Rc<Self>, client: Handle) -> Check {
        let mut previous = 0;
        let mut restores = 0;
        loop {
            match self.write(async |command| client.command(command).await).await {
                Ok(generation) => {
                    let detail = || format!("cluster {generation} after {previous}, and {restores} errors");
                    ensure(
                        generation >= previous,
                        "a client stays with its cluster or its successor",
                        detail,
                    )?;
                    let passed = generation - previous;
                    let is_told = (passed.min(1)..=passed).contains(&restores);
                    ensure(is_told, "a caller hears of a restore once", detail)?;

                    previous = generation;
                    restores = 0;
                    self.clients.written_at.set(self.now());
                }
                Err(error) if error.kind() == ErrorKind::Restored => restores += 1,
                Err(_) => {}
            }
            self.linger(1).await;
        }
    }

    async fn watch(self: Rc<Self>, client: Handle) -> Check {
        loop {
            self.linger(1).await;
            let Ok(index) = client.index().await else { continue };

            let mut watch = client.watch::<usize>("length", index);
            let mut last = None;
            let error = loop {
                let event = match watch.next().await {
                    Ok(event) => event,
                    Err(error) if error.kind().is_transient() => continue,
                    Err(error) => break error,
                };
                let is_next = last.is_none_or(|last| event.value == last + 1);
                let is_own = self.generation_of(event.index.get()) == self.generation_of(index.get());
                ensure(is_next && is_own, "a watch has the events of one cluster", || format!("{event:?}"))?;

                last = Some(event.value);
                self.clients.watched_at.set(self.now());
            };
            let is_documented = matches!(error.kind(), ErrorKind::TooOld | ErrorKind::OtherCluster);
            ensure(is_documented, "a watch fails as documented", || error.to_string())?;
        }
    }

    /// Takes the lock again and again: with a remote client, or else at any node.
    async fn hold_lock(self: Rc<Self>, client: Option<Handle>) -> Check {
        loop {
            self.linger(1).await;
            let Some(handle) = client.clone().or_else(|| self.local_handle()) else { continue };

            let highest = self.clients.grants.borrow().keys().next_back().copied();
            let sent_at = self.now();
            let request = handle.lock_with_ttl("job", Duration::from_micros(LEASE_MICROS));
            let Ok(guard) = request.await.map(Rc::new) else { continue };
            let token = guard.token();
            let is_new = self.clients.grants.borrow_mut().insert(token, Rc::downgrade(&guard)).is_none();
            let has_risen =
                Some(token) > highest || self.excuses_old_cluster(self.generation_of(token), sent_at);
            ensure(is_new && has_risen, "fencing tokens rise", || format!("{token} after {highest:?}"))?;
            if client.is_some() {
                self.clients.granted_at.set(self.now());
            }

            let hold_micros = if self.happens(300_000) { 3 * LEASE_MICROS } else { LEASE_MICROS / 10 };
            self.tasks.within(hold_micros, self.work_under(&handle, &guard)).await.transpose()?;
        }
    }

    /// Returns when the guard is lost.
    async fn work_under(&self, holder: &Handle, guard: &LockGuard) -> Check {
        let own = self.generation_of(guard.token());
        let detail = || format!("{guard:?}");
        while !guard.remaining().is_zero() {
            self.linger(1).await;
            if let Some(node) = self.local_handle()
                && let Ok(generation) =
                    self.write(async |command| node.command_under(guard, command).await).await
            {
                ensure(generation == own, "a guard of another cluster fences no command", detail)?;
            }

            if let Some(Ok(index)) = self.tasks.within(SECOND, holder.index()).await {
                let is_right = self.generation_of(index.get()) == own || guard.remaining().is_zero();
                ensure(is_right, "a client that meets a successor loses its guards", detail)?;
            }
        }
        Ok(())
    }

    /// A successor cannot know the last grants, so they overlap with its own ones for up to a lease.
    async fn check_exclusion(self: Rc<Self>) -> Check {
        loop {
            self.tasks.sleep(20_000).await;
            let guards = Vec::from_iter(self.clients.grants.borrow().values().filter_map(Weak::upgrade));
            let valid = guards.iter().filter(|guard| !guard.remaining().is_zero());
            let granters = Vec::from_iter(valid.map(|guard| self.generation_of(guard.token())));
            let detail = || format!("{guards:?}");
            ensure(granters.is_sorted_by(|one, next| one < next), "a lock has one holder", detail)?;

            for granter in granters {
                let Some(replaced_at) = self.generations.borrow().get(granter + 1).map(|next| next.began_at)
                else {
                    continue;
                };
                let is_recent = self.now() <= replaced_at + LEASE_MICROS;
                let is_excused = excused(is_recent, "restore or recovery: an old guard lasts for its lease")
                    || self.excuses_old_cluster(granter, self.now() - LEASE_MICROS);
                ensure(is_excused, "a successor renews no guard of the old cluster", detail)?;
            }
        }
    }
}
