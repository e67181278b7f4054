//! Functions that the driver and the simulator share with this crate. They may change in any release.

use std::error::Error as StdError;
use std::sync::Arc;

use quorate::codec::Schema;

use crate::{EncodingCheck, StateError, StateMachine, StateWriter};

/// A state as it was at an earlier moment, for all that need it.
#[derive(Default)]
#[allow(missing_debug_implementations, reason = "it consists of functions")]
pub struct StateCopy {
    /// Writes the state for a snapshot or a backup.
    pub writer: Option<StateWriter>,
    /// Checks that the state could be restored.
    pub check: Option<EncodingCheck>,
    /// The size of the encoding, if that is known already.
    pub size_bytes: Option<u64>,
}

impl StateCopy {
    /// Asks a state for its writer, or else for its check. Both would double its pause.
    pub fn separately(
        state: &mut impl StateMachine,
        version: u8,
        needs_writer: bool,
    ) -> Result<Self, StateError> {
        let writer = needs_writer.then(|| state.snapshot(version)).transpose()?;
        let check = if needs_writer { None } else { state.encoding_check(version) };
        Ok(Self { writer, check, size_bytes: None })
    }
}

/// The types with which the tables of a state were written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredTables {
    /// The active version of the state.
    pub version: u8,
    /// The schemas of each table, with the version that was active at its last write.
    pub schemas: Arc<Vec<(u8, Schema)>>,
}

/// The name of a type without its module and its parameters.
pub fn short_name<T: ?Sized>() -> &'static str {
    shorten(std::any::type_name::<T>())
}

fn shorten(name: &str) -> &str {
    let path = name.split('<').next().unwrap_or_default();
    path.rsplit("::").next().unwrap_or(path)
}

/// Finds an `E` in an error or among its sources.
pub fn find_cause<'e, E: StdError + 'static>(error: &'e (dyn StdError + 'static)) -> Option<&'e E> {
    const MAX_SOURCES: usize = 16;

    let causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.take(MAX_SOURCES).find_map(|cause| cause.downcast_ref())
}
