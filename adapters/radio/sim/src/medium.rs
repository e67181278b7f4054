//! A shared radio channel in virtual time.

use lora_modulation::{Bandwidth, BaseBandModulationParams, CodingRate, SpreadingFactor};
use quorate::{Instant, Rng};
use quorate_embassy::Phy;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

/// A station on the channel, numbered from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Station(pub usize);

/// The properties of the channel.
#[derive(Clone, Debug, PartialEq)]
pub struct Conditions {
    /// With `preamble`, this decides the airtime of a frame.
    pub bits_per_second: u32,
    /// Bytes before each frame.
    pub preamble: u32,
    /// If set, the radios use LoRa, and this decides the airtime instead of the two fields above.
    pub lora: Option<BaseBandModulationParams>,
    /// Time until other stations can sense a frame. Two frames that start within this time collide.
    pub sensing_delay: Duration,
    /// Probability from 0 to 1 that a receiver loses a frame, independent of the others.
    pub loss: f64,
    /// Probability from 0 to 1 that a receiver gets a frame with wrong bits.
    pub corruption: f64,
    /// The longest delay beyond the airtime.
    pub delay: Duration,
    /// Length of the longest frame in bytes. A longer one takes airtime but is not received.
    pub mtu: usize,
    /// The longest time that a board needs for a received frame. Each board draws a time of its own from the
    /// seed. Meanwhile it hears nothing, sends nothing, and runs no task.
    pub processing: Duration,
}

impl Default for Conditions {
    /// IEEE 802.15.4 at 2.4 GHz, without loss: 250 kbit/s, 6 bytes before each frame, 192 µs to turn around.
    /// A board needs up to 1 ms for a frame, which is about the time of an nRF52840 with a key.
    fn default() -> Self {
        Self {
            bits_per_second: 250_000,
            preamble: 6,
            lora: None,
            sensing_delay: Duration::from_micros(192),
            loss: 0.0,
            corruption: 0.0,
            delay: Duration::ZERO,
            mtu: 127,
            processing: Duration::from_millis(1),
        }
    }
}

impl Conditions {
    /// The default channel with this share of lost frames, for runs under faults. The seed chooses
    /// boards that need up to 0, 1, 2 or 3 ms for a frame.
    #[doc(hidden)]
    pub fn drawn(loss: f64, seed: u64) -> Self {
        let processing = Duration::from_millis(Rng::new(seed).below(4));
        Self { loss, processing, ..Self::default() }
    }

    /// LoRa at 125 kHz with a coding rate of 4/5, without loss. The duty cycle is a setting of each board.
    ///
    /// # Panics
    /// The spreading factor is not from 7 to 12.
    #[must_use]
    pub fn lora(spreading_factor: u8) -> Self {
        let factor = match spreading_factor {
            7 => SpreadingFactor::_7,
            8 => SpreadingFactor::_8,
            9 => SpreadingFactor::_9,
            10 => SpreadingFactor::_10,
            11 => SpreadingFactor::_11,
            12 => SpreadingFactor::_12,
            _ => panic!("the spreading factor must be from 7 to 12"),
        };
        let rate = BaseBandModulationParams::new(factor, Bandwidth::_125KHz, CodingRate::_4_5);
        let conditions = Self { lora: Some(rate), ..Self::default() };
        Self { sensing_delay: Duration::from_micros(conditions.phy().turnaround_micros.into()), ..conditions }
    }

    /// The timing that the radios report to their boards.
    #[must_use]
    pub fn phy(&self) -> Phy {
        if let Some(rate) = self.lora {
            let symbol_micros = rate.symbols_to_ms(1_000);
            return Phy::lora(symbol_micros, |bytes| self.airtime(bytes.into()).as_micros() as u32);
        }

        // A board also allows for two bytes of the hardware's checksum.
        Phy::new(self.bits_per_second, self.preamble + 2, self.sensing_delay.as_micros() as u32)
    }

    /// The airtime of a frame of this length.
    #[must_use]
    pub fn airtime(&self, bytes: usize) -> Duration {
        if let Some(rate) = self.lora {
            // As in the binding, a frame has a preamble of eight symbols and an explicit header.
            let micros = rate.time_on_air_us(Some(8), true, bytes.try_into().unwrap_or(u8::MAX));
            return Duration::from_micros(micros.into());
        }

        let bits = (bytes as u64 + u64::from(self.preamble)) * 8;
        Duration::from_micros((bits * 1_000_000).div_ceil(u64::from(self.bits_per_second.max(1))))
    }
}

/// The fate of frames, counted for each station that could have received them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counters {
    /// Frames sent.
    pub sent: u64,
    /// Their airtime in microseconds.
    pub airtime_micros: u64,
    /// Frames received, including corrupted ones.
    pub arrived: u64,
    /// Frames lost at random.
    pub lost: u64,
    /// Frames lost in a collision, or because the receiver was sending.
    pub collided: u64,
    /// Frames lost to jamming.
    pub jammed: u64,
    /// Frames from another partition.
    pub partitioned: u64,
    /// Frames received with wrong bits.
    pub corrupted: u64,
    /// Frames that were too long.
    pub oversized: u64,
}

/// The arrival of a frame at a station.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Arrival {
    pub at: Instant,
    pub to: Station,
    /// The bytes of the frame, possibly corrupted.
    pub frame: Vec<u8>,
}

/// Another station is sending: retry later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChannelBusy;

/// A frame that is being sent.
#[derive(Debug)]
struct Transmission {
    from: Station,
    start: Instant,
    end: Instant,
    frame: Vec<u8>,
    /// What happens to it at each station.
    receptions: Vec<Reception>,
}

/// The state of a frame at a station. A later variant replaces an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reception {
    Clear,
    Collided,
    /// The station or the sender was jammed meanwhile.
    Jammed,
    OutOfRange,
}

impl Transmission {
    fn reaches(&self, station: Station) -> bool {
        self.receptions.get(station.0).is_some_and(|reception| *reception != Reception::OutOfRange)
    }

    fn spoil(&mut self, station: Station, by: Reception) {
        if let Some(reception) = self.receptions.get_mut(station.0) {
            *reception = by.max(*reception);
        }
    }
}

/// A shared channel. A station receives frames of its own partition, unless it is sending or jammed.
#[derive(Debug)]
pub struct Medium {
    conditions: Conditions,
    rng: Rng,
    now: Instant,
    /// The partition of each station.
    partitions: Vec<u8>,
    jammed: BTreeSet<Station>,
    /// Senders, each with a station that does not hear it.
    cuts: BTreeSet<(Station, Station)>,
    transmissions: Vec<Transmission>,
    /// In the order of their times.
    arrivals: VecDeque<Arrival>,
    counters: Counters,
}

impl Medium {
    /// A channel with this many stations.
    #[must_use]
    pub(crate) fn new(conditions: Conditions, stations: usize, seed: u64) -> Self {
        Self {
            conditions,
            rng: Rng::new(seed ^ 0xA1),
            now: Instant::default(),
            partitions: vec![0; stations],
            jammed: BTreeSet::new(),
            cuts: BTreeSet::new(),
            transmissions: Vec::new(),
            arrivals: VecDeque::new(),
            counters: Counters::default(),
        }
    }

    /// Adds stations up to this one.
    pub(crate) fn extend_to(&mut self, station: Station) {
        self.partitions.resize(self.partitions.len().max(station.0 + 1), 0);
    }

    /// Changes the properties of the channel.
    pub fn conditions_mut(&mut self) -> &mut Conditions {
        &mut self.conditions
    }

    /// The properties of the channel.
    #[must_use]
    pub fn conditions(&self) -> &Conditions {
        &self.conditions
    }

    /// The fate of frames so far.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Starts or stops jamming a station. A jammed station receives nothing, nobody receives it, and it
    /// senses a busy channel.
    pub(crate) fn set_jammed(&mut self, station: Station, jammed: bool) {
        if !jammed {
            self.jammed.remove(&station);
            return;
        }
        self.jammed.insert(station);
        for flight in &mut self.transmissions {
            let spoiled =
                if flight.from == station { 0..self.partitions.len() } else { station.0..station.0 + 1 };
            spoiled.for_each(|to| flight.spoil(Station(to), Reception::Jammed));
        }
    }

    /// Cuts or restores the path from one station to another, in that direction only.
    pub(crate) fn set_cut(&mut self, from: Station, to: Station, is_cut: bool) {
        if is_cut {
            self.cuts.insert((from, to));
        } else {
            self.cuts.remove(&(from, to));
        }
    }

    /// Returns true if a station is jammed.
    #[must_use]
    fn is_jammed(&self, station: Station) -> bool {
        self.jammed.contains(&station)
    }

    /// Puts a station into a partition; all begin in partition 0. Frames on their way are not affected.
    pub(crate) fn set_partition(&mut self, station: Station, partition: u8) {
        if let Some(of) = self.partitions.get_mut(station.0) {
            *of = partition;
        }
    }

    /// Returns true if a station senses a free channel.
    #[must_use]
    fn is_free(&self, now: Instant, station: Station) -> bool {
        let received = |flight: &Transmission| {
            flight.from == station
                || flight.reaches(station) && flight.start.after(self.conditions.sensing_delay) <= now
        };
        !self.is_jammed(station)
            && !self.transmissions.iter().any(|flight| flight.end > now && received(flight))
    }

    /// Sends a frame to all stations in range. Returns the end of its airtime.
    ///
    /// # Errors
    /// The channel is busy, or the station is sending or jammed.
    pub(crate) fn send(&mut self, now: Instant, from: Station, frame: &[u8]) -> Result<Instant, ChannelBusy> {
        self.now = self.now.max(now);
        if !self.is_free(self.now, from) {
            return Err(ChannelBusy);
        }
        let airtime = self.conditions.airtime(frame.len());
        let stations = (0..self.partitions.len()).map(Station);
        let mut flight = Transmission {
            from,
            start: self.now,
            end: self.now.after(airtime),
            frame: frame.to_vec(),
            receptions: stations.clone().map(|to| self.reception(from, to)).collect(),
        };
        for other in self.transmissions.iter_mut().filter(|other| other.end > self.now) {
            // A receiver in range of both senders gets neither frame, and a sender receives nothing.
            for to in stations.clone() {
                if (to == from || flight.reaches(to)) && (to == other.from || other.reaches(to)) {
                    other.spoil(to, Reception::Collided);
                    flight.spoil(to, Reception::Collided);
                }
            }
        }
        self.counters.sent += 1;
        self.counters.airtime_micros += airtime.as_micros() as u64;
        let end = flight.end;
        self.transmissions.push(flight);
        Ok(end)
    }

    /// The time of the next arrival.
    #[must_use]
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let landing = self.transmissions.iter().map(|flight| flight.end).min();
        let arriving = self.arrivals.front().map(|arrival| arrival.at);
        landing.into_iter().chain(arriving).min()
    }

    /// The next frame that has arrived at a station by `now`.
    pub(crate) fn next_arrival(&mut self, now: Instant) -> Option<Arrival> {
        self.now = self.now.max(now);
        while let Some(at) = self.next_finished() {
            let flight = self.transmissions.remove(at);
            self.deliver_to_all(&flight);
        }
        if self.arrivals.front()?.at <= self.now { self.arrivals.pop_front() } else { None }
    }

    /// The transmission that ended first.
    fn next_finished(&self) -> Option<usize> {
        let over = self.transmissions.iter().enumerate().filter(|(_, flight)| flight.end <= self.now);
        over.min_by_key(|(_, flight)| (flight.end, flight.from)).map(|(at, _)| at)
    }

    /// Decides for each receiver whether the frame arrives, and with which bits.
    fn deliver_to_all(&mut self, flight: &Transmission) {
        if flight.frame.len() > self.conditions.mtu {
            self.counters.oversized += 1;
            return;
        }
        for (to, reception) in flight.receptions.iter().enumerate().filter(|(to, _)| *to != flight.from.0) {
            match reception {
                Reception::OutOfRange => self.counters.partitioned += 1,
                Reception::Jammed => self.counters.jammed += 1,
                Reception::Collided => self.counters.collided += 1,
                Reception::Clear if self.happens(self.conditions.loss) => self.counters.lost += 1,
                Reception::Clear => self.deliver(flight, Station(to)),
            }
        }
    }

    fn deliver(&mut self, flight: &Transmission, to: Station) {
        let mut frame = flight.frame.clone();
        if !frame.is_empty() && self.happens(self.conditions.corruption) {
            self.counters.corrupted += 1;
            for _ in 0..=self.rng.below(3) {
                let bit = self.rng.below(frame.len() as u64 * 8) as usize;
                frame[bit / 8] ^= 1 << (bit % 8);
            }
        }
        let late = self.rng.below(self.conditions.delay.as_micros() as u64 + 1);
        let at = flight.end.after(Duration::from_micros(late));
        self.counters.arrived += 1;
        let later = self.arrivals.iter().rev().take_while(|other| other.at > at).count();
        self.arrivals.insert(self.arrivals.len() - later, Arrival { at, to, frame });
    }

    fn reception(&self, from: Station, to: Station) -> Reception {
        if to == from || self.partitions[to.0] != self.partitions[from.0] || self.cuts.contains(&(from, to)) {
            Reception::OutOfRange
        } else if self.is_jammed(to) {
            Reception::Jammed
        } else {
            Reception::Clear
        }
    }

    /// Draws an event of this probability.
    fn happens(&mut self, probability: f64) -> bool {
        /// A number of 53 bits fits a float.
        const WHOLE: u64 = 1 << 53;
        probability > 0.0 && (self.rng.below(WHOLE) as f64) < probability * WHOLE as f64
    }
}

#[cfg(test)]
mod tests;
