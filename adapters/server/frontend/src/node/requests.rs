//! Requests to the machine of a node, from the tasks that make them to their outcomes.
//!
//! Queries are linearizable: a query sees each command whose reply came before the query was sent.

use super::admission::Admitted;
use super::machine::Machine;
use super::{Node, REQUEST_TIMEOUT, Unavailable, pubsub};
use futures_channel::oneshot;
use futures_util::future::FutureExt;
use quorate::cluster::{self, Cluster, Fact, Operation, Problem, Reason, Rejection};
use quorate::replicated::{self, Failure, Outcome, Request, Ticket};
use quorate::{Instant, Machine as _, NodeId, Timestamp, lock_service, saga};
use quorate_kv::keyspace::{Blob, Command, OperationReply, Query, Reply, Transaction};
use quorate_kv::service::{self, LockTable, SagaCommand, SagaQueryReply, Service};
use std::collections::HashMap;
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::mem;
use std::task::Wake;
use std::time::Duration;

/// Interval at which [`Node::settle`] checks the requests whose clients have stopped waiting.
const SETTLE_INTERVAL: Duration = Duration::from_millis(10);

/// With at least this many requests in flight, new requests are [collected](Requests::is_collecting) into a
/// batch for up to `MAX_COLLECTING`.
const BUSY_REQUESTS: usize = 8;
const MAX_COLLECTING: Duration = Duration::from_millis(2);

/// The work that waits for the machine. Its size is bounded: admission control limits the requests, and each
/// connection has only a few inspections and operations. Dropping an item fails its task with
/// [`Unavailable::Stopped`].
#[derive(Default)]
pub(super) struct Requests {
    queue: Vec<Work>,
    inspections: Vec<Inspection>,
    in_flight: HashMap<Ticket, Client, BuildHasherDefault<DefaultHasher>>,
    operations: Vec<(cluster::Ticket<Ticket>, Operator)>,
    /// The latest time at which the queue is submitted to the machine.
    collects_until: Option<Instant>,
    has_ended: bool,
}

impl Requests {
    /// Returns true if the queued requests should wait for more requests before they are submitted. Each
    /// batch costs messages and a disk sync on every node, regardless of its size. So a busy node holds the
    /// queue back until it is as large as the number of requests in flight, similar to Nagle's algorithm (RFC
    /// 896).
    fn is_collecting(&self) -> bool {
        let is_busy = self.in_flight.len() >= BUSY_REQUESTS;
        is_busy && !self.queue.is_empty() && self.queue.len() < self.in_flight.len()
    }

    /// Returns true if a step would leave all queued work waiting, and the driver knows until when.
    fn can_wait(&self) -> bool {
        self.collects_until.is_some() && self.is_collecting() && self.inspections.is_empty()
    }
}

enum Work {
    Request(Request<Service>, Option<Client>),
    Operation(Operation, Operator),
    Transfer(NodeId),
    Fact(Fact),
}

type Inspection = Box<dyn FnOnce(Result<&Machine, Unavailable>) + Send>;
type Operator = oneshot::Sender<Result<(), Reason>>;

/// The task that waits for an outcome. Its permits are released when the outcome arrives, even if the task
/// has stopped waiting.
struct Client {
    reply: oneshot::Sender<Result<Outcome<Service>, Unavailable>>,
    admitted: Admitted,
}

/// Methods that tasks call.
impl Node {
    /// Waits for admission, and submits a request. Requests reach the machine in the order in which these
    /// calls complete. The returned future resolves to the outcome.
    pub(crate) async fn submit(
        &self,
        request: Request<Service>,
    ) -> Result<impl Future<Output = Result<Outcome<Service>, Unavailable>> + use<>, Unavailable> {
        if self.view.lock().status.problems.iter().any(|problem| matches!(problem, Problem::Disputed { .. }))
        {
            return Err(Unavailable::Disputed);
        }
        self.submit_even_if_disputed(request).await
    }

    async fn submit_even_if_disputed(
        &self,
        mut request: Request<Service>,
    ) -> Result<impl Future<Output = Result<Outcome<Service>, Unavailable>> + use<>, Unavailable> {
        pubsub::stamp(&mut request, self.timers.unix());

        let version = (self.release.version_of)(&request);
        if !self.view.lock().accepts(version) {
            self.prepare_for(version).await?;
        }

        let admitted = match &self.tenant {
            None => self.admissions.admit(&request, &self.timers).await?,
            Some(tenant) => self.admit_metered(tenant, &request).boxed().await?,
        };

        let (reply, receiver) = oneshot::channel();
        let timeout = admitted.deadline.map(|time| self.timers.sleep_until(time));
        self.enqueue(Work::Request(request, Some(Client { reply, admitted })));

        Ok(async move {
            let outcome = match timeout {
                None => receiver.await,
                Some(timeout) => {
                    let timed_out = timeout.map(|()| Ok(Err(Unavailable::Unconfirmed)));
                    let (first_ready, _) =
                        futures_util::future::select(receiver, timed_out).await.factor_first();
                    first_ready
                }
            };
            // The first `?` handles a dropped request, and the second a refusal or a timeout.
            match outcome.map_err(|_| Unavailable::Stopped)?? {
                Outcome::Failed(Failure::TooLarge) => Err(Unavailable::Busy),
                // The command may have taken effect, or may still do so.
                Outcome::Failed(_) => Err(Unavailable::Unconfirmed),
                outcome => Ok(outcome),
            }
        })
    }

    /// Submits a request whose outcome nobody needs. The machine may refuse it.
    pub(crate) fn submit_and_forget(&self, request: Request<Service>) {
        self.enqueue(Work::Request(request, None));
    }

    /// Executes a command for keys.
    pub(crate) async fn command(&self, command: Command) -> Result<Reply, Unavailable> {
        self.pipelined_command(command).await?.await
    }

    /// Submits a command for keys. Commands take effect in the order of submission.
    pub(crate) async fn pipelined_command(
        &self,
        command: Command,
    ) -> Result<impl Future<Output = Result<Reply, Unavailable>> + use<>, Unavailable> {
        let command = service::Command::Keyspace(command, self.account);
        let pending = self.submit(Request::Command(command)).await?;
        Ok(pending.map(|outcome| match outcome? {
            Outcome::Applied { reply: service::Reply::Keyspace(reply), .. } => Ok(reply),
            outcome => unexpected(&outcome),
        }))
    }

    /// Submits a command to the saga table. Commands take effect in the order of submission.
    pub(crate) async fn saga_command(
        &self,
        command: Box<SagaCommand>,
    ) -> Result<impl Future<Output = Result<saga::Reply<Blob>, Unavailable>> + use<>, Unavailable> {
        let command = service::Command::Saga(command, self.account);
        let pending = self.submit(Request::Command(command)).await?;
        Ok(pending.map(|outcome| match outcome? {
            Outcome::Applied { reply: service::Reply::Saga(reply), .. } => Ok(*reply),
            outcome => unexpected(&outcome),
        }))
    }

    /// Executes a command of an administrator. Returns whether it took effect.
    pub(crate) async fn administer(&self, command: service::Command) -> Result<bool, Unavailable> {
        let outcome = self.submit(Request::Command(command)).await?.await?;
        Ok(matches!(outcome, Outcome::Applied { reply: service::Reply::Changed(true), .. }))
    }

    /// Waits until the commands of this node that ended with [`Unavailable::Unconfirmed`] have taken effect,
    /// or never will. Fails in the same way after [`REQUEST_TIMEOUT`].
    pub(crate) async fn settle(&self) -> Result<(), Unavailable> {
        let settled = self.timers.timeout(REQUEST_TIMEOUT, self.await_earlier_commands()).await;
        settled.unwrap_or(Err(Unavailable::Unconfirmed))
    }

    async fn await_earlier_commands(&self) -> Result<(), Unavailable> {
        // First wait for the requests that are still in the machine although their clients have stopped
        // waiting.
        let ticket_if_abandoned =
            |(ticket, client): (&Ticket, &Client)| client.reply.is_canceled().then_some(*ticket);
        let abandoned: Vec<_> =
            self.requests.lock().in_flight.iter().filter_map(ticket_if_abandoned).collect();
        for ticket in abandoned {
            while self.requests.lock().in_flight.contains_key(&ticket) {
                self.timers.sleep(SETTLE_INTERVAL).await;
            }
        }

        // The commands of this node's session are applied in order, so an empty command works as a barrier.
        // When it completes, all earlier commands have been applied or skipped.
        self.command(Command::Transaction(Transaction::default())).await.map(drop)
    }

    async fn ask(&self, query: service::Query) -> Result<service::QueryReply, Unavailable> {
        match self.submit(Request::Query(query)).await?.await? {
            Outcome::Queried(reply) => Ok(reply),
            outcome => unexpected(&outcome),
        }
    }

    pub(crate) async fn query(&self, query: Query) -> Result<OperationReply, Unavailable> {
        match self.ask(service::Query::Keyspace(query)).await? {
            service::QueryReply::Keyspace(reply) => Ok(reply),
            reply => unexpected(&reply),
        }
    }

    /// Executes a prefix of these queries on one consistent state. Returns their replies, and the remaining
    /// queries.
    pub(crate) async fn query_batch(
        &self,
        queries: Vec<Query>,
    ) -> Result<(Vec<OperationReply>, Vec<Query>), Unavailable> {
        match self.ask(service::Query::Batch(queries)).await? {
            service::QueryReply::Batch(replies, rest) => Ok((replies, rest)),
            reply => unexpected(&reply),
        }
    }

    pub(crate) async fn lock_query(
        &self,
        query: lock_service::Query,
    ) -> Result<lock_service::QueryReply, Unavailable> {
        match self.ask(service::Query::Lock(query)).await? {
            service::QueryReply::Lock(reply) => Ok(*reply),
            reply => unexpected(&reply),
        }
    }

    pub(crate) async fn saga_query(&self, query: saga::Query<Blob>) -> Result<SagaQueryReply, Unavailable> {
        match self.ask(service::Query::Saga(query)).await? {
            service::QueryReply::Saga(reply) => Ok(*reply),
            reply => unexpected(&reply),
        }
    }

    /// Waits until this node has applied all entries that were committed before the call.
    pub(crate) async fn catch_up(&self) -> Result<(), Unavailable> {
        self.query(Query::Stats).await.map(drop)
    }

    /// Like [`catch_up`](Self::catch_up), but also while the data of this node may be wrong. An operator has
    /// to log in, and to see the status, to resolve the divergence.
    pub(crate) async fn catch_up_even_if_disputed(&self) -> Result<(), Unavailable> {
        let read = Request::Query(service::Query::Keyspace(Query::Stats));
        self.submit_even_if_disputed(read).await?.await.map(drop)
    }

    /// Calls a function with the lock table and an estimate of cluster time. The read is linearizable.
    pub(crate) async fn read_locks<T: Send + 'static>(
        &self,
        read: impl FnOnce(&LockTable, Timestamp) -> T + Send + 'static,
    ) -> Result<T, Unavailable> {
        self.catch_up().await?;
        self.inspect_service(|service, now| read(&service.locks, now)).await
    }

    /// Calls a function with the state that this node has applied, which may be stale, and with cluster time.
    pub(crate) async fn inspect_service<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Service, Timestamp) -> T + Send + 'static,
    ) -> Result<T, Unavailable> {
        self.inspect(|machine| read(machine.application(), machine.time())).await
    }

    /// Calls a function with the machine, which pauses during the call.
    pub(crate) async fn inspect<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Machine) -> T + Send + 'static,
    ) -> Result<T, Unavailable> {
        let _permit = match &self.tenant {
            None => None,
            Some(tenant) => Some(tenant.meter.turn_with(&tenant.inspections).boxed().await),
        };

        let (sender, receiver) = oneshot::channel();
        let stopwatch = self.stopwatch(|tenant| &tenant.meter);
        let measured_read = |machine: &Machine| stopwatch.measure(|| read(machine));
        self.change_requests(|requests| {
            requests.inspections.push(Box::new(|machine| {
                let _ = sender.send(machine.map(measured_read));
            }));
        });

        receiver.await.unwrap_or(Err(Unavailable::Stopped))
    }

    /// The members, according to the changes that this node has applied. These changes are committed, so they
    /// survive node failures.
    pub(crate) async fn applied_members(&self) -> Result<Vec<quorate::raft::Member>, Unavailable> {
        self.inspect_or_default(|machine| machine.applied_members().to_vec()).await
    }

    /// Like [`inspect`](Self::inspect), but returns the default while the node has no ID.
    pub(crate) async fn inspect_or_default<T: Default + Send + 'static>(
        &self,
        read: impl FnOnce(&Machine) -> T + Send + 'static,
    ) -> Result<T, Unavailable> {
        match self.inspect(read).await {
            Err(Unavailable::NotMember) => Ok(T::default()),
            result => result,
        }
    }

    /// Changes the members or the version of the cluster.
    pub(crate) async fn operate(&self, operation: Operation) -> Result<(), Reason> {
        let (operator, result) = oneshot::channel();
        self.enqueue(Work::Operation(operation, operator));
        result.await.unwrap_or(Err(Reason::Rejected(Rejection::Unconfirmed)))
    }

    /// Begins to transfer the leadership to another node, if this node leads.
    pub(crate) fn transfer_leadership(&self, to: NodeId) {
        self.enqueue(Work::Transfer(to));
    }

    pub(crate) fn report(&self, fact: Fact) {
        self.enqueue(Work::Fact(fact));
    }

    fn enqueue(&self, work: Work) {
        self.change_requests(|requests| requests.queue.push(work));
    }

    /// Applies `change` to the queued work, and wakes the driver if that work is due. If the node has ended,
    /// `change` is dropped instead.
    fn change_requests(&self, change: impl FnOnce(&mut Requests)) {
        let mut requests = self.requests.lock();
        if requests.has_ended {
            return;
        }

        change(&mut requests);
        if !requests.can_wait() {
            self.driver.wake_by_ref();
        }
    }
}

/// Methods that the driver calls.
impl Node {
    /// Passes the queued work to the machine, unless the queue is still collecting a batch.
    pub(crate) fn submit_all(&self, now: Instant, cluster: &mut Cluster<Machine>) {
        let requests = &mut *self.requests.lock();
        if requests.is_collecting() {
            let until = *requests.collects_until.get_or_insert(now.after(MAX_COLLECTING));
            if now < until {
                return;
            }
        }
        requests.collects_until = None;

        let is_directory_lost = cluster.status().lost_directory().is_some();
        let Requests { queue, in_flight, operations, .. } = requests;
        for work in queue.drain(..) {
            match work {
                Work::Request(_, Some(client)) if client.reply.is_canceled() => {}
                Work::Request(_, Some(client)) if is_directory_lost => {
                    let _ = client.reply.send(Err(Unavailable::LostDirectory));
                }
                Work::Request(request, client) => {
                    let accepted = cluster.request(now, cluster::Request::Machine(request));
                    match (accepted, client) {
                        (Ok(cluster::Ticket::Machine(ticket)), Some(client)) => {
                            in_flight.insert(ticket, client);
                        }
                        (Err(refusal), Some(client)) => {
                            let _ = client.reply.send(Err(refused(refusal)));
                        }
                        (Ok(_), Some(_)) | (_, None) => {}
                    }
                }
                Work::Operation(operation, operator) => {
                    match cluster.request(now, cluster::Request::Operation(operation)) {
                        Ok(cluster::Ticket::Done) => _ = operator.send(Ok(())),
                        Ok(ticket) => operations.push((ticket, operator)),
                        Err(cluster::Refusal::Cluster(refusal)) => _ = operator.send(Err(refusal.reason)),
                        Err(cluster::Refusal::Machine(_)) => unreachable!("the request was for the cluster"),
                    }
                }
                Work::Transfer(to) => _ = cluster.request(now, cluster::Request::Transfer(to)),
                Work::Fact(fact) => _ = cluster.request(now, cluster::Request::Fact(fact)),
            }
        }
    }

    /// The time at which the next timer expires, or at which the queued requests must be submitted.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let collects_until = self.requests.lock().collects_until;
        collects_until.into_iter().chain(self.timers.deadline()).min()
    }

    /// Ends a step of the driver: runs the queued functions that read the machine. Also asks for another step
    /// if the queued requests were held back for batching, and can now be submitted.
    pub(crate) fn end_step(&self, cluster: &Cluster<Machine>) {
        let mut requests = self.requests.lock();
        if requests.collects_until.is_some() && !requests.is_collecting() {
            self.driver.wake_by_ref();
        }

        let inspections = mem::take(&mut requests.inspections);
        drop(requests);

        for inspect in inspections {
            inspect(self.id().and_then(|_| cluster.machine().ok_or(Unavailable::NotMember)));
        }
    }

    /// Delivers a request's outcome to the waiting task, releases the request's permits, and charges any
    /// remaining cost.
    pub(super) fn on_outcome(&self, ticket: Ticket, outcome: Outcome<Service>) {
        let Some(Client { reply, mut admitted }) = self.requests.lock().in_flight.remove(&ticket) else {
            return;
        };

        let latency = self.timers.now().since(admitted.admitted_at);
        if !matches!(outcome, Outcome::Queried(_) | Outcome::Failed(_)) {
            self.host.on_commit(latency);
        }
        if let Some(unpaid) = admitted.unpaid.take() {
            unpaid.charge(&outcome);
        }
        admitted.release(latency);

        // The task may have stopped waiting.
        let _ = reply.send(Ok(outcome));
    }

    pub(super) fn on_operated(&self, ticket: cluster::Ticket<Ticket>, result: &Result<(), Rejection>) {
        let mut requests = self.requests.lock();
        for (_, operator) in requests.operations.extract_if(.., |(pending, _)| *pending == ticket) {
            let _ = operator.send(result.clone().map_err(Reason::Rejected));
        }
    }

    /// Fails all requests, including future ones.
    pub(super) fn end_requests(&self) {
        let ended =
            mem::replace(&mut *self.requests.lock(), Requests { has_ended: true, ..Requests::default() });
        // Dropping the requests wakes their tasks, so they are dropped after the lock is released.
        drop(ended);
    }
}

/// Converts the cluster's refusal of a request to the error for the client.
fn refused(refusal: <Cluster<Machine> as quorate::Machine>::Refusal) -> Unavailable {
    match refusal {
        cluster::Refusal::Cluster(_) => Unavailable::NotMember,
        cluster::Refusal::Machine(refusal) => {
            assert!(
                !matches!(
                    refusal.reason,
                    replicated::Reason::TooLarge { .. } | replicated::Reason::Encoding(_)
                ),
                "parsing checks all limits: {:?}",
                refusal.reason
            );
            Unavailable::Busy
        }
    }
}

fn unexpected(outcome: &dyn std::fmt::Debug) -> ! {
    unreachable!("no outcome of this request: {outcome:?}")
}
