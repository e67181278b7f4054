//! Starts, stops and deletes this machine's replica of one shard.

mod leader;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use quorate::cluster::{Operation, Problem, Rejection};
use quorate::machine::group::Stall;
use quorate::placement::shards::{REPLICAS, ReplicaCondition, Shard};
use quorate::{ClusterId, Instant, NodeId};
use tracing::{debug, error, info};

use super::factory::{Entrance, Factory};
use super::layout::{self, shard_directory_name};
use super::machine::{Finding, Machine, View, rounded};
use super::status::describe;
use crate::error::Error;
use crate::node::StopReason;
use crate::replica::{Replica, ReplicaHandle, ReplicaRuntime, StateMachine};
use crate::start::NodeKind;
use crate::sync::lock;

/// The time before a replica starts again. It doubles with each failure, until the replica has served.
const RESTART_DELAY: Duration = Duration::from_secs(1);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(16);
/// The time between two measurements of the files.
const MEASURE_INTERVAL: Duration = Duration::from_secs(5);
/// A problem is reported once it has lasted this long. A replica that joins causes brief ones.
const PROBLEM_DELAY: Duration = Duration::from_secs(2);
const MAX_PROBLEM_BYTES: usize = 512;

/// The running replicas of a machine, by shard.
pub(super) type LocalReplicas<S> = Mutex<BTreeMap<usize, ReplicaHandle<S>>>;

pub(super) struct Supervisor<S: StateMachine, R: ReplicaRuntime> {
    number: usize,
    machine: Arc<Machine>,
    factory: Arc<Factory<S, R>>,
    replicas: Arc<LocalReplicas<S>>,
    directory: PathBuf,
    running: Option<Running<S, R>>,
    /// The shard had no other member on this machine when the replica last started.
    is_first_copy: bool,
    /// The size of the directory, or `None` if it does not exist.
    disk_bytes: Option<u64>,
    measure_at: Instant,
    /// The last error, until the replica has served again or is deleted.
    failure: Option<Error>,
    /// The last time at which the running replica had no problem.
    healthy_at: Instant,
    restart_at: Instant,
    restart_delay: Duration,
}

struct Running<S: StateMachine, R> {
    replica: Replica<S, R>,
    entrance: Entrance,
}

/// What the assignment means for a replica.
enum Verdict {
    Run(Entrance),
    Delete,
    /// Stop it, and keep its files: they may have commands that the recovered shard lacks.
    Superseded,
    /// Neither start nor stop it.
    Wait,
}

impl<S: StateMachine, R: ReplicaRuntime> Supervisor<S, R> {
    pub(super) fn new(
        number: usize,
        machine: &Arc<Machine>,
        factory: &Arc<Factory<S, R>>,
        replicas: &Arc<LocalReplicas<S>>,
    ) -> Self {
        Self {
            number,
            machine: Arc::clone(machine),
            factory: Arc::clone(factory),
            replicas: Arc::clone(replicas),
            directory: machine.layout.shard_directory(number),
            running: None,
            is_first_copy: false,
            disk_bytes: None,
            measure_at: Instant::default(),
            failure: None,
            healthy_at: Instant::default(),
            restart_at: Instant::default(),
            restart_delay: RESTART_DELAY,
        }
    }

    /// Runs until the machine stops, and then shuts the replica down.
    pub(super) async fn run(mut self) -> Result<(), Error> {
        // Bounded by the life of the machine.
        loop {
            let view = self.machine.view();
            self.measure_if_due().await;
            // A machine that reports no files may be released, so it reports them before a slow start too.
            self.publish_finding(&view);

            if let Err(error) = self.reconcile(&view).await {
                self.on_failure(error);
            }
            self.publish_finding(&view);

            let continues = self.machine.unless_stopping(self.until_next_round(&view)).await.is_some();
            if !continues {
                return self.stop().await;
            }
        }
    }

    async fn until_next_round(&self, view: &View) {
        let shard = view.assignment.shards.get(self.number);
        if let (Some(Running { replica, .. }), Some(shard)) = (&self.running, shard)
            && view.is_confirmed
            && replica.status().is_leader
            && let Err(error) = leader::lead(&self.machine, self.number, shard, replica.node()).await
        {
            debug!(shard = self.number, "cannot follow the assignment: {error}");
        }

        if let (Some(Running { replica, .. }), Some(shard)) = (&self.running, shard)
            && self.should_initialize(view, shard)
            && let Err(reason) = replica.node().operate(Operation::Init).await
        {
            debug!(shard = self.number, "not initialized: {reason}");
        }

        let is_needed = shard.is_some_and(|shard| shard.needs(&self.machine.layout.address));
        if is_needed || self.disk_bytes.is_some() {
            return self.machine.pause().await;
        }
        let has_changed = |latest: &View| !Arc::ptr_eq(&latest.assignment, &view.assignment);
        self.machine.view.until(|latest| has_changed(latest).then_some(())).await;
    }

    /// The first machine of a new shard bootstraps it, and the others join.
    fn should_initialize(&self, view: &View, shard: &Shard) -> bool {
        // A restored shard has only one machine. If its directory is missing, no empty shard may replace it.
        let is_new = shard.cluster.is_none() && shard.machines.len() >= REPLICAS;
        let is_first = shard.machines.first() == Some(&self.machine.layout.address);
        view.is_confirmed && is_new && is_first
    }

    /// Makes the replica match the assignment.
    async fn reconcile(&mut self, view: &View) -> Result<(), Error> {
        if let Some(running) = &self.running {
            if !self.has_to_stop(running, view) {
                self.clear_failure_if_serving();
                return Ok(());
            }
            self.stop().await?;
        }

        // The replica may have got a new ID just before it stopped, so only the files count.
        let factory = Arc::clone(&self.factory);
        let directory = self.directory.clone();
        let member = R::unblock(move || factory.read_member(&directory)).boxed().await?;

        match self.verdict(view, member) {
            Verdict::Run(entrance) if self.machine.node.now() >= self.restart_at => {
                let shard = view.assignment.shards.get(self.number);
                let mut members = shard.iter().flat_map(|shard| &shard.members);
                self.is_first_copy = members.all(|(id, known)| {
                    known.machine != self.machine.layout.address || member.is_some_and(|(_, own)| own == *id)
                });
                self.start(entrance).await
            }
            Verdict::Delete => self.delete().await,
            Verdict::Superseded => Err(Error::setup(format!(
                "the shard was recovered without {}: move that directory away",
                self.directory.display()
            ))),
            Verdict::Run(_) | Verdict::Wait => Ok(()),
        }
    }

    fn has_to_stop(&self, running: &Running<S, R>, view: &View) -> bool {
        let has_stopped = running.replica.stopped().now_or_never().is_some();
        let status = running.replica.node().status();

        has_stopped
            || match self.verdict(view, status.member) {
                // A replica that is still empty must not bootstrap any more, or has to ask other machines.
                Verdict::Run(entrance) if status.member.is_none() => entrance != running.entrance,
                // A list from an old assignment may name machines that never join.
                Verdict::Run(entrance) => {
                    status.awaits_list && entrance.machines != running.entrance.machines
                }
                Verdict::Delete | Verdict::Superseded => true,
                Verdict::Wait => false,
            }
    }

    /// Decides about a replica that is this `member`, or has no ID.
    fn verdict(&self, view: &View, member: Option<(ClusterId, NodeId)>) -> Verdict {
        let address = self.machine.layout.address.as_str();
        let unknown = Shard::default();
        let shard = view.assignment.shards.get(self.number).unwrap_or(&unknown);
        let machines = shard.hosts().into_iter().map(String::from).collect();

        if let Some((cluster, id)) = member {
            if !view.assignment.is_placed() {
                return Verdict::Wait;
            }
            // The files of a member stay until its shard has reported the removal.
            if shard.has_removed(cluster, id) {
                return if view.is_confirmed { Verdict::Delete } else { Verdict::Wait };
            }
            if shard.superseded.contains(&cluster) {
                return Verdict::Superseded;
            }

            // A restored shard waits with its assignment, because several machines may have been restored.
            let is_restored = shard.cluster.is_none() && shard.machines.len() == 1;
            if is_restored && !view.is_confirmed {
                return Verdict::Wait;
            }

            // A recovered shard waits for no list: nobody joins it until the assignment has adopted it.
            let is_recovered =
                shard.cluster.is_some_and(|old| old != cluster && old.family() == cluster.family());
            let machines = if is_recovered { Vec::new() } else { machines };
            return Verdict::Run(Entrance { cluster: Some(cluster), machines });
        }

        // An old assignment may date from before the bootstrap.
        if !view.is_confirmed {
            Verdict::Wait
        } else if shard.needs(address) {
            // An empty replica of a bootstrapped shard only joins, with its cluster ID.
            let cluster = shard.cluster;
            Verdict::Run(Entrance { cluster, machines })
        } else if shard.cluster.is_some() && !shard.hosts().contains(address) {
            Verdict::Delete
        } else {
            Verdict::Wait
        }
    }

    async fn start(&mut self, entrance: Entrance) -> Result<(), Error> {
        self.restart_at = self.machine.node.now().after(RESTART_DELAY);
        self.healthy_at = self.machine.node.now();
        self.disk_bytes.get_or_insert(0);

        let factory = Arc::clone(&self.factory);
        let number = self.number;
        let for_job = entrance.clone();
        let builder = R::unblock(move || factory.member(number, &for_job)).boxed().await?;

        let replica = Replica::launch(builder).await?;
        lock(&self.replicas).insert(self.number, ReplicaHandle::clone(&replica));
        self.running = Some(Running { replica, entrance });
        Ok(())
    }

    /// Shuts the replica down. Fails if the replica had failed.
    async fn stop(&mut self) -> Result<(), Error> {
        let Some(Running { replica, .. }) = self.running.take() else { return Ok(()) };
        lock(&self.replicas).remove(&self.number);
        let result = replica.shutdown().await;

        if matches!(replica.node().stopped().await, StopReason::Rejected(Rejection::Removed)) {
            // The assignment soon shows the removal too.
            self.restart_at = self.machine.node.now().after(MAX_RESTART_DELAY);
            return Ok(());
        }
        result
    }

    async fn delete(&mut self) -> Result<(), Error> {
        if self.disk_bytes.is_some() {
            let directory = self.directory.clone();
            let deleted = R::unblock(move || layout::delete(&directory)).boxed().await;
            deleted.map_err(|error| {
                Error::setup_from(error).context(format!("cannot delete {}", self.directory.display()))
            })?;
            info!(shard = self.number, "deleted the files of a former replica");
        }

        *self = Self::new(self.number, &self.machine, &self.factory, &self.replicas);
        Ok(())
    }

    fn on_failure(&mut self, failure: Error) {
        if self.failure.as_ref() != Some(&failure) {
            error!(code = "Q205", shard = self.number, "{failure}");
        }

        self.failure = Some(failure);
        self.restart_at = self.machine.node.now().after(self.restart_delay);
        self.restart_delay = MAX_RESTART_DELAY.min(self.restart_delay * 2);
    }

    fn clear_failure_if_serving(&mut self) {
        let can_serve = |running: &Running<S, R>| running.replica.node().status().can_serve();
        if self.failure.is_some() && self.running.as_ref().is_some_and(can_serve) {
            self.failure = None;
            self.restart_delay = RESTART_DELAY;
        }
    }

    async fn measure_if_due(&mut self) {
        let now = self.machine.node.now();
        if now < self.measure_at {
            return;
        }

        let directory = self.directory.clone();
        self.disk_bytes =
            R::unblock(move || directory.exists().then(|| layout::size_bytes(&directory))).boxed().await;
        self.measure_at = now.after(MEASURE_INTERVAL);
    }

    fn publish_finding(&mut self, view: &View) {
        if self.disk_bytes.is_none() && self.failure.is_none() {
            lock(&self.machine.findings).remove(&self.number);
            return;
        }

        let shard = view.assignment.shards.get(self.number);
        let replica = self.running.as_ref().map(|running| &running.replica);
        let port = replica.map(|replica| Arc::clone(&replica.port));
        let mut condition = replica.map(|replica| self.examine(replica, shard)).unwrap_or_default();
        condition.disk_bytes = rounded(self.disk_bytes.unwrap_or_default());
        condition.problem = self.problem_to_report(condition.problem.take());

        let finding = Finding { condition, port, is_first_copy: self.is_first_copy };
        lock(&self.machine.findings).insert(self.number, finding);
    }

    /// The last failure, or else the `present` problem of the replica if that has lasted.
    fn problem_to_report(&mut self, present: Option<String>) -> Option<String> {
        let now = self.machine.node.now();
        if present.is_none() {
            self.healthy_at = now;
        }

        let lasting = present.filter(|_| now.since(self.healthy_at) >= PROBLEM_DELAY);
        let mut problem = self.failure.as_ref().map(ToString::to_string).or(lasting)?;
        problem.truncate(problem.floor_char_boundary(MAX_PROBLEM_BYTES));
        Some(problem)
    }

    fn examine(&self, replica: &Replica<S, R>, shard: Option<&Shard>) -> ReplicaCondition {
        let node = replica.node();
        let members = node.status();
        let status = replica.status();
        let moving = shard.and_then(|shard| shard.moving.as_ref());
        let is_target = moving.is_some_and(|moving| moving.to == self.machine.layout.address);

        let clusters = members.member.map(|(cluster, _)| cluster).zip(shard.and_then(|shard| shard.cluster));
        let problem = if clusters.is_some_and(|(own, recorded)| own != recorded) {
            Some(format!(
                "{} belongs to another cluster than the shard: stop the machine, and move it away",
                self.directory.display()
            ))
        } else {
            // A replica gets no entries while it receives the state.
            let is_expected = |problem: &&Problem| {
                is_target && matches!(problem, Problem::Stalled { stall: Stall::NoEntries, .. })
            };
            let defect = || replica.port.report(|report| report.defect.as_ref().map(Error::to_string));
            let problem = status.problems.iter().find(|problem| !is_expected(problem));
            problem.map(|problem| describe(problem, &shard_directory_name(self.number))).or_else(defect)
        };

        ReplicaCondition {
            is_leader: status.is_leader,
            can_serve: members.can_serve(),
            version: status.version,
            disk_bytes: 0,
            copied_bytes: if is_target { rounded(node.counters().bytes_in) } else { 0 },
            problem,
        }
    }
}
