//! Three boards count the presses of their buttons in a register. An LED shows an odd count.
#![no_std]
#![no_main]

use boards::presses::Presses;
use quorate_embassy::Register;

static PRESSES: Register<Presses, 3> = Register::new();

#[embassy_executor::main]
async fn main(_spawner: embassy_executor::Spawner) {
    let boards::Parts { board, mut button, mut led, .. } = boards::init().await;

    let count = async {
        loop {
            button.wait_for_falling_edge().await;
            match PRESSES.update(|presses| presses.checked_add(1)).await {
                Ok(Ok(presses) | Err(presses)) => {
                    defmt::info!("presses: {=u64}", presses);
                    led.set_level((presses % 2 == 0).into());
                }
                Err(error) => defmt::info!("failed: {}", error),
            }
        }
    };

    embassy_futures::select::select(async { boards::report(PRESSES.run(board, &[1, 2, 3]).await) }, count)
        .await;
}
