//! A pump that one board at a time may run: a lock beside a state. `pump` and `remote` share this file.

pub use crate::runs::{Runs, Station};

use core::time::Duration;
use embassy_futures::select::{Either, select};
use embassy_nrf::gpio::{Input, Output};
use quorate_embassy::{Handle, Lock};

/// A failed holder keeps the lock for this long. The tests on emulated boards set a shorter lease.
const LEASE: Duration = Duration::from_secs(crate::number_or(option_env!("PUMP_LEASE_SECONDS"), 60));
/// The time that the pump takes to stop.
const TRAVEL: embassy_time::Duration = embassy_time::Duration::from_millis(500);

/// The lock of the pump.
pub const fn lock(station: &Handle<Station>) -> Lock<'_, Station> {
    Lock::new(station, "pump", LEASE).with_output(TRAVEL)
}

/// Runs the pump while the button is held, and counts each run. The LED stands for the pump.
pub async fn operate(
    station: &Handle<Station>,
    lock: &Lock<'_, Station>,
    mut button: Input<'_>,
    mut led: Output<'_>,
) -> ! {
    loop {
        button.wait_for_low().await;
        let Either::Second(guard) = select(button.wait_for_high(), lock.acquire()).await else { continue };
        defmt::info!("pumping with token {=u64}", guard.token().get());

        led.set_low();
        select(button.wait_for_high(), guard.lost()).await;
        led.set_high();
        drop(guard);

        // A command can outlast the lease, so it waits until the pump is off.
        defmt::info!("runs: {}", station.command_state(()).await);
    }
}
