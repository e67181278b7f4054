//! The lock service as on a small chip: types, settings and random requests.

use core::time::Duration;
use quorate::lock_service::{Command, LockTable, Name, Query, SessionId, Token, Ttl, Wait};
use quorate::raft::Config;
use quorate::replicated::{Replicated, Request, Settings};
use quorate::{Instant, Machine, NodeId, Rng, Space};

/// A node with up to four sessions, locks and waiting clients. A name of 32 bytes gives a command of 60
/// bytes.
pub type LockNode<S> = Replicated<LockTable<S, 4, 4, 4, 32>, S, 4, 4>;

/// Length of each run, and seeds with the digest of all outputs. Fixed and heap collections must give the
/// same digest, in every build and on every platform.
pub const STEPS: u32 = 20_000;
pub const DIGESTS: [(u64, u64); 3] =
    [(1, 0x2A35_2D8F_B7C1_F0E9), (2, 0xB3F1_B19F_4009_340D), (3, 0x9003_B924_0F54_7780)];

/// Settings for messages of at most two small frames.
pub fn settings<S: Space>(id: NodeId) -> Settings<S> {
    let raft = Config {
        append_bytes: 192,
        inflight_bytes: 384,
        record_bytes: 1024,
        window_bytes: 2048,
        saves_idle_commit: false,
        ..Config::new(id, &[1, 2, 3].map(NodeId::new))
    };
    Settings::with_raft(raft)
}

/// Makes a random request, which the node may refuse.
pub fn make_random_request<S: Space>(rng: &mut Rng, now: Instant, node: &mut LockNode<S>) {
    // Sessions and tokens are log indexes, so some of these numbers are valid.
    let session = SessionId::new(rng.below(node.applied().get() + 2));
    let token = Token::new(rng.below(node.applied().get() + 2));
    let name = Name::new([b'a' + rng.below(6) as u8; 20]).expect("short enough");
    let wait = match rng.below(3) {
        0 => Wait::No,
        1 => Wait::AtMost(Duration::from_millis(rng.below(500))),
        _ => Wait::Unlimited,
    };
    let ttl = Ttl::new(Duration::from_millis(200 + rng.below(2_000))).unwrap_or(Ttl::MAX);
    let request = match rng.below(8) {
        0 => Request::Query(Query::Totals),
        1 => Request::Command(Command::Open { client: rng.below(6), ttl }),
        2 => Request::Command(Command::Renew { session }),
        3..6 => Request::Command(Command::Acquire { session, name, wait }),
        6 => Request::Command(Command::Release { session, name, token }),
        _ => Request::Command(Command::Cancel { session, name }),
    };
    let _ = node.request(now, request);
}
