//! Commands of the lock table.

use super::{Context, NodeCommand, ParseResult, ParsedCommand, escaped_excerpt, syntax_error};
use crate::resp::{Request, Value};
use quorate::lock_service::{
    Limit, LockOptions, Name, Reply, Revision, SessionId, Token, Ttl, Value as HolderValue, Wait,
};
use quorate_kv::account::{Account, Share};
use quorate_kv::service::{LockCommand as Command, Service};
use quorate_node::admin::ClusterLimit;
use std::num::NonZeroU32;
use std::time::Duration;

/// The option keywords of `LOCK.ACQUIRE`. They distinguish an option from the optional wait time.
const OPTIONS: [&str; 5] = ["shared", "limit", "value", "delay", "detect"];
/// The reply of a full table, if no [`limit_error`] can be made.
const TABLE_FULL: &str = "OOM the lock table is full: see `quorate limits`";

#[derive(Clone, Debug)]
pub(crate) enum LockQuery {
    List {
        prefix: Name,
        after: Option<Name>,
    },
    /// `LOCK.OBSERVE`. If `wait` is `None`, the query waits for a change without a time limit.
    Observe {
        name: Name,
        seen: Revision,
        wait: Option<Duration>,
    },
}

/// Several locks that a session acquires together: either all of them or none.
#[derive(Clone, Debug)]
pub(crate) struct LockSet {
    pub(crate) session: SessionId,
    pub(crate) names: Vec<Name>,
    pub(crate) wait: Duration,
}

/// A held lock, as `LOCK.LIST` and `LOCK.OBSERVE` report it.
pub(crate) struct ListedLock {
    pub(crate) name: Name,
    pub(crate) holder_count: usize,
    /// The holders, truncated to the limit of the reply.
    pub(crate) holders: Vec<Participant>,
    pub(crate) waiter_count: usize,
    /// The waiters, truncated to the limit of the reply.
    pub(crate) waiters: Vec<Participant>,
}

/// Session that holds a lock or waits for it.
pub(crate) struct Participant {
    /// The session number that the client knows. `None` if the session has expired.
    pub(crate) session: Option<SessionId>,
    pub(crate) token: Option<Token>,
    pub(crate) options: LockOptions,
    /// Time since the grant or the request, if it is known.
    pub(crate) age: Option<Duration>,
}

/// `LOCK.OPEN client-number ttl-ms`
pub(super) fn open(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let client = number(request, 1, "client number")?;
    let ttl = Ttl::new(millis(request, 2, "session TTL")?)
        .ok_or_else(|| Value::error("ERR session TTL must be between 1 and 86400000 milliseconds"))?;
    Ok(ParsedCommand::Lock(Command::Open { client, ttl }))
}

/// `LOCK.RENEW session`
pub(super) fn renew(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(ParsedCommand::Lock(Command::Renew { session: session(request)? }))
}

/// `LOCK.CLOSE session`
pub(super) fn close(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(ParsedCommand::Lock(Command::Close { session: session(request)? }))
}

/// `LOCK.ACQUIRE session name [wait-ms] [SHARED | LIMIT n] [VALUE value] [DELAY ms] [DETECT]`
pub(super) fn acquire(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let session = session(request)?;
    let name = name(request, 2)?;

    let has_wait = request.len() > 3 && !OPTIONS.iter().any(|option| request.is(3, option));
    let wait = match has_wait.then(|| millis(request, 3, "wait time")).transpose()? {
        None => Wait::Unlimited,
        Some(Duration::ZERO) => Wait::No,
        Some(duration) => Wait::AtMost(duration),
    };

    let first_option = if has_wait { 4 } else { 3 };
    let command = if request.len() == first_option {
        Command::Acquire { session, name, wait }
    } else {
        Command::AcquireWith { options: options(request, first_option)?.into(), session, name, wait }
    };
    Ok(ParsedCommand::Lock(command))
}

/// `LOCK.UPDATE session name token [SHARED | LIMIT n] [VALUE value] [DELAY ms]`
pub(super) fn update(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let session = session(request)?;
    let name = name(request, 2)?;
    let token = Token::new(number(request, 3, "token")?);
    let options = options(request, 4)?.into();
    Ok(ParsedCommand::Lock(Command::Update { options, session, name, token }))
}

/// `LOCK.OBSERVE name revision [wait-ms]`
pub(super) fn observe(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let name = name(request, 1)?;
    let seen = Revision::new(number(request, 2, "revision")?);
    let wait = (request.len() > 3).then(|| millis(request, 3, "wait time")).transpose()?;
    Ok(ParsedCommand::LockQuery(LockQuery::Observe { name, seen, wait }))
}

/// `LOCK.ACQUIREALL session wait-ms name [name ...]`
pub(super) fn acquire_all(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let session = session(request)?;
    let wait = millis(request, 2, "wait time")?;
    let names = (3..request.len()).map(|index| name(request, index)).collect::<Result<_, _>>()?;
    Ok(ParsedCommand::LockSet(LockSet { session, names, wait }))
}

/// `LOCK.LIST [prefix] [AFTER name]`
pub(super) fn list(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let after = find_after(request)?.map(|at| name(request, at)).transpose()?;
    // `LOCK.LIST AFTER name` has no prefix. In that case the prefix is read from position 3, which is past
    // the end of the request and so yields an empty name.
    let prefix = name(request, if request.len() == 3 { 3 } else { 1 })?;
    Ok(ParsedCommand::LockQuery(LockQuery::List { prefix, after }))
}

/// `LOCK.SESSIONS [AFTER session]`
pub(super) fn sessions(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let after = match find_after(request)? {
        Some(at) => number(request, at, "session")?,
        None if request.len() == 1 => 0,
        None => return Err(syntax_error()),
    };
    Ok(ParsedCommand::Node(NodeCommand::Sessions(after)))
}

/// `LOCK.BREAK name`
pub(super) fn break_lock(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(ParsedCommand::Node(NodeCommand::BreakLock(name(request, 1)?)))
}

/// For a request of the form `command [filter] [AFTER entry]`, returns the position of `entry`. Returns
/// `None` if the request has no `AFTER`.
pub(super) fn find_after(request: &Request<'_>) -> Result<Option<usize>, Value> {
    match request.len() {
        ..3 => Ok(None),
        len if request.is(len - 2, "after") => Ok(Some(len - 1)),
        _ => Err(syntax_error()),
    }
}

/// `LOCK.RELEASE session name token`
pub(super) fn release(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let session = session(request)?;
    let name = name(request, 2)?;
    let token = Token::new(number(request, 3, "token")?);
    Ok(ParsedCommand::Lock(Command::Release { session, name, token }))
}

/// `LOCK.CANCEL session name`
pub(super) fn cancel(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(ParsedCommand::Lock(Command::Cancel { session: session(request)?, name: name(request, 2)? }))
}

/// The reply to the client for a reply of the lock table.
pub(crate) fn reply_value(reply: &Reply) -> Value {
    #[deny(clippy::wildcard_enum_match_arm)]
    match reply {
        Reply::Opened { session } => Value::integer(session.get()),
        Reply::Granted { token } => Value::integer(token.get()),
        Reply::Renewed | Reply::Closed => Value::OK,
        // `Queued` is not sent as such: the client receives its reply only when the wait ends.
        Reply::Held | Reply::Cancelled | Reply::Queued { .. } => Value::Null,
        Reply::Released | Reply::Updated => Value::Integer(1),
        Reply::NotHeld => Value::Integer(0),
        Reply::SessionExpired => Value::error(
            "NOSESSION session expired or does not exist; its locks may be lost; \
             open a new one with LOCK.OPEN",
        ),
        Reply::Full(_) => Value::error(TABLE_FULL),
        Reply::Deadlock => cycle_error(Vec::new()),
        _ => unreachable!("each reply has its arm"),
    }
}

/// The error reply for a session number or claim token that another cluster has issued.
pub(crate) fn wrong_cluster() -> Value {
    Value::error(
        "WRONGCLUSTER this session or token belongs to another cluster, or to the one from which this one \
         was restored; use a node of that cluster, and check the addresses; \
         if it is gone, close the session and open a new one",
    )
}

/// The error reply for a request that would deadlock. The reply names the sessions in the cycle and the locks
/// that they wait for, unless they have stopped waiting meanwhile.
pub(crate) fn cycle_error(cycle: Vec<(SessionId, Name)>) -> Value {
    let waits = cycle.iter().map(|(session, name)| format!("session {} waits for '{name}'", session.get()));
    let waits = waits.collect::<Vec<_>>().join(", ");
    let colon = if waits.is_empty() { "" } else { ": " };
    Value::error(format!(
        "DEADLOCK sessions would wait for each other{colon}{waits}; \
         release a lock of this session, then retry"
    ))
}

/// The reply to `LOCK.OBSERVE`.
pub(crate) fn observation_value(revision: Revision, lock: ListedLock) -> Value {
    Value::Array(vec![Value::integer(revision.get()), participants_value(lock.holders)])
}

/// A lock in the reply to `LOCK.LIST`.
pub(crate) fn lock_value(lock: ListedLock) -> Value {
    Value::Array(vec![
        Value::Bulk((&*lock.name).into()),
        Value::integer(lock.holder_count as u64),
        participants_value(lock.holders),
        Value::integer(lock.waiter_count as u64),
        participants_value(lock.waiters),
    ])
}

/// Formats each holder or waiter as `[session, token, holder limit, value, age in ms]`. The limit is null for
/// a `SHARED` lock, which has no limit.
fn participants_value(participants: Vec<Participant>) -> Value {
    let value = |Participant { session, token, options, age }| {
        let limit = Some(options.max_holders).filter(|limit| *limit != NonZeroU32::MAX);
        Value::Array(vec![
            session.map_or(Value::Null, |session: SessionId| Value::integer(session.get())),
            token.map_or(Value::Null, |token: Token| Value::integer(token.get())),
            limit.map_or(Value::Null, |limit| Value::integer(limit.get().into())),
            Value::Bulk(options.value.as_deref().unwrap_or_default().into()),
            age.map_or(Value::Null, |age: Duration| {
                Value::integer(u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
            }),
        ])
    };
    Value::Array(participants.into_iter().map(value).collect())
}

/// The error reply when a part of the lock table is full for an account.
pub(crate) fn limit_error(service: &Service, limit: Limit, account: Account) -> Value {
    let capacity = service.locks.capacity();
    #[deny(clippy::wildcard_enum_match_arm)]
    let (what, capacity, remedy) = match limit {
        Limit::Sessions => ("open lock sessions", capacity.sessions, "close sessions or let them expire"),
        Limit::Locks => ("held or awaited locks", capacity.locks, "release locks or let sessions expire"),
        Limit::Waiters => ("waiting lock sessions", capacity.waiters, "try again later"),
        _ => return Value::error(TABLE_FULL),
    };

    let share = service.share_of(limit).filter(|_| account.is_tenant());
    full_error(what, capacity, share, &format!("{remedy}, or {}", ClusterLimit::from(limit).advice()))
}

/// The error reply when a table is full, or a tenant has used up its `share` of the table.
pub(super) fn full_error(entries: &str, capacity: usize, share: Option<Share>, remedy: &str) -> Value {
    let (limit, scope) = match share {
        Some(share) => {
            (share.of(capacity as u64), " (the share of this user; less if the table is nearly full)")
        }
        None => (capacity as u64, ""),
    };
    Value::error(format!(
        "OOM limit of {limit} {entries} reached{scope}; {remedy}; an administrator sees the shares with \
         QUORATE.USAGE, and frees entries with LOCK.CLOSE, LOCK.BREAK and SAGA.DELETE"
    ))
}

fn session(request: &Request<'_>) -> Result<SessionId, Value> {
    number(request, 1, "session").map(SessionId::new)
}

fn name(request: &Request<'_>, index: usize) -> Result<Name, Value> {
    let too_long = || Value::error(format!("ERR lock name is longer than {} bytes", <Name>::LONGEST));
    Name::new(request.part(index)).ok_or_else(too_long)
}

/// Parses the options that start at position `first`.
fn options(request: &Request<'_>, first: usize) -> Result<LockOptions, Value> {
    let mut options = LockOptions::default();
    let mut parts = first..request.len();
    while let Some(option) = parts.next() {
        let mut argument = || parts.next().ok_or_else(syntax_error);
        if request.is(option, "shared") {
            options.max_holders = NonZeroU32::MAX;
        } else if request.is(option, "limit") {
            let limit =
                request.integer(argument()?).and_then(|limit| NonZeroU32::new(limit.try_into().ok()?));
            let invalid = || Value::error(format!("ERR LIMIT must be an integer from 1 to {}", u32::MAX));
            options.max_holders = limit.ok_or_else(invalid)?;
        } else if request.is(option, "value") {
            let too_long =
                || Value::error(format!("ERR VALUE is longer than {} bytes", HolderValue::LONGEST));
            options.value = Some(HolderValue::new(request.part(argument()?)).ok_or_else(too_long)?);
        } else if request.is(option, "delay") {
            let invalid = || Value::error("ERR DELAY must be between 1 and 86400000 milliseconds");
            options.delay = Some(Ttl::new(millis(request, argument()?, "DELAY")?).ok_or_else(invalid)?);
        } else if request.is(option, "detect") {
            options.detect_deadlock = true;
        } else {
            let unknown = escaped_excerpt(request.part(option));
            return Err(Value::error(format!(
                "ERR unknown option '{unknown}'; the options are SHARED, LIMIT n, VALUE value, \
                 DELAY ms and DETECT"
            )));
        }
    }
    Ok(options)
}

pub(super) fn millis(request: &Request<'_>, index: usize, what: &str) -> Result<Duration, Value> {
    number(request, index, what).map(Duration::from_millis)
}

pub(super) fn number(request: &Request<'_>, index: usize, what: &str) -> Result<u64, Value> {
    let number = request.integer(index).and_then(|number| u64::try_from(number).ok());
    number.ok_or_else(|| Value::error(format!("ERR {what} must be an integer from 0 to {}", i64::MAX)))
}
