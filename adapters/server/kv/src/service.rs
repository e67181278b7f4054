//! The state that the server replicates: a keyspace, with a lock table and a saga table beside it.
//!
//! The keyspace and the two tables share one log, so their commands have one order and see the same cluster
//! time. Each command is atomic, and changes only one of the three.
//!
//! Redis clients acquire a lock by creating a key, with any command. Other clients acquire a lock with a
//! session. To keep the two kinds of clients from holding the same lock, a name is never both a key and the
//! lock of a session.

mod limits;
mod shares;

pub use limits::NewLimits;
pub use shares::{BilledOptions, SAGA_LIFETIME};

use crate::account::Account;
use crate::digest::{Digester, INTERVAL, StateDigest, VERSION};
use crate::keyspace::limits::STATE_BYTES;
use crate::keyspace::{self, Blob, Keyspace, OperationReply};
use alloc::boxed::Box;
use alloc::vec::Vec;
use core::time::Duration;
use quorate::codec::{BufferFull, Malformed, Sink, decode, encode};
use quorate::lock_service::{Adjustable, LockOptions, Name, Totals, Wait};
use quorate::space::Heap;
use quorate::{
    Application, EntryMeta, FrozenDigest, FrozenSnapshot, LimitsHash, Snapshot, Timestamp, WallTime,
    lock_service, saga,
};
use serde::{Deserialize, Serialize};
use shares::Owners;

/// Maximum number of open lock sessions, until an entry [sets the limits](Command::SetLimits).
pub const SESSIONS: usize = 16_384;
/// Maximum number of locks that are held at a time, until then.
pub const LOCKS: usize = 8192;
/// Maximum number of sessions that wait for locks, over all locks, until then.
pub const WAITERS: usize = 16_384;

/// Maximum number of steps, over all running sagas. Before the first [`NewLimits`], ended sagas count too.
pub const SAGA_STEPS: usize = 16_384;
/// The size of the outcomes of ended sagas from which new sagas are refused.
pub const SAGA_OUTCOME_BYTES: u64 = 512 << 20;
/// Maximum number of steps of a saga.
pub const SAGA_LENGTH: usize = 16;

/// Lock table on the heap.
pub type LockTable<
    const SESSIONS: usize = { self::SESSIONS },
    const LOCKS: usize = { self::LOCKS },
    const WAITERS: usize = { self::WAITERS },
> = lock_service::LockTable<Adjustable, SESSIONS, LOCKS, WAITERS, 64, BilledOptions>;
/// Command of the lock table. Options are in a box, because most requests have none.
pub type LockCommand = lock_service::Command<64, Box<LockOptions>>;

/// Saga table on the heap.
pub type SagaTable = saga::SagaTable<Heap<1, 1>, Blob, SAGA_STEPS, SAGA_LENGTH>;
/// Command of the saga table.
pub type SagaCommand = saga::Command<Blob, SAGA_LENGTH>;
/// Reply to a query of the saga table.
pub type SagaQueryReply = saga::QueryReply<Blob, SAGA_LENGTH>;

/// The users of a cluster. They are stored outside the keyspace, so that a full keyspace does not prevent a
/// change of password.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserRecord {
    /// Number of changes so far.
    pub revision: u64,
    /// The users as the frontend encodes them; `None` before the first change.
    pub list: Option<Blob>,
}

/// A keyspace, a lock table and a saga table as one application.
///
/// A snapshot has the keyspace, the users, the accounts of sessions and sagas, the lock table and the saga
/// table, and then the lengths of the lock table and of the keyspace as little-endian `u64`s. The lengths
/// come last because a snapshot is written in one pass.
///
/// ```
/// use quorate::lock_service::{self, Ttl};
/// use quorate::{Application, CommandIndex, EntryMeta, Timestamp};
/// use quorate_kv::keyspace::{self, OperationReply};
/// use quorate_kv::service::{Command, LockCommand, Query, QueryReply, Reply, Service};
///
/// let mut service: Service = Service::default();
/// let now = EntryMeta::new(CommandIndex::new(1), Timestamp::default());
/// let open = LockCommand::Open { client: 7, ttl: Ttl::MAX };
/// let opened = service.apply(now, &Command::Lock(open, quorate_kv::Account::ADMIN));
/// assert!(matches!(opened, Reply::Lock(lock_service::Reply::Opened { .. })));
///
/// let get = keyspace::Query::Get { key: "missing".into() };
/// let value = service.query(now.time, &Query::Keyspace(get));
/// assert_eq!(value, QueryReply::Keyspace(OperationReply::Value(None)));
/// ```
#[derive(Debug, Default)]
pub struct Service<
    const BYTES: u64 = STATE_BYTES,
    const SESSIONS: usize = { self::SESSIONS },
    const LOCKS: usize = { self::LOCKS },
    const WAITERS: usize = { self::WAITERS },
> {
    /// Keys and values.
    pub keyspace: Keyspace<BYTES>,
    /// Sessions and their locks.
    pub locks: LockTable<SESSIONS, LOCKS, WAITERS>,
    /// Sagas and their steps.
    pub sagas: SagaTable,
    /// The users.
    pub users: UserRecord,
    owners: Owners,
    /// The digest that the last entry has computed, until it is reported. Not part of the replicated state.
    digest: Option<StateDigest>,
    /// Notifications of the sagas that the last entry has removed unfinished. Not part of the replicated
    /// state.
    dropped_sagas: Vec<Notification>,
}

/// Command for a part of the service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Changes keys.
    Keyspace(keyspace::Command, Account),
    /// Changes sessions or locks.
    Lock(LockCommand, Account),
    /// Changes sagas. In a box, because most commands are smaller.
    Saga(Box<SagaCommand>, Account),
    /// Removes the keys whose [deadline](keyspace::TimeOfDay) is at or before this Unix time, in
    /// milliseconds.
    TimeOfDay(u64),
    /// Replaces the users, if the revision of the record is exactly one above the current revision. Returns
    /// [`Reply::Changed`].
    SetUsers(UserRecord),
    /// [Ends the sessions](lock_service::LockTable::revoke) that hold a lock. Only the first release writes
    /// this command. Returns [`Reply::Changed`].
    ExpireHolders(Name),
    /// Removes a saga in any state. Returns [`Reply::Changed`].
    DeleteSaga(Blob),
    /// [Takes one lock](lock_service::LockTable::break_lock) from its holders. Needs level 1 of the cluster.
    /// Returns [`Reply::Changed`].
    BreakLock(Name),
    /// Changes the limits of the lock table and of the keyspace. Needs level 1 of the cluster. Returns
    /// [`Reply::Done`].
    SetLimits(Box<NewLimits>),
}

/// Reply to a [`Command`], from the same part of the service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Reply of the keyspace.
    Keyspace(keyspace::Reply),
    /// Reply of the lock table.
    Lock(lock_service::Reply),
    /// Reply of the saga table.
    Saga(Box<saga::Reply<Blob>>),
    /// The lock was not granted and the session was not queued, because a key with the name of the lock
    /// exists.
    HeldAsKey,
    /// Reply to a command of the server itself.
    Done,
    /// Whether a command of an administrator took effect.
    Changed(bool),
}

/// Event that the service reports on every node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notification {
    /// Notification of the lock table.
    Lock(lock_service::Notification),
    /// The digest of this replica's state, to be compared with the digests of the other replicas.
    Digest(StateDigest),
    /// Notification of the saga table.
    Saga(saga::Notification<Blob>),
    /// A saga was removed before it finished. Contains the name of the saga, and the queues of its steps that
    /// may have taken effect. These steps are not compensated.
    SagaDropped(Blob, Vec<Blob>),
    /// Notification of the keyspace.
    Keyspace(keyspace::Notification),
}

/// Query of a part of the service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// Reads keys.
    Keyspace(keyspace::Query),
    /// Reads sessions or locks.
    Lock(lock_service::Query),
    /// Reads sagas.
    Saga(saga::Query<Blob>),
    /// Executes a prefix of these queries on one state of the keyspace, within a budget of work and memory. A
    /// query with a large reply has to be sent alone.
    Batch(Vec<keyspace::Query>),
}

/// Reply to a [`Query`], from the same part of the service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueryReply {
    /// Reply of the keyspace.
    Keyspace(OperationReply),
    /// Reply of the lock table. In a box, because every output of a node has the size of its largest variant.
    Lock(Box<lock_service::QueryReply>),
    /// Reply of the saga table.
    Saga(Box<SagaQueryReply>),
    /// The replies to the executed prefix of a batch, in order, and the queries that remain.
    Batch(Vec<OperationReply>, Vec<keyspace::Query>),
}

impl quorate::Command for Command {
    fn size_bytes(&self) -> usize {
        let payload_bytes = match self {
            Self::Keyspace(command, _) => command.size_bytes(),
            Self::Lock(command, _) => command.size_bytes(),
            Self::Saga(command, _) => command.size_bytes(),
            // As a varint, a `u64` or a length takes up to 10 bytes.
            Self::TimeOfDay(_) => 10,
            Self::ExpireHolders(name) | Self::BreakLock(name) => 1 + name.len(),
            Self::SetLimits(_) => NewLimits::BYTES,
            Self::DeleteSaga(name) => 10 + name.len(),
            Self::SetUsers(users) => 21 + users.list.as_ref().map_or(0, |list| list.len()),
        };
        let tag_bytes = 1;
        tag_bytes + Account::BYTES + payload_bytes
    }
}

impl<const BYTES: u64, const SESSIONS: usize, const LOCKS: usize, const WAITERS: usize>
    Service<BYTES, SESSIONS, LOCKS, WAITERS>
{
    /// Returns true if no session can acquire the lock with this name, because the name is in use as a key.
    #[must_use]
    pub fn is_key(&self, name: &[u8]) -> bool {
        self.keyspace.contains(name) && !is_reserved(name)
    }

    /// An estimate of the size of the next snapshot.
    #[must_use]
    pub fn estimated_bytes(&self) -> u64 {
        self.keyspace.stats().bytes + self.lock_rows() * LOCK_ROW_BYTES
    }

    /// The number of sessions, holders and waiters.
    fn lock_rows(&self) -> u64 {
        let Totals { sessions, locks, waiters } = self.locks.totals();
        u64::from(sessions) + u64::from(locks) + u64::from(waiters)
    }

    /// The digest of the part of the state that `round` selects.
    fn digest(&self, round: u64) -> u64 {
        let mut digester = Digester::default().number(self.keyspace.digest(round));

        let rows = self.lock_rows() + self.sagas.step_count() as u64;
        // The larger the tables, the less often they are compared.
        let is_due = round.is_multiple_of(1 + rows / DIGEST_ROWS);
        let digest_sagas = SagaTable::write_for_digest;
        let written = match (self.locks.is_adjusted(), is_due) {
            // Such a lock table may be so large that all nodes would pause for a second.
            (true, true) => {
                self.write_tables(&mut digester, |sink| self.locks.write_part(round, sink), digest_sagas)
            }
            (true, false) => self.locks.write_part(round, &mut digester),
            (false, true) => {
                self.write_tables(&mut digester, |sink| self.locks.write_snapshot(sink), digest_sagas)
            }
            (false, false) => Ok(()),
        };
        assert!(written.is_ok(), "a digest is never full");
        digester.number(rows).digest()
    }

    /// Writes the users, the accounts, the lock table and the saga table, followed by the length of the lock
    /// table.
    fn write_tables(
        &self,
        sink: &mut dyn Sink,
        write_locks: impl FnOnce(&mut dyn Sink) -> Result<(), BufferFull>,
        write_sagas: fn(&SagaTable, &mut dyn Sink) -> Result<(), BufferFull>,
    ) -> Result<(), BufferFull> {
        encode(&(&self.users, &self.owners), sink)?;
        let length = count_bytes(sink, write_locks)?;
        write_sagas(&self.sagas, sink)?;
        sink.put(&length.to_le_bytes())
    }
}

/// Returns true if no key with this name can be created. That is the case while a session holds the lock with
/// this name, and during the lock delay that follows the expiry of the holder.
#[must_use]
pub fn is_held<const SESSIONS: usize, const LOCKS: usize, const WAITERS: usize>(
    locks: &LockTable<SESSIONS, LOCKS, WAITERS>,
    name: &[u8],
) -> bool {
    Name::new(name).is_some_and(|name| !locks.holders(&name).is_empty()) && !is_reserved(name)
}

/// Returns true for the names of the server's own keys and locks. Such a name may be a key and a lock at the
/// same time, so that no client can block the server by using the name.
fn is_reserved(name: &[u8]) -> bool {
    name.starts_with(b"quorate:")
}

/// The lock table and the saga table are digested once in `1 + rows / DIGEST_ROWS` rounds. This bounds the
/// average cost of a digest.
const DIGEST_ROWS: u64 = 256;
/// The size in a snapshot of a holder that has the longest name and a short value.
const LOCK_ROW_BYTES: u64 = 128;

#[deny(clippy::missing_trait_methods)]
impl<const BYTES: u64, const SESSIONS: usize, const LOCKS: usize, const WAITERS: usize> Application
    for Service<BYTES, SESSIONS, LOCKS, WAITERS>
{
    const VERSION: u8 = crate::VERSION;
    /// The state can take hundreds of megabytes, too much to check at run time. Tests cover the encoding.
    const CHECKS_SNAPSHOTS: bool = false;
    const USES_WALL_TIME: bool = false;
    /// This delay is longer than the handover of a lock to the next waiter, even with slow disks.
    const MAX_DEFERRAL: Duration = Duration::from_millis(50);

    type Command = Command;
    type Reply = Reply;
    type Query = Query;
    type QueryReply = QueryReply;
    type Notification = Notification;

    fn version_of(command: &Command) -> u8 {
        command.version()
    }

    fn tick(&mut self, now: EntryMeta) {
        self.keyspace.tick(now);
        self.tick_locks(now);
        self.tick_sagas(now);

        if now.index.get().is_multiple_of(INTERVAL) {
            let digest = self.digest(now.index.get() / INTERVAL);
            self.digest = Some(StateDigest { version: VERSION, index: now.index.to_log(), digest });
        }
    }

    fn apply(&mut self, now: EntryMeta, command: &Command) -> Reply {
        match command {
            Command::Keyspace(command, account) => {
                let is_held_by_session = |name: &[u8]| is_held(&self.locks, name);
                Reply::Keyspace(self.keyspace.apply_beside(now, command, *account, &is_held_by_session))
            }
            Command::Lock(command, account) => {
                // A Redis client that has created the key believes that it holds the lock. A grant to a
                // session would give that lock a second holder.
                let is_held_as_key = command
                    .acquires()
                    .is_some_and(|(session, name)| self.locks.client(session).is_some() && self.is_key(name));
                if is_held_as_key {
                    return Reply::HeldAsKey;
                }
                Reply::Lock(self.apply_lock(now, command, *account))
            }
            Command::Saga(command, account) => Reply::Saga(Box::new(self.apply_saga(now, command, *account))),
            Command::TimeOfDay(unix_millis) => {
                self.keyspace.expire(*unix_millis);
                Reply::Done
            }
            Command::ExpireHolders(name) => Reply::Changed(self.locks.revoke(now, name)),
            Command::BreakLock(name) => Reply::Changed(self.locks.break_lock(now, name)),
            Command::SetLimits(new) => {
                self.set_limits(now, new);
                Reply::Done
            }
            Command::DeleteSaga(name) => Reply::Changed(self.delete_saga(now, name)),
            Command::SetUsers(users) => {
                let is_next = users.revision.checked_sub(1) == Some(self.users.revision);
                if is_next {
                    self.users.clone_from(users);
                }
                Reply::Changed(is_next)
            }
        }
    }

    fn apply_as_root(&mut self, entry: EntryMeta, command: &Self::Command) -> Self::Reply {
        Application::apply(self, entry, command)
    }

    /// Returns true for an acquire with a long wait that will queue behind several other waiters. Such a
    /// request cannot be granted before the next release. So its log entry can be deferred until the entry of
    /// that release, and both entries share one disk sync.
    fn can_wait(&self, command: &Command) -> bool {
        let Command::Lock(
            LockCommand::Acquire { session, name, wait }
            | LockCommand::AcquireWith { session, name, wait, .. },
            _,
        ) = command
        else {
            return false;
        };

        // The timeout of a wait starts at the time of its log entry. Deferring the entry would make a short
        // wait time out noticeably late.
        let is_short = matches!(wait, Wait::AtMost(time) if *time < 20 * Self::MAX_DEFERRAL);
        if *wait == Wait::No || is_short {
            return false;
        }

        let has_several_waiters = self.locks.waiters(name).len() > 1;
        has_several_waiters
            && self.locks.holders(name).first().is_some_and(|holder| holder.session != *session)
    }

    fn next_notification(&mut self) -> Option<Self::Notification> {
        let lock = self.locks.next_notification().map(Notification::Lock);
        lock.or_else(|| self.sagas.next_notification().map(Notification::Saga))
            .or_else(|| self.keyspace.next_notification().map(Notification::Keyspace))
            .or_else(|| self.dropped_sagas.pop())
            .or_else(|| self.digest.take().map(Notification::Digest))
    }

    fn deadline(&self) -> Option<Timestamp> {
        [self.keyspace.deadline(), self.locks.deadline(), self.sagas.deadline(), self.owners.deadline()]
            .into_iter()
            .flatten()
            .min()
    }

    fn query(&self, now: Timestamp, query: &Query) -> QueryReply {
        match query {
            Query::Keyspace(query) => QueryReply::Keyspace(self.keyspace.query(now, query)),
            Query::Lock(query) => QueryReply::Lock(Box::new(self.locks.query(now, query))),
            Query::Saga(query) => QueryReply::Saga(Box::new(self.sagas.query(now, query))),
            Query::Batch(queries) => {
                let replies = self.keyspace.query_batch(now, queries);
                let rest = queries.iter().skip(replies.len()).cloned().collect();
                QueryReply::Batch(replies, rest)
            }
        }
    }

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        let length = count_bytes(sink, |sink| self.keyspace.write_snapshot(sink))?;
        self.write_tables(sink, |sink| self.locks.write_snapshot(sink), SagaTable::write_snapshot)?;
        sink.put(&length.to_le_bytes())
    }

    fn freeze(&self, version: u8) -> Option<FrozenSnapshot> {
        let keyspace = self.keyspace.freeze(version)?;
        // The accounts are small, and so is a saga table without outcomes. They are encoded at once.
        let mut accounts = Vec::new();
        encode(&(&self.users, &self.owners), &mut accounts).ok()?;
        let sagas = self.sagas.freeze(version).or_else(|| {
            let mut bytes = Vec::new();
            self.sagas.write_snapshot(&mut bytes).ok()?;
            Some(Box::new(Encoded(bytes)))
        })?;
        Some(Box::new(FrozenService { keyspace, accounts, locks: Box::new(self.locks.frozen()), sagas }))
    }

    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        let (keyspace, mut tables) = split_parts(bytes)?;
        self.keyspace.load_snapshot(keyspace)?;

        self.users = decode(&mut tables)?;
        self.owners = Owners::decode(&mut tables)?;

        let (locks, sagas) = split_parts(tables)?;
        self.locks.load_snapshot(locks)?;
        self.sagas.load_snapshot(sagas)?;

        if self.all_billed_entries_exist() { Ok(()) } else { Err(Malformed::Content) }
    }

    fn restore(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut service = Self::default();
        service.load_snapshot(bytes)?;
        Ok(service)
    }

    /// All versions have one layout.
    fn write_snapshot_for(&self, _: u8, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.write_snapshot(sink)
    }

    /// Hashing the whole state would take too long. A [`StateDigest`] covers one part at a time.
    fn digest(&self, _: u8) -> Option<u64> {
        None
    }

    fn freeze_digest(&self, _: u8) -> Option<FrozenDigest> {
        None
    }

    // Neither the keyspace nor the tables of locks and sagas use the following methods.

    fn migrate(&mut self, _: EntryMeta) {}

    fn take_events(&mut self) -> Vec<quorate::Event> {
        Vec::new()
    }

    fn batch_len(_: &Command) -> usize {
        1
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        None
    }

    fn passes_dry_run(_: &[u8]) -> bool {
        false
    }

    fn schema(_: u8) -> Option<quorate::codec::Schema> {
        None
    }

    fn limits(version: u8) -> LimitsHash {
        Keyspace::<BYTES>::limits(version)
            .and(LockTable::<SESSIONS, LOCKS, WAITERS>::limits(version))
            .and(SagaTable::limits(version))
    }
}

/// A copy of the service, for another thread.
struct FrozenService {
    keyspace: FrozenSnapshot,
    /// The encoded users and accounts.
    accounts: Vec<u8>,
    locks: FrozenSnapshot,
    sagas: FrozenSnapshot,
}

/// A part of the service that is encoded already.
struct Encoded(Vec<u8>);

impl Snapshot for Encoded {
    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        sink.put(&self.0)
    }
}

#[deny(clippy::missing_trait_methods)]
impl Snapshot for FrozenService {
    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        let length = count_bytes(sink, |sink| self.keyspace.write(sink))?;
        sink.put(&self.accounts)?;
        let locks_length = count_bytes(sink, |sink| self.locks.write(sink))?;
        self.sagas.write(sink)?;
        sink.put(&locks_length.to_le_bytes())?;
        sink.put(&length.to_le_bytes())
    }

    fn needs_state(&self) -> bool {
        self.keyspace.needs_state()
    }

    /// This is a frozen copy already.
    fn freeze(&self) -> Option<FrozenSnapshot> {
        None
    }
}

/// Splits bytes of the form `first, second, length of first` into `first` and `second`. The length is a
/// little-endian `u64`.
fn split_parts(bytes: &[u8]) -> Result<(&[u8], &[u8]), Malformed> {
    let (parts, length) = bytes.split_last_chunk().ok_or(Malformed::Content)?;
    let length = usize::try_from(u64::from_le_bytes(*length)).map_err(|_| Malformed::Content)?;
    parts.split_at_checked(length).ok_or(Malformed::Content)
}

fn count_bytes(
    sink: &mut dyn Sink,
    write: impl FnOnce(&mut dyn Sink) -> Result<(), BufferFull>,
) -> Result<u64, BufferFull> {
    let mut counting = CountingSink { sink, written_bytes: 0 };
    write(&mut counting)?;
    Ok(counting.written_bytes)
}

/// A sink that forwards bytes to another sink, and counts them.
struct CountingSink<'s> {
    sink: &'s mut dyn Sink,
    written_bytes: u64,
}

#[deny(clippy::missing_trait_methods)]
impl Sink for CountingSink<'_> {
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        self.written_bytes += bytes.len() as u64;
        self.sink.put(bytes)
    }

    fn findings(&mut self) -> Option<&mut quorate::codec::Findings> {
        self.sink.findings()
    }
}

#[cfg(test)]
mod tests;
