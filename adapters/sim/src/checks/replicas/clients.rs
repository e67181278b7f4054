//! The requests of programs to their replicas, and what must hold for the answers.

use super::bad_requests::Seal;
use super::probe::{Entry, Probe};
use super::process::Node;
use super::programs::Handle;
use super::{Cluster, Path, SECOND};
use crate::checks::application::{Checkable, version_of};
use crate::{BrokenInvariant, Check, Happening, ensure, excused};
use quorate::CommandIndex;
use quorate_node::replica::{Change, Error, ErrorKind};
use std::fmt::Debug;
use std::rc::Rc;

/// What a client was told, unless that violates an invariant.
pub(super) type Answer = Result<Result<(), Error>, BrokenInvariant>;

/// The time by which an answer may be later than promised: timers are late, and a node looks at its callers
/// only now and then.
const SLACK_MICROS: u64 = SECOND;

impl<S: Checkable> Cluster<S> {
    /// Sends requests to any node while there are faults.
    pub(super) async fn send_requests(self: Rc<Self>) -> Check {
        let interval = self.choose(&[20_000, 60_000, 300_000]);
        while !self.is_liveness_phase() {
            let (at, count) = (self.any_host(), if self.below(25) == 0 { 1 + self.below(30) } else { 1 });
            for node in std::iter::repeat_n(self.node(at), count as usize).flatten() {
                self.spawn(Rc::clone(&self).send_request(at, node));
            }
            self.tasks.sleep(self.below(interval)).await;
        }
        Ok(())
    }

    async fn send_request(self: Rc<Self>, at: usize, node: Node<S>) -> Check {
        self.history.borrow_mut().open_requests += 1;
        match self.below(21) {
            20 => self.use_handle(Handle::clone(&node)).await?,
            0..11 => drop(self.command(at, &node).await?),
            11..15 => drop(self.read(at, &node).await?),
            15 => self.read_at_least(at, &node).await?,
            16 => drop(self.in_time(at, "Stale", node.read_stale(look)).await?.ok().transpose()?),
            17 => {
                let last = self.history.borrow().last();
                drop(self.wait_for(&node, last).await?);
            }
            _ => {
                let request = async {
                    if self.below(3) == 0 {
                        self.read(at, &node).await
                    } else {
                        self.command(at, &node).await
                    }
                };
                let answer = self.tasks.within(self.choose(&[100, 3_000, 100_000]), request).await;
                answer.transpose()?.is_none().then(|| self.reach(Path::Dropped));
            }
        }
        self.history.borrow_mut().open_requests -= 1;
        Ok(())
    }

    async fn read_at_least(&self, at: usize, node: &Node<S>) -> Check {
        let seen = self.history.borrow().acknowledged;
        let Ok(index) = self.in_time(at, "ReadAtLeast", node.read_at_least(seen, look)).await? else {
            return Ok(());
        };
        ensure(index.clone()? >= seen, "a read sees its index", || format!("{index:?} before {seen}"))
    }

    /// Reads again and again on a node whose state is about to be replaced.
    pub(super) async fn read_while_state_is_lost(self: Rc<Self>, at: usize, node: Node<S>) -> Check {
        for _ in 0..20 {
            let (this, node) = (Rc::clone(&self), node.clone());
            self.spawn(async move { this.read_at_least(at, &node).await });
            self.tasks.sleep(self.below(1_000)).await;
        }
        Ok(())
    }

    /// Reads on a leader as soon as another node has committed a command.
    pub(super) async fn read_after_successor(self: Rc<Self>, at: usize) -> Check {
        let other = (at + 1) % self.hosts.len();
        let (Some(leader), Some(node)) = (self.node(at), self.node(other)) else { return Ok(()) };
        self.history.borrow_mut().open_requests += 1;
        if self.command(other, &node).await?.is_ok() {
            drop(self.read(at, &leader).await?);
        }
        self.history.borrow_mut().open_requests -= 1;
        Ok(())
    }

    pub(super) async fn command(&self, at: usize, node: &Node<S>) -> Answer {
        self.command_on(at, node, self.new_command()).await
    }

    pub(super) async fn command_on(&self, at: usize, node: &Node<S>, command: (u64, S::Command)) -> Answer {
        let seen = self.history.borrow().acknowledged;
        let version = version_of::<S>(&command.1);
        let is_active = version <= self.active_version().min(self.host(at).process.release);
        let is_unknown = version > node.status().version.max(1);
        let result =
            self.in_time(at, &format!("Command({})", command.0), node.command(command.clone())).await?;

        if is_active {
            let is_early = result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Outdated);
            ensure(!is_early, "no node refuses an active version", || format!("n{}: {version}", at + 1))?;
            (is_unknown && result.is_ok()).then(|| self.reach(Path::UpgradeMissed));
        }
        if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::ReplyLost) {
            let host = self.host(at);
            let has_skipped =
                host.process.restores > 0 || host.loss.is_some() || host.process.waker.is_none();
            ensure(has_skipped, "only a snapshot loses a reply", || format!("n{}", at + 1))?;
        }
        self.check_answer(&command, seen, result)
    }

    /// A command with a number that no other has.
    pub(super) fn new_command(&self) -> (u64, S::Command) {
        self.numbered(self.commands[self.below(self.commands.len() as u64) as usize].clone())
    }

    pub(super) fn numbered(&self, command: S::Command) -> (u64, S::Command) {
        let sent_at = &mut self.history.borrow_mut().sent_at;
        sent_at.push(self.now());
        (sent_at.len() as u64, command)
    }

    /// Checks the last answer to a command that was first sent after the entry `seen`.
    pub(super) fn check_answer(
        &self,
        (number, command): &(u64, S::Command),
        seen: CommandIndex,
        result: Result<(CommandIndex, S::Reply, Option<usize>, Seal), Error>,
    ) -> Answer {
        let mut history = self.history.borrow_mut();
        let applied = history.indexes.get(number).copied();
        let detail =
            || format!("command {number} gets {result:?}; it was applied at {applied:?}, after {seen}");
        match &result {
            Ok((index, .., seal)) => {
                ensure(applied == Some(*index), "a caller gets the reply to its own command", detail)?;
                ensure(*seal == Seal::of(*number), "a reply arrives as it was sent", detail)?;
                ensure(*index > seen, "replies are linearizable", detail)?;
                history.acknowledged = history.acknowledged.max(*index);
            }
            Err(error) if history.is_answer(*number, error) => {
                self.check_failed_answer(&history, *number, error)?;
                ensure(applied > Some(seen), "replies are linearizable", detail)?;
                history.acknowledged = history.acknowledged.max(applied.unwrap_or_default());
                // The cluster has served the command, which is what the scenarios ask.
                return Ok(Ok(()));
            }
            Err(error) if error.kind() == ErrorKind::ReplyLost => {
                self.reach(Path::ReplyLost);
                history.unanswered.insert(*number);
            }
            Err(error) if error.may_have_taken_effect() => self.reach(Path::InDoubt),
            Err(error) => {
                self.reach(Path::Refused);
                let is_early = error.kind() == ErrorKind::Outdated
                    && version_of::<S>(command) > self.settings.first_version
                    && history.latest_level_after.is_none_or(|last_early| *number <= last_early);
                let is_fenced = error.kind() == ErrorKind::LockLost && history.fences.contains_key(number);
                ensure(is_passing(error) || is_early || is_fenced, "a valid request is not refused", detail)?;
                ensure(applied.is_none(), "a refused command has no effect", detail)?;
                history.refused.insert(*number);
            }
        }
        Ok(result.map(drop))
    }

    pub(super) async fn read(&self, at: usize, node: &Node<S>) -> Answer {
        let seen = self.history.borrow().acknowledged;
        let result = self.in_time(at, "Read", node.read_with_index(look)).await?;
        let detail = || format!("n{} reads {result:?}, after {seen}", at + 1);
        match result.clone() {
            Ok((index, named)) => {
                let (index, mut history) = (index?, self.history.borrow_mut());
                ensure(index == named, "a read names its index", detail)?;
                ensure(index >= seen, "reads are linearizable", detail)?;
                history.acknowledged = history.acknowledged.max(index);
            }
            Err(error) => ensure(is_passing(&error), "a valid request is not refused", detail)?,
        }
        Ok(result.map(drop))
    }

    /// Waits until a node has an entry.
    pub(super) async fn wait_for(&self, node: &Node<S>, last: CommandIndex) -> Answer {
        let has_all = move |probe: &Probe<S>| {
            Some(look(probe)).filter(|seen| !seen.as_ref().is_ok_and(|seen| *seen < last))
        };
        match self.tasks.lazily(self.below(4_000), node.wait_for(has_all)).await {
            Ok(seen) => seen.map(|_| Ok(())),
            Err(error) => Ok(Err(error)),
        }
    }

    /// Follows the changes of a node until it stops.
    pub(super) async fn watch_changes(self: Rc<Self>, at: usize) -> Check {
        let Some(mut changes) = self.node(at).map(|node| node.changes()) else { return Ok(()) };
        self.history.borrow_mut().open_requests += 1;
        let (mut last, pause) = (None, self.choose(&[0, 3_000, 100_000]));
        while let Some(change) = changes.next().await {
            self.tasks.sleep_until(self.faults_end_at.min(self.now() + pause)).await;
            let Change::Applied { entry, command: (number, _), reply: (index, ..) } = change else {
                self.reach(Path::Skipped);
                last = None;
                continue;
            };
            let history = self.history.borrow();
            let is_change =
                |entry: &Entry| entry.command.as_ref().is_some_and(|it| history.is_accepted(it.0));
            let before = history.entries.range(..index).rfind(|(_, entry)| is_change(entry));
            let is_next = last.is_none_or(|last| before.is_some_and(|(before, _)| *before == last));
            let is_real = entry.index == index && history.indexes.get(&number) == Some(&index);
            ensure(is_next && is_real, "a watcher sees each command, or a gap", || {
                format!("n{} shows command {number} at {index}, after {last:?}", at + 1)
            })?;
            last = Some(index);
        }
        self.history.borrow_mut().open_requests -= 1;
        Ok(())
    }

    /// A request has its answer after twice the timeout, whatever hangs, unless the process does.
    async fn in_time<T: Debug>(
        &self,
        at: usize,
        name: &str,
        request: impl Future<Output = T>,
    ) -> Result<T, BrokenInvariant> {
        let began = self.now();
        self.trace.borrow_mut().record(|recorder| recorder.request(at as u8 + 1, name, Ok(name.into())));
        let answer = request.await;
        let text = || format!("{name}: {answer:?}");
        self.trace.borrow_mut().note(at, || Happening::Event {
            name: "Answer".into(),
            text: text(),
            ends: None,
        });
        let (took, was_paused) = (self.now() - began, self.host(at).paused_until > began);
        ensure(
            took <= 2 * self.settings.timeout_micros + SLACK_MICROS
                || excused(was_paused, "pause: an answer is late"),
            "a request is answered in time",
            || format!("n{} takes {took} us for {}", at + 1, text()),
        )?;
        Ok(answer)
    }
}

/// The last entry that a read sees.
pub(super) fn look<S>(probe: &Probe<S>) -> Result<CommandIndex, BrokenInvariant> {
    let Probe { applied, committed, .. } = *probe;
    ensure(applied == Some(committed), "a read sees a committed state", || {
        format!("{applied:?} after {committed}")
    })?;
    Ok(committed)
}

pub(super) const fn is_passing(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::Unavailable | ErrorKind::Overloaded | ErrorKind::Forgotten | ErrorKind::Stopped
    )
}
