//! Replies of RESP2 and RESP3, and patterns for them.

use std::fmt;

/// What a client receives. The letter is the type on the wire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Nil,
    /// A string, a number or an error.
    Scalar(char, String),
    /// A map has its names and values in turn.
    List(char, Vec<Reply>),
    /// The connection has ended.
    Closed,
}

impl Reply {
    /// The first reply and the bytes after it, if it is complete.
    pub(crate) fn decode(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let end = bytes.windows(2).position(|pair| pair == b"\r\n")?;
        let (kind, line) = (char::from(bytes[0]), String::from_utf8_lossy(&bytes[1..end]));
        let (mut rest, length) = (&bytes[end + 2..], || line.parse::<usize>().expect("a reply is valid"));
        let reply = match kind {
            '_' => Self::Nil,
            '$' | '*' if line == "-1" => Self::Nil,
            '+' | '-' | ':' | ',' => Self::Scalar(kind, line.into_owned()),
            '$' => {
                let text = rest.split_off(..length() + 2)?.strip_suffix(b"\r\n").expect("a reply is valid");
                Self::Scalar(kind, String::from_utf8_lossy(text).into_owned())
            }
            '*' | '~' | '>' | '%' => {
                let items = (0..length() << usize::from(kind == '%')).map(|_| {
                    let item;
                    (item, rest) = Self::decode(rest)?;
                    Some(item)
                });
                Self::List(kind, items.collect::<Option<_>>()?)
            }
            _ => panic!("a reply begins with {kind:?}"),
        };
        Some((reply, rest))
    }

    pub(super) fn abbreviate(&mut self, prefix: &str) {
        match self {
            Self::Scalar(_, text) if text.contains(prefix) => *text = text.replace(prefix, "$"),
            Self::List(_, items) => items.iter_mut().for_each(|item| item.abbreviate(prefix)),
            Self::Scalar(..) | Self::Nil | Self::Closed => {}
        }
    }

    /// The items of a list. Other replies have none.
    pub(crate) fn items(&self) -> &[Self] {
        if let Self::List(_, items) = self { items } else { &[] }
    }

    /// Zero unless the reply is a number.
    pub(crate) fn number(&self) -> u64 {
        self.to_string().parse().unwrap_or(0)
    }

    pub(super) fn is_unavailable(&self) -> bool {
        match self {
            Self::Scalar('-', text) => text.contains("TRYAGAIN") || text.contains("CLUSTERDOWN"),
            Self::Scalar(..) | Self::Nil => false,
            Self::List(_, items) => items.iter().any(Self::is_unavailable),
            Self::Closed => true,
        }
    }

    /// Compares the reply with a pattern:
    ///
    /// - `word`, `7`, `""`, `nil`, `closed`: that reply. `:7` is an integer, `'7` a string, `,7` a double.
    /// - `-CODE`: an error with this first word. `-` is any error but those of an unavailable cluster.
    /// - `3..9`: a number between both, inclusive. `#` is any positive integer.
    /// - `*`: any reply but an error.
    /// - `[a [b c]]`: a list. A last `...` stands for further items. `%[`, `~[` and `>[` have these types.
    /// - `a|b`: either.
    pub(crate) fn matches(&self, pattern: &str) -> bool {
        split(pattern, '|').any(|pattern| match self {
            Self::Closed => pattern == "closed",
            Self::Scalar('-', _) if pattern == "-" => !self.is_unavailable(),
            Self::Scalar('-', text) => pattern.strip_prefix('-') == text.split(' ').next(),
            _ if pattern == "*" => true,
            Self::Nil => pattern == "nil",
            Self::Scalar(kind, _) if pattern == "#" => *kind == ':' && self.number() > 0,
            Self::Scalar(kind, text) => {
                let typed = pattern.strip_prefix(if *kind == '$' { '\'' } else { *kind });
                [Some(pattern.trim_matches('"')), typed].contains(&Some(text)) || is_in_range(text, pattern)
            }
            Self::List(kind, items) => {
                let inner = pattern.strip_prefix(*kind).unwrap_or(pattern).strip_prefix('[');
                let Some(inner) = inner.and_then(|inner| inner.strip_suffix(']')) else { return false };
                let mut patterns: Vec<_> = split(inner, ' ').collect();
                let is_open = patterns.pop_if(|last| *last == "...").is_some();
                (items.len() == patterns.len() || is_open && items.len() > patterns.len())
                    && items.iter().zip(patterns).all(|(item, pattern)| item.matches(pattern))
            }
        })
    }
}

fn is_in_range(text: &str, range: &str) -> bool {
    let numbers = range.split_once("..").map(|(low, high)| [low, text, high].map(str::parse::<i64>));
    matches!(numbers, Some([Ok(low), Ok(number), Ok(high)]) if (low..=high).contains(&number))
}

/// The parts of a pattern between separators outside of lists.
fn split(pattern: &str, separator: char) -> impl Iterator<Item = &str> {
    let mut depth = 0;
    let parts = pattern.split(move |letter| {
        depth += i32::from(letter == '[') - i32::from(letter == ']');
        depth == 0 && letter == separator
    });
    parts.filter(|part| !part.is_empty())
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nil => f.write_str("nil"),
            Self::Closed => f.write_str("closed"),
            Self::Scalar('-', text) => write!(f, "-{text}"),
            Self::Scalar(_, text) => f.write_str(if text.is_empty() { "\"\"" } else { text }),
            Self::List(_, items) => f.write_str(&crate::model::list(items.iter().map(Self::to_string))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Reply;

    #[test]
    fn pattern_accepts_only_its_replies() {
        let (reply, _) =
            Reply::decode(b"*3\r\n:7\r\n%1\r\n$1\r\na\r\n_\r\n-ERR no\r\n").expect("it is complete");
        for pattern in ["*", "[7 [a nil] -ERR]", "nil|[:7 %['a *] -]", "[6..7 ...]", "[1|# * -]"] {
            assert!(reply.matches(pattern), "{pattern}");
        }
        for pattern in ["", "[* * *]", "[* *]", "['7 ...]", "[8..9 ...]", "[7 ~[a nil] -]", "[* * -OOM]"] {
            assert!(!reply.matches(pattern), "{pattern}");
        }
    }
}
