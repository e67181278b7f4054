//! Three ESP32-C3 share a pump. Each runs it while its BOOT button is held.
//!
//! ```sh
//! espflash erase-flash && BOARD_ID=1 cargo run --release      # and 2 and 3 for the others
//! ```
//!
//! Later, leave out `erase-flash`: an erased board cannot return under its ID.
#![no_std]
#![no_main]

mod failure;
mod state;

use core::pin::pin;
use core::time::Duration;
use embassy_futures::select::{Either, select, select3};
use esp_hal::gpio::{Input, InputConfig, Level, Output, OutputConfig, Pull};
use esp_hal::{rng::Trng, timer::timg::TimerGroup};
use esp_println::println;
use esp_radio::wifi::WifiController;
use esp_storage::FlashStorage;
use quorate_embassy::{Board, Config, Lock, Membership, Region, Voter};
use state::Station;

esp_bootloader_esp_idf::esp_app_desc!();

/// The cluster ID and the keys: see build.rs.
mod site {
    include!(concat!(env!("OUT_DIR"), "/site.rs"));
}

const ID: u64 = match u64::from_str_radix(env!("BOARD_ID", "set BOARD_ID to 1, 2 or 3"), 10) {
    Ok(id) => id,
    Err(_) => panic!("BOARD_ID is no number"),
};
const RECORDS: Region<0x1C_0000, 0x20_0000> = Region;
/// The time that the pump takes to stop.
const TRAVEL: embassy_time::Duration = embassy_time::Duration::from_millis(500);

static LOCKS: Voter<Station, 3> = Voter::new();
static PUMP: Lock = Lock::new(LOCKS.handle(), "pump", Duration::from_secs(60)).with_output(TRAVEL);

#[esp_rtos::main]
async fn main(_spawner: embassy_executor::Spawner) {
    let chip = esp_hal::init(esp_hal::Config::default());
    let mut relay = Output::new(chip.GPIO7, Level::Low, OutputConfig::default());
    let mut watchdog = failure::Watchdog::start(chip.RTC_TIMER);
    let failures = failure::count();

    // Only the driver of Wi-Fi allocates.
    esp_alloc::heap_allocator!(size: 72 * 1024);
    esp_rtos::start(TimerGroup::new(chip.TIMG0).timer0, chip.FROM_CPU_INTR0);
    quorate_embassy::back_off(failures, &mut watchdog).await;

    let wifi = WifiController::new(chip.WIFI, Default::default()).expect("Wi-Fi starts");
    let radio = wifi.esp_now();
    radio.set_channel(11).expect("the channel exists");

    let rng = Trng::try_new().expect("Wi-Fi runs, and is the source of entropy");
    let flash = FlashStorage::new(chip.FLASH);
    let config = Config::new(site::CLUSTER, ID).with_keys(site::KEY, site::SECOND_KEY);
    let board = Board { config, radio, rng, watchdog, flash, region: RECORDS };

    let mut button = Input::new(chip.GPIO9, InputConfig::default().with_pull(Pull::Up));

    // Without `pin!`, the memory of the voter may be copied on the stack.
    let voter = pin!(LOCKS.run(board, Membership::Founder(&[1, 2, 3]), |_| {}));
    let vote = async {
        let error = voter.await;
        panic!("stopped: {error}");
    };
    let renew = async {
        let error = PUMP.run().await;
        panic!("stopped: {error}");
    };
    let pump = async {
        loop {
            button.wait_for_low().await;
            let Either::Second(guard) = select(button.wait_for_high(), PUMP.acquire()).await else {
                continue;
            };
            println!("pumping with token {}", guard.token().get());
            relay.set_high();
            select(button.wait_for_high(), guard.lost()).await;
            relay.set_low();
        }
    };

    select3(vote, renew, pump).await;
}
