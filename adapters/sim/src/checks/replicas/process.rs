//! The life of the program on a host: its starts, the turns of its driver, its jobs, and its ends.

use super::probe::{Probe, wall_time};
use super::programs::Look;
use super::{Cluster, Fault, Path, SECOND, Settings};
use crate::checks::application::Checkable;
use crate::nodes::HostPath;
use crate::nodes::host::{Loss, Process};
use crate::nodes::network::{Listener, address_of};
use crate::nodes::runtime::{self, Simulated, SimulatedIo};
use crate::nodes::storage::WatchedStorage;
use crate::world::clock::SkewedClock;
use crate::world::replay::Topic;
use crate::{BrokenInvariant, Check, Happening, NodeView, ensure};
use quorate::cluster::Rejection;
use quorate_disk::Options;
use quorate_driver::replica::{Error, Replica, ReplicaBuilder, StateService};
use quorate_driver::{Clock, DiskStorage, Driver, StopReason};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// A driver that takes this many turns within [`SPIN_MICROS`] waits for nothing.
const MAX_TURNS: u64 = 5_000;
const SPIN_MICROS: u64 = 50_000;

pub(super) type Node<S> = Replica<Probe<S>, Simulated>;

/// The task of a driver.
struct Runner<S: Checkable> {
    driver: Driver<quorate_driver::RawNode<StateService<Probe<S>>>, SimulatedIo>,
    /// The next reading of its clock, if that was made before a pause.
    late_reading: Arc<Mutex<Option<u64>>>,
    /// The earliest time of the next turn, and the one for which the task is woken.
    next_turn: (u64, u64),
    /// The turns since a time.
    turns: (u64, u64),
}

impl<S: Checkable> Cluster<S> {
    /// Starts the program again whenever it has ended.
    pub(super) async fn supervise(self: Rc<Self>, at: usize) -> Check {
        // Bounded by the run.
        loop {
            let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
            self.host(at).process.waker = Some(waker);
            self.host(at).is_off = false;
            if let Some(mut runner) = self.start(at)? {
                self.spawn(Rc::clone(&self).watch_changes(at));
                poll_fn(|context| self.poll_turn(at, &mut runner, context)).await?;
                let has_crashed = self.host(at).process.crash.is_some();
                let node = self.node(at).expect("it has started");
                let process = &self.hosts[at];
                let has_work = !process.borrow().process.jobs.is_empty()
                    || process.borrow().process.open_state.strong_count() > 0;
                self.crash(at, false, None);
                drop(runner);
                if !has_crashed {
                    self.check_stop(at, &node.node().stopped().await, has_work)?;
                }
            }
            let restart_at = self.clean_up(at, &self.nodes[at]);
            self.tasks.sleep_until(restart_at).await;
        }
    }

    pub(super) fn node(&self, at: usize) -> Option<Node<S>> {
        self.nodes[at].borrow().clone()
    }

    /// Returns `None` if a fault has prevented the start.
    fn start(self: &Rc<Self>, at: usize) -> Result<Option<Runner<S>>, BrokenInvariant> {
        self.trace.borrow_mut().note(at, || Happening::Start);
        let (now, disk, drift) = (self.now(), Arc::clone(&self.host(at).disk), self.faults.max_drift_ppm);
        let drift = self.below(2 * u64::from(drift) + 1) as i32 - drift as i32;
        if drift != 0 {
            self.hit(Fault::ClockDrifted);
        }
        if now > 0 && self.befalls(at, self.faults.aimed / 2, "is about to lose power as it starts") {
            self.cut_power_after(at, self.below(20) as usize);
        }
        let (time, date, skew) = (self.tasks.clock(), self.tasks.clock(), SkewedClock::new(now, 0, drift));
        let late_reading = Arc::<Mutex<Option<u64>>>::default();
        let late = Arc::clone(&late_reading);
        let clock = Clock::new(move || {
            skew.read(late.lock().expect("no panic holds it").take().unwrap_or_else(&time))
        })
        .with_wall_time(move || wall_time(at, date()));
        disk.set_time(Duration::from_micros(now));
        let release = self.host(at).release;
        self.host(at).process.release = release;
        let seed = self.rng.borrow_mut().next_u64();
        let started = runtime::start(clock, seed, pin!(self.build(at)));
        let is_cut_off = self.check_power(at, HostPath::CrashInStart);
        match started {
            (Poll::Ready(Ok(node)), Some(launch)) => {
                self.nodes[at].replace(Some(node));
                self.host(at).process.listener = Some(Listener::default());
                let driver = launch.driver(self.io(at, false));
                Ok(Some(Runner { driver, late_reading, next_turn: (0, 0), turns: (0, now) }))
            }
            (failed, _) => {
                let is_excused = is_cut_off || now < self.host(at).full_until || self.replace_old_release(at);
                ensure(is_excused, "a node starts", || format!("n{}: {failed:?}", at + 1))?;
                self.crash(at, false, None);
                Ok(None)
            }
        }
    }

    pub(super) fn io(self: &Rc<Self>, at: usize, is_client: bool) -> SimulatedIo {
        let (site, cluster) = (Rc::clone(&self.site), Rc::clone(self));
        let Settings { window_bytes, outgoing_bytes, .. } = self.settings;
        SimulatedIo { site, cluster, window_bytes, outgoing_bytes, at, is_client, timer: (0, 0) }
    }

    /// As a program does it, but with small segments and queues.
    async fn build(&self, at: usize) -> Result<Node<S>, Error> {
        let (settings, directory) = (&self.settings, self.host(at).directory.clone());
        let options = Options {
            first_segment_bytes: 32 << 10,
            reserve_bytes: 16 << 10,
            max_record_bytes: (4_000 * (64 + settings.command_bytes)).min(80 << 20) as u32,
            ..Options::default()
        };
        let options = Options { segment_bytes: u64::from(options.max_record_bytes) + (16 << 10), ..options };
        let storage = DiskStorage::open_managed_in(Arc::clone(&self.host(at).disk), options)?;
        let release = self.host(at).process.release;
        let listed = (0..self.hosts.len()).filter(|other| *other != at || !settings.is_initialized);
        let builder = Node::at(address_of(at).to_string(), directory)
            .cluster(listed.map(|host| address_of(host).to_string()))
            .storage(WatchedStorage(storage, Arc::clone(&self.host(at).process.storage)))
            .serve_query::<Look>()
            .rejoin()
            .max_version(release)
            .timeout(Duration::from_micros(settings.timeout_micros))
            .election_timeout(Duration::from_micros(settings.election_micros))
            .snapshot_entries(settings.snapshot_entries)
            .log_on_disk(settings.log_bytes)
            .limits(|limits| {
                limits.backlog_bytes = settings.backlog_bytes;
                limits.event_bytes = settings.event_bytes;
                limits.storage_bytes = settings.storage_bytes;
                limits.outgoing_bytes = settings.outgoing_bytes;
            });
        let builder = settings.leases.of(at as u64).into_iter().fold(builder, ReplicaBuilder::lease_reads);
        let is_first = settings.is_initialized && at == 0 && self.now() == 0;
        if is_first { builder.init()? } else { builder }.start().await
    }

    /// Returns `Ready` when the process has ended.
    fn poll_turn(&self, at: usize, runner: &mut Runner<S>, context: &mut Context<'_>) -> Poll<Check> {
        let (now, paused_until) = (self.now(), self.host(at).paused_until);
        if self.host(at).process.crash.is_some() {
            return Poll::Ready(Ok(()));
        }
        ready!(self.tasks.poll_time(runner.next_turn.0.max(paused_until), &mut runner.next_turn.1, context));
        self.rng.borrow().turn_to(Topic::Node(at));
        let batch = if self.is_calm() { 0 } else { self.below(self.faults.max_batch_micros) };
        runner.next_turn.0 = now + 1 + batch + self.host(at).slow.at(now);
        let (turns, since) = runner.turns;
        runner.turns = if now < since + SPIN_MICROS { (turns + 1, since) } else { (0, now) };
        ensure(turns < MAX_TURNS, "a node does not spin", || format!("{:?}", runner.driver))?;
        // A pause may begin just after the driver has read its clock. Only leases depend on that.
        if let Some(paused_at) =
            self.host(at).paused_at.take().filter(|_| self.settings.leases.drift_percent.is_some())
        {
            *runner.late_reading.lock().expect("no panic holds it") = Some(paused_at);
        }
        let polled = runner.driver.poll(context);
        self.observe(at)?;
        polled.map(Ok)
    }

    /// Records the state of a node. Fails if the node has a new ID although no fault has damaged its data:
    /// the cluster would heal, and so hide the defect.
    fn observe(&self, at: usize) -> Check {
        let node = self.nodes[at].borrow();
        let Some(node) = &*node else { return Ok(()) };
        self.trace.borrow_mut().record(|recorder| {
            let (status, applied) = (node.status(), self.host(at).process.applied);
            let view = NodeView::labelled(if status.is_leader { "Leader" } else { "Follower" });
            let view = view.field("id", &status.id).field("applied", &applied);
            recorder.state(at as u8 + 1, view.field("problems", &status.problems));
        });
        let (mut host, id) = (self.host(at), node.node().id());
        if id.get() == 0 || host.member.is_some_and(|(_, known)| known == id) {
            return Ok(());
        }
        let member = node.node().status().member;
        let Some(before) = std::mem::replace(&mut host.member, member) else { return Ok(()) };
        self.reach(if host.process.calls > 0 { Path::NewIdWhileRunning } else { Path::NewId });
        ensure(matches!(host.loss, Some(Loss::Identity(_))), "a node with its data keeps its ID", || {
            format!("n{} was {before:?}, and is {member:?}", at + 1)
        })
    }

    fn check_stop(&self, at: usize, reason: &StopReason, has_work: bool) -> Check {
        if matches!(reason, StopReason::Rejected(Rejection::TooOld(_))) && self.replace_old_release(at) {
            return Ok(());
        }
        let host = self.host(at);
        let Process { has_failed, is_shutting_down, .. } = host.process;
        // The node gives up after five seconds.
        let was_held =
            host.hung_until.values().chain([&host.paused_until]).any(|until| *until + SECOND > self.now())
                || host.slow_application.at(self.now()) > 0;
        let path = match reason {
            StopReason::Shutdown if is_shutting_down => {
                ensure(!has_work, "a node has closed its files when it has shut down", || {
                    format!("n{}", at + 1)
                })?;
                Path::ShutDown
            }
            StopReason::Storage(_) if has_failed || is_shutting_down && was_held => Path::StorageFailed,
            // A new log needs space.
            StopReason::Storage(error)
                if error.is_full() && (host.loss.is_some() || host.member.is_none()) =>
            {
                Path::StorageFailed
            }
            StopReason::Application(_) if has_failed || is_shutting_down && was_held => {
                Path::ApplicationFailed
            }
            StopReason::Rejected(Rejection::Removed) if host.loss.is_some() => Path::Removed,
            _ => return ensure(false, "a node stops only for a reason", || format!("n{}: {reason}", at + 1)),
        };
        self.reach(path);
        Ok(())
    }
}
