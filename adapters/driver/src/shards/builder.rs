//! The settings of a machine.

use std::path::Path;

use crate::driver::Runtime;
use crate::replica::{ReplicaBuilder, StateMachine};
use crate::storage::{Storage, StorageError};

type Configure<S, R> = Box<dyn Fn(ReplicaBuilder<S, R>) -> ReplicaBuilder<S, R> + Send + Sync>;
type OpenStorage = Box<dyn Fn(&Path) -> Result<Box<dyn Storage>, StorageError> + Send + Sync>;

/// The settings that a machine has besides those of all nodes.
pub struct ShardsSettings<S: StateMachine, R: Runtime> {
    pub(super) count: usize,
    pub(super) memory_bytes: usize,
    pub(super) version: u8,
    pub(super) rejoins: bool,
    #[cfg(feature = "http")]
    pub(super) http: Option<String>,
    pub(super) configure: Vec<Configure<S, R>>,
    pub(super) open_storage: Option<OpenStorage>,
}
