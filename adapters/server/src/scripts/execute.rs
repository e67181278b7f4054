//! Executes programs as optimistic transactions: reads their keys, runs them, and commits the writes if no key has changed
//! meanwhile.

use super::Program;
use super::copies::{Aborted, Copies, KeyReader, LoadingTransaction, ReadKeys, are_unchanged, modified};
use super::interpreter::{self, Environment};
use super::limits::ScriptLimits;
use crate::admission::REQUEST_TIMEOUT;
use crate::command::{error_reply, refusal_error};
use crate::contention::Attempts;
use crate::execute::commit_all;
use crate::placement::group_index;
use crate::resp::Value;
use crate::server::Server;
use crate::store;
use crate::store::{Store, TransactionOutcome, Unavailable};
use crate::users::Caller;
use quorate::GroupId;
use quorate_kv::keyspace::{AbortReason, Blob, OptimisticTransaction};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use tokio::sync::{Mutex, MutexGuard, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout_at};

/// Maximum number of scripts that run at the same time, or wait for keys that are not in `KEYS`.
const INTERPRETERS: usize = 8;
/// Number of queues over which the scripts of a group are distributed. If it has no leader, those of others go on.
const QUEUES: usize = 64;
const INTERPRETER_FAILED: &str = "ERR the interpreter failed; nothing was changed";

/// Limits the number of scripts that run at the same time.
#[derive(Debug)]
pub(crate) struct Interpreters {
    /// Scripts that begin with the same key run one after the other, so that those of one node do not conflict.
    queues: Vec<Mutex<()>>,
    permits: Arc<Semaphore>,
}

impl Interpreters {
    pub(crate) fn new(groups: usize) -> Self {
        Self {
            queues: (0..groups * QUEUES).map(|_| Mutex::default()).collect(),
            permits: Arc::new(Semaphore::new(INTERPRETERS)),
        }
    }

    /// Waits until another script may run. The thread of the script holds the permit, since it goes on if the client
    /// disconnects.
    async fn permit(&self, ends_at: Instant) -> Result<OwnedSemaphorePermit, Unavailable> {
        let permit = timeout_at(ends_at, Arc::clone(&self.permits).acquire_owned()).await;
        permit.ok().and_then(Result::ok).ok_or(Unavailable::Busy)
    }

    /// Waits until no other program that begins with this key runs.
    pub(crate) async fn queue(
        &self,
        group: GroupId,
        key: &Blob,
        ends_at: Instant,
    ) -> Result<MutexGuard<'_, ()>, Unavailable> {
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        let queue = &self.queues[group_index(group) * QUEUES + hasher.finish() as usize % QUEUES];
        timeout_at(ends_at, queue.lock()).await.map_err(|_| Unavailable::Busy)
    }
}

/// Stores a script if its syntax is valid, and returns its digest.
pub(crate) async fn load<S: Store>(server: &Server<S>, body: Blob) -> Value {
    let permit = match server.interpreters.permit(Instant::now() + REQUEST_TIMEOUT).await {
        Ok(permit) => permit,
        Err(unavailable) => return error_reply(unavailable),
    };
    let scripts = Arc::clone(&server.scripts);
    let load = move || {
        let _permit = permit;
        match interpreter::check_syntax(&body) {
            Ok(()) => Value::text(&scripts.load(&body).0),
            Err(invalid) => invalid,
        }
    };
    spawn_blocking(load).await.unwrap_or_else(|_| Value::error(INTERPRETER_FAILED))
}

/// Executes a program and returns its reply. Starts again while other clients change the same keys.
pub(crate) async fn execute<S: Store>(
    server: &Server<S>,
    program: Arc<Program>,
    caller: Option<Arc<Caller>>,
) -> Value {
    run_to_end(server, &program, caller.as_ref()).await.unwrap_or_else(|Aborted(reply)| reply)
}

async fn run_to_end<S: Store>(
    server: &Server<S>,
    program: &Arc<Program>,
    caller: Option<&Arc<Caller>>,
) -> Result<Value, Aborted> {
    let (mut attempts, mut keys) = (Attempts::new(server), program.keys());
    let mut turn = match keys.first() {
        Some(key) => {
            Some(server.interpreters.queue(server.store.placement().group(key), key, attempts.ends_at).await?)
        }
        None => None,
    };
    let mut only_reads = false;
    loop {
        // Who only reads overtakes nobody.
        attempts.next(if only_reads { &[] } else { &keys }).await?;
        let used;
        (used, only_reads) =
            match attempt(server, program, caller, keys, only_reads, attempts.ends_at).await? {
                Attempt::Ended(value) => return Ok(value),
                Attempt::Committed(value) => {
                    attempts.on_committed();
                    return Ok(value);
                }
                Attempt::Read(value, used) => {
                    // It does not conflict with the next program.
                    drop(turn.take());
                    if are_unchanged(server, &used).await? {
                        return Ok(value);
                    }
                    (used, true)
                }
                Attempt::Overtaken(used) => {
                    attempts.on_overtaken(used.iter().map(|(key, _)| key));
                    (used, false)
                }
            };
        keys = used.into_iter().map(|(key, _)| key).collect();
    }
}

enum Attempt {
    Ended(Value),
    Committed(Value),
    /// The program has written nothing. Its reply counts if its copies were one state.
    Read(Value, ReadKeys),
    /// Others changed a key before the program could commit, or its copy was stale.
    Overtaken(ReadKeys),
}

/// Reads these keys, runs the program, and commits its writes if no key has changed.
async fn attempt<S: Store>(
    server: &Server<S>,
    program: &Arc<Program>,
    caller: Option<&Arc<Caller>>,
    keys: Vec<Blob>,
    only_reads: bool,
    ends_at: Instant,
) -> Result<Attempt, Aborted> {
    let mut reader = KeyReader::new(server, caller);
    // A program that only read sees one state now, so it ends however often others write.
    let mut copies = if only_reads { reader.read_at_once(&keys).await? } else { Copies::new() };
    let read_at_once = copies.len();
    let permit = server.interpreters.permit(ends_at).await?;
    // After the wait for the permit, so that the copies are not stale.
    copies.append(&mut reader.read(keys).await?);
    if let Program::Transaction { write_set, .. } = &**program
        && write_set.transaction.watched.iter().any(|(key, revision)| modified(&copies, key) != *revision)
    {
        return Ok(Attempt::Ended(Value::NullArray));
    }
    // The permit ends with the program: a commit can take long, if its group has no quorum.
    let (value, transaction) =
        run(server, permit, Arc::clone(program), caller.cloned(), copies, &mut reader).await?;
    let transaction = transaction.into_transaction();
    if transaction.operations.is_empty() {
        let is_one_state = !reader.has_listed && transaction.watched.len() == read_at_once;
        return Ok(if is_one_state {
            Attempt::Ended(value)
        } else {
            Attempt::Read(value, transaction.watched)
        });
    }
    if transaction.adds_data() && server.store.refuses_data() {
        return Err(Aborted(Value::error(store::DISKS_FULL)));
    }
    transaction.check_limits().map_err(|refused| Aborted(refusal_error(refused)))?;
    let used = transaction.watched.clone();
    // A command such as `LMOVE` must not remove an element for which there is no room elsewhere.
    Ok(match commit_all(server, transaction).await? {
        TransactionOutcome::Committed(_) => Attempt::Committed(value),
        TransactionOutcome::Aborted(AbortReason::Error(refused)) => Attempt::Ended(refusal_error(refused)),
        // This node has applied the change by now.
        TransactionOutcome::Aborted(AbortReason::Conflict | AbortReason::ConditionFailed(_)) => {
            Attempt::Overtaken(used)
        }
    })
}

/// Runs a program on a thread of its own, since it may take long.
async fn run<S: Store>(
    server: &Server<S>,
    permit: OwnedSemaphorePermit,
    program: Arc<Program>,
    caller: Option<Arc<Caller>>,
    copies: Copies,
    reader: &mut KeyReader<'_, S>,
) -> Result<(Value, OptimisticTransaction), Aborted> {
    let (scripts, channels) = (Arc::clone(&server.scripts), server.store.channels());
    let (requests, received) = mpsc::channel(1);
    let task = spawn_blocking(move || {
        let _permit = permit;
        let environment = Environment {
            scripts: &scripts,
            channels: &channels,
            caller: caller.as_deref(),
            limits: ScriptLimits::SERVER,
        };
        let mut transaction = LoadingTransaction::new(copies, requests);
        let value = interpreter::run(environment, &program, &mut transaction)?;
        Ok((value, transaction.into_inner()))
    });
    reader.serve(received).await;
    task.await.unwrap_or_else(|_| Err(Aborted(Value::error(INTERPRETER_FAILED))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryStore;
    use crate::command::AnswerFormat;
    use crate::database::Database;
    use crate::scripts::ScriptCall;
    use futures_util::FutureExt;

    #[tokio::test]
    async fn script_counts_until_it_ends_even_if_its_client_disconnects() {
        let server = Server::new(Arc::new(MemoryStore::default()));
        let endless = ScriptCall {
            database: Database::default(),
            body: "while true do end".into(),
            keys: Vec::new(),
            arguments: Vec::new(),
            is_read_only: false,
            format: AnswerFormat::Plain,
        };
        let reply = execute(&server, Arc::new(Program::Script(endless)), None).now_or_never();
        assert!(reply.is_none());
        assert_eq!(server.interpreters.permits.available_permits(), INTERPRETERS - 1);
    }
}
