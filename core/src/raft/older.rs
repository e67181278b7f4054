//! The older entries of a log, which are only on the disk. All of them are committed and durable.

use super::Content;
use crate::Position;
use serde::{Deserialize, Serialize};

/// Consecutive entries of one term on the disk. They follow those of the previous span.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The last of the entries.
    pub last: Position,
    /// Total size of all entries up to that one, counted from any earlier entry.
    pub end_bytes: u64,
    /// The contents of that entry if it changes the members, or else `Noop`. No other entry changes them.
    pub change: Content<()>,
}
