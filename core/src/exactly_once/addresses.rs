//! The addresses of a client: which one it tries next, and for how long.
//!
//! Members advertise the addresses at which they reach each other. A client behind a load balancer, a
//! forwarded port or NAT may reach none of these. So an address is *proven* only once the client's cluster
//! has answered there. While the client has a proven address, an attempt at any other address is a *probe*. A
//! probe has a short timeout, and the client returns to a proven address after each probe that times out.

use crate::{Instant, Rng};
use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

/// The maximum number of addresses that a client learns from a node.
const MAX_MEMBERS: usize = 64;
/// The time for a connection and its first heartbeat. It doubles while no node answers.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_CONNECT_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Debug)]
pub(super) struct Addresses {
    /// The present address, and then the others in the order of their turns.
    queue: VecDeque<Address>,
    /// The start of the present attempt, until the client's cluster has answered it.
    connecting_since: Option<Instant>,
    /// The time from the start of the last successful attempt to its first heartbeat.
    handshake_time: Duration,
    /// The time of the last heartbeat of the client's cluster.
    heard_at: Instant,
    /// The number of attempts that have timed out since the last heartbeat, without the probes.
    timeout_count: u32,
    need: Need,
}

#[derive(Debug, Default)]
struct Address {
    name: String,
    /// The caller has given this address. It is never forgotten, because it may always lead to some member.
    is_seed: bool,
    /// A member advertises this address, so it leads to that member only. Any other address may lead to
    /// another node each time.
    is_advertised: bool,
    is_proven: bool,
}

/// What a client is looking for. The more it depends on unproven addresses, the longer it waits for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// The last node may soon serve again.
    AnyNode,
    /// The last node runs, but may never serve a request.
    OtherNode,
    /// A restored copy has answered, and the original cluster may run at any address.
    Original,
}

impl Addresses {
    /// Begins with a random one of the seeds.
    pub(super) fn new(now: Instant, seeds: Vec<String>, rng: &mut Rng) -> Self {
        let seed = |name| Address { name, is_seed: true, ..Address::default() };
        let mut queue: VecDeque<_> = seeds.into_iter().map(seed).collect();
        let first = rng.below(queue.len() as u64);
        queue.rotate_left(usize::try_from(first).unwrap_or_default());

        Self {
            queue,
            connecting_since: None,
            handshake_time: Duration::ZERO,
            heard_at: now,
            timeout_count: 0,
            need: Need::AnyNode,
        }
    }

    /// Starts an attempt, and returns its address.
    pub(super) fn connect(&mut self, now: Instant) -> Option<String> {
        self.connecting_since = Some(now);
        self.queue.front().map(|address| address.name.clone())
    }

    /// Records that the client's cluster has answered at the present address.
    pub(super) fn on_heartbeat(&mut self, now: Instant) {
        self.heard_at = now;
        self.timeout_count = 0;

        if let Some(since) = self.connecting_since.take() {
            self.handshake_time = now.since(since);
            self.need = Need::AnyNode;
        }
        if let Some(present) = self.queue.front_mut() {
            present.is_proven = true;
        }
    }

    /// Replaces the learned addresses.
    pub(super) fn on_members(&mut self, mut members: Vec<String>) {
        members.truncate(MAX_MEMBERS);
        for address in &mut self.queue {
            address.is_advertised = members.contains(&address.name);
        }

        self.forget_unlisted();
        for name in members {
            self.add(Address { name, is_advertised: true, ..Address::default() });
        }
    }

    /// Replaces the addresses that the caller has given.
    pub(super) fn set_seeds(&mut self, seeds: Vec<String>) {
        for address in &mut self.queue {
            address.is_seed = seeds.contains(&address.name);
        }

        self.forget_unlisted();
        for name in seeds {
            self.add(Address { name, is_seed: true, ..Address::default() });
        }
    }

    fn forget_unlisted(&mut self) {
        // The present address stays: a node that has just started may not list itself, and the seeds may no
        // longer exist.
        let Some(present) = self.queue.pop_front() else { return };
        self.queue.retain(|address| address.is_seed || address.is_advertised);
        self.queue.push_front(present);
    }

    fn add(&mut self, new: Address) {
        if self.queue.iter().all(|address| address.name != new.name) {
            self.queue.push_back(new);
        }
    }

    /// The need lasts until the client's cluster answers on another connection.
    pub(super) const fn set_need(&mut self, need: Need) {
        self.need = need;
    }

    /// Moves to the address whose turn it is.
    pub(super) fn advance(&mut self) {
        if !self.queue.is_empty() {
            self.queue.rotate_left(1);
        }
    }

    /// Moves on from a connection that has failed. A load balancer closes connections although it is healthy.
    pub(super) fn advance_after_failure(&mut self) {
        let may_be_balancer =
            self.queue.front().is_some_and(|present| present.is_proven && !present.is_advertised);

        if may_be_balancer {
            return self.advance_to_proven();
        }
        self.advance();
    }

    /// Moves on from an address that was silent.
    pub(super) fn advance_after_timeout(&mut self) {
        // A client returns to a proven address after each silent probe.
        if self.is_probe() {
            return self.advance_to_proven();
        }

        if self.connecting_since.is_some() {
            self.timeout_count = self.timeout_count.saturating_add(1);
        }
        // The only way into the cluster stays proven if it may lead to another node next time.
        let has_alternative = self.queue.iter().skip(1).any(|address| address.is_proven);
        if let Some(present) = self.queue.front_mut()
            && (present.is_advertised || has_alternative)
        {
            present.is_proven = false;
        }
        self.advance();
    }

    /// Moves to the next proven address. The addresses before it keep their turns.
    fn advance_to_proven(&mut self) {
        self.advance();
        // The search for the original cluster skips no address.
        if self.need == Need::Original {
            return;
        }

        let Some(position) = self.queue.iter().position(|address| address.is_proven) else { return };
        if let Some(proven) = self.queue.remove(position) {
            self.queue.push_front(proven);
        }
    }

    /// The time that an attempt at the present address gets.
    pub(super) fn timeout(&self, now: Instant) -> Duration {
        if !self.is_probe() {
            return MAX_CONNECT_TIMEOUT.min(CONNECT_TIMEOUT * 2_u32.saturating_pow(self.timeout_count));
        }

        let shortest = match self.need {
            Need::AnyNode => CONNECT_TIMEOUT / 8,
            Need::OtherNode => CONNECT_TIMEOUT / 2,
            Need::Original => CONNECT_TIMEOUT,
        };
        // Probes grow with the outage, so that a distant node is found in the end.
        let outage = now.since(self.heard_at);
        (outage / 4).max(2 * self.handshake_time).clamp(shortest, MAX_CONNECT_TIMEOUT)
    }

    /// Returns true if the present address is not proven, and another address is.
    pub(super) fn is_probe(&self) -> bool {
        self.queue.iter().position(|address| address.is_proven).is_some_and(|position| position > 0)
    }

    pub(super) fn count(&self) -> usize {
        self.queue.len()
    }
}
