//! Searches for Lua patterns (Lua 5.1 reference manual, 5.4.1) with a limit on the steps. Lua's own pattern
//! functions may take exponential time, and nothing can interrupt them.

/// Maximum number of steps of a search. They take well below a second.
const MAX_STEPS: usize = 5_000_000;
/// Comparing this many bytes of a set or a capture counts as one step.
const STEP_BYTES: usize = 16;
/// Maximum number of captures and repetitions that are open at the same time.
const MAX_DEPTH: u32 = 200;
/// Maximum length of a set such as `[a-z]`.
const MAX_SET_BYTES: usize = 256;

/// A match: its first byte, the byte after it, and its captures.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Match<'t> {
    pub(super) start: usize,
    pub(super) end: usize,
    pub(super) captures: Vec<Captured<'t>>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Captured<'t> {
    Text(&'t [u8]),
    /// The empty capture `()`: the number of bytes before it.
    Position(usize),
}

/// Finds the first match at or after `from`. A pattern that begins with `^` matches only there.
///
/// # Errors
/// The pattern is invalid, or the search takes too many steps.
pub(super) fn find<'t>(
    text: &'t [u8],
    pattern: &[u8],
    from: usize,
) -> Result<Option<Match<'t>>, &'static str> {
    let (pattern, last_start) = match pattern {
        [b'^', rest @ ..] => (rest, from),
        _ => (pattern, text.len()),
    };

    let mut search = Search { text, pattern, captures: Vec::new(), steps: 0, depth: 0 };
    for start in from..=last_start {
        search.captures.clear();
        if let Some(end) = search.match_rest(start, 0)? {
            let captures = search.captures.iter().map(|capture| match capture.extent {
                Extent::Closed(end) => Ok(Captured::Text(&text[capture.start..end])),
                Extent::Position => Ok(Captured::Position(capture.start)),
                Extent::Open => Err("unfinished capture"),
            });
            return Ok(Some(Match { start, end, captures: captures.collect::<Result<_, _>>()? }));
        }
    }
    Ok(None)
}

struct Capture {
    start: usize,
    extent: Extent,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Extent {
    Open,
    Closed(usize),
    Position,
}

struct Search<'t, 'p> {
    text: &'t [u8],
    pattern: &'p [u8],
    captures: Vec<Capture>,
    steps: usize,
    depth: u32,
}

impl Search<'_, '_> {
    /// Counts one step, plus one for each `STEP_BYTES` of `bytes` compared. Fails once the search has taken
    /// too many steps.
    fn count_step(&mut self, bytes: usize) -> Result<(), &'static str> {
        self.steps += 1 + bytes / STEP_BYTES;
        if self.steps > MAX_STEPS { Err("the search for this pattern takes too long") } else { Ok(()) }
    }

    /// Calls `match_items` with a limit on the recursion depth. Returns the end of the match in the text.
    fn match_rest(&mut self, text_pos: usize, pattern_pos: usize) -> Result<Option<usize>, &'static str> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err("pattern too complex");
        }
        let end = self.match_items(text_pos, pattern_pos);
        self.depth -= 1;
        end
    }

    /// Matches the pattern from `pattern_pos` against the text from `text_pos`. Returns the end of the match
    /// in the text, or `None` if there is no match.
    fn match_items(
        &mut self,
        mut text_pos: usize,
        mut pattern_pos: usize,
    ) -> Result<Option<usize>, &'static str> {
        loop {
            self.count_step(0)?;
            match self.pattern.get(pattern_pos..).unwrap_or_default() {
                [] => return Ok(Some(text_pos)),
                [b'(', b')', ..] => return self.open_capture(text_pos, pattern_pos + 2, Extent::Position),
                [b'(', ..] => return self.open_capture(text_pos, pattern_pos + 1, Extent::Open),
                [b')', ..] => return self.close_capture(text_pos, pattern_pos + 1),
                [b'$'] => return Ok((text_pos == self.text.len()).then_some(text_pos)),
                // `%bxy`: a balanced run from `x` to `y`.
                [b'%', b'b', rest @ ..] => {
                    let [open, close, ..] = *rest else { return Err("unbalanced pattern") };
                    let Some(end) = self.balanced(text_pos, open, close)? else { return Ok(None) };
                    text_pos = end;
                    pattern_pos += 4;
                }
                // `%f[set]`: a frontier, where the previous byte is not in the set and the next byte is.
                [b'%', b'f', rest @ ..] => {
                    if rest.first() != Some(&b'[') {
                        return Err("missing '[' after '%f' in pattern");
                    }
                    let set = pattern_pos + 2;
                    let end = self.item_end(set)?;
                    self.steps += (end - set) / STEP_BYTES;

                    let before = text_pos.checked_sub(1).map_or(0, |before| self.text[before]);
                    let after = self.text.get(text_pos).copied().unwrap_or(0);
                    if self.is_in_item(before, set, end) || !self.is_in_item(after, set, end) {
                        return Ok(None);
                    }
                    pattern_pos = end;
                }
                // `%1` to `%9`: the same text as an earlier capture.
                [b'%', digit @ b'0'..=b'9', ..] => {
                    let capture =
                        usize::from(digit - b'0').checked_sub(1).and_then(|index| self.captures.get(index));
                    let Some(Capture { start, extent: Extent::Closed(end) }) = capture else {
                        return Err("invalid capture index");
                    };

                    let captured = &self.text[*start..*end];
                    let pairs = captured.iter().zip(&self.text[text_pos..]);
                    let equal_bytes = pairs.take_while(|(expected, found)| expected == found).count();
                    self.count_step(equal_bytes)?;
                    if equal_bytes < captured.len() {
                        return Ok(None);
                    }
                    text_pos += captured.len();
                    pattern_pos += 2;
                }
                _ => {
                    let end = self.item_end(pattern_pos)?;
                    self.steps += (end - pattern_pos) / STEP_BYTES;
                    match self.pattern.get(end) {
                        Some(b'?') => {
                            if self.matches(text_pos, pattern_pos, end)
                                && let Some(found) = self.match_rest(text_pos + 1, end + 1)?
                            {
                                return Ok(Some(found));
                            }
                            pattern_pos = end + 1;
                        }
                        Some(b'*') => return self.longest(text_pos, pattern_pos, end, 0),
                        Some(b'+') => return self.longest(text_pos, pattern_pos, end, 1),
                        Some(b'-') => return self.shortest(text_pos, pattern_pos, end),
                        _ if self.matches(text_pos, pattern_pos, end) => {
                            text_pos += 1;
                            pattern_pos = end;
                        }
                        _ => return Ok(None),
                    }
                }
            }
        }
    }

    /// Starts a capture, and matches the rest of the pattern. Removes the capture again if the rest does not
    /// match.
    fn open_capture(
        &mut self,
        text_pos: usize,
        pattern_pos: usize,
        extent: Extent,
    ) -> Result<Option<usize>, &'static str> {
        self.captures.push(Capture { start: text_pos, extent });
        let end = self.match_rest(text_pos, pattern_pos)?;
        if end.is_none() {
            self.captures.pop();
        }
        Ok(end)
    }

    /// Ends the innermost open capture, and matches the rest of the pattern. Reopens the capture if the rest
    /// does not match.
    fn close_capture(&mut self, text_pos: usize, pattern_pos: usize) -> Result<Option<usize>, &'static str> {
        let open = self.captures.iter().rposition(|capture| capture.extent == Extent::Open);
        let open = open.ok_or("invalid pattern capture")?;

        self.captures[open].extent = Extent::Closed(text_pos);
        let end = self.match_rest(text_pos, pattern_pos)?;
        if end.is_none() {
            self.captures[open].extent = Extent::Open;
        }
        Ok(end)
    }

    /// Matches the greedy quantifiers `*` and `+`. Repeats the pattern item as often as possible, and then
    /// backtracks, down to `min_count` repetitions, until the rest of the pattern matches. The quantifier is
    /// at `item_end`.
    fn longest(
        &mut self,
        text_pos: usize,
        item_start: usize,
        item_end: usize,
        min_count: usize,
    ) -> Result<Option<usize>, &'static str> {
        let mut count = 0;
        while self.matches(text_pos + count, item_start, item_end) {
            self.count_step(item_end - item_start)?;
            count += 1;
        }

        for count in (min_count..=count).rev() {
            if let Some(found) = self.match_rest(text_pos + count, item_end + 1)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Matches the lazy quantifier `-`, which is at `item_end`. Adds one repetition of the pattern item at a
    /// time, until the rest of the pattern matches.
    fn shortest(
        &mut self,
        mut text_pos: usize,
        item_start: usize,
        item_end: usize,
    ) -> Result<Option<usize>, &'static str> {
        loop {
            if let Some(found) = self.match_rest(text_pos, item_end + 1)? {
                return Ok(Some(found));
            }
            if !self.matches(text_pos, item_start, item_end) {
                return Ok(None);
            }
            self.steps += (item_end - item_start) / STEP_BYTES;
            text_pos += 1;
        }
    }

    /// Matches `%b`. If the text has `open` at `text_pos`, returns the position after the `close` that
    /// balances it.
    fn balanced(&mut self, text_pos: usize, open: u8, close: u8) -> Result<Option<usize>, &'static str> {
        if self.text.get(text_pos) != Some(&open) {
            return Ok(None);
        }

        let mut level = 1;
        for position in text_pos + 1..self.text.len() {
            self.count_step(0)?;
            if self.text[position] == close {
                level -= 1;
                if level == 0 {
                    return Ok(Some(position + 1));
                }
            } else if self.text[position] == open {
                level += 1;
            }
        }
        Ok(None)
    }

    /// Returns the position in the pattern after the single-byte item that begins at `item_start`. An item is
    /// a character, a class such as `%d`, or a set such as `[a-z]`.
    fn item_end(&self, item_start: usize) -> Result<usize, &'static str> {
        match self.pattern.get(item_start) {
            Some(b'%') if item_start + 1 == self.pattern.len() => Err("malformed pattern (ends with '%')"),
            Some(b'%') => Ok(item_start + 2),
            Some(b'[') => {
                let is_negated = self.pattern.get(item_start + 1) == Some(&b'^');
                let mut position = if is_negated { item_start + 2 } else { item_start + 1 };
                loop {
                    // The first member may be `]`.
                    let member = self.pattern.get(position).ok_or("malformed pattern (missing ']')")?;
                    if position - item_start > MAX_SET_BYTES {
                        return Err("pattern too complex");
                    }
                    position += if *member == b'%' { 2 } else { 1 };
                    if self.pattern.get(position) == Some(&b']') {
                        return Ok(position + 1);
                    }
                }
            }
            _ => Ok(item_start + 1),
        }
    }

    fn matches(&self, text_pos: usize, item_start: usize, item_end: usize) -> bool {
        self.text.get(text_pos).is_some_and(|byte| self.is_in_item(*byte, item_start, item_end))
    }

    /// Returns true if `byte` matches the single-byte item at `item_start..item_end` in the pattern.
    fn is_in_item(&self, byte: u8, item_start: usize, item_end: usize) -> bool {
        match &self.pattern[item_start..item_end] {
            [b'.'] => true,
            [b'%', class] => is_in_class(byte, *class),
            [b'[', b'^', members @ .., b']'] => !is_in_set(byte, members),
            [b'[', members @ .., b']'] => is_in_set(byte, members),
            literal => *literal == [byte],
        }
    }
}

fn is_in_set(byte: u8, mut members: &[u8]) -> bool {
    loop {
        let (is_member, rest) = match members {
            [] => return false,
            [b'%', class, rest @ ..] => (is_in_class(byte, *class), rest),
            [first, b'-', last, rest @ ..] => ((*first..=*last).contains(&byte), rest),
            [member, rest @ ..] => (*member == byte, rest),
        };
        if is_member {
            return true;
        }
        members = rest;
    }
}

/// Returns true if `byte` is in the Lua character class `%<class>`. An upper-case letter negates the class.
/// Any character that names no class matches only itself.
fn is_in_class(byte: u8, class: u8) -> bool {
    let is_member = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => byte.is_ascii_whitespace() || byte == 0x0B,
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    is_member != class.is_ascii_uppercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bounds of the first match.
    fn bounds(text: &str, pattern: &str) -> Result<Option<(usize, usize)>, &'static str> {
        find(text.as_bytes(), pattern.as_bytes(), 0).map(|found| found.map(|found| (found.start, found.end)))
    }

    #[test]
    fn patterns_match_as_in_the_manual() {
        for (text, pattern, found) in [
            ("hello world", "wor", Some((6, 9))),
            ("hello", "^ello", None),
            ("hello", "l+", Some((2, 4))),
            ("hello", "l-o", Some((2, 5))),
            ("hello", "lx?l", Some((2, 4))),
            ("  key = 7", "%a+", Some((2, 5))),
            ("f(a(b)c)d", "%b()", Some((1, 8))),
            ("THE (quick) fox", "%f[%a]%a+%f[%A]", Some((0, 3))),
            ("say 'it'", "(['\"]).-%1", Some((4, 8))),
            ("a]b", "[]]", Some((1, 2))),
            ("a-b", "[a%-]+", Some((0, 2))),
            ("x9", "[^%d]", Some((0, 1))),
            ("end$", "%$$", Some((3, 4))),
            ("", "", Some((0, 0))),
        ] {
            assert_eq!(bounds(text, pattern), Ok(found), "{text} {pattern}");
        }
        let found = find(b"key=value", b"()(%w+)=(%w*)", 0).expect("valid").expect("it is there");
        let captures = [Captured::Position(0), Captured::Text(b"key"), Captured::Text(b"value")];
        assert_eq!(found.captures, captures);
    }

    #[test]
    fn invalid_and_costly_patterns_are_errors() {
        for pattern in ["[a", "%", "(a", "a)", "%1", "%b(", "%fa", "[%"] {
            assert!(bounds("aaa", pattern).is_err(), "{pattern}");
        }
        let many = "a".repeat(200);
        for pattern in [&"a?".repeat(150), &"a-".repeat(50), &"a*".repeat(100_000), "(.-)(.-)(.-)(.-)(.-)b"] {
            assert!(bounds(&many, &format!("{pattern}{many}b")).is_err(), "{}", &pattern[..4]);
        }
        assert!(bounds(&"(".repeat(20_000), "%b()").is_err());
        assert_eq!(bounds("b", &format!("[{}]", "a".repeat(1_000_000))), Err("pattern too complex"));
    }

    #[test]
    #[ignore = "slow: .ci/deep runs it"]
    fn long_comparisons_count_as_many_steps_even_if_they_fail() {
        let too_long = Err("the search for this pattern takes too long");
        let nearly = format!("{}x", "a".repeat(9_999)).repeat(4);
        assert_eq!(bounds(&format!("{}b{nearly}", "a".repeat(10_000)), "^(a*)b.-%1"), too_long);

        let text = "a".repeat(400_000);
        let set = format!("[a{}]", "b".repeat(250));
        for pattern in [format!("^{set}*$"), format!("^{set}-$"), format!("{set}c"), format!("%f{set}c")] {
            assert_eq!(bounds(&text, &pattern), too_long);
        }
    }
}
