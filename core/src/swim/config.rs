//! Settings of a member.

use super::message::{MessageKind, Update};
use crate::space::List;
use crate::{ClusterId, NodeId, RestoreError, Space};
use core::time::Duration;

/// Settings of a member. All members should have the same, except for `id` and `contacts`.
#[derive(Clone, Debug)]
pub struct Config<S: Space> {
    /// ID of this member. An IPv4 address and a port fit into the ID, so a driver can do without an address
    /// book.
    pub id: NodeId,
    /// Name of the fleet. Fleets whose members may inherit each other's addresses need different names.
    pub fleet: ClusterId,
    /// Members to contact after a start or a partition. One of them has to be running at the start.
    pub contacts: S::NodeIds,
    /// Interval between two probes.
    pub probe_interval: Duration,
    /// Time after which other members are asked to repeat a probe. Less than `probe_interval`.
    pub probe_timeout: Duration,
    /// Interval between two rounds of gossip. No gossip is sent while there are no changes to report.
    pub gossip_interval: Duration,
    /// Time after which a dead member is forgotten.
    pub forget_after: Duration,
    /// Longest message, without the frame around it.
    pub message_bytes: usize,
}

impl<S: Space> Config<S> {
    /// Settings for a local network: a probe each second, repeated after 500 ms, gossip every 200 ms, and
    /// messages of 1,024 bytes. The dead are forgotten after 30 minutes. The name of the fleet is 0.
    pub fn new(id: NodeId, contacts: &[NodeId]) -> Self {
        Self {
            id,
            fleet: ClusterId::new(0),
            contacts: S::NodeIds::from_items(contacts.iter().copied().filter(|&contact| contact != id)),
            probe_interval: Duration::from_secs(1),
            probe_timeout: Duration::from_millis(500),
            gossip_interval: Duration::from_millis(200),
            forget_after: Duration::from_secs(30 * 60),
            message_bytes: 1_024,
        }
    }

    pub(super) fn check(&self, members: usize) -> Result<(), RestoreError> {
        let why = if self.contacts.len() >= members {
            "there are more contacts than places for members"
        } else if self.contacts.contains(&self.id) {
            "a member is its own contact"
        } else if self.probe_timeout.is_zero()
            || self.gossip_interval.is_zero()
            || self.forget_after.is_zero()
        {
            "an interval is zero"
        } else if self.probe_timeout >= self.probe_interval {
            "the probe timeout is not less than the probe interval"
        } else if self.message_bytes < MessageKind::MAX_BYTES + 2 * Update::MAX_BYTES {
            "messages of less than 103 bytes do not hold two members"
        } else {
            return Ok(());
        };
        Err(RestoreError::InvalidSettings(why))
    }
}

/// Numbers of dropped messages and claims.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counters {
    /// Messages and claims that no correct member sends.
    pub invalid_messages: u64,
    /// Messages of other fleets.
    pub foreign_messages: u64,
    /// The sender and the fleet of the last message from another fleet.
    pub last_foreign_sender: Option<(NodeId, ClusterId)>,
    /// Messages that did not fit into the queue for the driver.
    pub dropped_messages: u64,
    /// Members that were not added because the table is full.
    pub table_full: u64,
    /// Receipts of another machine, or of an earlier incarnation of this one.
    pub foreign_receipts: u64,
}
