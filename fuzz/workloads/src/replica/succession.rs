//! Clients that outlive their cluster, or that meet an unrelated one at a former address.
//!
//! Each client does one thing, so the first of its requests that meets another cluster is known: one sends
//! commands, one watches, and two compete for a lock.

mod operations;

use quorate::replicated::WallClock;
use quorate::{CommandIndex, EntryMeta, Event, State};
use quorate_node::StopReason;
use quorate_node::replica::{Client, ClientHandle, Error, ErrorKind, LockGuard, Replica, ReplicaBuilder};
use quorate_sim::nodes::{
    self, Harness, LOOPBACK, Nodes, Origin, Program, SECOND, Setup, Simulated, address_of,
};
use quorate_sim::{BrokenInvariant, Check, Outcome, Simulation, ensure};
use serde::{Deserialize, Serialize};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Deref;
use std::rc::{Rc, Weak};
use std::time::Duration;

const LEASE_MICROS: u64 = 3 * SECOND;
const LOCK: &str = "job";
const HOLDERS: usize = 2;
/// A healthy cluster needs far less to serve a client again.
const LIVENESS_MICROS: u64 = 60 * SECOND;

type Node = Replica<Counter, Simulated>;
type Handle = ClientHandle<Counter>;

/// Counts its commands, and emits each count.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Counter {
    count: u64,
    /// The positions of the last ticks.
    ticks: VecDeque<CommandIndex>,
    #[serde(skip)]
    events: Vec<Event>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Command {
    Count,
    /// Counts, and then panics.
    Panic,
}

impl State for Counter {
    type Command = Command;
    type Reply = u64;

    fn tick(&mut self, entry: EntryMeta) {
        self.ticks.push_front(entry.index);
        self.ticks.truncate(256);
    }

    fn apply(&mut self, _: EntryMeta, command: &Command) -> u64 {
        self.count += 1;
        if *command == Command::Panic {
            // Unlike `panic!`, this neither prints nor ends a fuzzer.
            std::panic::resume_unwind(Box::new("a defect of the application"));
        }

        self.events.push(Event::new("count", &self.count));
        self.count
    }

    fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}

struct Succession {
    nodes: Nodes<Node>,
    snapshot_entries: usize,
    /// The setting `listen` for the next start.
    listen: Cell<&'static str>,
    /// The log may have a command that panics.
    is_poisoned: Cell<bool>,
    /// The host that runs an unrelated cluster.
    stranger: Cell<Option<usize>>,
    /// The time at which the successor has started.
    restored_at: Cell<Option<u64>>,
    /// The entry of the last command that was acknowledged.
    acknowledged: Cell<CommandIndex>,
    has_watch_failed: Cell<bool>,
    /// All grants in their order.
    grants: RefCell<Vec<Grant>>,
}

struct Grant {
    holder: usize,
    token: u64,
    guard: Weak<LockGuard>,
}

pub(super) fn run(mut simulation: Simulation) -> Outcome {
    nodes::run(Succession {
        snapshot_entries: simulation.rng().choose(&[16, 400]),
        nodes: Nodes::new(simulation, Setup::default()),
        listen: Cell::new(LOOPBACK),
        is_poisoned: Cell::new(false),
        stranger: Cell::new(None),
        restored_at: Cell::new(None),
        acknowledged: Cell::default(),
        has_watch_failed: Cell::new(false),
        grants: RefCell::default(),
    })
}

impl Program for Succession {
    type Node = Node;

    async fn build(&self, at: usize) -> Result<Node, Error> {
        let builder = self.builder(at).storage(self.open_storage(at)?);
        if self.stranger.get() == Some(at) {
            return builder.alone().start().await;
        }
        // Fewer than three nodes cannot bootstrap from a list.
        let is_initialized = self.hosts.len() < 3;
        let listed = self.all().filter(|other| *other != at || !is_initialized);
        let builder = builder.cluster(listed.map(address));
        let is_first = is_initialized && at == 0 && self.now() == 0;
        if is_first { builder.init()? } else { builder }.start().await
    }

    async fn shutdown(node: &Node) -> Result<(), Error> {
        node.shutdown().await
    }

    async fn check_stop(&self, at: usize, node: Node, _: bool) -> Check {
        let reason = node.node().stopped().await;
        if matches!(reason, StopReason::Application(_)) && self.is_poisoned.get() {
            return Ok(());
        }
        self.check_stop_reason(at, &reason)
    }

    fn spawn_tasks(self: &Rc<Self>) {
        self.spawn(Rc::clone(self).operate_during_faults());
    }

    async fn run_scenarios(self: &Rc<Self>) -> Check {
        self.await_members().await?;
        match self.seed % 32 {
            6 => return self.try_operations().await,
            22 => return self.try_poison().await,
            _ => {}
        }

        self.spawn(Rc::clone(self).send_commands(self.client().await?));
        self.spawn(Rc::clone(self).watch(self.client().await?));
        for holder in 0..HOLDERS {
            self.spawn(Rc::clone(self).hold_lock(holder, self.client().await?));
        }
        self.spawn(Rc::clone(self).check_exclusion());
        self.await_progress().await?;

        if self.hosts.len() >= 3 && self.below(3) == 0 {
            self.try_stranger().await
        } else {
            self.try_successor().await
        }
    }

    fn leader(&self) -> Option<usize> {
        self.all().find(|at| self.node(*at).is_some_and(|node| node.status().is_leader))
    }
}

/// The scenarios.
impl Succession {
    /// An unrelated cluster of the same program gets the address of a member, and the others restart.
    async fn try_stranger(self: &Rc<Self>) -> Check {
        let at = self.any_host();
        self.wipe(at);
        self.stranger.set(Some(at));
        self.start(at)?;

        for other in self.all().filter(|other| *other != at) {
            self.stop(other);
            self.tasks.sleep(self.below(2 * LEASE_MICROS)).await;
            self.start(other)?;
            self.await_progress().await?;
        }

        let count = self.running(at).read(|counter| counter.count).await;
        ensure(count == Ok(0), "a client writes to no unrelated cluster", || format!("{count:?}"))
    }

    /// The cluster is lost, and its successor gets the same addresses.
    async fn try_successor(self: &Rc<Self>) -> Check {
        let backup = self.backup_file(0);
        let written = match self.below(2) {
            0 => self.running(self.any_host()).backup(&backup, None).await.map_err(std::io::Error::other),
            _ => self.download_backup(&backup).await,
        };
        ensure(written.is_ok(), "a healthy cluster writes a backup", || format!("{written:?}"))?;
        self.tasks.sleep(self.below(2 * LEASE_MICROS)).await;

        // The survivor may lack the last grants.
        let survivor = self.any_host();
        let lost_at = self.now() + self.below(self.choose(&[1, LEASE_MICROS]));
        self.isolate(survivor, lost_at);
        self.tasks.sleep_until(lost_at).await;
        let old_guard = self.grants.borrow().last().and_then(|grant| grant.guard.upgrade());
        let old_disks = Vec::from_iter(self.all().map(|at| self.host(at).disk.after_process_death()));
        let mut directories = Vec::from_iter(self.all().map(|at| self.retire(at)));
        self.tasks.sleep(self.below(SECOND)).await;

        let origin = match self.below(2) {
            0 => Origin::Backup(backup),
            _ => Origin::Survivors(vec![directories.swap_remove(survivor)]),
        };
        self.bootstrap(&origin)?;
        if let Some(guard) = old_guard {
            let result = self.client().await?.command_under(&guard, Command::Count).await;
            let is_refused = result.as_ref().is_err_and(|error| !error.may_have_taken_effect());
            ensure(is_refused, "a guard of the old cluster fences no command", || format!("{result:?}"))?;
        }
        self.await_progress().await?;
        self.soon("a watch of the old cluster fails", || self.has_watch_failed.get()).await?;

        // A client that has not met the successor would rightly stay with the old nodes.
        for holder in 0..HOLDERS {
            let is_new = |grant: &Grant| grant.holder == holder && is_of_successor(grant.token);
            self.soon("a successor grants to each client", || self.grants.borrow().iter().any(is_new))
                .await?;
        }

        // Against the guide, an operator starts the old nodes again.
        for at in self.all() {
            self.wipe(at);
        }
        for (at, disk) in old_disks.into_iter().enumerate() {
            self.restart_with(at, disk)?;
        }
        self.tasks.sleep(2 * LEASE_MICROS).await;
        Ok(())
    }

    fn bootstrap(self: &Rc<Self>, origin: &Origin) -> Check {
        let first = self.any_host();
        let started = self.start_with(first, async {
            self.bootstrap_from(first, self.builder(first), origin)?.start().await
        });
        ensure(started.is_ok(), "a new cluster starts", || format!("{origin:?}: {started:?}"))?;
        self.restored_at.set(Some(self.now()));

        for at in self.all().filter(|at| *at != first) {
            let started = self.start_with(at, async {
                self.builder(at).storage(self.open_storage(at)?).cluster([address(first)]).start().await
            });
            ensure(started.is_ok(), "a node joins a new cluster", || format!("{started:?}"))?;
        }
        Ok(())
    }

    async fn await_members(&self) -> Check {
        let is_member = |at| {
            // A shutdown that began during the faults may end after them.
            let is_shutting_down = self.host(at).process.is_shutting_down;
            !is_shutting_down && self.node(at).is_some_and(|node| node.status().id.is_some())
        };
        self.soon("the cluster heals", || self.all().all(is_member)).await?;
        for at in self.all() {
            let is_ready = self.tasks.within(LIVENESS_MICROS, self.running(at).ready()).await;
            ensure(is_ready == Some(Ok(())), "the cluster heals", || format!("n{}: {is_ready:?}", at + 1))?;
        }
        // Learners become voters.
        self.tasks.sleep(2 * SECOND).await;
        Ok(())
    }

    /// Waits for another acknowledged command, and for another grant of the lock.
    async fn await_progress(&self) -> Check {
        let acknowledged = self.acknowledged.get();
        let grants = self.grants.borrow().len();
        self.soon("a client continues without a restart", || self.acknowledged.get() > acknowledged).await?;
        self.soon("a lock is granted again", || self.grants.borrow().len() > grants).await
    }

    async fn soon(&self, invariant: &'static str, holds: impl Fn() -> bool) -> Check {
        let deadline = self.now() + LIVENESS_MICROS;
        while !holds() {
            ensure(self.now() < deadline, invariant, || {
                self.all().filter_map(|at| self.node(at)).map(|node| node.status().to_string()).collect()
            })?;
            self.tasks.sleep(20_000).await;
        }
        Ok(())
    }

    fn builder(&self, at: usize) -> ReplicaBuilder<Counter, Simulated> {
        let directory = self.host(at).directory.clone();
        Node::at(address(at), directory)
            .listen(self.listen.get())
            .serve_clients()
            .rejoin()
            .snapshot_entries(self.snapshot_entries)
    }

    fn running(&self, at: usize) -> Node {
        self.node(at).expect("a healthy node runs")
    }
}

/// The clients, and the invariants about their answers.
impl Succession {
    async fn client(&self) -> Result<Handle, BrokenInvariant> {
        let client = self.connect(self.any_host(), Client::of(self.all().map(address))).await;
        client.map_err(|error| BrokenInvariant { invariant: "a client connects", detail: error.to_string() })
    }

    async fn send_commands(self: Rc<Self>, client: Handle) -> Check {
        let mut restores = 0;
        // Bounded by the run, like the other loops.
        loop {
            match client.command_with_index(Command::Count).await {
                Ok((_, index)) => {
                    let detail = || format!("entry {index} after {restores} errors");
                    let is_later = index > self.acknowledged.replace(index);
                    ensure(is_later, "a client stays with its cluster or its successor", detail)?;
                    let expected = u32::from(is_of_successor(index.get()));
                    ensure(restores == expected, "a caller hears of a restore once", detail)?;
                }
                Err(error) if error.kind() == ErrorKind::Restored => restores += 1,
                Err(_) => {}
            }
            self.tasks.sleep(self.below(self.choose(&[1_000, 300_000]))).await;
        }
    }

    async fn watch(self: Rc<Self>, client: Handle) -> Check {
        let Ok(index) = client.index().await else { return ensure(false, "a watch begins", String::new) };
        let mut watch = client.watch::<u64>("count", index);
        let mut last = None;
        let error = loop {
            let event = match watch.next().await {
                Ok(event) => event,
                Err(error) if error.kind().is_transient() => continue,
                Err(error) => break error,
            };
            let is_next = last.replace(event.value).is_none_or(|last| event.value == last + 1);
            let is_own = is_next && !is_of_successor(event.index.get());
            ensure(is_own, "a watch has the events of one cluster", || format!("{event:?}"))?;
        };
        self.has_watch_failed.set(true);
        ensure(error.kind() == ErrorKind::TooOld, "a watch fails as too old", || error.to_string())
    }

    async fn hold_lock(self: Rc<Self>, holder: usize, client: Handle) -> Check {
        loop {
            let Ok(guard) = client.lock_with_ttl(LOCK, Duration::from_micros(LEASE_MICROS)).await else {
                self.tasks.sleep(SECOND / 10).await;
                continue;
            };
            let guard = Rc::new(guard);
            let token = guard.token();
            let latest = self.grants.borrow().last().map_or(0, |grant| grant.token);
            ensure(token > latest, "fencing tokens rise", || format!("{token} after {latest}"))?;
            self.grants.borrow_mut().push(Grant { holder, token, guard: Rc::downgrade(&guard) });

            let hold_micros = self.choose(&[LEASE_MICROS / 3, 4 * LEASE_MICROS]);
            self.tasks.within(hold_micros, self.work_under(&client, &guard)).await.transpose()?;
        }
    }

    /// Returns when the guard is lost.
    async fn work_under(&self, client: &Handle, guard: &LockGuard) -> Check {
        while !guard.remaining().is_zero() {
            if let Ok(index) = client.index().await {
                let is_own = is_of_successor(index.get()) == is_of_successor(guard.token());
                let is_lost = guard.remaining().is_zero();
                ensure(is_own || is_lost, "a client that meets a successor loses its guards", || {
                    format!("{guard:?} at entry {index}")
                })?;
            }
            self.tasks.sleep(self.below(LEASE_MICROS)).await;
        }
        Ok(())
    }

    /// A successor cannot know the last grants, so they overlap with its own ones for up to a lease.
    async fn check_exclusion(self: Rc<Self>) -> Check {
        loop {
            let is_valid = |grant: &&Grant| grant.guard.upgrade().is_some_and(|it| !it.remaining().is_zero());
            let valid = Vec::from_iter(self.grants.borrow().iter().filter(is_valid).map(|grant| grant.token));
            let (new, old): (Vec<u64>, Vec<u64>) = valid.iter().partition(|token| is_of_successor(**token));
            let has_lease_passed = self.restored_at.get().is_some_and(|at| self.now() > at + LEASE_MICROS);

            let detail = || format!("the guards {valid:?} are valid");
            ensure(old.len() <= 1 && new.len() <= 1, "a lock has one holder", detail)?;
            ensure(
                old.is_empty() || !has_lease_passed,
                "a successor renews no guard of the old cluster",
                detail,
            )?;
            self.tasks.sleep(20_000).await;
        }
    }
}

impl Deref for Succession {
    type Target = Nodes<Node>;

    fn deref(&self) -> &Self::Target {
        &self.nodes
    }
}

fn address(at: usize) -> String {
    address_of(at).to_string()
}

/// Returns true for an index or a token of a cluster that was bootstrapped with old data.
const fn is_of_successor(number: u64) -> bool {
    number >= WallClock::MIN_INDEX.get()
}
