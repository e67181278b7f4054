//! Up to seven boards share a pump. Each runs it while its button is held. A broken board can be replaced.
#![no_std]
#![no_main]

use core::time::Duration;
use embassy_futures::select::{select, select3};
use quorate_embassy::{Lock, Locks, Voter};

static LOCKS: Voter<Locks, 8, true> = Voter::new();
static PUMP: Lock = Lock::new(LOCKS.handle(), "pump", Duration::from_secs(LEASE_SECONDS));

/// A failed holder keeps the lock for this long. The tests on emulated boards set a shorter lease.
const LEASE_SECONDS: u64 = boards::number_or(option_env!("PUMP_LEASE_SECONDS"), 60);

#[embassy_executor::main]
async fn main(_spawner: embassy_executor::Spawner) {
    let boards::Parts { board, membership, mut button, mut led } = boards::init();

    let vote = async { boards::report(LOCKS.run(board, membership, |_| {}).await) };
    let pump = async {
        loop {
            button.wait_for_low().await;
            let guard = PUMP.acquire().await;
            defmt::info!("pumping with token {=u64}", guard.token().get());
            led.set_low();
            select(button.wait_for_high(), guard.lost()).await;
            led.set_high();
        }
    };

    select3(vote, PUMP.run(), pump).await;
}
