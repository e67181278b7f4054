//! A state and a lock table in one log.

use super::Limited;
use crate::codec::{BufferFull, ByteCounter, Malformed, Sink};
use crate::{Application, Bounded, EntryMeta, LimitsHash, Timestamp, WallTime};
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// A state and a lock table in one log. The state keeps its timers and its upgrades.
///
/// Commands and snapshots have another encoding than those of `A` alone, so a cluster that runs cannot get
/// locks by an update. A query only waits until the node has applied all earlier commands.
///
/// ```
/// # #[cfg(feature = "alloc")] {
/// use core::time::Duration;
/// use quorate::lock_service::{Command, Reply, StateOrLock, Ttl, WithLocks};
/// use quorate::{Application, CommandIndex, EntryMeta, Timestamp};
///
/// #[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
/// struct Sum(u64);
///
/// impl quorate::State for Sum {
///     type Command = u64;
///     type Reply = ();
///
///     fn apply(&mut self, _: EntryMeta, number: &u64) {
///         self.0 += number;
///     }
/// }
///
/// let entry = |index| EntryMeta::new(CommandIndex::new(index), Timestamp::default());
/// let ttl = Ttl::new(Duration::from_secs(10)).expect("within the limits");
/// let mut both = WithLocks::<Sum>::default();
/// both.apply(entry(1), &StateOrLock::State(5));
/// let reply = both.apply(entry(2), &StateOrLock::Lock(Command::Open { client: 7, ttl }));
///
/// assert!(matches!(reply, StateOrLock::Lock(Reply::Opened { .. })));
/// assert_eq!((both.state.0, both.locks.totals().sessions), (5, 1));
/// # }
/// ```
#[derive(Debug, Default)]
pub struct WithLocks<A, #[cfg(feature = "alloc")] L = super::LockTable, #[cfg(not(feature = "alloc"))] L> {
    /// The state of the application.
    pub state: A,
    /// The lock table.
    pub locks: L,
}

/// A command or a reply of [`WithLocks`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateOrLock<S, L> {
    /// It belongs to the state.
    State(S),
    /// It belongs to the lock table.
    Lock(L),
}

impl<S, L> StateOrLock<S, L> {
    /// The part for the state, if this is one.
    pub fn state(self) -> Option<S> {
        match self {
            Self::State(state) => Some(state),
            Self::Lock(_) => None,
        }
    }
}

impl<A: Bounded, L: Bounded + Limited> Bounded for WithLocks<A, L> {
    const COMMAND_BYTES: usize = 1 + max(A::COMMAND_BYTES, L::COMMAND_BYTES);
    const REPLY_BYTES: usize = 1 + max(A::REPLY_BYTES, L::REPLY_BYTES);
    const STATE_BYTES: usize = size_of::<u32>() + L::STATE_BYTES + A::STATE_BYTES;
}

#[deny(clippy::missing_trait_methods)]
impl<A: Application, L: Limited> Application for WithLocks<A, L> {
    const CHECKS_SNAPSHOTS: bool = A::CHECKS_SNAPSHOTS || L::CHECKS_SNAPSHOTS;
    const CHECKS_COMMANDS: bool = A::CHECKS_COMMANDS || L::CHECKS_COMMANDS;
    const NOTIFIES_CLIENTS: bool = A::NOTIFIES_CLIENTS || L::NOTIFIES_CLIENTS;
    const USES_WALL_TIME: bool = A::USES_WALL_TIME;
    const MAX_DEFERRAL: Duration = A::MAX_DEFERRAL;
    const VERSION: u8 = {
        let is_reached = L::VERSION <= table_version::<L>(A::VERSION);
        assert!(is_reached, "raise the `VERSION` of the state to that of the lock table");
        A::VERSION
    };
    const ACCEPTED_CHANGES: &'static [&'static str] = A::ACCEPTED_CHANGES;

    type Command = StateOrLock<A::Command, L::Command>;
    type Reply = StateOrLock<A::Reply, L::Reply>;
    type Query = ();
    type QueryReply = ();
    type Notification = StateOrLock<A::Notification, L::Notification>;

    fn apply(&mut self, entry: EntryMeta, command: &Self::Command) -> Self::Reply {
        match command {
            StateOrLock::State(command) => StateOrLock::State(self.state.apply(entry, command)),
            StateOrLock::Lock(command) => {
                let capacity = L::capacity_in(table_version::<L>(entry.version));
                StateOrLock::Lock(self.locks.apply_within(capacity, entry, command))
            }
        }
    }

    fn apply_as_root(&mut self, entry: EntryMeta, command: &Self::Command) -> Self::Reply {
        self.apply(entry, command)
    }

    fn version_of(command: &Self::Command) -> u8 {
        match command {
            StateOrLock::State(command) => A::version_of(command),
            StateOrLock::Lock(_) => 1,
        }
    }

    fn migrate(&mut self, entry: EntryMeta) {
        self.state.migrate(entry);
    }

    fn tick(&mut self, entry: EntryMeta) {
        self.locks.tick(entry);
        self.state.tick(entry);
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.locks.deadline().into_iter().chain(self.state.deadline()).min()
    }

    fn next_notification(&mut self) -> Option<Self::Notification> {
        let of_locks = self.locks.next_notification().map(StateOrLock::Lock);
        of_locks.or_else(|| self.state.next_notification().map(StateOrLock::State))
    }

    fn query(&self, _: Timestamp, (): &()) {}

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.write_snapshot_for(A::VERSION, sink)
    }

    /// A snapshot is `length of the table u32 | table | state`.
    fn write_snapshot_for(&self, version: u8, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        let mut length = ByteCounter(0);
        self.locks.write_snapshot(&mut length)?;
        let length = u32::try_from(length.0).map_err(|_| BufferFull)?;

        sink.put(&length.to_le_bytes())?;
        self.locks.write_snapshot(sink)?;
        self.state.write_snapshot_for(version, sink)
    }

    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        let (length, rest) = bytes.split_first_chunk().ok_or(Malformed::Content)?;
        let (locks, state) =
            rest.split_at_checked(u32::from_le_bytes(*length) as usize).ok_or(Malformed::Content)?;

        self.locks.load_snapshot(locks)?;
        self.state.load_snapshot(state)
    }

    fn restore(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut restored = Self::default();
        restored.load_snapshot(bytes)?;
        Ok(restored)
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        self.state.wall_deadline()
    }

    /// The lock table has no digest.
    fn digest(&self, version: u8) -> Option<u64> {
        self.state.digest(version)
    }

    fn can_wait(&self, command: &Self::Command) -> bool {
        match command {
            StateOrLock::State(command) => self.state.can_wait(command),
            StateOrLock::Lock(command) => self.locks.can_wait(command),
        }
    }

    fn batch_len(command: &Self::Command) -> usize {
        match command {
            StateOrLock::State(command) => A::batch_len(command),
            StateOrLock::Lock(command) => L::batch_len(command),
        }
    }

    fn limits(version: u8) -> LimitsHash {
        A::limits(version).and(L::capacity_in(table_version::<L>(version)).hash())
    }

    #[cfg(feature = "alloc")]
    fn take_events(&mut self) -> alloc::vec::Vec<crate::Event> {
        self.state.take_events()
    }

    #[cfg(feature = "alloc")]
    fn schema(version: u8) -> Option<crate::codec::Schema> {
        A::schema(version)
    }

    /// The lock table has no cheap copy.
    #[cfg(feature = "alloc")]
    fn freeze(&self, _: u8) -> Option<crate::FrozenSnapshot> {
        None
    }

    #[cfg(feature = "alloc")]
    fn freeze_digest(&self, version: u8) -> Option<crate::FrozenDigest> {
        self.state.freeze_digest(version)
    }

    /// The lock table has no dry run.
    #[cfg(feature = "alloc")]
    fn passes_dry_run(_: &[u8]) -> bool {
        false
    }
}

/// The version of the table while the state has `version`. The default table has its full size from the
/// start.
const fn table_version<L: Limited>(version: u8) -> u8 {
    if version < L::VERSION_BESIDE_STATE { L::VERSION_BESIDE_STATE } else { version }
}

const fn max(first: usize, second: usize) -> usize {
    if first > second { first } else { second }
}
