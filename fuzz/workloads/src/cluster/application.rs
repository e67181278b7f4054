//! The machine inside the cluster: one group or several, each with a chain of hashes.

use crate::views;
use quorate::cluster::Configure;
use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::space::Heap;
use quorate::{
    Application, EntryMeta, GroupId, HostedMachine, Index, NodeId, Replicated, Rng, Space, Timestamp,
    replicated,
};
use quorate_sim::{NodeView, SimRng};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// A group with these capacities.
pub type Group<S> = Replicated<Chain, S, 16, 8>;
/// A machine with one group.
pub type OneGroup = Group<Heap<20, 64, 64>>;
pub(super) type GroupEvent = replicated::Event<Chain>;
type GroupRequest = replicated::Request<Chain>;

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

/// A state that depends on all commands, and on their order.
#[derive(Debug, Default)]
pub struct Chain {
    last: Link,
    unreported: VecDeque<(u64, Link)>,
}

impl Application for Chain {
    /// A unique number, and the last link that any client had seen.
    type Command = (u64, Link);
    /// The link of the command, and the new one.
    type Reply = (Link, Link);
    /// The last link that any client had seen.
    type Query = Link;
    /// That link, and the present one.
    type QueryReply = (Link, Link);
    /// The number of a command, and the link after it.
    type Notification = (u64, Link);

    fn apply(&mut self, entry: EntryMeta, (number, seen): &Self::Command) -> Self::Reply {
        let hash = Rng::new(self.last.hash ^ number).next();
        self.last = Link { count: self.last.count + 1, index: entry.index, hash };
        self.unreported.push_back((*number, self.last));
        (*seen, self.last)
    }

    fn next_notification(&mut self) -> Option<(u64, Link)> {
        self.unreported.pop_front()
    }

    fn query(&self, _: Timestamp, seen: &Link) -> (Link, Link) {
        (*seen, self.last)
    }

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode(&self.last, sink)
    }

    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        self.last = codec::decode_exact(bytes)?;
        Ok(())
    }
}

/// A machine inside the cluster.
pub trait Shape: HostedMachine<Settings: Configure> + 'static {
    /// The capacities of each group.
    type Space: Space;

    /// Draws the number of groups, and settings that the cluster adapts to each node.
    fn draw(rng: &mut SimRng) -> (u64, Self::Settings);

    /// A request to a group.
    fn to_group(group: GroupId, request: GroupRequest) -> Self::Request;

    /// The group of an event, and the event of that group.
    fn split(event: Self::Event<'_>) -> (GroupId, GroupEvent);

    /// The replicas of all groups.
    fn replicas(&self) -> impl Iterator<Item = &Group<Self::Space>>;

    /// What a report shows of it.
    fn view(&self) -> NodeView;
}

impl<S: Space> Shape for Group<S> {
    type Space = S;

    fn draw(rng: &mut SimRng) -> (u64, Self::Settings) {
        let settings = replicated::Settings::new(NodeId::new(1), &[NodeId::new(1)]);
        let settings = replicated::Settings { snapshot_entries: rng.choose(&[8, 32]), ..settings };
        (1, vary_snapshots(settings, &mut Rng::new(rng.below(u64::MAX))))
    }

    fn to_group(_: GroupId, request: GroupRequest) -> Self::Request {
        request
    }

    fn split(event: Self::Event<'_>) -> (GroupId, GroupEvent) {
        (GroupId::default(), event)
    }

    fn replicas(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self)
    }

    fn view(&self) -> NodeView {
        let Chain { last, .. } = self.application();
        views::raft(&self.status()).field("commands", &last.count)
    }
}

/// Some runs keep entries before their snapshots, and some write a snapshot for followers only when one needs
/// it. Half of them have the log on the disk, with a limit of a few entries, of some windows, or none.
pub(crate) fn vary_snapshots<S: Space>(
    mut settings: replicated::Settings<S>,
    rng: &mut Rng,
) -> replicated::Settings<S> {
    settings.raft.trailing_entries = [0, 0, 1, 2, 9, 60][rng.below(6) as usize];
    settings.is_state_durable = rng.below(3) == 0;
    settings.log_bytes = [0, 0, 0, 300, 20_000, 1 << 30][rng.below(6) as usize];
    settings
}
