//! Duplicate detection by sender: the incarnation and the counters of its recent frames.

use super::counters::DropReason;
use quorate::NodeId;

struct Peer {
    id: NodeId,
    incarnation: u32,
    window: ReplayWindow,
    /// The time of the last frame, in microseconds.
    last_seen: u64,
}

/// The senders that this node has received frames from.
pub(crate) struct PeerTable<const PEERS: usize> {
    peers: heapless::Vec<Peer, PEERS>,
    /// Silence after which a sender can be replaced by another.
    timeout: u64,
}

impl<const PEERS: usize> PeerTable<PEERS> {
    pub const fn new(timeout: u64) -> Self {
        Self { peers: heapless::Vec::new(), timeout }
    }

    /// Records the counter of a frame. Fails if the frame is a duplicate, comes from a former incarnation of
    /// its sender, or comes from a new sender while the table is full of peers that have not timed out.
    pub fn accept(
        &mut self,
        now: u64,
        from: NodeId,
        incarnation: u32,
        counter: u64,
    ) -> Result<(), DropReason> {
        let new = Peer {
            id: from,
            incarnation,
            window: ReplayWindow { highest: counter, seen: 1 },
            last_seen: now,
        };
        let Some(peer) = self.peers.iter_mut().find(|peer| peer.id == from) else { return self.insert(new) };

        if incarnation < peer.incarnation {
            return Err(DropReason::StaleIncarnation);
        }
        if incarnation > peer.incarnation {
            *peer = new;
        } else if peer.window.contains(counter) {
            return Err(DropReason::Replayed);
        }

        peer.window.insert(counter);
        peer.last_seen = now;
        Ok(())
    }

    /// Adds a sender. If the table is full, the sender replaces a peer that has timed out.
    fn insert(&mut self, new: Peer) -> Result<(), DropReason> {
        let Err(new) = self.peers.push(new) else { return Ok(()) };

        let oldest =
            self.peers.iter_mut().min_by_key(|peer| peer.last_seen).ok_or(DropReason::PeerTableFull)?;
        // An evicted peer loses its replay window, so its duplicates would be accepted.
        if new.last_seen.saturating_sub(oldest.last_seen) < self.timeout {
            return Err(DropReason::PeerTableFull);
        }
        *oldest = new;
        Ok(())
    }
}

/// The replay window of a sender: its highest counter and a bit for each of the 64 counters up to it (RFC
/// 4303, 3.4.3).
#[derive(Clone, Copy)]
struct ReplayWindow {
    highest: u64,
    /// Bit n stands for the highest counter minus n.
    seen: u64,
}

impl ReplayWindow {
    /// Returns true if the frame was received before, or is too old to decide.
    fn contains(&self, counter: u64) -> bool {
        match self.highest.checked_sub(counter) {
            None => false,
            Some(age @ 0..64) => self.seen >> age & 1 != 0,
            Some(_) => true,
        }
    }

    /// Marks a counter as received. A counter above the highest one slides the window forward.
    fn insert(&mut self, counter: u64) {
        if let Some(ahead) = counter.checked_sub(self.highest).filter(|&ahead| ahead > 0) {
            let ahead = u32::try_from(ahead).unwrap_or(u32::MAX);
            self.seen = self.seen.checked_shl(ahead).unwrap_or(0) | 1;
            self.highest = counter;
        } else {
            let age = u32::try_from(self.highest.saturating_sub(counter)).unwrap_or(u32::MAX);
            self.seen |= 1_u64.checked_shl(age).unwrap_or(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_support::properties::quickcheck;
    use std::collections::BTreeSet;
    use std::vec::Vec;

    const NODE: NodeId = NodeId::new(1);

    #[test]
    fn replay_window_accepts_each_of_the_last_64_frames_once() {
        fn property(counters: Vec<u8>, base: u64) -> bool {
            let base = base >> 1;
            let mut nodes = PeerTable::<2>::new(0);
            let mut seen = BTreeSet::new();
            let mut highest = None;
            for counter in counters {
                let counter = base + u64::from(counter);
                let is_too_old = highest.is_some_and(|highest| counter + 64 <= highest);
                let is_new = !is_too_old && !seen.contains(&counter);
                let is_accepted = nodes.accept(0, NODE, 1, counter).is_ok();
                if is_accepted != is_new {
                    return false;
                }

                seen.insert(counter);
                highest = highest.max(Some(counter));
            }
            true
        }
        quickcheck(property as fn(Vec<u8>, u64) -> bool);
    }

    #[test]
    fn stale_incarnation_is_dropped() {
        let mut nodes = PeerTable::<2>::new(0);
        assert!(nodes.accept(0, NODE, 5, 100).is_ok());
        assert_eq!(nodes.accept(0, NODE, 6, 0), Ok(()));
        assert_eq!(nodes.accept(0, NODE, 5, 101), Err(DropReason::StaleIncarnation));
        assert_eq!(nodes.accept(0, NODE, 6, 1), Ok(()));
    }

    #[test]
    fn new_peer_evicts_only_a_timed_out_one() {
        let mut nodes = PeerTable::<2>::new(100);
        let [two, three] = [2, 3].map(NodeId::new);
        assert!(nodes.accept(0, NODE, 1, 0).is_ok());
        assert!(nodes.accept(50, two, 1, 0).is_ok());
        assert_eq!(nodes.accept(99, three, 1, 0), Err(DropReason::PeerTableFull));
        assert!(nodes.accept(99, NODE, 1, 1).is_ok());
        assert_eq!(nodes.accept(149, three, 1, 0), Err(DropReason::PeerTableFull));
        assert_eq!(nodes.accept(150, three, 1, 0), Ok(()));
        assert_eq!(nodes.accept(151, NODE, 1, 1), Err(DropReason::Replayed));
    }
}
