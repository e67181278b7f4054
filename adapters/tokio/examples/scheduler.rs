//! A replicated job scheduler, with an HTTP API, timers and an outbox. It posts each due job to a web hook at
//! least once. The hook should ignore a repeated `Job-Id`, and reject a `Fencing-Token` below its highest.
//!
//! ```sh
//! scheduler DIRECTORY HTTP_ADDRESS HOOK_ADDRESS NODE_ADDRESS FIRST_NODES...
//! quorate init --connect NODE_ADDRESS  # once, for one node
//! curl HTTP_ADDRESS/jobs --json '{"key": "order-17", "delay_ms": 5000, "payload": "hello"}'  # prints the ID
//! curl HTTP_ADDRESS/jobs/ID HTTP_ADDRESS/jobs/ID/wait  # the job now, and once it is delivered or after 30 s
//! ```

use axum::extract::{Json, Path, State};
use axum::routing::{get, post};
use axum::{Router, http::StatusCode, response::IntoResponse, response::Response};
use quorate_tokio::redb::{AnyTable, Redb, RedbState, Result, Table, Transaction, View};
use quorate_tokio::{EntryMeta, Error, ErrorKind, LockGuard, Replica, StateError, Timestamp};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

type JobId = u64;

/// One row with the last ID. A counter also serves a tick that creates jobs, which has one index for all.
const COUNTERS: Table<String, JobId> = Table::new("counters");
const JOBS: Table<JobId, Job> = Table::new("jobs");
const TIMERS: Table<(Timestamp, JobId), String> = Table::new("timers");
const OUTBOX: Table<JobId, String> = Table::new("outbox");

#[derive(Serialize, Deserialize)]
enum Job {
    Scheduled,
    Due,
    Delivered,
}

#[derive(Clone, Serialize, Deserialize)]
enum Command {
    Submit { delay: Duration, payload: String },
    MarkDelivered(JobId),
}

struct Scheduler;
type Node = Replica<Redb<Scheduler>>;

impl RedbState for Scheduler {
    const TABLES: &[&dyn AnyTable] = &[&COUNTERS, &JOBS, &TIMERS, &OUTBOX];

    type Command = Command;
    type Reply = JobId;

    fn apply(write: &Transaction, entry: EntryMeta, command: &Command) -> Result<JobId> {
        match command {
            Command::Submit { delay, payload } => {
                let id = next_id(write)?;
                write.insert(JOBS, &id, &Job::Scheduled)?;
                write.insert(TIMERS, &(entry.time.after(*delay), id), payload)?;
                Ok(id)
            }
            Command::MarkDelivered(id) => {
                if write.remove(OUTBOX, id)?.is_some() {
                    write.insert(JOBS, id, &Job::Delivered)?;
                    write.emit(format!("delivered/{id}"), id);
                }
                Ok(*id)
            }
        }
    }

    fn deadline(view: &View) -> Result<Option<Timestamp>> {
        Ok(view.first(TIMERS)?.map(|((due, _), _)| due))
    }

    fn tick(write: &Transaction, entry: EntryMeta) -> Result<()> {
        for timer in write.range(TIMERS, ..=(entry.time, JobId::MAX)) {
            let ((due, id), payload) = timer?;
            write.remove(TIMERS, &(due, id))?;
            write.insert(OUTBOX, &id, &payload)?;
            write.insert(JOBS, &id, &Job::Due)?;
        }
        Ok(())
    }
}

fn next_id(write: &Transaction) -> Result<JobId> {
    let counter = "jobs".to_owned();
    let id = write.get(COUNTERS, &counter)?.unwrap_or(0) + 1;
    write.insert(COUNTERS, &counter, &id)?;
    Ok(id)
}

/// Delivers the first job of the outbox, which blocks the others until the hook accepts it. A crash between
/// the post and the command causes a second delivery.
async fn deliver_next(node: &Node, guard: &LockGuard, hook: &str) -> Result<()> {
    let (id, payload) = node.wait_for(|state| state.view().first(OUTBOX).transpose()).await??;
    timeout(Duration::from_secs(5), call_hook(hook, id, guard.token(), &payload)).await??;
    node.command_under(guard, Command::MarkDelivered(id)).await?;
    Ok(())
}

async fn call_hook(hook: &str, id: JobId, token: u64, payload: &str) -> Result<()> {
    let length = payload.len();
    let headers = format!("Job-Id: {id}\r\nFencing-Token: {token}\r\nContent-Length: {length}");
    let mut stream = TcpStream::connect(hook).await?;
    stream.write_all(format!("POST / HTTP/1.0\r\n{headers}\r\n\r\n{payload}").as_bytes()).await?;
    let mut status = [0; "HTTP/1.0 200".len()];
    stream.read_exact(&mut status).await?;
    match StatusCode::from_bytes(&status["HTTP/1.0 ".len()..])? {
        status if status.is_success() => Ok(()),
        status => Err(format!("the hook answered {status} for job {id}").into()),
    }
}

#[derive(Deserialize)]
struct NewJob {
    key: String,
    delay_ms: u64,
    payload: String,
}

async fn submit(State(node): State<Node>, Json(job): Json<NewJob>) -> Result<Json<JobId>, Failure> {
    let command = Command::Submit { delay: Duration::from_millis(job.delay_ms), payload: job.payload };
    Ok(Json(node.command_with_key(&job.key, command).await?))
}

async fn look_up(State(node): State<Node>, Path(id): Path<JobId>) -> Result<Response, Failure> {
    let job = node.view().await?.get(JOBS, &id)?;
    Ok(job.map(Json).ok_or(StatusCode::NOT_FOUND).into_response())
}

async fn wait(State(node): State<Node>, Path(id): Path<JobId>) -> Result<Response, Failure> {
    let (job, index) = node.read_with_index(move |state| state.view().get(JOBS, &id)).await?;
    if let Some(Job::Scheduled | Job::Due) = job? {
        let mut delivery = node.watch::<JobId>(format!("delivered/{id}"), index);
        let _ = timeout(Duration::from_secs(30), delivery.next()).await; // the job has the outcome
    }
    look_up(State(node), Path(id)).await
}

/// A failed request. All requests are safe to repeat after a 503.
struct Failure(StateError);

impl<E: Into<StateError>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let status = match self.0.downcast_ref().map(Error::kind) {
            Some(ErrorKind::Refused) => StatusCode::BAD_REQUEST,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        (status, self.0.to_string()).into_response()
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt::init();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [directory, http, hook, address, nodes @ ..] = &arguments[..] else {
        return Err("usage: scheduler DIRECTORY HTTP_ADDRESS HOOK_ADDRESS NODE_ADDRESS FIRST_NODES...".into());
    };
    let node = Node::at(address, directory).cluster(nodes).serve_clients().start().await?;
    let api = Router::new()
        .route("/jobs", post(submit))
        .route("/jobs/{id}", get(look_up))
        .route("/jobs/{id}/wait", get(wait));
    let outbox = node.singleton("outbox", async |guard| {
        loop {
            if let Err(error) = deliver_next(&node, &guard, hook).await {
                tracing::warn!("delivery failed, retrying in 1 s: {error}");
                sleep(Duration::from_secs(1)).await;
            }
        }
    });
    tokio::select! {
        result = axum::serve(TcpListener::bind(http).await?, api.with_state(node.clone())) => result?,
        result = outbox => result?, // fails when the node stops
        result = tokio::signal::ctrl_c() => result?,
    }
    Ok(node.shutdown().await?)
}
