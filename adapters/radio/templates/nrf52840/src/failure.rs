//! What the chip does when its program fails.
//!
//! A panic, a hard fault or a fatal error puts the pins in their safe position, logs, and halts. The watchdog
//! then resets the chip, as it does after a hang. So a probe has time to read the log, and the next boot can
//! tell a failure from a reset by a debugger or a bootloader.

use core::sync::atomic::{AtomicU32, Ordering::Relaxed};
use embassy_nrf::pac::wdt::vals::{Halt, Rr, Sleep};
use embassy_nrf::pac::{P0, POWER, WDT};
use embassy_time::{Duration, Instant};
use quorate_embassy::HEALTHY_RUN;

/// A board that hangs keeps its pins for this long, unless a bootloader has chosen another timeout.
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(2);
/// `back_off` feeds the watchdog once a second.
const SHORTEST_TIMEOUT: Duration = Duration::from_millis(1_500);
const RELOAD_REGISTERS: usize = 8;

const _: () = assert!(embassy_time::TICK_HZ == 32_768, "the watchdog and the clock count the same ticks");

/// The lowest byte counts the failures since the last healthy run, if the other bytes are those of `MARK`.
///
/// A reset does not initialize this section, but a bootloader or the reset itself may corrupt it. The
/// retained registers of the chip are no alternative, because a reset by the watchdog clears them.
#[used]
#[unsafe(link_section = ".uninit.FAILURES")]
static FAILURES: AtomicU32 = AtomicU32::new(0);
const MARK: u32 = 0xB700_B700;

/// Puts all outputs in their safe position. Add yours here. Pins float during a reset, so each of them also
/// needs a resistor that pulls it to this position.
fn make_pins_safe() {
    P0.outset().write(|pins| pins.set_pin(13, true));
}

/// Puts the pins in their safe position, logs why the board has stopped, and lets the watchdog reset it.
pub fn report(error: impl defmt::Format) -> ! {
    make_pins_safe();
    defmt::error!("stopped: {}", error);
    cortex_m::asm::udf()
}

/// Raises a hard fault, for which a probe prints a backtrace. The texts of panics stay out of the image.
#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    cortex_m::asm::udf()
}

#[cortex_m_rt::exception(trampoline = false)]
unsafe fn HardFault() -> ! {
    halt()
}

/// Handles all other faults, and interrupts without a handler.
#[cortex_m_rt::exception]
unsafe fn DefaultHandler(_number: i16) -> ! {
    halt()
}

/// No task or interrupt runs after this. If the log fails too, the processor locks up, which resets the chip.
fn halt() -> ! {
    cortex_m::interrupt::disable();
    make_pins_safe();
    defmt::error!("halted until the watchdog resets");
    loop {
        cortex_m::asm::wfi();
    }
}

/// Counts the last reset if it was a failure, and returns the count. Any other reset clears the count.
pub(crate) fn count() -> u32 {
    // The register collects reasons until they are written back.
    let reasons = POWER.resetreas().read();
    POWER.resetreas().write_value(reasons);

    let has_failed = reasons.dog() || reasons.lockup();
    let earlier = u8::try_from(FAILURES.load(Relaxed) ^ MARK).unwrap_or(0);
    let failures = if has_failed { earlier.saturating_add(1).into() } else { 0 };
    FAILURES.store(failures ^ MARK, Relaxed);
    failures
}

/// Stops the board if a bootloader or an earlier program has left a watchdog that is of no use. A watchdog
/// that pauses in sleep never ends a hang in which the processor sleeps.
pub(crate) fn check_watchdog() {
    let runs_in_sleep = WDT.config().read().sleep() == Sleep::Run;
    if !runs_in_sleep || timeout() < SHORTEST_TIMEOUT {
        defmt::panic!(
            "the watchdog was already running, and pauses in sleep or expires within 1.5 s: let any \
             bootloader start it with 2 s and `SleepConfig::Run`, and switch the board off and on"
        );
    }
}

/// The watchdog of the chip. It runs while the processor sleeps, and pauses while a debugger halts it.
///
/// A running watchdog ignores new settings, and a soft reset does not stop it. So the settings may be those
/// of a bootloader, or of an earlier program.
pub struct Watchdog(());

impl Watchdog {
    /// Uses the registers, because the driver is available only after the wait for the crystals.
    pub(crate) fn start() -> Self {
        WDT.config().write(|config| {
            config.set_sleep(Sleep::Run);
            config.set_halt(Halt::Pause);
        });
        WDT.crv().write_value(WATCHDOG_TIMEOUT.as_ticks() as u32);
        WDT.tasks_start().write_value(1);

        // A watchdog that was already running may be about to expire.
        reload();
        Self(())
    }
}

impl quorate_embassy::Watchdog for Watchdog {
    fn timeout(&self) -> Duration {
        timeout()
    }

    fn feed(&mut self) {
        reload();
        if Instant::now().as_ticks() >= const { HEALTHY_RUN.as_ticks() } {
            FAILURES.store(0, Relaxed);
        }
    }
}

/// The chip counts one more tick. That is left out, so that a bootloader's 2 s do not exceed a limit of 2 s.
fn timeout() -> Duration {
    Duration::from_ticks(WDT.crv().read().into())
}

/// The watchdog waits for all registers that a bootloader has enabled, and ignores the others.
fn reload() {
    for register in 0..RELOAD_REGISTERS {
        WDT.rr(register).write(|request| request.set_rr(Rr::Reload));
    }
}
