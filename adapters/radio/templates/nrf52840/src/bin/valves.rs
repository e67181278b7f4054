//! Each board has a valve, of which at most one is open. Its button opens or closes it.
//! `../valves.rs` has the state.
#![no_std]
#![no_main]

use boards::valves::{self, Valves};
use core::pin::pin;
use quorate_embassy::{ExclusiveOutput, Voter};

static VALVES: Voter<Valves, { boards::VOTERS }, false, 1088> = Voter::new();

#[embassy_executor::main]
async fn main(_spawner: embassy_executor::Spawner) {
    let boards::Parts { board, membership, mut button, mut led } = boards::init().await;
    let me = board.config.id.get() as u32;
    // The LED stands for the valve, and is lit while its pin is low.
    let set_pin = |is_open: bool| led.set_level((!is_open).into());
    let valve = ExclusiveOutput::new(&VALVES, &board, valves::TRAVEL, set_pin)
        .unwrap_or_else(|error| boards::report(error));
    let show = |state: Option<&Valves>| valve.show(state.map(|valves| &valves.open));

    // Without `pin!`, the memory of the voter may be copied on the stack.
    let voter = pin!(VALVES.run(board, membership, show));
    let vote = async { boards::report(voter.await) };
    let press = async {
        loop {
            button.wait_for_falling_edge().await;
            let owner = if valve.is_owner() { None } else { Some(me) };
            defmt::info!("command: {}", VALVES.command(owner).await);
        }
    };
    embassy_futures::select::select3(vote, valve.run(), press).await;
}
