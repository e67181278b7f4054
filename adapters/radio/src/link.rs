//! Messages over a radio that loses frames.

use crate::frame::{self, FrameError, FrameHeader, MessageKind, Receivers};
use core::ops::Range;
use quorate::codec::BufferFull;
use quorate::{Instant, NodeId, Rng};

#[cfg(feature = "auth")]
mod auth;
mod channel_access;
mod config;
mod counters;
mod peers;
mod reassembly;
mod send_queue;
mod transmit;

#[cfg(feature = "auth")]
pub use auth::Key;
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

/// Whether the receiver keeps enough of a sender to detect a replayed frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sender {
    /// The sender is known, and the frame is new.
    Peer,
    /// Nothing is kept of the sender, so the frame may be a recording. It takes no place that a peer needs.
    Guest,
}

type Encoder<'e> = &'e dyn Fn(&mut MessageBuffer<'_>) -> Result<(), BufferFull>;

/// A complete message that was received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Received<'a> {
    /// The ID in the frame's header. Without a key, anybody in range can forge it.
    pub from: NodeId,
    /// The kind with which the sender has queued it.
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
/// A message arrives complete, unchanged, from the sender it names, for this node and at most once; or it
/// does not arrive. Messages can overtake each other. There are two exceptions. Damage can match the checksum
/// (one damaged frame in 2^32; practically none with a key). A duplicate is accepted if the link has
/// forgotten its sender, after a restart or after a long silence. A [`Member`](crate::Member) has no such
/// exception, since it challenges its peers.
///
/// # Queueing
///
/// The link sends one frame at a time, after a random wait. Messages that fit a frame go first, but every
/// fifth frame is a fragment of a longer message. A queued message is never replaced while there is room,
/// since the link cannot know whether a newer one makes it obsolete. If the queue is full, the link drops the
/// oldest message between peers, preferably one to the same node: machines resend what still matters.
/// Requests and replies of clients are never dropped, so the link refuses new ones while they fill half of
/// the queue. A message that is queued already, byte for byte, is not queued again.
///
/// Equal messages for several nodes with IDs from 1 to 64 share a frame. Each of these nodes gets a slot for
/// its reply, in the order of their IDs.
///
/// ```
/// use quorate::codec::Sink;
/// use quorate::{ClusterId, Instant, NodeId};
/// use quorate_radio::{MessageKind, Link, LinkConfig, Phy};
///
/// /// Four peers, a queue of half a kilobyte, messages of up to 256 bytes.
/// type SmallLink = Link<4, 512, 256>;
///
/// let config = |id| LinkConfig::new(ClusterId::new(7), NodeId::new(id), 1, Phy::IEEE_802_15_4);
/// let (mut one, mut two) = (SmallLink::new(config(1), 11)?, SmallLink::new(config(2), 22)?);
///
/// one.enqueue(Instant::default(), NodeId::new(2), MessageKind::Peer, |room| room.put(b"hello"));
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
    /// Replies that have overtaken the oldest message.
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
    /// The configuration is contradictory.
    pub fn new(config: LinkConfig, seed: u64) -> Result<Self, ConfigError> {
        let (incarnation, mut link) = (config.incarnation, Self::unchecked(config));
        link.begin(incarnation, seed)?;
        Ok(link)
    }

    /// A link that can be built in its place, since that cannot fail. Call [`begin`](Self::begin) before it
    /// is used.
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

    pub(crate) fn begin(&mut self, incarnation: u32, seed: u64) -> Result<(), ConfigError> {
        (self.config.incarnation, self.channel.rng) = (incarnation, Rng::new(seed));
        if self.config.duty_cycle.permille == 0
            || !self.channel.fits_budget(self.config.phy.airtime_micros(FRAME))
        {
            return Err(ConfigError(
                "the duty cycle lets no frame through: shorten frames, or lengthen its period",
            ));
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

    fn enqueue_for(&mut self, now: u64, to: Receivers, kind: MessageKind, put: Encoder<'_>) -> bool {
        self.drop_expired(now);
        let was_empty = self.queue.is_empty();
        let accepted = to != Receivers::One(self.config.id) && self.try_enqueue(now, to, kind, put);
        if !accepted {
            increment(&mut self.counters.rejected);
        } else if let MessageKind::Heartbeat | MessageKind::Beacon = kind {
            self.channel.on_heartbeat(now);
        } else if was_empty {
            self.channel.on_queued(now);
        }
        accepted
    }

    fn try_enqueue(&mut self, now: u64, to: Receivers, kind: MessageKind, put: Encoder<'_>) -> bool {
        // Rule radio.queue.clients: Messages to clients fill at most half of the queue.
        if kind.is_of_client() && self.queue.client_bytes() >= QUEUE / 2 {
            return false;
        }
        for _ in 0..=SendQueue::<QUEUE>::MAX_MESSAGES {
            match self.queue.push((to, kind, after(now, self.config.lifetime_micros)), MESSAGE, put) {
                Ok(added) => {
                    self.queue.merge(&added);
                    return true;
                }
                Err(EnqueueError::TooLong) => {
                    increment(&mut self.counters.too_long);
                    return false;
                }
                Err(EnqueueError::QueueFull) => {
                    if !self.evict_oldest(to) {
                        return false;
                    }
                }
            }
        }
        false
    }

    /// Drops the oldest message to a peer that was not sent in part, preferably one for `to`.
    fn evict_oldest(&mut self, to: Receivers) -> bool {
        // Rule radio.queue.drop: Only an unsent message to a peer may be dropped for a newer one.
        let is_evictable = |waiting: &QueuedMessage| !waiting.kind.is_of_client() && !waiting.is_started;
        let mut oldest = None;
        for waiting in self.queue.iter().filter(is_evictable) {
            if waiting.to == to {
                oldest = Some(waiting.offset);
                break;
            }
            oldest.get_or_insert(waiting.offset);
        }
        let Some(oldest) = oldest.and_then(|offset| self.queue.get(offset)) else { return false };
        self.queue.remove(&oldest);
        increment(&mut self.counters.evicted);
        true
    }

    /// Takes in a frame. Returns the message that it holds or completes. Dropped frames are counted.
    ///
    /// The frame is decrypted in place.
    #[inline(never)]
    pub fn receive<'a>(&'a mut self, now: Instant, frame: &'a mut [u8]) -> Option<Received<'a>> {
        const { assert!(PEERS > 0, "a link without peers cannot detect duplicates") };
        let (header, payload) = self.open(frame)?;
        let FrameHeader { from, incarnation, counter, kind, .. } = header;
        let accepted = self.peers.accept(now.as_micros(), from, incarnation, counter);
        accepted.map_err(|why| self.count_drop(why)).ok()?;
        let message = self.deliver(now, &header, payload, Sender::Peer)?;
        Some(Received { from, kind, message })
    }

    /// Keeps off the channel while others reply to a frame of this cluster, and returns its header. That is
    /// not verified, so its effect is bounded.
    pub(crate) fn overhear(&mut self, now: Instant, mut frame: &[u8]) -> Option<FrameHeader> {
        let header =
            FrameHeader::take(&mut frame).ok().filter(|header| header.cluster == self.config.cluster)?;
        self.channel.on_overheard(now.as_micros(), header.to.slots(), !self.queue.is_empty());
        Some(header)
    }

    /// Returns the header and the payload of a frame that is intact and for this node. It may be a duplicate.
    pub(crate) fn open<'f>(&mut self, frame: &'f mut [u8]) -> Option<(FrameHeader, &'f [u8])> {
        increment(&mut self.counters.frames_received);
        self.verify(frame).map_err(|why| self.count_drop(why)).ok()
    }

    /// Returns the message that an [opened](Self::open) frame holds or completes.
    pub(crate) fn deliver<'a>(
        &'a mut self,
        now: Instant,
        header: &FrameHeader,
        payload: &'a [u8],
        sender: Sender,
    ) -> Option<&'a [u8]> {
        let (now, Counters { incomplete, dropped, .. }) = (now.as_micros(), &mut self.counters);
        let accepted = self.reassembler.accept(now, header, payload, sender, incomplete);
        let message = accepted.map_err(|why| dropped.count(why)).ok()??;
        increment(&mut self.counters.messages_received);
        if let (Sender::Peer, Some(rank)) = (sender, header.to.rank(self.config.id)) {
            self.channel.on_shared_message(now, rank);
        }
        Some(message)
    }

    pub(crate) fn count_drop(&mut self, why: DropReason) {
        self.counters.dropped.count(why);
    }

    fn verify<'f>(&self, frame: &'f mut [u8]) -> Result<(FrameHeader, &'f [u8]), DropReason> {
        let claims_sealed = frame::claims_sealed(frame);
        let content =
            if claims_sealed { &*frame } else { frame::verify_checksum(frame).ok_or(DropReason::Damaged)? };
        let mut rest = content;
        let header = FrameHeader::take(&mut rest).map_err(|why| match why {
            FrameError::Damaged => DropReason::Damaged,
            FrameError::Version => DropReason::Version,
        })?;
        let start = content.len().saturating_sub(rest.len());
        let end = content.len();
        self.check_recipient(&header)?;
        let payload = if claims_sealed { self.open_sealed(&header, start, frame)? } else { start..end };
        Ok((header, frame.get(payload).unwrap_or_default()))
    }

    fn check_recipient(&self, header: &FrameHeader) -> Result<(), DropReason> {
        // Rule radio.frame.cluster: A frame of another cluster is dropped.
        if header.cluster != self.config.cluster {
            return Err(DropReason::Foreign);
        }
        // Rule radio.frame.own: A frame that bears this node's ID as its sender is dropped.
        if header.from == self.config.id {
            return Err(DropReason::OwnId);
        }
        // Rule radio.frame.receiver: A frame for another node is dropped.
        if !header.to.contains(self.config.id) {
            return Err(DropReason::Overheard);
        }
        // Rule radio.auth.required: A node with a key drops frames without authentication.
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
            match key.as_ref().map(|key| key.open_frame(header, start, frame)) {
                Some(Ok(message)) => return Ok(message),
                Some(Err(DropReason::OtherKey)) | None => {}
                // Both keys may have the same hint. A wrong tag has left the frame as it was.
                Some(Err(other)) => why = other,
            }
        }
        Err(why)
    }

    #[cfg(not(feature = "auth"))]
    fn open_sealed(&self, _: &FrameHeader, _: usize, _: &mut [u8]) -> Result<Range<usize>, DropReason> {
        Err(DropReason::OtherKey)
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
