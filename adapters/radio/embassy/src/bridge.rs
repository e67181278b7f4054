//! The task of a board that connects a gateway on a serial line to the radio.

use crate::radio::serial::{read_frame, write_frame};
use crate::{CryptoRng, Radio, Watchdog, now, on_clock};
use core::future::pending;
use embassy_futures::select::{Either, select, select3};
use embassy_sync::blocking_mutex::raw::NoopRawMutex;
use embassy_sync::channel::Channel;
use embassy_time::{Duration, Instant, Timer};
use embedded_io_async::{Read, Write};
use quorate_radio::{Bridge, FRAME_BYTES, line};

/// The pause after the radio or the line has failed to receive.
const RECEIVE_PAUSE: Duration = Duration::from_millis(2);

/// A gateway has one request at a time, and a request or a reply has at most four fragments.
type Queue = Channel<NoopRawMutex, heapless::Vec<u8, FRAME_BYTES>, 8>;

/// Passes frames between a radio and the serial line to a host that runs `quorate-gateway`.
///
/// The board needs no ID, key or flash. It keeps listening while it writes to the line. The `reader` has to
/// buffer received bytes. [`Bridge`] describes which frames pass.
pub async fn bridge(
    radio: impl Radio,
    mut rng: impl CryptoRng,
    watchdog: impl Watchdog,
    reader: impl Read,
    writer: impl Write,
) -> ! {
    let to_radio = Queue::new();
    let to_line = Queue::new();

    let radio = run_radio(radio, rng.next_u64(), watchdog, &to_radio, &to_line);
    match select3(radio, read_line(reader, &to_radio), write_line(writer, &to_line)).await {}
}

async fn run_radio(
    mut radio: impl Radio,
    seed: u64,
    mut watchdog: impl Watchdog,
    to_radio: &Queue,
    to_line: &Queue,
) -> ! {
    let mut bridge = Bridge::new(radio.phy(), seed);
    let mut buffer = [0; FRAME_BYTES];
    loop {
        watchdog.feed();
        // During a flood of frames the radio is always ready, and the line would never be served.
        embassy_futures::yield_now().await;

        if let Some(frame) = bridge.transmit(now()) {
            match radio.send(frame).await {
                Ok(()) => bridge.sent(now()),
                Err(_) => bridge.not_sent(now()),
            }
        }

        let deadline = bridge.deadline();
        let until = on_clock(deadline).min(Instant::now().saturating_add(watchdog.timeout() / 2));
        let request = async { if deadline.is_none() { to_radio.receive().await } else { pending().await } };
        let stop = select(request, Timer::at(until));
        match radio.receive_until(&mut buffer, stop).await {
            Either::First(Ok(len)) => {
                let frame = buffer.get(..len).unwrap_or_default();
                let is_passed = bridge.on_radio_frame(now(), frame);
                if is_passed {
                    enqueue(to_line, frame);
                }
            }
            Either::First(Err(_)) => Timer::after(RECEIVE_PAUSE).await,
            Either::Second(Either::First(frame)) => bridge.on_line_frame(now(), &frame),
            Either::Second(Either::Second(())) => {}
        }
    }
}

async fn read_line(mut reader: impl Read, to_radio: &Queue) -> ! {
    let mut decoder = line::Decoder::new();
    let mut buffer = [0; FRAME_BYTES];
    loop {
        match read_frame(&mut reader, &mut decoder, &mut buffer).await {
            Ok(len) => enqueue(to_radio, buffer.get(..len).unwrap_or_default()),
            Err(_) => Timer::after(RECEIVE_PAUSE).await,
        }
        embassy_futures::yield_now().await;
    }
}

async fn write_line(mut writer: impl Write, to_line: &Queue) -> ! {
    loop {
        let frame = to_line.receive().await;
        // The gateway repeats a request whose reply is lost.
        let _ = write_frame(&mut writer, &frame).await;
    }
}

/// Drops the frame if the queue is full.
fn enqueue(queue: &Queue, frame: &[u8]) {
    if let Ok(frame) = heapless::Vec::from_slice(frame) {
        let _ = queue.try_send(frame);
    }
}
