//! The keys that a script has read, and its writes to their copies.

use crate::command::procedure::Aborted;
use crate::command::refusal_error;
use crate::node::Unavailable;
use crate::resp::Value;
use quorate_kv::keyspace::limits::KEYS;
use quorate_kv::keyspace::{
    Blob, Database, Item, KeyspaceCopy, Operation, OperationError, OperationReply, OptimisticTransaction,
};
use std::time::Duration;

/// Maximum total size of the string values that a script reads.
const COPIES_BYTES: usize = 8 << 20;
/// Maximum number of different `KEYS` or `SCAN` patterns in one script or transaction.
const MAX_PATTERNS: usize = 64;

impl From<Unavailable> for Aborted {
    fn from(unavailable: Unavailable) -> Self {
        Self(unavailable.into())
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct RunTime {
    stopwatch: fn() -> Duration,
    started: Duration,
}

impl RunTime {
    pub(super) fn start(stopwatch: fn() -> Duration) -> Self {
        Self { stopwatch, started: stopwatch() }
    }

    pub(super) fn elapsed(&self) -> Duration {
        (self.stopwatch)().saturating_sub(self.started)
    }
}

/// An optimistic transaction on a copy of the keyspace, as one node had applied it. A stale copy is detected
/// when the transaction ends.
#[derive(Debug, Default)]
pub(super) struct ReadSet {
    pub(super) transaction: OptimisticTransaction,
    keyspace: KeyspaceCopy,
    count: usize,
    bytes: usize,
    /// The patterns for which all matching keys were loaded. The commit does not detect matching keys that
    /// were created after the copy.
    pub(super) patterns: Vec<(Database, Blob)>,
    /// The script has called `INFO`.
    pub(super) reads_info: bool,
}

impl ReadSet {
    pub(super) fn new(keyspace: KeyspaceCopy) -> Self {
        Self { keyspace, ..Self::default() }
    }

    /// Adds a key and its item to the read set, unless the key was read before. Fails if the script has read
    /// too many keys or bytes.
    pub(super) fn add(&mut self, key: Blob, item: Option<Item>) -> Result<(), Aborted> {
        if self.transaction.contains(&key) {
            return Ok(());
        }

        self.count += 1;
        // Only strings count, because the copy of a collection shares its memory with the keyspace.
        self.bytes += item.as_ref().and_then(|item| item.value.string()).map_or(0, |value| value.len());
        if self.count > KEYS {
            return Err(Aborted(refusal_error(OperationError::TooManyKeys)));
        }
        if self.bytes > COPIES_BYTES {
            return Err(Aborted(Value::error(format!(
                "ERR the keys of the script have more than {COPIES_BYTES} bytes"
            ))));
        }

        self.transaction.load(key, item);
        Ok(())
    }

    pub(super) fn load(&mut self, keys: Vec<Blob>) -> Result<(), Aborted> {
        for key in keys {
            let item = self.keyspace.item(&key);
            self.add(key, item)?;
        }
        Ok(())
    }

    pub(super) fn execute(&mut self, operation: Operation) -> Result<OperationReply, Aborted> {
        // The first attempt may fail with the keys that are not loaded yet. After they are loaded, the second
        // attempt succeeds.
        loop {
            match self.transaction.execute(operation.clone()) {
                Ok(reply) => return Ok(reply),
                Err(missing) => self.load(missing)?,
            }
        }
    }

    /// Loads the keys of a database that a pattern selects.
    pub(super) fn load_matching(
        &mut self,
        database: Database,
        pattern: &Blob,
        is_selected: impl Fn(&Blob) -> Result<bool, Aborted>,
    ) -> Result<(), Aborted> {
        if self.patterns.contains(&(database, pattern.clone())) {
            return Ok(());
        }
        // The number of patterns is limited, because each pattern is compared with all keys of its database.
        if self.patterns.len() == MAX_PATTERNS {
            return Err(Aborted(Value::error("ERR too many patterns in one script or transaction")));
        }
        self.patterns.push((database, pattern.clone()));

        let mut keys = Vec::new();
        for key in self.keyspace.keys(database) {
            // One key beyond the limit is enough to make `load` fail.
            if keys.len() <= KEYS
                && let Some(name) = database.name(key)
                && is_selected(&name)?
            {
                keys.push(key.clone());
            }
        }
        self.load(keys)
    }
}
