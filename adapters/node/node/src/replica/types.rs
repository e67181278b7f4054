//! The values that the parts of a replica exchange, store and publish.

pub(super) mod call;
pub(super) mod callers;
pub(super) mod cluster;
pub(super) mod log;
pub(crate) mod nesting;
pub(super) mod parcel;
pub(super) mod report;
pub(crate) mod schema;
pub(crate) mod stamped;
pub(super) mod status;
pub(super) mod table_schema;
pub(super) mod updates;

use quorate::Instant;

/// The latest possible time. Passing it as the current time expires all waits.
pub(super) const END_OF_TIME: Instant = Instant::from_micros(u64::MAX);
/// The timeout is divided into this many periods. A node has at most as many commands in progress as its
/// application applies in one period.
pub(super) const PERIODS_PER_TIMEOUT: u32 = 5;
