//! The `Debug` text of any value, as a tree. All that a report knows of a protocol comes from there.

#[cfg(not(target_family = "wasm"))]
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write};

/// Deeper brackets count as text.
const MAX_DEPTH: usize = 48;
/// Items of a list that a short text shows.
const MAX_ITEMS: usize = 12;
/// A field whose short text is longer is split into its parts.
const MAX_FIELD_CHARS: usize = 48;
/// Fields that hold the content of an envelope.
const CONTENTS: [&str; 10] =
    ["outcome", "inner", "message", "body", "kind", "answer", "event", "request", "command", "operation"];
/// Fields that change all the time, and explain nothing.
const NOISE: [&str; 8] =
    ["rng", "now", "ledger", "timing", "sent_at", "round_trip_micros", "sync_micros", "nonce"];

/// `name`, `name(a, b)`, `name { key: a }`, `[a, b]`, or `[a] b`, whose bracket is a space.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Value<'t> {
    name: &'t str,
    bracket: Option<char>,
    items: Vec<(Option<Value<'t>>, Value<'t>)>,
}

/// Takes a path, and the old and the new form of the part there.
#[cfg(not(target_family = "wasm"))]
type VisitChange<'v, 't> = dyn FnMut(&str, Option<&Value<'t>>, Option<&Value<'t>>) + 'v;

impl<'t> Value<'t> {
    /// A text of another form is one name.
    pub fn parse(text: &'t str) -> Self {
        let mut rest = text;
        Self::read(&mut rest, 0).filter(|_| rest.is_empty()).unwrap_or(Self { name: text, ..Self::default() })
    }

    fn read(rest: &mut &'t str, depth: usize) -> Option<Self> {
        let (name, after) = rest.split_at(name_bytes(rest));
        let mut value = Self { name: name.trim(), ..Self::default() };
        *rest = after;
        let Some(open) = rest.chars().next().filter(|open| "([{".contains(*open)) else { return Some(value) };
        (value.bracket, *rest) = (Some(open), &rest[1..]);
        if depth >= MAX_DEPTH {
            return None;
        }
        // Each turn takes a comma or ends.
        loop {
            if let Some(after) = rest.trim_start().strip_prefix(closing(open)) {
                *rest = after.trim_start();
                if rest.is_empty() || rest.starts_with([',', ':', ')', ']', '}']) {
                    return Some(value);
                }
                let items = vec![(None, value), (None, Self::read(rest, depth + 1)?)];
                return Some(Self { name: "", bracket: Some(' '), items });
            }
            let mut item = (None, Self::read(rest, depth + 1)?);
            if let Some(after) = rest.strip_prefix(": ") {
                *rest = after;
                item = (Some(item.1), Self::read(rest, depth + 1)?);
            }
            value.items.push(item);
            *rest = rest.strip_prefix(',').or(rest.starts_with(closing(open)).then_some(*rest))?;
        }
    }

    /// Returns true if two texts differ at most in the order of their maps and sets.
    #[cfg(not(target_family = "wasm"))]
    pub(crate) fn are_equal(one: &str, other: &str) -> bool {
        one == other
            || unordered_hash(one) == unordered_hash(other)
            || Value::parse(one).sorted() == Value::parse(other).sorted()
    }

    /// Sorts all maps and sets, so that the order of a hash table makes no difference.
    pub(crate) fn sorted(mut self) -> Self {
        self.items =
            self.items.into_iter().map(|(key, item)| (key.map(Self::sorted), item.sorted())).collect();
        if self.name.is_empty() && self.bracket == Some('{') {
            self.items.sort();
        }
        self
    }

    /// The path to the first part in which two values differ, and both forms of it. A single value may become
    /// one of the `tolerated` texts, also inside a wrapper.
    pub fn difference<'v>(
        &'v self,
        other: &'v Self,
        tolerated: &[String],
    ) -> Option<(String, &'v Self, &'v Self)> {
        let keys = |value: &'v Self| value.items.iter().map(|(key, _)| key);
        if (self.name, self.bracket) != (other.name, other.bracket) || !keys(self).eq(keys(other)) {
            let innermost = std::iter::successors(Some(other), |value| value.only_item()).last()?;
            let is_tolerated = tolerated.iter().any(|text| text == innermost.name);
            return (!is_tolerated).then_some((String::new(), self, other));
        }
        self.items.iter().zip(&other.items).enumerate().find_map(|(at, ((key, one), (_, other)))| {
            let (path, one, other) = one.difference(other, tolerated)?;
            Some((
                format!(".{}{path}", key.as_ref().map_or_else(|| at.to_string(), Self::to_string)),
                one,
                other,
            ))
        })
    }

    /// Visits each smallest part in which a later value differs, with its path. An item that a collection has
    /// gained or lost has only one form.
    #[cfg(not(target_family = "wasm"))]
    pub(crate) fn visit_changes(&self, later: &Self, path: &str, visit: &mut VisitChange<'_, 't>) {
        if self == later {
            return;
        }
        if (self.name, self.bracket) != (later.name, later.bracket) {
            return visit(path, Some(self), Some(later));
        }

        if self.items.iter().chain(&later.items).all(|(key, _)| key.is_some()) {
            return self.visit_changed_fields(later, path, visit);
        }

        let [old, new] = [self, later].map(|value| Vec::from_iter(value.items.iter().map(|(_, item)| item)));
        let is_set = self.bracket == Some('{');
        if old.len() == new.len() && !is_set {
            for (at, (old, new)) in old.into_iter().zip(new).enumerate() {
                old.visit_changes(new, &format!("{path}.{at}"), visit);
            }
            return;
        }

        // A list may have equal items, so the common beginning goes first.
        let same = old.iter().zip(&new).take_while(|(old, new)| old == new).count();
        let [old_rest, new_rest] = [&old, &new].map(|items| BTreeSet::from_iter(&items[same..]));
        if old_rest == new_rest {
            return visit(path, Some(self), Some(later));
        }
        for item in old_rest.difference(&new_rest) {
            visit(path, Some(item), None);
        }
        for item in new_rest.difference(&old_rest) {
            visit(path, None, Some(item));
        }
    }

    #[cfg(not(target_family = "wasm"))]
    fn visit_changed_fields(&self, later: &Self, path: &str, visit: &mut VisitChange<'_, 't>) {
        let mut added = BTreeMap::from_iter(later.items.iter().map(|(key, item)| (key, item)));
        let path_of =
            |key: &Option<Self>| key.iter().fold(path.to_owned(), |path, key| format!("{path}.{key}"));
        for (key, old) in &self.items {
            match added.remove(key) {
                Some(new) => old.visit_changes(new, &path_of(key), visit),
                None => visit(&path_of(key), Some(old), None),
            }
        }
        for (key, new) in added {
            visit(&path_of(key), None, Some(new));
        }
    }

    /// The named fields.
    pub(crate) fn fields(&self) -> impl Iterator<Item = (&'t str, &Self)> {
        self.items.iter().filter_map(|(key, item)| Some((key.as_ref()?.name, item)))
    }

    /// The innermost variant: `AppendEntries` of `Raft(AppendEntries { .. })`.
    pub(crate) fn variant(&self) -> &'t str {
        let is_number = |value: &Self| value.only_item().is_some_and(|item| !item.is_named());
        let wrapped = self.only_item().or_else(|| self.field("operations")).map(|item| {
            match (item.bracket, &item.items[..]) {
                (Some('['), [(None, only)]) => only,
                _ => item,
            }
        });
        let wrapped = wrapped.filter(|item| !is_number(item));
        let content = CONTENTS.iter().find_map(|key| self.field(key)).or(wrapped);
        let content =
            content.map(|content| content.only_item().filter(|_| content.name == "Some").unwrap_or(content));
        content.filter(|content| content.is_named() && !content.is_id()).map_or(self.name, Self::variant)
    }

    /// Returns true if this event names the ticket of a request, near its top.
    pub(crate) fn names(&self, ticket: &Self) -> bool {
        let ticket = ticket.only_item().filter(|inner| inner.is_named()).unwrap_or(ticket);
        self.contains(ticket, if ticket.is_named() { 3 } else { 0 })
    }

    fn contains(&self, part: &Self, depth: usize) -> bool {
        self == part || depth > 0 && self.items.iter().any(|(_, item)| item.contains(part, depth - 1))
    }

    /// A text for people: `n1` for a node, `t2` for a term, `i3` for an index, and the end of a long number.
    pub fn short(&self) -> String {
        let mut text = String::new();
        self.write_short("", &mut text).expect("a string grows");
        text
    }

    fn write_short(&self, key: &str, to: &mut String) -> fmt::Result {
        let prefixes = [
            ("NodeId", "n"),
            ("Term", "t"),
            ("Index", "i"),
            ("CommandIndex", "i"),
            ("GroupId", "g"),
            ("Some", ""),
            ("BoundedVec", ""),
        ];
        let prefix = prefixes.iter().find(|(name, _)| *name == self.name).map(|(_, prefix)| *prefix);
        let repeats_key = !key.is_empty() && self.name.to_lowercase().contains(key);
        let pair = match self.name {
            "Position" => self.field("index").zip(self.field("term")),
            "TxId" => self.field("coordinator").zip(self.field("number")),
            _ => None,
        };
        match (self.only_item(), pair) {
            (Some(item), _) if prefix.is_some() || repeats_key => {
                to.push_str(prefix.unwrap_or_default());
                item.write_short(key, to)
            }
            (_, Some((first, second))) => write!(
                to,
                "{}{}{}",
                first.short(),
                if self.name == "TxId" { "." } else { "/" },
                second.short()
            ),
            _ if self.name.len() > 14 && self.name.bytes().all(|byte| byte.is_ascii_digit()) => {
                write!(to, "…{}", &self.name[self.name.len() - 3..])
            }
            _ => {
                let mut items: Vec<_> = self.shown_items().take(MAX_ITEMS).map(Self::short_item).collect();
                let more = self.shown_items().count() - items.len();
                items.extend((more > 0).then(|| format!("{more} more")));
                self.write_around(&items, to)
            }
        }
    }

    fn short_item((key, item): &(Option<Self>, Self)) -> String {
        let mut text = key.as_ref().map(|key| key.short() + ": ").unwrap_or_default();
        item.write_short(key.as_ref().map_or("", |key| key.name), &mut text).expect("a string grows");
        text
    }

    fn write_around(&self, items: &[String], to: &mut impl Write) -> fmt::Result {
        match self.bracket {
            None => to.write_str(self.name),
            Some(' ') => to.write_str(&items.join(" ")),
            Some('{') if !self.name.is_empty() => write!(to, "{} {{ {} }}", self.name, items.join(", ")),
            Some(open) => write!(to, "{}{open}{}{}", self.name, items.join(", "), closing(open)),
        }
    }

    /// Adds each part that has a short text to `fields`, under its path.
    pub(crate) fn flatten(&self, path: &str, fields: &mut Vec<(String, String)>) {
        let text = Some(self).filter(|value| value.size() <= MAX_FIELD_CHARS).map(Self::short);
        let is_root = path.is_empty() && self.bracket.is_some();
        if self.items.is_empty()
            || !is_root && text.as_ref().is_some_and(|text| text.len() <= MAX_FIELD_CHARS)
        {
            return fields.push((path.into(), text.unwrap_or_else(|| self.short())));
        } else if let Some(item) = self.only_item() {
            return item.flatten(path, fields);
        }
        for (at, (key, item)) in self.shown_items().enumerate().take(8 * MAX_ITEMS) {
            let key = key.as_ref().map_or_else(|| at.to_string(), Self::short);
            item.flatten(&if path.is_empty() { key } else { format!("{path}.{key}") }, fields);
        }
    }

    fn size(&self) -> usize {
        1 + self.items.iter().map(|(_, item)| item.size()).sum::<usize>()
    }

    fn shown_items(&self) -> impl Iterator<Item = &(Option<Self>, Self)> {
        let is_noise = |key: &Self| NOISE.contains(&key.name) || key.name.ends_with("epoch");
        self.items.iter().filter(move |(key, _)| !key.as_ref().is_some_and(is_noise))
    }

    fn field(&self, name: &str) -> Option<&Self> {
        self.fields().find(|(key, _)| *key == name).map(|(_, item)| item)
    }

    fn only_item(&self) -> Option<&Self> {
        if let (Some('('), [(None, item)]) = (self.bracket, &self.items[..]) { Some(item) } else { None }
    }

    fn is_named(&self) -> bool {
        self.name.starts_with(char::is_uppercase)
    }

    fn is_id(&self) -> bool {
        self.name.ends_with("Id") || ["Position", "Ballot", "None", "Some"].contains(&self.name)
    }
}

/// The whole text.
impl fmt::Display for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |(key, item): &(Option<Self>, Self)| match key {
            Some(key) => format!("{key}: {item}"),
            None => item.to_string(),
        };
        self.write_around(&Vec::from_iter(self.items.iter().map(text)), f)
    }
}

/// A hash that ignores the order within maps and sets. It spares equal states their far slower trees.
#[cfg(not(target_family = "wasm"))]
pub(crate) fn unordered_hash(text: &str) -> u64 {
    let mix = |hash: u64| quorate::Rng::new(hash).next();
    // For each open bracket: the hash before it, and for a map or a set the sum of its items.
    let mut open = Vec::<(u64, Option<u64>)>::new();
    let mut hash = 0;
    let mut rest = text;

    loop {
        let (name, after) = rest.split_at(name_bytes(rest));
        let name = name.trim_ascii_start();
        for &byte in name.as_bytes() {
            hash = (hash ^ u64::from(byte)).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29);
        }

        let Some(&mark) = after.as_bytes().first() else { return quorate::codec::digest(&(hash, open)) };
        rest = &after[1..];
        hash = match (mark, open.last_mut()) {
            (b'(' | b'[' | b'{', _) => {
                open.push((mix(hash ^ u64::from(mark)), (mark == b'{' && name.is_empty()).then_some(0)));
                0
            }
            (b',', Some((_, Some(sum)))) => {
                *sum = sum.wrapping_add(mix(hash));
                0
            }
            (b')' | b']' | b'}', Some(&mut (before, sum))) => {
                open.pop();
                mix(before ^ u64::from(mark) ^ mix(sum.unwrap_or(0).wrapping_add(mix(hash))))
            }
            _ => mix(hash ^ u64::from(mark)),
        };
    }
}

const fn closing(open: char) -> char {
    match open {
        '(' => ')',
        '[' => ']',
        _ => '}',
    }
}

/// The length of the text before the first bracket or separator outside of quotes.
fn name_bytes(text: &str) -> usize {
    let (bytes, mut at, mut quote) = (text.as_bytes(), 0, None);
    while let Some(&byte) = bytes.get(at) {
        match (byte, quote) {
            (b'\\', Some(_)) => at += 1,
            (_, Some(open)) => quote = quote.filter(|_| byte != open),
            (b'"' | b'\'', None) => quote = Some(byte),
            (b'(' | b'[' | b'{' | b')' | b']' | b'}' | b',', None) => return at,
            (b':', None) if bytes.get(at + 1) == Some(&b' ') => return at,
            (_, None) => {}
        }
        at += 1;
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    const APPEND: &str = "Envelope { group: GroupId(1), inner: Raft(AppendEntries { term: Term(2), prev: \
                          Position { term: Term(1), index: Index(7) }, round: Round(3), sent_at: 5, \
                          text: \"a, }\" }) }";

    #[test]
    fn text_is_shortened_and_named_by_its_innermost_variant() {
        let value = Value::parse(APPEND);
        assert_eq!((value.variant(), value.to_string().as_str()), ("AppendEntries", APPEND));
        let inner = "AppendEntries { term: t2, prev: i7/t1, round: 3, text: \"a, }\" }";
        assert_eq!(value.short(), format!("Envelope {{ group: g1, inner: Raft({inner}) }}"));
        assert_eq!(Value::parse("Store(Ticket(7))").variant(), "Store");
        assert_eq!(Value::parse("Forward { version: 0, operations: [Tick] }").variant(), "Tick");
    }

    #[test]
    fn only_maps_and_sets_are_sorted() {
        let sorted = Value::parse("A { z: {2: [2, 1], 1: []}, a: {'}', 'a'} }").sorted();
        assert_eq!(sorted.to_string(), "A { z: {1: [], 2: [2, 1]}, a: {'a', '}'} }");
    }

    #[test]
    fn hash_ignores_only_the_order_of_maps_and_sets() {
        let is_same = |one, other| unordered_hash(one) == unordered_hash(other);
        assert!(is_same("A { z: {2: {'}', 'a'}, 1: {}} }", "A { z: {1: {}, 2: {'a', '}'}} }"));

        assert!(!is_same("{1: 2, 3: 4}", "{1: 4, 3: 2}"));
        assert!(!is_same("{[1, 2]}", "{[2, 1]}"));
        assert!(!is_same("{{1, 2}, {3}}", "{{1}, {2, 3}}"));
        assert!(!is_same("Queue {1, 2}", "Queue {2, 1}"));
        assert!(!is_same(r#""{1, 2}""#, r#""{2, 1}""#));
        assert!(!is_same("1 {", "2 {"));
    }

    quorate_support::quickcheck! {
        fn any_text_has_a_tree(parts: Vec<(u8, String)>) -> bool {
            let part = |(kind, text): &(u8, String)| {
                let parts = ["(", ")", "[", "]", "{", "}", ", ", ": ", "\"", "\\", "A", text];
                parts[usize::from(kind % 12)].to_owned()
            };
            let text: String = parts.iter().map(part).collect();
            let value = Value::parse(&text).sorted();
            value.flatten("", &mut Vec::new());
            text.contains(value.variant())
        }
    }
}
