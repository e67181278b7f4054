//! The lock table of a cluster of boards: alone, or beside a state.

use quorate::lock_service::{self, LockTable};
use quorate::space::Fixed;

/// The state of a cluster that serves locks: four locks with names of up to 16 bytes, and eight holders or
/// waiters.
pub type Locks = LockTable<Fixed, 8, 4, 8, 16>;

/// [A state and a lock table](lock_service::WithLocks) in one log. By default the table is [`Locks`].
///
/// Commands and snapshots have another encoding than those of `A` alone, so a cluster that runs cannot get
/// locks by an update.
pub type WithLocks<A, L = Locks> = lock_service::WithLocks<A, L>;

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::{Application, EntryMeta, WallTime};
    use serde::{Deserialize, Serialize};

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
