//! Up to seven boards share a pump, and count its runs. Each runs it while its button is held. A broken board
//! can be replaced. `../runs.rs` has the state, and `../pump.rs` the lock.
#![no_std]
#![no_main]

use boards::pump::{self, Station};
use core::pin::pin;
use embassy_futures::select::select3;
use quorate_embassy::{Lock, Voter};

static STATION: Voter<Station, 8, true> = Voter::new();
static PUMP: Lock<Station> = pump::lock(STATION.handle());

#[embassy_executor::main]
async fn main(_spawner: embassy_executor::Spawner) {
    let boards::Parts { board, membership, button, led } = boards::init().await;

    // Without `pin!`, the memory of the voter may be copied on the stack.
    let voter = pin!(STATION.run(board, membership, |_| {}));
    let vote = async { boards::report(voter.await) };
    let renew = async { boards::report(PUMP.run().await) };
    select3(vote, renew, pump::operate(&STATION, &PUMP, button, led)).await;
}
