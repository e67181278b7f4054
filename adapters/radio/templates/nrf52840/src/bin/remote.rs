//! A board that takes the lock of `pump.rs` without voting, and keeps its receiver off otherwise. Give it an
//! ID such as 31.
#![no_std]
#![no_main]

use boards::pump::{self, Station};
use embassy_futures::select::select;
use quorate_embassy::{Client, Error, Lock};

static STATION: Client<Station> = Client::new();
static PUMP: Lock<Station> = pump::lock(STATION.handle());

#[embassy_executor::task]
async fn client(board: boards::Board) {
    let client =
        core::pin::pin!(STATION.run(&board.config, board.radio, board.rng, board.watchdog, &[1, 2, 3]));
    let send = async { boards::report(Error::<()>::from(client.await)) };
    let renew = async { boards::report(PUMP.run().await) };
    select(send, renew).await;
}

#[embassy_executor::main]
async fn main(spawner: embassy_executor::Spawner) {
    let boards::Parts { board, button, led, .. } = boards::init().await;
    spawner.spawn(defmt::unwrap!(client(board).ok()));

    pump::operate(&STATION, &PUMP, button, led).await
}
