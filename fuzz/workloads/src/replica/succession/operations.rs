//! The port for operators: its requests among the faults, and its promises in a healthy cluster.

use super::Succession;
use crate::operator::Runbook;
use futures_util::future::join;
use quorate::cluster::{Operation, Problem, Role};
use quorate_node::Queue;
use quorate_node::admin::{Answer, ClusterReport, Request};
use quorate_node::replica::ErrorKind;
use quorate_sim::nodes::{Harness, SECOND};
use quorate_sim::{BrokenInvariant, Check, ensure};
use std::fmt::Debug;
use std::rc::Rc;

const LOCK: &str = "report";

impl Succession {
    /// Sends requests that change no member while the faults last, and abandons some of them.
    pub(super) async fn operate_during_faults(self: Rc<Self>) -> Check {
        while !self.is_liveness_phase() {
            let request = match self.below(6) {
                0 => Request::Status,
                1 => Request::Members,
                2 => Request::Locks(String::new()),
                3 => Request::BreakLock("unused".into()),
                4 => Request::Transfer(quorate::NodeId::new(self.below(6))),
                _ => Request::Backup,
            };
            self.tasks.within(self.below(SECOND), self.operate(self.any_member(), request)).await;
            self.tasks.sleep(self.below(SECOND)).await;
        }
        Ok(())
    }

    pub(super) async fn try_operations(self: &Rc<Self>) -> Check {
        self.try_broken_lock().await?;
        self.try_flood().await?;
        if self.members().len() >= 3 {
            self.try_hung_disk().await?;
            self.try_costly_removal().await?;
        }
        self.try_open_port().await
    }

    async fn try_broken_lock(&self) -> Check {
        let holder = self.running(self.any_member());
        let guard = succeeds(holder.lock(LOCK).await, "a free lock is granted")?;

        let listed = self.operate(self.any_member(), Request::Locks("r".into())).await;
        let is_listed = matches!(&listed, Ok(Answer::Locks(locks))
            if locks.len() == 1 && locks[0].holders[0].token == Some(guard.token()));
        ensure(is_listed, "an operator sees each lock", || format!("{listed:?}"))?;

        let waiter = self.running(self.any_member());
        let breaking = self.operate(self.any_member(), Request::BreakLock(LOCK.into()));
        let (next, broken) = join(self.tasks.within(2 * SECOND, waiter.lock(LOCK)), breaking).await;
        let has_passed = matches!((&next, &broken), (Some(Ok(_)), Ok(Answer::Found(true))));
        ensure(has_passed, "a broken lock passes on at once", || format!("{next:?}, {broken:?}"))?;

        let late = holder.command_under(&guard, self.new_command()).await.map_err(|error| error.kind());
        ensure(late == Err(ErrorKind::LockLost), "a broken lock fences its holder", || format!("{late:?}"))
    }

    async fn try_flood(&self) -> Check {
        let flood = async {
            let mut operator = self.operator(self.any_member()).await?;
            operator.send(&Request::Status.encode("")?.repeat(3)).await?;
            operator.receive().await
        };
        let answer = flood.await;
        ensure(answer.is_err(), "a flood of requests ends its connection", || format!("{answer:?}"))
    }

    async fn try_hung_disk(&self) -> Check {
        let members = self.shuffled(self.members());
        let hung = members[0];
        let contact = members[1];
        let until = self.now() + 15 * SECOND;
        self.hang(hung, Queue::Log, until);
        let _ = self.running(contact).command(self.new_command()).await;
        self.tasks.sleep_until(until - 4 * SECOND).await;

        let cluster = self.status(contact).await?;
        let problem = Problem::HungDisk(self.running(hung).node().id());
        let mut reports = cluster.members.iter().flat_map(|member| &member.report);
        let is_named = reports.any(|report| report.problems.contains(&problem));
        ensure(is_named, "the status names a voter whose disk hangs", || format!("{cluster:?}"))?;

        self.tasks.sleep_until(until).await;
        self.settle().await
    }

    /// Stops as many nodes as the cluster tolerates, and tries to remove one that runs.
    async fn try_costly_removal(self: &Rc<Self>) -> Check {
        let answering =
            |cluster: &ClusterReport| cluster.members.iter().flat_map(|member| &member.report).count();
        let members = self.members();
        let before = self.status(members[0]).await?;
        ensure(answering(&before) == members.len(), "one node reports for all", || format!("{before:?}"))?;

        let majority = members.len() / 2 + 1;
        for &at in &members[majority..] {
            self.stop(at);
        }
        let after = self.status(members[0]).await?;
        ensure(answering(&after) == majority, "a status is current", || format!("{after:?}"))?;

        // With an even number of voters, the majority shrinks too.
        if members.len() % 2 == 1 {
            let id = self.running(members[1]).node().id();
            let change = self.choose(&[Operation::Remove(id), Operation::SetRole(id, Role::Learner)]);
            let answer = self.operate(members[0], Request::Change(change)).await;
            fails(answer, "would cost the majority", "an operator cannot end the majority")?;
        }

        for &at in &members[majority..] {
            self.start(at)?;
        }
        self.settle().await
    }

    async fn try_open_port(self: &Rc<Self>) -> Check {
        self.listen.set("0.0.0.0:7501");
        let at = self.any_member();
        self.stop(at);
        self.start(at)?;
        self.settle().await?;
        fails(self.operate(at, Request::Status).await, "has no TLS", "an open port serves no operator")
    }

    async fn status(&self, at: usize) -> Result<ClusterReport, BrokenInvariant> {
        match self.operate(at, Request::Status).await {
            Ok(Answer::Status(report)) => Ok(report),
            other => succeeds(Err(other), "a node reports its status"),
        }
    }
}

pub(super) fn succeeds<T>(
    result: Result<T, impl Debug>,
    invariant: &'static str,
) -> Result<T, BrokenInvariant> {
    result.map_err(|error| BrokenInvariant { invariant, detail: format!("{error:?}") })
}

pub(super) fn fails(result: Result<impl Debug, impl Debug>, cause: &str, invariant: &'static str) -> Check {
    let text = format!("{result:?}");
    ensure(result.is_err() && text.contains(cause), invariant, || text)
}
