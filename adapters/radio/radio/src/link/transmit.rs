//! Sending: the choice of the next message, and fragmentation.

use super::Link;
use super::channel_access::after;
use super::counters::increment;
use super::send_queue::QueuedMessage;
use crate::MessageKind;
use crate::frame::{self, Fragment};
use quorate::Instant;
use quorate::codec::{BufferFull, Sink};

/// The progress of a message that is sent in fragments.
#[derive(Clone, Copy, Default)]
pub(super) struct FragmentProgress {
    /// The counter of the frame with the first fragment.
    first_counter: u64,
    fragments_sent: u8,
    bytes_sent: usize,
    /// Small messages sent since the last fragment.
    messages_between: u8,
}

/// Small messages that may be sent between two fragments.
const MAX_MESSAGES_BETWEEN_FRAGMENTS: u8 = 4;
/// Replies to clients that may overtake the oldest message. A reply behind a shared frame would otherwise
/// wait until all receivers of that frame have answered.
const MAX_OVERTAKING_REPLIES: u8 = 2;

/// A frame that is due. Send it, then call [`sent`](Self::sent) or [`not_sent`](Self::not_sent). If this
/// value is dropped instead, the message stays queued.
#[must_use]
pub struct Transmission<'l, const PEERS: usize, const QUEUE: usize, const MESSAGE: usize, const FRAME: usize>
{
    link: &'l mut Link<PEERS, QUEUE, MESSAGE, FRAME>,
    /// The message of the frame. `is_started` is set if further fragments follow.
    message: QueuedMessage,
    /// The progress once the frame is sent.
    progress: FragmentProgress,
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

    /// Reports that the radio has accepted the frame. The transmission may still be in progress.
    pub fn sent(self, now: Instant) {
        let Link { config, channel, queue, counters, fragment_progress, overtaking_replies, .. } = self.link;
        let airtime = config.phy.airtime_micros(self.frame.len());
        let end = now.as_micros().max(after(self.started_at, airtime));
        channel.on_sent(end, airtime, expected_replies(&self.message), self.message.is_started);

        increment(&mut counters.frames_sent);
        counters.bytes_sent += self.frame.len() as u64;
        counters.airtime_micros += u64::from(airtime);

        *fragment_progress = self.progress;
        // Count the replies that are sent ahead of the oldest message, which is at offset 0.
        if self.message.offset == 0 {
            *overtaking_replies = 0;
        } else if self.message.kind == MessageKind::Reply {
            *overtaking_replies = overtaking_replies.saturating_add(1);
        }

        // A message stays queued while further fragments follow.
        if self.message.is_started {
            queue.update(&self.message);
        } else {
            queue.remove(&self.message);
            increment(&mut counters.messages_sent);
        }
    }

    /// Reports that the channel was busy, or that the radio failed. The link retries after a backoff.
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
        let now = now.as_micros();
        let mtu = mtu.min(FRAME);
        if now < self.channel.next_attempt() {
            return None;
        }

        self.drop_expired(now);
        let mut message = self.next_message(now, mtu)?;
        let is_within_budget = self.channel.may_send(now, self.config.phy.airtime_micros(mtu));
        if !is_within_budget {
            increment(&mut self.counters.duty_cycle_exceeded);
            return None;
        }

        let mut progress = self.fragment_progress;
        let mut frame = heapless::Vec::new();
        let encoded = self.encode_frame(&mut message, &mut progress, mtu, &mut frame);
        if encoded.is_err() {
            // A message that cannot be sent in frames of this length must not block the queue.
            self.queue.remove(&message);
            increment(&mut self.counters.rejected);
            increment(&mut self.counters.too_long);
            return None;
        }

        // The counter is part of the nonce. It advances even if the radio then reports a failure, because the
        // frame may have been sent all the same.
        self.next_counter = self.next_counter.wrapping_add(1);
        Some(Transmission { link: self, message, progress, frame, started_at: now })
    }

    pub(super) fn drop_expired(&mut self, now: u64) {
        // Messages are queued oldest first, so they expire in the order of the queue.
        while let Some(oldest) = self.queue.get(0) {
            if now <= oldest.expires_at {
                return;
            }
            self.queue.remove(&oldest);
            increment(&mut self.counters.expired);
        }
    }

    /// Chooses the message for the next frame: the oldest of those with the lowest rank. Messages that fit
    /// into one frame have the ranks 2 to 5, by kind. A message that needs fragments normally comes last,
    /// with rank 6 or 7. It comes first, with rank 0 or 1, once enough small messages were sent since the
    /// last fragment.
    fn next_message(&self, now: u64, mtu: usize) -> Option<QueuedMessage> {
        // Small messages delay a large one only a few times.
        let may_delay_large = self.fragment_progress.messages_between < MAX_MESSAGES_BETWEEN_FRAGMENTS;
        let large_rank = if may_delay_large { 6 } else { 0 };

        let mut best_offset = 0;
        let mut best_rank = u8::MAX;
        for queued in self.queue.iter() {
            let rank = match queued.kind {
                // A message that is partly sent is finished before another large one begins.
                _ if !self.fits_one_frame(&queued, mtu) => large_rank + u8::from(!queued.is_started),
                // The sender of a shared frame waits for this reply, and its slot is free of collisions.
                MessageKind::Peer if self.channel.has_slot(now) => 2,
                MessageKind::Beacon => 2,
                MessageKind::Heartbeat | MessageKind::Contact => 3,
                // Replies to replayed requests do not take all airtime.
                MessageKind::Reply if self.overtaking_replies < MAX_OVERTAKING_REPLIES => 4,
                MessageKind::Peer | MessageKind::Claim | MessageKind::Request | MessageKind::Reply => 5,
            };
            if rank < best_rank {
                best_offset = queued.offset;
                best_rank = rank;
            }
        }

        self.queue.get(best_offset)
    }

    fn fits_one_frame(&self, message: &QueuedMessage, mtu: usize) -> bool {
        let header = self.config.header(message.kind, message.to, self.next_counter);
        !message.is_started && message.len() + self.config.overhead_bytes(&header) <= mtu
    }

    /// Encodes the next frame of a message, and updates `message` and `progress` as if it were sent.
    fn encode_frame(
        &self,
        message: &mut QueuedMessage,
        progress: &mut FragmentProgress,
        mtu: usize,
        frame: &mut heapless::Vec<u8, FRAME>,
    ) -> Result<(), BufferFull> {
        let mut header = self.config.header(message.kind, message.to, self.next_counter);
        let mut payload = self.queue.message(message);

        if self.fits_one_frame(message, mtu) {
            progress.messages_between = progress.messages_between.saturating_add(1);
        } else {
            if !message.is_started {
                *progress = FragmentProgress { first_counter: header.counter, ..FragmentProgress::default() };
            }
            let frames_since_first = header.counter.wrapping_sub(progress.first_counter);
            let index = progress.fragments_sent;

            // The length of the header does not depend on `is_last`, which is corrected below.
            header.fragment = Some(Fragment { frames_since_first, index, is_last: true });
            let capacity = mtu.saturating_sub(self.config.overhead_bytes(&header));
            payload = payload.get(progress.bytes_sent..).unwrap_or_default();
            message.is_started = payload.len() > capacity;
            // Fail if the frame has no space for a payload, or if the message needs more fragments than the
            // index can count.
            if capacity == 0 || message.is_started && index == Fragment::MAX_INDEX {
                return Err(BufferFull);
            }

            header.fragment = Some(Fragment { frames_since_first, index, is_last: !message.is_started });
            payload = payload.get(..capacity).unwrap_or(payload);
            progress.fragments_sent = index + 1;
            progress.messages_between = 0;
            progress.bytes_sent += payload.len();
        }

        header.put(frame)?;
        #[cfg(feature = "auth")]
        if let Some(key) = &self.config.key {
            return key.append_sealed(&header, payload, frame);
        }
        frame.put(payload)?;
        frame::append_checksum(frame)
    }
}

/// The number of replies for which the sender leaves the channel free after a frame of `message`.
fn expected_replies(message: &QueuedMessage) -> u32 {
    // A member leaves time for the answer of a single receiver too, or its next frame would collide with it.
    let is_answered = !message.kind.is_of_client() && !message.is_started;
    message.to.slots().max(is_answered.into())
}
