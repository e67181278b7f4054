//! Each board has a valve, of which at most one is open. Its button opens or closes it.
//! `../valves.rs` has the state, and the pause between two valves.
#![no_std]
#![no_main]

use boards::valves::{self, Valve, Valves};
use core::pin::pin;
use quorate_embassy::{Radio, Voter, Watchdog};

static VALVES: Voter<Valves, { boards::VOTERS }, false, 1024> = Voter::new();

#[embassy_executor::main]
async fn main(_spawner: embassy_executor::Spawner) {
    let boards::Parts { board, membership, mut button, mut led } = boards::init().await;
    let me = board.config.id.get() as u8;
    let timeouts = board.config.timeouts(board.radio.phy(), boards::VOTERS);
    let handover = quorate_embassy::handover(&timeouts, board.watchdog.timeout(), valves::TRAVEL);
    // The LED stands for the valve, and is lit while its pin is low.
    let valve = Valve::new(me, handover, |is_open| led.set_level((!is_open).into()));

    // Without `pin!`, the memory of the voter may be copied on the stack.
    let voter = pin!(VALVES.run(board, membership, |state| valve.show(state)));
    let vote = async { boards::report(voter.await) };
    let press = async {
        loop {
            button.wait_for_falling_edge().await;
            defmt::info!("command: {}", VALVES.command(valve.toggle()).await);
        }
    };
    embassy_futures::select::select3(vote, valve.run(), press).await;
}
