//! Dead members: how a node looks for them, and when it forgets them.
//!
//! A node cannot tell a member that has stopped from one behind a partition. So in addition to its probes, it
//! pings its contacts and its dead members. A ping to an absent member has no timeout, and silence has no
//! consequence.

use super::{Member, MessageKind, Probe, Status, Swim, Update};
use crate::space::List;
use crate::{NodeId, Space};

/// Average number of members of a fleet that look for absent ones in each probe interval.
const SEARCHERS: u64 = 8;
/// Disputed claims that a node verifies in each probe interval.
pub(super) const MAX_VERIFICATIONS: u8 = 32;
/// Forgotten members that a node keeps as further contacts.
pub(super) const MAX_SPARE_CONTACTS: usize = 8;

impl<S: Space, const MEMBERS: usize> Swim<S, MEMBERS> {
    /// Pings an absent contact and a dead member, so that the sides of a healed partition find each other.
    pub(super) fn search(&mut self) {
        // Each member searches with a probability of `SEARCHERS` divided by the number of running members.
        if self.rng.below(self.running_count().into()) >= SEARCHERS {
            return;
        }

        let random = self.rng.next() as u32 as usize;
        let contacts = || self.contacts().filter(|&id| !self.member(id).is_some_and(Member::is_running));
        let contact = random.checked_rem(contacts().count()).and_then(|position| contacts().nth(position));

        let dead_count = self.dead().count() as u64;
        let window_log2 = self.rng.below(u64::from(dead_count.next_power_of_two().ilog2()) + 1);
        // The ping goes to one of the 1, 2, 4, ... members that died last. So a long list of earlier deaths
        // hardly delays the search for a recent one.
        let deaths_ago = self.rng.below(dead_count.min(1 << window_log2));
        let dead = self.dead().nth_back(deaths_ago as usize).map(|member| member.id);

        if let Some(id) = contact {
            self.ping_absent(id);
        }
        if let Some(id) = dead
            && dead != contact
        {
            self.ping_absent(id);
        }
    }

    /// Returns true if the claim says that a member is alive, although this node considers it dead or may
    /// have forgotten it, or if it only suspects a member that has left. A claim about an unknown member is
    /// disputed only if the table has space for that member.
    pub(super) fn is_disputed(&self, update: &Update) -> bool {
        match (update.status, self.member(update.member)) {
            (Status::Alive, Some(member)) => !member.is_running(),
            (Status::Alive, None) => self.members.len() < MEMBERS || self.dead().next().is_some(),
            (Status::Suspect, Some(member)) => member.has_left,
            (Status::Suspect, None) | (Status::Dead, _) => false,
        }
    }

    /// Pings `member` to check the claim of `claimant` that the member is running. Only `MAX_VERIFICATIONS`
    /// such pings are sent in each probe interval.
    pub(super) fn verify(&mut self, claimant: NodeId, member: NodeId) {
        self.dispute = Some((claimant, member));
        if let Some(remaining) = self.verifications_left.checked_sub(1) {
            self.verifications_left = remaining;
            self.ping_absent(member);
        }
    }

    fn ping_absent(&mut self, id: NodeId) {
        self.send(id, MessageKind::Ping(Probe { prober: self.config.id, number: Probe::OF_ABSENT }));
    }

    pub(super) fn forget_expired(&mut self) {
        let time = self.time();
        let timeout = self.config.forget_after;
        while self.dead().next().is_some_and(|member| time.since(member.changed_at) >= timeout) {
            self.forget_oldest();
        }
    }

    /// Forgets the member that has been dead for longest, if there is one.
    pub(super) fn forget_oldest(&mut self) {
        let has_majority = self.running_count() as usize > self.dead().count();
        let oldest = self.members.iter().position(|member| !member.is_running());
        let Some(oldest) = oldest else { return };
        let Some(Member { id, .. }) = self.members.remove(oldest) else { return };
        self.has_forgotten = true;

        // If both sides of a long partition forgot each other completely, they might never meet again.
        if !has_majority && !self.contacts().any(|contact| contact == id) {
            self.spare_contacts.truncate(MAX_SPARE_CONTACTS - 1);
            let inserted = self.spare_contacts.insert(0, id);
            assert!(inserted.is_ok(), "the oldest spare contact was evicted");
        }
    }

    /// The dead members, in the order of their deaths.
    fn dead(&self) -> impl DoubleEndedIterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_running())
    }
}
