//! The state of `valves2`. This file names no chip, so that build.rs can check its types.

use crate::valves;
use postcard::experimental::max_size::MaxSize;
use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate_embassy::{EntryMeta, State};

/// The state of the first release, and the openings since the upgrade.
#[derive(Debug, Default, MaxSize, serde::Serialize, serde::Deserialize)]
pub struct Valves(pub valves::Valves, pub u64);

impl State for Valves {
    const VERSION: u8 = 2;
    type Command = Option<u32>;
    type Reply = ();

    fn apply(&mut self, entry: EntryMeta, open: &Option<u32>) {
        if entry.version >= 2 && open.is_some() && *open != self.0.open.get() {
            self.1 += 1;
        }
        self.0.apply(entry, open);
    }

    fn encode(&self, version: u8, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        if version == 1 { codec::encode(&self.0, sink) } else { codec::encode(self, sink) }
    }

    fn decode(version: u8, bytes: &[u8]) -> Result<Self, Malformed> {
        if version == 1 { Ok(Self(codec::decode_exact(bytes)?, 0)) } else { codec::decode_exact(bytes) }
    }
}
