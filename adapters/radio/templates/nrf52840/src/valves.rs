//! The state of valves of which at most one is open.
//!
//! This file names no chip. `cargo run -p quorate-radio-sim --example valves` checks it on simulated boards.

use embassy_time::Duration;
use postcard::experimental::max_size::MaxSize;
use quorate_embassy::{EntryMeta, OutputOwner, State};

/// The time that a valve takes to close.
pub const TRAVEL: Duration = Duration::from_millis(500);

#[derive(Debug, Default, MaxSize, serde::Serialize, serde::Deserialize)]
pub struct Valves {
    /// The board whose valve shall be open.
    pub open: OutputOwner,
}

impl State for Valves {
    /// The board whose valve to open, or `None` to close all. A command does no harm twice, so it may be
    /// repeated.
    type Command = Option<u32>;
    type Reply = ();

    fn apply(&mut self, entry: EntryMeta, &board: &Option<u32>) {
        self.open.set(entry, board);
    }
}
