//! Reassembly of fragmented messages.

use super::counters::{DropReason, increment};
use super::{MessageKind, Sender, after};
use crate::frame::{Fragment, FrameHeader};
use quorate::NodeId;

/// Messages that are reassembled at a time.
const SLOTS: usize = 2;

/// A message that is being reassembled.
///
/// Fragments are accepted in order only. A single channel does not reorder frames. Where reordering happens
/// it is rare, and losing such a message is cheaper than a map of received fragments.
struct Reassembly {
    from: NodeId,
    sender: Sender,
    kind: MessageKind,
    incarnation: u32,
    /// The counter of the frame with the first fragment.
    first_counter: u64,
    next_index: u8,
    /// The time at which the incomplete message is discarded, in microseconds.
    expires_at: u64,
}

/// The buffer of one reassembly.
struct Slot<const MESSAGE: usize> {
    reassembly: Option<Reassembly>,
    bytes: heapless::Vec<u8, MESSAGE>,
}

/// All reassemblies, at most one for each sender.
pub(crate) struct Reassembler<const MESSAGE: usize> {
    slots: [Slot<MESSAGE>; SLOTS],
    /// Time within which a message must be complete, in microseconds.
    timeout: u32,
}

impl<const MESSAGE: usize> Reassembler<MESSAGE> {
    pub fn new(timeout: u32) -> Self {
        // A constant slot would take its whole size in the firmware image.
        let empty = || Slot { reassembly: None, bytes: heapless::Vec::new() };
        Self { slots: [empty(), empty()], timeout }
    }

    /// Handles the payload of a frame, and returns the message once it is complete. Each partial message that
    /// is discarded increments `incomplete`.
    pub fn accept<'a>(
        &'a mut self,
        now: u64,
        header: &FrameHeader,
        payload: &'a [u8],
        sender: Sender,
        incomplete: &mut u32,
    ) -> Result<Option<&'a [u8]>, DropReason> {
        let &FrameHeader { from, kind, incarnation, counter, fragment, .. } = header;
        let Some(Fragment { frames_since_first, index, is_last }) = fragment else {
            return Ok(Some(payload));
        };
        // Only the first fragment of a message refers to its own frame.
        if (index == 0) != (frames_since_first == 0) {
            return Err(DropReason::Damaged);
        }

        let first_counter = counter.wrapping_sub(frames_since_first);
        let expires_at = after(now, self.timeout);
        let slot = self.slot(now, header, sender, incomplete).ok_or(DropReason::ReassemblyFull)?;
        if let Some(partial) = &slot.reassembly {
            // A late fragment does not disturb the message after it.
            if partial.sender == Sender::Peer && first_counter < partial.first_counter {
                return Err(DropReason::OrphanedFragment);
            }
        }

        if index == 0 {
            slot.discard(incomplete);
            slot.bytes.clear();
            slot.reassembly = Some(Reassembly {
                from,
                sender,
                kind,
                incarnation,
                first_counter,
                next_index: 0,
                expires_at,
            });
        }

        let partial = slot.reassembly.as_mut().filter(|partial| partial.is_from(from, sender));
        let partial = partial.ok_or(DropReason::OrphanedFragment)?;
        // The frames are checked one by one, so nothing else would detect a message with a missing fragment,
        // or with fragments of two messages.
        if (first_counter, kind, index) != (partial.first_counter, partial.kind, partial.next_index) {
            slot.discard(incomplete);
            return Err(DropReason::OrphanedFragment);
        }

        partial.next_index = index + 1;
        let appended = slot.bytes.extend_from_slice(payload);
        if appended.is_err() {
            slot.discard(incomplete);
            return Err(DropReason::TooLong);
        }

        if !is_last {
            return Ok(None);
        }
        slot.reassembly = None;
        Ok(Some(&slot.bytes))
    }

    /// Chooses the buffer for a fragment: the slot that its sender uses already, or else a free slot, or else
    /// the slot of a sender that is not a known peer. Expired reassemblies are discarded on the way, and
    /// counted in `incomplete`.
    fn slot(
        &mut self,
        now: u64,
        header: &FrameHeader,
        sender: Sender,
        incomplete: &mut u32,
    ) -> Option<&mut Slot<MESSAGE>> {
        let mut found = None;
        for slot in &mut self.slots {
            if slot.reassembly.as_ref().is_some_and(|partial| partial.expires_at < now) {
                slot.discard(incomplete);
            }

            match &slot.reassembly {
                Some(partial) if partial.is_from(header.from, sender) => {
                    // The fragments of two incarnations never mix.
                    if partial.incarnation != header.incarnation {
                        slot.discard(incomplete);
                    }
                    return Some(slot);
                }
                // Only a guest loses its slot to another sender.
                Some(partial) if partial.sender == Sender::Peer || found.is_some() => {}
                Some(_) | None => found = Some(slot),
            }
        }
        found
    }
}

impl Reassembly {
    fn is_from(&self, from: NodeId, sender: Sender) -> bool {
        self.from == from && self.sender == sender
    }
}

impl<const MESSAGE: usize> Slot<MESSAGE> {
    fn discard(&mut self, incomplete: &mut u32) {
        let discarded = self.reassembly.take();
        if discarded.is_some() {
            increment(incomplete);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::ClusterId;

    /// The header of the first or the second half of a message.
    fn half(from: u64, index: u8) -> FrameHeader {
        FrameHeader {
            sealed: false,
            kind: MessageKind::Peer,
            cluster: ClusterId::new(7),
            from: NodeId::new(from),
            to: crate::frame::Receivers::ALL,
            incarnation: 1,
            counter: 5 + u64::from(index),
            fragment: Some(Fragment { frames_since_first: index.into(), index, is_last: index == 1 }),
        }
    }

    /// Returns whether each fragment completes a message.
    fn reassembler() -> impl FnMut(FrameHeader, Sender) -> Result<bool, DropReason> {
        let mut reassembler = Reassembler::<64>::new(100);
        move |header, sender| Ok(reassembler.accept(0, &header, b"half", sender, &mut 0)?.is_some())
    }

    #[test]
    fn fragment_of_another_kind_is_dropped() {
        let mut accept = reassembler();
        assert_eq!(accept(half(1, 0), Sender::Peer), Ok(false));
        let reply = FrameHeader { kind: MessageKind::Reply, ..half(1, 1) };
        assert_eq!(accept(reply, Sender::Peer), Err(DropReason::OrphanedFragment));
    }

    #[test]
    fn inconsistent_first_fragment_is_dropped() {
        for (frames_since_first, index) in [(1, 0), (0, 1)] {
            let fragment = Some(Fragment { frames_since_first, index, is_last: true });
            assert_eq!(
                reassembler()(FrameHeader { fragment, ..half(1, 0) }, Sender::Peer),
                Err(DropReason::Damaged)
            );
        }
    }

    #[test]
    fn guests_take_no_slot_from_a_peer() {
        let mut accept = reassembler();
        for index in [0, 1] {
            for guest in [31, 32, 1, 33] {
                assert_eq!(accept(half(guest, 0), Sender::Guest), Ok(false));
            }
            assert_eq!(accept(half(1, index), Sender::Peer), Ok(index == 1));
        }
        assert_eq!(accept(half(32, 1), Sender::Guest), Err(DropReason::OrphanedFragment));
        assert_eq!(accept(half(33, 1), Sender::Guest), Ok(true));
    }
}
