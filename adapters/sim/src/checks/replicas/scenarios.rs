//! After the faults: the cluster has to heal, and then keeps the promises that only a healthy one can keep.
//! One thing goes wrong at a time here.

use super::clients::Answer;
use super::process::Node;
use super::{Cluster, Path, SECOND};
use crate::checks::application::Checkable;
use crate::nodes::{Delay, Harness, Program, SHUTDOWN_MICROS};
use crate::{BrokenInvariant, Check, ensure};
use futures_util::future::{Either, select};
use quorate::cluster::Problem;
use quorate::machine::group::Stall;
use quorate_node::Queue;
use quorate_node::replica::{Error, ErrorKind};
use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The remainder of a seed chooses its scenario, so a test keeps its scenario when the schedules change. A
/// prime lets each scenario meet each other choice that is made in this way.
const SCENARIOS: u64 = 37;
const HEALING_MICROS: u64 = 60 * SECOND;
/// A node that has handed over refuses to lead for a while.
pub(super) const RESIGNATION_MICROS: u64 = 3 * SECOND;
/// What an entry counts at least in the backlog of a node.
const ENTRY_BYTES: usize = 128;

/// The answers to commands that were sent at once.
type Answers = Rc<RefCell<Vec<Result<(), Error>>>>;

impl<S: Checkable> Cluster<S> {
    pub(super) async fn check_liveness(self: &Rc<Self>) -> Check {
        self.upgrade_all();
        self.end_turns().await?;
        self.heal().await?;
        // Replicas of a new release compare their states while an old version is active.
        if self.below(2) == 0 {
            self.tasks.sleep(self.settings.timeout_micros).await;
        }
        self.try_upgrade().await?;
        self.trace.borrow_mut().fault(None, || "a scenario with a planned fault begins".into());
        match if self.faults.disk.loses_synced_writes { 0 } else { self.seed % SCENARIOS } {
            0 => (0..self.hosts.len()).for_each(|at| self.crash(at, true, None)),
            1 => self.try_hung_application().await?,
            2 => self.try_slow_jobs().await?,
            3 => self.try_overload().await?,
            4 => self.try_shutdown().await?,
            5 => self.try_snapshots().await?,
            6 => self.try_hung_shutdown().await?,
            7 => self.try_absence().await?,
            8 => self.try_differences().await?,
            9 | 10 => self.try_restarts().await?,
            11 => self.try_singleton().await?,
            13 | 14 => self.try_isolation().await?,
            12 => self.try_locks().await?,
            15 | 16 => self.try_catch_up().await?,
            17 | 18 => self.try_replaced_entries().await?,
            19 => self.try_late_attempt().await?,
            20 => self.try_steady_reads().await?,
            21 => self.try_long_backlog().await?,
            22..28 => self.try_aimed_fault().await?,
            28 | 29 => self.try_slow_query().await?,
            30 | 31 => self.try_slow_command().await?,
            32 | 33 => self.try_long_pauses().await?,
            34 | 35 => self.try_stuck_watches().await?,
            _ => {
                self.try_deadline().await?;
                self.try_wall_deadline().await?;
                self.try_idleness().await;
            }
        }
        self.heal().await?;
        self.try_keys().await?;
        self.check_fences()?;
        let history = self.history.borrow();
        let missing = history.unanswered.iter().find(|number| !history.indexes.contains_key(number));
        ensure(missing.is_none(), "a command whose reply is lost has taken effect", || format!("{missing:?}"))
    }

    /// Waits until each node serves and is healthy, has all entries, and has answered all requests.
    pub(super) async fn heal(&self) -> Check {
        let (limit, mut missing) = (self.now() + HEALING_MICROS, String::new());
        while self.now() < limit {
            self.tasks.sleep(self.settings.election_micros).await;
            match self.tasks.within(10 * SECOND, self.missing()).await {
                Some(found) => {
                    missing = match found? {
                        Some(found) => found,
                        None => return Ok(()),
                    }
                }
                None => missing = "a wait does not end".into(),
            }
        }
        let statuses = (0..self.hosts.len())
            .map(|at| format!("\nn{}:\n{}", at + 1, self.node(at).map(|it| it.status()).unwrap_or_default()));
        ensure(false, "the cluster makes progress after the faults", || {
            missing + &String::from_iter(statuses)
        })
    }

    async fn missing(&self) -> Result<Option<String>, BrokenInvariant> {
        let Some(nodes) = (0..self.hosts.len()).map(|at| self.node(at)).collect::<Option<Vec<_>>>() else {
            return Ok(Some("a node is down".into()));
        };
        // Without further commands, whose snapshots could end a problem that is only left over.
        for (at, node) in nodes.iter().enumerate() {
            if let Err(error) = node.ready().await.and(node.health().await) {
                return Ok(Some(format!("n{}: {error}", at + 1)));
            }
            if let Some(problem) = node.status().problems.first() {
                return Ok(Some(format!("n{}: {problem}", at + 1)));
            }
        }
        for (at, node) in nodes.iter().enumerate() {
            if let Some(error) = obstacle(self.serves(at, node).await?) {
                return Ok(Some(format!("n{}: {error}", at + 1)));
            }
        }
        for client in &self.clients {
            let Some(client) = client.borrow().clone() else {
                return Ok(Some("a client has no node".into()));
            };
            let of_command = obstacle(self.send_command(&client).await?);
            if let Some(error) = of_command.or(self.send_query(&client).await?.err()) {
                return Ok(Some(format!("a client: {error}")));
            }
        }
        self.tasks.sleep(self.settings.election_micros).await;
        if let Some(at) = (0..nodes.len())
            .find(|at| self.host(*at).sockets > 4 * (nodes.len() - 1) + 2 * self.clients.len())
        {
            return Ok(Some(format!("n{} has more than two connections to and from each peer", at + 1)));
        }
        if let Some(at) = nodes.iter().position(|node| node.status().members.iter().any(|it| !it.is_live)) {
            return Ok(Some(format!("n{} does not hear all members", at + 1)));
        }
        // Each node has one watcher.
        let open = self.history.borrow().open_requests.saturating_sub(nodes.len());
        Ok((open > 0 || !(0..nodes.len()).all(|at| self.sees_all(at)))
            .then(|| format!("{open} requests are open, or members are missing")))
    }

    /// The next node waits for a command of this one, which no further entry may follow.
    async fn serves(&self, at: usize, node: &Node<S>) -> Answer {
        let next = (at + 1) % self.hosts.len();
        let (Some(other), last) = (self.node(next), self.history.borrow().last()) else {
            return self.read(at, node).await;
        };
        let (mut wait, mut written) =
            (pin!(self.wait_for(&other, last.next())), pin!(self.command(at, node)));
        let waited = match select(&mut wait, &mut written).await {
            Either::Left((waited, _)) => waited?.and(written.await?),
            Either::Right((written, _)) => {
                self.tasks.sleep(5_000).await;
                let has_entry =
                    self.host(next).process.applied > last && self.host(next).process.jobs.is_empty();
                let waited = self.tasks.within(50_000, wait).await;
                ensure(waited.is_some() || !has_entry, "a wait ends when its state has come", || {
                    format!("n{}", next + 1)
                })?;
                written?.and(waited.unwrap_or_else(|| {
                    Ok(Err(Error::new(ErrorKind::Unavailable, "the next node is behind")))
                })?)
            }
        };
        Ok(waited.and(self.read(at, node).await?))
    }

    /// A node whose application hangs reports that, does not lead, and limits its backlog. The others serve.
    async fn try_hung_application(self: &Rc<Self>) -> Check {
        let at = self.leader().filter(|_| self.below(3) > 0).unwrap_or_else(|| self.any_host());
        let (node, other) = (self.running(at)?, (at + 1) % self.hosts.len());
        let mut noticed_at = self.now() + self.settings.timeout_micros + 3 * SECOND;
        if self.below(2) == 0 {
            // At first, nobody can take over.
            (0..self.hosts.len()).for_each(|any| self.hang(any, Queue::Application, noticed_at - 2 * SECOND));
            noticed_at += 2 * RESIGNATION_MICROS;
        }
        self.hang(at, Queue::Application, noticed_at + 3 * SECOND);
        self.send_commands(at, 1)?;
        self.tasks.sleep_until(noticed_at).await;
        let status = node.status();
        let is_stall =
            |problem: &Problem| matches!(problem, Problem::Stalled { stall: Stall::Application, .. });
        let is_reported = status.problems.iter().any(is_stall) && node.health().await.is_err();
        ensure(is_reported, "a node says that its application hangs", || status.to_string())?;
        self.reach(Path::Stalled);
        if other != at {
            ensure(!status.is_leader, "a leader whose application hangs hands over", || status.to_string())?;
            let answers = self.send_commands(other, 40)?;
            self.tasks.sleep(2 * SECOND).await;
            all_succeed(&answers, 40, "a slow application holds back no other node")?;
        }
        let delivered =
            node.node().inspect(|log| log.application().last_delivered()).await.unwrap_or_default();
        let applied = self.host(at).process.applied.min(delivered.index);
        // The entry that fills a backlog is taken whole. Its commands have the same time.
        let history = self.history.borrow();
        let unapplied = history.entries.range(applied..delivered.index);
        let waiting = unapplied
            .filter(|(_, entry)| entry.meta.time < delivered.time && !entry.precedes_command)
            .count();
        ensure(
            waiting <= self.settings.backlog_bytes / ENTRY_BYTES + 1,
            "the backlog of a node is bounded",
            || format!("n{} keeps {waiting} entries", at + 1),
        )
    }

    /// Applications and snapshots that take longer than an election timeout cause no election.
    async fn try_slow_jobs(self: &Rc<Self>) -> Check {
        let Some(leader) = self.leader() else { return Ok(()) };
        let node = self.running(leader)?;
        let term = || node.node().inspect(|log| log.status().term);
        self.tasks.sleep(RESIGNATION_MICROS).await;
        let before = term().await.ok();
        for at in 0..self.hosts.len() {
            self.hang(at, Queue::Application, self.now() + self.settings.timeout_micros * 4 / 5);
            self.hang(at, Queue::Snapshot, self.now() + 3 * SECOND);
        }
        let count = self.settings.snapshot_entries + 1;
        let answers = self.send_commands(self.any_host(), count)?;
        self.tasks.sleep(3 * SECOND).await;
        let after = term().await.ok();
        ensure(before == after, "slow jobs cause no election", || {
            format!("the term was {before:?}, and is {after:?}")
        })?;
        all_succeed(&answers, count, "slow jobs fail no command")
    }

    /// A node that cannot apply all commands in time refuses some, and leaves none in doubt.
    async fn try_overload(self: &Rc<Self>) -> Check {
        let (at, timeout) = (self.any_host(), self.settings.timeout_micros);
        self.host(at).slow_application = Delay { micros: timeout / 250, until: self.now() + 4 * timeout };
        // No node can foresee that its application slows down.
        drop(self.command(at, &self.running(at)?).await?);
        let answers = self.send_commands(at, 300)?;
        self.tasks.sleep(3 * timeout).await;
        answers.borrow().iter().any(Result::is_err).then(|| self.reach(Path::Overloaded));
        none_in_doubt(&answers, 300, "overload is refused before it has an effect")
    }

    async fn try_shutdown(self: &Rc<Self>) -> Check {
        let at = self.leader().filter(|_| self.below(2) == 0).unwrap_or_else(|| self.any_host());
        self.tasks.sleep(RESIGNATION_MICROS).await;
        if self.below(2) == 0 {
            self.await_slow_check(at).await?;
        }

        let was_leader = self.running(at)?.status().is_leader;
        self.host(at).slow_application = Delay { micros: self.below(2_000), until: self.now() + SECOND };
        let answers = self.send_commands(at, 12)?;
        self.tasks.sleep(self.below(3_000)).await;
        let began = self.now();
        let is_clean = self.shut_down(at).await?;
        let took = self.now() - began;
        ensure(is_clean && took < 4 * SECOND, "a healthy node shuts down soon", || {
            format!("n{} takes {took} us", at + 1)
        })?;
        self.tasks.sleep(self.settings.election_micros / 4).await;
        let has_successor = !was_leader || self.hosts.len() < 3 || self.leader().is_some();
        ensure(has_successor, "a leader hands over when it is shut down", || format!("n{}", at + 1))?;
        none_in_doubt(&answers, 12, "a shutdown answers the commands that it has accepted")
    }

    /// Waits until the comparison after a command starts a check of the state, which then takes a second.
    async fn await_slow_check(self: &Rc<Self>, at: usize) -> Check {
        self.send_commands(at, 1)?;
        let deadline = self.now() + 4 * self.settings.timeout_micros;
        while self.now() < deadline && !self.host(at).process.jobs.contains(&Queue::Check) {
            self.hang(at, Queue::Check, self.now() + SECOND);
            self.tasks.sleep(SECOND / 10).await;
        }
        Ok(())
    }

    /// The others serve while a node is down or its disk hangs, and it serves soon after its return.
    async fn try_absence(self: &Rc<Self>) -> Check {
        let (at, until) = (
            self.leader().filter(|_| self.below(2) == 0).unwrap_or_else(|| self.any_host()),
            self.now() + 12 * SECOND,
        );
        match self.below(3) {
            0 => self.hang(at, Queue::Log, until),
            way => self.crash(at, way == 1, Some(until)),
        }
        let other = (at + 1) % self.hosts.len();
        if self.hosts.len() >= 3 {
            self.send_commands(other, 1)?;
            self.tasks.sleep_until(until - 2 * SECOND).await;
            let count = 2 * self.settings.snapshot_entries;
            let answers = self.send_commands(other, count)?;
            self.tasks.sleep_until(until).await;
            all_succeed(&answers, count, "a healthy majority serves")?;
        }
        self.tasks.sleep_until(until + 1).await;
        let (node, last) = (self.running(at)?, self.history.borrow().last());
        let waited = self.tasks.within(4 * SECOND, self.wait_for(&node, last)).await.transpose()?;
        ensure(waited.is_some(), "a node catches up soon after its return", || format!("n{}", at + 1))?;
        self.tasks.sleep_until(until + 4 * SECOND).await;
        let answer = self.command(at, &node).await?;
        ensure(answer.is_ok(), "a node serves soon after its return", || format!("n{}: {answer:?}", at + 1))
    }

    /// A node with a slow disk gets one copy of the state, while the others write several snapshots' worth.
    async fn try_catch_up(self: &Rc<Self>) -> Check {
        self.tasks.sleep(RESIGNATION_MICROS).await;
        let Some(leader) = self.leader().filter(|_| self.hosts.len() >= 3) else { return Ok(()) };
        let (node, at, count) =
            (self.running(leader)?, (leader + 1) % self.hosts.len(), self.settings.snapshot_entries);
        let returns_at = self.now() + 3 * SECOND;
        self.crash(at, false, Some(returns_at));
        // The log keeps the entries between its last two snapshots.
        for _ in 0..2 {
            self.send_commands(leader, 3)?;
            self.tasks.sleep(SECOND).await;
            node.node().free_storage();
            self.tasks.sleep(SECOND / 4).await;
        }
        self.tasks.sleep_until(returns_at + 1).await;
        let (storage, micros) =
            (Arc::clone(&self.host(at).process.storage), self.choose(&[SECOND / 4, SECOND]));
        self.host(at).slow_disk = Delay { micros, until: returns_at + 12 * micros };
        for _ in 0..12 {
            let answers = self.send_commands(leader, count)?;
            self.tasks.sleep(micros).await;
            all_succeed(&answers, count, "a catch-up holds back no command")?;
        }
        let (follower, last) = (self.running(at)?, self.history.borrow().last());
        let waited = self.tasks.within(10 * SECOND, self.wait_for(&follower, last)).await.transpose()?;
        ensure(waited.is_some(), "a catch-up ends", || format!("n{}", at + 1))?;
        let written_bytes = 13 * count * (self.settings.command_bytes + 64);
        if written_bytes as u64 > self.settings.log_bytes {
            return Ok(());
        }
        let received = storage.received.lock().expect("no panic holds it").clone();
        (received.len() == 1).then(|| self.reach(Path::CaughtUpOnce));
        ensure(received.len() <= 1, "a transfer does not begin again within the limit", || {
            format!("{received:?}")
        })
    }

    /// The disk of a deposed leader has entries that were replaced. It replays that part of its log from the
    /// disk.
    async fn try_replaced_entries(self: &Rc<Self>) -> Check {
        let Some(at) = self.leader().filter(|_| self.hosts.len() >= 3) else { return Ok(()) };
        let (other, count) = ((at + 1) % self.hosts.len(), self.settings.snapshot_entries);
        let (returns_at, crashes_at) = (self.now() + 3 * SECOND, self.now() + 8 * SECOND);
        (0..self.hosts.len()).for_each(|any| self.hang(any, Queue::Snapshot, crashes_at));
        self.isolate(at, returns_at);
        self.send_commands(at, count)?;
        self.tasks.sleep_until(returns_at - SECOND).await;
        for _ in 0..4 {
            self.send_commands(other, count)?;
            self.tasks.sleep(SECOND).await;
        }
        self.tasks.sleep_until(crashes_at - 1).await;
        self.crash(at, true, None);
        Ok(())
    }

    /// A shutdown gives up on a job that hangs, and says so.
    async fn try_hung_shutdown(self: &Rc<Self>) -> Check {
        let (at, queue) = (self.any_host(), self.choose(&[Queue::Application, Queue::Log]));
        self.hang(at, queue, self.now() + 2 * SHUTDOWN_MICROS);
        self.send_commands(at, 1)?;
        self.tasks.sleep(1_000).await;
        let is_clean = self.shut_down(at).await?;
        self.host(at).hung_until.clear();
        ensure(!is_clean, "a shutdown reports a job that hangs", || format!("{queue:?} of n{}", at + 1))
    }

    /// Each node replaces its log by a snapshot in time.
    async fn try_snapshots(self: &Rc<Self>) -> Check {
        let snapshots = |at| self.snapshot_files(at);
        let before = Vec::from_iter((0..self.hosts.len()).map(snapshots));
        for _ in 0..2 {
            let (at, count) = (self.any_host(), self.settings.snapshot_entries);
            let answers = self.send_commands(at, count)?;
            self.tasks.sleep(2 * SECOND).await;
            all_succeed(&answers, count, "a healthy cluster serves")?;
        }
        let stuck =
            (0..self.hosts.len()).find(|at| snapshots(*at) == before[*at] || snapshots(*at).len() > 4);
        ensure(stuck.is_none(), "snapshots replace the log", || {
            format!("{:?}", stuck.map(|at| (at + 1, snapshots(at))))
        })
    }

    pub(super) fn snapshot_files(&self, at: usize) -> Vec<String> {
        let names = self.host(at).disk.file_names();
        names.into_iter().filter(|name| name.ends_with(".snapshot")).collect()
    }

    /// Without a command, the application gets an entry when its deadline has passed.
    async fn try_deadline(self: &Rc<Self>) -> Check {
        let due = || {
            let history = self.history.borrow();
            let (_, last) = history.entries.last_key_value()?;
            let due = last.deadline.filter(|due| last.command.is_some() || *due > last.meta.time)?;
            let micros = due.as_micros().saturating_sub(last.meta.time.as_micros());
            (micros < 2 * SECOND).then_some((last.meta.index, due, micros))
        };
        for _ in 0..16 {
            drop(self.command(0, &self.running(0)?).await?);
            let Some((index, due, micros)) = due() else { continue };
            self.tasks.sleep(micros * 3 / 2 + SECOND / 2).await;
            self.reach(Path::DeadlineServed);
            let is_served = self
                .history
                .borrow()
                .entries
                .values()
                .next_back()
                .is_some_and(|last| last.meta.index > index && last.meta.time >= due);
            ensure(is_served, "a deadline of the application gets an entry", || format!("{due:?}"))?;
        }
        Ok(())
    }

    /// The same for a deadline at a time of day.
    async fn try_wall_deadline(self: &Rc<Self>) -> Check {
        let last_entry = || {
            let history = self.history.borrow();
            history.entries.values().next_back().map(|last| (last.meta.wall_time, last.wall_deadline))
        };
        for _ in 0..16 {
            let leader = self.leader();
            drop(self.command(0, &self.running(0)?).await?);
            let Some((time, Some(due))) = last_entry() else { continue };
            let micros = due.since(time).as_micros() as u64;
            if !(1..2 * SECOND).contains(&micros) {
                continue;
            }

            self.tasks.sleep(micros * 3 / 2 + SECOND / 2).await;
            // Another leader has another time of day.
            if self.leader() == leader {
                self.reach(Path::WallDeadlineServed);
                let is_served = last_entry().is_some_and(|(time, _)| time >= due);
                ensure(is_served, "a deadline at a time of day gets an entry", || format!("{due:?}"))?;
            }
        }
        Ok(())
    }

    /// The logs of idle nodes shrink. All nodes lose power during that or soon after, and keep their data.
    async fn try_idleness(self: &Rc<Self>) {
        const STEP_MICROS: u64 = SECOND / 50;

        let storage = Arc::clone(&self.host(self.any_host()).process.storage);
        for _ in 0..80 * SECOND / STEP_MICROS {
            if storage.has_shrunk.load(Ordering::Relaxed) {
                self.reach(Path::LogShrunk);
                break;
            }
            self.tasks.sleep(STEP_MICROS).await;
        }

        for at in 0..self.hosts.len() {
            self.crash(at, true, None);
        }
    }

    pub(super) fn running(&self, at: usize) -> Result<Node<S>, BrokenInvariant> {
        self.node(at)
            .ok_or_else(|| BrokenInvariant::new("a healthy cluster serves", format!("n{} is down", at + 1)))
    }

    pub(super) fn send_commands(
        self: &Rc<Self>,
        at: usize,
        count: usize,
    ) -> Result<Answers, BrokenInvariant> {
        let answers = Answers::default();
        for _ in 0..count {
            let (this, node, answers) = (Rc::clone(self), self.running(at)?, Rc::clone(&answers));
            self.spawn(async move {
                this.command(at, &node).await.map(|answer| answers.borrow_mut().push(answer))
            });
        }
        Ok(answers)
    }
}

fn all_succeed(answers: &Answers, count: usize, invariant: &'static str) -> Check {
    check_answers(answers, count, invariant, |_| true)
}

pub(super) fn none_in_doubt(answers: &Answers, count: usize, invariant: &'static str) -> Check {
    check_answers(answers, count, invariant, Error::may_have_taken_effect)
}

fn check_answers(
    answers: &Answers,
    count: usize,
    invariant: &'static str,
    is_wrong: fn(&Error) -> bool,
) -> Check {
    let answers = answers.borrow();
    let wrong = answers.iter().filter_map(|answer| answer.as_ref().err()).find(|error| is_wrong(error));
    ensure(answers.len() == count && wrong.is_none(), invariant, || {
        format!("{} of {count} commands are answered; {wrong:?}", answers.len())
    })
}

/// The error of a command, unless it only says that nobody has finished the upgrade.
fn obstacle(answer: Result<(), Error>) -> Option<Error> {
    answer.err().filter(|error| error.kind() != ErrorKind::Outdated)
}
