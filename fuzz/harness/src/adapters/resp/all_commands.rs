//! Generates requests for each command in the server's own table, so that a new command needs no template.

use super::generator::{argument, encode_request, parts};
use crate::tape::Tape;
use std::sync::LazyLock;

/// Options, bounds and IDs that no template uses.
const WORDS: &str = "absttl after async before block bylex byscore ch from gt ifeq ifne incr left limit lt \
                     match maxlen minid nomkstream persist replace rev right step streams type withscores \
                     * - + $ ~ = (1 (v [v -inf +inf nan 1e308 0-0 1-1 1-* [a-z]* ?";

static NAMES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let table = quorate_frontend::command_table();
    let quoted = table.split('`').skip(1).step_by(2);
    let mut names: Vec<_> = quoted.filter(|name| !name.starts_with('@')).map(str::to_owned).collect();
    names.sort();
    names.dedup();

    assert!(names.iter().any(|name| name == "ZADD"), "the table quotes its commands");
    assert!(names.len() <= 256, "one byte selects a command");
    names
});

/// Generates requests until the input ends or they reach `max_bytes`.
pub fn generate_requests(tape: &mut Tape<'_>, max_bytes: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while !tape.is_empty() && bytes.len() < max_bytes {
        let parts = match tape.below(8) {
            0 => parts(tape),
            1 => vec![b"restore".into(), argument(tape, "K"), b"0".into(), dump(tape)],
            _ => any_command(tape),
        };
        bytes.extend(encode_request(&parts));
    }

    bytes.truncate(max_bytes);
    bytes
}

fn any_command(tape: &mut Tape<'_>) -> Vec<Vec<u8>> {
    let mut parts: Vec<_> = NAMES[tape.below(NAMES.len())].split(' ').map(Vec::from).collect();
    for at in 0..tape.below(11) {
        let part = match tape.choose(&["K", "N", "N", "V", "O", "word", "word", "usual"]) {
            "word" => tape.choose(&WORDS.split(' ').collect::<Vec<_>>()).into(),
            "usual" => if at == 0 { "k" } else { "1" }.into(),
            kind => argument(tape, kind),
        };
        parts.push(part);
    }
    parts
}

/// A value as `DUMP` returns it: its type, and parts with their lengths.
fn dump(tape: &mut Tape<'_>) -> Vec<u8> {
    let mut value = vec![tape.below(7) as u8];
    for _ in 0..tape.below(8) {
        // A score has 8 bytes, and the ID of a stream entry has 16.
        let length = tape.choose(&[0, 1, 4, 8, 16]);
        value.extend((length as u32).to_le_bytes());
        value.extend(tape.bytes(length));
    }
    value
}
