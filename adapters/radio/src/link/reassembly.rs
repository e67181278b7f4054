//! Reassembly of fragmented messages.

use super::MessageKind;
use super::counters::{DropReason, increment};
use crate::frame::{Fragment, FrameHeader};
use quorate::NodeId;

/// A message that is being reassembled.
///
/// Fragments are accepted in order only. A single channel does not reorder frames. Where reordering happens
/// it is rare, and losing such a message is cheaper than a map of received fragments.
#[derive(Clone, Copy)]
struct Reassembly {
    from: NodeId,
    kind: MessageKind,
    /// The counter of the frame with the first fragment.
    first_counter: u64,
    /// The index of the next fragment.
    next_index: u8,
    /// The time of the first fragment, in microseconds.
    started_at: u64,
}

/// The buffer of one reassembly.
struct ReassemblySlot<const MESSAGE: usize> {
    reassembly: Option<Reassembly>,
    bytes: heapless::Vec<u8, MESSAGE>,
}

/// All reassemblies, at most one for each sender.
pub(crate) struct Reassembler<const MESSAGE: usize, const PARTIAL: usize> {
    slots: [ReassemblySlot<MESSAGE>; PARTIAL],
    /// Time within which a message must be complete, in microseconds.
    timeout: u64,
}

impl<const MESSAGE: usize, const PARTIAL: usize> Reassembler<MESSAGE, PARTIAL> {
    pub const fn new(timeout: u64) -> Self {
        Self {
            slots: [const { ReassemblySlot { reassembly: None, bytes: heapless::Vec::new() } }; PARTIAL],
            timeout,
        }
    }

    /// Discards the partial message of a sender.
    pub fn discard_from(&mut self, from: NodeId, incomplete: &mut u32) {
        for slot in &mut self.slots {
            if slot.reassembly.is_some_and(|under| under.from == from) {
                slot.discard(incomplete);
            }
        }
    }

    /// Takes in a fragment. Returns the message if it is complete.
    pub fn accept(
        &mut self,
        now: u64,
        header: &FrameHeader,
        fragment: Fragment,
        bytes: &[u8],
        incomplete: &mut u32,
    ) -> Result<Option<&[u8]>, DropReason> {
        self.expire(now, incomplete);
        let message = header.counter.checked_sub(fragment.frames_since_first).ok_or(DropReason::Damaged)?;
        // Rule radio.fragment.first: Only the first fragment of a message refers to its own frame.
        if (fragment.index == 0) != (fragment.frames_since_first == 0) {
            return Err(DropReason::Damaged);
        }
        let first = fragment.index == 0;
        let is_from_sender =
            |place: &ReassemblySlot<MESSAGE>| place.reassembly.is_some_and(|under| under.from == header.from);
        let at = self.slots.iter().position(is_from_sender);
        let at = match at {
            None if !first => return Err(DropReason::OrphanedFragment),
            None => self
                .slots
                .iter()
                .position(|place| place.reassembly.is_none())
                .ok_or(DropReason::ReassemblyFull)?,
            Some(at) => at,
        };
        let place = self.slots.get_mut(at).ok_or(DropReason::ReassemblyFull)?;
        if first {
            place.begin(header, now, incomplete)?;
        }
        place.append(header.kind, message, fragment, bytes, incomplete)
    }

    fn expire(&mut self, now: u64, incomplete: &mut u32) {
        for slot in &mut self.slots {
            // Rule radio.fragment.timeout: An incomplete message is discarded after a timeout.
            if slot.reassembly.is_some_and(|under| now.saturating_sub(under.started_at) > self.timeout) {
                slot.discard(incomplete);
            }
        }
    }
}

impl<const MESSAGE: usize> ReassemblySlot<MESSAGE> {
    fn discard(&mut self, incomplete: &mut u32) {
        if self.reassembly.take().is_some() {
            increment(incomplete);
        }
    }

    /// Takes in a first fragment. It replaces the partial message of the same sender, which has given that
    /// one up.
    fn begin(&mut self, header: &FrameHeader, now: u64, incomplete: &mut u32) -> Result<(), DropReason> {
        if self.reassembly.is_some_and(|under| under.first_counter > header.counter) {
            return Err(DropReason::OrphanedFragment);
        }
        self.discard(incomplete);
        self.bytes.clear();
        let (from, kind, first_counter) = (header.from, header.kind, header.counter);
        self.reassembly = Some(Reassembly { from, kind, first_counter, next_index: 0, started_at: now });
        Ok(())
    }

    fn append(
        &mut self,
        kind: MessageKind,
        message: u64,
        fragment: Fragment,
        bytes: &[u8],
        incomplete: &mut u32,
    ) -> Result<Option<&[u8]>, DropReason> {
        let under = self.reassembly.as_mut().ok_or(DropReason::OrphanedFragment)?;
        // Rule radio.fragment.late: A late fragment does not disturb the message after it.
        if message < under.first_counter {
            return Err(DropReason::OrphanedFragment);
        }
        // Rule radio.fragment.order: The fragments of a message have one kind and arrive in order.
        if (message, kind, fragment.index) != (under.first_counter, under.kind, under.next_index) {
            self.discard(incomplete);
            return Err(DropReason::OrphanedFragment);
        }
        under.next_index = under.next_index.saturating_add(1);
        if self.bytes.extend_from_slice(bytes).is_err() {
            self.discard(incomplete);
            return Err(DropReason::TooLong);
        }
        if !fragment.is_last {
            return Ok(None);
        }
        self.reassembly = None;
        Ok(Some(&self.bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::ClusterId;

    fn header(kind: MessageKind, counter: u64) -> FrameHeader {
        let (cluster, from, to) = (ClusterId::new(7), NodeId::new(1), crate::frame::Receivers::ALL);
        FrameHeader { sealed: false, kind, cluster, from, to, incarnation: 1, counter, fragment: None }
    }

    #[test]
    fn fragment_of_another_kind_is_dropped() {
        let (mut partials, mut incomplete) = (Reassembler::<64, 1>::new(100), 0);
        let mut take = |kind, counter, index| {
            let fragment = Fragment { frames_since_first: u64::from(index), index, is_last: index == 1 };
            partials
                .accept(0, &header(kind, counter), fragment, b"piece", &mut incomplete)
                .map(|message| message.is_some())
        };
        assert_eq!(take(MessageKind::Peer, 5, 0), Ok(false));
        assert_eq!(take(MessageKind::Reply, 6, 1), Err(DropReason::OrphanedFragment));
        assert_eq!(incomplete, 1);
    }

    #[test]
    fn inconsistent_first_fragment_is_dropped() {
        let (mut partials, mut incomplete) = (Reassembler::<64, 1>::new(100), 0);
        for (frames_since_first, index) in [(1, 0), (0, 1)] {
            let fragment = Fragment { frames_since_first, index, is_last: true };
            let taken =
                partials.accept(0, &header(MessageKind::Peer, 5), fragment, b"piece", &mut incomplete);
            assert_eq!(taken, Err(DropReason::Damaged));
        }
    }
}
