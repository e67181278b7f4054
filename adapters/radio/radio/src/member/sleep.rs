//! When an idle follower switches its receiver off.
//!
//! A *beacon* is a heartbeat after which the leader has nothing to send. The follower then listens only
//! around the times of the next heartbeats. Any other message keeps the follower awake until the next beacon.
//! A follower also stays awake after several missed heartbeats, so that all voters listen before the first
//! one starts an election.
//!
//! Sleeping can only lose frames, so safety does not depend on this module.

use crate::config::Timing;
use quorate::Instant;

/// Heartbeats that a follower may miss before it stays awake.
const MAX_MISSED: u64 = 5;
/// Two clocks differ by less than one part in this many.
const DRIFT_DIVISOR: u64 = 2_048;

/// What to do with the receiver until the next call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receiver {
    /// False if the receiver may be switched off.
    pub is_on: bool,
    /// The time of the next call, unless a frame or a request comes before. `None` if nothing is due.
    pub until: Option<Instant>,
}

/// The sleep schedule of a follower. Times are in microseconds.
#[derive(Debug)]
pub(super) struct Sleep {
    is_enabled: bool,
    /// The arrival of the last beacon, unless another message has come since.
    beacon_at: Option<u64>,
    /// The arrival of the last frame for any board. A heartbeat for this follower may be right behind it.
    overheard_at: u64,
    /// The receiver stays on until this time to hear an answer, even if a beacon arrives.
    listens_until: u64,
    /// The same for the answer of the leader about contact, which ends the wait.
    pub(super) contact_until: u64,
}

impl Sleep {
    pub(super) const fn new(is_enabled: bool) -> Self {
        Self { is_enabled, beacon_at: None, overheard_at: 0, listens_until: 0, contact_until: 0 }
    }

    pub(super) const fn on_frame(&mut self, now: Instant) {
        self.overheard_at = now.as_micros();
    }

    pub(super) fn on_message(&mut self, now: Instant, is_beacon: bool) {
        self.beacon_at = (self.is_enabled && is_beacon).then_some(now.as_micros());
    }

    pub(super) const fn stay_awake(&mut self) {
        self.beacon_at = None;
    }

    pub(super) const fn listen(&mut self, now: Instant, micros: u64) {
        self.listens_until = now.as_micros() + micros;
    }

    /// Decides whether the receiver has to be on now, and until when. After a beacon, the follower listens
    /// only in a window around each expected heartbeat.
    pub(super) fn receiver(&self, now: Instant, timing: &Timing) -> Receiver {
        let until = |is_on, micros| Receiver { is_on, until: Some(Instant::from_micros(micros)) };
        let now = now.as_micros();
        let listens_until = self.listens_until.max(self.contact_until);
        if self.is_enabled && now < listens_until {
            return until(true, listens_until);
        }

        // Find the first listening window that has not ended. Each is wider than the last, to allow for
        // drift.
        if let Some(mut expected) = self.beacon_at {
            let mut margin = timing.slot;
            for _ in 0..MAX_MISSED {
                expected += timing.heartbeat;
                margin += timing.heartbeat / DRIFT_DIVISOR;

                // The arrival time of a frame is its end, and a heartbeat is about as long as a slot.
                let window_start = expected - margin - timing.slot;
                let mut window_end = expected + margin;
                // Another frame in the window may have delayed the heartbeat, so listen longer.
                if (window_start..window_end).contains(&self.overheard_at) {
                    window_end += timing.round_trip;
                }
                if now < window_end {
                    return if now < window_start {
                        until(false, window_start)
                    } else {
                        until(true, window_end)
                    };
                }
            }
        }

        Receiver { is_on: true, until: None }
    }
}
