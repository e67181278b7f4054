//! The state that `pump` stores. This file names no chip, so that build.rs can check its types.

use postcard::experimental::max_size::MaxSize;
use quorate_embassy::{EntryMeta, State, WithLocks};

/// The state of the cluster.
pub type Station = WithLocks<Runs>;

/// How often the pump has run.
#[derive(Debug, Default, MaxSize, serde::Serialize, serde::Deserialize)]
pub struct Runs(pub u64);

impl State for Runs {
    type Command = ();
    type Reply = u64;

    fn apply(&mut self, _: EntryMeta, (): &()) -> u64 {
        self.0 += 1;
        self.0
    }
}
