//! Puts the undecided transactions and sagas of a backup in doubt, before they reach a new cluster.
//!
//! The command line restores a backup without the type of its state, so the name of the application selects
//! the type here. A recovery runs in the program, and uses `ReplicaKind::on_recovery`.

use std::any::Any;
use std::io::Read;
use std::path::Path;

use bytes::Bytes;
use quorate::CommandIndex;
use quorate::saga::SagaTable;
use quorate::space::Heap;
use quorate::two_phase::xa::Coordinator;

use super::offline::edit_backup;
use crate::backup::{BackupHeader, BlockReader, Target, explain};
use crate::error::Error;
use crate::replica::applier::any_state::AnyState;
use crate::replica::types::log::LAYOUT;

pub(crate) const SAGAS: &str = "Sagas";
pub(crate) const TRANSACTIONS: &str = "Transactions";
pub(crate) const MAX_STEPS: usize = 16;

/// The replicated state. It has capacity for 16,384 steps of running sagas. At level 0, the steps of ended
/// sagas that are kept count too.
pub type Table = SagaTable<Heap<1, 1>, Bytes, 16_384, MAX_STEPS>;

/// Prepares a state for the replay of a survivor's log. Only a saga table needs that.
pub(super) fn begin_recovery(state: &mut dyn AnyState) {
    if let Some(table) = (state as &mut dyn Any).downcast_mut::<Table>() {
        table.begin_recovery();
    }
}

/// Writes the first node of a new cluster from the `blocks` after the header of the backup `file`.
pub(crate) fn restore(
    file: &Path,
    header: &BackupHeader,
    blocks: &mut BlockReader<impl Read>,
    target: Target<'_>,
) -> Result<(), Error> {
    // A backup has only committed entries.
    let committed = CommandIndex::new(u64::MAX);
    let edited = match header.application.split_once(": ") {
        Some((SAGAS, _)) => edit_backup(blocks, |table: &mut Table| table.doubt_decisions_after(committed)),
        Some((TRANSACTIONS, _)) => {
            edit_backup(blocks, |coordinator: &mut Coordinator| coordinator.doubt_decisions_after(committed))
        }
        Some(_) | None => return LAYOUT.restore(file, header, blocks, target).map(drop),
    };

    let mut edited = edited.map_err(|error| explain(file, error))?;
    LAYOUT.restore(file, header, &mut edited, target).map(drop)
}
