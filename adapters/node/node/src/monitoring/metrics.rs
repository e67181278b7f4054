//! Counters of a node.

use portable_atomic::{AtomicU64, Ordering};
use quorate::codec::Malformed;

use super::{Histogram, OperationTimer};
use crate::problem::Problems;

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Counters of a node since its start.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub struct Counters {
            $($(#[$doc])* pub $name: u64,)*
        }

        /// The live [`Counters`] of a running node.
        #[derive(Debug, Default)]
        pub struct Metrics {
            $($(#[$doc])* pub $name: Counter,)*
            /// Durations of the syncs of the log. A sync includes writing the records.
            pub sync_timer: OperationTimer,
            /// The time that it took to encode and write each snapshot of the application.
            pub snapshot_times: Histogram,
            /// The size of the last of those snapshots, or zero before the first.
            pub snapshot_bytes: AtomicU64,
            /// The present problems, and the number of those that were logged.
            pub problems: Problems,
        }

        impl Metrics {
            /// Returns the current values.
            #[must_use]
            pub fn read(&self) -> Counters {
                Counters { $($name: self.$name.read(),)* }
            }
        }
    };
}

counters! {
    /// Requests that reached the machine.
    requests,
    /// Requests that the machine refused.
    refused,
    /// Requests that were dropped before they reached the machine.
    abandoned,
    /// Requests that the machine completed.
    outcomes,
    /// Outcomes that were discarded, because the caller had stopped waiting.
    unclaimed,
    /// Frames passed to a connection.
    frames_out,
    /// Bytes passed to a connection.
    bytes_out,
    /// Frames that the machine handled.
    frames_in,
    /// Bytes received from peers.
    bytes_in,
    /// Messages dropped because the buffer of the peer was full.
    dropped_full,
    /// Messages dropped because the peer was unknown, not connected or cut off.
    dropped_unreachable,
    /// Messages dropped because they exceeded [`Limits::frame_bytes`](crate::Limits::frame_bytes).
    dropped_oversize,
    /// Frames with malformed content.
    malformed_content,
    /// Frames with a wrong checksum.
    malformed_checksum,
    /// Frames whose version, cluster, sender or receiver does not match the handshake.
    malformed_header,
    /// Connections closed because a peer announced an empty or too long frame.
    malformed_length,
    /// Completed handshakes, in both directions and both lanes.
    connections,
    /// Handshakes that failed because the peer speaks another protocol or version.
    refused_protocol,
    /// Handshakes that failed because the peer belongs to another cluster.
    refused_cluster,
    /// Handshakes that failed because an address led to the wrong node, or a node is not a configured peer.
    refused_node,
    /// Handshakes that a newer connection displaced, and clients that were refused because there were too
    /// many.
    refused_busy,
    /// Durable records.
    records,
    /// Bytes of durable records.
    record_bytes,
    /// Completed syncs of the log. Many records may share one.
    syncs,
    /// Attempts to write the records of a group that failed because storage was full. Grows as long as the
    /// group waits for space.
    storage_full,
    /// Completed reads and writes of snapshots.
    snapshot_tasks,
    /// Reads and writes of snapshots that were dropped, because too many were in progress or the snapshot was
    /// missing.
    snapshot_tasks_dropped,
}

impl Metrics {
    /// Counts a malformed frame by its kind.
    pub(crate) fn count_malformed(&self, malformed: Malformed) {
        match malformed {
            Malformed::Content | Malformed::Trailing => self.malformed_content.add(1),
            Malformed::Checksum => self.malformed_checksum.add(1),
            // `Malformed` is non-exhaustive. Its other variants concern the header.
            _ => self.malformed_header.add(1),
        }
    }
}

/// A counter. Its memory ordering is relaxed, so it synchronizes nothing.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds to the counter.
    pub fn add(&self, count: usize) {
        self.0.fetch_add(count as u64, Ordering::Relaxed);
    }

    /// Returns the current value.
    #[must_use]
    pub fn read(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
