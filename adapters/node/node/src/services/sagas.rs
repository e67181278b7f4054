//! Sagas with typed steps, and the loop of their workers.
//!
//! [`Sagas`] runs on a [`Replica`] of the [saga table](quorate::saga), which makes all decisions. Its nodes
//! join, leave and rejoin as those of any replica. `docs/protocols/reference/sagas.md` begins with a program.

mod admin;
mod outcomes;
mod waiting;

use std::marker::PhantomData;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::{BoxFuture, Either, OptionFuture, join, select};
use quorate::cluster::Level;
use quorate::lock_service::Ttl;
use quorate::saga::{self, Answer, Command, Operation, Query, QueryReply, Reply, Step, StepState, Work};
use quorate::{Application, CommandIndex, Timestamp};
use serde::{Serialize, de::DeserializeOwned};

use super::refused;
use crate::error::Error;
use crate::replica::doubts::{MAX_STEPS, SAGAS};
use crate::replica::stamped::{self, Stamped};
use crate::replica::{
    Replica, ReplicaHandle, ReplicaKind, ReplicaLaunch, ReplicaRuntime, ReplicaSettings, StateService,
    unless_shut_down,
};
use crate::start::{Builder, NodeKind};

pub use crate::replica::doubts::Table;
pub use quorate::saga::{Decision, OutcomeTotals, SagaStatus};

const MAX_TEXT_BYTES: usize = 1024;
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// One node of a cluster that runs sagas. Create it with [`at`](Self::at). It also has the methods of its
/// [`Replica`], such as `ready` and `shutdown`.
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug, derive_more::Deref)]
#[must_use = "dropping the node stops it as in a crash"]
pub struct Sagas<R> {
    #[deref]
    replica: Replica<Table, R>,
    outcomes: outcomes::Activation,
    waiters: waiting::Waiters,
}

/// The payload or the result of a step. It has at most 64 levels of nesting, and 1 KiB when encoded. Its
/// reader needs a type with the same names of fields and variants.
pub trait Value: Serialize + DeserializeOwned + Send + 'static {}

impl<T: Serialize + DeserializeOwned + Send + 'static> Value for T {}

/// A queue of steps with the payload `P`, whose actions return `T`. Usually a constant.
#[derive(Debug)]
pub struct Queue<P, T = ()> {
    name: &'static str,
    lease: Duration,
    types: PhantomData<fn(P) -> T>,
}

impl<P, T> Queue<P, T> {
    /// A queue whose steps pass to another worker 10 s after the last renewal of their lease.
    pub const fn new(name: &'static str) -> Self {
        Self { name, lease: Duration::from_secs(10), types: PhantomData }
    }

    /// Sets the duration of the lease, from 1 ms to a day. A worker renews the lease each time that a third
    /// of this duration has passed.
    #[must_use]
    pub const fn lease(mut self, lease: Duration) -> Self {
        self.lease = lease;
        self
    }
}

/// The plan of a saga, with up to 16 steps.
#[derive(Clone, Debug, Default)]
#[must_use = "a saga does nothing until it is started"]
pub struct Saga {
    /// Each step with the name of its queue.
    steps: Vec<Result<(&'static str, Stamped), Error>>,
    pivot: Option<u32>,
    timeout: Option<Duration>,
    keep: Option<Duration>,
}

impl Saga {
    /// Adds a step, which runs after the earlier ones. If the payload is too large, the start of the saga
    /// fails.
    pub fn step<P: Value, T>(mut self, queue: Queue<P, T>, payload: P) -> Self {
        self.steps.push(encode(&payload).map(|payload| (queue.name, payload)));
        self
    }

    /// Adds a step that cannot be undone. Once it has taken effect, the saga is always completed.
    pub fn pivot<P: Value, T>(self, queue: Queue<P, T>, payload: P) -> Self {
        // If several steps cannot be undone, the first of them is the pivot.
        let pivot = self.pivot.or(self.steps.len().try_into().ok());
        Self { pivot, ..self }.step(queue, payload)
    }

    /// Sets a deadline. The saga is undone unless it has ended, or has started its [pivot](Self::pivot),
    /// within this time.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Sets how long the table retains the [outcome](Progress) of the saga after its end. The default is ten
    /// minutes. After that time, starting a saga with the same name runs it again, and
    /// [`ended`](Sagas::ended) fails. So keep the outcome for at least a few seconds.
    pub fn keep(self, keep: Duration) -> Self {
        Self { keep: Some(keep), ..self }
    }
}

/// One attempt to perform a step. An attempt can be repeated or arrive late. So pass `saga` and `step` to the
/// called service, whose *barrier* uses them to reject duplicate and late attempts.
#[derive(Clone, Debug)]
pub struct Task<P> {
    /// The name under which the saga was started.
    pub saga: String,
    /// Position of the step, from 0.
    pub step: u32,
    /// Fencing token, which rises with each attempt.
    pub token: u64,
    /// The value that was passed to [`Saga::step`] or [`Saga::pivot`].
    pub payload: P,
}

/// The reason why an attempt has failed. `?` turns any error into a retry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The operation may have taken effect. It is repeated after a pause.
    Retry(String),
    /// The action had no effect and cannot succeed, so the saga is undone. If a compensation fails in this
    /// way, or an action after the pivot, it is retried instead.
    Final(String),
}

impl<E: std::error::Error> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Retry(error.to_string())
    }
}

/// The state of a saga, or its outcome after its end.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Progress {
    /// `Done` or `Undone` if the saga has ended.
    pub status: SagaStatus,
    /// True if its deadline has aborted the saga.
    pub has_timed_out: bool,
    /// The steps, each with its status and the reason for its last failure. The payloads are empty once the
    /// saga has ended, unless the cluster is at level 0.
    pub steps: Vec<StepState<Bytes>>,
    /// Each result with its stamp, after the name of its queue.
    results: Vec<(Bytes, Bytes)>,
}

impl Progress {
    /// The results that the actions of a queue have returned, in the order of the steps.
    ///
    /// Fails if a worker has returned another type.
    pub fn results<P, T: Value>(&self, queue: Queue<P, T>) -> Result<Vec<T>, Error> {
        self.results.iter().filter(|(name, _)| name == queue.name).map(|(_, result)| decode(result)).collect()
    }

    fn has_ended(&self) -> bool {
        matches!(self.status, SagaStatus::Done | SagaStatus::Undone)
    }
}

impl<R: ReplicaRuntime> NodeKind for Sagas<R> {
    type Runtime = R;
    type Settings = ReplicaSettings;

    fn launch(builder: Builder<Self>) -> BoxFuture<'static, Result<Self, Error>> {
        let launch = ReplicaLaunch::new(builder.settings, builder.own);
        Box::pin(async {
            let (replica, _) = Replica::<Table, R>::launch_extended(launch, admin::Doubts::start).await?;
            let waiters = waiting::Waiters::start((*replica).clone(), replica.node().clone());
            Ok(Self { replica, outcomes: outcomes::Activation::default(), waiters })
        })
    }
}

impl<R: ReplicaRuntime> ReplicaKind for Sagas<R> {
    type State = Table;

    fn on_recovery(table: &mut Table, committed: CommandIndex) {
        table.doubt_decisions_after(committed);
    }
}

impl<R: ReplicaRuntime> Sagas<R> {
    /// Configures the node that the others reach at `address`, as `host:port`, with its data in `directory`.
    /// End with [`start`](Builder::start).
    pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>) -> Builder<Self> {
        Builder::new(Some(SAGAS), address, directory, ReplicaSettings::of::<Self>())
    }

    /// Starts a saga. Repeating the call is safe, on any node, for as long as the saga is [kept](Saga::keep).
    ///
    /// Fails if a saga with the same name and different steps exists, a limit is exceeded, or no majority has
    /// answered in time. If the future is dropped, the saga may still start.
    pub fn start(&self, name: &str, saga: Saga) -> BoxFuture<'static, Result<(), Error>> {
        let table = self.table();
        let outcomes = self.outcomes.clone();
        let name = check_length(name.into());
        let Saga { steps, pivot, timeout, keep } = saga;

        Box::pin(async move {
            if steps.len() > MAX_STEPS {
                return Err(refused("a saga has at most 16 steps: split it"));
            }
            let steps: Vec<_> = steps.into_iter().collect::<Result<_, _>>()?;
            let saga = name?;
            let keep = keep.unwrap_or(Duration::from_secs(600));
            let start_at = |level: Level| {
                let step = |(queue, payload): &(&'static str, Stamped)| Step {
                    queue: (*queue).into(),
                    payload: payload.bytes_at(level, usize::MAX),
                };
                let steps = steps.iter().map(step).collect();
                table.command(Command::Start { saga: saga.clone(), steps, pivot, timeout, keep })
            };

            // A node that has just started knows the level only once it has caught up.
            if table.level() == Level::FIRST {
                table.index().await?;
            }
            let level = table.level();
            if level > Level::FIRST {
                outcomes.ensure(&table).await?;
            }

            let mut reply = start_at(level).await?;
            if !matches!(reply, Reply::Started | Reply::Full)
                && let Some(level) = stamped::other_level(level, table.level())
            {
                reply = start_at(level).await?;
            }

            match reply {
                Reply::Started => Ok(()),
                Reply::Full => Err(outcomes::explain_full(&table).await),
                _ => Err(refused("a saga with this name and other steps exists: choose another name")),
            }
        })
    }

    /// Undoes a saga. Returns false if it is completed or in doubt, has started its pivot, or does not exist.
    ///
    /// If the future is dropped, the saga may still be undone. Repeating the call is safe.
    pub fn abort(&self, name: &str) -> BoxFuture<'static, Result<bool, Error>> {
        let table = self.table();
        let saga = name.to_owned().into();
        Box::pin(async move { Ok(table.command(Command::Abort { saga }).await? == Reply::Accepted) })
    }

    /// The state of a saga; `None` if it was never started, or is no longer kept. This is linearizable.
    pub fn progress(&self, name: &str) -> BoxFuture<'static, Result<Option<Progress>, Error>> {
        let table = self.table();
        let find = progress_reader(name);
        Box::pin(async move { table.read(find).await })
    }

    /// Waits until a saga is done or undone. The wait has no timeout, and continues through outages of the
    /// cluster.
    ///
    /// Fails if the saga does not exist, or this node has stopped.
    pub fn ended(&self, name: &str) -> BoxFuture<'static, Result<Progress, Error>> {
        let table = self.table();
        let node = self.node().clone();
        let waiters = self.waiters.clone();
        let saga = Bytes::from(name.to_owned());
        let read_progress = progress_reader(name);

        Box::pin(async move {
            // The loop ends at the latest when the node stops. It first waits on this node's copy of the
            // table, which may be behind. A linearizable read then confirms that the saga has ended or does
            // not exist.
            loop {
                waiters.until_not_running(&saga).await?;
                match retry(&node, || table.read(read_progress.clone())).await? {
                    Some(progress) if progress.has_ended() => return Ok(progress),
                    Some(_) => {}
                    None => {
                        return Err(refused(
                            "no saga has this name: it was never started, or its `keep` has passed",
                        ));
                    }
                }
            }
        })
    }

    /// The number, the size and the limit of the outcomes of ended sagas. `None` until the cluster has
    /// started a saga at level 1. This is linearizable.
    pub fn outcome_totals(&self) -> BoxFuture<'static, Result<Option<OutcomeTotals>, Error>> {
        let table = self.table();
        Box::pin(async move { table.read(Table::outcome_totals).await })
    }

    /// Sets the size of the outcomes from which the cluster refuses new sagas. The default is 512 MiB. Each
    /// node needs about that much memory. A lower limit removes no outcome.
    ///
    /// Fails if the cluster is at level 0. If the future is dropped, the limit may still change.
    pub fn limit_outcomes(&self, max_bytes: u64) -> BoxFuture<'static, Result<(), Error>> {
        Box::pin(outcomes::set_limit(self.table(), max_bytes))
    }

    /// The names of the sagas that wait for an operator after a restore or a recovery. This is linearizable.
    pub fn in_doubt(&self) -> BoxFuture<'static, Result<Vec<String>, Error>> {
        let table = self.table();
        Box::pin(async move { table.read(admin::names_in_doubt).await })
    }

    /// Decides a saga that is [in doubt](Self::in_doubt). **Look at its services first.** Commit the saga if
    /// its pivot is in effect, or its last step if it has no pivot. Otherwise abort it.
    ///
    /// Returns true if the saga has this decision afterwards. A saga that is not in doubt never changes. If
    /// the future is dropped, the saga may still be decided. Repeating the call is safe.
    pub fn resolve(&self, name: &str, decision: Decision) -> BoxFuture<'static, Result<bool, Error>> {
        Box::pin(admin::resolve(self.table(), name.into(), decision))
    }

    /// Performs the steps of a queue, one at a time, until this node is shut down. `compensation` receives
    /// the result of the step's action. That result is `None` if the action has not reported one, although
    /// the action may still have taken effect.
    ///
    /// The node renews the lease of a step while its handler runs. The handler is dropped when the node
    /// learns that the lease is lost. **On a node that is cut off from the cluster, the handler keeps running
    /// after its lease has expired.** With `quorate-threads`, a handler may block.
    ///
    /// Dropping the future also drops the running handler. The handler's step is then repeated after its
    /// lease has expired. So spawn the future, or create it outside of a `select!` loop.
    ///
    /// Fails if the lease is not valid, or the node has stopped for another reason.
    pub fn work<P: Value, T: Value, A, C>(
        &self,
        queue: Queue<P, T>,
        mut action: impl FnMut(Task<P>) -> A + Send + 'static,
        mut compensation: impl FnMut(Task<P>, Option<T>) -> C + Send + 'static,
    ) -> BoxFuture<'static, Result<(), Error>>
    where
        A: Future<Output = Result<T, Failure>> + Send,
        C: Future<Output = Result<(), Failure>> + Send,
    {
        let table = self.table();
        let node = self.node().clone();
        let waiters = self.waiters.clone();

        Box::pin(async move {
            let ttl = Ttl::new(queue.lease).ok_or_else(|| refused("choose a lease from 1 ms to a day"))?;
            let worker = Worker { table, node, queue: check_length(queue.name.into())?, waiters, ttl };
            let mut report = None;

            // The loop ends when the node stops.
            loop {
                // The next claim does not wait until the last result is committed.
                let last_report = OptionFuture::from(report.take());
                let (_, claim) = join(last_report, retry(&worker.node, || worker.claim())).await;
                let Ok(claim) = claim else { break };
                let Some((claimed, mut lease_lost)) = claim else { continue };

                let attempt = async {
                    let saga = String::from_utf8_lossy(&claimed.saga);
                    let payload = decode(&claimed.payload)?;
                    let task =
                        Task { saga: saga.into(), step: claimed.step, token: claimed.token.get(), payload };
                    let result = claimed.result.as_deref().map(decode).transpose()?;
                    match claimed.operation {
                        Operation::Action => {
                            let result = encode(&action(task).await?)?;
                            Ok(result.bytes_at(worker.table.level(), usize::MAX))
                        }
                        Operation::Compensation => compensation(task, result).await.map(|()| Bytes::new()),
                    }
                };
                // A lost lease drops the attempt.
                let Either::Right((result, _)) = select(&mut lease_lost, pin!(attempt)).await else {
                    continue;
                };
                report = Some(worker.report(&claimed, result, lease_lost));
            }
            unless_shut_down(worker.node.stopped().await)
        })
    }

    fn table(&self) -> ReplicaHandle<Table> {
        (*self.replica).clone()
    }
}

type NodeHandle = crate::event_loop::Handle<StateService>;
/// Completes when the lease of a step is lost. Dropping it ends the renewals.
type LeaseLost = oneshot::Receiver<()>;

#[derive(Clone)]
struct Worker {
    table: ReplicaHandle<Table>,
    node: NodeHandle,
    queue: Bytes,
    waiters: waiting::Waiters,
    ttl: Ttl,
}

impl Worker {
    /// Waits until this node's copy of the table has a step that is ready, and then tries to claim a step. So
    /// an idle worker sends no commands. Returns the step and its lease, or `None` if a worker of another
    /// node has claimed the step first.
    async fn claim(&self) -> Result<Option<(saga::Task<Bytes>, LeaseLost)>, Error> {
        let _reservation = self.waiters.reserve(&self.queue).await?;

        let worker = format!("node {}", self.node.id()).into();
        let work = Work::Queue(self.queue.clone());
        let reply = self.table.command(Command::Claim { worker, ttl: self.ttl, work }).await?;
        let Reply::Claimed(task) = reply else { return Ok(None) };

        let lease_lost = self.renew_until_lost(&task);
        Ok(Some((task, lease_lost)))
    }

    /// Spawns a background task that renews the lease of a step.
    fn renew_until_lost(&self, task: &saga::Task<Bytes>) -> LeaseLost {
        let (mut sender, lease_lost) = oneshot::channel();
        let Self { table, node, ttl, .. } = self.clone();
        let renew = Command::Renew { saga: task.saga.clone(), token: task.token, ttl };

        self.node.tasks().spawn(Box::pin(async move {
            let renew_once = || async {
                node.tasks().sleep(ttl.duration() / 3).await;
                retry(&node, || table.command(renew.clone())).await.is_ok_and(|reply| reply != Reply::Stale)
            };
            // `renew_once` yields true while the lease is still held. The loop ends when the lease is lost or
            // the receiver is dropped. The task then drops `sender`, which completes the receiver.
            while let Either::Right((true, _)) = select(sender.cancellation(), pin!(renew_once())).await {}
        }));
        lease_lost
    }

    /// Reports the result of an attempt to the saga table, unless the lease is lost first.
    fn report<'w>(
        &'w self,
        task: &saga::Task<Bytes>,
        result: Result<Bytes, Failure>,
        lease_lost: LeaseLost,
    ) -> impl Future<Output = ()> + use<'w> {
        let shortened = |reason: String| reason.bytes().take(MAX_TEXT_BYTES).collect();
        let answer = match result {
            Ok(result) => Answer::Done(result),
            Err(Failure::Retry(reason)) => Answer::Retry(shortened(reason)),
            Err(Failure::Final(reason)) => Answer::Failed(shortened(reason)),
        };

        let command = Command::Answer { saga: task.saga.clone(), token: task.token, answer };
        async move {
            // The reply is ignored. If the lease was lost or the node has stopped, another worker repeats the
            // step.
            select(lease_lost, pin!(retry(&self.node, || self.table.command(command.clone())))).await;
        }
    }
}

/// Repeats a request until it succeeds, or the node has stopped.
async fn retry<T, F: Future<Output = Result<T, Error>>>(
    node: &NodeHandle,
    request: impl Fn() -> F,
) -> F::Output {
    loop {
        match request().await {
            Err(_) if node.stop_reason().is_none() => node.tasks().sleep(RETRY_DELAY).await,
            result => return result,
        }
    }
}

/// Returns a function that looks up the progress of the named saga in a table.
fn progress_reader(name: &str) -> impl Fn(&Table) -> Option<Progress> + Clone + use<> {
    let query = Query::Saga { saga: name.to_owned().into() };
    move |table| {
        let QueryReply::Saga(Some((saga, steps))) = table.query(Timestamp::default(), &query) else {
            return None;
        };
        let result_of = |state: &StepState<Bytes>| Some((state.step.queue.clone(), state.result.clone()?));
        Some(Progress {
            status: saga.status,
            has_timed_out: saga.has_timed_out,
            steps: steps.iter().map(without_stamps).collect(),
            results: steps.iter().filter_map(result_of).collect(),
        })
    }
}

fn without_stamps(stored: &StepState<Bytes>) -> StepState<Bytes> {
    let value_of = |bytes: &Bytes| bytes.slice_ref(stamped::split(bytes).0);
    let mut state = stored.clone();
    state.step.payload = value_of(&stored.step.payload);
    state.result = stored.result.as_ref().map(value_of);
    state
}

fn encode(value: &impl Value) -> Result<Stamped, Error> {
    let stamped = Stamped::new("the payload or result of the step", value)?;
    Ok(Stamped { value: check_length(stamped.value.into())?, ..stamped })
}

fn decode<T: Value>(bytes: &[u8]) -> Result<T, Error> {
    stamped::decode(bytes)
        .ok_or_else(|| refused("the step has other types: declare its queue alike everywhere"))
}

fn check_length(bytes: Vec<u8>) -> Result<Bytes, Error> {
    let too_long = "a name, payload or result has more than 1 KiB: store the data elsewhere, and pass a key";
    if bytes.len() <= MAX_TEXT_BYTES { Ok(bytes.into()) } else { Err(refused(too_long)) }
}
