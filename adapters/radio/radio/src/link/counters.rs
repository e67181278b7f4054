//! The counters of a link.

/// Frames and messages sent, received and dropped since the link was created. The counters wrap around.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "defmt", derive(defmt::Format))]
#[non_exhaustive]
pub struct Counters {
    /// Frames sent.
    pub frames_sent: u32,
    /// Bytes in the sent frames.
    pub bytes_sent: u64,
    /// Airtime of the sent frames in microseconds.
    pub airtime_micros: u64,
    /// Complete messages sent.
    pub messages_sent: u32,
    /// Times that the channel was busy, or the radio failed, when a frame was due.
    pub channel_busy: u32,
    /// Times that a frame had to wait because of the duty cycle.
    pub duty_cycle_exceeded: u32,

    /// Messages that were not queued: too long, addressed to this node, or the queue was full.
    pub rejected: u32,
    /// Rejected messages that are longer than `MESSAGE`, or need too many fragments. A retry fails too.
    pub too_long: u32,
    /// Queued messages that were dropped for a newer one.
    pub evicted: u32,
    /// Messages that were queued for longer than their lifetime.
    pub expired: u32,

    /// Frames received, including dropped ones.
    pub frames_received: u32,
    /// Complete messages received.
    pub messages_received: u32,
    /// Frames that were dropped.
    pub dropped: DroppedFrames,
    /// Messages of which only a part was received.
    pub incomplete: u32,
}

/// Received frames that were dropped, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "defmt", derive(defmt::Format))]
#[non_exhaustive]
pub struct DroppedFrames {
    /// The checksum does not match, or the bytes are no frame.
    pub damaged: u32,
    /// The frame has another format version: upgrade one of the two nodes.
    pub version: u32,
    /// The frame belongs to another cluster.
    pub foreign: u32,
    /// The frame is for another node. On a shared channel most frames are.
    pub overheard: u32,
    /// The frame names this node as its sender: another node uses the same ID, or the radio receives its own
    /// frames.
    pub own_id: u32,
    /// The frame is not authenticated, but this node has a key.
    pub unauthenticated: u32,
    /// The frame is authenticated with another key, or this node has none.
    pub other_key: u32,
    /// The authentication tag does not match: the frame was forged or damaged.
    pub forged: u32,
    /// The frame or its command was received before, or is too old to be checked.
    pub replayed: u32,
    /// The request has expired, or was meant for an earlier leader. A board that still waits repeats it.
    pub expired: u32,
    /// The frame comes from a former incarnation of its sender.
    pub stale_incarnation: u32,
    /// The sender has not answered the challenge of this member. A few such frames follow each boot.
    pub not_admitted: u32,
    /// The peer table is full.
    pub peer_table_full: u32,
    /// A fragment whose predecessors are missing, or out of order.
    pub orphaned_fragments: u32,
    /// A fragment that would make its message too long.
    pub too_long: u32,
    /// The first fragment of a message, while all reassembly slots are in use.
    pub reassembly_full: u32,
}

/// The reason why a frame was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DropReason {
    Damaged,
    Version,
    Foreign,
    Overheard,
    OwnId,
    Unauthenticated,
    OtherKey,
    #[cfg_attr(not(feature = "auth"), expect(dead_code))]
    Forged,
    Replayed,
    Expired,
    StaleIncarnation,
    NotAdmitted,
    PeerTableFull,
    OrphanedFragment,
    TooLong,
    ReassemblyFull,
}

impl DroppedFrames {
    pub(crate) fn count(&mut self, why: DropReason) {
        let counter = match why {
            DropReason::Damaged => &mut self.damaged,
            DropReason::Version => &mut self.version,
            DropReason::Foreign => &mut self.foreign,
            DropReason::Overheard => &mut self.overheard,
            DropReason::OwnId => &mut self.own_id,
            DropReason::Unauthenticated => &mut self.unauthenticated,
            DropReason::OtherKey => &mut self.other_key,
            DropReason::Forged => &mut self.forged,
            DropReason::Replayed => &mut self.replayed,
            DropReason::Expired => &mut self.expired,
            DropReason::StaleIncarnation => &mut self.stale_incarnation,
            DropReason::NotAdmitted => &mut self.not_admitted,
            DropReason::PeerTableFull => &mut self.peer_table_full,
            DropReason::OrphanedFragment => &mut self.orphaned_fragments,
            DropReason::TooLong => &mut self.too_long,
            DropReason::ReassemblyFull => &mut self.reassembly_full,
        };
        increment(counter);
    }

    /// The sum of all reasons.
    #[must_use]
    pub fn total(&self) -> u32 {
        [
            self.damaged,
            self.version,
            self.foreign,
            self.overheard,
            self.own_id,
            self.unauthenticated,
            self.other_key,
            self.forged,
            self.replayed,
            self.expired,
            self.stale_incarnation,
            self.not_admitted,
            self.peer_table_full,
            self.orphaned_fragments,
            self.too_long,
            self.reassembly_full,
        ]
        .into_iter()
        .fold(0, u32::wrapping_add)
    }
}

pub(crate) fn increment(counter: &mut u32) {
    *counter = counter.wrapping_add(1);
}
