//! The decisions of a board that connects a gateway on a serial line to the radio.

use super::LinkConfig;
use super::channel_access::{ChannelAccess, after};
use super::config::EXTRA_COUNTER_BYTES;
use crate::frame::{CHECKSUM_BYTES, FrameHeader};
use crate::{FRAME_BYTES, MessageKind, Phy};
use quorate::{ClusterId, Instant, NodeId};

/// A frame is dropped after the channel was busy this often. The gateway repeats its request.
const MAX_ATTEMPTS: u8 = 5;
/// The shortest time between two samples.
const SAMPLE_INTERVAL_MICROS: u32 = 250_000;
/// The key hint and the tag of an authenticated frame.
const SEALED_TRAILER_BYTES: usize = 17;

/// Decides which frames pass between one gateway and the radio, and when. It has no I/O, no ID and no key.
///
/// The line is slower than the radio, so only the replies to the gateway pass. While the gateway sends, it
/// also gets up to four other frames a second. From these *samples* it can tell a wrong key from silence.
///
/// The gateway is too far from the radio to keep out of the reply slots of members, so the bridge does that.
pub struct Bridge {
    channel: ChannelAccess,
    /// The header of the gateway's last frame.
    gateway: Option<FrameHeader>,
    /// The frame that waits for the channel, while attempts are left.
    frame: heapless::Vec<u8, FRAME_BYTES>,
    attempts_left: u8,
    is_sample_wanted: bool,
    next_sample_micros: u64,
}

impl Bridge {
    /// A bridge to a radio with this timing. The seed is only for backoffs.
    #[must_use]
    pub fn new(phy: Phy, seed: u64) -> Self {
        // Channel access uses no IDs. The bridge assumes the longer reply slots of a cluster with a key.
        let mut config = LinkConfig::new(ClusterId::new(0), NodeId::new(0), 0, phy);
        config.reply_bytes += EXTRA_COUNTER_BYTES + SEALED_TRAILER_BYTES - CHECKSUM_BYTES;

        Self {
            channel: ChannelAccess::new(&config, seed),
            gateway: None,
            frame: heapless::Vec::new(),
            attempts_left: 0,
            is_sample_wanted: false,
            next_sample_micros: 0,
        }
    }

    /// Queues a frame of the gateway, if it is a request. It replaces a frame that still has a
    /// [`deadline`](Self::deadline).
    pub fn on_line_frame(&mut self, now: Instant, frame: &[u8]) {
        let Ok(header) = FrameHeader::take(&mut &*frame) else { return };
        let Ok(frame) = heapless::Vec::from_slice(frame) else { return };
        if header.kind != MessageKind::Request {
            return;
        }

        self.gateway = Some(header);
        self.is_sample_wanted = now.as_micros() >= self.next_sample_micros;

        self.frame = frame;
        self.attempts_left = MAX_ATTEMPTS;
        self.channel.on_queued(now.as_micros());
    }

    /// Handles a frame from the radio. Returns true if it has to be written to the line.
    #[must_use]
    pub fn on_radio_frame(&mut self, now: Instant, mut frame: &[u8]) -> bool {
        let Ok(header) = FrameHeader::take(&mut frame) else { return false };
        self.channel.on_overheard(now.as_micros(), header.to.slots(), self.attempts_left > 0);

        let is_for_gateway = self
            .gateway
            .is_some_and(|gateway| header.cluster == gateway.cluster && header.to.contains(gateway.from));
        if is_for_gateway && header.kind == MessageKind::Reply {
            return true;
        }

        let is_sample = core::mem::take(&mut self.is_sample_wanted);
        if is_sample {
            self.next_sample_micros = after(now.as_micros(), SAMPLE_INTERVAL_MICROS);
        }
        is_sample
    }

    /// The frame that is due on the radio. Send it, then call [`sent`](Self::sent) or
    /// [`not_sent`](Self::not_sent).
    #[must_use]
    pub fn transmit(&self, now: Instant) -> Option<&[u8]> {
        (self.deadline()? <= now).then_some(&self.frame)
    }

    /// Reports that the radio has sent the frame.
    pub fn sent(&mut self, now: Instant) {
        self.attempts_left = 0;
        // The airtime is not charged here, because the gateway keeps the duty cycle.
        self.channel.on_sent(now.as_micros(), 0, 0, false);
    }

    /// Reports that the channel was busy, or that the radio failed.
    pub fn not_sent(&mut self, now: Instant) {
        self.attempts_left = self.attempts_left.saturating_sub(1);
        self.channel.on_busy(now.as_micros());
    }

    /// The time of the next [`transmit`](Self::transmit); `None` if no frame waits.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        (self.attempts_left > 0).then(|| Instant::from_micros(self.channel.next_attempt()))
    }
}
