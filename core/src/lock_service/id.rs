//! Session IDs, fencing tokens and lease durations.

use crate::CommandIndex;
use core::fmt;
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// ID of a session: the index of the log entry that opened it, so it is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SessionId(CommandIndex);

impl SessionId {
    /// The ID that no session has.
    pub const NONE: Self = Self::new(0);

    /// Creates an ID from a number that a client sent.
    pub const fn new(number: u64) -> Self {
        Self(CommandIndex::new(number))
    }

    /// The number, for encoding and display.
    pub const fn get(self) -> u64 {
        self.0.get()
    }

    pub(super) const fn opened_by(entry: CommandIndex) -> Self {
        Self(entry)
    }

    /// The entry that opened the session.
    pub(super) const fn entry(self) -> CommandIndex {
        self.0
    }
}

/// Fencing token: the index of the log entry that granted the lock.
///
/// A protected resource remembers the highest token that it has seen, and rejects lower ones:
///
/// ```
/// use quorate::lock_service::Token;
///
/// let paused = Token::new(33);
/// let successor = Token::new(34);
/// let mut highest = None;
/// let mut admit = |token| {
///     let is_fresh = highest <= Some(token);
///     highest = highest.max(Some(token));
///     is_fresh
/// };
/// assert!(admit(successor));
/// assert!(!admit(paused));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Token(CommandIndex);

impl Token {
    /// Creates a token from a number that a client sent.
    pub const fn new(number: u64) -> Self {
        Self(CommandIndex::new(number))
    }

    /// The number, which a client sends along with each request to the protected resource.
    pub const fn get(self) -> u64 {
        self.0.get()
    }

    pub(super) const fn granted_by(entry: CommandIndex) -> Self {
        Self(entry)
    }

    /// The entry that granted the lock.
    pub(super) const fn entry(self) -> CommandIndex {
        self.0
    }
}

/// Lease duration: from a millisecond to a day, in whole microseconds.
///
/// ```
/// use core::time::Duration;
/// use quorate::lock_service::Ttl;
///
/// let ttl = Ttl::new(Duration::from_secs(15)).expect("within the limits");
/// assert_eq!(ttl.duration(), Duration::from_secs(15));
/// assert_eq!(Ttl::new(Duration::ZERO), None);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "u64", try_from = "u64")]
pub struct Ttl(u64);

impl Ttl {
    /// Shortest lease.
    pub const MIN: Self = Self(1_000);
    /// Longest lease.
    pub const MAX: Self = Self(24 * 60 * 60 * 1_000_000);

    /// Creates a lease duration, unless it is too short or too long.
    pub const fn new(span: Duration) -> Option<Self> {
        Self::from_micros(crate::time::duration_to_micros(span))
    }

    /// The lease as a `Duration`.
    pub const fn duration(self) -> Duration {
        Duration::from_micros(self.0)
    }

    const fn from_micros(micros: u64) -> Option<Self> {
        if Self::MIN.0 <= micros && micros <= Self::MAX.0 { Some(Self(micros)) } else { None }
    }
}

impl From<Ttl> for u64 {
    fn from(ttl: Ttl) -> Self {
        ttl.0
    }
}

impl TryFrom<u64> for Ttl {
    type Error = TtlOutOfRange;

    fn try_from(micros: u64) -> Result<Self, TtlOutOfRange> {
        Self::from_micros(micros).ok_or(TtlOutOfRange)
    }
}

/// Error for an encoded lease duration that is too short or too long.
#[derive(Clone, Copy, Debug)]
pub struct TtlOutOfRange;

impl fmt::Display for TtlOutOfRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a lease must last between a millisecond and a day")
    }
}
