//! Connects a computer that runs `quorate-gateway` to the radio, through the USB port of the DK's debugger.
//! This board needs no ID, and its image holds no key.
#![no_std]
#![no_main]

use embassy_nrf::buffered_uarte::{BufferedUarte, InterruptHandler};
use embassy_nrf::{bind_interrupts, peripherals::UARTE0, rng::Rng, uarte};

bind_interrupts!(struct Irqs { UARTE0 => InterruptHandler<UARTE0>; });

#[embassy_executor::main]
async fn main(_spawner: embassy_executor::Spawner) {
    let (chip, watchdog) = boards::start_chip();

    let mut config = uarte::Config::default();
    config.baudrate = uarte::Baudrate::Baud115200;
    let mut receive_buffer = [0; 512];
    let mut send_buffer = [0; 256];
    let uart = BufferedUarte::new(
        chip.UARTE0,
        chip.TIMER0,
        chip.PPI_CH0,
        chip.PPI_CH1,
        chip.PPI_GROUP0,
        chip.P0_08,
        chip.P0_06,
        Irqs,
        config,
        &mut receive_buffer,
        &mut send_buffer,
    );
    let (reader, writer) = uart.split();

    let radio = boards::start_radio(chip.RADIO);
    quorate_embassy::bridge(radio, Rng::new_blocking(chip.RNG), watchdog, reader, writer).await
}
