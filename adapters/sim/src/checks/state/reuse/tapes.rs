//! Steers a generator for `arbitrary` to a wanted value, by rewriting the bytes that it has read: its tape.
//!
//! Each rewrite is a guess at how the generator reads a field, and counts only if the generator then returns
//! the wanted value. So no edit gets past a range, a check or a constructor of the user.

use super::super::erased::Command;
use super::super::fields::{Field, Kind, Scalar};
use super::super::generator::Generator;
use std::ops::Range;

/// Each rewrite makes the whole command again, so a command with more fields stays as it is.
const MAX_FIELDS: usize = 64;
/// The rewrites that are tried for one field.
const MAX_REWRITES: usize = 12;
/// A generator reads zeros after the end of its input, so a value may extend that far beyond its tape.
const PADDING_BYTES: usize = 16;
/// `arbitrary` takes the lengths of texts from the end of its input. Before this many bytes, each has two.
const GAP_BYTES: usize = 260;

/// New bytes for a part of a tape.
type Rewrite = (Range<usize>, Vec<u8>);

impl Generator {
    /// An [`Edit`](super::Edit).
    pub(in super::super) fn steer(&self, command: &Command, wanted: &[Field]) -> Command {
        let mut command = command.clone();
        if wanted.len() > MAX_FIELDS {
            return command;
        }

        // Fields are usually read in their order, so the search for each begins after the last one.
        let mut cursor = 0;
        let mut passed = 0;

        for (at, wanted) in wanted.iter().enumerate() {
            let fields = command.fields();
            if fields[at] == *wanted {
                continue;
            }

            let tape = [command.tape(), &[0; PADDING_BYTES]].concat();
            cursor = fields[passed..at].iter().fold(cursor, |cursor, field| skip(&tape, cursor, field));
            passed = at;

            let reached = rewrites(&tape, cursor, &fields[at], &wanted.value).find_map(|(part, bytes)| {
                let goal = || fields[..at].iter().chain([wanted]);
                let pieces = [&tape[..part.start], &bytes, &tape[part.end..]];
                let edited = self.generate(&input_of(pieces, goal().chain(&fields[at + 1..])))?;

                // A later field may follow from this one, as an end does from its start.
                let found = edited.fields();
                let is_reached = found.len() == fields.len() && found[..=at].iter().eq(goal());
                is_reached.then_some(edited)
            });
            command = reached.unwrap_or(command);
        }
        command
    }
}

/// Returns true if a generator takes no large number of these commands straight from its tape, and either
/// limits some number or makes no values at all.
pub(in super::super) fn are_narrow(commands: &[Command]) -> bool {
    let mut has_value = false;
    let mut has_range = false;
    for command in commands {
        for field in command.fields().iter().filter(|field| !field.is_shape()) {
            has_value = true;
            let Scalar::Integer(number) = field.value else { continue };
            let is_plain = skip(&[command.tape(), &[0; PADDING_BYTES]].concat(), 0, field) > 0;
            if is_plain && number.unsigned_abs() > 255 {
                return false;
            }
            has_range |= !is_plain;
        }
    }
    has_range || !has_value
}

/// The input from which a generator reads a tape, and texts with the lengths of those among the fields.
fn input_of<'f>(pieces: [&[u8]; 3], fields: impl DoubleEndedIterator<Item = &'f Field>) -> Vec<u8> {
    let mut input = [pieces[0], pieces[1], pieces[2], &[0; GAP_BYTES]].concat();
    let tape_bytes = input.len() - GAP_BYTES;
    for field in fields.rev() {
        // Any other text is a constant of the generator.
        if let (Kind::Text, Scalar::Text(text)) = (field.kind, &field.value)
            && (0..tape_bytes).any(|at| begins_with(&input[at..], text))
        {
            input.extend((text.len() as u16).to_be_bytes());
        }
    }
    input
}

/// The offset after the bytes of a field, if they follow the cursor.
fn skip(tape: &[u8], cursor: usize, field: &Field) -> usize {
    let Some(bytes) = plain_bytes(field.kind, &field.value) else { return cursor };
    let start = (cursor..=tape.len() - PADDING_BYTES).find(|at| begins_with(&tape[*at..], &bytes));
    start.map_or(cursor, |start| start + bytes.len())
}

/// The rewrites that may give a field a new value, the likeliest first.
fn rewrites<'t>(
    tape: &'t [u8],
    cursor: usize,
    field: &'t Field,
    new: &'t Scalar,
) -> Box<dyn Iterator<Item = Rewrite> + 't> {
    let end = tape.len() - PADDING_BYTES + 1;
    let offsets = (cursor.min(end)..end).chain(0..cursor.min(end));
    let [old_bytes, new_bytes] =
        [&field.value, new].map(|it| plain_bytes(field.kind, it).unwrap_or_default());

    let old_len = old_bytes.len();
    let starts = offsets.clone().filter(move |at| begins_with(&tape[*at..], &old_bytes));
    let mut plain = starts.take(MAX_REWRITES).map(move |at| (at..at + old_len, new_bytes.clone())).peekable();

    match (&field.value, new) {
        (Scalar::Text(old), Scalar::Text(new)) if field.kind == Kind::Bytes => {
            let starts = offsets.filter(|at| is_list_of(old, &tape[*at..])).take(MAX_REWRITES);
            let list = || Vec::from_iter(new.iter().flat_map(|byte| [1, *byte]).chain([0]));
            Box::new(starts.map(move |at| (at..at + 2 * old.len() + 1, list())).chain(plain))
        }
        // The values of a small range collide anyway, and are not worth this search.
        (Scalar::Integer(old), Scalar::Integer(new))
            if old.unsigned_abs() > 255 && plain.peek().is_none() =>
        {
            Box::new(offsets.filter_map(|last| add_at(tape, last, new.checked_sub(*old)?)).take(MAX_REWRITES))
        }
        _ => Box::new(plain),
    }
}

/// A fuzzer records the operands of each `memcmp`, so most offsets are ruled out without one.
fn begins_with(tape: &[u8], bytes: &[u8]) -> bool {
    bytes.is_empty() || tape.first() == bytes.first() && tape.starts_with(bytes)
}

/// The bytes from which `Arbitrary` reads a primitive value.
fn plain_bytes(kind: Kind, value: &Scalar) -> Option<Vec<u8>> {
    Some(match (kind, value) {
        (Kind::Integer { bytes, .. }, Scalar::Integer(number)) => number.to_le_bytes()[..bytes.into()].into(),
        (Kind::Float { bytes: 4 }, Scalar::Float(number)) => (*number as f32).to_le_bytes().into(),
        (_, Scalar::Float(number)) => number.to_le_bytes().into(),
        (_, Scalar::Text(text)) => text.to_vec(),
        _ => return None,
    })
}

/// Returns true if the tape begins with a `Vec<u8>`: an odd byte before each item, and an even one after all.
fn is_list_of(items: &[u8], tape: &[u8]) -> bool {
    tape.get(2 * items.len()).is_some_and(|end| end % 2 == 0)
        && items.iter().zip(tape.as_chunks().0).all(|(item, [more, byte])| more % 2 == 1 && byte == item)
}

/// Adds to the big-endian number that ends with the byte `last`, as `int_in_range` reads one.
fn add_at(tape: &[u8], last: usize, difference: i128) -> Option<Rewrite> {
    let part = last.saturating_sub(7)..last + 1;
    let number = tape[part.clone()].iter().fold(0, |number, byte| number << 8 | i128::from(*byte));
    let sum = number.checked_add(difference).filter(|sum| (0..1 << (8 * part.len())).contains(sum))?;
    let bytes = sum.to_be_bytes()[16 - part.len()..].into();
    Some((part, bytes))
}

#[cfg(test)]
mod tests {
    use super::super::super::erased::Data;
    use super::super::super::fields::split;
    use super::*;
    use arbitrary::Unstructured;
    use quorate::Rng;

    /// The commands that 100 random ones become, if they should be equal to the wanted one.
    fn steered<C: Data + Clone + serde::Serialize>(
        generate: fn(&mut Unstructured<'_>) -> arbitrary::Result<C>,
        wanted: &C,
    ) -> Vec<C> {
        let generator = Generator::new(generate);
        let steer = |seed| generator.steer(&generator.command(&mut Rng::new(seed)), &split(wanted));
        (0..100).map(|seed| steer(seed).typed::<C>().clone()).collect()
    }

    #[test]
    fn derived_fields_get_any_value() {
        type Derived = (u128, String, i16, Vec<u8>, String, [u8; 6], f64);
        let wanted: Derived =
            (u128::MAX - 7, "lot-1001".into(), -2, vec![1, 0, 2], "é".repeat(200), [9; 6], 0.5);

        let commands = steered(|input| input.arbitrary::<Derived>(), &wanted);

        assert!(commands.iter().filter(|command| **command == wanted).count() >= 90);
    }

    #[test]
    fn wide_range_gets_only_its_own_values() {
        let generate = |input: &mut Unstructured<'_>| {
            Ok((input.int_in_range(1_000..=9_000_000_u64)?, input.int_in_range(1_000..=9_000_000_u64)?))
        };

        let commands = steered(generate, &(2_027, 5));

        assert!(commands.iter().filter(|(first, _)| *first == 2_027).count() >= 90);
        assert!(commands.iter().all(|(_, second)| *second >= 1_000));
    }

    #[test]
    fn only_a_generator_with_its_own_ranges_is_narrow() {
        let is_narrow = |generate: fn(&mut Unstructured<'_>) -> arbitrary::Result<(u8, u64, String)>| {
            let generator = Generator::new(generate);
            are_narrow(&Vec::from_iter((0..20).map(|seed| generator.command(&mut Rng::new(seed)))))
        };

        assert!(is_narrow(|input| Ok((input.arbitrary()?, input.int_in_range(1..=4)?, input.arbitrary()?))));
        assert!(!is_narrow(|input| Ok((input.int_in_range(1..=4)?, input.arbitrary()?, String::new()))));
        assert!(!is_narrow(|input| input.arbitrary()));
    }

    #[test]
    fn checksum_follows_its_number() {
        let generate = |input: &mut Unstructured<'_>| input.arbitrary().map(|it: u32| (it, it % 97));
        assert!(steered(generate, &(100, 0)).iter().all(|command| *command == (100, 3)));
    }
}
