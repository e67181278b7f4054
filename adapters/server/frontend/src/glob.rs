//! The glob patterns of Redis, for keys and channels.

use std::ops::RangeInclusive;

/// Maximum length of a pattern. It bounds the work for each byte of a key.
pub(crate) const MAX_PATTERN_BYTES: usize = 256;

/// Compares a text with a pattern as Redis does. `*` matches any bytes, `?` one byte, and `[a-c]` and
/// `[^a-c]` one byte of a set. `\` escapes the next byte.
pub(crate) fn is_match(pattern: &[u8], text: &[u8]) -> bool {
    compare(pattern, text, |rest, text| Automaton::new(rest).accepts(text))
}

/// A pattern that is compared with many texts.
#[derive(Debug)]
pub(crate) struct Pattern {
    pub(crate) bytes: Box<[u8]>,
    /// The automaton for the part of the pattern that begins at the first `*`. `None` if the pattern has no
    /// `*`, or only a final one.
    suffix: Option<Automaton>,
}

impl Pattern {
    pub(crate) fn new(bytes: &[u8]) -> Self {
        let mut suffix = bytes;
        // Skip the elements before the first `*`, which are matched without an automaton.
        while let Some((_, after_element)) = split(suffix).filter(|(element, _)| *element != Element::Star) {
            suffix = after_element;
        }
        Self { bytes: bytes.into(), suffix: (suffix.len() > 1).then(|| Automaton::new(suffix)) }
    }

    pub(crate) fn is_match(&self, text: &[u8]) -> bool {
        compare(&self.bytes, text, |_, text| self.suffix.as_ref().is_some_and(|suffix| suffix.accepts(text)))
    }

    /// Returns true if a comparison goes through the whole text, and not only through its beginning.
    pub(crate) const fn searches(&self) -> bool {
        self.suffix.is_some()
    }
}

/// Matches a text against the part of a pattern before its first `*`. If more than a final `*` remains, calls
/// `compare_rest` with the remaining pattern and the remaining text.
fn compare(mut pattern: &[u8], mut text: &[u8], compare_rest: impl Fn(&[u8], &[u8]) -> bool) -> bool {
    if text.is_empty() {
        // In Redis, not even `**` matches the empty text.
        return matches!(pattern, [] | [b'*']);
    }

    // Before the first `*`, each element matches exactly one byte, so no search is needed.
    while let Some((element, remaining_pattern)) = split(pattern)
        && element != Element::Star
    {
        match text {
            [byte, remaining_text @ ..] if element.accepts(*byte) => {
                pattern = remaining_pattern;
                text = remaining_text;
            }
            _ => return false,
        }
    }

    match pattern {
        [] => text.is_empty(),
        [b'*'] => true,
        _ => compare_rest(pattern, text),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Element<'p> {
    Star,
    Any,
    Literal(u8),
    Set {
        /// The pattern from the first member on.
        members: &'p [u8],
        is_negated: bool,
    },
}

impl Element<'_> {
    fn accepts(self, byte: u8) -> bool {
        match self {
            Self::Star | Self::Any => true,
            Self::Literal(literal) => byte == literal,
            Self::Set { mut members, is_negated } => {
                let mut ranges = std::iter::from_fn(|| take_member(&mut members));
                ranges.any(|range| range.contains(&byte.cast_signed())) != is_negated
            }
        }
    }
}

/// Removes the next member of a set such as `[a-cx]` from the front of `pattern`, and returns the range of
/// bytes that the member matches. Returns `None` at the closing `]`, or at the end of the pattern.
///
/// As in Redis, `]` can be the upper end of a range, a range can be reversed, and bytes are compared as
/// signed.
fn take_member(pattern: &mut &[u8]) -> Option<RangeInclusive<i8>> {
    let (range, rest) = match *pattern {
        [] | [b']', ..] => return None,
        [b'\\', literal, rest @ ..] => ([literal, literal], rest),
        [first, b'-', last, rest @ ..] => ([first, last], rest),
        [literal, rest @ ..] => ([literal, literal], rest),
    };
    *pattern = rest;

    let [first, last] = range.map(|end| end.cast_signed());
    Some(first.min(last)..=first.max(last))
}

fn split(pattern: &[u8]) -> Option<(Element<'_>, &[u8])> {
    match pattern {
        [] => None,
        [b'*', rest @ ..] => Some((Element::Star, rest)),
        [b'?', rest @ ..] => Some((Element::Any, rest)),
        [b'[', set @ ..] => {
            let members = set.strip_prefix(b"^").unwrap_or(set);
            let mut rest = members;
            // Skip the members, up to the closing `]`.
            while take_member(&mut rest).is_some() {}

            let element = Element::Set { members, is_negated: members.len() < set.len() };
            Some((element, rest.get(1..).unwrap_or_default()))
        }
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => Some((Element::Literal(*literal), rest)),
    }
}

/// Matches a pattern with stars in linear time, by the shift-and algorithm (Baeza-Yates and Gonnet, *A new
/// approach to text searching*, 1992). The algorithm tracks all partial matches at once: bit `n` of its state
/// is set if the first `n` elements match the text read so far. Each byte of the text therefore costs a
/// constant number of steps.
#[derive(Debug)]
struct Automaton {
    /// For each byte, the elements that accept it.
    accepting: Box<[Bits; 256]>,
    /// The elements that follow a star.
    after_star: Bits,
    /// The number of elements, without the stars. A pattern with more elements than bits matches nothing.
    count: usize,
}

type Bits = [u64; MAX_PATTERN_BYTES / 64];

impl Automaton {
    /// Compiles a pattern. Each element other than `*` is assigned one bit, in order.
    fn new(mut pattern: &[u8]) -> Self {
        let mut accepting = Box::new([Bits::default(); 256]);
        let mut after_star = Bits::default();
        let mut count = 0;

        while count < MAX_PATTERN_BYTES
            && let Some((element, rest)) = split(pattern)
        {
            let word = count / 64;
            let bit = 1 << (count % 64);
            match element {
                Element::Star => after_star[word] |= bit,
                Element::Literal(literal) => accepting[usize::from(literal)][word] |= bit,
                Element::Any | Element::Set { .. } => {
                    for byte in (0..=u8::MAX).filter(|byte| element.accepts(*byte)) {
                        accepting[usize::from(byte)][word] |= bit;
                    }
                }
            }

            if element != Element::Star {
                count += 1;
            }
            pattern = rest;
        }
        Self { accepting, after_star, count }
    }

    /// Returns true if the whole text matches. `matching` has bit `n` set if the first `n` elements match the
    /// text read so far.
    fn accepts(&self, text: &[u8]) -> bool {
        let mut matching = Bits::default();
        matching[0] = 1;

        for byte in text {
            let mut carry = 0;
            for (word, bits) in matching.iter_mut().enumerate() {
                // A partial match advances by one bit if its next element accepts the byte. It also stays at
                // its bit if a `*` consumes the byte.
                let accepted = *bits & self.accepting[usize::from(*byte)][word];
                let consumed_by_star = *bits & self.after_star[word];
                *bits = consumed_by_star | accepted << 1 | carry;
                carry = accepted >> 63;
            }
        }

        // Bit `count` is set if all elements have matched.
        matching.get(self.count / 64).is_some_and(|word| word >> (self.count % 64) & 1 == 1)
    }
}

#[cfg(test)]
mod tests {
    use super::Pattern;
    use std::time::{Duration, Instant};

    fn is_match(pattern: &[u8], text: &[u8]) -> bool {
        let is_match = super::is_match(pattern, text);
        assert_eq!(Pattern::new(pattern).is_match(text), is_match);
        is_match
    }

    #[test]
    fn longest_pattern_matches() {
        let [longest, longer] = [255, 300].map(|length| format!("*{}", "?".repeat(length)).into_bytes());
        assert!(is_match(&longest, &[0; 255]) && !is_match(&longest, &[0; 254]));
        assert!(!is_match(&longer, &[0; 299]));
    }

    #[test]
    fn no_pattern_takes_much_longer_than_a_short_one() {
        let text = [b'a'; 10_000];
        let time = |pattern: &str| -> Duration {
            let started = Instant::now();
            assert!(!is_match(pattern.as_bytes(), &text));
            started.elapsed()
        };

        // Other programs can only make a run slower.
        let best_time = |pattern: &str| (0..20).map(|_| time(pattern)).min().expect("there are runs");

        let short = best_time("*b*");
        let long = best_time(&format!("*{}b*", "a".repeat(250)));
        assert!(long < 50 * short, "{short:?}, {long:?}");
    }

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, matching, others) in [
            ("*", &["", "any"][..], &[][..]),
            ("h?llo", &["hello", "hallo"], &["hllo", "heello"]),
            ("h*llo", &["hllo", "heeeello", "hllollo"], &["hell", "ello"]),
            ("h[ae]llo", &["hello", "hallo"], &["hillo"]),
            ("h[^e]llo", &["hallo"], &["hello"]),
            ("h[a-c]llo", &["hallo", "hbllo"], &["hello"]),
            ("*a*b*c", &["abc", "xaxbxc", "aabbcc"], &["acb", "abcd"]),
            ("\\*", &["*"], &["x", "**"]),
            ("exact", &["exact"], &["exac", "exactly", ""]),
            ("", &[""], &["x"]),
            ("[a", &["a"], &["b"]),
            ("t[0-9]", &["t0", "t9"], &["t-"]),
            ("[9-0]", &["5"], &["-"]),
            ("[a-c-e]", &["b", "-", "e"], &["d"]),
            ("[]a]", &[], &["a", "]", "]a]"]),
            ("[^]", &["^", "]"], &[""]),
            ("[\\]a]", &["]", "a"], &["\\"]),
            ("[a-]", &["]", "^", "a"], &["-"]),
            ("**", &["a"], &[""]),
            ("*[^b-z]?\\*x*", &["ab*x", "zza-*xy", "*c*aa*x"], &["b*x", "zz*x", "ab*"]),
        ] {
            for text in matching {
                assert!(is_match(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
            }
            for text in others {
                assert!(!is_match(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
            }
        }
    }
}
