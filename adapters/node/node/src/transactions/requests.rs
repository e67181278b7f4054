//! The requests of callers and operators, as commands and waits.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use quorate::cluster::{Level, NodeState, Reason, Role};
use quorate::two_phase::xa::{
    Begin, Command, Coordinator, Decision, Incarnation, MAX_WRITE_BYTES, Outcome, Participant, Rejection,
    Status,
};
use quorate::{CommandIndex, Instant, TxId, WallTime};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::permits::Permit;
use super::worker::{TICK, Worker};
use crate::admin::Verdict;
use crate::error::{Error, ErrorKind};
use crate::node::StopReason;
use crate::problem::{Kind, Problem, incident};
use crate::replica::stamped::{Stamped, other_level};

/// How long `transact` waits for the resources to apply a transaction that has committed.
const APPLY_TIME: Duration = Duration::from_secs(1);

/// A transaction with encoded writes, and without an ID.
pub(super) struct Draft {
    key: Option<String>,
    /// The mark from before the first attempt with this key.
    since: Option<CommandIndex>,
    writes: Vec<(String, Stamped)>,
}

impl Draft {
    pub(super) fn new<W: Serialize + DeserializeOwned>(
        key: Option<String>,
        writes: impl IntoIterator<Item = (impl AsRef<str>, W)>,
    ) -> Result<Self, Error> {
        let mut encoded = Vec::new();
        for (address, write) in writes {
            encoded.push((address.as_ref().to_owned(), Stamped::new("the write", &write)?));
        }
        encoded.sort();
        Ok(Self { key, since: None, writes: encoded })
    }

    pub(super) fn since(self, mark: CommandIndex) -> Self {
        Self { since: Some(mark), ..self }
    }
}

impl Worker {
    pub(super) async fn transact(self: &Arc<Self>, draft: Draft) -> Result<(), Error> {
        let (tx, permit) = self.submit(draft).await?;
        Arc::clone(self).complete(tx, permit).await
    }

    /// Submits a transaction, and returns its ID. A background task holds the permit until the transaction
    /// has completed.
    pub(super) async fn begin(self: &Arc<Self>, draft: Draft) -> Result<TxId, Error> {
        let (tx, permit) = self.submit(draft).await?;
        self.node.tasks().spawn(Box::pin(Arc::clone(self).complete(tx, permit).map(drop)));
        Ok(tx)
    }

    /// Waits for the decision on a transaction, and briefly for its resources to apply a commit. Holds the
    /// permit until then.
    async fn complete(self: Arc<Self>, tx: TxId, _permit: Permit) -> Result<(), Error> {
        self.decided(tx).await?;
        match self.applied(tx, APPLY_TIME).await {
            Err(error) if error.kind() == ErrorKind::Mixed => Err(error),
            // The transaction has committed. A resource that is down applies it later.
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Adds a transaction to the log of the coordinator. Retries until the timeout while a resource is down
    /// or busy. Returns a permit and the ID of the transaction that carries the writes, which may be an
    /// earlier transaction with the same key.
    async fn submit(self: &Arc<Self>, Draft { key, since, writes }: Draft) -> Result<(TxId, Permit), Error> {
        let tx = self.participant.update(Participant::next_id);
        let deadline = self.after(self.timeout);
        let writes_at = |level| {
            let encode = |(address, write): &(String, Stamped)| {
                (address.clone(), write.bytes_at(level, MAX_WRITE_BYTES))
            };
            writes.iter().map(encode).collect()
        };
        let mut begin = Begin { tx, key, repeats: None, writes: writes_at(Level::FIRST) };
        begin.check()?;
        if since.is_some() {
            self.check_knows_marks().await?;
        }
        let mut level_after_conflict = None;

        // Bounded by the deadline.
        loop {
            let permit = self.permit(deadline).await?;
            let level = level_after_conflict.unwrap_or_else(|| self.handle.level());
            begin.writes = writes_at(level);
            let command = match since {
                Some(mark) => Command::BeginSince(begin.clone(), mark),
                None => Command::Begin(begin.clone()),
            };
            let reply = self.handle.command(command).await;
            // A key may belong to an earlier transaction with another ID, so an error names the ID `tx` only
            // if there is no key.
            let attach_id =
                |error: Error| if begin.key.is_none() { error.of_transaction(tx, None) } else { error };
            let rejection = match reply.map_err(attach_id)? {
                Ok(begun) => return Ok((begun.unwrap_or(tx), permit)),
                Err(rejection) => rejection,
            };

            // The permit is released before any wait, so that requests for a resource that is down do not
            // block other requests.
            drop(permit);
            match rejection.clone() {
                // An earlier transaction with this key was aborted. Naming it allows a new attempt.
                Rejection::Aborted(earlier) if begin.repeats.is_none() => begin.repeats = Some(earlier),
                // Another caller has retried the key in the meantime, and that attempt was aborted too. This
                // call reports the outcome of that attempt.
                Rejection::Aborted(latest) => return Ok((latest, self.permit(deadline).await?)),
                Rejection::KeyConflict(_) if level_after_conflict.is_none() => {
                    level_after_conflict = Some(other_level(level, self.handle.level()).ok_or(rejection)?);
                }
                Rejection::Unavailable(address) | Rejection::Busy(address) if self.node.now() < deadline => {
                    self.check_member(&address)?;
                    let is_available =
                        move |coordinator: &Coordinator| coordinator.check_resource(&address).ok();
                    self.wait(deadline, is_available).await.ok_or(rejection)?;
                }
                Rejection::Unknown => return Err(Error::forgotten_key()),
                _ => return Err(rejection.into()),
            }
        }
    }

    pub(super) async fn mark(&self) -> Result<CommandIndex, Error> {
        self.check_knows_marks().await?;
        let mark = self.handle.command(Command::Mark).await.map_err(Error::certain)??;
        Ok(CommandIndex::new(mark.expect("the reply to this command is a mark").number))
    }

    /// Fails while the cluster may have a member that cannot decode the commands with marks.
    async fn check_knows_marks(&self) -> Result<(), Error> {
        let has_level = || self.handle.level() >= Level::TICK_INDEXES;
        if !has_level() {
            // A node that has just started may not know its cluster yet.
            self.handle.index().await?;
        }
        if has_level() {
            return Ok(());
        }
        let message = "marks need the latest level of the library: once all nodes run this release, call \
                       `finish_upgrade` or `quorate upgrade`";
        Err(Error::new(ErrorKind::Outdated, message))
    }

    /// Waits until this node may begin another transaction. Fails at the deadline, or if the node is shutting
    /// down.
    async fn permit(&self, deadline: Instant) -> Result<Permit, Error> {
        // A node that has not reached the coordinator yet sends nothing, so its error is certain.
        if !self.wait_for_participant(deadline, Participant::is_registered).await {
            return Err(self.handle.unavailable());
        }

        let busy_message =
            "this node has had `max_transactions` requests in progress for too long: send fewer, and retry";
        match self.node.tasks().until(deadline, self.permits.acquire()).await {
            Some(Some(permit)) => Ok(permit),
            Some(None) => Err(StopReason::Shutdown.into()),
            None => Err(Error::new(ErrorKind::Overloaded, busy_message)),
        }
    }

    /// Waits up to twice the timeout until this node learns the decision on a transaction. Succeeds only if
    /// the transaction has committed.
    pub(super) async fn decided(self: &Arc<Self>, tx: TxId) -> Result<(), Error> {
        let decision = move |coordinator: &Coordinator| {
            coordinator.outcome(tx).filter(|outcome| **outcome != Outcome::Undecided).cloned()
        };
        let reason = match self.wait(self.after(self.timeout.saturating_mul(2)), decision).await {
            Some(Outcome::Committed) => return Ok(()),
            Some(Outcome::Aborted(abort)) => {
                let error = Error::new(ErrorKind::Aborted, format!("transaction {tx} was aborted: {abort}"));
                return Err(error.of_transaction(tx, Some(abort)));
            }
            Some(Outcome::InDoubt) => {
                "is in doubt, because its log was lost: look at the databases, and `resolve` it"
            }
            Some(Outcome::Undecided) | None => {
                "has no decision on this node: ask for its `outcome` where a majority runs"
            }
        };
        Err(self.in_doubt_error(tx, reason))
    }

    /// Waits up to `limit` until all resources have applied a committed transaction. Fails as soon as a
    /// resource reports that it has lost the transaction.
    pub(super) async fn applied(self: &Arc<Self>, tx: TxId, limit: Duration) -> Result<(), Error> {
        // The wait ends with the addresses of the resources that have lost the transaction. An empty list
        // means that all resources have applied it.
        let lost_at_addresses = move |coordinator: &Coordinator| {
            let Status { pending, mixed, .. } = coordinator.status(tx, WallTime::default())?;
            (pending.is_empty() || !mixed.is_empty()).then_some(mixed)
        };
        match self.wait(self.after(limit), lost_at_addresses).await.as_deref() {
            Some([]) => Ok(()),
            Some(mixed) => {
                let addresses = mixed.join(" and ");
                let message = format!(
                    "transaction {tx} has committed, but was lost at {addresses}: repair the data there, \
                     and `resolve` it"
                );
                Err(Error::new(ErrorKind::Mixed, message).in_doubt().of_transaction(tx, None))
            }
            None => {
                let reason = "has committed, but is not applied everywhere yet: see its `outcome`";
                Err(self.in_doubt_error(tx, reason))
            }
        }
    }

    /// Reads the status of the transaction that `find` selects. The read is linearizable.
    pub(super) async fn outcome(
        &self,
        find: impl FnOnce(&Coordinator) -> Option<TxId> + Send + 'static,
    ) -> Result<Option<Status>, Error> {
        let now = self.node.wall_time();
        self.handle.read(move |coordinator| coordinator.status(find(coordinator)?, now)).await
    }

    /// Lists the transactions in doubt as soon as this node knows them. Returns `None` at the deadline, or if
    /// the node has stopped.
    pub(super) async fn in_doubt_until(self: &Arc<Self>, deadline: Instant) -> Option<Vec<Status>> {
        while self.node.now() < deadline && !self.node.0.inbox.is_closed() {
            if let Some(listed) = self.known_doubts().await {
                return Some(listed);
            }
            self.node.tasks().sleep(TICK).await;
        }
        None
    }

    pub(super) async fn in_doubt(self: &Arc<Self>) -> Vec<Status> {
        self.in_doubt_until(self.after(Duration::MAX)).await.unwrap_or_else(|| {
            let (now, wall_time) = (self.node.now(), self.node.wall_time());
            self.participant.read(|participant| participant.in_doubt(now, wall_time, &Coordinator::default()))
        })
    }

    /// Lists the transactions in doubt, unless this node may be about to learn of further ones.
    async fn known_doubts(self: &Arc<Self>) -> Option<Vec<Status>> {
        let (now, wall_time) = (self.node.now(), self.node.wall_time());
        let is_cut_off = !self.reaches_majority();
        self.with_local_coordinator(move |participant, coordinator| {
            let listed = participant.in_doubt(now, wall_time, coordinator);
            // An operator needs the list most when there is no majority. But an empty list must not come from
            // a copy that has yet to be read, or to catch up.
            let has_copy = coordinator.registration(participant.address()).is_some();
            let is_meaningful = !listed.is_empty() || has_copy && (participant.is_registered() || is_cut_off);
            (participant.has_surveyed_resource(now) && is_meaningful).then_some(listed)
        })
        .await
    }

    /// Fails while a new cluster waits for its list. Its coordinator cannot be read yet, but is not empty.
    pub(super) async fn check_bootstrapped(&self) -> Result<(), Error> {
        if self.node.status().awaits_list { self.handle.read_stale(|_| ()).await } else { Ok(()) }
    }

    /// Calls a function with the participant, and with this node's copy of the coordinator, which may be
    /// stale. If the node has no readable copy, the function receives an empty coordinator.
    async fn with_local_coordinator<T: Send + 'static>(
        self: &Arc<Self>,
        call: impl Fn(&mut Participant, &Coordinator) -> T + Copy + Send + 'static,
    ) -> T {
        let this = Arc::clone(self);
        let call_with = move |coordinator: &Coordinator| {
            this.participant.update(|participant| call(participant, coordinator))
        };
        let result = match self.node.member() {
            Some(_) => self.handle.read_stale(call_with.clone()).await.ok(),
            None => None,
        };
        result.unwrap_or_else(|| call_with(&Coordinator::default()))
    }

    /// Sends an operator's decision to the coordinator. The command also names the pending resources whose
    /// nodes have left the cluster, so that the coordinator stops waiting for them.
    pub(super) async fn resolve(&self, tx: TxId, decision: Decision) -> Result<(), Error> {
        let pending = self.outcome(move |_| Some(tx)).await?.into_iter().flat_map(|status| status.pending);
        let departed = pending.filter(|address| self.check_member(address).is_err()).collect();
        self.handle.command(Command::Resolve(tx, decision, departed)).await??;
        Ok(())
    }

    /// Applies an operator's decision to this node's resource only, and waits until the resource has carried
    /// it out.
    pub(super) async fn resolve_here(self: &Arc<Self>, tx: TxId, decision: Decision) -> Result<(), Error> {
        self.check_bootstrapped().await?;

        let now = self.node.now();
        self.with_local_coordinator(move |participant, coordinator| {
            participant.decide(now, tx, decision, coordinator)
        })
        .await?;

        let has_ended = |participant: &Participant| !participant.is_pending(tx);
        if !self.wait_for_participant(self.after(self.timeout), has_ended).await {
            return Err(self.in_doubt_error(tx, "is still prepared: check the resource"));
        }
        Ok(())
    }

    /// Waits until the replica is ready, and this node's resource accepts transactions.
    pub(super) async fn ready(&self) -> Result<(), Error> {
        // Bounded by the life of the node.
        loop {
            self.handle.ready().await?;
            if self.wait_for_participant(self.after(self.timeout), Participant::is_open).await {
                return Ok(());
            }
        }
    }

    pub(super) async fn health(self: &Arc<Self>) -> Result<Verdict, Error> {
        let check_resource = async {
            self.refresh().await;
            // After the start of the node, this waits for the first check of the resource.
            let first_check = self.resource_health.until(|latest| latest.clone());
            self.node.tasks().until(self.after(self.timeout), first_check).await;
            self.publish_problems();
        };
        self.handle.health_after(check_resource).await
    }

    pub(super) fn publish_problems(&self) {
        // The lock of the participant keeps an older list from replacing a newer one.
        self.participant.read(|participant| self.handle.set_service_problems(self.problems_of(participant)));
    }

    fn problems_of(&self, participant: &Participant) -> impl Iterator<Item = Problem> {
        const CANNOT_PREPARE: &str = "the resource of this node cannot prepare transactions";
        let fails = |text, cause: &str| Problem::unavailable(Kind::ResourceFailure, text).with_detail(cause);

        let failure = participant.failure(self.node.now());
        let failure = failure.map(|failure| fails("the resource of this node fails", failure));

        // A doubt stops no other transaction.
        let count = participant.counters().in_doubt;
        let doubts = (count > 0).then(|| {
            let text = format!("transactions wait for an operator ({count})");
            Problem::degraded(Kind::InDoubt, text).with_detail("see `quorate transactions`, or `in_doubt`")
        });

        let closed = (!participant.is_open())
            .then(|| Problem::transient("this node starts, stops or is being removed"));
        let unprepared = match self.resource_health.read(Option::clone) {
            Some(Ok(())) => None,
            Some(Err(failure)) => Some(fails(CANNOT_PREPARE, failure.message())),
            None => Some(Problem::transient(CANNOT_PREPARE).with_detail("it has not answered yet")),
        };
        [failure, doubts, closed, unprepared].into_iter().flatten()
    }

    /// Removes a member from the cluster. Unless it is the only voter, first stops new transactions at its
    /// resource, and waits up to twice the timeout for the running transactions to finish.
    pub(super) async fn remove(self: &Arc<Self>, address: String) -> Result<(), Error> {
        // A removal that the cluster would refuse must not close the resource.
        if let Some(member) = self.handle.status().members.iter().rfind(|member| member.address == address) {
            self.node.status().check_removal(member.id).map_err(Reason::Rejected)?;
        }

        let members = self.handle.status().members;
        let leaves_a_voter =
            members.iter().any(|other| other.role == Role::Voter && other.address != address);

        let reopening = if leaves_a_voter { self.drain(&address).await? } else { None };
        if let Err(error) = self.handle.remove(&address).await {
            if let Some(reopening) = reopening.filter(|_| !error.may_have_taken_effect()) {
                // If this fails too, the resource opens by itself after six timeouts.
                let _ = self.reopen(address, reopening).await;
            }
            return Err(error);
        }

        // Wait until this node's status shows the removal. A following `resolve` uses the status to find the
        // resources that have left.
        self.wait_for_participant(self.after(self.timeout), |_| self.check_member(&address).is_err()).await;
        Ok(())
    }

    /// Closes the resource at an address, and waits up to twice the timeout for its transactions. Returns its
    /// incarnation and the command that opens it again, unless it was closed before.
    async fn drain(self: &Arc<Self>, address: &str) -> Result<Option<(Incarnation, Command)>, Error> {
        let member_address = address.to_owned();
        let observe = move |coordinator: &Coordinator| {
            (coordinator.registration(&member_address), coordinator.reopening(&member_address))
        };
        let (Some((incarnation, _)), reopening) = self.handle.read(observe).await? else { return Ok(None) };
        self.handle.command(Command::Close(incarnation)).await.map_err(Error::certain)??;

        let member_address = address.to_owned();
        let has_no_transactions = move |coordinator: &Coordinator| {
            coordinator.registration(&member_address).filter(|(_, branches)| *branches == 0)
        };
        self.wait(self.after(self.timeout.saturating_mul(2)), has_no_transactions).await;
        Ok(reopening.map(|command| (incarnation, command)))
    }

    /// Opens a resource that [`drain`](Self::drain) has closed, unless its node has restarted or left since.
    async fn reopen(&self, address: String, (closed, command): (Incarnation, Command)) -> Result<(), Error> {
        self.check_member(&address)?;
        let present = self.handle.read(move |coordinator| coordinator.registration(&address)).await?;
        if present.is_some_and(|(incarnation, _)| incarnation == closed) {
            self.handle.command(command).await??;
        }
        Ok(())
    }

    /// Refuses further transactions, and waits up to twice the timeout for the transactions in progress.
    /// Returns early if this node stops or reaches no majority, because no transaction can finish then.
    pub(super) async fn finish_transactions(&self) {
        let deadline = self.after(self.timeout.saturating_mul(2));
        self.permits.close();

        while self.node.now() < deadline && self.reaches_majority() && !self.node.0.inbox.is_closed() {
            self.participant.update(Participant::close);
            let has_finished = |participant: &Participant| {
                participant.has_finished(self.node.now()) && self.permits.are_all_free()
            };
            if self.wait_for_participant(self.after(TICK), has_finished).await {
                return;
            }
        }

        if let unfinished @ 1.. = self.participant.read(Participant::counters).unfinished {
            incident!(
                self.node.metrics().problems,
                Kind::InDoubt,
                unfinished,
                "transactions may stay prepared until this node starts again"
            );
        }
    }

    /// Returns true if this node and the peers that it is connected to include a majority of the voters.
    fn reaches_majority(&self) -> bool {
        let status = self.handle.status();
        let voters =
            status.members.iter().filter(|member| member.role == Role::Voter).map(|member| member.id);
        let reached = voters.clone().filter(|id| Some(*id) == status.id || self.node.is_connected(*id));
        2 * reached.count() > voters.count()
    }

    /// Checks that an address belongs to a member that is not leaving. Any address passes while this node has
    /// no list of members.
    fn check_member(&self, address: &str) -> Result<(), Error> {
        let staying =
            self.handle.status().members.into_iter().filter(|member| member.state != NodeState::Leaving);
        let members = Vec::from_iter(staying.map(|member| member.address));
        if members.is_empty() || members.iter().any(|member| member == address) {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::Refused,
            format!("no member has the address {address}; there are {}", members.join(", ")),
        ))
    }

    /// Builds the error for a transaction that has taken effect, or still may. `problem` continues the
    /// sentence "transaction ID ...".
    fn in_doubt_error(&self, tx: TxId, problem: &str) -> Error {
        let kind = if self.node.0.inbox.is_closed() { ErrorKind::Stopped } else { ErrorKind::Unavailable };
        Error::new(kind, format!("transaction {tx} {problem}")).in_doubt().of_transaction(tx, None)
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        #[deny(clippy::wildcard_enum_match_arm)]
        let kind = match rejection {
            Rejection::Unavailable(_) => ErrorKind::Unavailable,
            Rejection::Busy(_) => ErrorKind::Overloaded,
            Rejection::Invalid
            | Rejection::KeyConflict(_)
            | Rejection::Aborted(_)
            | Rejection::Unknown
            | Rejection::Decided
            | Rejection::Undecided
            | Rejection::Full => ErrorKind::Refused,
            _ => ErrorKind::Refused,
        };
        Self::new(kind, rejection)
    }
}
