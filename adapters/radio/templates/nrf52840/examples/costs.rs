//! One program, with and without `--cfg lock` and `--cfg changes`. `fuzz/e2e/boards` compares the sizes.
#![no_std]
#![no_main]

use core::pin::pin;
use embassy_futures::select::select;
use quorate_embassy::Voter;

#[cfg(not(lock))]
type State = boards::pump::Runs;
#[cfg(lock)]
type State = boards::pump::Station;

static VOTER: Voter<State, 4, { cfg!(changes) }> = Voter::new();
#[cfg(lock)]
static LOCK: quorate_embassy::Lock<State> = boards::pump::lock(VOTER.handle());

#[embassy_executor::main]
async fn main(_spawner: embassy_executor::Spawner) {
    let boards::Parts { board, membership, mut button, .. } = boards::init().await;

    // Without `pin!`, the memory of the voter may be copied on the stack.
    let voter = pin!(VOTER.run(board, membership, |_| {}));
    let vote = async { boards::report(voter.await) };
    #[cfg(lock)]
    let vote = select(vote, async { boards::report(LOCK.run().await) });

    let count = async {
        loop {
            button.wait_for_falling_edge().await;
            #[cfg(lock)]
            LOCK.acquire().await.lost().await;
            #[cfg(lock)]
            defmt::info!("runs: {}", VOTER.command_state(()).await);
            #[cfg(not(lock))]
            defmt::info!("runs: {}", VOTER.command(()).await);
        }
    };
    select(vote, count).await;
}
