//! Requests to a replica.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;

use futures_channel::oneshot;
use futures_util::future::{Either, join_all, select};
use quorate::cluster::{Leadership, NodeState, Operation, Role};
use quorate::{Instant, NodeId, codec};

use super::applier::Reader;
use super::log::{Encoded, MAX_COMMAND_BYTES};
use super::shared::{Input, Request, Shared};
use super::{Change, Error, ErrorKind, StateMachine, Status, Updates};
use crate::Control;
use crate::engine::reason::panic_message;
use crate::sync::lock;

/// The requests to one node of a replicated state. They work on any node, and on any runtime. Clones refer to
/// the same node.
///
/// A request waits up to the [timeout](super::Builder::timeout) for a leader, and as long again for a
/// majority. It then waits for the application without a limit. Its future may be dropped at any time, and a
/// command may still take effect then.
pub struct Handle<S: StateMachine>(pub(super) Arc<Shared<S>>);

impl<S: StateMachine> Handle<S> {
    /// Executes a command on all nodes, exactly once, and returns its reply. It is durable on a majority by
    /// then.
    ///
    /// The first command of a new [version](quorate::State::version_of) finishes the upgrade of the cluster.
    ///
    /// # Errors
    /// No majority has answered in time, some node does not run the version of the command, or this node has
    /// stopped. Or the command has more than [`MAX_COMMAND_BYTES`], or [cannot be decoded
    /// again](codec::round_trip).
    pub async fn command(&self, command: S::Command) -> Result<S::Reply, Error> {
        let command = encode::<S>(&command)?;
        match self.submit(command.clone()).await {
            Err(error) if error.kind() == ErrorKind::Outdated => self.upgrade_to(command.version).await?,
            result => return result,
        }
        self.submit(command).await
    }

    /// Calls a function with the state, after all commands that any node has answered before. This is
    /// linearizable.
    ///
    /// The function runs on the thread of the application, so commands wait for it.
    ///
    /// # Errors
    /// No majority has answered in time, this node has stopped, or the function has panicked.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let mut read = Some(read);
        self.look(|reader| Input::Request(Request::Read(reader)), move |state| Some(read.take()?(state)))
            .await
    }

    /// As [`read`](Self::read), without asking any other node. The state may lack any number of commands,
    /// after a restart also some that it has shown before.
    ///
    /// # Errors
    /// This node has no ID yet or has stopped, or the function has panicked.
    pub async fn read_stale<T: Send + 'static>(
        &self,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let mut read = Some(read);
        self.wait_for(move |state| Some(read.take()?(state))).await
    }

    /// Calls a function with the state of this node now and after further commands, until it returns a value.
    /// It may miss a state that does not last.
    ///
    /// # Errors
    /// As [`read_stale`](Self::read_stale).
    pub async fn wait_for<T: Send + 'static>(
        &self,
        check: impl FnMut(&S) -> Option<T> + Send + 'static,
    ) -> Result<T, Error> {
        self.look(Input::LocalRead, check).await
    }

    /// The commands that this node applies from now on, in their order.
    #[must_use]
    pub fn changes(&self) -> Updates<Change<S::Command, S::Reply>> {
        Updates { first: None, receiver: self.0.changes.0.new_receiver(), gap: Some(Change::Skipped) }
    }

    /// The members and their leader, as this node sees them.
    #[must_use]
    pub fn status(&self) -> Status {
        lock(&self.0.status).clone()
    }

    /// The status now, and after each change. A slow receiver gets the latest one.
    #[must_use]
    pub fn statuses(&self) -> Updates<Status> {
        let status = lock(&self.0.status);
        Updates { first: Some(status.clone()), receiver: self.0.statuses.0.new_receiver(), gap: None }
    }

    /// Waits without a limit until this node has joined, has caught up, and reaches a majority. Meanwhile
    /// [`status`](Self::status) and the log say what it waits for.
    ///
    /// # Errors
    /// The node has stopped.
    pub async fn ready(&self) -> Result<(), Error> {
        self.status_where(|status| {
            status.members.iter().any(|one| Some(one.id) == status.id && one.state == NodeState::Active)
        })
        .await?;
        // Bounded by the life of the node. Each attempt takes its timeout.
        loop {
            match self.read(|_| ()).await {
                Err(error) if error.kind() == ErrorKind::Unavailable => {
                    self.sleep_until(self.0.now().after(self.0.timeout / 50)).await
                }
                result => return result,
            }
        }
    }

    /// Checks that this node can serve a read, and that nothing needs the attention of a person. For a
    /// readiness probe.
    ///
    /// # Errors
    /// What is wrong.
    pub async fn health(&self) -> Result<(), Error> {
        self.read(|_| ()).await?;
        self.0.problem().map_or(Ok(()), |problem| Err(Error::new(ErrorKind::Unavailable, problem)))
    }

    /// Removes the member at an address, whether or not it runs. Returns when a majority has stored that. The
    /// member then leaves, and stops.
    ///
    /// # Errors
    /// It is no member or the last voter, or no majority has answered in time.
    pub async fn remove(&self, address: &str) -> Result<(), Error> {
        self.operate(Operation::Remove(self.member_at(address).await?)).await
    }

    /// Gives the member at an address a vote, or takes it away.
    ///
    /// # Errors
    /// As [`remove`](Self::remove).
    pub async fn set_role(&self, address: &str, role: Role) -> Result<(), Error> {
        self.operate(Operation::SetRole(self.member_at(address).await?, role)).await
    }

    /// Says how much the member at an address is wanted as leader.
    ///
    /// # Errors
    /// It is no member, or no majority has answered in time.
    pub async fn set_leadership(&self, address: &str, leadership: Leadership) -> Result<(), Error> {
        self.operate(Operation::SetLeadership(self.member_at(address).await?, leadership)).await
    }

    /// Waits until the locks of all dropped [guards](super::LockGuard) are released, up to the
    /// [timeout](super::Builder::timeout). `shutdown` of a `Replica` begins with this.
    pub async fn finish_releases(&self) {
        let releases = lock(&self.0.releases).clone();
        // A lock whose release fails ends with its lease.
        self.until(self.0.now().after(self.0.timeout), join_all(releases)).await;
    }

    /// Waits until the node has stopped and has closed its state. Returns why.
    pub async fn closed(&self) -> Error {
        let mut statuses = self.statuses();
        while statuses.next().await.is_some() {}
        self.0.stopped()
    }

    async fn submit(&self, command: Encoded) -> Result<S::Reply, Error> {
        let (sender, reply) = oneshot::channel();
        if !self.0.send(Input::Request(Request::Command(command, sender))) {
            return Err(self.0.stopped());
        }
        reply.await.unwrap_or_else(|_| Err(self.0.stopped().in_doubt()))
    }

    async fn look<T: Send + 'static>(
        &self,
        input: impl FnOnce(Reader<S>) -> Input<S>,
        mut check: impl FnMut(&S) -> Option<T> + Send + 'static,
    ) -> Result<T, Error> {
        let (sender, result) = oneshot::channel();
        let mut sender = Some(sender);
        self.0.send(input(Box::new(move |state| {
            let Some(open) = sender.take().filter(|sender| !sender.is_canceled()) else { return true };
            let panicked = |panic: Box<_>| {
                Error::new(ErrorKind::Refused, format!("the read panicked: {}", panic_message(&*panic)))
            };
            // A read changes nothing, so the state is intact after a panic.
            match state
                .and_then(|state| catch_unwind(AssertUnwindSafe(|| check(state))).map_err(panicked))
                .transpose()
            {
                Some(result) => _ = open.send(result),
                None => sender = Some(open),
            }
            sender.is_none()
        })));
        result.await.unwrap_or_else(|_| Err(self.0.stopped()))
    }

    async fn upgrade_to(&self, version: u8) -> Result<(), Error> {
        // The command has had no effect, whatever becomes of the upgrade.
        let refused =
            |error: Error| Error::new(error.kind(), format!("the command needs version {version}: {error}"));
        self.operate(Operation::Upgrade(version)).await.map_err(refused)?;
        self.within_timeout(self.status_where(|status| status.version >= version)).await.map(drop)
    }

    /// The latest member at an address. An earlier one is leaving.
    async fn member_at(&self, address: &str) -> Result<NodeId, Error> {
        let Status { members, .. } =
            self.within_timeout(self.status_where(|status| !status.members.is_empty())).await?;
        members.iter().rfind(|member| member.address == address).map(|member| member.id).ok_or_else(|| {
            let known: Vec<_> = members.iter().map(|member| &*member.address).collect();
            Error::new(
                ErrorKind::Refused,
                format!("no member has the address {address}; there are {}", known.join(", ")),
            )
        })
    }

    async fn operate(&self, operation: Operation) -> Result<(), Error> {
        let (sender, result) = oneshot::channel();
        if !self.0.send(Input::Control(Control::Operate(operation, Box::new(|done| _ = sender.send(done))))) {
            return Err(self.0.stopped());
        }
        Ok(result.await.map_err(|_| self.0.stopped().in_doubt())??)
    }

    async fn status_where(&self, holds: impl Fn(&Status) -> bool) -> Result<Status, Error> {
        let mut statuses = self.statuses();
        while let Some(status) = statuses.next().await {
            if holds(&status) {
                return Ok(status);
            }
        }
        Err(self.0.stopped())
    }

    async fn within_timeout<T>(&self, future: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        self.until(self.0.now().after(self.0.timeout), future)
            .await
            .unwrap_or_else(|| Err(self.0.unavailable()))
    }

    /// Returns `None` if a time on the clock of the machine comes first.
    pub(super) async fn until<T>(&self, at: Instant, future: impl Future<Output = T>) -> Option<T> {
        match select(pin!(future), pin!(self.sleep_until(at))).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }

    /// Also returns when the node stops.
    pub(super) async fn sleep_until(&self, at: Instant) {
        let (timer, fired) = oneshot::channel();
        self.0.send(Input::Timer(at, timer));
        let _ = fired.await;
    }
}

fn encode<S: StateMachine>(command: &S::Command) -> Result<Encoded, Error> {
    let refused = |reason| Error::new(ErrorKind::Refused, reason);
    let (version, size) = (S::version_of(command), codec::encoded_bytes(command));
    if size > MAX_COMMAND_BYTES {
        return Err(refused(format!(
            "the command has {size} bytes: split it into parts of {MAX_COMMAND_BYTES} at most"
        )));
    } else if version > S::VERSION {
        return Err(refused(format!("`version_of` is {version} for the command: raise `VERSION` to that")));
    }
    // Rule replica.command.decodes: A command that no node could decode does not enter the log.
    codec::round_trip(command)
        .map_err(|error| refused(format!("the command cannot be stored, because {error}")))?;
    let mut bytes = Vec::with_capacity(size);
    codec::encode(command, &mut bytes).map_err(|error| refused(error.to_string()))?;
    Ok(Encoded { version, bytes: bytes.into() })
}

impl<S: StateMachine> Clone for Handle<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S: StateMachine> fmt::Debug for Handle<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Handle").field(&self.status().id).finish()
    }
}
