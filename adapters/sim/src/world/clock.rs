//! The clock of a node, with an offset, a drift and jumps.

use quorate::Instant;

const MILLION: i64 = 1_000_000;

/// Converts the simulated time to the time that a node reads.
#[derive(Clone, Copy, Debug)]
pub struct SkewedClock {
    /// Simulated time when the clock was last set.
    set_at_micros: u64,
    /// Reading of the clock at `set_at_micros`.
    shown_micros: u64,
    /// Drift against the simulated time, in parts per million. A positive drift makes the clock faster.
    drift_ppm: i32,
    has_jumped: bool,
    /// The simulated time at which the clock has made up for its jumps.
    behind_until_micros: u64,
}

impl SkewedClock {
    /// A clock that shows `shown_micros` at the simulated time `now_micros`.
    pub const fn new(now_micros: u64, shown_micros: u64, drift_ppm: i32) -> Self {
        Self { set_at_micros: now_micros, shown_micros, drift_ppm, has_jumped: false, behind_until_micros: 0 }
    }

    /// The reading of the clock at this simulated time.
    pub fn read(&self, now_micros: u64) -> Instant {
        let passed = now_micros.saturating_sub(self.set_at_micros);
        let drift = (passed as i64 * i64::from(self.drift_ppm)).div_euclid(MILLION);
        Instant::from_micros((self.shown_micros + passed).saturating_add_signed(drift))
    }

    /// The reading, unless the clock has ever jumped back.
    pub(crate) fn read_if_steady(&self, now_micros: u64) -> Option<Instant> {
        (!self.has_jumped).then(|| self.read(now_micros))
    }

    /// The simulated time at which the clock reads `moment`.
    pub(crate) fn world_micros_at(&self, moment: Instant) -> u64 {
        let passed = i128::from(moment.as_micros().saturating_sub(self.shown_micros)) * i128::from(MILLION);
        let rate = i128::from(MILLION + i64::from(self.drift_ppm));
        self.set_at_micros.saturating_add(u64::try_from((passed + rate - 1) / rate).unwrap_or(u64::MAX))
    }

    pub(crate) const fn behind_until_micros(&self) -> u64 {
        self.behind_until_micros
    }

    pub(crate) fn jump_back(&mut self, now_micros: u64, micros: u64) {
        let shown = self.read(now_micros).as_micros().saturating_sub(micros);
        let behind_until_micros = self.behind_until_micros.max(now_micros) + micros;
        *self =
            Self { has_jumped: true, behind_until_micros, ..Self::new(now_micros, shown, self.drift_ppm) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_support::quickcheck;

    quickcheck! {
        fn clock_reaches_an_instant_when_predicted(since: u32, shown: u32, ahead: u32, drift: i16) -> bool {
            let clock = SkewedClock::new(since.into(), shown.into(), drift.into());
            let moment = Instant::from_micros(u64::from(shown) + u64::from(ahead));
            let when = clock.world_micros_at(moment);
            clock.read(when) >= moment && (when == u64::from(since) || clock.read(when - 1) < moment)
        }
    }

    #[test]
    fn jump_back_reduces_the_reading() {
        let mut clock = SkewedClock::new(0, 1_000, 100);
        let before = clock.read(500);
        clock.jump_back(500, 200);
        assert_eq!(clock.read(500).as_micros() + 200, before.as_micros());
    }
}
