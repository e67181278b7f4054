//! Commands about sagas.

use super::lock::{find_after, full_error, millis, number};
use super::{Context, NodeCommand, ParseResult, ParsedCommand, bulk, syntax_error};
use crate::resp::{Request, Value};
use quorate::lock_service::{Token, Ttl};
use quorate::saga::{
    Answer, Command, Decision, Operation, Reply, SagaStatus, SagaSummary, Step, StepState, StepStatus, Task,
    Work,
};
use quorate_kv::account::{Account, Share};
use quorate_kv::keyspace::Blob;
use quorate_kv::service::{SAGA_LENGTH, SAGA_STEPS, SagaCommand, Service};
use std::time::Duration;

/// Maximum length of the names of sagas, queues and workers.
const NAME_BYTES: usize = 64;
/// Maximum length of a payload, a result or a reason.
const TEXT_BYTES: usize = 1024;
/// Time for which a finished saga stays in the table, unless the option `KEEP` overrides it.
const DEFAULT_KEEP: Duration = Duration::from_secs(600);
/// Longest time for which a claim waits.
const MAX_WAIT: Duration = Duration::from_secs(86_400);

#[derive(Debug)]
pub(crate) enum SagaRequest {
    Start(Box<SagaCommand>),
    Change(Box<SagaCommand>),
    /// Claims a step from a queue.
    Claim {
        queue: Blob,
        worker: Blob,
        ttl: Ttl,
        /// Time to wait for a step.
        wait: Duration,
    },
    /// Returns a saga and its steps.
    Get(Blob),
    /// Lists all sagas, or those with this status, after this name.
    List(Option<SagaStatus>, Option<Blob>),
}

/// `SAGA.START saga [TIMEOUT ms] [KEEP ms] STEP queue payload [PIVOT] [STEP ...]`
pub(super) fn start(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let saga = name(request, 1, "saga name")?;
    let mut steps = Vec::new();
    let mut pivot = None;
    let mut timeout = None;
    let mut keep = DEFAULT_KEEP;

    let mut at = 2;
    while at < request.len() {
        let remaining_parts = request.len() - at - 1;
        if request.is(at, "step") && remaining_parts >= 2 {
            let queue = name(request, at + 1, "queue name")?;
            steps.push(Step { queue, payload: text(request, at + 2, "payload")? });
            at += 3;
        } else if request.is(at, "pivot") && !steps.is_empty() && pivot.is_none() {
            pivot = u32::try_from(steps.len() - 1).ok();
            at += 1;
        } else if request.is(at, "timeout") && remaining_parts >= 1 {
            timeout = Some(millis(request, at + 1, "timeout")?);
            at += 2;
        } else if request.is(at, "keep") && remaining_parts >= 1 {
            keep = millis(request, at + 1, "time to keep the saga")?;
            at += 2;
        } else {
            return Err(syntax_error());
        }
    }

    // A timeout of 0 is rejected. Clients may expect it to mean "no limit", as in other commands, but it
    // would undo the saga immediately.
    if timeout == Some(Duration::ZERO) {
        return Err(Value::error("ERR timeout must be positive; leave TIMEOUT out for no deadline"));
    }
    match steps.len() {
        0 => Err(syntax_error()),
        1..=SAGA_LENGTH => {
            let steps = steps.into_iter().collect();
            let start = Command::Start { saga, steps, pivot, timeout, keep };
            Ok(ParsedCommand::Saga(SagaRequest::Start(Box::new(start))))
        }
        _ => Err(Value::error(format!("ERR a saga has at most {SAGA_LENGTH} steps"))),
    }
}

/// `SAGA.CLAIM queue worker ttl-ms [wait-ms]`
pub(super) fn claim(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let queue = name(request, 1, "queue name")?;
    let worker = name(request, 2, "worker name")?;
    let wait = if request.len() > 4 { millis(request, 4, "wait time")? } else { Duration::ZERO };
    let ttl = ttl(request, 3)?;
    Ok(ParsedCommand::Saga(SagaRequest::Claim { queue, worker, ttl, wait: wait.min(MAX_WAIT) }))
}

/// `SAGA.TAKE saga worker ttl-ms`
pub(super) fn take(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let worker = name(request, 2, "worker name")?;
    let ttl = ttl(request, 3)?;
    change(request, |saga| Command::Claim { worker, ttl, work: Work::Saga(saga) })
}

/// `SAGA.RENEW saga token ttl-ms`
pub(super) fn renew(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let token = token(request)?;
    let ttl = ttl(request, 3)?;
    change(request, |saga| Command::Renew { saga, token, ttl })
}

/// `SAGA.DONE saga token [result]`
pub(super) fn done(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let token = token(request)?;
    let result = text(request, 3, "result")?;
    change(request, |saga| Command::Answer { saga, token, answer: Answer::Done(result) })
}

/// `SAGA.FAIL saga token RETRY|FINAL [reason]`
pub(super) fn fail(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let token = token(request)?;
    let reason = text(request, 4, "reason")?;
    let answer = match (request.is(3, "retry"), request.is(3, "final")) {
        (true, _) => Answer::Retry(reason),
        (_, true) => Answer::Failed(reason),
        _ => return Err(syntax_error()),
    };
    change(request, |saga| Command::Answer { saga, token, answer })
}

/// `SAGA.ABORT saga`
pub(super) fn abort(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    change(request, |saga| Command::Abort { saga })
}

/// `SAGA.RESOLVE saga COMMIT|ABORT`
pub(super) fn resolve(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let decision = match (request.is(2, "commit"), request.is(2, "abort")) {
        (true, _) => Decision::Commit,
        (_, true) => Decision::Abort,
        _ => return Err(syntax_error()),
    };
    change(request, |saga| Command::Resolve { saga, decision })
}

/// `SAGA.GET saga`
pub(super) fn get(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(ParsedCommand::Saga(SagaRequest::Get(name(request, 1, "saga name")?)))
}

/// `SAGA.DELETE saga`
pub(super) fn delete(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(ParsedCommand::Node(NodeCommand::DeleteSaga(name(request, 1, "saga name")?)))
}

/// `SAGA.LIST [status] [AFTER saga]`
pub(super) fn list(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    use SagaStatus::{Compensating, Done, InDoubt, Running, Stuck, Undone};
    let after = find_after(request)?.map(|at| name(request, at, "saga name")).transpose()?;
    // `SAGA.LIST` has one part, and `SAGA.LIST AFTER saga` has three.
    let has_status = !matches!(request.len(), 1 | 3);
    if !has_status {
        return Ok(ParsedCommand::Saga(SagaRequest::List(None, after)));
    }

    let statuses = [Running, Compensating, Stuck, InDoubt, Done, Undone];
    let status = statuses.into_iter().find(|status| request.is(1, status_name(*status)));
    let unknown =
        || Value::error("ERR status must be running, compensating, stuck, in-doubt, done or undone");
    Ok(ParsedCommand::Saga(SagaRequest::List(Some(status.ok_or_else(unknown)?), after)))
}

/// The reply to the client for a reply of the saga table.
pub(crate) fn reply_value(reply: Reply<Blob>, account: Account) -> Value {
    match reply {
        Reply::Started => Value::OK,
        Reply::Claimed(Task { saga, step, operation, token, payload, result }) => {
            let operation = match operation {
                Operation::Action => "action",
                Operation::Compensation => "compensation",
            };
            Value::Array(vec![
                Value::Bulk(saga),
                Value::integer(step.into()),
                Value::text(operation),
                Value::integer(token.get()),
                Value::Bulk(payload),
                bulk(result),
            ])
        }
        Reply::Idle => Value::Null,
        Reply::Accepted => Value::Integer(1),
        Reply::Stale | Reply::TooLate => Value::Integer(0),
        Reply::Exists => Value::error("ERR a saga with this name and other steps exists"),
        Reply::Full => full_error(
            "saga steps",
            SAGA_STEPS,
            account.is_tenant().then_some(Share::Quarter),
            "add workers, or try again later",
        ),
    }
}

/// The error reply to a start that the table has refused. It names the limit that is reached now.
pub(crate) fn limit_error(service: &Service, account: Account) -> Value {
    let share = account.is_tenant().then_some(Share::Quarter);
    match service.sagas.outcome_totals() {
        Some(totals) if service.are_outcomes_full(account) => {
            let remedy = "set a shorter KEEP, or return smaller results";
            full_error("bytes of outcomes of ended sagas", totals.max_bytes as usize, share, remedy)
        }
        Some(_) => reply_value(Reply::Full, account),
        None => {
            let remedy = "ended sagas count until `quorate upgrade`; add workers, or set a shorter KEEP";
            full_error("saga steps", SAGA_STEPS, share, remedy)
        }
    }
}

/// The reply to `SAGA.GET`.
pub(crate) fn saga_value(
    summary: SagaSummary<Blob>,
    steps: impl IntoIterator<Item = StepState<Blob>>,
) -> Value {
    let step = |StepState { step: Step { queue, payload }, status, result, error }| {
        let status = match status {
            StepStatus::Waiting => "waiting",
            StepStatus::Started => "started",
            StepStatus::Done => "done",
            StepStatus::Failed => "failed",
            StepStatus::Undone => "undone",
        };
        Value::Array(vec![
            Value::Bulk(queue),
            Value::Bulk(payload),
            Value::text(status),
            bulk(result),
            bulk(error),
        ])
    };

    let SagaSummary { status, attempts, worker, has_timed_out, .. } = summary;
    Value::Array(vec![
        Value::text(status_name(status)),
        Value::integer(attempts.into()),
        bulk(worker),
        Value::Array(steps.into_iter().map(step).collect()),
        Value::integer(has_timed_out.into()),
    ])
}

/// An element of the reply to `SAGA.LIST`.
pub(crate) fn summary_value(summary: SagaSummary<Blob>) -> Value {
    let SagaSummary { saga, status, attempts, worker, .. } = summary;
    let status = Value::text(status_name(status));
    let attempts = Value::integer(attempts.into());
    Value::Array(vec![Value::Bulk(saga), status, attempts, bulk(worker)])
}

const fn status_name(status: SagaStatus) -> &'static str {
    match status {
        SagaStatus::Running => "running",
        SagaStatus::Compensating => "compensating",
        SagaStatus::Stuck => "stuck",
        SagaStatus::Done => "done",
        SagaStatus::Undone => "undone",
        SagaStatus::InDoubt => "in-doubt",
    }
}

fn change(request: &Request<'_>, command: impl FnOnce(Blob) -> SagaCommand) -> ParseResult {
    let saga = name(request, 1, "saga name")?;
    Ok(ParsedCommand::Saga(SagaRequest::Change(Box::new(command(saga)))))
}

fn token(request: &Request<'_>) -> Result<Token, Value> {
    number(request, 2, "token").map(Token::new)
}

fn ttl(request: &Request<'_>, index: usize) -> Result<Ttl, Value> {
    let ttl = Ttl::new(millis(request, index, "lease TTL")?);
    ttl.ok_or_else(|| Value::error("ERR lease TTL must be between 1 and 86400000 milliseconds"))
}

fn name(request: &Request<'_>, index: usize, what: &str) -> Result<Blob, Value> {
    limited(request, index, what, NAME_BYTES)
}

fn text(request: &Request<'_>, index: usize, what: &str) -> Result<Blob, Value> {
    limited(request, index, what, TEXT_BYTES)
}

/// Copies the part at `index`. Fails if it is longer than `max` bytes; `what` names the part in the error.
fn limited(request: &Request<'_>, index: usize, what: &str, max: usize) -> Result<Blob, Value> {
    match request.part(index).len() {
        length if length <= max => Ok(request.blob(index)),
        _ => Err(Value::error(format!("ERR {what} is longer than {max} bytes"))),
    }
}
