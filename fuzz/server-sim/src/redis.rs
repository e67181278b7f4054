//! A model of the data types and the permissions of Redis, which shares no code with the server.
//!
//! It returns [patterns](crate::stage::Reply::matches) for the replies to the commands of its [`grammar`].
//! No time passes in it: deadlines are days apart.

mod collections;
pub(crate) mod grammar;
mod rules;
mod sorted;

pub(crate) use rules::{PATTERNS, Rules};

use crate::model::list;
use grammar::Command;
use std::collections::BTreeMap;

/// The pattern for a reply, or for an error.
type Expected = Result<String, &'static str>;

/// No run takes longer.
const RUN_MILLIS: i64 = 400_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Entry {
    /// As `TYPE` names it.
    kind: &'static str,
    /// A string, or the last ID of a stream.
    text: String,
    /// Elements in their order, each with its value or score.
    items: Vec<(String, String)>,
    ttl_millis: Option<i64>,
    /// The pattern for its fencing token, if it may have one.
    token: Option<&'static str>,
}

/// One database, as one user sees it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Redis {
    pub(crate) keys: BTreeMap<String, Entry>,
    /// `None` for the default user.
    pub(crate) rules: Option<Rules>,
    pub(crate) is_resp3: bool,
}

impl Redis {
    pub(crate) fn allows(&self, command: &Command) -> bool {
        self.rules.as_ref().is_none_or(|rules| rules.allow(command))
    }

    /// Executes a command if the user may, and returns the pattern for its reply.
    pub(crate) fn execute(&mut self, command: &Command) -> Expected {
        match (self.allows(command), command.is_valid) {
            (false, _) => Err("-NOPERM"),
            (true, false) => Err("-ERR|-WRONGTYPE"),
            (true, true) => self.run(&command.words.iter().map(String::as_str).collect::<Vec<_>>()),
        }
    }

    /// Requests that show all of a key, and their replies.
    pub(crate) fn audit(&mut self, key: &str) -> (String, String) {
        let read = match self.keys.get(key).map_or("string", |entry| entry.kind) {
            "string" => vec!["GET", key],
            "list" => vec!["LRANGE", key, "0", "-1"],
            "hash" => vec!["HGETALL", key],
            "set" => vec!["SMEMBERS", key],
            "zset" => vec!["ZRANGE", key, "0", "-1", "WITHSCORES"],
            _ => vec!["XRANGE", key, "-", "+"],
        };
        let reads = [read, vec!["PTTL", key], vec!["FENCE", key]];
        let replies = reads.each_ref().map(|read| self.run(read).unwrap_or_else(String::from));
        (reads.map(|read| read.join(" ")).join("; "), replies.join("; "))
    }

    /// The commands for keys of any type.
    fn run(&mut self, words: &[&str]) -> Expected {
        let entry = self.keys.get(words[1]);
        Ok(match *words {
            ["DEL" | "UNLINK", ref keys @ ..] => count(keys.iter().filter_map(|key| self.keys.remove(*key))),
            ["EXISTS", ref keys @ ..] => count(keys.iter().filter(|key| self.keys.contains_key(**key))),
            ["TYPE", _] => entry.map_or("none", |entry| entry.kind).into(),
            [name @ ("TTL" | "PTTL"), _] => match entry.map(|entry| entry.ttl_millis) {
                Some(Some(millis)) => {
                    format!("{}..{}", (millis - RUN_MILLIS) / unit(name), millis / unit(name) + 999)
                }
                other => integer(if other.is_some() { -1 } else { -2 }),
            },
            ["PERSIST", key] => count(self.keys.get_mut(key).and_then(|entry| entry.ttl_millis.take())),
            [name @ ("EXPIRE" | "PEXPIRE"), key, time, ref options @ ..] => {
                let (Some(entry), new) = (entry, number(time)? * unit(name)) else { return Ok(integer(0)) };
                let is_met = options.iter().all(|option| match *option {
                    "NX" => entry.ttl_millis.is_none(),
                    "XX" => entry.ttl_millis.is_some(),
                    "GT" => entry.ttl_millis.is_some_and(|old| new > old),
                    _ => entry.ttl_millis.is_none_or(|old| new < old),
                });
                if is_met && let Some(entry) = self.keys.remove(key).filter(|_| new > 0) {
                    self.keys.insert(key.into(), Entry { ttl_millis: Some(new), ..entry });
                }
                integer(is_met.into())
            }
            ["RENAME", from, to] => {
                let entry = self.keys.remove(from).ok_or("-ERR")?;
                self.keys.insert(to.into(), Entry { token: entry.token.filter(|_| from == to), ..entry });
                ok()
            }
            ["FENCE", _] => entry.and_then(|entry| entry.token).unwrap_or("nil").into(),
            ["FENCE", key, value] if self.string(key)?.as_deref() == Some(value) => {
                self.run(&["FENCE", key])?
            }
            ["FENCE", ..] => nil(),
            ["EVALSHA", digest, _, key, value, millis, mode] => {
                self.lock_script(digest, key, [value, millis, mode]).map_err(|_| "-")?
            }
            _ => self.on_string(words)?,
        })
    }

    fn on_string(&mut self, words: &[&str]) -> Expected {
        let (key, old) = (words[1], self.string(words[1]));
        Ok(match (words[0], &words[2..]) {
            ("GET", _) | ("GETEX", []) => optional(old?),
            ("MGET", _) => list(words[1..].iter().map(|key| optional(self.string(key).unwrap_or(None)))),
            ("STRLEN", _) => count(old?.unwrap_or_default().bytes()),
            ("SET", [value, options @ ..]) => self.set(key, value, options)?,
            ("SETNX", [value]) => integer((self.set(key, value, &["NX"])? == ok()).into()),
            ("SETEX", [time, value]) => self.set(key, value, &["EX", time])?,
            ("PSETEX", [time, value]) => self.set(key, value, &["PX", time])?,
            ("GETSET", [value]) => self.set(key, value, &["GET"])?,
            ("GETDEL", _) => optional(old?.inspect(|_| _ = self.keys.remove(key))),
            ("GETEX", options) => optional(old?.inspect(|value| _ = self.set(key, value, options))),
            ("MSETNX", [_, other, _]) if self.run(&["EXISTS", key, other])? != integer(0) => integer(0),
            (name @ ("MSET" | "MSETNX"), [first, other, second]) => {
                for (key, value) in BTreeMap::from([(key, first), (*other, second)]) {
                    self.set(key, value, if name == "MSET" { &[] } else { &["NX"] })?;
                }
                if name == "MSET" { ok() } else { integer(1) }
            }
            (name @ ("INCR" | "DECR" | "INCRBY" | "DECRBY"), step) => {
                let step = number(step.first().unwrap_or(&"1"))? * if name.starts_with('I') { 1 } else { -1 };
                let sum = number(old?.as_deref().unwrap_or("0"))?.checked_add(step).ok_or("-ERR")?;
                self.set(key, &sum.to_string(), &["KEEPTTL"])?;
                integer(sum)
            }
            ("GETRANGE", [first, last]) => {
                let positions = number(first)? as usize..=number(last)? as usize;
                let value = old?.unwrap_or_default();
                bulk(
                    value
                        .char_indices()
                        .filter_map(|(at, letter)| positions.contains(&at).then_some(letter))
                        .collect::<String>(),
                )
            }
            ("APPEND", [end]) => {
                let value = old?.unwrap_or_default() + end;
                self.set(key, &value, &["KEEPTTL"])?;
                count(value.bytes())
            }
            ("DELIFEQ", [value]) | ("DELEX", [_, value]) => {
                let is_met = (old?.as_deref() == Some(value)) != (words[2] == "IFNE");
                count(is_met.then(|| self.keys.remove(key)).flatten())
            }
            _ => self.on_collections(words)?,
        })
    }

    fn set(&mut self, key: &str, value: &str, options: &[&str]) -> Expected {
        let (has, after) = (|word| options.contains(&word), |word| option(options, word));
        let previous = if has("GET") || has("IFEQ") || has("IFNE") { self.string(key)? } else { None };
        let old = self.keys.get(key);
        let is_met = !has(if old.is_some() { "NX" } else { "XX" })
            && after("IFEQ").is_none_or(|other| previous.as_deref() == Some(other))
            && after("IFNE").is_none_or(|other| previous.as_deref() != Some(other));
        if is_met {
            let new = ["EX", "PX"].into_iter().find_map(|name| Some(number(after(name)?).ok()? * unit(name)));
            let ttl_millis = new.or(old.filter(|_| has("KEEPTTL")).and_then(|old| old.ttl_millis));
            let token =
                has("NX").then_some("#").or(old.filter(|old| old.text == value).and_then(|old| old.token));
            let entry = Entry { kind: "string", text: value.into(), items: Vec::new(), ttl_millis, token };
            self.keys.insert(key.into(), entry);
        }
        Ok(if has("GET") {
            optional(previous)
        } else if is_met {
            ok()
        } else {
            nil()
        })
    }

    /// The script of a lock library, command by command, each with its permission.
    fn lock_script(&mut self, digest: &str, key: &str, [value, millis, mode]: [&str; 3]) -> Expected {
        let kind = grammar::SCRIPTS.iter().find(|(known, _)| *known == digest).map_or("", |(_, kind)| kind);
        let ttl = self.keys.get(key).and_then(|entry| entry.ttl_millis);
        let mut call = |name, rest: &[&str]| self.execute(&Command::on_key(name, key, rest));
        if kind == "create" {
            if call("EXISTS", &[])? != integer(0) {
                return Ok(integer(0));
            }
            call("SET", &[value, "PX", millis])?;
            let token = if self.rules.is_none() { "#" } else { "#|nil" };
            self.keys.entry(key.into()).or_default().token = Some(token);
            return Ok(integer(1));
        }
        let found = call("GET", &[])?;
        Ok(match (kind, found == bulk(value)) {
            ("delete or absent", false) if found == nil() => integer(-1),
            ("expire or create", false) => {
                integer((call("SET", &[value, "PX", millis, "NX"])? == ok()).into())
            }
            (_, false) => integer(0),
            ("delete" | "delete or absent", _) => call("DEL", &[])?,
            ("set", _) => call("SET", &[value, "PX", millis]).map(|_| integer(1))?,
            ("held" | "extend", _) => match (call("PTTL", &[])?, ttl) {
                (_, None) => integer(0),
                (left, _) if kind == "held" => left,
                (_, Some(ttl)) if mode == "0" => call("PEXPIRE", &[&(ttl + number(millis)?).to_string()])?,
                _ => call("PEXPIRE", &[millis])?,
            },
            _ => call("PEXPIRE", &[millis])?,
        })
    }

    fn typed(&self, key: &str, kind: &str) -> Result<Option<&Entry>, &'static str> {
        self.keys.get(key).map(|entry| (entry.kind == kind).then_some(entry).ok_or("-WRONGTYPE")).transpose()
    }

    fn string(&self, key: &str) -> Result<Option<String>, &'static str> {
        Ok(self.typed(key, "string")?.map(|entry| entry.text.clone()))
    }
}

/// Milliseconds in the unit of a command or an option.
fn unit(name: &str) -> i64 {
    if name.starts_with('P') { 1 } else { 1_000 }
}

fn option<'w>(words: &[&'w str], name: &str) -> Option<&'w str> {
    words.iter().skip_while(|word| **word != name).nth(1).copied()
}

fn number(text: &str) -> Result<i64, &'static str> {
    text.parse().ok().filter(|number: &i64| number.to_string() == text).ok_or("-ERR")
}

fn float(text: &str) -> Result<f64, &'static str> {
    text.parse().map_err(|_| "-ERR")
}

fn ok() -> String {
    "+OK".into()
}

fn nil() -> String {
    "nil".into()
}

/// Lua rounds large numbers.
fn integer(number: i64) -> String {
    if number.unsigned_abs() < 1 << 53 { format!(":{number}") } else { "*".into() }
}

fn count<T>(items: impl IntoIterator<Item = T>) -> String {
    integer(items.into_iter().count() as i64)
}

fn bulk(text: impl AsRef<str>) -> String {
    format!("'{}", text.as_ref())
}

fn optional(text: Option<impl AsRef<str>>) -> String {
    text.map_or_else(nil, bulk)
}
