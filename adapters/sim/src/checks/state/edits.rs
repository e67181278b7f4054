//! Edits commands to have what random ones lack: keys that meet, and special floats.

use super::fields::{Field, Scalar};
use quorate::Rng;
use std::collections::HashMap;

/// A field with fewer different values is not edited. Its values collide anyway, and others may be invalid.
const MANY_VALUES: usize = 12;

/// The values that a generator gives to one place.
struct Domain {
    /// Up to [`MANY_VALUES`] different ones.
    values: Vec<Scalar>,
    least: i128,
    greatest: i128,
}

/// Edits generated commands. An integer, and the length of a text, stay in the range that the generator uses.
pub(super) struct Editor(HashMap<u64, Domain>);

impl Editor {
    pub(super) fn new(samples: impl Iterator<Item = Vec<Field>>) -> Self {
        let mut domains = HashMap::new();
        for Field { place, value, .. } in samples.flatten() {
            let Some(size) = size(&value) else { continue };
            let Domain { values, least, greatest } =
                domains.entry(place).or_insert(Domain { values: Vec::new(), least: size, greatest: size });
            (*least, *greatest) = (size.min(*least), size.max(*greatest));
            values.extend((values.len() < MANY_VALUES && !values.contains(&value)).then_some(value));
        }
        Self(domains)
    }

    /// Returns a function for the commands of one list. It lets most of their places share a few values of
    /// each type. The second is a twin of the first.
    pub(super) fn for_list(&self, rng: &mut Rng) -> impl FnMut(&mut [Field]) {
        let salt = rng.next();
        let mut shared = HashMap::new();
        move |fields| {
            for Field { place, kind, value } in fields {
                let is_spared = salt.is_multiple_of(2) && Rng::new(salt ^ *place).below(2) == 0;
                if is_spared || !self.allows(*place, value) {
                    continue;
                }
                let (count, values) = shared.entry(*kind).or_insert_with(|| (1 + rng.below(4), Vec::new()));
                let at = (rng.below(*count) as usize).min(values.len());
                if at == values.len() {
                    values.push(match (&values[..], &*value) {
                        ([first], _) => twin(first, rng),
                        (_, Scalar::Float(_)) => special_float(kind, rng),
                        (..) => value.clone(),
                    });
                }
                if self.allows(*place, &values[at]) {
                    value.clone_from(&values[at]);
                }
            }
        }
    }

    fn allows(&self, place: u64, value: &Scalar) -> bool {
        let fits = |(domain, size): (&Domain, _)| {
            domain.values.len() == MANY_VALUES && (domain.least..=domain.greatest).contains(&size)
        };
        matches!(value, Scalar::Float(_)) || self.0.get(&place).zip(size(value)).is_some_and(fits)
    }
}

const fn size(value: &Scalar) -> Option<i128> {
    match value {
        Scalar::Integer(number) => Some(*number),
        Scalar::Text(text) => Some(text.len() as i128),
        Scalar::Shape(_) | Scalar::Float(_) => None,
    }
}

/// A value that careless code takes for this one: by its low bits, its prefix, or without its case or sign.
fn twin(value: &Scalar, rng: &mut Rng) -> Scalar {
    match value {
        Scalar::Shape(_) => value.clone(),
        Scalar::Integer(number) => {
            let bits = [0, 7, 8, 16, 32].into_iter().filter(|bit| number.unsigned_abs() >> bit > 0);
            Scalar::Integer(
                number ^ 1 << bits.rev().nth(rng.below(2) as usize * rng.below(5) as usize).unwrap_or(0),
            )
        }
        Scalar::Float(number) => Scalar::Float(-number),
        Scalar::Text(text) if rng.below(2) == 0 => {
            Scalar::Text(text.iter().chain(text.last()).copied().collect())
        }
        Scalar::Text(text) if text.iter().any(u8::is_ascii_uppercase) => {
            Scalar::Text(text.to_ascii_lowercase())
        }
        Scalar::Text(text) => Scalar::Text(text.to_ascii_uppercase()),
    }
}

fn special_float(kind: &str, rng: &mut Rng) -> Scalar {
    // From the last one on, adding 1 changes nothing.
    let [greatest, least, inexact] = match kind {
        "f32" => [f32::MAX, f32::from_bits(1), 2.0 / f32::EPSILON].map(f64::from),
        _ => [f64::MAX, f64::from_bits(1), 2.0 / f64::EPSILON],
    };
    let all = [f64::NAN, f64::INFINITY, f64::INFINITY, 0.0, 0.1, 1.0, greatest, least, inexact];
    let number = all[rng.below(all.len() as u64) as usize];
    Scalar::Float(if rng.below(2) == 0 { number } else { -number })
}

#[cfg(test)]
mod tests {
    use super::super::fields::{join, split};
    use super::*;
    use serde::{Serialize, de::DeserializeOwned};

    fn edited<C: Clone + Serialize + DeserializeOwned>(
        samples: impl Iterator<Item = C>,
        list: &[C],
    ) -> Vec<C> {
        let editor = Editor::new(samples.map(|command| split(&command)));
        let mut edited = Vec::new();
        for seed in 0..300 {
            let mut rng = Rng::new(seed);
            let mut edit = editor.for_list(&mut rng);
            for mut fields in list.iter().map(split) {
                edit(&mut fields);
                edited.extend(join(&fields).and_then(|bytes| quorate::codec::decode_exact::<C>(&bytes).ok()));
            }
        }
        edited
    }

    #[test]
    fn keys_get_twins_for_each_narrower_type() {
        let keys = edited((0..64).map(|bit| 1_u64 << bit), &[1 << 40; 6]);
        assert!([8, 16, 32].iter().all(|bit| keys.contains(&(1 << 40 | 1 << bit))));
    }

    #[test]
    fn floats_get_the_limits_of_their_own_type() {
        let (narrow, wide): (Vec<_>, Vec<_>) =
            edited(std::iter::empty(), &[(1_f32, 1_f64)]).into_iter().unzip();
        assert!(narrow.contains(&f32::MAX) && wide.contains(&f64::MAX));
    }

    #[test]
    fn each_variant_keeps_its_own_range() {
        let samples = (0..100_u32).flat_map(|number| [Ok(number), Err(1_000 + number)]);
        let commands = edited(samples, &[Err(1_050), Ok(50)]);
        assert!(commands.iter().all(|command| matches!(command, Ok(0..100) | Err(1_000..1_100))));
    }
}
