//! The machine inside the cluster: one group or several, each with a chain of hashes.

use crate::world::rng::SimRng;
use quorate::cluster::Configure;
use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::multi_raft::{self, MultiRaft};
use quorate::space::Heap;
use quorate::{
    Application, DurableMachine, EntryMeta, GroupId, Index, NodeId, Replicated, Rng, Timestamp, replicated,
};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

type Space = Heap<20, 64, 64>;
/// A machine with one group.
pub type OneGroup = Replicated<Chain, Space, 16, 8>;
/// A machine with several groups.
pub type ManyGroups = MultiRaft<OneGroup>;
pub(super) type GroupEvent<'a> = replicated::Event<'a, Chain, Space, 16, 8>;

/// The state after a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The number of commands so far.
    pub(super) count: u64,
    /// The entry of the last one, which a lock would use as its token.
    pub(super) index: Index,
    /// A hash of all of them.
    pub(super) hash: u64,
}

/// An application whose state depends on all its commands, and on their order.
#[derive(Clone, Debug, Default)]
pub struct Chain {
    last: Link,
    unreported: VecDeque<Link>,
}

impl Application for Chain {
    /// A random number, and the last link that any client had seen in a reply.
    type Command = (u64, Link);
    /// The link of the command, and the new one.
    type Reply = (Link, Link);
    type Query = ();
    type QueryReply = ();
    type Notification = Link;

    fn apply(&mut self, entry: EntryMeta, &(number, seen): &(u64, Link)) -> (Link, Link) {
        let hash = Rng::new(self.last.hash ^ number).next();
        self.last = Link { count: self.last.count + 1, index: entry.index, hash };
        self.unreported.push_back(self.last);
        (seen, self.last)
    }

    fn next_notification(&mut self) -> Option<Link> {
        self.unreported.pop_front()
    }

    fn query(&self, _: Timestamp, (): &()) {}

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode(&self.last, sink)
    }

    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        self.last = codec::decode_exact(bytes)?;
        Ok(())
    }
}

/// The differences between [`OneGroup`] and [`ManyGroups`].
pub trait Shape: DurableMachine<Settings: Configure> + 'static {
    /// Draws the number of groups, and settings that the cluster adapts to each node.
    fn draw(rng: &mut SimRng) -> (u64, Self::Settings);

    /// A request to a group.
    fn to_group(group: GroupId, request: replicated::Request<Chain>) -> Self::Request;

    /// The group of an event, and the event of that group.
    fn split(event: Self::Event<'_>) -> (GroupId, GroupEvent<'_>);

    /// The replicas of all groups.
    fn replicas(&self) -> impl Iterator<Item = &OneGroup>;
}

impl Shape for OneGroup {
    fn draw(rng: &mut SimRng) -> (u64, Self::Settings) {
        let settings = replicated::Settings::new(NodeId::new(1), &[NodeId::new(1)]);
        let settings = replicated::Settings { snapshot_entries: rng.choose(&[8, 32]), ..settings };
        (1, crate::checks::replicated::vary_snapshots(settings, &mut quorate::Rng::new(rng.below(u64::MAX))))
    }

    fn to_group(_: GroupId, request: replicated::Request<Chain>) -> Self::Request {
        request
    }

    fn split(event: Self::Event<'_>) -> (GroupId, GroupEvent<'_>) {
        (GroupId::default(), event)
    }

    fn replicas(&self) -> impl Iterator<Item = &OneGroup> {
        std::iter::once(self)
    }
}

impl Shape for ManyGroups {
    fn draw(rng: &mut SimRng) -> (u64, Self::Settings) {
        let count = 2 + rng.below(2);
        let groups = (0..count).map(GroupId::new);
        let mut settings =
            multi_raft::Settings::new(groups.clone().map(|group| (group, OneGroup::draw(rng).1)));
        if rng.below(2) == 0 {
            // The cluster spreads these over its voters.
            settings.preferred_leaders = groups.map(|group| (group, NodeId::new(1))).collect();
        }
        (count, settings)
    }

    fn to_group(group: GroupId, request: replicated::Request<Chain>) -> Self::Request {
        multi_raft::Request { group, request }
    }

    fn split(event: Self::Event<'_>) -> (GroupId, GroupEvent<'_>) {
        (event.group, event.inner)
    }

    fn replicas(&self) -> impl Iterator<Item = &OneGroup> {
        self.iter().map(|(_, replica)| replica)
    }
}
