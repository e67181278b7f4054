//! The requests of callers and operators, as commands and waits.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use quorate::cluster::{NodeState, Role};
use quorate::xa::{Begin, Command, Coordinator, Decision, Outcome, Participant, Rejection, Status};
use quorate::{Instant, TxId, WallTime};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tracing::warn;

use super::worker::{Permits, TICK, Worker};
use crate::node::StopReason;
use crate::replica::{Error, ErrorKind};

/// The time for which a committed transaction waits for its resources, unless the caller asks for more.
const APPLY_TIME: Duration = Duration::from_secs(1);

/// A transaction with encoded writes, and without an ID.
pub(super) struct Draft {
    key: Option<String>,
    writes: Vec<(String, Bytes)>,
}

/// One of the transactions that this node may have in progress. A shutdown waits for it.
struct Permit(Arc<Worker>);

impl Draft {
    pub(super) fn new<W: Serialize + DeserializeOwned>(
        key: Option<String>,
        writes: impl IntoIterator<Item = (impl AsRef<str>, W)>,
    ) -> Result<Self, Error> {
        let mut encoded = Vec::new();
        for (address, write) in writes {
            encoded.push((address.as_ref().to_owned(), crate::replica::encode("the write", &write)?));
        }
        encoded.sort();
        Ok(Self { key, writes: encoded })
    }
}

impl Worker {
    pub(super) async fn transact(self: &Arc<Self>, draft: Draft) -> Result<(), Error> {
        let (tx, permit) = self.submit(draft).await?;
        Arc::clone(self).complete(tx, permit).await
    }

    pub(super) async fn begin(self: &Arc<Self>, draft: Draft) -> Result<TxId, Error> {
        let (tx, permit) = self.submit(draft).await?;
        self.node.tasks().spawn(Box::pin(Arc::clone(self).complete(tx, permit).map(drop)));
        Ok(tx)
    }

    async fn complete(self: Arc<Self>, tx: TxId, _permit: Permit) -> Result<(), Error> {
        self.decided(tx).await?;
        match self.applied(tx, APPLY_TIME).await {
            Err(error) if error.kind() == ErrorKind::Mixed => Err(error),
            // The transaction has committed. A resource that is down applies it later.
            Ok(()) | Err(_) => Ok(()),
        }
    }

    async fn submit(self: &Arc<Self>, Draft { key, writes }: Draft) -> Result<(TxId, Permit), Error> {
        let tx = self.participant.update(Participant::next_id);
        let deadline = self.after(self.timeout);
        let mut begin = Begin { tx, key, repeats: None, writes };
        begin.check()?;

        // Bounded by the deadline.
        loop {
            let permit = self.permit(deadline).await?;
            let reply = self.handle.command(Command::Begin(begin.clone())).await;
            // A key may belong to an earlier transaction with another ID, so an error names the ID `tx` only
            // if there is no key.
            let attach_id =
                |error: Error| if begin.key.is_none() { error.of_transaction(tx, None) } else { error };
            let rejection = match reply.map_err(attach_id)? {
                Ok(begun) => return Ok((begun.unwrap_or(tx), permit)),
                Err(rejection) => rejection,
            };

            // Requests for a resource that is down must not keep the others waiting.
            drop(permit);
            match rejection.clone() {
                Rejection::Aborted(earlier) if begin.repeats.is_none() => begin.repeats = Some(earlier),
                // Another caller has repeated it meanwhile.
                Rejection::Aborted(latest) => return Ok((latest, self.permit(deadline).await?)),
                Rejection::Unavailable(address) | Rejection::Busy(address) if self.node.now() < deadline => {
                    self.check_member(&address)?;
                    let is_available =
                        move |coordinator: &Coordinator| coordinator.check_resource(&address).ok();
                    self.wait(deadline, is_available).await.ok_or(rejection)?;
                }
                _ => return Err(rejection.into()),
            }
        }
    }

    async fn permit(self: &Arc<Self>, deadline: Instant) -> Result<Permit, Error> {
        // In a cluster from a backup, a transaction before the first registration would be in doubt.
        if !self.wait_for_participant(deadline, Participant::is_registered).await {
            return Err(self.handle.unavailable());
        }

        let take = |permits: &mut Permits| {
            if permits.is_closed {
                return Some(Err(StopReason::Shutdown.into()));
            }
            if permits.taken >= permits.limit {
                return None;
            }
            permits.taken += 1;
            Some(Ok(Permit(Arc::clone(self))))
        };
        let busy =
            "this node has had `max_transactions` requests in progress for too long: send fewer, and retry";
        let taken = self.node.tasks().until(deadline, self.permits.until(take)).await;
        taken.unwrap_or_else(|| Err(Error::new(ErrorKind::Unavailable, busy)))
    }

    pub(super) async fn decided(self: &Arc<Self>, tx: TxId) -> Result<(), Error> {
        let outcome = move |coordinator: &Coordinator| {
            coordinator.outcome(tx).filter(|outcome| **outcome != Outcome::Undecided).cloned()
        };
        let problem = match self.wait(self.after(self.timeout.saturating_mul(2)), outcome).await {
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
        Err(self.unsettled(tx, problem))
    }

    /// Waits for the resources of a committed transaction.
    pub(super) async fn applied(self: &Arc<Self>, tx: TxId, limit: Duration) -> Result<(), Error> {
        let lost_at = move |coordinator: &Coordinator| {
            let Status { pending, mixed, .. } = coordinator.status(tx, WallTime::default())?;
            (pending.is_empty() || !mixed.is_empty()).then_some(mixed)
        };
        match self.wait(self.after(limit), lost_at).await.as_deref() {
            Some([]) => Ok(()),
            Some(mixed) => {
                let at = mixed.join(" and ");
                let message = format!(
                    "transaction {tx} has committed, but was lost at {at}: repair the data there, and \
                     `resolve` it"
                );
                Err(Error::new(ErrorKind::Mixed, message).in_doubt().of_transaction(tx, None))
            }
            None => {
                Err(self.unsettled(tx, "has committed, but is not applied everywhere yet: see its `outcome`"))
            }
        }
    }

    pub(super) async fn outcome(
        &self,
        find: impl FnOnce(&Coordinator) -> Option<TxId> + Send + 'static,
    ) -> Result<Option<Status>, Error> {
        let now = self.node.wall_time();
        self.handle.read(move |coordinator| coordinator.status(find(coordinator)?, now)).await
    }

    pub(super) async fn in_doubt(self: &Arc<Self>) -> Vec<Status> {
        let now = self.node.now();
        let wall_time = self.node.wall_time();
        self.locally(move |participant, coordinator| participant.in_doubt(now, wall_time, coordinator)).await
    }

    /// Calls a function with this node's copy of the coordinator. If the node has no copy, the function gets
    /// an empty coordinator.
    async fn locally<T: Send + 'static>(
        self: &Arc<Self>,
        call: impl Fn(&mut Participant, &Coordinator) -> T + Copy + Send + 'static,
    ) -> T {
        let this = Arc::clone(self);
        let call = move |coordinator: &Coordinator| {
            this.participant.update(|participant| call(participant, coordinator))
        };
        let result = match self.node.member() {
            Some(_) => self.handle.read_stale(call.clone()).await.ok(),
            None => None,
        };
        result.unwrap_or_else(|| call(&Coordinator::default()))
    }

    pub(super) async fn resolve(&self, tx: TxId, decision: Decision) -> Result<(), Error> {
        let pending = self.outcome(move |_| Some(tx)).await?.into_iter().flat_map(|status| status.pending);
        let departed = pending.filter(|address| self.check_member(address).is_err()).collect();
        self.handle.command(Command::Resolve(tx, decision, departed)).await??;
        Ok(())
    }

    pub(super) async fn resolve_here(self: &Arc<Self>, tx: TxId, decision: Decision) -> Result<(), Error> {
        let now = self.node.now();
        self.locally(move |participant, coordinator| participant.decide(now, tx, decision, coordinator))
            .await?;

        let has_ended = |participant: &Participant| !participant.is_pending(tx);
        if !self.wait_for_participant(self.after(self.timeout), has_ended).await {
            return Err(self.unsettled(tx, "is still prepared: check the resource"));
        }
        Ok(())
    }

    pub(super) async fn ready(&self) -> Result<(), Error> {
        // Bounded by the life of the node.
        loop {
            self.handle.ready().await?;
            if self.wait_for_participant(self.after(self.timeout), Participant::is_open).await {
                return Ok(());
            }
        }
    }

    pub(super) async fn health(self: &Arc<Self>) -> Result<(), Error> {
        self.handle.health().await?;
        self.refresh().await;

        match self.participant.read(|participant| self.problem_of(participant)) {
            Some(problem) => Err(Error::new(ErrorKind::Unavailable, problem)),
            None => Ok(()),
        }
    }

    fn problem_of(&self, participant: &Participant) -> Option<String> {
        if let Some(failure) = participant.failure(self.node.now()) {
            return Some(format!("the resource of this node fails: {failure}"));
        }
        let count = participant.counters().in_doubt;
        if count > 0 {
            return Some(format!(
                "transactions wait for an operator ({count}): see `in_doubt` and `resolve`"
            ));
        }
        (!participant.is_open()).then(|| "this node starts, stops or is being removed".into())
    }

    pub(super) async fn remove(self: &Arc<Self>, address: String) -> Result<(), Error> {
        let at = address.clone();
        let registration = move |coordinator: &Coordinator| coordinator.registration(&at);
        if let Some((session, _)) = self.handle.read(registration.clone()).await?
            && self.handle.status().members.len() > 1
        {
            self.handle.command(Command::Close(session)).await.map_err(Error::certain)??;
            let finished = move |coordinator: &Coordinator| {
                registration(coordinator).filter(|(_, branches)| *branches == 0)
            };
            self.wait(self.after(self.timeout.saturating_mul(2)), finished).await;
        }

        self.handle.remove(&address).await?;
        // A `resolve` that follows relies on the status.
        self.wait_for_participant(self.after(self.timeout), |_| self.check_member(&address).is_err()).await;
        Ok(())
    }

    /// Refuses further transactions, and waits for those in progress. This is the part of a shutdown that
    /// needs the cluster, so it ends early without a majority.
    pub(super) async fn finish_transactions(&self) {
        let deadline = self.after(self.timeout.saturating_mul(2));
        self.permits.update(|permits| permits.is_closed = true);

        while self.node.now() < deadline && self.reaches_majority() && !self.node.0.inbox.is_closed() {
            self.participant.update(Participant::close);
            let has_finished = |participant: &Participant| {
                participant.has_finished(self.node.now()) && self.permits.read(|permits| permits.taken == 0)
            };
            if self.wait_for_participant(self.after(TICK), has_finished).await {
                return;
            }
        }

        if let unfinished @ 1.. = self.participant.read(Participant::counters).unfinished {
            warn!(code = "Q209", unfinished, "transactions may stay prepared until this node starts again");
        }
    }

    fn reaches_majority(&self) -> bool {
        let status = self.handle.status();
        let voters =
            status.members.iter().filter(|member| member.role == Role::Voter).map(|member| member.id);
        let reached = voters.clone().filter(|id| Some(*id) == status.id || self.node.is_connected(*id));
        2 * reached.count() > voters.count()
    }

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

    /// The error for a transaction that has taken effect, or still may.
    fn unsettled(&self, tx: TxId, problem: &str) -> Error {
        let kind = if self.node.0.inbox.is_closed() { ErrorKind::Stopped } else { ErrorKind::Unavailable };
        Error::new(kind, format!("transaction {tx} {problem}")).in_doubt().of_transaction(tx, None)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.permits.update(|permits| permits.taken -= 1);
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        let is_temporary = matches!(rejection, Rejection::Unavailable(_) | Rejection::Busy(_));
        Self::new(if is_temporary { ErrorKind::Unavailable } else { ErrorKind::Refused }, rejection)
    }
}
