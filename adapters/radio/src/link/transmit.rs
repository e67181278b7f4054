//! Sending: the choice of the next message, and fragmentation.

use super::Link;
use super::config::to_micros;
use super::counters::increment;
use super::send_queue::{QueuedMessage, SendQueue};
use crate::MessageKind;
use crate::frame::{self, Fragment, FrameHeader};
use quorate::Instant;
use quorate::codec::{BufferFull, Sink};

/// The progress of a message that is sent in fragments.
#[derive(Clone, Copy, Default)]
pub(super) struct FragmentProgress {
    /// The counter of the frame with the first fragment.
    first_counter: u64,
    /// Fragments sent.
    fragments_sent: u8,
    /// Bytes sent.
    bytes_sent: usize,
    /// Small messages sent since the last fragment.
    messages_between: u8,
}

/// Small messages that may be sent between two fragments.
const MAX_MESSAGES_BETWEEN_FRAGMENTS: u8 = 4;

/// The content of the next frame: a whole message or a fragment.
#[derive(Clone, Copy)]
struct OutgoingFrame {
    message: QueuedMessage,
    /// The offset of the payload in the message.
    start: usize,
    end: usize,
    header: FrameHeader,
}

/// A frame that is due. Send it, and say how that went. If it is dropped instead, its message stays queued.
#[must_use]
pub struct Transmission<'l, const PEERS: usize, const QUEUE: usize, const MESSAGE: usize, const FRAME: usize>
{
    link: &'l mut Link<PEERS, QUEUE, MESSAGE, FRAME>,
    outgoing: OutgoingFrame,
    frame: heapless::Vec<u8, FRAME>,
    started_at: u64,
}

impl<const PEERS: usize, const QUEUE: usize, const MESSAGE: usize, const FRAME: usize>
    Transmission<'_, PEERS, QUEUE, MESSAGE, FRAME>
{
    /// The bytes to send.
    #[must_use]
    pub fn frame(&self) -> &[u8] {
        &self.frame
    }

    /// The radio has taken the frame. It may still be on the air.
    pub fn sent(self, now: Instant) {
        self.link.on_sent(self.started_at, now.as_micros(), &self.outgoing, self.frame.len());
    }

    /// The channel was busy, or the radio has failed. The link tries again after a backoff.
    pub fn not_sent(self, now: Instant) {
        increment(&mut self.link.counters.channel_busy);
        self.link.channel.on_busy(now.as_micros());
    }
}

impl<const PEERS: usize, const QUEUE: usize, const MESSAGE: usize, const FRAME: usize>
    Link<PEERS, QUEUE, MESSAGE, FRAME>
{
    /// Returns a frame of at most `mtu` bytes, if one may be sent now.
    #[inline(never)]
    pub fn transmit(
        &mut self,
        now: Instant,
        mtu: usize,
    ) -> Option<Transmission<'_, PEERS, QUEUE, MESSAGE, FRAME>> {
        let (now, mtu) = (now.as_micros(), mtu.min(FRAME));
        if now < self.channel.next_attempt() {
            return None;
        }
        self.drop_expired(now);
        let outgoing = self.next_frame(mtu)?;
        if !self.channel.may_send(now, self.config.phy.airtime_micros(mtu)) {
            increment(&mut self.counters.duty_cycle_exceeded);
            return None;
        }
        // Rule radio.auth.counter: A frame counter is used once.
        self.next_counter = self.next_counter.saturating_add(1);
        let mut frame = heapless::Vec::new();
        if self.encode_frame(&outgoing, &mut frame).is_err() {
            // `next_frame` has checked that it fits. A message that never fits must not block the queue.
            self.reject(&outgoing.message);
            return None;
        }
        Some(Transmission { link: self, outgoing, frame, started_at: now })
    }

    pub(super) fn drop_expired(&mut self, now: u64) {
        let lifetime = to_micros(self.config.lifetime);
        for _ in 0..SendQueue::<QUEUE>::MAX_MESSAGES {
            // Messages are queued oldest first, so an expired one is never behind one that is not.
            let Some(oldest) = self.queue.iter().next() else { return };
            // Rule radio.message.timeout: A message that waits too long is dropped.
            if now.saturating_sub(oldest.queued_at) <= lifetime {
                return;
            }
            self.queue.remove(&oldest);
            increment(&mut self.counters.expired);
        }
    }

    /// Chooses the content of the next frame. A message that cannot be sent in frames of this length is
    /// dropped.
    fn next_frame(&mut self, mtu: usize) -> Option<OutgoingFrame> {
        for _ in 0..=SendQueue::<QUEUE>::MAX_MESSAGES {
            let fits_one_frame = |waiting: &QueuedMessage| {
                !waiting.is_started
                    && self.payload_capacity(waiting, None, mtu).is_some_and(|room| waiting.len() <= room)
            };
            let urgency = |waiting: &QueuedMessage| match waiting.kind {
                MessageKind::Beacon => 0,
                MessageKind::Heartbeat => 1,
                // It would wait for the slots behind the next entries.
                MessageKind::Reply => 2,
                MessageKind::Peer | MessageKind::Claim | MessageKind::Request => 3_u8,
            };
            let small = self.queue.iter().filter(fits_one_frame).min_by_key(urgency);
            // Rule radio.fragment.finish: A message that is partly sent is finished before another large one
            // begins.
            let large = self.queue.iter().find(|waiting| waiting.is_started);
            let large = large.or_else(|| self.queue.iter().find(|waiting| !fits_one_frame(waiting)));
            let Some(large) = large else { return small.map(|of| self.whole_message_frame(of)) };
            // Rule radio.fragment.delay: Small messages delay a large one only a few times.
            if let Some(small) =
                small.filter(|_| self.fragment_progress.messages_between < MAX_MESSAGES_BETWEEN_FRAGMENTS)
            {
                return Some(self.whole_message_frame(small));
            }
            if let Some(fragment) = self.fragment_frame(large, mtu) {
                return Some(fragment);
            }
            self.reject(&large);
        }
        None
    }

    fn whole_message_frame(&self, message: QueuedMessage) -> OutgoingFrame {
        OutgoingFrame { message, start: 0, end: message.len(), header: self.header(&message, None) }
    }

    fn fragment_frame(&self, message: QueuedMessage, mtu: usize) -> Option<OutgoingFrame> {
        let progress = if message.is_started { self.fragment_progress } else { FragmentProgress::default() };
        let first = if message.is_started { progress.first_counter } else { self.next_counter };
        let frames_since_first = self.next_counter.saturating_sub(first);
        let mut fragment = Fragment { frames_since_first, index: progress.fragments_sent, is_last: false };
        let room = self.payload_capacity(&message, Some(fragment), mtu).filter(|&room| room > 0)?;
        let end = progress.bytes_sent.saturating_add(room).min(message.len());
        fragment.is_last = end == message.len();
        if !fragment.is_last && fragment.index == Fragment::MAX_INDEX {
            return None;
        }
        Some(OutgoingFrame {
            message,
            start: progress.bytes_sent,
            end,
            header: self.header(&message, Some(fragment)),
        })
    }

    fn header(&self, of: &QueuedMessage, fragment: Option<Fragment>) -> FrameHeader {
        FrameHeader {
            sealed: self.config.is_sealed(),
            kind: of.kind,
            cluster: self.config.cluster,
            from: self.config.id,
            to: of.to,
            incarnation: self.config.incarnation,
            counter: self.next_counter,
            fragment,
        }
    }

    /// Bytes of the message that fit a frame.
    fn payload_capacity(&self, of: &QueuedMessage, piece: Option<Fragment>, mtu: usize) -> Option<usize> {
        mtu.checked_sub(self.header(of, piece).len()?)?.checked_sub(self.config.trailer_bytes())
    }

    fn encode_frame(
        &self,
        part: &OutgoingFrame,
        frame: &mut heapless::Vec<u8, FRAME>,
    ) -> Result<(), BufferFull> {
        part.header.put(frame)?;
        let bytes = self.queue.message(&part.message).get(part.start..part.end).unwrap_or_default();
        #[cfg(feature = "auth")]
        if let Some(key) = &self.config.key {
            return key.append_sealed(&part.header, bytes, frame);
        }
        frame.put(bytes)?;
        frame::append_checksum(frame)
    }

    #[inline(never)]
    fn on_sent(&mut self, started_at: u64, now: u64, part: &OutgoingFrame, bytes: usize) {
        let airtime = self.config.phy.airtime_micros(bytes);
        let end = now.max(started_at.saturating_add(airtime.into()));
        self.channel.on_sent(end, airtime, part.header.to.slots());
        increment(&mut self.counters.frames_sent);
        self.counters.bytes_sent = self.counters.bytes_sent.saturating_add(bytes as u64);
        self.counters.airtime_micros = self.counters.airtime_micros.saturating_add(airtime.into());
        let FrameHeader { counter, fragment, .. } = part.header;
        match fragment {
            Some(Fragment { frames_since_first, index, is_last: false }) => {
                let (first_counter, fragments) =
                    (counter.saturating_sub(frames_since_first), index.saturating_add(1));
                self.fragment_progress = FragmentProgress {
                    first_counter,
                    fragments_sent: fragments,
                    bytes_sent: part.end,
                    messages_between: 0,
                };
                self.queue.update(&QueuedMessage { is_started: true, ..part.message });
                return;
            }
            Some(_) => self.fragment_progress.messages_between = 0,
            None => {
                self.fragment_progress.messages_between =
                    self.fragment_progress.messages_between.saturating_add(1)
            }
        }
        self.queue.remove(&part.message);
        increment(&mut self.counters.messages_sent);
    }

    fn reject(&mut self, waiting: &QueuedMessage) {
        self.queue.remove(waiting);
        increment(&mut self.counters.rejected);
        increment(&mut self.counters.too_long);
    }
}
