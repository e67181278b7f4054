//! Values that validation lets through, or that careless code gets wrong.

use super::super::fields::{Field, Kind, Scalar};
use quorate::{EntryMeta, Rng};

const SECOND_MICROS: u64 = 1_000_000;
const DAY_MICROS: u64 = 86_400 * SECOND_MICROS;
/// The distances of a time from the present.
const SPANS_MICROS: [u64; 6] =
    [10_000, SECOND_MICROS, 10 * SECOND_MICROS, 60 * SECOND_MICROS, 3_600 * SECOND_MICROS, DAY_MICROS];

/// Names of several lengths, a path and an address. Some are prefixes of others.
const WORDS: [&str; 12] = ["a", "a", "b", "b", "ab", "ann", "bob", "anna", "Ann", "a/b", "/a", "ann@b.test"];
const ODD_TEXTS: [&str; 6] = ["", "", " ", "é", "0", "a b\n"];

/// The clock and the unit of a number that stands for a time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Unit {
    is_time_of_day: bool,
    micros: u64,
}

impl Unit {
    pub(super) fn any(rng: &mut Rng) -> Self {
        let is_time_of_day = rng.below(3) > 0;
        let units: &[u64] = if is_time_of_day {
            &[1, 1_000, 1_000, SECOND_MICROS, SECOND_MICROS, SECOND_MICROS, DAY_MICROS]
        } else {
            &[1, 1_000, SECOND_MICROS]
        };
        Self { is_time_of_day, micros: *one_of(units, rng) }
    }

    /// A time near that of an entry, mostly a later one.
    pub(super) fn near(self, entry: EntryMeta, rng: &mut Rng) -> Scalar {
        let now_micros = match self.is_time_of_day {
            true => entry.wall_time.as_unix().as_micros() as u64,
            false => entry.time.as_micros(),
        };
        let span = (one_of(&SPANS_MICROS, rng) / self.micros).max(1) * (1 + rng.below(3));
        let distance = match rng.below(12) {
            0 => 0,
            1 => 1,
            2 => -i128::from(span),
            _ => i128::from(span),
        };
        Scalar::Integer(i128::from(now_micros / self.micros) + distance)
    }
}

pub(super) fn least(field: &Field, rng: &mut Rng) -> Scalar {
    let is_first = rng.below(4) > 0;
    match field.kind {
        Kind::Integer { .. } => Scalar::Integer(if is_first { 1 } else { 2 }),
        Kind::Float { .. } => Scalar::Float(if is_first { 1.0 } else { 2.0 }),
        _ => Scalar::text(if is_first { "ann" } else { "bob" }),
    }
}

pub(super) fn small(field: &Field, rng: &mut Rng) -> Scalar {
    let limit = *one_of(&[2, 2, 3, 4, 10, 100, 1_000], rng);
    let number = if rng.below(8) == 0 { 0 } else { 1 + i128::from(rng.below(limit)) };
    let sign = if rng.below(6) == 0 { -1 } else { 1 };
    match field.kind {
        Kind::Integer { is_signed, .. } => Scalar::Integer(if is_signed { sign * number } else { number }),
        Kind::Float { .. } => Scalar::Float((sign * number) as f64),
        _ => Scalar::text(one_of(&WORDS, rng)),
    }
}

/// A limit of the type, or a round number such as a limit of the application.
pub(super) fn boundary(field: &Field, rng: &mut Rng) -> Scalar {
    let offset = *one_of(&[0, 0, 0, 0, 1, -1], rng);
    match field.kind {
        Kind::Integer { bytes, is_signed } => {
            let bits = (8 * u64::from(bytes) - u64::from(is_signed)).min(126);
            let greatest = (1_i128 << bits) - 1;
            let number = match rng.below(8) {
                0 => greatest - i128::abs(offset),
                1 if is_signed => *one_of(&[-1, -greatest - 1], rng),
                1 => 0,
                2 | 3 => (1 << rng.below(bits)) + offset,
                _ => 10_i128.pow(1 + rng.below(greatest.ilog10().into()) as u32) + offset,
            };
            Scalar::Integer(number)
        }
        Kind::Float { bytes } => special_float(bytes, rng),
        _ if rng.below(2) == 0 => Scalar::text(one_of(&ODD_TEXTS, rng)),
        _ => Scalar::text(vec![b'a'; ((8 << rng.below(6)) + offset) as usize]),
    }
}

fn special_float(bytes: u8, rng: &mut Rng) -> Scalar {
    // From the last one on, adding 1 changes nothing.
    let [greatest, least, inexact] = match bytes {
        4 => [f32::MAX, f32::from_bits(1), 2.0 / f32::EPSILON].map(f64::from),
        _ => [f64::MAX, f64::from_bits(1), 2.0 / f64::EPSILON],
    };
    let all = [f64::NAN, f64::INFINITY, f64::INFINITY, 0.0, 0.1, 1.0, greatest, least, inexact];
    let number = *one_of(&all, rng);
    Scalar::Float(if rng.below(2) == 0 { number } else { -number })
}

/// A value that careless code takes for this one: its neighbour, or one with the same low bits or prefix, or
/// with another case or sign.
pub(super) fn twin(value: &Scalar, rng: &mut Rng) -> Scalar {
    match value {
        Scalar::Shape(_) => value.clone(),
        Scalar::Integer(number) => Scalar::Integer(match rng.below(4) {
            0 => number.wrapping_add(1),
            1 => number.wrapping_sub(1),
            _ => number ^ 1 << one_of(&[7, 8, 16, 32, 32], rng),
        }),
        Scalar::Float(number) => Scalar::Float(-number),
        Scalar::Text(text) if rng.below(2) == 0 => {
            Scalar::Text(text.iter().chain(text.last()).copied().collect())
        }
        Scalar::Text(text) if text.iter().any(u8::is_ascii_uppercase) => {
            Scalar::text(text.to_ascii_lowercase())
        }
        Scalar::Text(text) => Scalar::text(text.to_ascii_uppercase()),
    }
}

pub(in super::super) fn one_of<'i, T>(items: &'i [T], rng: &mut Rng) -> &'i T {
    &items[rng.below(items.len() as u64) as usize]
}

#[cfg(test)]
mod tests {
    use super::super::super::fields::split;
    use super::*;

    fn some(draw: impl Fn(&mut Rng) -> Scalar) -> Vec<Scalar> {
        let mut rng = Rng::new(0);
        (0..300).map(|_| draw(&mut rng)).collect()
    }

    #[test]
    fn keys_get_twins_for_each_narrower_type() {
        let twins = some(|rng| twin(&Scalar::Integer(1 << 40), rng));
        assert!([8, 16, 32].iter().all(|bit| twins.contains(&Scalar::Integer(1 << 40 | 1 << bit))));
    }

    #[test]
    fn numbers_get_the_limits_of_their_own_type() {
        let limits = split(&(f32::MAX, f64::MAX, u8::MAX, i16::MIN, u64::MAX));
        assert!(limits.iter().all(|limit| some(|rng| boundary(limit, rng)).contains(&limit.value)));
    }
}
