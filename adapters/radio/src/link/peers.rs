//! Duplicate detection by sender: the incarnation and the counters of its recent frames.

use super::counters::DropReason;
use quorate::NodeId;

/// A sender.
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

/// The change to the peer table that a frame requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SenderState {
    /// The sender is known in this incarnation.
    Known,
    /// The frame is delivered, and the table stays as it is.
    Unrecorded,
    /// The sender is unknown, or has a new incarnation.
    New {
        /// The sender that has to be removed to make room.
        evicted: Option<NodeId>,
    },
}

impl<const PEERS: usize> PeerTable<PEERS> {
    pub const fn new(timeout: u64) -> Self {
        Self { peers: heapless::Vec::new(), timeout }
    }

    /// Checks a frame without changing the table, since the frame may turn out to be forged.
    pub fn check(
        &self,
        now: u64,
        from: NodeId,
        incarnation: u32,
        counter: u64,
    ) -> Result<SenderState, DropReason> {
        let Some(peer) = self.peers.iter().find(|heard| heard.id == from) else {
            return self.find_evictable(now).map(|evicted| SenderState::New { evicted });
        };
        // Rule radio.replay.incarnation: A frame of its sender's former incarnation is dropped.
        if incarnation < peer.incarnation {
            return Err(DropReason::StaleIncarnation);
        }
        if incarnation > peer.incarnation {
            return Ok(SenderState::New { evicted: None });
        }
        if peer.window.contains(counter) { Err(DropReason::Replayed) } else { Ok(SenderState::Known) }
    }

    /// Finds the sender to remove when the table is full.
    fn find_evictable(&self, now: u64) -> Result<Option<NodeId>, DropReason> {
        if !self.peers.is_full() {
            return Ok(None);
        }
        let oldest =
            self.peers.iter().min_by_key(|received| received.last_seen).ok_or(DropReason::PeerTableFull)?;
        // Rule radio.peers.recent: A peer that was heard recently does not make room for a new one.
        if now.saturating_sub(oldest.last_seen) < self.timeout {
            return Err(DropReason::PeerTableFull);
        }
        Ok(Some(oldest.id))
    }

    pub fn remove(&mut self, id: NodeId) {
        self.peers.retain(|peer| peer.id != id);
    }

    /// Records a frame that [`check`](Self::check) has accepted.
    pub fn record(&mut self, now: u64, sender: SenderState, from: NodeId, incarnation: u32, counter: u64) {
        let window = ReplayWindow { highest: counter, seen: 1 };
        let new = Peer { id: from, incarnation, window, last_seen: now };
        match sender {
            SenderState::New { evicted } => {
                let id = evicted.unwrap_or(from);
                if let Some(heard) = self.peers.iter_mut().find(|heard| heard.id == id) {
                    *heard = new;
                } else {
                    // `check` has made sure that there is room.
                    let _ = self.peers.push(new);
                }
            }
            SenderState::Unrecorded => {}
            SenderState::Known => {
                if let Some(heard) = self.peers.iter_mut().find(|heard| heard.id == from) {
                    heard.window.insert(counter);
                    heard.last_seen = now;
                }
            }
        }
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
            // Rule radio.replay.once: A frame is accepted once.
            Some(age @ 0..64) => self.seen >> age & 1 != 0,
            // Rule radio.replay.old: A frame that is too old to be remembered is dropped.
            Some(_) => true,
        }
    }

    fn insert(&mut self, counter: u64) {
        if let Some(ahead) = counter.checked_sub(self.highest).filter(|&ahead| ahead > 0) {
            let ahead = u32::try_from(ahead).unwrap_or(u32::MAX);
            self.seen = self.seen.checked_shl(ahead).unwrap_or(0) | 1;
            self.highest = counter;
        } else {
            let back = u32::try_from(self.highest.saturating_sub(counter)).unwrap_or(u32::MAX);
            self.seen |= 1_u64.checked_shl(back).unwrap_or(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quickcheck::quickcheck;
    use std::collections::BTreeSet;
    use std::vec::Vec;

    const NODE: NodeId = NodeId::new(1);

    fn receive(
        nodes: &mut PeerTable<2>,
        now: u64,
        from: NodeId,
        epoch: u32,
        counter: u64,
    ) -> Result<SenderState, DropReason> {
        let sender = nodes.check(now, from, epoch, counter)?;
        nodes.record(now, sender, from, epoch, counter);
        Ok(sender)
    }

    #[test]
    fn replay_window_accepts_each_of_the_last_64_frames_once() {
        fn property(counters: Vec<u8>, base: u64) -> bool {
            let base = base >> 1;
            let mut nodes = PeerTable::<2>::new(0);
            let (mut seen, mut highest) = (BTreeSet::new(), None);
            counters.into_iter().all(|counter| {
                let counter = base + u64::from(counter);
                let old = highest.is_some_and(|highest| counter + 64 <= highest);
                let taken = receive(&mut nodes, 0, NODE, 1, counter).is_ok();
                highest = highest.max(Some(counter));
                taken == (!old && seen.insert(counter))
            })
        }
        quickcheck(property as fn(Vec<u8>, u64) -> bool);
    }

    #[test]
    fn stale_incarnation_is_dropped() {
        let mut nodes = PeerTable::<2>::new(0);
        assert!(receive(&mut nodes, 0, NODE, 5, 100).is_ok());
        assert_eq!(receive(&mut nodes, 0, NODE, 6, 0), Ok(SenderState::New { evicted: None }));
        assert_eq!(receive(&mut nodes, 0, NODE, 5, 101), Err(DropReason::StaleIncarnation));
        assert_eq!(receive(&mut nodes, 0, NODE, 6, 1), Ok(SenderState::Known));
    }

    #[test]
    fn new_peer_evicts_only_a_timed_out_one() {
        let mut nodes = PeerTable::<2>::new(100);
        let [two, three] = [2, 3].map(NodeId::new);
        assert!(receive(&mut nodes, 0, NODE, 1, 0).is_ok());
        assert!(receive(&mut nodes, 50, two, 1, 0).is_ok());
        assert_eq!(receive(&mut nodes, 99, three, 1, 0), Err(DropReason::PeerTableFull));
        assert!(receive(&mut nodes, 99, NODE, 1, 1).is_ok());
        assert_eq!(receive(&mut nodes, 149, three, 1, 0), Err(DropReason::PeerTableFull));
        assert_eq!(receive(&mut nodes, 150, three, 1, 0), Ok(SenderState::New { evicted: Some(two) }));
        assert_eq!(receive(&mut nodes, 151, NODE, 1, 1), Err(DropReason::Replayed));
    }
}
