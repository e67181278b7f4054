//! Generates Redis commands. Most of them are valid, and use a small set of keys, values and names.

use crate::tape::Tape;

/// Templates: `K` is a key, `V` a value, `N` a number, `S` a lock session, `L` a lock, `D` the digest of a
/// script, `O` an option. `*` repeats the part before it.
const COMMANDS: &[&str] = &[
    "set K V",
    "set K V O",
    "set K V O N",
    "set K V O N O",
    "get K",
    "evalsha D 1 K V",
    "evalsha D 1 K V N",
    "evalsha D 1 K V N N",
    "evalsha D N K * V *",
    "eval V N K *",
    "script load V",
    "script O D *",
    "del K *",
    "unlink K *",
    "exists K *",
    "mget K *",
    "incr K",
    "decr K",
    "incrby K N",
    "decrby K N",
    "fence K",
    "pttl K",
    "ttl K",
    "type K",
    "strlen K",
    "getdel K",
    "getset K V",
    "setnx K V",
    "setex K N V",
    "psetex K N V",
    "expire K N",
    "pexpire K N",
    "expireat K N",
    "pexpireat K N",
    "persist K",
    "dbsize",
    "multi",
    "multi",
    "exec",
    "exec",
    "discard",
    "watch K *",
    "unwatch",
    "ping",
    "ping V",
    "echo V",
    "hello",
    "hello 2",
    "hello 3",
    "hello 3 setname V",
    // A wrong password would take a second.
    "auth default V",
    "acl setuser K on ~k +get",
    "acl getuser K",
    "acl deluser K *",
    "acl list",
    "acl log N",
    "select N",
    "client O V",
    "client O",
    "command O *",
    "config O V",
    "info",
    "lock.open V N",
    "lock.open V N",
    "lock.renew S",
    "lock.acquire S L",
    "lock.acquire S L N",
    "lock.release S L N",
    "lock.cancel S L",
    "lock.close S",
    "quit",
    "reset",
    "quorate.status",
    "quorate.members",
];

const OPTIONS: &[&str] = &[
    "NX", "XX", "GET", "EX", "PX", "EXAT", "PXAT", "KEEPTTL", "exists", "load", "flush", "setname",
    "getname", "id", "setinfo", "count", "docs", "get", "info", "no-evict",
];
const NUMBERS: &[&str] = &[
    "0",
    "1",
    "2",
    "3",
    "1000",
    "-1",
    "5",
    "9223372036854775807",
    "-9223372036854775808",
    "18446744073709551615",
    "",
    "1.5",
    "9223372036854775",
    "86400000",
];
const DIGESTS: &[&str] = &[
    "c3f8721cbb97f72bc19e972846bd7aaf91901658",
    "a4e8783852e6b949f9ef3a97212805108459a890",
    "1cac51482acf5858da00f6d685d68f886cd6b6b2",
    "f5f7bd3a3aa4a63c507c1155c5ea1219b350d992",
    "e950836ed1e694540c503ef9972b8de518044d3b",
    "b6b55c439e02c6f52ffb8be7ec8c0d0ac816ea79",
    "96da70f7716f27d278a5218544df37fd8b0a5e4c",
    "aed6f382e410db8ba7926d4e5e9aab410bf2a78a",
    "e4612211c9f8f51c257e26e056b0a654b3187242",
    "0000000000000000000000000000000000000000",
];

/// Encoded requests.
pub struct GeneratedRequests {
    pub bytes: Vec<u8>,
    pub count: usize,
    /// True if a request can end the connection, or block until the client disconnects.
    pub may_close: bool,
}

/// Generates requests until the input ends or they reach `max_bytes`.
pub fn generate_requests(tape: &mut Tape<'_>, max_bytes: usize) -> GeneratedRequests {
    let mut generated = GeneratedRequests { bytes: Vec::new(), count: 0, may_close: false };
    while !tape.is_empty() {
        let parts = parts(tape);
        let bytes = encode_request(&parts);
        if generated.bytes.len() + bytes.len() > max_bytes {
            break;
        }
        generated.may_close |=
            [&b"quit"[..], b"lock.acquire"].iter().any(|end| parts[0].eq_ignore_ascii_case(end));
        generated.bytes.extend(bytes);
        generated.count += 1;
    }
    generated
}

pub fn encode_request(parts: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", parts.len()).into_bytes();
    for part in parts {
        bytes.extend(format!("${}\r\n", part.len()).into_bytes());
        bytes.extend(part);
        bytes.extend(b"\r\n");
    }
    bytes
}

/// The parts of a request that follows a template.
pub fn parts(tape: &mut Tape<'_>) -> Vec<Vec<u8>> {
    let mut parts: Vec<Vec<u8>> = Vec::new();
    let mut before = "";
    for word in COMMANDS[tape.below(COMMANDS.len())].split(' ') {
        if word == "*" {
            (0..tape.below(5)).for_each(|_| parts.push(argument(tape, before)));
        } else {
            parts.push(argument(tape, word));
            before = word;
        }
    }
    // Sometimes adds or drops an argument.
    match tape.byte() {
        250.. => parts.push(tape.length_prefixed_bytes().to_vec()),
        245..250 if parts.len() > 1 => _ = parts.pop(),
        _ => {}
    }
    parts
}

pub fn argument(tape: &mut Tape<'_>, word: &str) -> Vec<u8> {
    let choose = |tape: &mut Tape<'_>, of: &[&str]| of[tape.below(of.len())].as_bytes().to_vec();
    match word {
        "K" => choose(tape, &["k", "l", "m", "", "n", "k"]),
        "V" if tape.flag() => tape.length_prefixed_bytes().to_vec(),
        "V" => choose(tape, &["v", "w", "10", "", "7"]),
        "N" => choose(tape, NUMBERS),
        // The number of a session is the number of the command that created it.
        "S" => tape.below(24).to_string().into_bytes(),
        "L" => choose(tape, &["a", "b", "c", ""]),
        "D" => choose(tape, DIGESTS),
        "O" => choose(tape, OPTIONS),
        word => word.as_bytes().to_vec(),
    }
}
