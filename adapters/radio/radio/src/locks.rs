//! The lock table of a cluster of boards: alone, or beside a state.

use core::time::Duration;
use quorate::codec::{BufferFull, Malformed, Sink};
use quorate::lock_service::{Command, Enlarged, LockTable, Reply};
use quorate::space::Fixed;
use quorate::{Application, Bounded, EntryMeta, LimitsHash, Space, Timestamp, WallTime};
use serde::{Deserialize, Serialize};

/// The state of a cluster that serves locks: four locks with names of up to 16 bytes, and eight holders or
/// waiters.
pub type Locks = LockTable<Fixed, 8, 4, 8, 16>;

/// A state and a lock table in one log. The state keeps its timers and its upgrades.
///
/// Commands and snapshots have another encoding than those of `A` alone, so a cluster that runs cannot get
/// locks by an update.
#[derive(Debug, Default)]
pub struct WithLocks<A, L = Locks> {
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

/// An application with a lock table whose names have up to `NAME` bytes.
#[diagnostic::on_unimplemented(note = "wrap the state in `WithLocks`")]
pub trait HasLocks<const NAME: usize>: Application {
    /// The command of the application that carries one for the table.
    fn lock_command(command: Command<NAME>) -> Self::Command;

    /// The table's reply within a reply of the application.
    fn lock_reply(reply: Self::Reply) -> Option<Reply>;
}

impl<S: Space, const SESSIONS: usize, const LOCKS: usize, const WAITERS: usize, const NAME: usize>
    HasLocks<NAME> for LockTable<S, SESSIONS, LOCKS, WAITERS, NAME>
{
    fn lock_command(command: Command<NAME>) -> Command<NAME> {
        command
    }

    fn lock_reply(reply: Reply) -> Option<Reply> {
        Some(reply)
    }
}

impl<Old, New, const VERSION: u8, const NAME: usize> HasLocks<NAME> for Enlarged<Old, New, VERSION>
where
    Self: Application<Command = Command<NAME>, Reply = Reply>,
{
    fn lock_command(command: Command<NAME>) -> Command<NAME> {
        command
    }

    fn lock_reply(reply: Reply) -> Option<Reply> {
        Some(reply)
    }
}

impl<A: Application, L: HasLocks<NAME>, const NAME: usize> HasLocks<NAME> for WithLocks<A, L> {
    fn lock_command(command: Command<NAME>) -> Self::Command {
        StateOrLock::Lock(L::lock_command(command))
    }

    fn lock_reply(reply: Self::Reply) -> Option<Reply> {
        match reply {
            StateOrLock::Lock(reply) => L::lock_reply(reply),
            StateOrLock::State(_) => None,
        }
    }
}

impl<A: Bounded, L: Bounded> Bounded for WithLocks<A, L> {
    const COMMAND_BYTES: usize = 1 + max(A::COMMAND_BYTES, L::COMMAND_BYTES);
    const REPLY_BYTES: usize = 1 + max(A::REPLY_BYTES, L::REPLY_BYTES);
    const STATE_BYTES: usize = size_of::<u32>() + L::STATE_BYTES + A::STATE_BYTES;
}

// A board has no allocator, and so lacks the methods of the feature `alloc`. A narrow build never has them.
#[cfg_attr(quorate_narrow, deny(clippy::missing_trait_methods))]
impl<A: Application, L: Application> Application for WithLocks<A, L> {
    const CHECKS_SNAPSHOTS: bool = A::CHECKS_SNAPSHOTS || L::CHECKS_SNAPSHOTS;
    const CHECKS_COMMANDS: bool = A::CHECKS_COMMANDS || L::CHECKS_COMMANDS;
    const NOTIFIES_CLIENTS: bool = A::NOTIFIES_CLIENTS || L::NOTIFIES_CLIENTS;
    const MAX_DEFERRAL: Duration = A::MAX_DEFERRAL;
    const VERSION: u8 = {
        assert!(L::VERSION <= A::VERSION, "raise the `VERSION` of the state to that of the lock table");
        A::VERSION
    };

    type Command = StateOrLock<A::Command, L::Command>;
    type Reply = StateOrLock<A::Reply, L::Reply>;
    type Query = ();
    type QueryReply = ();
    type Notification = StateOrLock<A::Notification, L::Notification>;

    fn apply(&mut self, entry: EntryMeta, command: &Self::Command) -> Self::Reply {
        match command {
            StateOrLock::State(command) => StateOrLock::State(self.state.apply(entry, command)),
            StateOrLock::Lock(command) => StateOrLock::Lock(self.locks.apply(entry, command)),
        }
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
        let mut length = Length(0);
        self.locks.write_snapshot(&mut length)?;

        sink.put(&length.0.to_le_bytes())?;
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
        A::limits(version).and(L::limits(version))
    }
}

/// Counts bytes.
struct Length(u32);

impl Sink for Length {
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        self.0 += bytes.len() as u32;
        Ok(())
    }
}

const fn max(first: usize, second: usize) -> usize {
    if first > second { first } else { second }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default, Serialize, Deserialize)]
    struct Alarm;

    impl quorate::State for Alarm {
        type Command = ();
        type Reply = ();

        fn apply(&mut self, _: EntryMeta, (): &()) {}

        fn wall_deadline(&self) -> Option<WallTime> {
            Some(WallTime::UNIX_EPOCH)
        }
    }

    #[test]
    fn state_beside_locks_keeps_its_wall_deadline_and_digest() {
        let both = WithLocks::<Alarm>::default();
        assert_eq!(both.wall_deadline(), Some(WallTime::UNIX_EPOCH));
        assert_eq!(both.digest(1), Alarm.digest(1));
    }

    #[test]
    fn state_beside_locks_can_turn_off_the_check_of_snapshots() {
        let checks = [WithLocks::<Alarm>::CHECKS_SNAPSHOTS, WithLocks::<Locks>::CHECKS_SNAPSHOTS];
        assert_eq!(checks, [true, false]);
    }
}
