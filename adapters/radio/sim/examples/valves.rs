//! Checks on simulated boards that the template `valves` never has two valves open at once.
//!
//! ```text
//! cargo run --profile search -p quorate-radio-sim --example valves -- 2000
//! ```

#[path = "../../templates/nrf52840/src/valves.rs"]
mod valves;

use embassy_futures::select::{Either3, select3};
use quorate_embassy::{Error, ExclusiveOutput, Membership, Region, Voter};
use quorate_radio_sim::{Firmware, Hardware, NorError, Outputs, Pins};
use std::process::ExitCode;
use std::time::Duration;
use valves::Valves;

const SEEDS_PER_LINE: u64 = 100;

/// The program of `bin/valves.rs`, with the pins of the simulator.
async fn program(board: Hardware, pins: Pins) -> Error<NorError> {
    let voter = Voter::<Valves, 3>::new();
    let me = board.config.id.get() as u32;
    let valve = ExclusiveOutput::new(&voter, &board, valves::TRAVEL, |is_open| pins.set(is_open))
        .expect("the watchdog is fast enough");
    let show = |state: Option<&Valves>| valve.show(state.map(|valves| &valves.open));

    let vote = voter.run(board, Membership::Founder(&[1, 2, 3]), show);
    let press = async {
        loop {
            pins.pressed().await;
            let owner = if valve.is_owner() { None } else { Some(me) };
            let _ = voter.command(owner).await;
        }
    };
    let (Either3::First(error) | Either3::Third(error)) = select3(vote, valve.run(), press).await;
    error
}

fn firmware() -> Firmware {
    let at_most_one = |valves: &[u32]| valves.iter().sum::<u32>() <= 1;
    let outputs = Outputs::new(program, at_most_one)
        .travel(valves::TRAVEL.into())
        .longest_fault(Duration::from_secs(16));

    Firmware::new(
        &Voter::<Valves, 3>::new(),
        Region::<0, 0x8000>,
        |rng| [None, Some(1), Some(2), Some(3)][rng.below(4) as usize],
        |_| true,
    )
    .outputs(outputs)
}

fn main() -> ExitCode {
    let Ok(seeds) = std::env::args().nth(1).map_or(Ok(3), |text| text.parse::<u64>()) else {
        eprintln!("usage: valves [NUMBER OF SEEDS]");
        return ExitCode::from(2);
    };
    let firmware = firmware().configure(|config| *config = config.clone().with_keys([7; 32], None));

    for first in (0..seeds).step_by(SEEDS_PER_LINE as usize) {
        let end = seeds.min(first + SEEDS_PER_LINE);
        if let Err(violation) = firmware.check(first..end) {
            eprintln!("{violation}");
            return ExitCode::FAILURE;
        }
        println!("{end} of {seeds} seeds: never two valves open at once");
    }
    ExitCode::SUCCESS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_valves_are_never_open_at_once() {
        assert_eq!(firmware().check(0..1), Ok(()));
    }
}
