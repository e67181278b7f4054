//! The machine inside the cluster: a replicated chain of hashes.

use crate::checks::replicated::vary_snapshots;
use crate::views;
use quorate::cluster::Cluster;
use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::space::Heap;
use quorate::{Application, EntryMeta, Index, NodeId, Replicated, Rng, Timestamp, replicated};
use quorate_sim::{NodeView, SimRng};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// The machine of each node.
pub type ReplicatedChain = Replicated<Chain, ChainSpace, 16, 8>;
pub(super) type ChainSpace = Heap<20, 64, 64>;
pub(super) type Node = Cluster<ReplicatedChain>;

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
        self.last = Link { count: self.last.count + 1, index: entry.index.to_log(), hash };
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

/// Draws settings, which the cluster adapts to each node.
pub(super) fn draw_settings(rng: &mut SimRng) -> replicated::Settings<ChainSpace> {
    let settings = replicated::Settings::new(NodeId::new(1), &[NodeId::new(1)]);
    let settings = replicated::Settings { snapshot_entries: rng.choose(&[8, 32]), ..settings };
    vary_snapshots(settings, &mut Rng::new(rng.below(u64::MAX)))
}

pub(super) fn view(replica: &ReplicatedChain) -> NodeView {
    views::raft(&replica.status()).field("commands", &replica.application().last.count)
}
