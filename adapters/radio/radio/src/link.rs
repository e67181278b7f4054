//! Messages over a radio that loses frames.

use crate::frame::{self, FrameError, FrameHeader, MessageKind, Receivers};
use core::ops::Range;
use quorate::codec::BufferFull;
use quorate::{Instant, NodeId, Rng};

#[cfg(feature = "auth")]
mod auth;
mod bridge;
mod channel_access;
mod config;
mod counters;
mod peers;
mod reassembly;
mod send_queue;
mod transmit;

#[cfg(feature = "auth")]
pub use auth::Key;
pub use bridge::Bridge;
pub use config::{Backoff, ConfigError, DutyCycle, LinkConfig};
pub use counters::{Counters, DroppedFrames};
pub use send_queue::MessageBuffer;
pub use transmit::Transmission;

use channel_access::ChannelAccess;
pub(crate) use channel_access::after;
pub(crate) use config::to_micros;
pub(crate) use counters::DropReason;
use counters::increment;
use peers::PeerTable;
use reassembly::Reassembler;
use send_queue::{EnqueueError, HEADER_BYTES, QueuedMessage, SendQueue};
use transmit::FragmentProgress;

/// Whether the receiver tracks the frame counters of a sender, and so can detect a replayed frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sender {
    /// The sender is known, and the frame is new.
    Peer,
    /// No state is kept about the sender, so the frame may be a replay. A guest never evicts a peer.
    Guest,
}

type Encoder<'e> = &'e dyn Fn(&mut MessageBuffer<'_>) -> Result<(), BufferFull>;

/// A complete message that was received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Received<'a> {
    /// The ID in the frame's header. Without a key, anybody in range can forge it.
    pub from: NodeId,
    /// The kind that the sender has given the message.
    pub kind: MessageKind,
    /// The bytes, decrypted and reassembled.
    pub message: &'a [u8],
}

/// Turns messages into frames and back. It has no I/O: the caller passes frames to and from a radio.
///
/// The link tracks up to `PEERS` senders and queues up to `QUEUE` bytes of outgoing messages. It sends frames
/// of up to `FRAME` bytes, and reassembles two messages of up to `MESSAGE` bytes at a time.
///
/// # Guarantees
///
/// A message may be lost. If it arrives, it is complete, unchanged, from the sender that it names, addressed
/// to this node, and no duplicate. Messages can be reordered. There are two exceptions:
///
/// - Damage can match the checksum: in one damaged frame of 2^32, and practically never with a key.
/// - A duplicate is accepted if the link has forgotten its sender, after a restart or after a long silence. A
///   [`Member`](crate::Member) does not have this exception, because it challenges its peers.
///
/// # Queueing
///
/// The link sends one frame at a time, after a random backoff. Messages that fit into one frame are sent
/// first, but every fifth frame is a fragment of a longer message.
///
/// A queued message is never replaced while the queue has space, because the link cannot know whether a newer
/// message makes it obsolete. If the queue is full, the link drops the oldest message between peers,
/// preferably one to the same node. Machines retransmit the messages that still matter. Requests and replies
/// of clients are never evicted, so the link refuses new ones while they take half of the queue. A message
/// that is queued already, byte for byte, is not queued again.
///
/// Equal messages for several nodes with IDs from 1 to 64 share a frame. Each of these nodes gets a slot for
/// its reply. The order of the slots changes from frame to frame.
///
/// ```
/// use quorate::codec::Sink;
/// use quorate::{ClusterId, Instant, NodeId};
/// use quorate_radio::{MessageKind, Link, LinkConfig, Phy};
///
/// /// Four peers, a queue of half a kilobyte, messages of up to 256 bytes.
/// type SmallLink = Link<4, 512, 256>;
///
/// let config = |id| LinkConfig::new(ClusterId::new(7), NodeId::new(id), 1, Phy::IEEE_802_15_4).insecure();
/// let mut one = SmallLink::new(config(1), 11)?;
/// let mut two = SmallLink::new(config(2), 22)?;
///
/// one.enqueue(Instant::default(), NodeId::new(2), MessageKind::Peer, |buffer| buffer.put(b"hello"));
/// let now = one.deadline().expect("a message is queued");
/// let transmission = one.transmit(now, 127).expect("it is due");
/// let mut frame = transmission.frame().to_vec();
/// transmission.sent(now);
///
/// let received = two.receive(now, &mut frame).expect("it is complete, and for this node");
/// assert_eq!((received.from, received.message), (NodeId::new(1), &b"hello"[..]));
/// # Ok::<(), quorate_radio::ConfigError>(())
/// ```
pub struct Link<const PEERS: usize, const QUEUE: usize, const MESSAGE: usize, const FRAME: usize = 127> {
    config: LinkConfig,
    channel: ChannelAccess,
    /// The counter of the next frame. Each counter is used once per incarnation, even if the frame could not
    /// be sent.
    next_counter: u64,
    queue: SendQueue<QUEUE>,
    fragment_progress: FragmentProgress,
    /// The number of replies to clients that were sent ahead of the oldest queued message.
    overtaking_replies: u8,
    peers: PeerTable<PEERS>,
    reassembler: Reassembler<MESSAGE>,
    counters: Counters,
}

impl<const PEERS: usize, const QUEUE: usize, const MESSAGE: usize, const FRAME: usize>
    Link<PEERS, QUEUE, MESSAGE, FRAME>
{
    /// A link that has received nothing yet.
    ///
    /// # Errors
    /// The configuration is contradictory, or has no key and is not [insecure](LinkConfig::insecure).
    pub fn new(config: LinkConfig, seed: u64) -> Result<Self, ConfigError> {
        let incarnation = config.incarnation;
        let mut link = Self::unchecked(config);
        link.begin(incarnation, seed)?;
        Ok(link)
    }

    /// Creates a link without validating the configuration. This cannot fail, so the link can be constructed
    /// in place. Call [`begin`](Self::begin) before using the link.
    #[inline(never)]
    pub(crate) fn unchecked(config: LinkConfig) -> Self {
        const {
            assert!(MESSAGE <= u16::MAX as usize, "messages of 64 kB are not for radios");
            assert!(
                MESSAGE + HEADER_BYTES <= QUEUE,
                "the longest message has to fit into the queue, with its head"
            );
        }
        Self {
            channel: ChannelAccess::new(&config, 0),
            next_counter: config.first_counter,
            queue: SendQueue::new(),
            fragment_progress: FragmentProgress::default(),
            overtaking_replies: 0,
            peers: PeerTable::new(config.peer_timeout_micros),
            reassembler: Reassembler::new(config.reassembly_micros),
            counters: Counters::default(),
            config,
        }
    }

    /// Sets the incarnation and the seed, and validates the configuration.
    pub(crate) fn begin(&mut self, incarnation: u32, seed: u64) -> Result<(), ConfigError> {
        self.config.incarnation = incarnation;
        self.channel.rng = Rng::new(seed);

        let airtime = self.config.phy.airtime_micros(FRAME);
        if !self.channel.fits_budget(airtime) {
            self.channel.enlarge_burst();
        }
        if self.config.duty_cycle.permille == 0 || !self.channel.fits_budget(airtime) {
            return Err(ConfigError("the duty cycle lets no frame through: raise the data rate"));
        }
        self.config.validate::<FRAME>()
    }

    /// Queues a message that `put` encodes. `put` is called again if the link has to drop another message
    /// first.
    ///
    /// Returns whether the message was queued. Dropped messages are counted.
    pub fn enqueue(
        &mut self,
        now: Instant,
        to: NodeId,
        kind: MessageKind,
        put: impl Fn(&mut MessageBuffer<'_>) -> Result<(), BufferFull>,
    ) -> bool {
        self.enqueue_for(now.as_micros(), Receivers::One(to), kind, &put)
    }

    /// [`enqueue`](Self::enqueue) for all nodes of the cluster.
    pub fn broadcast(
        &mut self,
        now: Instant,
        kind: MessageKind,
        put: impl Fn(&mut MessageBuffer<'_>) -> Result<(), BufferFull>,
    ) -> bool {
        self.enqueue_for(now.as_micros(), Receivers::ALL, kind, &put)
    }

    /// Queues a message, and schedules the next transmission. Returns false, and counts the rejection, if the
    /// message is for this node or cannot be queued.
    fn enqueue_for(&mut self, now: u64, to: Receivers, kind: MessageKind, put: Encoder<'_>) -> bool {
        self.drop_expired(now);

        let was_empty = self.queue.is_empty();
        let is_for_self = to == Receivers::One(self.config.id);
        let accepted = if is_for_self { false } else { self.try_enqueue(now, to, kind, put) };

        if !accepted {
            increment(&mut self.counters.rejected);
        } else if let MessageKind::Heartbeat | MessageKind::Beacon = kind {
            self.channel.on_heartbeat(now);
        } else if was_empty {
            self.channel.on_queued(now);
        }
        accepted
    }

    /// Appends a message to the queue, and evicts older messages until it fits. Returns false if the message
    /// is too long, or if no space can be freed.
    fn try_enqueue(&mut self, now: u64, to: Receivers, kind: MessageKind, put: Encoder<'_>) -> bool {
        // Messages of clients are never evicted, so without a limit they could keep Raft's messages out.
        if kind.is_of_client() && self.queue.client_bytes() >= QUEUE / 2 {
            return false;
        }

        // An inclusive range would take 56 bytes more of flash.
        for _ in 0..SendQueue::<QUEUE>::MAX_MESSAGES + 1 {
            let expires_at = after(now, self.config.lifetime_micros);
            match self.queue.push(to, kind, expires_at, MESSAGE, put) {
                Ok(added) => {
                    self.queue.merge(&added);
                    return true;
                }
                Err(EnqueueError::TooLong) => {
                    increment(&mut self.counters.too_long);
                    return false;
                }
                Err(EnqueueError::QueueFull) => {
                    let has_evicted = self.evict_oldest(to);
                    if !has_evicted {
                        return false;
                    }
                }
            }
        }
        false
    }

    /// Drops the oldest message to a peer, preferably one for `to`. A message that is partly sent is kept.
    /// Returns false if no message can be dropped.
    fn evict_oldest(&mut self, to: Receivers) -> bool {
        let is_evictable = |queued: &QueuedMessage| !queued.kind.is_of_client() && !queued.is_started;
        let mut victim_offset = None;
        for queued in self.queue.iter().filter(is_evictable) {
            if queued.to == to {
                victim_offset = Some(queued.offset);
                break;
            }
            victim_offset.get_or_insert(queued.offset);
        }

        let Some(victim) = victim_offset.and_then(|offset| self.queue.get(offset)) else { return false };
        self.queue.remove(&victim);
        increment(&mut self.counters.evicted);
        true
    }

    /// Handles a received frame. Returns the message that it holds or completes. Dropped frames are counted.
    ///
    /// The frame is decrypted in place.
    #[inline(never)]
    pub fn receive<'a>(&'a mut self, now: Instant, frame: &'a mut [u8]) -> Option<Received<'a>> {
        const { assert!(PEERS > 0, "a link without peers cannot detect duplicates") };
        let (header, payload) = self.open(frame)?;
        let FrameHeader { from, incarnation, counter, kind, .. } = header;

        let accepted = self.peers.accept(now.as_micros(), from, incarnation, counter);
        if let Err(why) = accepted {
            self.count_drop(why);
            return None;
        }

        let message = self.deliver(now, &header, payload, Sender::Peer)?;
        Some(Received { from, kind, message })
    }

    /// Defers sending while other nodes reply to a frame of this cluster, and returns the frame's header. The
    /// header is not verified, so the number and the length of deferrals are limited.
    pub(crate) fn overhear(&mut self, now: Instant, mut frame: &[u8]) -> Option<FrameHeader> {
        let header =
            FrameHeader::take(&mut frame).ok().filter(|header| header.cluster == self.config.cluster)?;
        self.channel.on_overheard(now.as_micros(), header.to.slots(), !self.queue.is_empty());
        Some(header)
    }

    /// Returns the header and the payload of a frame that is intact and for this node. The frame may be a
    /// duplicate.
    pub(crate) fn open<'f>(&mut self, frame: &'f mut [u8]) -> Option<(FrameHeader, &'f [u8])> {
        increment(&mut self.counters.frames_received);
        match self.verify(frame) {
            Ok(opened) => Some(opened),
            Err(why) => {
                self.count_drop(why);
                None
            }
        }
    }

    /// Returns the message that an [opened](Self::open) frame holds or completes.
    pub(crate) fn deliver<'a>(
        &'a mut self,
        now: Instant,
        header: &FrameHeader,
        payload: &'a [u8],
        sender: Sender,
    ) -> Option<&'a [u8]> {
        let now = now.as_micros();
        let Counters { incomplete, dropped, .. } = &mut self.counters;
        let message = match self.reassembler.accept(now, header, payload, sender, incomplete) {
            Ok(Some(message)) => message,
            Ok(None) => return None,
            Err(why) => {
                dropped.count(why);
                return None;
            }
        };

        increment(&mut self.counters.messages_received);
        // If a peer has addressed several nodes at once, this node replies in its own time slot.
        if let Some(rank) = header.to.rank(self.config.id)
            && sender == Sender::Peer
        {
            self.channel.on_shared_message(now, header.counter, rank, header.to.slots());
        }
        Some(message)
    }

    pub(crate) fn count_drop(&mut self, why: DropReason) {
        self.counters.dropped.count(why);
    }

    /// Checks the checksum or the tag of a frame, and its addresses. Returns the header and the payload.
    fn verify<'f>(&self, frame: &'f mut [u8]) -> Result<(FrameHeader, &'f [u8]), DropReason> {
        let claims_sealed = frame::claims_sealed(frame);
        // An authenticated frame has a tag instead of a checksum. `open_sealed` checks the tag below.
        let content =
            if claims_sealed { &*frame } else { frame::verify_checksum(frame).ok_or(DropReason::Damaged)? };

        let mut after_header = content;
        let header = FrameHeader::take(&mut after_header).map_err(|why| match why {
            FrameError::Damaged => DropReason::Damaged,
            FrameError::Version => DropReason::Version,
        })?;
        let payload_start = content.len().saturating_sub(after_header.len());
        let payload_end = content.len();
        self.check_recipient(&header)?;

        let payload = if claims_sealed {
            self.open_sealed(&header, payload_start, frame)?
        } else {
            payload_start..payload_end
        };
        Ok((header, frame.get(payload).unwrap_or_default()))
    }

    fn check_recipient(&self, header: &FrameHeader) -> Result<(), DropReason> {
        if header.cluster != self.config.cluster {
            return Err(DropReason::Foreign);
        }
        if header.from == self.config.id {
            return Err(DropReason::OwnId);
        }
        if !header.to.contains(self.config.id) {
            return Err(DropReason::Overheard);
        }
        if !header.sealed && self.config.is_sealed() {
            return Err(DropReason::Unauthenticated);
        }
        Ok(())
    }

    #[cfg(feature = "auth")]
    fn open_sealed(
        &self,
        header: &FrameHeader,
        start: usize,
        frame: &mut [u8],
    ) -> Result<Range<usize>, DropReason> {
        let mut why = DropReason::OtherKey;
        for key in [&self.config.key, &self.config.second_key] {
            let Some(key) = key else { continue };
            match key.open_frame(header, start, frame) {
                Ok(message) => return Ok(message),
                Err(DropReason::OtherKey) => {}
                // Both keys may have the same hint, so try the other one. A wrong tag leaves the frame
                // unchanged.
                Err(reason) => why = reason,
            }
        }
        Err(why)
    }

    #[cfg(not(feature = "auth"))]
    fn open_sealed(&self, _: &FrameHeader, _: usize, _: &mut [u8]) -> Result<Range<usize>, DropReason> {
        Err(DropReason::OtherKey)
    }

    /// Returns true if the queue is over half full, and holds a message of the machine for `to` already.
    pub(crate) fn is_crowded_for(&self, to: NodeId) -> bool {
        self.queue.used_bytes() > QUEUE / 2
            && self.queue.iter().any(|queued| queued.kind == MessageKind::Peer && queued.to.contains(to))
    }

    pub(crate) fn delay_micros(&self, now: Instant) -> u64 {
        let latest_expiry = after(now.as_micros(), self.config.lifetime_micros);
        self.queue.get(0).map_or(0, |oldest| latest_expiry.saturating_sub(oldest.expires_at))
    }

    /// The bytes that requests and replies take in the queue.
    pub(crate) fn client_bytes(&self) -> usize {
        self.queue.client_bytes()
    }

    /// The time of the next [`transmit`](Self::transmit); `None` if nothing is queued.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        (!self.queue.is_empty()).then(|| Instant::from_micros(self.channel.next_attempt()))
    }

    /// Numbers of frames and messages sent, received and dropped.
    #[must_use]
    pub const fn counters(&self) -> &Counters {
        &self.counters
    }
}
