//! The values that the parts of a replica exchange, store and publish.

pub(super) mod call;
pub(super) mod log;
pub(crate) mod nesting;
pub(super) mod parcel;
pub(super) mod report;
pub(crate) mod schema;
pub(crate) mod stamped;
pub(super) mod status;
pub(super) mod table_schema;
pub(super) mod updates;
