//! Outgoing messages of the peers.

use std::collections::{BTreeMap, BTreeSet};

use quorate::NodeId;
use quorate::cluster::{Status, address_id};
use quorate::codec::{self, BufferFull, FrameHeader};
use tracing::error;

use crate::frames::LENGTH_BYTES;
use crate::limits::Limits;
use crate::monitoring::metrics::Metrics;
use crate::network::lane::{Lane, PerLane};
use crate::network::local_node::LocalNode;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{Arc, Mutex, lock};

/// Capacity that an emptied buffer keeps.
const MAX_RETAINED_BYTES: usize = 1 << 20;

/// Connects to the peers that a machine wants. Neither method blocks.
pub trait Dial: Send + 'static {
    /// Sends the frames of its links.
    type Flush: Flush;

    /// Begins to connect to a peer, and to reconnect. Returns the link for the messages to it.
    fn dial(&mut self, peer: NodeId, address: &str) -> Arc<Link<Self::Flush>>;

    /// Closes the connections to a peer and from it.
    fn hang_up(&mut self, peer: NodeId);
}

/// The links of a node by address ID, for other threads than that of its machine.
#[derive(Debug)]
pub struct LinkTable<F>(Mutex<Links<F>>);

#[derive(Debug)]
struct Links<F> {
    by_address: BTreeMap<NodeId, Arc<Link<F>>>,
    /// Address IDs that are cut off, whether or not they have a link at the moment.
    cuts: BTreeSet<NodeId>,
}

impl<F> Default for LinkTable<F> {
    fn default() -> Self {
        Self(Mutex::new(Links { by_address: BTreeMap::new(), cuts: BTreeSet::new() }))
    }
}

impl<F: Flush> LinkTable<F> {
    /// The link for an address ID, if the machine dials it.
    pub fn get(&self, address_id: NodeId) -> Option<Arc<Link<F>>> {
        lock(&self.0).by_address.get(&address_id).cloned()
    }

    /// Returns true while this node has its connections to a node of the cluster.
    pub fn is_connected(&self, status: &Status, peer: NodeId) -> bool {
        self.get(address_id_of(status, peer)).is_some_and(|link| link.is_connected())
    }

    /// Begins or stops to drop all messages to and from a node of the cluster, like a network partition.
    pub fn set_cut(&self, status: &Status, peer: NodeId, cut: bool) {
        let address_id = address_id_of(status, peer);
        let Links { by_address, cuts } = &mut *lock(&self.0);
        _ = if cut { cuts.insert(address_id) } else { cuts.remove(&address_id) };
        by_address.get(&address_id).into_iter().for_each(|link| link.cut.store(cut, Ordering::Relaxed));
    }

    fn set(&self, links: &BTreeMap<NodeId, Arc<Link<F>>>) {
        let Links { by_address, cuts } = &mut *lock(&self.0);
        links
            .iter()
            .for_each(|(address_id, link)| link.cut.store(cuts.contains(address_id), Ordering::Relaxed));
        by_address.clone_from(links);
    }
}

/// The address ID to the node with an ID. A node with fixed members lists none, and its address IDs are the IDs.
fn address_id_of(status: &Status, peer: NodeId) -> NodeId {
    let listed = status.nodes.iter().find(|node| node.row.id == peer);
    listed.map_or(peer, |node| address_id(&node.row.node.address))
}

/// The peers of a node, as its machine sees them.
pub(crate) struct Peers<D: Dial> {
    dialer: D,
    links: BTreeMap<NodeId, Arc<Link<D::Flush>>>,
    table: Arc<LinkTable<D::Flush>>,
}

impl<D: Dial> Peers<D> {
    pub(crate) const fn new(dialer: D, table: Arc<LinkTable<D::Flush>>) -> Self {
        Self { dialer, links: BTreeMap::new(), table }
    }

    /// Connects to these addresses, and to no others.
    pub(crate) fn dial(&mut self, addresses: &BTreeMap<NodeId, String>) {
        let Self { dialer, links, table } = self;
        links
            .keys()
            .filter(|address_id| !addresses.contains_key(address_id))
            .for_each(|address_id| dialer.hang_up(*address_id));
        links.retain(|address_id, _| addresses.contains_key(address_id));
        for (&address_id, address) in addresses {
            links.entry(address_id).or_insert_with(|| dialer.dial(address_id, address));
        }
        table.set(links);
    }

    pub(crate) fn get(&self, address_id: NodeId) -> Option<&Link<D::Flush>> {
        self.links.get(&address_id).map(|link| &**link)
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

/// Outgoing buffers of one peer. The machine adds frames, the connection of a lane takes all of its frames at
/// once.
#[derive(Debug)]
pub struct Link<D> {
    header: FrameHeader,
    address: String,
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
    pub fn new(local: &LocalNode, peer: NodeId, address: &str, flusher: D) -> Self {
        let (header, address) = (local.frame_header(peer), address.to_owned());
        Self { header, address, outgoing: Mutex::default(), cut: AtomicBool::new(false), flusher }
    }

    /// The flusher that this link was created with.
    pub const fn flusher(&self) -> &D {
        &self.flusher
    }

    /// Encodes a message into the buffer of its lane.
    ///
    /// Drops and counts the message if the peer is not connected or cut off, if the buffer is full, or if the
    /// message is too long. Machines tolerate lost messages and repeat those that still matter. A message
    /// that is too long fails each time, so it is also logged: the first one, and then ever fewer.
    ///
    /// The latest greeting waits for the connection, so that two nodes meet as soon as they can.
    pub fn enqueue(
        &self,
        lane: Lane,
        is_greeting: bool,
        limits: &Limits,
        metrics: &Metrics,
        body: impl FnOnce(&mut Vec<u8>) -> Result<(), BufferFull>,
    ) {
        let mut outgoing = lock(&self.outgoing);
        if !outgoing.connected && !is_greeting || self.is_cut() {
            return metrics.dropped_unreachable.add(1);
        }
        if !outgoing.connected {
            outgoing.buffers = PerLane::default();
        }
        let Buffer { bytes, frames } = &mut outgoing.buffers[lane];
        if bytes.len() >= limits.outgoing_bytes {
            return metrics.dropped_full.add(1);
        }
        let start = bytes.len();
        let frame = start + LENGTH_BYTES;
        bytes.extend_from_slice(&[0; LENGTH_BYTES]);
        let sealed = codec::encode_frame(bytes, self.header, body);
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
                    let (peer, count, limit) = (&self.address, outgoing.oversize_count, limits.frame_bytes);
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

    /// Replaces the content of `buffer` with all buffered frames of a lane. Returns `false` if there are
    /// none.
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

    /// Begins or stops to buffer messages. The end of a connection discards those that are buffered.
    pub fn set_connected(&self, connected: bool) {
        let mut outgoing = lock(&self.outgoing);
        outgoing.connected = connected;
        if !connected {
            outgoing.buffers = PerLane::default();
        }
    }

    /// Returns true while both lanes have a connection to the peer.
    pub fn is_connected(&self) -> bool {
        lock(&self.outgoing).connected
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
    use quorate::cluster::{Config, Members, Start};

    fn link() -> Link<()> {
        let local = LocalNode::new(&Members::Managed(Config::new("a:1", Start::Wait)), Limits::default());
        Link::new(&local, address_id("b:1"), "b:1", ())
    }

    impl Flush for () {
        fn flush(&self, _: &Link<Self>) {}
    }

    fn enqueue(link: &Link<()>, limits: &Limits, metrics: &Metrics, body: usize) {
        link.enqueue(Lane::Data, false, limits, metrics, |buffer| {
            buffer.resize(buffer.len() + body, 0);
            Ok(())
        });
    }

    #[test]
    fn full_buffer_drops_and_counts_messages() {
        let (link, metrics) = (link(), Metrics::default());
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
        let (link, metrics) = (link(), Metrics::default());
        let limits = Limits { outgoing_bytes: 300, ..Limits::default() };
        link.set_connected(true);
        enqueue(&link, &limits, &metrics, 1000);
        link.enqueue(Lane::Urgent, false, &limits, &metrics, |_| Ok(()));
        assert!(link.take_frames(Lane::Urgent, &mut Vec::new(), &metrics));
        assert_eq!((metrics.read().frames_out, link.is_empty(Lane::Data)), (1, false));
    }

    #[test]
    fn oversized_message_leaves_the_buffer_unchanged() {
        let (link, metrics) = (link(), Metrics::default());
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
        let (link, metrics) = (link(), Metrics::default());
        enqueue(&link, &Limits::default(), &metrics, 10);
        assert_eq!(
            (lock(&link.outgoing).buffers.data.bytes.len(), metrics.read().dropped_unreachable),
            (0, 1)
        );
    }

    #[test]
    fn latest_greeting_waits_for_the_connection() {
        let (link, metrics, mut frames) = (link(), Metrics::default(), Vec::new());
        for greeting in ["earlier", "latest"] {
            link.enqueue(Lane::Urgent, true, &Limits::default(), &metrics, |frame| {
                codec::encode(greeting, frame)
            });
        }
        link.set_connected(true);
        assert!(link.take_frames(Lane::Urgent, &mut frames, &metrics));
        assert_eq!(
            (metrics.read().frames_out, String::from_utf8_lossy(&frames).contains("latest")),
            (1, true)
        );
    }

    #[test]
    fn reconnect_discards_buffered_messages() {
        let (link, metrics) = (link(), Metrics::default());
        link.set_connected(true);
        enqueue(&link, &Limits::default(), &metrics, 10);
        assert!(!lock(&link.outgoing).buffers.data.bytes.is_empty());
        link.set_connected(false);
        link.set_connected(true);
        assert!(lock(&link.outgoing).buffers.data.bytes.is_empty());
    }
}
