//! An operator, who has only the port of one node and the directories of stopped nodes.

use super::{Command, LOCK, Succession};
use futures_util::future::{join, join3};
use quorate::CommandIndex;
use quorate::cluster::{Operation, Problem, Role};
use quorate_node::Queue;
use quorate_node::admin::{Answer, ClusterReport, Request};
use quorate_node::backup::{NewBackup, Selection};
use quorate_node::replica::{CommandRef, ErrorKind, offline};
use quorate_sim::nodes::{Harness, Origin, Program, SECOND};
use quorate_sim::{BrokenInvariant, Check, ensure};
use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

impl Succession {
    /// Sends requests that change no member while the faults last, and abandons some of them.
    pub(super) async fn operate_during_faults(self: Rc<Self>) -> Check {
        while !self.is_liveness_phase() {
            let request = match self.below(7) {
                0 => Request::Status,
                1 => Request::Members,
                2 => Request::Locks(String::new()),
                3 => Request::BreakLock("unused".into()),
                4 => Request::Transfer(quorate::NodeId::new(self.below(6))),
                5 => Request::FinishUpgrade,
                _ => Request::Backup,
            };
            self.tasks.within(self.below(SECOND), self.operate(self.any_host(), request)).await;
            self.tasks.sleep(self.below(SECOND)).await;
        }
        Ok(())
    }

    pub(super) async fn download_backup(&self, path: &Path) -> io::Result<u64> {
        let mut operator = self.operator(self.any_host()).await?;
        let mut file = NewBackup::create(path, None)?;

        let mut request = Request::Backup;
        while let Answer::Block(block) = operator.call(&request).await? {
            file.blocks.write_block(&block)?;
            request = Request::NextBlock;
        }
        file.finish()
    }

    pub(super) async fn try_operations(self: &Rc<Self>) -> Check {
        self.try_broken_lock().await?;
        self.try_flood().await?;
        if self.hosts.len() >= 3 {
            self.try_hung_disk().await?;
            self.try_costly_removal().await?;
        }
        self.try_open_port().await
    }

    async fn try_broken_lock(&self) -> Check {
        let holder = self.running(self.any_host());
        let guard = succeeds(holder.lock(LOCK).await, "a free lock is granted")?;

        let listed = self.operate(self.any_host(), Request::Locks("j".into())).await;
        let is_listed = matches!(&listed, Ok(Answer::Locks(locks))
            if locks.len() == 1 && locks[0].holders[0].token == Some(guard.token()));
        ensure(is_listed, "an operator sees each lock", || format!("{listed:?}"))?;

        let waiter = self.running(self.any_host());
        let breaking = self.operate(self.any_host(), Request::BreakLock(LOCK.into()));
        let (next, broken) = join(self.tasks.within(2 * SECOND, waiter.lock(LOCK)), breaking).await;
        let has_passed = matches!((&next, &broken), (Some(Ok(_)), Ok(Answer::Found(true))));
        ensure(has_passed, "a broken lock passes on at once", || format!("{next:?}, {broken:?}"))?;

        let late = holder.command_under(&guard, Command::Count).await.map_err(|error| error.kind());
        ensure(late == Err(ErrorKind::LockLost), "a broken lock fences its holder", || format!("{late:?}"))
    }

    async fn try_flood(&self) -> Check {
        let flood = async {
            let mut operator = self.operator(self.any_host()).await?;
            operator.send(&Request::Status.encode("")?.repeat(3)).await?;
            operator.receive().await
        };
        let answer = flood.await;
        ensure(answer.is_err(), "a flood of requests ends its connection", || format!("{answer:?}"))
    }

    async fn try_hung_disk(&self) -> Check {
        let hung = self.any_host();
        let contact = (hung + 1) % self.hosts.len();
        let until = self.now() + 15 * SECOND;
        self.hang(hung, Queue::Log, until);
        let _ = self.running(contact).command(Command::Count).await;
        self.tasks.sleep_until(until - 4 * SECOND).await;

        let cluster = self.status(contact).await?;
        let problem = Problem::HungDisk(self.running(hung).node().id());
        let mut reports = cluster.members.iter().flat_map(|member| &member.report);
        let is_named = reports.any(|report| report.problems.contains(&problem));
        ensure(is_named, "the status names a voter whose disk hangs", || format!("{cluster:?}"))?;

        self.tasks.sleep_until(until).await;
        self.await_members().await
    }

    /// Stops as many nodes as the cluster tolerates, and tries to remove one that runs.
    async fn try_costly_removal(self: &Rc<Self>) -> Check {
        let answering =
            |cluster: &ClusterReport| cluster.members.iter().flat_map(|member| &member.report).count();
        let before = self.status(0).await?;
        ensure(answering(&before) == self.hosts.len(), "one node reports for all", || format!("{before:?}"))?;

        let majority = self.hosts.len() / 2 + 1;
        for at in majority..self.hosts.len() {
            self.stop(at);
        }
        let after = self.status(0).await?;
        ensure(answering(&after) == majority, "a status is current", || format!("{after:?}"))?;

        // With an even number of voters, the majority shrinks too.
        if self.hosts.len() % 2 == 1 {
            let id = self.running(1).node().id();
            let change = self.choose(&[Operation::Remove(id), Operation::SetRole(id, Role::Learner)]);
            let answer = self.operate(0, Request::Change(change)).await;
            fails(answer, "would cost the majority", "an operator cannot end the majority")?;
        }

        for at in majority..self.hosts.len() {
            self.start(at)?;
        }
        self.await_members().await
    }

    async fn try_open_port(self: &Rc<Self>) -> Check {
        self.listen.set("0.0.0.0:7501");
        self.stop(0);
        self.start(0)?;
        self.await_members().await?;
        fails(self.operate(0, Request::Status).await, "has no TLS", "an open port serves no operator")
    }

    async fn status(&self, at: usize) -> Result<ClusterReport, BrokenInvariant> {
        match self.operate(at, Request::Status).await {
            Ok(Answer::Status(report)) => Ok(report),
            other => succeeds(Err(other), "a node reports its status"),
        }
    }

    /// A command in the middle of a batch stops all nodes, and the operator recovers without it.
    pub(super) async fn try_poison(self: &Rc<Self>) -> Check {
        let node = self.running(self.leader().unwrap_or_default());
        let mut acknowledged = 0;
        for _ in 0..self.below(40) {
            acknowledged = succeeds(node.command(Command::Count).await, "a healthy cluster serves")?;
        }

        self.is_poisoned.set(true);
        let send = |key, command| node.command_with_key(key, command);
        drop(
            join3(send("a", Command::Count), send("poison", Command::Panic), send("b", Command::Count)).await,
        );
        drop(node);
        self.tasks.sleep(self.below(3 * SECOND)).await;

        let directories = Vec::from_iter(self.all().map(|at| self.retire(at)));
        let (position, poison) = find_poison(&directories)?;
        let mistyped = succeeds(format!("{}:1", position.get()).parse(), "a command has a name")?;
        self.check_failed_recovery(&directories, &[], &poison.to_string())?;
        self.check_failed_recovery(&directories, &[poison, mistyped], "has no command")?;

        self.is_poisoned.set(false);
        self.bootstrap(&Origin::SurvivorsWithout(directories, poison))?;
        self.await_members().await?;

        for node in self.all().map(|at| self.running(at)) {
            let retry = node.command_with_key("poison", Command::Panic).await;
            fails(retry, "an operator has skipped", "a retry is refused")?;
            let state = node.read(move |counter| (counter.count, counter.ticks.contains(&position))).await;
            let is_right = state == Ok((acknowledged + 2, true));
            ensure(is_right, "a recovery skips nothing but its command", || {
                format!("{state:?} after {acknowledged}")
            })?;
        }
        Ok(())
    }

    fn check_failed_recovery(
        self: &Rc<Self>,
        survivors: &[PathBuf],
        skipped: &[CommandRef],
        cause: &str,
    ) -> Check {
        let started =
            self.start_with(0, async { self.builder(0).recover_without(survivors, skipped)?.start().await });
        fails(started, cause, "a failed recovery names its cause")?;

        let files = std::fs::read_dir(&self.host(0).directory).map_or(0, Iterator::count);
        ensure(files == 0, "a failed recovery leaves nothing behind", || format!("{files} files"))
    }
}

/// Looks for the command that panics, as an operator does with `quorate inspect`.
fn find_poison(directories: &[PathBuf]) -> Result<(CommandIndex, CommandRef), BrokenInvariant> {
    const INVARIANT: &str = "an inspection shows each command";

    let mut found = None;
    for directory in directories {
        let inspection = succeeds(offline::inspect(directory, Selection::Last(u64::MAX)), INVARIANT)?;
        ensure(inspection.damage.is_empty(), "a sound directory has no damage", || {
            inspection.damage.concat()
        })?;

        let entries = inspection.log.into_iter().flat_map(|log| log.entries);
        found = entries
            .flat_map(|entry| entry.commands)
            .find(|command| command.bytes == [Command::Panic as u8])
            .or(found);
    }

    let command = succeeds(found.ok_or("no log has the command"), INVARIANT)?;
    Ok((command.index, succeeds(command.name.parse(), INVARIANT)?))
}

fn succeeds<T>(result: Result<T, impl Debug>, invariant: &'static str) -> Result<T, BrokenInvariant> {
    result.map_err(|error| BrokenInvariant { invariant, detail: format!("{error:?}") })
}

fn fails(result: Result<impl Debug, impl Debug>, cause: &str, invariant: &'static str) -> Check {
    let text = format!("{result:?}");
    ensure(result.is_err() && text.contains(cause), invariant, || text)
}
