//! The configuration of a link.

use super::MessageKind;
use super::channel_access::MAX_EXPONENT;
use crate::Phy;
use crate::frame::{Fragment, FrameHeader, Receivers};
use core::fmt;
use core::time::Duration;
use quorate::{ClusterId, NodeId};

/// The smallest useful payload of a fragment.
const MIN_PAYLOAD_BYTES: usize = 8;

/// The length of a reply of Raft with its header, once its varints have grown for months. The header has
/// 12 bytes, with a counter of 5. The message has 12 bytes, with a heartbeat round of 4.
const REPLY_BYTES: usize = 24;
/// With a key, the counter starts at 48 random bits, and so has 7 bytes.
pub(super) const EXTRA_COUNTER_BYTES: usize = 2;

/// The time for which a small chip hears nothing after a frame. An nRF52840 with a key needs about 0.8 ms.
const PROCESSING_MICROS: u32 = 1_000;

/// The configuration of a link.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LinkConfig {
    /// The cluster. Frames of other clusters are dropped. A small number makes frames shorter.
    pub cluster: ClusterId,
    /// The ID of this node or client. A small number makes frames shorter.
    pub id: NodeId,
    /// This node's incarnation: a number in flash that grows with each boot. Peers drop frames of an earlier
    /// incarnation. A node that has lost its flash therefore needs a new ID.
    pub incarnation: u32,
    /// The counter of the first frame. The default is 0. A random value prevents the reuse of nonces if an
    /// incarnation number is repeated.
    pub first_counter: u64,
    /// The timing of the radio.
    pub phy: Phy,
    /// The share of the time in which this node may send.
    pub duty_cycle: DutyCycle,
    /// The random wait before a frame.
    pub backoff: Backoff,
    /// The length of a usual reply with its header, for which each receiver of a shared frame gets a slot.
    pub(crate) reply_bytes: usize,
    /// Messages that were queued for longer are dropped. Machines retransmit the messages that still matter.
    pub lifetime_micros: u32,
    /// Time within which all fragments of a message must arrive.
    pub reassembly_micros: u32,
    /// A peer that was silent for this long can be replaced in the peer table.
    pub peer_timeout_micros: u64,
    /// The key of the cluster, if frames are authenticated.
    #[cfg(feature = "auth")]
    pub key: Option<crate::Key>,
    /// A second key whose frames are accepted: see [`Config::second_key`](crate::Config::second_key).
    #[cfg(feature = "auth")]
    pub second_key: Option<crate::Key>,
    pub(crate) is_insecure: bool,
}

impl LinkConfig {
    /// A configuration that suits most radios, without a duty cycle limit. A link accepts it only after
    /// `sealed`, which needs the feature `auth`, or after [`insecure`](Self::insecure).
    #[must_use]
    pub const fn new(cluster: ClusterId, id: NodeId, incarnation: u32, phy: Phy) -> Self {
        Self {
            cluster,
            id,
            incarnation,
            phy,
            duty_cycle: DutyCycle::UNLIMITED,
            // A backoff slot lasts ten bytes. That covers a preamble and an address, which is enough to
            // detect a frame.
            backoff: Backoff {
                slot_micros: phy.byte_micros.saturating_mul(10),
                min_exponent: 3,
                max_exponent: 7,
            },
            reply_bytes: REPLY_BYTES,
            first_counter: 0,
            lifetime_micros: 1_000_000,
            reassembly_micros: 1_000_000,
            peer_timeout_micros: 60_000_000,
            #[cfg(feature = "auth")]
            key: None,
            #[cfg(feature = "auth")]
            second_key: None,
            is_insecure: false,
        }
    }

    /// Enables authenticated encryption. A node with a key drops all other frames.
    #[cfg(feature = "auth")]
    #[must_use]
    pub fn sealed(self, key: crate::Key) -> Self {
        Self { key: Some(key), ..self }
    }

    /// Allows a link without a key. Anybody in range can then read and forge its frames. With a key, this has
    /// no effect.
    #[must_use]
    pub const fn insecure(self) -> Self {
        Self { is_insecure: true, ..self }
    }

    #[cfg(feature = "auth")]
    pub(crate) const fn is_sealed(&self) -> bool {
        self.key.is_some()
    }

    #[cfg(not(feature = "auth"))]
    pub(crate) const fn is_sealed(&self) -> bool {
        false
    }

    /// Bytes of a frame besides its header and its payload.
    pub(crate) const fn trailer_bytes(&self) -> usize {
        #[cfg(feature = "auth")]
        if self.key.is_some() {
            return super::auth::OVERHEAD_BYTES;
        }
        crate::frame::CHECKSUM_BYTES
    }

    /// The header of a whole message from this node.
    pub(crate) const fn header(&self, kind: MessageKind, to: Receivers, counter: u64) -> FrameHeader {
        let Self { cluster, id: from, incarnation, .. } = *self;
        FrameHeader {
            sealed: self.is_sealed(),
            kind,
            cluster,
            from,
            to,
            incarnation,
            counter,
            fragment: None,
        }
    }

    pub(crate) fn overhead_bytes(&self, header: &FrameHeader) -> usize {
        header.len() + self.trailer_bytes()
    }

    /// The time for one reply, and for two radios to turn around.
    pub(crate) const fn reply_micros(&self) -> u32 {
        let extra_bytes = if self.is_sealed() { EXTRA_COUNTER_BYTES } else { 0 };
        let airtime = self.phy.airtime_micros(self.reply_bytes + extra_bytes + self.trailer_bytes());
        airtime.saturating_add(self.phy.turnaround_micros.saturating_mul(2))
    }

    /// The length of a reply slot. The gap after a reply also lets its receiver process it, or that node
    /// would miss every second reply.
    pub(crate) fn reply_slot_micros(&self) -> u32 {
        let turnarounds = self.phy.turnaround_micros.saturating_mul(2);
        self.reply_micros().saturating_add(PROCESSING_MICROS.saturating_sub(turnarounds))
    }

    pub(crate) fn validate<const FRAME: usize>(&self) -> Result<(), ConfigError> {
        if !self.is_sealed() && !self.is_insecure {
            return Err(ConfigError::NO_KEY);
        }

        let Backoff { min_exponent, max_exponent, .. } = self.backoff;
        if min_exponent > max_exponent || max_exponent > MAX_EXPONENT {
            return Err(ConfigError("the exponents of the back-off are not in order, or above 16"));
        }

        // A frame must have space for a payload even when its header has grown. Assume a fragment after a
        // year with one frame per second, to a receiver whose ID is as long as this node's.
        let fragment = Some(Fragment { frames_since_first: 200, index: 0, is_last: false });
        let header =
            FrameHeader { fragment, ..self.header(MessageKind::Peer, Receivers::One(self.id), 1 << 25) };
        if self.overhead_bytes(&header) + MIN_PAYLOAD_BYTES > FRAME {
            return Err(ConfigError(
                "frames too short: lengthen them, or give the cluster and its nodes smaller numbers",
            ));
        }
        Ok(())
    }
}

/// A legal duty cycle: a node sends at most `permille` of any `period`.
///
/// After a pause, the node may use 1/8 of the allowed airtime in one burst. The same holds after a boot,
/// because airtime before the boot is not remembered. If the longest frame does not fit such a burst, the
/// burst is 1/5 of the allowed airtime. A link whose longest frame takes even more is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DutyCycle {
    /// Share of the period in 1/1000; 1000 means no limit.
    pub permille: u16,
    /// The period that the limit refers to, often an hour.
    pub period: Duration,
}

impl DutyCycle {
    /// No limit.
    pub const UNLIMITED: Self = Self { permille: 1000, period: Duration::from_secs(3600) };
}

/// The random wait before a frame, so that nodes do not answer the same message at the same time.
///
/// The wait is a random number of slots below 2^`min_exponent`. Each time the channel is busy the bound
/// doubles, up to 2^`max_exponent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    /// The duration of a slot: about the time to detect that another node has started to send.
    pub slot_micros: u32,
    /// The initial exponent.
    pub min_exponent: u8,
    /// The largest exponent, at most 16.
    pub max_exponent: u8,
}

/// The reason why a configuration was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfigError(pub(crate) &'static str);

impl ConfigError {
    pub(crate) const NO_KEY: Self =
        Self("anybody could forge frames: set a key with the feature `auth`, or call `insecure`");
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl core::error::Error for ConfigError {}

/// Converts a duration to whole microseconds without the division that the standard library needs.
#[inline(never)]
pub(crate) const fn to_micros(duration: Duration) -> u64 {
    duration.as_secs().saturating_mul(1_000_000).saturating_add(duration.subsec_micros() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A serial line has no turnaround that could hide a slot that is too short.
    fn old_link() -> LinkConfig {
        LinkConfig::new(ClusterId::new(5821), NodeId::new(2), 10_000, Phy::UART_115_200)
    }

    fn assert_slot_holds_reply(link: &LinkConfig, counter: u64) {
        // The version, two tags, a term of two bytes, a round of four, and three fields that stay zero.
        let message_bytes = 1 + 2 + 2 + 4 + 3;
        let header = link.header(MessageKind::Peer, Receivers::One(NodeId::new(1)), counter);
        let bytes = link.overhead_bytes(&header) + message_bytes;
        assert!(link.phy.airtime_micros(bytes) <= link.reply_slot_micros(), "{bytes} bytes");
    }

    #[test]
    fn slot_holds_a_heartbeat_reply_after_years() {
        assert_slot_holds_reply(&old_link(), 1 << 33);
    }

    #[test]
    #[cfg(feature = "auth")]
    fn slot_holds_a_heartbeat_reply_with_a_key() {
        assert_slot_holds_reply(&old_link().sealed(crate::Key::new([1; 32])), 1 << 48);
    }
}
