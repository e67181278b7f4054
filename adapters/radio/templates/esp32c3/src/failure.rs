//! What the chip does when its program fails.
//!
//! A panic puts the pins in their safe position, logs, and halts. Exceptions and fatal errors are panics too.
//! The watchdog then resets the chip, as it does after a hang.

use embassy_time::{Duration, Instant};
use esp_hal::gpio::{Level, Output, OutputConfig};
use esp_hal::peripherals::{GPIO7, RTC_TIMER};
use esp_hal::rtc_cntl::{Rtc, RwdtStage, RwdtStageAction, SocResetReason};
use portable_atomic::{AtomicU32, Ordering::Relaxed};
use quorate_embassy::HEALTHY_RUN;

/// A board that hangs keeps its pins for at most this long.
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(2);
/// The watchdog counts on an RC oscillator, which esp-hal calibrates at boot and which then drifts with the
/// temperature. So the chip gets a timeout that is a tenth shorter.
const NOMINAL_TIMEOUT_MILLIS: u64 = WATCHDOG_TIMEOUT.as_millis() * 9 / 10;

/// The failures since the last healthy run. A reset does not initialize this memory.
#[esp_hal::ram(unstable(rtc_fast, persistent))]
static FAILURES: AtomicU32 = AtomicU32::new(0);

#[panic_handler]
fn panic(info: &core::panic::PanicInfo) -> ! {
    critical_section::with(|_| {
        // Add your outputs here. Pins float during a reset, so each of them also needs a resistor that pulls
        // it to its safe position.
        // SAFETY: The owner of the pin never runs again, because this critical section does not end.
        let relay = unsafe { GPIO7::steal() };
        let _relay = Output::new(relay, Level::Low, OutputConfig::default());

        esp_println::println!("{info}");
        loop {
            core::hint::spin_loop();
        }
    })
}

/// Counts the last reset if it was a failure, and returns the count. Any other reset clears the count.
pub fn count() -> u32 {
    let has_failed = esp_hal::system::reset_reason() == Some(SocResetReason::CoreRtcWdt);
    let failures = if has_failed { FAILURES.load(Relaxed).saturating_add(1) } else { 0 };
    FAILURES.store(failures, Relaxed);
    failures
}

/// The RTC watchdog of the chip.
pub struct Watchdog(Rtc<'static>);

impl Watchdog {
    pub fn start(timer: RTC_TIMER<'static>) -> Self {
        let mut rtc = Rtc::new(timer);
        let timeout = esp_hal::time::Duration::from_millis(NOMINAL_TIMEOUT_MILLIS);
        rtc.rwdt.set_timeout(RwdtStage::Stage0, timeout);
        rtc.rwdt.enable();
        // This action resets the pins, and spares the RTC domain with the count of failures. It has to follow
        // `enable`, which chooses another action.
        rtc.rwdt.set_stage_action(RwdtStage::Stage0, RwdtStageAction::ResetCore);
        rtc.rwdt.feed();
        Self(rtc)
    }
}

impl quorate_embassy::Watchdog for Watchdog {
    fn timeout(&self) -> Duration {
        WATCHDOG_TIMEOUT
    }

    fn feed(&mut self) {
        self.0.rwdt.feed();
        if Instant::MIN.elapsed() >= HEALTHY_RUN {
            FAILURES.store(0, Relaxed);
        }
    }
}
