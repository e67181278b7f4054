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

/// A board that hangs keeps its pins for this long.
pub const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(2);
const WATCHDOG_HZ: u64 = 32_768;

/// The failures since the last healthy run. A reset does not initialize this section.
#[used]
#[unsafe(link_section = ".uninit.FAILURES")]
static FAILURES: AtomicU32 = AtomicU32::new(0);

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
    let failures = if has_failed { FAILURES.load(Relaxed).saturating_add(1) } else { 0 };
    FAILURES.store(failures, Relaxed);
    failures
}

/// The watchdog of the chip. It runs while the processor sleeps, and pauses while a debugger halts it.
pub struct Watchdog(());

impl Watchdog {
    /// Uses the registers, because the driver is available only after the wait for the crystals.
    pub(crate) fn start() -> Self {
        WDT.config().write(|config| {
            config.set_sleep(Sleep::Run);
            config.set_halt(Halt::Pause);
        });
        WDT.crv().write_value((WATCHDOG_TIMEOUT.as_millis() * WATCHDOG_HZ / 1_000) as u32);
        WDT.tasks_start().write_value(1);

        // After a soft reset, the watchdog is still running.
        reload();
        Self(())
    }
}

impl quorate_embassy::Watchdog for Watchdog {
    fn timeout(&self) -> Duration {
        WATCHDOG_TIMEOUT
    }

    fn feed(&mut self) {
        reload();
        if Instant::now().as_ticks() >= const { HEALTHY_RUN.as_ticks() } {
            FAILURES.store(0, Relaxed);
        }
    }
}

fn reload() {
    WDT.rr(0).write(|request| request.set_rr(Rr::Reload));
}
