//! Radios on a simulated channel. Like that of an nRF52840, each hears a frame only if it listens to all of
//! it.

use crate::World;
use crate::medium::{Medium, Station};
use crate::world::{end_of_stall, stall};
use embassy_time::Timer;
use quorate::{Instant, Rng};
use quorate_embassy::radio::RadioError;
use quorate_embassy::{Phy, Radio};
use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

/// The time for which a receiver is powered before it hears anything, or before a frame is sent.
const RAMP_UP: Duration = Duration::from_micros(170);

/// The channel, and the receivers on it.
#[derive(Debug)]
pub struct Channel {
    /// Has the conditions, which a test may change at any time, and counts the frames.
    pub medium: Medium,
    /// The last frame that was sent, for somebody who replays it.
    pub last_frame: Vec<u8>,
    /// If set, gets every frame that a board sends.
    pub recording: Option<Vec<Vec<u8>>>,
    pub(crate) now: Instant,
    receivers: Vec<Receiver>,
    seed: u64,
}

#[derive(Debug, Default)]
struct Receiver {
    powered_since: Option<Instant>,
    powered_before: Duration,
    listener: Option<(Instant, Waker)>,
    frame: Option<Vec<u8>>,
}

impl Channel {
    pub(crate) fn new(medium: Medium, seed: u64) -> Self {
        Self {
            medium,
            last_frame: Vec::new(),
            recording: None,
            now: Instant::default(),
            receivers: Vec::new(),
            seed,
        }
    }

    /// The station of a board, which is added at its first use.
    pub(crate) fn station(&mut self, board: usize) -> Station {
        let station = station_of(board);
        self.medium.extend_to(station);
        self.receivers.resize_with(self.receivers.len().max(station.0 + 1), Receiver::default);
        station
    }

    /// The time for which the receiver of a board has been powered.
    #[must_use]
    pub fn powered(&self, board: usize) -> Duration {
        self.receivers.get(station_of(board).0).map_or(Duration::ZERO, |receiver| receiver.powered(self.now))
    }

    /// The microseconds that a station needs for each frame, in all of its boots.
    fn processing_micros(&self, station: Station) -> u64 {
        let longest_micros = self.medium.conditions().processing.as_micros() as u64;
        Rng::new(self.seed.rotate_left(32) ^ station.0 as u64).below(longest_micros + 1)
    }

    pub(crate) fn advance(&mut self, now: Instant) {
        self.now = now;
        while let Some(arrival) = self.medium.next_arrival(now) {
            let airtime = self.medium.conditions().airtime(arrival.frame.len());
            let receiver = &mut self.receivers[arrival.to.0];
            if let Some((_, waker)) =
                receiver.listener.take_if(|(since, _)| since.after(airtime) <= arrival.at)
            {
                receiver.frame = Some(arrival.frame);
                waker.wake();
            }
        }
    }

    fn power_off(&mut self, station: Station) {
        let receiver = &mut self.receivers[station.0];
        *receiver = Receiver { powered_before: receiver.powered(self.now), ..Receiver::default() };
    }
}

impl Receiver {
    fn powered(&self, now: Instant) -> Duration {
        self.powered_before + self.powered_since.map_or(Duration::ZERO, |since| now.since(since))
    }
}

/// The first station is that of [`World::INTERFERENCE`].
const fn station_of(board: usize) -> Station {
    Station(board.wrapping_add(1))
}

/// The radio of a board.
#[derive(Debug)]
pub struct Antenna {
    channel: Rc<RefCell<Channel>>,
    station: Station,
    /// The board has received a frame, and has not spent the time for it yet.
    is_processing: bool,
}

impl Antenna {
    pub(crate) const fn new(channel: Rc<RefCell<Channel>>, station: Station) -> Self {
        Self { channel, station, is_processing: false }
    }

    /// Waits until the board has done its work. The time for a frame passes here, because a chip reads its
    /// clock before it decrypts the frame.
    async fn end_of_work(&mut self) {
        if self.is_processing {
            self.is_processing = false;
            stall(self.channel.borrow().processing_micros(self.station));
        }
        end_of_stall().await;
    }
}

impl Radio for Antenna {
    const MTU: usize = 125;

    fn phy(&self) -> Phy {
        self.channel.borrow().medium.conditions().phy()
    }

    async fn send(&mut self, frame: &[u8]) -> Result<(), RadioError> {
        self.end_of_work().await;
        let airtime = {
            let channel = &mut *self.channel.borrow_mut();
            channel.power_off(self.station);
            channel.receivers[self.station.0].powered_before += RAMP_UP;
            channel.last_frame = frame.to_vec();
            let end = channel.medium.send(channel.now, self.station, frame).map_err(|_| RadioError)?;
            if let Some(recording) = &mut channel.recording
                && self.station != station_of(World::INTERFERENCE)
            {
                recording.push(frame.to_vec());
            }
            end.since(channel.now)
        };
        Timer::after_micros(airtime.as_micros() as u64).await;
        Ok(())
    }

    async fn receive(&mut self, buffer: &mut [u8]) -> Result<usize, RadioError> {
        self.end_of_work().await;
        let listening = Listening(self);
        let len = poll_fn(|context| {
            let channel = &mut *listening.0.channel.borrow_mut();
            let receiver = &mut channel.receivers[listening.0.station.0];
            if let Some(frame) = receiver.frame.take().filter(|frame| frame.len() <= buffer.len()) {
                buffer[..frame.len()].copy_from_slice(&frame);
                return Poll::Ready(frame.len());
            }
            let ready = receiver.powered_since.get_or_insert(channel.now).after(RAMP_UP).max(channel.now);
            receiver.listener.get_or_insert_with(|| (ready, context.waker().clone()));
            Poll::Pending
        })
        .await;

        drop(listening);
        self.is_processing = true;
        Ok(len)
    }

    async fn sleep(&mut self, _: embassy_time::Instant) {
        self.end_of_work().await;
        self.channel.borrow_mut().power_off(self.station);
    }
}

impl Drop for Antenna {
    fn drop(&mut self) {
        self.channel.borrow_mut().power_off(self.station);
    }
}

/// A call of `receive`. Dropping it loses the frame that is being received, except with LoRa.
struct Listening<'a>(&'a Antenna);

impl Drop for Listening<'_> {
    fn drop(&mut self) {
        let mut channel = self.0.channel.borrow_mut();
        if channel.medium.conditions().lora.is_none() {
            let receiver = &mut channel.receivers[self.0.station.0];
            receiver.listener = None;
            receiver.frame = None;
        }
    }
}
