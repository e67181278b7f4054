//! Executes a script: copies its keys, runs it, commits its writes, and retries after a conflict.

use super::interpreter::{self, Environment};
use super::read_set::{ReadSet, RunTime};
use super::{ScriptLimits, ScriptTransaction};
use crate::acl::{Caller, ClientList};
use crate::admin;
use crate::command::procedure::Aborted;
use crate::command::script::ScriptCache;
use crate::command::{AnswerFormat, refusal_error};
use crate::node::{Attempts, DISKS_FULL, Node, REQUEST_TIMEOUT, Unavailable, Worker};
use crate::operation::keyspace::commit;
use crate::resp::Value;
use crate::sync::{Permit, Semaphore};
use futures_util::future::try_join_all;
use quorate::{CommandIndex, Instant};
use quorate_kv::keyspace::{Blob, Command, Item, OperationReply, Query, Reply, Transaction};
use quorate_kv::service::{Service, is_held};
use std::sync::Arc;

/// Maximum number of scripts that run at the same time.
const INTERPRETERS: usize = 8;
const INTERPRETER_FAILED: &str = "ERR the interpreter failed; nothing was changed";

/// The keys that a script has read, each with the index of its last change at that time. `None` for an absent
/// key.
type Revisions = Vec<(Blob, Option<CommandIndex>)>;

#[derive(Debug)]
pub(crate) struct Scripts {
    node: Arc<Node>,
    clients: Arc<ClientList>,
    pub(crate) cache: ScriptCache,
    limits: ScriptLimits,
    /// Limits the scripts that run concurrently. A script's job holds the permit, because the job continues
    /// even if the client disconnects.
    interpreters: Semaphore,
}

/// What earlier attempts have shown about a script.
#[derive(Default)]
struct Needs {
    keys: Vec<Blob>,
    is_read_only: bool,
    lists_keys: bool,
    info: Option<Value>,
}

/// The result of the job that runs a script.
struct Run {
    reply: Result<Value, Aborted>,
    lists_keys: bool,
    reads_info: bool,
    /// The keys that the script has read, and its writes.
    transaction: Transaction,
    permit: Permit,
}

enum Attempt {
    /// The reply is final, and nothing was written.
    Ended(Value),
    Committed(Value),
    /// The script has written nothing. Its reply is valid only if the keys that it has read still have these
    /// revisions.
    Read(Value, Revisions),
    /// The commit has failed, because a key had changed since the script's copy of it was current.
    Conflict(Revisions),
    /// The script has to run again on a new copy.
    Stale,
}

impl Scripts {
    pub(crate) fn new(node: Arc<Node>, clients: Arc<ClientList>, limits: ScriptLimits) -> Self {
        Self {
            node,
            clients,
            cache: ScriptCache::default(),
            limits,
            interpreters: Semaphore::new(INTERPRETERS),
        }
    }

    /// Returns the share of the tenant to whom `node` belongs. A tenant's scripts run one at a time.
    pub(crate) fn share(&self, node: Arc<Node>) -> Self {
        Self {
            node,
            clients: Arc::clone(&self.clients),
            cache: self.cache.share(),
            limits: self.limits,
            interpreters: self.interpreters.share(1),
        }
    }

    /// Stores a script if its syntax is valid, and returns its digest.
    pub(crate) async fn load(&self, body: Blob) -> Result<Value, Value> {
        let permit = self.permit(self.node.timers.after(REQUEST_TIMEOUT)).await?;
        let source = body.clone();
        let checked = self.node.run_job(move |_| (interpreter::check_syntax(&source), permit)).await;
        let (syntax, permit) = checked.ok_or_else(|| Value::error(INTERPRETER_FAILED))?;
        drop(permit);
        syntax?;

        Ok(Value::text(&self.cache.load(&body)))
    }

    /// Executes a script and returns its reply. Retries while other clients change the same keys.
    pub(crate) async fn execute(
        &self,
        script: Arc<ScriptTransaction>,
        caller: Option<Arc<Caller>>,
    ) -> Result<Value, Aborted> {
        let mut attempts = Attempts::new(&self.node);
        let mut needs = Needs { keys: script.keys(), ..Needs::default() };
        let mut queue_permit = match needs.keys.first() {
            Some(key) => Some(attempts.queue(key).await?),
            None => None,
        };

        loop {
            // A script that only reads causes no conflicts, so it does not wait for reservations.
            attempts.next(if needs.is_read_only { &[] } else { &needs.keys }).await?;

            let revisions = match self.attempt(&script, caller.clone(), &mut needs, attempts.ends_at).await? {
                Attempt::Ended(value) => return Ok(value),
                Attempt::Committed(value) => {
                    attempts.on_committed();
                    return Ok(value);
                }
                Attempt::Read(value, revisions) => {
                    // A read-only script cannot cause a conflict, so the next script on this key may start.
                    drop(queue_permit.take());
                    // The copy comes from this node, which may lag. Without this check, the client could miss
                    // a write that was already acknowledged.
                    if are_unchanged(&self.node, &revisions).await? {
                        return Ok(value);
                    }
                    needs.is_read_only = true;
                    revisions
                }
                Attempt::Conflict(revisions) => {
                    attempts.on_conflict(revisions.iter().map(|(key, _)| key));
                    needs.is_read_only = false;
                    revisions
                }
                Attempt::Stale => continue,
            };
            needs.keys = revisions.into_iter().map(|(key, _)| key).collect();
        }
    }

    /// Waits for a free interpreter, and for the tenant's turn.
    async fn permit(&self, ends_at: Instant) -> Result<Permit, Unavailable> {
        let permit = async {
            match &self.node.tenant {
                None => self.interpreters.acquire(1).await,
                Some(tenant) => tenant.jobs.turn_with(&self.interpreters).await,
            }
        };
        self.node.timers.timeout_at(ends_at, permit).await.ok_or(Unavailable::Busy)
    }

    /// Copies the keys, runs the script, and commits its writes if no key has changed.
    async fn attempt(
        &self,
        script: &Arc<ScriptTransaction>,
        caller: Option<Arc<Caller>>,
        needs: &mut Needs,
        ends_at: Instant,
    ) -> Result<Attempt, Aborted> {
        let node = &*self.node;
        if needs.lists_keys {
            node.catch_up().await?;
        }

        // If the previous attempt was read-only, this attempt reads all its keys atomically. The result then
        // needs no validation, so concurrent writers cannot make the script retry forever.
        let atomic_reads =
            if needs.is_read_only { read_at_once(node, &needs.keys).await? } else { Vec::new() };
        let atomic_read_count = atomic_reads.len();
        let permit = self.permit(ends_at).await?;
        // The copy is taken after the wait for the permit, so that it is as fresh as possible.
        let (mut read_set, locked_names) = self.copy(atomic_reads, &needs.keys).await?;
        if has_changed_watched_key(script, &read_set) {
            return Ok(Attempt::Ended(Value::NullArray));
        }

        let script = Arc::clone(script);
        let mut environment =
            Environment { info: needs.info.clone(), ..Environment::new(node, caller, self.limits) };
        let run = move |worker: &mut Worker| {
            environment.time = RunTime::start(worker.stopwatch);
            let reply = interpreter::run(worker, &environment, &script, &mut read_set);
            Run {
                reply,
                lists_keys: !read_set.patterns.is_empty(),
                reads_info: read_set.reads_info,
                transaction: read_set.transaction.into_transaction(),
                permit,
            }
        };
        let Run { reply, lists_keys, reads_info, transaction, permit } =
            node.run_job(run).await.ok_or(Aborted(Value::error(INTERPRETER_FAILED)))?;
        // The interpreter is released before the commit, which can take long without a quorum.
        drop(permit);

        // A job cannot ask the node, so the first call of `INFO` has aborted the script.
        if reads_info && needs.info.is_none() {
            needs.info = Some(admin::info(node, &self.clients).await?);
            return Ok(Attempt::Stale);
        }
        let value = reply?;

        // A listing of keys could miss an acknowledged write, unless this node had caught up before the
        // copy. The first attempt that lists keys is therefore repeated.
        if lists_keys && !needs.lists_keys {
            needs.lists_keys = true;
            return Ok(Attempt::Stale);
        }
        if !are_still_locked(node, locked_names).await? {
            return Ok(Attempt::Stale);
        }

        if !transaction.operations.is_empty() {
            return commit_writes(node, value, transaction).await;
        }
        // The reply needs no validation if the script has read only keys that `read_at_once` read atomically.
        let was_atomic = !lists_keys && transaction.watched.len() == atomic_read_count;
        Ok(if was_atomic { Attempt::Ended(value) } else { Attempt::Read(value, transaction.watched) })
    }

    /// Copies the keyspace of this node, and builds a read set that contains `keys`. Items in `latest` take
    /// precedence over the copy. Also returns the keys whose names are held as locks by lock sessions.
    async fn copy(
        &self,
        latest: Vec<(Blob, Option<Item>)>,
        keys: &[Blob],
    ) -> Result<(ReadSet, Vec<Blob>), Aborted> {
        let mut names = keys.to_vec();
        let copy_keyspace = move |service: &Service, now| {
            names.retain(|name| is_held(&service.locks, name));
            (service.keyspace.copy(now), names)
        };
        let (keyspace, locked_names) = self.node.inspect_service(copy_keyspace).await?;

        let mut read_set = ReadSet::new(keyspace);
        for (key, item) in latest {
            read_set.add(key, item)?;
        }
        read_set.load(keys.to_vec())?;
        for name in &locked_names {
            read_set.transaction.hold(name.clone());
        }
        Ok((read_set, locked_names))
    }
}

/// Returns true if the script is part of a `MULTI` transaction, and a key of `WATCH` has changed in the copy.
fn has_changed_watched_key(script: &ScriptTransaction, keys: &ReadSet) -> bool {
    let ScriptTransaction::Multi { transaction, .. } = script else { return false };
    transaction.watched.iter().any(|(key, revision)| keys.transaction.revision(key) != *revision)
}

/// Commits a script's writes, provided that no key that it has read has changed. `value` is the script's
/// reply.
async fn commit_writes(node: &Node, value: Value, transaction: Transaction) -> Result<Attempt, Aborted> {
    if transaction.adds_data() && node.refuses_data() {
        return Err(Aborted(Value::error(DISKS_FULL)));
    }
    transaction.check_limits().map_err(|refused| Aborted(refusal_error(refused)))?;

    let revisions = transaction.watched.clone();
    // Either all writes commit or none, so that `LMOVE` cannot remove an element for which its target has no
    // space.
    Ok(match node.command(Command::Optimistic(transaction)).await? {
        Reply::Transaction(_) => Attempt::Committed(value),
        Reply::Operation(refusal) => Attempt::Ended(AnswerFormat::Plain.value(refusal)),
        // This node has now applied the conflicting write, so the next attempt sees it.
        Reply::Conflict => Attempt::Conflict(revisions),
    })
}

/// Returns true if lock sessions still hold locks with all these names, according to a linearizable read. The
/// script has assumed this when it refused to create keys with those names.
async fn are_still_locked(node: &Node, names: Vec<Blob>) -> Result<bool, Unavailable> {
    if names.is_empty() {
        return Ok(true);
    }
    node.read_locks(move |table, _| names.iter().all(|name| is_held(table, name))).await
}

/// Reads the latest state of these keys atomically. Omits the keys whose values do not fit into the reply.
async fn read_at_once(node: &Node, keys: &[Blob]) -> Result<Vec<(Blob, Option<Item>)>, Unavailable> {
    let item = |key: &Blob| Query::Item { key: key.clone() };
    let replies = if let [key] = keys {
        vec![node.query(item(key)).await?]
    } else {
        let operations = keys.iter().map(|key| item(key).into()).collect();
        match commit(node, Command::Transaction(Transaction { watched: Vec::new(), operations })).await? {
            Reply::Transaction(replies) => replies,
            Reply::Operation(_) | Reply::Conflict => Vec::new(),
        }
    };

    let found = |(key, reply): (&Blob, _)| {
        if let OperationReply::Item(item) = reply { Some((key.clone(), item)) } else { None }
    };
    Ok(keys.iter().zip(replies).filter_map(found).collect())
}

/// Validates a read-only script. Returns true if all keys had the given revisions at a single moment after
/// the script began.
async fn are_unchanged(node: &Node, revisions: &Revisions) -> Result<bool, Aborted> {
    let (absent, present): (Revisions, Revisions) =
        revisions.iter().cloned().partition(|(_, revision)| revision.is_none());
    if !absent.is_empty() {
        // An absent key has no revision, so separate checks could miss that it was created and deleted again.
        // All absent keys are therefore checked in one atomic read. The present keys are checked afterwards:
        // if their revisions are unchanged then, they were also unchanged during that read.
        match node.query(Query::Exists { keys: absent.into_iter().map(|(key, _)| key).collect() }).await? {
            OperationReply::Integer(0) => {}
            OperationReply::Error(refused) => return Err(Aborted(refusal_error(refused))),
            _ => return Ok(false),
        }
    }

    let query = |(key, _): &(Blob, _)| node.query(Query::Revision { key: key.clone() });
    let latest = try_join_all(present.iter().map(query)).await?;
    Ok(latest.into_iter().zip(&present).all(|(reply, (_, expected))| match reply {
        OperationReply::Revision(Some(revision)) => Some(revision.modified) == *expected,
        _ => false,
    }))
}
