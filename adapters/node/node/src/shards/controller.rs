//! Follows the assignment, and reports the condition of this host. On the leader of the assignment, it
//! also carries out the steps of the planner.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use quorate::cluster::{self, NodeState, Operation, Problem, Role};
use quorate::placement::shards::{Assignment, Command, Roster, Shard, Step, plan};
use quorate::{ClusterId, CommandIndex, Instant, NodeId, Timestamp};
use serde::{Deserialize, Serialize};
use tracing::{debug, info};

use super::client::ClientOptions;
use super::host::{Host, View};
use super::layout::{Stored, assignment_name};
use super::router::{Router, Routes};
use crate::error::{Error, ErrorKind};
use crate::problem::{self, Kind, incident};
use crate::replica::{Query, ReplicaRuntime, StateError, StateMachine};
use crate::sync::lock;

/// The time for which a restarted host waits for the current assignment, before it uses its stored copy.
/// That copy may lack replicas that have moved here.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(3);
/// The time in which a cluster has to answer a read to count as a successor that serves.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Controller<S: StateMachine, R> {
    host: Arc<Host>,
    router: Router<S, R>,
    probes: ClientOptions,
    /// The cluster in the file of the host when it started.
    former_cluster: Option<ClusterId>,
    /// The content of that file, until the host has published any assignment.
    fallback: Option<Stored>,
    /// The index at which the latest assignment was read, by this process or by an earlier one.
    index: CommandIndex,
    /// The last time at which the replica of the assignment could serve, or else the time of the start.
    served_at: Instant,
    /// The hosts and the shards that this process has stored last.
    stored: Option<(Vec<String>, Vec<Shard>)>,
    /// The last time at which each voter could serve, or at which this process first saw the voter.
    heard_at: BTreeMap<String, Instant>,
}

/// Returns the cluster time, and the assignment unless it still has this revision.
#[derive(Serialize, Deserialize)]
struct Latest(Option<u64>);

impl Query<Assignment> for Latest {
    type Reply = (Timestamp, Option<Assignment>);

    fn run(self, assignment: &Assignment, now: Timestamp) -> Result<Self::Reply, StateError> {
        Ok((now, (self.0 != Some(assignment.revision)).then(|| assignment.clone())))
    }
}

impl<S: StateMachine, R: ReplicaRuntime> Controller<S, R> {
    pub(super) fn new(
        host: Arc<Host>,
        router: Router<S, R>,
        options: ClientOptions,
        stored: Option<Stored>,
    ) -> Self {
        Self {
            former_cluster: stored.as_ref().map(|stored| stored.cluster),
            index: stored.as_ref().map(|stored| stored.index).unwrap_or_default(),
            fallback: stored,
            probes: ClientOptions { timeout: PROBE_TIMEOUT, ..options },
            served_at: host.node.now(),
            stored: None,
            heard_at: BTreeMap::new(),
            host,
            router,
        }
    }

    /// Runs until the host stops. Fails if the host does not fit its cluster.
    pub(super) async fn run(mut self) -> Result<(), Error> {
        let host = Arc::clone(&self.host);
        let rounds = async {
            // Bounded by the life of the host.
            loop {
                match self.round().await {
                    Err(error) if error.kind() == ErrorKind::Setup => return Err(error),
                    Err(error) => debug!("the assignment is unavailable: {error}"),
                    Ok(()) => {}
                }
                host.pause().await;
            }
        };

        let result = host.unless_stopping(rounds).await;
        host.begin_stop();
        result.unwrap_or(Ok(()))
    }

    async fn round(&mut self) -> Result<(), Error> {
        // The members are older than the assignment, so a release cannot remove a later host at its
        // address.
        let members = self.host.node.status();
        if members.can_serve() {
            self.served_at = self.host.node.now();
        } else if self.host.node.now().since(self.served_at) >= MAJORITY_TIMEOUT {
            self.continue_without_majority(&members).await?;
        }

        let Some((cluster, own_id)) = members.member else { return Ok(()) };
        // Nothing can be read or registered until a majority of the first hosts votes.
        if members.awaits_list {
            return self.claim_vote(&members, own_id).await;
        }
        if self.host.replica.status().leader.is_none() {
            return Ok(());
        }

        let last_id = members.nodes.last().map(|node| node.row.id).unwrap_or_default();
        let roster = Roster { voters: self.measure_silence(&members), last_id };

        let now = self.read(cluster).await?;
        let assignment = self.host.view().assignment;
        if assignment.is_placed() {
            self.store(cluster, &assignment).await;
        }
        self.report(&assignment).await?;
        self.claim_vote(&members, own_id).await?;

        if self.host.replica.status().is_leader
            && members.can_serve()
            && (assignment.is_placed() || !members.nodes.iter().any(is_arriving))
            && let Some(step) = plan(&assignment, &roster, now)
        {
            self.carry_out(assignment.epoch, step, &members).await?;
        }
        Ok(())
    }

    /// Stops the replicas if a restore or a recovery has replaced the assignment. Otherwise lets a restarted
    /// host find its shards, which may have their majorities.
    async fn continue_without_majority(&mut self, members: &cluster::Status) -> Result<(), Error> {
        let known = match &self.fallback {
            Some(stored) => Arc::new(stored.assignment.clone()),
            None => self.host.view().assignment,
        };
        let own_cluster = members.member.map(|(cluster, _)| cluster);
        let Some(cluster) = own_cluster.or(self.former_cluster) else { return Ok(()) };

        if let Some(successor) = self.find_successor(cluster, members).await {
            return self.give_way(cluster, Arc::unwrap_or_clone(known), successor).await;
        }
        // Other hosts of the list may have the same shards.
        match self.fallback.take_if(|_| !members.awaits_list) {
            Some(stored) => self.publish(stored.cluster, View { assignment: known, ..View::default() }),
            None => Ok(()),
        }
    }

    /// The address of a host that serves a cluster which was made from the data of `own`, and has begun
    /// after the last read of this host.
    async fn find_successor(&self, own: ClusterId, members: &cluster::Status) -> Option<String> {
        if self.host.view().successor.is_some() {
            return None;
        }

        for problem in &members.problems {
            let Problem::OtherCluster { address, cluster } = problem else { continue };
            if cluster.family() != own.family() || Some(*cluster) == self.former_cluster {
                continue;
            }

            let name = assignment_name(&self.host.layout.name);
            let answer = self.probes.probe::<Assignment, R>(name, *cluster, vec![address.clone()]).await;
            if let Ok(Some(index)) = answer
                && cluster.first_index(index.to_log()) > self.index.to_log()
            {
                return Some(address.clone());
            }
        }
        None
    }

    /// Forgets the shards, also for later starts. No replica runs until a majority confirms an assignment.
    async fn give_way(
        &mut self,
        cluster: ClusterId,
        mut assignment: Assignment,
        successor: String,
    ) -> Result<(), Error> {
        let problems = &self.host.node.metrics().problems;
        incident!(problems, Kind::OtherCluster, "{}", self.host.describe_successor(&successor));
        assignment.shards.clear();
        self.fallback = None;

        let assignment = Arc::new(assignment);
        let view =
            View { assignment: Arc::clone(&assignment), is_confirmed: false, successor: Some(successor) };
        self.publish(cluster, view)?;
        self.store(cluster, &assignment).await;
        Ok(())
    }

    /// Reads the assignment from a majority, and publishes it. Returns the cluster time.
    async fn read(&mut self, cluster: ClusterId) -> Result<Timestamp, Error> {
        if self.former_cluster.is_some_and(|former| former.family() != cluster.family()) {
            return Err(Error::setup(format!(
                "the shards in {} belong to another cluster than its assignment: restore the whole \
                 directory, or use an empty one",
                self.host.layout.directory.display()
            )));
        }

        let known = self.host.view.read(|view| view.is_confirmed.then_some(view.assignment.revision));
        let ((now, changed), index) = self.host.replica.query_with_index(Latest(known)).await?;
        *lock(&self.host.time) = now;
        self.index = index;
        self.fallback = None;

        if let Some(assignment) = changed {
            self.publish(
                cluster,
                View { assignment: Arc::new(assignment), is_confirmed: true, successor: None },
            )?;
        }
        Ok(now)
    }

    /// Passes an assignment to the supervisors, and its routes to all clients.
    fn publish(&self, cluster: ClusterId, view: View) -> Result<(), Error> {
        let previous = self.host.view();
        let has_new_routes = !previous.is_confirmed || previous.assignment.shards != view.assignment.shards;
        if view.assignment.is_placed() && has_new_routes {
            self.host.layout.check_count(&view.assignment)?;

            let routes = Routes::of(cluster, self.index, &view.assignment);
            self.router.follow(&routes);
            self.host.replica.announce(&routes)?;
        }

        self.host.view.update(|published| *published = view);
        Ok(())
    }

    /// Replaces the stored assignment if it differs in more than the conditions. An older copy is safe, so a
    /// full disk does not keep the host from deleting replicas.
    async fn store(&mut self, cluster: ClusterId, assignment: &Assignment) {
        let essentials = Some((assignment.hosts.keys().cloned().collect(), assignment.shards.clone()));
        if essentials == self.stored {
            return;
        }

        let layout = self.host.layout.clone();
        let copy = assignment.clone();
        let index = self.index;
        let anchor = self.host.anchor.clone();
        let store = move || (!anchor.is_lost()).then(|| layout.store(cluster, index, copy));
        let Some(result) = R::unblock(store).boxed().await else { return };
        if result.is_ok() {
            self.stored = essentials;
        }

        let failure = |error| {
            problem::Problem::degraded(Kind::DiskFull, "cannot store the assignment").with_detail(error)
        };
        self.host.replica.set_service_problems(result.err().map(failure));
    }

    /// Registers this host, or reports its condition if that has changed.
    async fn report(&self, assignment: &Assignment) -> Result<(), Error> {
        let host = self.host.layout.address.clone();
        let count = self.host.layout.count;
        let condition = self.host.condition();

        let Some(row) = assignment.hosts.get(&host).filter(|row| row.count == count) else {
            let reply = self.host.replica.command(Command::Register { host, count, condition }).await?;
            return reply.map_err(Error::setup_from);
        };

        self.host.layout.check_count(assignment)?;
        if row.condition != condition {
            self.host.command(Command::Report(host, condition)).await?;
        }
        Ok(())
    }

    /// A host joins as a learner, and votes only once it has registered. So a host that is refused does
    /// not weaken the majority. Only the first hosts of a new cluster vote earlier.
    async fn claim_vote(&self, members: &cluster::Status, own_id: NodeId) -> Result<(), Error> {
        let own = members.nodes.iter().find(|node| node.row.id == own_id);
        if own.is_some_and(|own| own.state == NodeState::Active && own.row.role != Role::Voter) {
            self.host.node.operate(Operation::SetRole(own_id, Role::Voter)).await?;
        }
        Ok(())
    }

    /// The voters, each with the time for which it has been unable to serve, if it is.
    fn measure_silence(&mut self, members: &cluster::Status) -> BTreeMap<String, Option<Duration>> {
        let now = self.host.node.now();
        let voters =
            members.nodes.iter().filter(|node| node.row.role == Role::Voter && node.row.removal.is_none());

        // Of two members at one address, the later one counts.
        let mut silence = BTreeMap::new();
        for voter in voters {
            let address = &voter.row.node.address;
            let heard_at = self.heard_at.entry(address.clone()).or_insert(now);
            // A host without a leader cannot tell who is at fault.
            if voter.can_serve || !members.can_serve() {
                *heard_at = now;
            }
            silence.insert(address.clone(), (!voter.can_serve).then(|| now.since(*heard_at)));
        }

        self.heard_at.retain(|address, _| silence.contains_key(address));
        silence
    }

    async fn carry_out(&self, epoch: u64, step: Step, members: &cluster::Status) -> Result<(), Error> {
        if let Step::Release(address) = &step {
            let mut remaining = members.nodes.iter().filter(|node| node.state != NodeState::Removed);
            // The planner repeats the step until the host has left.
            if let Some(member) = remaining.rfind(|node| node.row.node.address == *address) {
                return Ok(self.host.node.operate(Operation::Remove(member.row.id)).await?);
            }
        }

        self.host.command(Command::Step(epoch, step.clone())).await?;
        match step {
            Step::Move { shard, from, to } => info!(shard, from, to, "a replica moves"),
            Step::Release(host) => info!(host, "a drained host has left"),
            Step::Place(_) | Step::PreferLeaders(_) => {}
        }
        Ok(())
    }
}

/// Returns true for a host that is about to vote. The first placement waits for it, which saves moves.
fn is_arriving(cluster::NodeStatus { row, is_live, .. }: &cluster::NodeStatus) -> bool {
    row.role != Role::Voter && row.removal.is_none() && (*is_live || row.joining.is_some())
}
