//! The second release of `valves`, which also counts how often a valve was opened.
//! `../valves2.rs` has the state.
#![no_std]
#![no_main]

use boards::valves;
use boards::valves2::Valves;
use core::pin::pin;
use embassy_time::Timer;
use quorate_embassy::{ExclusiveOutput, Voter};

/// Board 1 finishes the upgrade when it has run for this long, so update it last. The tests on emulated
/// boards set a shorter time.
const PROBATION_SECONDS: u64 = boards::number_or(option_env!("PROBATION_SECONDS"), 24 * 3600);

static VALVES: Voter<Valves, { boards::VOTERS }, false, 1088> = Voter::new();

#[embassy_executor::main]
async fn main(_spawner: embassy_executor::Spawner) {
    let boards::Parts { board, membership, mut button, mut led } = boards::init().await;
    let me = board.config.id.get() as u32;
    // The LED stands for the valve, and is lit while its pin is low.
    let set_pin = |is_open: bool| led.set_level((!is_open).into());
    let valve = ExclusiveOutput::new(&VALVES, &board, valves::TRAVEL, set_pin)
        .unwrap_or_else(|error| boards::report(error));
    let show = |state: Option<&Valves>| {
        valve.show(state.map(|valves| &valves.0.open));
        if let Some(valves) = state {
            defmt::info!("{=u64} openings", valves.1);
        }
    };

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
    let finish = async {
        if me == 1 {
            Timer::after_secs(PROBATION_SECONDS).await;
            defmt::info!("upgrade: {}", VALVES.finish_upgrade().await);
        }
        core::future::pending::<()>().await
    };
    embassy_futures::select::select4(vote, valve.run(), press, finish).await;
}
