//! Checks on simulated boards that the template `valves` never has two valves open at once.
//!
//! ```text
//! cargo run --release -p quorate-radio-sim --example valves -- 2000
//! ```

#[path = "../../templates/nrf52840/src/valves.rs"]
mod valves;

use embassy_futures::select::{Either3, select3};
use quorate_embassy::{Error, Membership, Radio, Region, Voter, Watchdog};
use quorate_radio_sim::{Firmware, Hardware, NorError, Outputs, Pins};
use std::process::ExitCode;
use std::time::Duration;
use valves::{Valve, Valves};

const SEEDS_PER_LINE: u64 = 100;

/// A departure from the template, which the check has to find.
#[derive(Clone, Copy, Default)]
struct Mistake {
    ignores_lost_contact: bool,
    handover_shortened_by: embassy_time::Duration,
}

/// The program of `bin/valves.rs`, with the pins of the simulator.
async fn program(board: Hardware, pins: Pins, mistake: Mistake) -> Error<NorError> {
    let voter = Voter::<Valves, 3>::new();
    let me = board.config.id.get() as u8;
    let timeouts = board.config.timeouts(board.radio.phy(), 3);
    let handover = quorate_embassy::handover(&timeouts, board.watchdog.timeout(), valves::TRAVEL);
    let valve = Valve::new(me, handover - mistake.handover_shortened_by, |is_open| pins.set(is_open));
    let show = |state: Option<&Valves>| {
        if state.is_some() || !mistake.ignores_lost_contact {
            valve.show(state);
        }
    };

    let vote = voter.run(board, Membership::Founder(&[1, 2, 3]), show);
    let press = async {
        loop {
            pins.pressed().await;
            let _ = voter.command(valve.toggle()).await;
        }
    };
    let (Either3::First(error) | Either3::Third(error)) = select3(vote, valve.run(), press).await;
    error
}

fn firmware(mistake: Mistake) -> Firmware {
    let at_most_one = |valves: &[u32]| valves.iter().sum::<u32>() <= 1;
    let outputs = Outputs::new(async move |board, pins| program(board, pins, mistake).await, at_most_one)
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
    let firmware =
        firmware(Mistake::default()).configure(|config| *config = config.clone().with_keys([7; 32], None));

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

    fn assert_found(mistake: Mistake) {
        let violation = firmware(mistake).check(0..10).expect_err("two valves are open");
        assert!(violation.message.contains("break the invariant"), "{violation}");
    }

    /// A board cannot check its types, so firmware with other ones would misread its flash and its peers.
    #[test]
    #[cfg(not(quorate_narrow))]
    fn stored_types_keep_their_layout() {
        let schemas = std::path::Path::new("../templates/nrf52840/schemas");
        quorate_sim::check_schema::<Valves>(schemas.join("valves.txt"));
        quorate_sim::check_schema::<<Valves as quorate::State>::Command>(schemas.join("command.txt"));
    }

    #[test]
    fn two_valves_are_never_open_at_once() {
        assert_eq!(firmware(Mistake::default()).check(0..3), Ok(()));
    }

    #[test]
    fn valve_that_stays_open_without_contact_is_found() {
        assert_found(Mistake { ignores_lost_contact: true, ..Mistake::default() });
    }

    #[test]
    fn handover_without_watchdog_and_travel_is_found() {
        let handover_shortened_by = embassy_time::Duration::from_secs(2) + valves::TRAVEL;
        assert_found(Mistake { handover_shortened_by, ..Mistake::default() });
    }
}
