//! Limits how long one request of a tenant can occupy an entry of a shared table.

use crate::command::saga::SagaRequest;
use crate::command::{ParseResult, ParsedCommand};
use crate::resp::Value;
use quorate::saga::Command;
use quorate_kv::service::LockCommand;
use std::time::Duration;

/// Longest lease of a session or a claim, and longest delay of a lock.
const MAX_LEASE: Duration = Duration::from_secs(3600);
/// Upper limit for a saga's `TIMEOUT`, and for its `KEEP` time. After the timeout, compensations can use the
/// rest of the saga's [lifetime](quorate_kv::service::SAGA_LIFETIME).
const MAX_SAGA_TIME: Duration = Duration::from_secs(7 * 86_400);

/// Refuses a tenant's command if its TTL, delay or timeout exceeds the limit for tenants. The duration is not
/// silently shortened, because the client would then rely on a lease that has already expired. A saga without
/// a timeout is given the maximum timeout.
pub(super) fn limit_times(mut command: ParsedCommand) -> ParseResult {
    match &mut command {
        ParsedCommand::Lock(LockCommand::Open { ttl, .. })
        | ParsedCommand::Saga(SagaRequest::Claim { ttl, .. }) => {
            check("a TTL", ttl.duration(), MAX_LEASE)?;
        }
        ParsedCommand::Lock(
            LockCommand::AcquireWith { options, .. } | LockCommand::Update { options, .. },
        ) => {
            if let Some(delay) = options.delay {
                check("DELAY", delay.duration(), MAX_LEASE)?;
            }
        }
        ParsedCommand::Saga(SagaRequest::Start(saga) | SagaRequest::Change(saga)) => match &mut **saga {
            Command::Start { timeout, keep, .. } => {
                let timeout = *timeout.get_or_insert(MAX_SAGA_TIME);
                check("TIMEOUT", timeout, MAX_SAGA_TIME)?;
                check("KEEP", *keep, MAX_SAGA_TIME)?;
            }
            Command::Claim { ttl, .. } | Command::Renew { ttl, .. } => {
                check("a TTL", ttl.duration(), MAX_LEASE)?
            }
            Command::Answer { .. }
            | Command::Abort { .. }
            | Command::Resolve { .. }
            | Command::KeepOutcomes { .. } => {}
        },
        _ => {}
    }
    Ok(command)
}

fn check(what: &str, time: Duration, max: Duration) -> Result<(), Value> {
    if time <= max {
        return Ok(());
    }
    let max = max.as_millis();
    Err(Value::error(format!("ERR the limit of this user for {what} is {max} milliseconds; ask for less")))
}
