//! Lists, hashes and sets.

use super::{
    Entry, Expected, Redis, bulk, count, float, integer, list, nil, number, ok, option, optional, sorted,
};

pub(super) type Items = Vec<(String, String)>;

impl Redis {
    /// The commands that use several keys are made of those that use one.
    pub(super) fn on_collections(&mut self, words: &[&str]) -> Expected {
        match *words {
            ["RPOPLPUSH" | "BRPOPLPUSH", from, to, ..] => self.run(&["LMOVE", from, to, "RIGHT", "LEFT"]),
            ["LMOVE" | "BLMOVE", from, to, source, target, ..] => {
                let element = self.run(&["LINDEX", from, if source == "LEFT" { "0" } else { "-1" }])?;
                if let Some(element) = element.strip_prefix('\'') {
                    self.run(&[if target == "LEFT" { "LPUSH" } else { "RPUSH" }, to, element])?;
                    self.run(&[if source == "LEFT" { "LPOP" } else { "RPOP" }, from])?;
                }
                Ok(element)
            }
            [name @ ("BLPOP" | "BRPOP" | "BZPOPMIN"), ref keys @ .., _] => {
                let Some(key) = keys.iter().find(|key| self.keys.contains_key(**key)) else {
                    return Ok(nil());
                };
                Ok(format!("[{key} {}]", self.run(&[&name[1..], key])?.trim_matches(['[', ']'])))
            }
            ["XREAD", _, limit, _, key, id] => {
                Ok(match self.run(&["XRANGE", key, &format!("({id}"), "+", "COUNT", limit])? {
                    entries if entries == "[]" => nil(),
                    entries if self.is_resp3 => format!("%[{key} {entries}]"),
                    entries => format!("[[{key} {entries}]]"),
                })
            }
            _ => self.on_collection(words[0], words[1], &words[2..]),
        }
    }

    fn on_collection(&mut self, name: &str, key: &str, arguments: &[&str]) -> Expected {
        let kinds = [('H', "hash"), ('S', "set"), ('Z', "zset"), ('X', "stream")];
        let kind =
            kinds.iter().find(|(letter, _)| name.starts_with(*letter)).map_or("list", |(_, kind)| kind);
        let mut entry = self.typed(key, kind)?.cloned().unwrap_or(Entry { kind, ..Entry::default() });
        let reply = match kind {
            "list" => on_list(&mut entry.items, name, arguments),
            "zset" => sorted::on_sorted_set(&mut entry.items, name, arguments, self.is_resp3),
            "stream" => sorted::on_stream(&mut entry, name, arguments),
            _ => on_names(&mut entry.items, name, arguments, self.is_resp3).inspect(|_| entry.items.sort()),
        }?;
        if entry.items.is_empty() && entry.text.is_empty() {
            self.keys.remove(key);
        } else {
            self.keys.insert(key.into(), entry);
        }
        Ok(reply)
    }
}

/// The items from one index to another. A negative index counts from the end.
pub(super) fn slice(items: &Items, first: &str, last: &str) -> Result<Items, &'static str> {
    let [first, last] =
        [number(first)?, number(last)?].map(|at| if at < 0 { at + items.len() as i64 } else { at });
    Ok((0..).zip(items).filter(|(at, _)| (first..=last).contains(at)).map(|(_, item)| item.clone()).collect())
}

pub(super) fn names(items: &[(String, String)]) -> String {
    list(items.iter().map(|(name, _)| bulk(name)))
}

pub(super) fn get(items: &Items, name: &str) -> Option<String> {
    items.iter().find(|(other, _)| other == name).map(|(_, value)| value.clone())
}

/// Returns true if the name is new.
pub(super) fn put(items: &mut Items, name: &str, value: impl ToString) -> bool {
    let is_new = remove(items, &[name]) == integer(0);
    items.push((name.into(), value.to_string()));
    is_new
}

pub(super) fn remove(items: &mut Items, names: &[&str]) -> String {
    count(items.extract_if(.., |(name, _)| names.contains(&&**name)))
}

fn on_list(items: &mut Items, name: &str, arguments: &[&str]) -> Expected {
    let (item, is_left) = (|text: &str| (text.to_owned(), String::new()), name.starts_with('L'));
    // The positions of an element from the front, or from the back.
    let find = |items: &Items, element: &str, direction: i64| -> Vec<usize> {
        let positions = (0..items.len()).map(|at| if direction < 0 { items.len() - 1 - at } else { at });
        positions.filter(|at| items[*at].0 == element).collect()
    };
    let limit = |text: &str| {
        number(text).map(|most| if most == 0 { usize::MAX } else { most.unsigned_abs() as usize })
    };
    let pop = |items: &mut Items| bulk(items.remove(if is_left { 0 } else { items.len() - 1 }).0);
    Ok(match (&name[1..], arguments) {
        ("INSERT", _) if items.is_empty() => integer(0),
        ("PUSH", elements) => {
            elements.iter().for_each(|text| items.insert(if is_left { 0 } else { items.len() }, item(text)));
            count(items)
        }
        ("POP", _) if items.is_empty() => nil(),
        ("POP", []) => pop(items),
        ("POP", [most]) => list((0..items.len().min(number(most)? as usize)).map(|_| pop(items))),
        ("LEN", _) => count(items),
        ("RANGE", [first, last]) => names(&slice(items, first, last)?),
        ("INDEX", [at]) => optional(slice(items, at, at)?.first().map(|(text, _)| text)),
        ("TRIM", [first, last]) => slice(items, first, last).map(|kept| *items = kept).map(|()| ok())?,
        ("SET", [at, text]) => {
            slice(items, at, at)?.first().ok_or("-ERR")?;
            let at = number(at)?.rem_euclid(items.len() as i64);
            items[at as usize] = item(text);
            ok()
        }
        ("REM", [most, text]) => {
            let mut found = find(items, text, number(most)?);
            found.truncate(limit(most)?);
            found.sort_unstable();
            found.iter().rev().for_each(|at| _ = items.remove(*at));
            count(found)
        }
        ("INSERT", [place, pivot, text]) => find(items, pivot, 1).first().map_or(integer(-1), |at| {
            items.insert(at + usize::from(*place == "AFTER"), item(text));
            count(items)
        }),
        ("POS", [text]) => find(items, text, 1).first().map_or_else(nil, |at| integer(*at as i64)),
        _ => unreachable!("the model lacks {name}"),
    })
}

/// A set is a hash without values.
fn on_names(items: &mut Items, name: &str, arguments: &[&str], is_resp3: bool) -> Expected {
    let old = arguments.first().and_then(|field| get(items, field));
    let pairs = |items: &Items| list(items.iter().flat_map(|(field, value)| [bulk(field), bulk(value)]));
    let typed = |kind: &str, list: String| if is_resp3 { kind } else { "*" }.to_owned() + &list;
    Ok(match (name, arguments) {
        ("SADD", members) => count(members.iter().filter(|member| put(items, member, ""))),
        ("HSET", pairs) => count(pairs.chunks(2).filter(|pair| put(items, pair[0], pair[1]))),
        ("HMSET", pairs) => on_names(items, "HSET", pairs, false).map(|_| ok())?,
        ("HSETNX", [field, value]) => integer((old.is_none() && put(items, field, value)).into()),
        ("HDEL" | "SREM", fields) => remove(items, fields),
        ("HGET", _) => optional(old),
        ("HSTRLEN", _) => count(old.unwrap_or_default().bytes()),
        ("HEXISTS" | "SISMEMBER", _) => count(old),
        ("HMGET", fields) => list(fields.iter().map(|field| optional(get(items, field)))),
        ("HLEN" | "SCARD", _) => count(items),
        ("HKEYS", _) => names(items),
        ("HVALS", _) => list(items.iter().map(|(_, value)| bulk(value))),
        ("HGETALL", _) => typed("%", pairs(items)),
        ("SMEMBERS", _) => typed("~", names(items)),
        ("HSCAN" | "SSCAN", options) => {
            let mut found = items.clone();
            found.retain(|(field, _)| option(options, "MATCH").is_none_or(|pattern| pattern == field));
            format!("['0 {}]", if name == "HSCAN" { pairs(&found) } else { names(&found) })
        }
        ("HINCRBY", [field, step]) => {
            let sum = number(old.as_deref().unwrap_or("0"))?.checked_add(number(step)?).ok_or("-ERR")?;
            put(items, field, sum);
            integer(sum)
        }
        ("HINCRBYFLOAT", [field, step]) => {
            let sum = float(old.as_deref().unwrap_or("0"))? + float(step)?;
            put(items, field, if sum.abs() < 1e17 { sum.to_string() } else { format!("{sum:e}") });
            optional(get(items, field))
        }
        _ => unreachable!("the model lacks {name}"),
    })
}
