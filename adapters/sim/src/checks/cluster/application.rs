//! The machine inside the cluster: one group or several, each with a chain of hashes around an application.

use crate::checks::views;
use crate::trace::{NodeView, Trace};
use crate::world::rng::SimRng;
use quorate::cluster::Configure;
use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::multi_raft::{self, MultiRaft};
use quorate::space::Heap;
use quorate::{
    Application, DurableMachine, EntryMeta, GroupId, Index, NodeId, Replicated, Rng, Space, State, Timestamp,
    replicated,
};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// A group with an application.
pub type Group<A, S> = Replicated<Chain<A>, S, 16, 8>;
/// A machine with one group.
pub type OneGroup = Group<Nothing, Heap<20, 64, 64>>;
/// A machine with several groups.
pub type ManyGroups = MultiRaft<OneGroup>;
pub(super) type GroupEvent<'a, M> =
    replicated::Event<'a, Chain<<M as Shape>::Guest>, <M as Shape>::Space, 16, 8>;
type GroupRequest<M> = replicated::Request<Chain<<M as Shape>::Guest>>;

/// The state after a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The number of commands so far.
    pub(super) count: u64,
    /// The entry of the last one, which a lock would use as its token.
    pub(super) index: Index,
    /// A hash of all of them, and of their replies.
    pub(super) hash: u64,
}

/// An application without a state.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Nothing;

impl State for Nothing {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, (): &()) {}
}

/// Passes commands on to an application. Its own state depends on all of them, and on their order.
#[derive(Debug, Default)]
pub struct Chain<A> {
    pub(super) guest: A,
    last: Link,
    unreported: VecDeque<(u64, Link)>,
}

impl<A: Application> Application for Chain<A> {
    /// A unique number, the last link that any client had seen, and the command of the application.
    type Command = (u64, Link, A::Command);
    /// The link of the command, the new one, and the reply of the application.
    type Reply = (Link, Link, A::Reply);
    /// The last link that any client had seen.
    type Query = Link;
    /// That link, and the present one.
    type QueryReply = (Link, Link);
    /// The number of a command, and the link after it.
    type Notification = (u64, Link);

    fn apply(&mut self, entry: EntryMeta, (number, seen, command): &Self::Command) -> Self::Reply {
        let reply = self.guest.apply(entry, command);
        let replied =
            if size_of::<A::Reply>() == 0 { 0 } else { Trace::hash_of_debug(&format!("{reply:?}")) };
        let hash = Rng::new(self.last.hash ^ number ^ replied).next();
        self.last = Link { count: self.last.count + 1, index: entry.index, hash };
        self.unreported.push_back((*number, self.last));
        (*seen, self.last, reply)
    }

    fn tick(&mut self, entry: EntryMeta) {
        self.guest.tick(entry);
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.guest.deadline()
    }

    fn next_notification(&mut self) -> Option<(u64, Link)> {
        std::iter::from_fn(|| self.guest.next_notification()).for_each(drop);
        self.unreported.pop_front()
    }

    fn query(&self, _: Timestamp, seen: &Link) -> (Link, Link) {
        (*seen, self.last)
    }

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode(&self.last, sink)?;
        self.guest.write_snapshot(sink)
    }

    fn load_snapshot(&mut self, mut bytes: &[u8]) -> Result<(), Malformed> {
        self.last = codec::decode(&mut bytes)?;
        self.guest.load_snapshot(bytes)
    }
}

/// The differences between a [`Group`] and [`ManyGroups`].
pub trait Shape: DurableMachine<Settings: Configure> + 'static {
    /// The application of each group.
    type Guest: Application;
    /// The capacities of each group.
    type Space: Space;

    /// Draws the number of groups, and settings that the cluster adapts to each node.
    fn draw(rng: &mut SimRng) -> (u64, Self::Settings);

    /// A request to a group.
    fn to_group(group: GroupId, request: GroupRequest<Self>) -> Self::Request;

    /// The group of an event, and the event of that group.
    fn split(event: Self::Event<'_>) -> (GroupId, GroupEvent<'_, Self>);

    /// The replicas of all groups.
    fn replicas(&self) -> impl Iterator<Item = &Group<Self::Guest, Self::Space>>;

    /// What a report shows of it.
    fn view(&self) -> NodeView;
}

impl<A: Application, S: Space> Shape for Group<A, S> {
    type Guest = A;
    type Space = S;

    fn draw(rng: &mut SimRng) -> (u64, Self::Settings) {
        let settings = replicated::Settings::new(NodeId::new(1), &[NodeId::new(1)]);
        let settings = replicated::Settings { snapshot_entries: rng.choose(&[8, 32]), ..settings };
        (1, vary_snapshots(settings, &mut Rng::new(rng.below(u64::MAX))))
    }

    fn to_group(_: GroupId, request: GroupRequest<Self>) -> Self::Request {
        request
    }

    fn split(event: Self::Event<'_>) -> (GroupId, GroupEvent<'_, Self>) {
        (GroupId::default(), event)
    }

    fn replicas(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self)
    }

    fn view(&self) -> NodeView {
        let Chain { guest, last, .. } = self.application();
        views::raft(&self.status()).field("commands", &last.count).parts("state", guest)
    }
}

impl Shape for ManyGroups {
    type Guest = Nothing;
    type Space = <OneGroup as Shape>::Space;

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

    fn to_group(group: GroupId, request: GroupRequest<Self>) -> Self::Request {
        multi_raft::Request { group, request }
    }

    fn split(event: Self::Event<'_>) -> (GroupId, GroupEvent<'_, Self>) {
        (event.group, event.inner)
    }

    fn replicas(&self) -> impl Iterator<Item = &OneGroup> {
        self.iter().map(|(_, replica)| replica)
    }

    fn view(&self) -> NodeView {
        views::groups(self.iter().map(|(group, replica)| (group, replica.status())))
    }
}

/// Some runs keep entries before their snapshots, and some write a snapshot for followers only when one needs
/// it.
pub(crate) fn vary_snapshots<S: Space>(
    mut settings: replicated::Settings<S>,
    rng: &mut Rng,
) -> replicated::Settings<S> {
    settings.raft.trailing_entries = [0, 0, 1, 2, 9, 60][rng.below(6) as usize];
    settings.is_state_durable = rng.below(3) == 0;
    settings
}
