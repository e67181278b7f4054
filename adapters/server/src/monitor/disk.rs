//! Tells the cluster about the space on the disk, and the space that the state needs.

use quorate::Application;
use quorate::cluster::{DiskSpace, Fact};
use quorate_front::Machine;
use quorate_kv::keyspace::{OperationReply, Query, Stats};
use quorate_tokio::{Handle, StopReason};
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

/// Pause between two measurements while the disk could fill up soon.
const INTERVAL: Duration = Duration::from_millis(200);
/// Pause between two measurements while [`AMPLE_BYTES`] more are free than needed. No disk fills up faster.
const AMPLE_INTERVAL: Duration = Duration::from_secs(2);
const AMPLE_BYTES: u64 = 4 << 30;

/// Measures the disk of the data directory. Ends with the node.
pub(crate) async fn report_disk(
    node: Handle<Machine>,
    data: PathBuf,
    latest: watch::Sender<Option<DiskSpace>>,
) {
    let mut rejected_writes = 0;
    loop {
        let sizes = match node.inspect(keyspace_sizes).await {
            Ok(sizes) => sizes,
            Err(StopReason::NotMember) => Vec::new(),
            Err(_) => return,
        };
        let (data, mut pause) = (data.clone(), INTERVAL);
        // A disk may hang.
        if let Ok(Ok(disk)) = spawn_blocking(move || quorate_disk::DiskSpace::of(&data)).await {
            let rejected_before = std::mem::replace(&mut rejected_writes, node.counters().storage_full);
            let space = DiskSpace {
                total_bytes: disk.total_bytes,
                free_bytes: disk.free_bytes,
                snapshot_bytes: disk.snapshot_bytes,
                old_log_bytes: disk.old_log_bytes,
                state_bytes: sizes.iter().sum(),
                largest_state_bytes: sizes.into_iter().max().unwrap_or(0),
                has_rejected_write: rejected_writes > rejected_before,
            };
            latest.send_replace(Some(space));
            node.report(Fact::DiskSpace(space)).await;
            if space.free_bytes.saturating_sub(space.needed_bytes()) > AMPLE_BYTES {
                pause = AMPLE_INTERVAL;
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// Size of the keyspace of each group, as this node has applied it.
fn keyspace_sizes(machine: &Machine) -> Vec<u64> {
    let sizes = machine.groups().iter().map(|(_, group)| {
        match group.application().application().keyspace.query(group.time(), &Query::Stats) {
            OperationReply::Stats(Stats { bytes, .. }) => bytes,
            _ => 0,
        }
    });
    sizes.collect()
}
