//! The machine inside the cluster: a replicated chain of hashes.

use crate::checks::replicated::vary_snapshots;
use crate::views;
use quorate::cluster::Cluster;
use quorate::space::Heap;
use quorate::{NodeId, Replicated, Rng, replicated};
use quorate_sim::{NodeView, SimRng};
use quorate_support::chain::Chain;

/// The machine of each node.
pub type ReplicatedChain = Replicated<Chain, ChainSpace, 16, 8>;
pub(super) type ChainSpace = Heap<20, 64, 64>;
pub(super) type Node = Cluster<ReplicatedChain>;

/// Draws settings, which the cluster adapts to each node.
pub(super) fn draw_settings(rng: &mut SimRng) -> replicated::Settings<ChainSpace> {
    let mut settings = replicated::Settings::new(NodeId::new(1), &[NodeId::new(1)]);
    settings.snapshot_entries = rng.choose(&[8, 32]);
    vary_snapshots(settings, &mut Rng::new(rng.below(u64::MAX)))
}

pub(super) fn view(replica: &ReplicatedChain) -> NodeView {
    views::raft(&replica.status()).field("commands", &replica.application().last.count)
}
