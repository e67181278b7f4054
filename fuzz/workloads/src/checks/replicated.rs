//! Helpers for the workloads of replicated applications.

mod base;
mod modelled;
mod reference;
mod sessions;
mod time;

pub use base::Checked;
pub(crate) use base::{Base, Liveness, ReplicatedClients, repeat_timer, start_timers};
pub(crate) use modelled::{ModelledClients, Node, NodeSpace, Replicas};
pub(crate) use reference::{Model, Reference, agree};
pub(crate) use time::{Stamp, fastest_micros};

use quorate::raft::{CommitPropagation, Config};
use quorate::replicated::Settings;
use quorate::{Rng, Space};
use std::time::Duration;

/// Random settings. All nodes get the same.
pub(crate) fn random_settings<S: Space>(config: Config<S>, rng: &mut Rng) -> Settings<S> {
    let mut settings = Settings::with_raft(config);
    settings.request_timeout = Duration::from_millis(500 + rng.below(2_000) * (1 + rng.below(3)));
    let millis = 50 + rng.below(1_000);
    settings.tick_interval = Duration::from_millis(millis);
    if millis.is_multiple_of(5) {
        // As on a board, which spares its flash and loses many messages.
        settings.tick_interval = Duration::from_secs(120);
        settings.forward_timeout = Some(Duration::from_millis(20 + millis / 10));
    }
    settings.snapshot_entries = 4 + rng.below(40) as usize;
    vary_snapshots(settings, rng)
}

/// Some runs keep entries before their snapshots, and some write a snapshot for followers only when one needs
/// it. Half of them have the log on the disk, with a limit of a few entries, of some windows, or none.
pub(crate) fn vary_snapshots<S: Space>(mut settings: Settings<S>, rng: &mut Rng) -> Settings<S> {
    settings.raft.trailing_entries = [0, 0, 1, 2, 9, 60][rng.below(6) as usize];
    settings.is_state_durable = rng.below(3) == 0;
    settings.log_bytes = [0, 0, 0, 300, 20_000, 1 << 30][rng.below(6) as usize];
    settings
}

/// Random limits for the log and its messages. In half of the runs a few entries fill a message, a record and
/// the window of a follower, and some more may fill the log.
pub(crate) fn random_limits<S: Space>(mut config: Config<S>, rng: &mut Rng) -> Config<S> {
    if rng.below(2) == 0 {
        config.append_bytes = 400 + rng.below(400) as usize;
        config.inflight_bytes = 100 + rng.below(2_000);
        config.record_bytes = config.append_bytes + rng.below(200) as usize;
        if rng.below(2) == 0 {
            config.window_bytes = config.append_bytes as u64 * (3 + rng.below(4));
        }
    }
    if rng.below(4) == 0 {
        config.commit_propagation = CommitPropagation::Piggybacked;
    }
    config
}

/// Random settings for the elections of a node. A deposed leader that checks its quorum seldom or never keeps
/// leading its followers beside the new one. Half of the runs keep the settings that ship.
pub(crate) fn random_elections<S: Space>(config: Config<S>, rng: &mut Rng) -> Config<S> {
    if rng.below(2) == 0 {
        return config;
    }
    let is_slow = rng.below(4) == 0 && (rng.next() >> (config.id.get() % 64)).is_multiple_of(2);
    Config {
        election_timeout: Duration::from_millis((250 + rng.below(100)) * if is_slow { 3 } else { 1 }),
        heartbeat_interval: Duration::from_millis(40 + rng.below(40)),
        pre_vote: rng.below(8) > 0,
        check_quorum: rng.below(3) > 0,
        ..config
    }
}
