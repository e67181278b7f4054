//! Requests to a replica.

use std::fmt;
use std::sync::{Arc, Mutex};

use quorate::cluster::{Leadership, Operation, Role};
use quorate::{CommandIndex, NodeId};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::locks::shut_down;
use super::node_port::NodePort;
use crate::admin::{LimitsChange, LimitsReport, Verdict};
use crate::error::{Error, ErrorKind};
use crate::problem::{Part, Problem};
use crate::replica::applier::worker::Seen;
use crate::replica::requests::request::ReadKind;
use crate::replica::types::parcel::Parcel;
use crate::replica::{Change, ClientHandle, MAX_COMMAND_BYTES, StateMachine, Status, Updates};
use crate::sync::lock;

/// The requests to one node of a replicated state. They work on any node, and on any runtime. Clones refer to
/// the same node. The handle also has all requests of a [client](ClientHandle):
/// [`command`](ClientHandle::command), queries, locks and watches.
///
/// A request waits up to the [timeout](crate::replica::ReplicaBuilder::timeout) for a leader and for
/// capacity. A request that times out in this wait has had no effect. A request is answered within about
/// twice the timeout, even if the application hangs. The future of a request may be dropped at any time. The
/// answer is then lost, a command or a change of members may still take effect, and a new call starts from
/// the beginning.
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Deref)]
pub struct ReplicaHandle<S: StateMachine> {
    pub(crate) port: Arc<NodePort>,
    #[deref]
    pub(crate) client: ClientHandle<S>,
}

impl<S: StateMachine> ReplicaHandle<S> {
    /// Calls a function with the state, after all commands that any node has answered before. This is
    /// linearizable.
    ///
    /// Commands wait for the function. With a state in memory it may run on a thread of the async runtime,
    /// so it cannot call `block_on` or the like.
    ///
    /// # Errors
    /// No majority has answered in time, this node has stopped, or the function has panicked.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.port.read(ReadKind::Linearizable, |seen| read(seen.state())).await
    }

    /// As [`read`](Self::read), and also returns the index of the last entry that the function has seen.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub async fn read_with_index<T: Send + 'static>(
        &self,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<(T, CommandIndex), Error> {
        self.port.read(ReadKind::Linearizable, |seen| (read(seen.state()), seen.index)).await
    }

    /// Calls a function with the state once this node has applied the entry `index`, without asking any other
    /// node. Callers that pass the index of their last command or read get read-your-writes and monotonic
    /// reads, on any node.
    ///
    /// # Errors
    /// This node has not reached the index in time or has stopped, or the function has panicked.
    pub async fn read_at_least<T: Send + 'static>(
        &self,
        index: CommandIndex,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let read = move |seen: Seen<'_>| {
            // A node may have lost its state since it has reached the index.
            let has_index = seen.index >= index;
            has_index.then(|| read(seen.state()))
        };
        let applied = &self.port.published.applied;
        // `None` means that the node has stopped. The wait then ends, and the read fails.
        let is_reached = |applied: &Option<CommandIndex>| applied.is_none_or(|applied| applied >= index);
        let wait_and_read = async {
            applied.until(|applied| is_reached(applied).then_some(())).await;
            self.port.read(ReadKind::Local, read).await?.ok_or_else(|| self.port.unavailable())
        };

        // If the index is reached already, the node's own timeout covers the read. That saves a timer.
        if applied.read(is_reached) {
            wait_and_read.await
        } else {
            let _listener = self.port.published.listen();
            self.port.within_timeout(wait_and_read).await
        }
    }

    /// As [`read`](Self::read), without asking any other node. The state may lack any number of commands.
    /// After a restart, it may even lack commands that an earlier read has seen.
    ///
    /// # Errors
    /// This node has no ID yet or has stopped, its new cluster waits for its list, or the function has
    /// panicked.
    pub async fn read_stale<T: Send + 'static>(
        &self,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.port.read(ReadKind::Local, |seen| read(seen.state())).await
    }

    /// Calls a function with the state of this node now and after further entries, until it returns a value.
    /// The function does not run after every entry, so it may miss a short-lived state. Dropping the future
    /// drops the function.
    ///
    /// # Errors
    /// This node has stopped, or the function has panicked.
    pub async fn wait_for<T: Send + 'static>(
        &self,
        check: impl FnMut(&S) -> Option<T> + Send + 'static,
    ) -> Result<T, Error> {
        let check = Arc::new(Mutex::new(check));
        let applied = &self.port.published.applied;
        let _listener = self.port.published.listen();

        // Bounded by the life of the node.
        loop {
            let seen = applied.read(|applied| *applied);
            // The queued read has only a weak reference, so that dropping this future drops the function.
            let check = Arc::downgrade(&check);
            match self.read_stale(move |state| check.upgrade().and_then(|check| lock(&check)(state))).await {
                Ok(Some(value)) => return Ok(value),
                // The check runs again if any entry was applied since before the last check.
                Ok(None) => {
                    applied.until(|latest| (*latest != seen || latest.is_none()).then_some(())).await;
                }
                Err(error) if error.kind().is_transient() => self.port.pause().await,
                Err(error) => return Err(error),
            }
        }
    }

    /// The commands that this node applies from now on, in their order.
    #[must_use]
    pub fn changes(&self) -> Updates<Change<S::Command, S::Reply>> {
        self.port.published.changes::<S>()
    }

    /// The members and their leader, as this node sees them.
    #[must_use]
    pub fn status(&self) -> Status {
        self.port.status()
    }

    /// The limits of the lock table and their use, as this node has applied them.
    ///
    /// # Errors
    /// This node is not a member yet, or has stopped.
    pub async fn limits(&self) -> Result<LimitsReport, Error> {
        self.port.limits().await
    }

    /// Changes limits of the lock table for the whole cluster, as `quorate limits` does. They are part of the
    /// replicated state, so restarts and backups keep them. A limit below the present use refuses only new
    /// requests.
    ///
    /// # Errors
    /// A value is out of range, or no majority has answered in time. [`ErrorKind::Outdated`] until a cluster
    /// of the first release has [finished its upgrade](Self::finish_upgrade).
    ///
    /// [`ErrorKind::Outdated`]: crate::error::ErrorKind::Outdated
    pub async fn set_limits(&self, change: LimitsChange) -> Result<(), Error> {
        self.port.set_limits(change).await
    }

    /// The level in the [`status`](Self::status).
    pub(crate) fn level(&self) -> quorate::cluster::Level {
        self.port.report(|report| report.status.level)
    }

    /// The status now, and after each change. A slow receiver gets the latest one.
    #[must_use]
    pub fn statuses(&self) -> Updates<Status> {
        Arc::clone(&self.port.published).statuses()
    }

    /// Waits without a limit until this node has joined, has caught up, and reaches a majority. Meanwhile
    /// [`status`](Self::status) and the log say what it waits for. **A new cluster waits until one of its
    /// nodes gets [`init`](crate::start::Builder::init)**, or `quorate init`.
    ///
    /// # Errors
    /// The node has stopped.
    pub async fn ready(&self) -> Result<(), Error> {
        self.port.ready().await
    }

    /// Returns the verdict of this node, which `quorate status` and the status page show too. A problem of
    /// another member, such as a dead peer, makes the verdict degraded, and is no error.
    ///
    /// # Errors
    /// The node is unavailable: it has a problem such as a full disk, or has not served a read in time. Or it
    /// is degraded by its own application, as by a refused tick. The text of the error is the verdict.
    pub async fn health(&self) -> Result<Verdict, Error> {
        self.health_after(async {}).await
    }

    /// The same for a service, which updates its problem in `check_service` once the replica has caught up.
    pub(crate) async fn health_after(
        &self,
        check_service: impl Future<Output = ()> + Send,
    ) -> Result<Verdict, Error> {
        self.port.health(Box::pin(check_service)).await
    }

    /// Activates the [version](quorate::State::VERSION) of this release, and its
    /// [level](quorate::cluster::Level) of the library. Returns when this node has run its
    /// [migrations](quorate::State::migrate), of which there are none if the version is unchanged. From then
    /// on, no earlier release starts. The call is safe to repeat. With
    /// [`max_version`](crate::replica::ReplicaBuilder::max_version), it activates at most that version.
    ///
    /// # Errors
    /// [`ErrorKind::Outdated`] names the members that run an earlier release, or have not answered within
    /// 5 s. Any other error names its cause, such as a lost majority. The time for the migrations does not
    /// count towards the timeout.
    pub async fn finish_upgrade(&self) -> Result<(), Error> {
        self.port.finish_upgrade().await
    }

    /// Removes the member at an address, whether or not it runs. Returns when the member has left, and may be
    /// switched off. A member that runs then stops by itself.
    ///
    /// # Errors
    /// - The address belongs to no member or to the last voter.
    /// - The voters that answer now would be no majority afterwards.
    /// - No majority has answered in time, or the change takes more than 30 s. It may still complete, so keep
    ///   the member running, and repeat the call.
    pub async fn remove(&self, address: &str) -> Result<(), Error> {
        self.port.operate(Operation::Remove(self.member_at(address).await?)).await
    }

    /// Gives the member at an address a vote, or takes it away. Returns when the member has its role.
    ///
    /// # Errors
    /// As [`remove`](Self::remove).
    pub async fn set_role(&self, address: &str, role: Role) -> Result<(), Error> {
        self.port.operate(Operation::SetRole(self.member_at(address).await?, role)).await
    }

    /// Sets how strongly the member at an address is preferred as leader.
    ///
    /// # Errors
    /// The address belongs to no member, or no majority has answered in time.
    pub async fn set_leadership(&self, address: &str, leadership: Leadership) -> Result<(), Error> {
        self.port.operate(Operation::SetLeadership(self.member_at(address).await?, leadership)).await
    }

    /// Sends a value to all clients of this node within 250 ms, and to each client that connects later. The
    /// value replaces the previous one, and is not replicated or stored. It needs no majority, so it can tell
    /// clients where to go while this cluster is unavailable.
    /// [`Client::announcement`](crate::replica::Client::announcement) receives it.
    ///
    /// # Errors
    /// The value cannot be encoded, or has more than 1 MiB.
    pub fn announce<T: Serialize + DeserializeOwned>(&self, value: &T) -> Result<(), Error> {
        let parcel = Parcel::pack::<S, T>("the announcement", value)?;
        if parcel.bytes.len() > MAX_COMMAND_BYTES {
            return Err(Error::new(ErrorKind::Refused, "the announcement has more than 1 MiB: shorten it"));
        }

        *lock(&self.port.published.new_announcement) = Some(parcel);
        Ok(())
    }

    /// Waits until the node has stopped and has closed its state. Returns why.
    pub async fn closed(&self) -> Error {
        self.port.stopped().await
    }

    pub(crate) async fn shutdown(&self) -> Result<(), Error> {
        let port = Arc::clone(&self.port);
        let stop = async move {
            let reason = port.node.shutdown().await;

            // The program may start another node with the same port.
            #[cfg(feature = "http")]
            drop(port.shared.http_port.lock().await);
            crate::replica::unless_shut_down(reason)
        };
        let access = &self.client.access;
        shut_down(vec![Arc::clone(access)], access.timeout, Box::pin(stop)).await
    }

    /// Replaces the problems of the service that runs on this replica.
    pub(crate) fn set_service_problems(&self, problems: impl IntoIterator<Item = Problem>) {
        self.port.published.problems.set(Part::Service, problems);
    }

    /// The error for a wait that has timed out, or has ended with the node.
    pub(crate) fn unavailable(&self) -> Error {
        self.port.unavailable()
    }

    /// The ID of the member at an address. If several members have that address, returns the latest, because
    /// the others are leaving.
    async fn member_at(&self, address: &str) -> Result<NodeId, Error> {
        let Status { members, .. } =
            self.port.within_timeout(self.port.status_where(|status| !status.members.is_empty())).await?;
        members.iter().rfind(|member| member.address == address).map(|member| member.id).ok_or_else(|| {
            let addresses: Vec<_> = members.iter().map(|member| &*member.address).collect();
            Error::new(
                ErrorKind::Refused,
                format!("no member has the address {address}; there are {}", addresses.join(", ")),
            )
        })
    }
}

impl<S: StateMachine> fmt::Debug for ReplicaHandle<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ReplicaHandle").field(&self.status().id).finish()
    }
}
