//! The program that each host runs, and the invariants about its starts and stops.

use super::probe::{self, Probe};
use super::programs::Look;
use super::slow_requests::SlowQuery;
use super::{Cluster, Path};
use crate::checks::application::Checkable;
use crate::nodes::host::Loss;
use crate::nodes::{Program, Simulated, address_of};
use crate::{Check, NodeView, ProcessFault, ensure};
use quorate::WallTime;
use quorate::cluster::{Problem, Rejection};
use quorate_node::StopReason;
use quorate_node::replica::{Error, Replica, ReplicaBuilder};
use std::rc::Rc;
use std::time::Duration;

pub(super) type Node<S> = Replica<Probe<S>, Simulated>;

impl<S: Checkable> Program for Cluster<S> {
    type Node = Node<S>;

    /// As a program does it, but with small queues.
    async fn build(&self, at: usize) -> Result<Node<S>, Error> {
        let (settings, directory) = (&self.settings, self.host(at).directory.clone());
        let release = self.host(at).process.release;
        let listed = (0..self.hosts.len()).filter(|other| *other != at || settings.lists_itself);
        let builder = Node::at(address_of(at).to_string(), directory)
            .cluster(listed.map(|host| address_of(host).to_string()))
            .storage(self.open_storage(at)?)
            .serve_query::<Look>()
            .serve_query::<SlowQuery>()
            .rejoin()
            .max_version(release)
            .max_level(self.level_of(release))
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
        if self.is_first_start(at) { builder.init()? } else { builder }.start().await
    }

    async fn shutdown(node: &Node<S>) -> Result<(), Error> {
        node.shutdown().await
    }

    async fn check_stop(&self, at: usize, node: Node<S>, had_open_files: bool) -> Check {
        let reason = node.node().stopped().await;
        match &reason {
            StopReason::Rejected(Rejection::TooOld(_) | Rejection::Undecodable(_))
                if self.replace_old_release(at) =>
            {
                return Ok(());
            }
            StopReason::Rejected(Rejection::Removed) if self.host(at).loss.is_some() => {
                self.reach(Path::Removed);
                return Ok(());
            }
            StopReason::Application(error) if self.accept_other_replies(at, error) => return Ok(()),
            StopReason::Storage(_) => self.reach(Path::StorageFailed),
            StopReason::Application(_) => self.reach(Path::ApplicationFailed),
            StopReason::Shutdown => {
                self.reach(Path::ShutDown);
                ensure(!had_open_files, "a node has closed its files when it has shut down", || {
                    format!("n{}", at + 1)
                })?;
            }
            _ => {}
        }
        self.check_stop_reason(at, &reason)
    }

    async fn run_scenarios(self: &Rc<Self>) -> Check {
        self.check_liveness().await
    }

    fn spawn_tasks(self: &Rc<Self>) {
        self.spawn(Rc::clone(self).send_requests());
        for number in 0..self.settings.programs {
            self.spawn(Rc::clone(self).run_program(number));
        }
        self.spawn(Rc::clone(self).change_releases());
    }

    fn on_start(self: &Rc<Self>, at: usize, _: Node<S>) {
        self.spawn(Rc::clone(self).watch_changes(at));
    }

    fn on_turn(&self, at: usize) -> Check {
        self.observe(at)
    }

    fn excuses_failed_start(&self, at: usize) -> bool {
        self.replace_old_release(at)
    }

    fn wall_time(at: usize, now: u64) -> WallTime {
        probe::wall_time(at, now)
    }

    fn leader(&self) -> Option<usize> {
        self.all().find(|at| self.node(*at).is_some_and(|node| node.status().is_leader))
    }

    async fn cause(self: &Rc<Self>, kind: ProcessFault, at: usize, until: u64) -> Check {
        self.cause_fault(kind, at, until).await
    }
}

impl<S: Checkable> Cluster<S> {
    /// Records the state of a node. Fails if the node has a new ID although no fault has damaged its data:
    /// the cluster would heal, and so hide the defect.
    fn observe(&self, at: usize) -> Check {
        let Some(node) = self.node(at) else { return Ok(()) };
        self.trace.borrow_mut().record(|recorder| {
            let (status, applied) = (node.status(), self.host(at).process.applied);
            let view = NodeView::labelled(if status.is_leader { "Leader" } else { "Follower" });
            let view = view.field("id", &status.id).field("applied", &applied);
            recorder.state(at as u8 + 1, view.field("problems", &status.problems));
        });
        let id = node.node().id();
        if id.get() == 0 {
            self.check_majority()?;
        }

        let mut host = self.host(at);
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

    /// Fails if nodes have given up their votes by themselves, and the others are no majority. Nobody could
    /// give them new IDs then.
    fn check_majority(&self) -> Check {
        let awaits_id = |at: &usize| {
            let problems = self.node(*at).map(|node| node.status().problems).unwrap_or_default();
            problems.iter().any(|problem| matches!(problem, Problem::AwaitsId(_)))
        };
        let without_vote = Vec::from_iter(self.all().filter(awaits_id));
        let is_by_fault = |at: &usize| matches!(self.host(*at).loss, Some(Loss::Identity(_)));

        let has_majority = 2 * without_vote.len() < self.hosts.len();
        ensure(
            has_majority || without_vote.iter().all(is_by_fault),
            "a repair leaves a majority of voters",
            || format!("the hosts {without_vote:?} wait for new IDs"),
        )
    }
}
