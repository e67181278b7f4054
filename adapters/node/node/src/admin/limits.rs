//! The limits that are settings of a cluster, and how full their tables are.

use std::fmt;
use std::ops::RangeInclusive;

use quorate::cluster::Level;
use quorate::lock_service::Limit;
use serde::{Deserialize, Serialize};

use crate::error::{Error, ErrorKind};

/// A limit that an operator can change on a running cluster. All nodes have the same value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClusterLimit {
    /// Holders of locks, and waiters for shared locks.
    Locks,
    /// Requests that wait for a lock, over all locks.
    Waiters,
    /// Open lock sessions.
    Sessions,
    /// Size of all keys and values of the lock server.
    KeyBytes,
}

impl ClusterLimit {
    /// All limits, in the order in which they are shown.
    pub const ALL: [Self; 4] = [Self::Locks, Self::Waiters, Self::Sessions, Self::KeyBytes];

    /// The name in the options of `quorate limits`, and in the labels of metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Locks => "locks",
            Self::Waiters => "waiters",
            Self::Sessions => "sessions",
            Self::KeyBytes => "key-bytes",
        }
    }

    /// The values that a cluster accepts. A limit reserves no memory, so the nodes may have less.
    #[must_use]
    pub const fn range(self) -> RangeInclusive<u64> {
        match self {
            Self::Locks | Self::Waiters | Self::Sessions => 1..=100_000_000,
            Self::KeyBytes => 1 << 20..=64 << 30,
        }
    }

    /// The end of the error of a full table: the command that raises this limit.
    #[doc(hidden)]
    #[must_use]
    pub fn advice(self) -> String {
        format!("raise the limit with `quorate limits --{self} N`")
    }
}

impl From<Limit> for ClusterLimit {
    fn from(limit: Limit) -> Self {
        #[deny(clippy::wildcard_enum_match_arm)]
        match limit {
            Limit::Locks => Self::Locks,
            Limit::Waiters => Self::Waiters,
            Limit::Sessions => Self::Sessions,
            _ => Self::Locks,
        }
    }
}

impl fmt::Display for ClusterLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// How full one table is, in entries or bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableUsage {
    /// The present use. It exceeds the limit if an operator has lowered the limit.
    pub used: u64,
    /// The use at which the table refuses new entries.
    pub limit: u64,
}

/// The [limits](ClusterLimit) of a cluster with their present use, as one node has applied them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitsReport {
    /// See [`ClusterLimit::Locks`].
    pub locks: TableUsage,
    /// See [`ClusterLimit::Waiters`].
    pub waiters: TableUsage,
    /// See [`ClusterLimit::Sessions`].
    pub sessions: TableUsage,
    /// See [`ClusterLimit::KeyBytes`]. `None` for a replica, which has no keys.
    pub key_bytes: Option<TableUsage>,
}

impl LimitsReport {
    /// The tables that the cluster has.
    pub fn tables(&self) -> impl Iterator<Item = (ClusterLimit, TableUsage)> + use<> {
        named([Some(self.locks), Some(self.waiters), Some(self.sessions), self.key_bytes])
    }
}

/// New values for some [limits](ClusterLimit). `None` keeps a limit as it is.
///
/// A limit below the present use removes nothing, and refuses only new entries.
///
/// ```
/// use quorate_node::admin::LimitsChange;
///
/// let change = LimitsChange { locks: Some(1_000_000), ..LimitsChange::default() };
/// assert_eq!(change.to_string(), "--locks 1000000");
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitsChange {
    /// See [`ClusterLimit::Locks`].
    pub locks: Option<u64>,
    /// See [`ClusterLimit::Waiters`].
    pub waiters: Option<u64>,
    /// See [`ClusterLimit::Sessions`].
    pub sessions: Option<u64>,
    /// See [`ClusterLimit::KeyBytes`]. A replica refuses it.
    pub key_bytes: Option<u64>,
}

impl LimitsChange {
    /// The limits that change, with their new values.
    pub fn values(&self) -> impl Iterator<Item = (ClusterLimit, u64)> + use<> {
        named([self.locks, self.waiters, self.sessions, self.key_bytes])
    }

    /// Sets the new value of one limit.
    pub const fn set(&mut self, limit: ClusterLimit, value: u64) {
        match limit {
            ClusterLimit::Locks => self.locks = Some(value),
            ClusterLimit::Waiters => self.waiters = Some(value),
            ClusterLimit::Sessions => self.sessions = Some(value),
            ClusterLimit::KeyBytes => self.key_bytes = Some(value),
        }
    }

    /// Checks that a cluster at this `level` can make the change.
    ///
    /// # Errors
    /// `Refused` if the change is empty, or has a value outside its [range](ClusterLimit::range). `Outdated`
    /// if the cluster has not finished its upgrade.
    #[doc(hidden)]
    pub fn check(&self, level: Level) -> Result<(), Error> {
        if *self == Self::default() {
            return Err(Error::new(ErrorKind::Refused, "the change names no limit"));
        }

        if let Some((limit, value)) = self.values().find(|(limit, value)| !limit.range().contains(value)) {
            let (min, max) = limit.range().into_inner();
            let message =
                format!("the limit `{limit}` must be from {min} to {max}, not {value}; nothing was changed");
            return Err(Error::new(ErrorKind::Refused, message));
        }

        if level == Level::FIRST {
            let message = "changing a limit needs level 1; nothing was changed; once all nodes run this \
                           release, finish the upgrade with `quorate upgrade`";
            return Err(Error::new(ErrorKind::Outdated, message));
        }
        Ok(())
    }

    /// As [`check`](Self::check), for a cluster of replicas.
    ///
    /// # Errors
    /// Also `Refused` if the change has a limit for keys.
    #[doc(hidden)]
    pub fn check_for_replica(&self, level: Level) -> Result<(), Error> {
        if self.key_bytes.is_some() {
            let message = "only the lock server has the limit `key-bytes`; nothing was changed";
            return Err(Error::new(ErrorKind::Refused, message));
        }
        self.check(level)
    }
}

/// The options of `quorate limits` that make the change.
impl fmt::Display for LimitsChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let options = Vec::from_iter(self.values().map(|(limit, value)| format!("--{limit} {value}")));
        f.write_str(&options.join(" "))
    }
}

/// Pairs the values that exist with their limits, in the order of [`ClusterLimit::ALL`].
fn named<T>(values: [Option<T>; 4]) -> impl Iterator<Item = (ClusterLimit, T)> {
    ClusterLimit::ALL.into_iter().zip(values).filter_map(|(limit, value)| Some((limit, value?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(limit: ClusterLimit, value: u64) -> LimitsChange {
        let mut change = LimitsChange::default();
        change.set(limit, value);
        change
    }

    #[test]
    fn value_outside_its_range_is_refused_by_name() {
        for limit in ClusterLimit::ALL {
            let (min, max) = limit.range().into_inner();
            for value in [min, max] {
                assert_eq!(change(limit, value).check(Level::LATEST), Ok(()));
            }
            for value in [min - 1, max + 1] {
                let error = change(limit, value).check(Level::LATEST).expect_err("it is out of range");
                assert!(error.to_string().contains(&format!("`{limit}` must be from {min} to {max}")));
            }
        }
        assert!(LimitsChange::default().check(Level::LATEST).is_err());
    }

    #[test]
    fn change_needs_a_finished_upgrade() {
        let error = change(ClusterLimit::Locks, 5).check(Level::FIRST).expect_err("the level is too low");

        assert_eq!(error.kind(), ErrorKind::Outdated);
        assert!(error.to_string().contains("`quorate upgrade`"), "{error}");
    }

    #[test]
    fn replica_has_no_limit_for_keys() {
        assert!(change(ClusterLimit::KeyBytes, 1 << 30).check_for_replica(Level::LATEST).is_err());
        assert_eq!(change(ClusterLimit::Waiters, 9).check_for_replica(Level::LATEST), Ok(()));
    }
}
