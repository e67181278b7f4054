//! Messages over a radio that loses frames.

use crate::frame::{self, FrameError, FrameHeader};
use core::ops::Range;
use quorate::codec::BufferFull;
use quorate::{Instant, NodeId};

mod channel_access;
mod config;
mod counters;
mod peers;
mod reassembly;
mod send_queue;
mod transmit;

pub use config::{Backoff, ConfigError, DutyCycle, LinkConfig};
pub use counters::{Counters, DroppedFrames};
pub use send_queue::MessageBuffer;

use channel_access::ChannelAccess;
use config::to_micros;
pub(crate) use counters::DropReason;
use counters::increment;
use peers::PeerTable;
use reassembly::Reassembler;
use send_queue::{EnqueueError, HEADER_BYTES, QueuedMessage, SendQueue};
use transmit::FragmentProgress;

/// The purpose of a message, which decides who handles it at the receiving node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind {
    /// A message between the machines of two peers.
    Peer,
    /// A request from a remote client.
    Request,
    /// A reply to a remote client.
    Reply,
}

/// A complete message that was received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Received<'a> {
    /// The sender.
    pub from: NodeId,
    /// The kind of the message.
    pub kind: MessageKind,
    /// The message itself.
    pub message: &'a [u8],
}

/// Sends and receives messages over a [`Radio`](crate::Radio).
///
/// The link tracks up to `PEERS` senders and queues up to `QUEUE` bytes of outgoing messages. It sends frames
/// of up to `FRAME` bytes, and reassembles up to `PARTIAL` messages of up to `MESSAGE` bytes at a time.
///
/// # Guarantees
///
/// A message arrives complete, unchanged, from the sender it names, for this node's incarnation and at most
/// once; or it does not arrive. Messages can overtake each other. There are two exceptions. Damage can match
/// the checksum (one damaged frame in 2^32; practically none with a key). A duplicate is accepted if the link
/// has forgotten its sender, after a restart or after a long silence.
///
/// # Queueing
///
/// The link sends one frame at a time, after a random wait. Messages that fit a frame go first, but every
/// fifth frame is a fragment of a longer message. A queued message is never replaced while there is room,
/// since the link cannot know whether a newer one makes it obsolete. If the queue is full, the link drops the
/// oldest [`MessageKind::Peer`] message, preferably one to the same node: machines resend what still matters.
/// Requests and replies of clients are never dropped, so the link refuses new ones while they fill half of
/// the queue. A message that is queued already, byte for byte, is not queued again.
///
/// ```
/// use quorate::codec::Sink;
/// use quorate::{ClusterId, Instant, NodeId};
/// use quorate_radio::{MessageKind, Link, LinkConfig, Phy};
/// # use quorate_radio::{Radio, SendError};
/// # #[derive(Default)]
/// # struct Wire(Vec<Vec<u8>>);
/// # impl Radio for Wire {
/// #     type Error = ();
/// #     fn mtu(&self) -> usize { 127 }
/// #     fn send(&mut self, frame: &[u8]) -> Result<(), SendError<()>> { self.0.push(frame.to_vec()); Ok(()) }
/// #     fn receive(&mut self, _: &mut [u8]) -> Result<Option<usize>, ()> { Ok(None) }
/// # }
///
/// /// Four peers, a queue of half a kilobyte, messages of up to 256 bytes.
/// type SmallLink = Link<4, 512, 256>;
///
/// let config = |id| LinkConfig::new(ClusterId::new(7), NodeId::new(id), 1, Phy::IEEE_802_15_4);
/// let (mut one, mut two) = (SmallLink::new(config(1), 11)?, SmallLink::new(config(2), 22)?);
///
/// let mut wire = Wire::default();
/// one.enqueue(Instant::default(), NodeId::new(2), MessageKind::Peer, |room| room.put(b"hello"));
/// let now = one.deadline().expect("a message is queued");
/// one.transmit(now, &mut wire).expect("this wire never fails");
///
/// let received = two.receive(now, &mut wire.0[0]).expect("it is complete, and for this node");
/// assert_eq!((received.from, received.message), (NodeId::new(1), &b"hello"[..]));
/// # Ok::<(), quorate_radio::ConfigError>(())
/// ```
pub struct Link<
    const PEERS: usize,
    const QUEUE: usize,
    const MESSAGE: usize,
    const FRAME: usize = 127,
    const PARTIAL: usize = 2,
> {
    config: LinkConfig,
    channel: ChannelAccess,
    /// The counter of the next frame. Each counter is used once per incarnation, even if the frame could not
    /// be sent.
    next_counter: u64,
    queue: SendQueue<QUEUE>,
    fragment_progress: FragmentProgress,
    peers: PeerTable<PEERS>,
    reassembler: Reassembler<MESSAGE, PARTIAL>,
    counters: Counters,
}

impl<const PEERS: usize, const QUEUE: usize, const MESSAGE: usize, const FRAME: usize, const PARTIAL: usize>
    Link<PEERS, QUEUE, MESSAGE, FRAME, PARTIAL>
{
    /// A link that has received nothing yet.
    ///
    /// # Errors
    /// The configuration is contradictory.
    pub fn new(config: LinkConfig, seed: u64) -> Result<Self, ConfigError> {
        const {
            assert!(PEERS > 0, "a link without peers");
            assert!(MESSAGE <= u16::MAX as usize, "messages of 64 kB are not for radios");
            assert!(
                MESSAGE + HEADER_BYTES <= QUEUE,
                "the longest message has to fit into the queue, with its head"
            );
        }
        config.validate::<FRAME>()?;
        Ok(Self {
            channel: ChannelAccess::new(&config, seed),
            next_counter: 0,
            queue: SendQueue::new(),
            fragment_progress: FragmentProgress::default(),
            peers: PeerTable::new(to_micros(config.peer_timeout)),
            reassembler: Reassembler::new(to_micros(config.reassembly_timeout)),
            counters: Counters::default(),
            config,
        })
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
        let now = now.as_micros();
        self.drop_expired(now);
        let was_empty = self.queue.is_empty();
        let accepted = to != self.config.id && self.try_enqueue(now, to, kind, put);
        if !accepted {
            increment(&mut self.counters.rejected);
        } else if was_empty {
            self.channel.on_queued(now);
        }
        accepted
    }

    fn try_enqueue(
        &mut self,
        now: u64,
        to: NodeId,
        kind: MessageKind,
        put: impl Fn(&mut MessageBuffer<'_>) -> Result<(), BufferFull>,
    ) -> bool {
        // Rule radio.queue.clients: Messages to clients fill at most half of the queue.
        if kind != MessageKind::Peer && self.queue.client_bytes() >= QUEUE / 2 {
            return false;
        }
        for _ in 0..=SendQueue::<QUEUE>::MAX_MESSAGES {
            match self.queue.push((to, kind, now), MESSAGE, &put) {
                Ok(added) => {
                    if self.queue.has_duplicate(&added) {
                        self.queue.remove(&added);
                    }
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
    fn evict_oldest(&mut self, to: NodeId) -> bool {
        // Rule radio.queue.drop: Only an unsent message to a peer may be dropped for a newer one.
        let is_evictable = |waiting: &QueuedMessage| waiting.kind == MessageKind::Peer && !waiting.is_started;
        let same = self.queue.iter().find(|waiting| is_evictable(waiting) && waiting.to == to);
        let Some(oldest) = same.or_else(|| self.queue.iter().find(is_evictable)) else { return false };
        self.queue.remove(&oldest);
        increment(&mut self.counters.evicted);
        true
    }

    /// Takes in a frame. Returns the message that it holds or completes. Dropped frames are counted.
    ///
    /// The frame is decrypted in place.
    pub fn receive<'a>(&'a mut self, now: Instant, frame: &'a mut [u8]) -> Option<Received<'a>> {
        increment(&mut self.counters.frames_received);
        let now = now.as_micros();
        let (header, message) = match self.accept_frame(now, frame) {
            Ok(opened) => opened,
            Err(why) => {
                self.counters.dropped.count(why);
                return None;
            }
        };
        let bytes = frame.get(message).unwrap_or_default();
        let message = match header.fragment {
            None => bytes,
            Some(fragment) => {
                let incomplete = &mut self.counters.incomplete;
                match self.reassembler.accept(now, &header, fragment, bytes, incomplete) {
                    Ok(message) => message?,
                    Err(why) => {
                        self.counters.dropped.count(why);
                        return None;
                    }
                }
            }
        };
        increment(&mut self.counters.messages_received);
        Some(Received { from: header.from, kind: header.kind, message })
    }

    /// Checks whether a frame is new and for this node, and records its sender. Returns the range of its
    /// message.
    fn accept_frame(
        &mut self,
        now: u64,
        frame: &mut [u8],
    ) -> Result<(FrameHeader, Range<usize>), DropReason> {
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
        let sender = self.peers.check(now, header.from, header.incarnation, header.counter)?;
        // Rule radio.auth.first: A forged frame changes nothing.
        let message = if claims_sealed { self.open_sealed(&header, start, frame)? } else { start..end };
        if let peers::SenderState::New { evicted } = sender {
            // Rule radio.fragment.incarnation: The fragments of a node's former incarnation are discarded.
            self.reassembler.discard_from(evicted.unwrap_or(header.from), &mut self.counters.incomplete);
        }
        self.peers.record(now, sender, header.from, header.incarnation, header.counter);
        Ok((header, message))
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
        if header.to != self.config.id {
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
        let key = self.config.key.as_ref().ok_or(DropReason::OtherKey)?;
        key.open_frame(header, start, frame)
    }

    #[cfg(not(feature = "auth"))]
    fn open_sealed(&self, _: &FrameHeader, _: usize, _: &mut [u8]) -> Result<Range<usize>, DropReason> {
        Err(DropReason::OtherKey)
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
