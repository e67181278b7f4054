//! Connects to the first IP address of a name that answers (RFC 8305).
//!
//! An address may drop all packets, as an IPv6 address behind a firewall often does. So the attempts overlap:
//! the next one starts after [`ATTEMPT_DELAY`], or at once after a failure. The earlier attempts continue, so
//! a slow link still connects.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use quorate::Instant;

/// The time for which one address of a name has no rival (RFC 8305, section 5).
pub const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Orders the addresses of a name. The IP address that has `answered` before comes first, or else another one
/// of its family. After it the families alternate, because a fault often affects a whole family.
#[must_use]
pub fn in_order(mut addresses: Vec<SocketAddr>, answered: Option<SocketAddr>) -> VecDeque<SocketAddr> {
    let Some(first) = answered.or(addresses.first().copied()) else { return VecDeque::new() };
    addresses.sort_by_key(|address| address.ip() != first.ip());
    let (mut family, mut other_family): (VecDeque<SocketAddr>, VecDeque<SocketAddr>) =
        addresses.iter().partition(|address| address.is_ipv4() == first.is_ipv4());

    let mut ordered = VecDeque::new();
    while ordered.len() < addresses.len() {
        ordered.extend(family.pop_front());
        ordered.extend(other_family.pop_front());
    }
    ordered
}

/// The attempts at the addresses of one name. The caller opens and closes each attempt's connections `C`.
#[derive_where::derive_where(Default)]
pub(crate) struct Race<C> {
    untried: VecDeque<SocketAddr>,
    running: Vec<(SocketAddr, C)>,
    /// When the next attempt starts. `None` while the race has a winner.
    next_at: Option<Instant>,
}

impl<C> Race<C> {
    /// The first attempt is due at once.
    pub(crate) fn new(addresses: Vec<SocketAddr>, answered: Option<SocketAddr>) -> Self {
        Self {
            untried: in_order(addresses, answered),
            running: Vec::new(),
            next_at: Some(Instant::default()),
        }
    }

    /// Returns the next address if its attempt is due. The caller then [adds](Self::add) that attempt.
    pub(crate) fn poll(&mut self, now: Instant) -> Option<SocketAddr> {
        self.next_at.filter(|next_at| *next_at <= now)?;
        self.untried.pop_front()
    }

    pub(crate) fn add(&mut self, now: Instant, address: SocketAddr, connections: C) {
        self.running.push((address, connections));
        self.next_at = Some(now.after(ATTEMPT_DELAY));
    }

    /// Removes an attempt that has failed, and makes the next one due.
    pub(crate) fn remove(&mut self, has_failed: impl Fn(&C) -> bool) -> Option<C> {
        let position = self.running.iter().position(|(_, connections)| has_failed(connections))?;
        self.next_at = Some(Instant::default());
        Some(self.running.remove(position).1)
    }

    /// Keeps only the winner, and returns the other attempts. Their addresses get another turn if the winner
    /// fails after all.
    pub(crate) fn decide(&mut self, has_won: impl Fn(&C) -> bool) -> Vec<C> {
        self.next_at = None;

        let mut losers = Vec::new();
        for (address, connections) in self.running.extract_if(.., |(_, connections)| !has_won(connections)) {
            self.untried.push_back(address);
            losers.push(connections);
        }
        losers
    }

    /// Ends the race, and returns the attempts that were running.
    pub(crate) fn end(&mut self) -> Vec<C> {
        std::mem::take(self).running.into_iter().map(|(_, connections)| connections).collect()
    }

    /// Finds a running attempt, and returns it with its address.
    pub(crate) fn find(&mut self, is_sought: impl Fn(&C) -> bool) -> Option<(SocketAddr, &mut C)> {
        let (address, connections) =
            self.running.iter_mut().find(|(_, connections)| is_sought(connections))?;
        Some((*address, connections))
    }

    /// Returns true if each address has failed.
    pub(crate) fn is_lost(&self) -> bool {
        self.untried.is_empty() && self.running.is_empty()
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.next_at.filter(|_| !self.untried.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_alternate_after_the_address_that_has_answered() {
        let [a, b, c, d, e] = ["[::1]:1", "[::2]:1", "[::3]:1", "10.0.0.1:1", "10.0.0.2:1"]
            .map(|address| address.parse().expect("an address"));
        let ordered = |answered| in_order(vec![a, b, c, d, e], answered);

        assert_eq!(ordered(None), [a, d, b, e, c]);
        assert_eq!(ordered(Some(e)), [e, a, d, b, c]);
        assert_eq!(ordered(Some(([10, 0, 0, 9], 2).into())), [d, a, e, b, c], "another node has answered");
    }
}
