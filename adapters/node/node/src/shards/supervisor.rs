//! Starts, stops and deletes this host's replica of one shard.

mod duty;
mod leader;
mod replacement;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select;
use quorate::cluster::{Level, Operation, Problem, Rejection, Stage};
use quorate::machine::group::Stall;
use quorate::placement::shards::{ReplicaCondition, Shard};
use quorate::{Instant, NodeId};
use tracing::{debug, info};

use super::admin::ShardPort;
use super::factory::{Entrance, Factory};
use super::host::{Finding, Host, View, rounded};
use super::layout::{self, shard_directory_name};
use super::status::describe;
use crate::error::Error;
use crate::node::StopReason;
use crate::problem::{Kind, incident};
use crate::replica::{Replica, ReplicaHandle, ReplicaLaunch, ReplicaRuntime, StateMachine};
use crate::sync::lock;
use duty::{Duty, StoredMember};
use replacement::Proposal;

/// The time before a replica starts again. It doubles with each failure, until the replica has served.
const RESTART_DELAY: Duration = Duration::from_secs(1);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(16);
/// The time between two measurements of the files.
const MEASURE_INTERVAL: Duration = Duration::from_secs(5);
/// A problem is reported once it has lasted this long. A replica that joins causes brief ones.
const PROBLEM_DELAY: Duration = Duration::from_secs(2);
const MAX_PROBLEM_BYTES: usize = 512;

/// The running replicas of a host, by shard.
pub(super) type LocalReplicas<S> = Mutex<BTreeMap<usize, ReplicaHandle<S>>>;

pub(super) struct Supervisor<S: StateMachine, R: ReplicaRuntime> {
    number: usize,
    host: Arc<Host>,
    factory: Arc<Factory<S, R>>,
    replicas: Arc<LocalReplicas<S>>,
    directory: PathBuf,
    running: Option<Running<S, R>>,
    /// Since the start of the replica, the assignment has shown no other member on this host at some time.
    has_kept_data: bool,
    /// The directory had no member of the shard's cluster when it was last read.
    lacks_data: bool,
    /// The directory has a prepared cluster, which the assignment has not accepted yet.
    proposal: Option<Proposal>,
    /// The size of the directory, or `None` if it does not exist.
    disk_bytes: Option<u64>,
    measure_at: Instant,
    /// The last error, until the replica has served again or is deleted.
    failure: Option<String>,
    /// The last time at which the running replica had no problem.
    healthy_at: Instant,
    restart_at: Instant,
    restart_delay: Duration,
}

struct Running<S: StateMachine, R> {
    replica: Replica<S, R>,
    entrance: Entrance,
}

impl<S: StateMachine, R: ReplicaRuntime> Supervisor<S, R> {
    pub(super) fn new(
        number: usize,
        host: &Arc<Host>,
        factory: &Arc<Factory<S, R>>,
        replicas: &Arc<LocalReplicas<S>>,
    ) -> Self {
        Self {
            number,
            host: Arc::clone(host),
            factory: Arc::clone(factory),
            replicas: Arc::clone(replicas),
            directory: host.layout.shard_directory(number),
            running: None,
            has_kept_data: false,
            lacks_data: false,
            proposal: None,
            disk_bytes: None,
            measure_at: Instant::default(),
            failure: None,
            healthy_at: Instant::default(),
            restart_at: Instant::default(),
            restart_delay: RESTART_DELAY,
        }
    }

    /// Runs until the host stops, and then shuts the replica down.
    pub(super) async fn run(mut self) -> Result<(), Error> {
        let host = Arc::clone(&self.host);
        // Bounded by the life of the host.
        loop {
            let view = host.view();
            self.measure_if_due().await;
            // A host that reports no files may be released, so it reports them before a slow start too.
            self.publish_finding(&view);

            if let Err(error) = self.reconcile(&view).await {
                self.on_failure(&error);
            }
            self.publish_finding(&view);

            let continues = host.unless_stopping(self.until_next_round(&view)).await.is_some();
            if !continues {
                return self.stop().await;
            }
        }
    }

    async fn until_next_round(&mut self, view: &View) {
        let shard = view.assignment.shards.get(self.number);
        if let Some(shard) = shard
            && view.is_confirmed
        {
            self.follow_assignment(shard).await;
            self.propose(shard).await;
        }

        let is_needed = shard.is_some_and(|shard| shard.needs(&self.host.layout.address));
        if is_needed || self.disk_bytes.is_some() {
            return self.host.pause().await;
        }
        let has_changed = |latest: &View| !Arc::ptr_eq(&latest.assignment, &view.assignment);
        self.host.view.until(|latest| has_changed(latest).then_some(())).await;
    }

    /// Lets the running replica bootstrap its shard, or change its members.
    async fn follow_assignment(&self, shard: &Shard) {
        let Some(Running { replica, .. }) = &self.running else { return };
        if replica.status().is_leader
            && let Err(error) = leader::lead(&self.host, self.number, shard, replica.node()).await
        {
            debug!(shard = self.number, "cannot follow the assignment: {error}");
        }

        // The first host of a new shard bootstraps it, and the others join.
        let is_first = shard.hosts.first() == Some(&self.host.layout.address);
        if shard.cluster.is_none()
            && is_first
            && let Err(reason) = replica.node().operate(Operation::Init).await
        {
            debug!(shard = self.number, "not initialized: {reason}");
        }
    }

    /// Asks the assignment to accept the prepared cluster, if there is one. Returns early after any decision.
    async fn propose(&mut self, shard: &Shard) {
        let Some(proposal) = &mut self.proposal else { return };
        let Proposal { old, new, .. } = *proposal;
        let is_open = |latest: &Shard| latest.cluster == Some(old) && !latest.superseded.contains(&new);
        let is_decided = |view: &mut View| !view.assignment.shards.get(self.number).is_some_and(is_open);

        let decided = pin!(self.host.view.until(|view| is_decided(view).then_some(())));
        let attempt = proposal.attempt(&self.host, &self.factory, self.number, shard);
        select(decided, attempt.boxed()).await;
    }

    /// Makes the replica match the assignment.
    async fn reconcile(&mut self, view: &View) -> Result<(), Error> {
        if let Some(running) = &self.running {
            // The replica may have the last copy of its state, and its path may lead to other files.
            if running.replica.node().status().lost_directory().is_some() {
                return Ok(());
            }
            if !self.has_to_stop(running, view) {
                let id = running.replica.status().id;
                self.has_kept_data |= self.is_only_member(&view.assignment.shards[self.number], id);
                self.clear_failure_if_serving();
                return Ok(());
            }
            self.stop().await?;
        }

        let Some(shard) = view.assignment.shards.get(self.number) else { return Ok(()) };
        let may_start = self.host.node.now() >= self.restart_at;
        if self.failure.is_some() && !may_start {
            return Ok(());
        }

        let anchor = self.host.anchor.clone();
        if R::unblock(move || anchor.is_lost()).boxed().await {
            return Ok(());
        }

        // The replica may have got a new ID just before it stopped, so only the files count.
        let member = self.read_member().await?;
        self.lacks_data = member.is_none_or(|member| Some(member.cluster) != shard.cluster);

        let earlier = self.proposal.take();
        match self.duty(view, member) {
            Duty::Run(entrance) if may_start => {
                self.has_kept_data = self.is_only_member(shard, member.map(|member| member.id));
                self.start(entrance).await
            }
            Duty::Run(_) | Duty::Wait => Ok(()),
            Duty::Delete => self.delete().await,
            Duty::SetAside => self.set_aside().await,
            Duty::Propose { old, new } => {
                self.proposal = earlier.or_else(|| Some(Proposal::new(old, new)));
                Ok(())
            }
            Duty::AskOperator => Err(Error::setup(format!(
                "{} belongs to another cluster than the shard, or its file `replaces` is damaged: stop the \
                 host, and either move it away, or keep its data by `quorate recover --lost shard-{}`",
                self.directory.display(),
                self.number
            ))),
        }
    }

    fn has_to_stop(&self, running: &Running<S, R>, view: &View) -> bool {
        let has_stopped = running.replica.stopped().now_or_never().is_some();
        let status = running.replica.node().status();
        let member = status.member.map(|(cluster, id)| StoredMember {
            cluster,
            id,
            stage: Stage::Established,
            replaces: None,
        });
        let Duty::Run(entrance) = self.duty(view, member) else { return true };

        // An empty replica may have to ask other hosts. So may a new shard, whose list must be able to
        // join.
        let is_new = view.assignment.shards[self.number].cluster.is_none();
        let has_old_list = is_new && status.awaits_list && entrance.hosts != running.entrance.hosts;
        has_stopped || has_old_list || member.is_none() && entrance != running.entrance
    }

    /// Returns true if a shard has no member on this host other than that with this ID.
    fn is_only_member(&self, shard: &Shard, id: Option<NodeId>) -> bool {
        let address = &self.host.layout.address;
        shard.members.iter().all(|(other, member)| member.host != *address || Some(*other) == id)
    }

    fn duty(&self, view: &View, member: Option<StoredMember>) -> Duty {
        Duty::of(view, self.number, &self.host.layout.address, member)
    }

    /// Reads the directory, after the replay of a recovery that was prepared in it.
    async fn read_member(&self) -> Result<Option<StoredMember>, Error> {
        let factory = Arc::clone(&self.factory);
        let number = self.number;
        let read = move || {
            let remedy = format!("to change it, run `quorate recover --lost shard-{number}` on this host");
            factory.replica(number).complete_recovery(&remedy)?;

            let directory = factory.layout.shard_directory(number);
            let Some(identity) = factory.read_identity(&directory)? else { return Ok(None) };
            let replaces = layout::read_replaces(&directory)?;
            Ok(Some(StoredMember {
                cluster: identity.cluster,
                id: identity.id,
                stage: identity.stage,
                replaces,
            }))
        };
        R::unblock(read).boxed().await
    }

    async fn start(&mut self, entrance: Entrance) -> Result<(), Error> {
        self.restart_at = self.host.node.now().after(RESTART_DELAY);
        self.healthy_at = self.host.node.now();
        self.disk_bytes.get_or_insert(0);

        let factory = Arc::clone(&self.factory);
        let number = self.number;
        let for_job = entrance.clone();
        let mut builder = R::unblock(move || factory.member(number, &for_job)).boxed().await?;
        // A shard that is recovered during an upgrade has to accept the hosts of the earlier release.
        builder.own.founding_level = self.host.node.status().level;

        let launch = ReplicaLaunch::new(builder.settings, builder.own);
        let port = ShardPort { host: self.host.layout.address.clone() };
        let (replica, _) = Replica::launch_extended(launch, |_, _| port).boxed().await?;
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
            self.restart_at = self.host.node.now().after(MAX_RESTART_DELAY);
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

        *self = Self::new(self.number, &self.host, &self.factory, &self.replicas);
        Ok(())
    }

    async fn set_aside(&mut self) -> Result<(), Error> {
        let directory = self.directory.clone();
        let number = self.number;
        let moved = R::unblock(move || layout::set_aside(&directory, number)).boxed().await;
        let path = moved.map_err(|error| {
            Error::setup_from(error).context(format!("cannot rename {}", self.directory.display()))
        })?;
        incident!(
            self.host.node.metrics().problems,
            Kind::NodeStopped,
            shard = self.number,
            "the shard continues without this host's former replica: delete {} once you have checked the \
             shard",
            path.display()
        );

        *self = Self::new(self.number, &self.host, &self.factory, &self.replicas);
        Ok(())
    }

    fn on_failure(&mut self, error: &Error) {
        // The error may advise to replace the directory of a node, and that of the host has other shards.
        let failure = format!("{error} (this concerns only `{}`)", shard_directory_name(self.number));
        if self.failure.as_ref() != Some(&failure) {
            incident!(self.host.node.metrics().problems, Kind::NodeStopped, shard = self.number, "{failure}");
        }

        self.failure = Some(failure);
        self.restart_at = self.host.node.now().after(self.restart_delay);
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
        let now = self.host.node.now();
        if now < self.measure_at {
            return;
        }

        let directory = self.directory.clone();
        let measure = move || directory.exists().then(|| layout::size_bytes(&directory));
        // A replica that runs without its directory still has to report that.
        self.disk_bytes = R::unblock(measure).boxed().await.or(self.running.as_ref().map(|_| 0));
        self.measure_at = now.after(MEASURE_INTERVAL);
    }

    fn publish_finding(&mut self, view: &View) {
        if self.disk_bytes.is_none() && self.failure.is_none() {
            lock(&self.host.findings).remove(&self.number);
            return;
        }

        let shard = view.assignment.shards.get(self.number);
        let replica = self.running.as_ref().map(|running| &running.replica);
        let port = replica.map(|replica| Arc::clone(&replica.port));
        let mut condition = replica.map(|replica| self.examine(replica, shard)).unwrap_or_default();
        condition.disk_bytes = rounded(self.disk_bytes.unwrap_or_default());
        condition.is_lost |= replica.is_none() && self.lacks_data && self.proposal.is_none();
        let problem = condition.problem.take().or(self.proposal.as_ref().map(Proposal::to_string));
        condition.problem = self.problem_to_report(problem);

        let finding = Finding { condition, port, has_kept_data: self.has_kept_data };
        lock(&self.host.findings).insert(self.number, finding);
    }

    /// The last failure, or else the `present` problem of the replica if that has lasted.
    fn problem_to_report(&mut self, present: Option<String>) -> Option<String> {
        let now = self.host.node.now();
        if present.is_none() {
            self.healthy_at = now;
        }

        let lasting = present.filter(|_| now.since(self.healthy_at) >= PROBLEM_DELAY);
        let mut problem = self.failure.clone().or(lasting)?;
        problem.truncate(problem.floor_char_boundary(MAX_PROBLEM_BYTES));
        Some(problem)
    }

    fn examine(&self, replica: &Replica<S, R>, shard: Option<&Shard>) -> ReplicaCondition {
        let node = replica.node();
        let members = node.status();
        let status = replica.status();
        let moving = shard.and_then(|shard| shard.moving.as_ref());
        let is_target = moving.is_some_and(|moving| moving.to == self.host.layout.address);

        // A replica gets no entries while it receives the state.
        let is_expected = |problem: &&Problem| {
            is_target && matches!(problem, Problem::Stalled { stall: Stall::NoEntries, .. })
        };
        let problem = status.problems.iter().find(|problem| !is_expected(problem));
        let defect = || replica.port.report(|report| report.defect.as_ref().map(Error::to_string));
        let problem =
            problem.map(|problem| describe(problem, &shard_directory_name(self.number))).or_else(defect);

        ReplicaCondition {
            is_leader: status.is_leader,
            can_serve: members.can_serve(),
            is_lost: members.member.is_none() || status.problems.contains(&Problem::LostState),
            // `finish_upgrade` waits for this version, so it is withheld until the level has risen too.
            version: if status.level == Level::LATEST { status.version } else { 0 },
            disk_bytes: 0,
            copied_bytes: if is_target { rounded(node.counters().bytes_in) } else { 0 },
            problem,
        }
    }
}
