//! Outgoing messages of the peers.

use std::collections::BTreeMap;

use quorate::NodeId;
use quorate::codec::{self, BufferFull, FrameHeader};
use tracing::error;

use crate::frames::LENGTH_BYTES;
use crate::identity::Identity;
use crate::lane::{Lane, PerLane};
use crate::limits::Limits;
use crate::metrics::Metrics;
use crate::request::Driven;
use crate::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use crate::sync::{Arc, Mutex, lock};

/// Capacity that an emptied buffer keeps.
const MAX_RETAINED_BYTES: usize = 1 << 20;

/// The links to the peers of a node. Peers join and leave while the node runs.
#[derive(Debug)]
pub struct LinkTable<D> {
    links: Mutex<LinksByPeer<D>>,
    /// The number of changes, so that a machine notices one without the lock.
    changes: AtomicUsize,
}

/// The link to each peer.
pub type LinksByPeer<D> = Arc<BTreeMap<NodeId, Arc<Link<D>>>>;

impl<D> LinkTable<D> {
    /// A table of these links.
    #[must_use]
    pub fn new(links: BTreeMap<NodeId, Arc<Link<D>>>) -> Self {
        Self { links: Mutex::new(Arc::new(links)), changes: AtomicUsize::new(0) }
    }

    /// The current links.
    pub fn get(&self) -> LinksByPeer<D> {
        Arc::clone(&lock(&self.links))
    }

    /// Replaces all links.
    pub fn set(&self, links: BTreeMap<NodeId, Arc<Link<D>>>) {
        *lock(&self.links) = Arc::new(links);
        self.changes.fetch_add(1, Ordering::Release);
    }
}

/// The peers of a node, as its machine sees them.
#[derive(Debug)]
pub struct Peers<D> {
    /// Sender of all messages.
    pub(crate) identity: Identity,
    pub(crate) links: LinksByPeer<D>,
    table: Arc<LinkTable<D>>,
    seen_changes: usize,
    /// Limits of the node.
    pub(crate) limits: Limits,
    /// Counters of the node.
    pub(crate) metrics: Arc<Metrics>,
}

impl<D: Flush> Peers<D> {
    /// The peers with a link in `table`.
    #[must_use]
    pub fn new(identity: Identity, table: Arc<LinkTable<D>>, limits: Limits, metrics: Arc<Metrics>) -> Self {
        Self { identity, links: table.get(), table, seen_changes: 0, limits, metrics }
    }

    /// Notices peers that have joined or left.
    pub(crate) fn refresh(&mut self) {
        let changes = self.table.changes.load(Ordering::Acquire);
        if changes != self.seen_changes {
            self.seen_changes = changes;
            self.links = self.table.get();
        }
    }

    /// Buffers a message. Drops and counts it if the node has no link to the peer.
    pub(crate) fn send<M: Driven>(&self, to: NodeId, message: &M::Message<'_>) {
        let Some(link) = self.links.get(&to) else {
            return self.metrics.dropped_unreachable.add(1);
        };
        let header = FrameHeader { cluster: self.identity.cluster, from: self.identity.id, to };
        let lane = if M::is_urgent(message) { Lane::Urgent } else { Lane::Data };
        link.enqueue(lane, header, &self.limits, &self.metrics, |buffer| M::encode_message(message, buffer));
    }

    /// Returns `true` if this node is connected to a peer.
    pub(crate) fn is_any_connected(&self) -> bool {
        self.links.values().any(|link| link.is_connected())
    }

    /// Sends the buffered frames of all links.
    pub(crate) fn flush(&self) {
        self.links.values().for_each(|link| link.flush());
    }
}

/// Sends the buffered frames of a link: wakes the tasks that write to its connections, or passes them on
/// directly.
pub trait Flush: Sized + Send + Sync + 'static {
    /// Sends the frames in `link`, which may be empty.
    fn flush(&self, link: &Link<Self>);
}

/// Outgoing buffers of one peer. The machine adds frames, the connection of a lane takes all of its frames at once.
#[derive(Debug, Default)]
pub struct Link<D> {
    outgoing: Mutex<Outgoing>,
    cut: AtomicBool,
    flusher: D,
}

#[derive(Debug, Default)]
struct Outgoing {
    buffers: PerLane<Buffer>,
    connected: bool,
    /// Messages that were too long, or could not be encoded.
    oversize_count: u64,
}

#[derive(Debug, Default)]
struct Buffer {
    bytes: Vec<u8>,
    frames: usize,
}

impl<D: Flush> Link<D> {
    /// Link to a peer that is not connected yet.
    #[must_use]
    pub fn new(flusher: D) -> Self {
        Self { outgoing: Mutex::default(), cut: AtomicBool::new(false), flusher }
    }

    /// The flusher that this link was created with.
    pub const fn flusher(&self) -> &D {
        &self.flusher
    }

    /// Encodes a message into the buffer of its lane.
    ///
    /// Drops and counts the message if the peer is not connected or cut off, if the buffer is full, or if the
    /// message is too long. Machines tolerate lost messages and repeat those that still matter. A message that is
    /// too long fails each time, so it is also logged: the first one, and then ever fewer.
    pub fn enqueue(
        &self,
        lane: Lane,
        header: FrameHeader,
        limits: &Limits,
        metrics: &Metrics,
        body: impl FnOnce(&mut Vec<u8>) -> Result<(), BufferFull>,
    ) {
        let mut outgoing = lock(&self.outgoing);
        if !outgoing.connected || self.is_cut() {
            return metrics.dropped_unreachable.add(1);
        }
        let Buffer { bytes, frames } = &mut outgoing.buffers[lane];
        if bytes.len() >= limits.outgoing_bytes {
            return metrics.dropped_full.add(1);
        }
        let start = bytes.len();
        let frame = start + LENGTH_BYTES;
        bytes.extend_from_slice(&[0; LENGTH_BYTES]);
        let sealed = codec::encode_frame(bytes, header, body);
        let len = bytes.len() - frame;
        match u32::try_from(len) {
            Ok(number) if sealed.is_ok() && len <= limits.frame_bytes => {
                bytes[start..frame].copy_from_slice(&number.to_le_bytes());
                *frames += 1;
            }
            Ok(_) | Err(_) => {
                bytes.truncate(start);
                metrics.dropped_oversize.add(1);
                outgoing.oversize_count += 1;
                if outgoing.oversize_count.is_power_of_two() {
                    let (peer, count, limit) = (header.to, outgoing.oversize_count, limits.frame_bytes);
                    match sealed {
                        Ok(()) => error!(
                            code = "Q306", %peer, count,
                            "dropped a message of {len} bytes, since a frame has at most {limit}: raise \
                             `Limits::frame_bytes` on all nodes, or lower `append_bytes` and `Space::CHUNK`"
                        ),
                        Err(BufferFull) => {
                            error!(code = "Q306", %peer, count, "dropped a message, since its `Serialize` failed");
                        }
                    }
                }
            }
        }
    }

    /// Returns `true` if no frame of this lane is buffered.
    #[must_use]
    pub fn is_empty(&self, lane: Lane) -> bool {
        lock(&self.outgoing).buffers[lane].bytes.is_empty()
    }

    /// Sends the buffered frames.
    pub fn flush(&self) {
        self.flusher.flush(self);
    }

    /// Replaces the content of `buffer` with all buffered frames of a lane. Returns `false` if there are none.
    pub fn take_frames(&self, lane: Lane, buffer: &mut Vec<u8>, metrics: &Metrics) -> bool {
        buffer.clear();
        buffer.shrink_to(MAX_RETAINED_BYTES);
        let mut outgoing = lock(&self.outgoing);
        let Buffer { bytes, frames } = &mut outgoing.buffers[lane];
        if bytes.is_empty() {
            return false;
        }
        std::mem::swap(bytes, buffer);
        metrics.frames_out.add(std::mem::take(frames));
        metrics.bytes_out.add(buffer.len());
        true
    }

    /// Begins or stops to buffer messages. Discards those that are buffered, because they are outdated.
    pub fn set_connected(&self, connected: bool) {
        let mut outgoing = lock(&self.outgoing);
        outgoing.connected = connected;
        outgoing.buffers = PerLane::default();
    }

    /// Returns true while both lanes have a connection to the peer.
    pub fn is_connected(&self) -> bool {
        lock(&self.outgoing).connected
    }

    /// Begins or stops to drop all messages to and from the peer, like a network partition.
    pub fn set_cut(&self, cut: bool) {
        self.cut.store(cut, Ordering::Relaxed);
    }

    /// Returns `true` while the peer is cut off.
    #[must_use]
    pub fn is_cut(&self) -> bool {
        self.cut.load(Ordering::Relaxed)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use quorate::{ClusterId, NodeId};

    const HEADER: FrameHeader =
        FrameHeader { cluster: ClusterId::new(7), from: NodeId::new(1), to: NodeId::new(2) };

    impl Flush for () {
        fn flush(&self, _: &Link<Self>) {}
    }

    fn enqueue(link: &Link<()>, limits: &Limits, metrics: &Metrics, body: usize) {
        link.enqueue(Lane::Data, HEADER, limits, metrics, |buffer| {
            buffer.resize(buffer.len() + body, 0);
            Ok(())
        });
    }

    #[test]
    fn full_buffer_drops_and_counts_messages() {
        let (link, metrics) = (Link::new(()), Metrics::default());
        let limits = Limits { outgoing_bytes: 300, ..Limits::default() };
        link.set_connected(true);
        for _ in 0..100 {
            enqueue(&link, &limits, &metrics, 100);
        }
        assert_eq!(metrics.read().dropped_full, 97);
        assert!(lock(&link.outgoing).buffers.data.bytes.len() < 300 + 200);
    }

    #[test]
    fn urgent_message_neither_waits_for_data_nor_is_dropped_for_it() {
        let (link, metrics) = (Link::new(()), Metrics::default());
        let limits = Limits { outgoing_bytes: 300, ..Limits::default() };
        link.set_connected(true);
        enqueue(&link, &limits, &metrics, 1000);
        link.enqueue(Lane::Urgent, HEADER, &limits, &metrics, |_| Ok(()));
        assert!(link.take_frames(Lane::Urgent, &mut Vec::new(), &metrics));
        assert_eq!((metrics.read().frames_out, link.is_empty(Lane::Data)), (1, false));
    }

    #[test]
    fn oversized_message_leaves_the_buffer_unchanged() {
        let (link, metrics) = (Link::new(()), Metrics::default());
        let limits = Limits { frame_bytes: 200, ..Limits::default() };
        link.set_connected(true);
        enqueue(&link, &limits, &metrics, 10);
        let before = lock(&link.outgoing).buffers.data.bytes.clone();
        enqueue(&link, &limits, &metrics, 300);
        assert_eq!(
            (lock(&link.outgoing).buffers.data.bytes.clone(), metrics.read().dropped_oversize),
            (before, 1)
        );
    }

    #[test]
    fn messages_to_a_disconnected_peer_are_dropped() {
        let (link, metrics) = (Link::new(()), Metrics::default());
        enqueue(&link, &Limits::default(), &metrics, 10);
        assert_eq!(
            (lock(&link.outgoing).buffers.data.bytes.len(), metrics.read().dropped_unreachable),
            (0, 1)
        );
    }

    #[test]
    fn reconnect_discards_buffered_messages() {
        let (link, metrics) = (Link::new(()), Metrics::default());
        link.set_connected(true);
        enqueue(&link, &Limits::default(), &metrics, 10);
        assert!(!lock(&link.outgoing).buffers.data.bytes.is_empty());
        link.set_connected(false);
        link.set_connected(true);
        assert!(lock(&link.outgoing).buffers.data.bytes.is_empty());
    }
}
