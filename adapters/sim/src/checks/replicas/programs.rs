//! Programs outside the cluster, with real clients, and the requests that these share with nodes.

use super::clients::{Answer, is_passing, look};
use super::probe::{Probe, keys_of};
use super::{Cluster, Path, SECOND};
use crate::checks::application::Checkable;
use crate::nodes::runtime::{self, Simulated, SimulatedIo};
use crate::nodes::{Harness, address_of};
use crate::{BrokenInvariant, Check, ensure};
use futures_util::future::{Either, select};
use quorate::{CommandIndex, Instant, Timestamp};
use quorate_node::Clock;
use quorate_node::replica::{Client, ClientHandle, ErrorKind, Query, StateError};
use serde::{Deserialize, Serialize};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

pub(super) type Handle<S> = ClientHandle<Probe<S>>;

/// Asks for the last entry of a state.
#[derive(Serialize, Deserialize)]
pub(super) struct Look;

impl<S: Checkable> Query<Probe<S>> for Look {
    type Reply = CommandIndex;

    fn run(self, probe: &Probe<S>, _: Timestamp) -> Result<CommandIndex, StateError> {
        look(probe).map_err(|broken| broken.detail.into())
    }
}

impl<S: Checkable> Cluster<S> {
    /// Runs a program, and kills it now and then while there are faults.
    pub(super) async fn run_program(self: Rc<Self>, number: usize) -> Check {
        // Bounded by the run.
        loop {
            let known =
                if self.below(2) == 0 || self.is_liveness_phase() { 0..self.hosts.len() } else { 0..1 };
            let client = Client::<Probe<S>, Simulated>::of(known.map(|at| address_of(at).to_string()));
            let mut connect =
                client.timeout(Duration::from_micros(self.settings.client_timeout_micros)).connect();
            let (time, seed) = (self.tasks.clock(), self.rng.borrow_mut().next_u64());
            let clock = Clock::new(move || Instant::from_micros(time()));
            let (_, launch) = runtime::start(clock, seed, std::pin::Pin::new(&mut connect));
            let io = SimulatedIo::of_client(&self, self.any_host());
            let mut driver = launch.expect("a client starts")(io);
            let life = async {
                let Ok(client) = connect.await else { return Ok(()) };
                self.clients[number].replace(Some(Handle::clone(&client)));
                let (interval, ends_at) =
                    (self.choose(&[20_000, 200_000]), self.now() + self.below(20 * SECOND));
                while !self.is_liveness_phase() {
                    if self.now() >= ends_at {
                        self.reach(Path::ClientKilled);
                        return Ok(());
                    }
                    let (this, client) = (Rc::clone(&self), Handle::clone(&client));
                    self.spawn(async move { this.use_handle(client).await });
                    self.tasks.sleep(self.below(interval)).await;
                }
                std::future::pending().await
            };
            let mut turns = (0, 0);
            let drive = poll_fn(|context| {
                turns = (self.now(), if turns.0 == self.now() { turns.1 + 1 } else { 0 });
                match driver.poll(context) {
                    Poll::Pending if turns.1 < 5_000 => Poll::Pending,
                    _ => Poll::Ready(ensure(false, "a client neither spins nor stops", || {
                        format!("{driver:?}")
                    })),
                }
            });
            match select(pin!(life), pin!(drive)).await {
                Either::Left((result, _)) | Either::Right((result, _)) => result?,
            }
            self.clients[number].take();
            drop(driver);
            self.tasks.sleep(self.below(200_000)).await;
        }
    }

    /// Makes any request that nodes and clients share.
    pub(super) async fn use_handle(self: &Rc<Self>, handle: Handle<S>) -> Check {
        self.history.borrow_mut().open_requests += 1;
        match self.below(16) {
            0..6 => drop(self.send_command(&handle).await?),
            6 => drop(
                self.tasks
                    .within(self.choose(&[100, 3_000, 300_000]), self.send_command(&handle))
                    .await
                    .transpose()?,
            ),
            7..10 => self.send_with_key(handle).await?,
            10..13 => drop(self.send_query(&handle).await?),
            13 => self
                .tasks
                .within(self.below(6 * SECOND), self.follow(&handle, None))
                .await
                .unwrap_or(Ok(()))?,
            _ => self.use_lock(&handle).await?,
        }
        self.history.borrow_mut().open_requests -= 1;
        Ok(())
    }

    pub(super) async fn send_command(&self, handle: &Handle<S>) -> Answer {
        let (command, seen) = (self.new_command(), self.history.borrow().acknowledged);
        let result = handle.command_with_index(command.clone()).await;
        let is_named = result.as_ref().is_ok_and(|(reply, index)| reply.0 == *index) || result.is_err();
        ensure(is_named, "a reply names its entry", || format!("{result:?}"))?;
        self.check_answer(&command, seen, result.map(|(reply, _)| reply))
    }

    /// Sends a command under one key from several places, whatever becomes of each attempt.
    async fn send_with_key(&self, mut handle: Handle<S>) -> Check {
        let (command, seen) = (self.new_command(), self.history.borrow().acknowledged);
        self.keyed.borrow_mut().push((command.clone(), seen));
        for _ in 0..3 {
            self.repeat(&handle, &command, seen).await?;
            self.tasks.sleep(self.below(SECOND)).await;
            handle = self.any_handle().unwrap_or(handle);
        }
        Ok(())
    }

    /// No simulated fault loses a journal, so each node has the reply to a command that was answered.
    async fn repeat(&self, handle: &Handle<S>, command: &(u64, S::Command), seen: CommandIndex) -> Check {
        let was_answered = {
            let history = self.history.borrow();
            history.indexes.get(&command.0).is_some_and(|index| *index <= history.acknowledged)
        };
        match handle.command_with_key(command.0.to_string(), command.clone()).await {
            Err(error) if !self.history.borrow().is_answer(command.0, &error) => {
                ensure(!was_answered || error.kind() != ErrorKind::ReplyLost, "a key keeps its reply", || {
                    format!("command {}", command.0)
                })
            }
            reply => {
                was_answered.then(|| self.reach(Path::Repeated));
                self.check_answer(command, seen, reply).map(drop)
            }
        }
    }

    /// Each node still has the replies from the time of the faults.
    pub(super) async fn try_keys(&self) -> Check {
        for (command, seen) in self.keyed.take().iter().rev().take(60) {
            let handle = Handle::clone(&*self.running(self.any_host())?);
            self.repeat(&handle, command, *seen).await?;
            if self.below(8) == 0 && self.history.borrow().indexes.contains_key(&command.0) {
                self.try_similar_command(&handle, command).await?;
            }
        }
        Ok(())
    }

    /// The key of a command is refused for one that differs in a single bit.
    async fn try_similar_command(&self, handle: &Handle<S>, command: &(u64, S::Command)) -> Check {
        let encode =
            |command: &(u64, S::Command)| postcard::to_extend(command, Vec::new()).unwrap_or_default();
        let mut bytes = encode(command);
        let at = self.choose(&[0, bytes.len() - 1, self.below(bytes.len() as u64) as usize]);
        bytes[at] ^= 1;
        // A type may refuse such bytes in any way, or reorder them. The rest of the run is then the same.
        let decoded =
            std::panic::catch_unwind(|| quorate::codec::decode_in(u8::MAX, &bytes).ok()).ok().flatten();
        let similar = decoded.filter(|it| encode(it) == bytes).unwrap_or((command.0 ^ 1, command.1.clone()));
        let result = handle.command_with_key(command.0.to_string(), similar).await;
        ensure(result.is_err(), "a key stands for one command", || {
            format!("byte {at} of command {}", command.0)
        })
    }

    /// A client leaves a node that only its peers cannot reach.
    pub(super) async fn try_isolation(&self) -> Check {
        let Some(client) = self.long_timeout_client().filter(|_| self.hosts.len() >= 3) else {
            return Ok(());
        };
        for at in 0..self.hosts.len() {
            let node = self.running(at)?;
            let cut = |is_cut| node.status().members.iter().for_each(|it| node.node().set_cut(it.id, is_cut));
            cut(true);
            self.tasks.sleep(self.below(2 * SECOND)).await;
            let answer = self.tasks.within(10 * SECOND, self.send_command(&client)).await.transpose()?;
            ensure(matches!(answer, Some(Ok(()))), "a client finds a majority", || {
                format!("without n{}: {answer:?}", at + 1)
            })?;
            cut(false);
            self.heal().await?;
        }
        Ok(())
    }

    /// A node that was paused passes on a command which its client has completed elsewhere, before a further
    /// one.
    pub(super) async fn try_late_attempt(&self) -> Check {
        let Some(client) = self.long_timeout_client().filter(|_| self.hosts.len() >= 3) else {
            return Ok(());
        };
        for at in 0..self.hosts.len() {
            let until = self.now() + 8 * SECOND;
            self.host(at).paused_until = until;
            for _ in 0..2 {
                drop(self.send_command(&client).await?);
            }
            self.tasks.sleep_until(until).await;
            self.heal().await?;
        }
        Ok(())
    }

    /// A client gets old events if any node has them.
    async fn try_old_watch(&self, client: &Handle<S>) -> Check {
        let mut earliest = None;
        for at in 0..self.hosts.len() {
            let (node, last) = (self.running(at)?, self.history.borrow().last().get());
            for after in
                (last.saturating_sub(200)..last.saturating_sub(20)).step_by(10).map(CommandIndex::new)
            {
                if let Some(Ok(_)) = self.tasks.within(SECOND, node.watch::<u64>("", after).next()).await {
                    earliest = Some(after.min(earliest.unwrap_or(after)));
                    break;
                }
            }
        }
        match earliest {
            Some(after) => self.follow(client, Some(after)).await,
            None => Ok(()),
        }
    }

    pub(super) fn long_timeout_client(&self) -> Option<Handle<S>> {
        self.clients.first()?.borrow().clone().filter(|_| self.settings.client_timeout_micros > SECOND)
    }

    pub(super) async fn send_query(&self, handle: &Handle<S>) -> Answer {
        let (seen, result) = (self.history.borrow().acknowledged, handle.query_with_index(Look));
        let result = result.await;
        let detail = || format!("a query gets {result:?}, after {seen}");
        match &result {
            Ok((index, named)) => {
                ensure(index == named && *index >= seen, "reads are linearizable", detail)?;
                let acknowledged = &mut self.history.borrow_mut().acknowledged;
                *acknowledged = (*index).max(*acknowledged);
            }
            Err(error) => ensure(
                is_passing(error) && !error.may_have_taken_effect(),
                "a valid request is not refused",
                detail,
            )?,
        }
        Ok(result.map(drop))
    }

    /// Follows the events under some key. With an index, it begins there and ends with the first event.
    pub(super) async fn follow(&self, handle: &Handle<S>, after: Option<CommandIndex>) -> Check {
        let key = if after.is_some() { "" } else { self.choose(&["", "a/", "a/1", "a", "b"]) };
        let recent = CommandIndex::new(self.history.borrow().last().get().saturating_sub(self.below(40)));
        let (start, mut count) = (after.unwrap_or(recent), 0);
        let mut watch = handle.watch::<u64>(key, start);
        // Bounded by the caller.
        loop {
            let before = watch.index();
            let Some(next) = self.tasks.within(self.choose(&[10_000, 3 * SECOND]), watch.next()).await else {
                ensure(watch.index() >= before, "a watch never goes back", || {
                    format!("{watch:?} was at {before}")
                })?;
                continue;
            };
            let next = match next {
                Ok(event) => Some((event.index, event.key, event.value)),
                Err(error)
                    if after.is_none() && (error.kind() == ErrorKind::TooOld || is_passing(&error)) =>
                {
                    (error.kind() == ErrorKind::TooOld).then(|| self.reach(Path::WatchTooOld));
                    return Ok(());
                }
                Err(error) => {
                    return Err(BrokenInvariant::new(
                        "a watch of recent events continues",
                        error.to_string(),
                    ));
                }
            };
            let history = self.history.borrow();
            let commands = history
                .entries
                .range(start.next()..)
                .filter_map(|(at, it)| Some((*at, it.command.as_ref()?.0)))
                .filter(|(_, number)| history.is_accepted(*number));
            let events = commands
                .flat_map(|(at, number)| keys_of(number).map(move |key| (at, key.to_owned(), number)));
            let is_covered =
                |own: &str| own == key || (key.is_empty() || key.ends_with('/')) && own.starts_with(key);
            let mut events = events.filter(|(_, own, _)| is_covered(own)).skip(count);
            let (expected, following) = (events.next(), events.next());
            let detail = || {
                format!(
                    "a watch of {key:?} after {start} gets {next:?}, not {expected:?}, and is at {}",
                    watch.index()
                )
            };
            let can_resume = following.is_none_or(|(index, ..)| watch.index() < index);
            ensure(next == expected && can_resume, "a watch has each event once, in order", detail)?;
            count += 1;
            if after.is_some() {
                return Ok(());
            }
        }
    }

    /// The handle of some node or client, if that runs.
    pub(super) fn any_handle(&self) -> Option<Handle<S>> {
        match self.clients.get(self.below(2 * self.clients.len() as u64 + 1) as usize) {
            Some(client) => client.borrow().clone(),
            None => self.node(self.any_host()).map(|node| Handle::clone(&node)),
        }
    }

    /// Nodes restart one after the other, or all at once. No request of a client fails, and a key keeps its
    /// reply.
    pub(super) async fn try_restarts(self: &Rc<Self>) -> Check {
        let Some(client) = self.long_timeout_client() else { return Ok(()) };
        let (keyed, seen) = (self.new_command(), self.history.borrow().acknowledged);
        let first = client.command_with_key("trial", keyed.clone()).await;
        let mut answers = vec![self.check_answer(&keyed, seen, first)?];
        for at in 0..self.hosts.len() {
            let commands = futures_util::future::join_all(
                (0..self.settings.snapshot_entries).map(|_| self.send_command(&client)),
            );
            let restart = async {
                self.tasks.sleep(self.below(5_000)).await;
                if self.below(2) == 0 {
                    self.shut_down(at).await?;
                }
                self.crash(at, false, None);
                Ok(())
            };
            let (sent, restarted) = futures_util::future::join(commands, restart).await;
            answers.extend(restarted.and(sent.into_iter().collect::<Result<Vec<_>, _>>())?);
            self.heal().await?;
        }
        if self.settings.event_bytes > 1 << 20 {
            self.try_old_watch(&client).await?;
        }
        let again = client.command_with_key("trial", keyed.clone()).await;
        answers.push(self.check_answer(&keyed, seen, again)?);
        let other = client.command_with_key("trial", self.new_command()).await;
        let is_refused = other.as_ref().is_err_and(|error| error.kind() == ErrorKind::Refused);
        ensure(is_refused, "a key stands for one command", || format!("{other:?}"))?;
        self.reach(Path::RestartsHidden);
        let failure = answers.iter().find(|answer| answer.is_err());
        ensure(failure.is_none(), "restarts fail no command of a client", || format!("{failure:?}"))
    }
}
