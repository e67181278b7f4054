//! Compares machines by their `Debug` texts.

use std::fmt::Debug;
use std::hash::{DefaultHasher, Hasher};

/// Hash of a machine's `Debug` text. It leaves out points in time and ignored fields. Epochs count from the
/// last durable one, since a machine only asks whether an epoch is durable.
pub(super) fn fingerprint(machine: &impl Debug, ignored: &[&str]) -> u64 {
    // The flag `-` makes the types of quorate distinct from a user's types and variants with the same names.
    let text = format!("{machine:-?}");
    let is_ignored = |name: &[u8]| ignored.iter().any(|ignored| ignored.as_bytes() == name);
    let (mut hasher, mut durable_epoch, mut rest) = (DefaultHasher::new(), 0, text.as_bytes());
    while !rest.is_empty() {
        let (word, after) = rest.split_at(word_len(rest).max(1));
        rest = after;
        match word {
            b"quorate_Instant" => rest = after_value(after),
            b"quorate_Epoch" => {
                hasher.write_u64(number_in(after).saturating_sub(durable_epoch));
                rest = after_value(after);
            }
            b"Ledger" => {
                const FIELD: &[u8] = b"durable_epoch: quorate_Epoch";
                let field = after.windows(FIELD.len()).position(|text| text == FIELD);
                durable_epoch = field.map_or(0, |at| number_in(&after[at + FIELD.len()..]));
            }
            name if after.starts_with(b": ") && is_ignored(name) => rest = after_value(after),
            other => hasher.write(other),
        }
    }
    hasher.finish()
}

fn word_len(text: &[u8]) -> usize {
    text.iter().take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'_').count()
}

/// The number in `(17)`.
fn number_in(text: &[u8]) -> u64 {
    let digits = text[1..].iter().take_while(|byte| byte.is_ascii_digit());
    digits.fold(0, |number, digit| number * 10 + u64::from(digit - b'0'))
}

/// The text after a value, from the comma or bracket that follows it.
fn after_value(text: &[u8]) -> &[u8] {
    let mut depth = 0;
    let ends = |byte: &u8| {
        match byte {
            b'(' | b'[' | b'{' => depth += 1,
            b')' | b']' | b'}' => depth -= 1,
            _ => {}
        }
        depth < 0 || (depth == 0 && *byte == b',')
    };
    &text[text.iter().position(ends).unwrap_or(text.len())..]
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::machine::durable::{Gated, Ledger};
    use quorate::{Instant, Rng};

    #[derive(Debug)]
    #[expect(dead_code, reason = "compared as text")]
    struct Machine {
        ledger: Ledger,
        vote: Gated<u8>,
        started_at: Option<Instant>,
        rng: Rng,
        retries: Vec<u8>,
        term: u8,
    }

    fn machine(writes: u64, is_durable: bool, term: u8) -> Machine {
        let mut ledger = Ledger::new(writes);
        for number in 1..=writes {
            ledger.stage();
            let write = ledger.write((), true);
            if number < writes || is_durable {
                ledger.accept(write.split().1.assert_durable());
            }
        }
        let (vote, started_at) = (ledger.gate(7), Some(Instant::from_micros(writes)));
        Machine { ledger, vote, started_at, rng: Rng::new(writes), retries: vec![1; writes as usize], term }
    }

    #[test]
    fn fingerprint_ignores_clocks_and_the_number_of_writes() {
        let of = |machine| fingerprint(&machine, &["incarnation", "retries", "rng"]);
        assert_eq!(of(machine(1, true, 3)), of(machine(5, true, 3)));
        assert_eq!(of(machine(1, false, 3)), of(machine(5, false, 3)));
        assert_ne!(of(machine(1, true, 3)), of(machine(1, false, 3)), "a write is not durable");
        assert_ne!(of(machine(1, true, 3)), of(machine(1, true, 4)), "the term differs");
    }

    #[test]
    fn fingerprint_ignores_no_type_of_a_user_by_its_name() {
        #[derive(Debug)]
        #[expect(dead_code, reason = "compared as text")]
        enum Users {
            Epoch(u8),
            Instant { payment: u8 },
        }

        let of = |value| fingerprint(&(machine(5, true, 3), value), &[]);
        assert_ne!(of(Users::Epoch(1)), of(Users::Epoch(2)));
        assert_ne!(of(Users::Instant { payment: 1 }), of(Users::Instant { payment: 2 }));
    }

    #[test]
    fn fingerprint_ignores_no_field_by_its_name_unless_asked_to() {
        #[derive(Debug)]
        #[expect(dead_code, reason = "compared as text")]
        struct Users {
            incarnation: u8,
            foreign: u8,
            counters: u8,
            backlog: u8,
            stalls: u8,
        }

        let of = |[incarnation, foreign, counters, backlog, stalls]: [u8; 5]| {
            fingerprint(&Users { incarnation, foreign, counters, backlog, stalls }, &[])
        };
        for field in 0..5 {
            let mut values = [0; 5];
            values[field] = 1;
            assert_ne!(of(values), of([0; 5]), "{values:?}");
        }
    }
}
