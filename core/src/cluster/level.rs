//! The level: the version of the library itself, which says what a node may store and send.
//!
//! A level allows new kinds of entries, messages and records. It never changes how an existing kind is
//! applied. Two rules keep a new kind away from a release that would take it for damage:
//!
//! - A node writes its level into the format version of its own record, before it uses that level. An earlier
//!   release refuses the whole directory by that version.
//! - A node sends nothing but greetings to a peer that has recorded a lower level.
//!
//! An operator [raises](super::upgrade) the level on one member. Its peers learn the level from its
//! greetings, and record it too. A node that joins later does the same.

use super::member::LocalNode;
use super::relations::Relation;
use core::fmt;
use serde::{Deserialize, Serialize};

/// The version of this library that a cluster uses. It rises when an operator finishes an upgrade, and
/// earlier releases cannot run from then on. A new or restored cluster has the level of its founder's
/// release.
///
/// ```
/// use quorate::cluster::Level;
///
/// assert!(Level::FIRST < Level::LATEST);
/// assert_eq!(Level::FIRST.to_string(), "0");
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Level(u8);

impl Level {
    /// The level of the first release, and of all clusters with fixed members.
    pub const FIRST: Self = Self(0);
    /// A tick has [an index of its own](crate::EntryMeta::index).
    pub const TICK_INDEXES: Self = Self(1);
    /// The log stores the commands that a process has sent together as one run.
    pub const RUNS: Self = Self(1);
    /// Lock guards share sessions, and an operator can change the limits of the lock table.
    pub const SHARED_SESSIONS: Self = Self(1);
    /// The level of this release.
    pub const LATEST: Self = Self::TICK_INDEXES;

    /// The level with this number. `None` if this release does not know it.
    pub const fn new(number: u8) -> Option<Self> {
        if number <= Self::LATEST.0 { Some(Self(number)) } else { None }
    }

    /// The number of the level.
    pub const fn get(self) -> u8 {
        self.0
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The levels that a process announces in its greetings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Levels {
    /// The latest level that its release supports.
    pub(super) supported: Level,
    /// The level that it has recorded durably.
    pub(super) active: Level,
}

/// The first release has to decode every greeting, so a greeting cannot get a field. The levels are the two
/// highest bytes of its sequence number instead, which that release leaves at zero. Neither level falls while
/// a process runs, so its sequence numbers still rise.
impl Levels {
    pub(super) const fn of_sequence(sequence: u64) -> Self {
        let [supported, active, ..] = sequence.to_be_bytes();
        Self { supported: Level(supported), active: Level(active) }
    }

    /// The sequence number of a process that has sent `count` greetings.
    pub(super) const fn sequence(self, count: u64) -> u64 {
        u64::from_be_bytes([self.supported.0, self.active.0, 0, 0, 0, 0, 0, 0]) | count
    }
}

impl LocalNode {
    /// Records the highest level among the accepted peers. Activates the recorded level once it is durable.
    pub(super) fn follow_level(&mut self) {
        let informants = self.related(Relation::Accepted).filter(|(peer, _)| self.agrees_with(peer));
        if let Some(level) = informants.map(|(peer, _)| peer.levels().active).max() {
            self.record_level(level);
        }

        // Peers send entries of the new level as soon as they hear of it. If a crash then erased the record,
        // an earlier release would start on these entries.
        // Rule cluster.level.durable: A node uses a level only after its record is durable.
        let is_durable = self.is_durable();
        if is_durable {
            self.peers.levels.active = self.record.level;
        }
    }

    pub(super) fn record_level(&mut self, level: Level) {
        if level > self.record.level {
            self.record.level = level;
            self.save();
        }
    }

    /// The level whose entries and messages this node may send.
    pub(super) const fn level(&self) -> Level {
        self.peers.levels.active
    }
}
