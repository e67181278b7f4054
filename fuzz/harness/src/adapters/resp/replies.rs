//! Checks the form of replies, and counts them.

/// Limit for a reply: the results of all commands in a transaction, with their lengths.
const MAX_REPLY_BYTES: usize = (1 << 20) + (1 << 16);

/// Counts replies while their bytes arrive.
#[derive(Default)]
pub struct ReplyCounter {
    incomplete: Vec<u8>,
    complete: usize,
}

impl ReplyCounter {
    pub fn take(&mut self, bytes: &[u8]) {
        self.incomplete.extend(bytes);
        let mut from = 0;
        while let Some(end) = value_end(&self.incomplete, from) {
            from = end;
            self.complete += 1;
        }
        self.incomplete.drain(..from);
        assert!(self.incomplete.len() <= MAX_REPLY_BYTES, "a reply is bounded");
    }

    /// Returns the number of replies.
    pub fn count(self) -> usize {
        assert!(self.incomplete.is_empty(), "half a reply: {:?}", self.incomplete.escape_ascii().to_string());
        self.complete
    }
}

/// The end of the value that starts at `from`, if it is complete.
fn value_end(bytes: &[u8], from: usize) -> Option<usize> {
    let mut at = from;
    let mut values = 1;
    while values > 0 {
        values -= 1;
        let rest = bytes.get(at..)?;
        let (&kind, line) = rest.split_first()?;
        let length = line.windows(2).position(|end| end == b"\r\n")?;
        let text = str::from_utf8(&line[..length]).expect("a line is valid UTF-8");
        assert!(!text.contains(['\r', '\n']), "a line contains no line break: {text:?}");
        at += 1 + length + 2;
        let number = || text.parse::<i64>().unwrap_or_else(|_| panic!("not a number: {text:?}"));
        match kind {
            b'+' | b'-' => {}
            b':' => _ = number(),
            b',' => assert!(text.parse::<f64>().is_ok(), "not a number: {text:?}"),
            b'_' => assert!(text.is_empty(), "a null has no content: {text:?}"),
            b'$' => {
                if let Ok(length) = usize::try_from(number()) {
                    let end = bytes.get(at + length..at + length + 2)?;
                    assert_eq!(end, b"\r\n", "a bulk string has the declared length");
                    at += length + 2;
                } else {
                    assert_eq!(text, "-1");
                }
            }
            b'*' | b'~' | b'>' => values += usize::try_from(number().max(0)).expect("it is positive"),
            b'%' => values += 2 * usize::try_from(number()).expect("it is positive"),
            other => panic!("no value begins so: {:?}", other.escape_ascii().to_string()),
        }
    }
    Some(at)
}
