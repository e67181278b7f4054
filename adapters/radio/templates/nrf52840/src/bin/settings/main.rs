//! The button of any board switches all three between a slow and a fast sample interval. The LED shows the
//! fast one.
#![no_std]
#![no_main]

mod firmware;

use core::cell::RefCell;
use embassy_embedded_hal::flash::partition::BlockingPartition;
use embassy_nrf::gpio::{Input, Output};
use embassy_sync::blocking_mutex::NoopMutex;
use firmware::{Device, Settings};
use quorate::two_phase::coordinator::Outcome;

const PARTITION_BYTES: u32 = 64 << 10;
const FAST_MS: u32 = 100;

struct Panel {
    button: Input<'static>,
    led: Output<'static>,
}

impl Device for Panel {
    async fn next_interval_ms(&mut self) -> u32 {
        self.button.wait_for_falling_edge().await;
        if self.led.is_set_low() { Settings::FACTORY.sample_interval_ms } else { FAST_MS }
    }

    fn supports(&self, settings: Settings) -> bool {
        settings.sample_interval_ms >= FAST_MS
    }

    fn apply(&mut self, settings: Settings) {
        self.led.set_level((settings.sample_interval_ms != FAST_MS).into());
    }

    fn show(&mut self, proposed: Settings, outcome: Outcome) {
        defmt::info!("{} ms, committed: {}", proposed.sample_interval_ms, outcome == Outcome::Committed);
    }
}

#[embassy_executor::main]
async fn main(_spawner: embassy_executor::Spawner) {
    let boards::Parts { board, button, led, .. } = boards::init().await;

    let flash = NoopMutex::new(RefCell::new(board.flash));
    let partition =
        |at| BlockingPartition::new(&flash, boards::RECORDS + at * PARTITION_BYTES, PARTITION_BYTES);
    let partitions = [0, 1, 2].map(partition);

    let panel = Panel { button, led };
    let Err(error) =
        firmware::run(board.config, board.radio, board.rng, board.watchdog, partitions, panel).await;
    boards::report(error)
}
