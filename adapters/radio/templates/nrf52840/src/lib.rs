//! The hardware of an nRF52840-DK, for the programs in `bin`.
#![no_std]

mod failure;
pub mod presses;
pub mod pump;
mod runs;
pub mod valves;
pub mod valves2;

pub use failure::{Watchdog, report};

use defmt_rtt as _;
use embassy_nrf::config::{Config as Clocks, HfclkSource, LfclkSource};
use embassy_nrf::gpio::{Input, Level, Output, OutputDrive, Pull};
use embassy_nrf::pac::{CLOCK, NVMC, UICR};
use embassy_nrf::{
    Peri, Peripherals, bind_interrupts, mode::Blocking, nvmc::Nvmc, peripherals::RADIO, radio, rng::Rng,
};
use quorate_embassy::{Config, Membership, Region, radio::Ieee802154};

/// The cluster ID and the keys: see build.rs.
#[cfg_attr(not(feature = "auth"), expect(dead_code, reason = "an open image has no keys"))]
mod site {
    include!(concat!(env!("OUT_DIR"), "/site.rs"));
}

/// The records take the flash from this offset to the end. The program must end before it: see memory.x.
pub const RECORDS: u32 = 0xC_0000;
static FOUNDERS: [u64; 7] = [1, 2, 3, 4, 5, 6, 7];

/// The most voters of `valves`: three, unless the build sets `VOTERS`.
pub const VOTERS: usize = number_or(option_env!("VOTERS"), 3) as usize;

bind_interrupts!(struct Irqs { RADIO => radio::InterruptHandler<RADIO>; });

/// The radio and the flash region of this chip. The task of a voter or a client owns them.
pub type Board = quorate_embassy::Board<
    Ieee802154<'static>,
    Rng<'static, Blocking>,
    Watchdog,
    Nvmc<'static>,
    RECORDS,
    0x10_0000,
>;

/// The parts of a board.
pub struct Parts {
    pub board: Board,
    pub membership: Membership<'static>,
    pub button: Input<'static>,
    /// The LED is lit while the pin is low.
    pub led: Output<'static>,
}

/// Starts the chip. All boards run the same image, and read their identity from the first words of
/// UICR.CUSTOMER. `quorate-site id` prints them as a file for `probe-rs download`:
///
/// - word 0: the ID of the board;
/// - word 1: the number of first voters, if that is not 3;
/// - word 2: the ID of the voter that this board replaces, if it joins later.
///
/// A board that keeps failing pauses here, with its pins in their safe position.
pub async fn init() -> Parts {
    let failures = failure::count();
    let (chip, mut watchdog) = start_chip();
    let led = Output::new(chip.P0_13, Level::High, OutputDrive::Standard);
    failure::check_watchdog();
    quorate_embassy::back_off(failures, &mut watchdog).await;

    // A word that was never written reads as all ones.
    let word = |at| Some(UICR.customer(at).read()).filter(|&word| word != u32::MAX);
    let Some(id) = word(0) else {
        defmt::panic!(
            "this board has no ID: write the output of `quorate-site id ID` to id.hex, and run \
             `probe-rs download --chip nRF52840_xxAA --binary-format hex id.hex`"
        )
    };
    let founders = FOUNDERS.get(..word(1).unwrap_or(3) as usize).unwrap_or_default();

    let config = Config::new(site::CLUSTER, id.into());
    #[cfg(feature = "auth")]
    let config = config.with_keys(site::KEY, site::SECOND_KEY);
    #[cfg(feature = "insecure")]
    let config = config.insecure();
    #[cfg(not(any(feature = "auth", feature = "insecure")))]
    compile_error!("anybody could forge frames: enable the feature `auth`, or `insecure`");

    let rng = Rng::new_blocking(chip.RNG);
    rng.set_bias_correction(true);
    let radio = start_radio(chip.RADIO);
    Parts {
        board: Board { config, radio, rng, watchdog, flash: Nvmc::new(chip.NVMC), region: Region },
        membership: word(2).map_or(Membership::Founder(founders), |old| Membership::Replaces(old.into())),
        button: Input::new(chip.P0_11, Pull::Up),
        led,
    }
}

/// Starts the watchdog, the instruction cache and the crystals, for a program that does not call [`init`].
pub fn start_chip() -> (Peripherals, Watchdog) {
    let watchdog = Watchdog::start();

    // The cache is off after a reset, and flash is slower than the processor.
    NVMC.icachecnf().write(|cache| cache.set_cacheen(true));

    // The source of a running clock must not be changed. A bootloader may have started this clock on the RC
    // oscillator, which is too imprecise for leases.
    CLOCK.tasks_lfclkstop().write_value(1);

    let mut clocks = Clocks::default();
    clocks.hfclk_source = HfclkSource::ExternalXtal;
    clocks.lfclk_source = LfclkSource::ExternalXtal;
    (embassy_nrf::init(clocks), watchdog)
}

/// Starts the radio. Set the channel and the power here, so that the bridge has them too.
pub fn start_radio(radio: Peri<'static, RADIO>) -> Ieee802154<'static> {
    Ieee802154::new(radio::ieee802154::Radio::new(radio, Irqs))
}

/// Parses an environment variable of the build. Returns `default` if it is missing or no number.
pub const fn number_or(variable: Option<&str>, default: u64) -> u64 {
    match variable {
        Some(text) if let Ok(number) = u64::from_str_radix(text, 10) => number,
        _ => default,
    }
}

// Saves 4 kB of flash. Remove it if the program copies or divides much.
core::arch::global_asm!(include_str!("builtins.s"), options(raw));
