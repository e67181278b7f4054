//! Sorted sets and streams.

use super::collections::{Items, get, names, put, remove, slice};
use super::{Entry, Expected, bulk, count, float, integer, list, nil, number, option};
use std::cmp::Ordering;

pub(super) fn on_sorted_set(items: &mut Items, name: &str, arguments: &[&str], is_resp3: bool) -> Expected {
    let double = |score: Option<String>| {
        score.map_or_else(nil, |score| format!("{}{score}", if is_resp3 { ',' } else { '\'' }))
    };
    let with_scores = |items: Items, is_nested: bool| {
        let pairs = items.into_iter().map(|(member, score)| format!("'{member} {}", double(Some(score))));
        list(pairs.map(|pair| if is_nested { format!("[{pair}]") } else { pair }))
    };
    let has = |word| name.contains(word) || arguments.contains(&word);
    if has("REV") {
        items.reverse();
    }
    let reply = match (name, arguments) {
        ("ZADD" | "ZINCRBY", _) => {
            let first = arguments.iter().take_while(|word| float(word).is_err()).count();
            let (mut counted, mut last) = (0, None);
            for pair in arguments[first..].chunks(2) {
                let old = get(items, pair[1]).and_then(|score| float(&score).ok());
                let new = float(pair[0])? + old.filter(|_| has("INCR")).unwrap_or(0.0);
                let is_kept = |old| has("NX") || has("GT") && new <= old || has("LT") && new >= old;
                if !old.map_or(has("XX"), is_kept) {
                    counted += i64::from(put(items, pair[1], new) || has("CH") && old != Some(new));
                    last = Some(new.to_string());
                }
            }
            if has("INCR") { double(last) } else { integer(counted) }
        }
        ("ZREM", members) => remove(items, members),
        ("ZCARD", _) => count(&*items),
        ("ZSCORE", [member]) => double(get(items, member)),
        ("ZRANK", [member]) => {
            items.iter().position(|(other, _)| other == member).map_or_else(nil, |at| integer(at as i64))
        }
        ("ZPOPMIN", most) => {
            let taken = items.len().min(number(most.first().unwrap_or(&"1"))? as usize);
            with_scores(items.drain(..taken).collect(), is_resp3 && !most.is_empty())
        }
        ("ZSCAN", _) => {
            format!("[0 {}]", list(items.iter().flat_map(|(member, score)| [bulk(member), bulk(score)])))
        }
        (_, [first, last, options @ ..]) => {
            let (bounds, mut found) =
                (if has("REV") { [*last, *first] } else { [*first, *last] }, items.clone());
            if has("LEX") || has("BYLEX") {
                found.retain(|(member, _)| is_between(bounds, |bound, _| (**member).cmp(bound)));
            } else if has("BYSCORE") || name == "ZCOUNT" {
                found.retain(|(_, score)| is_between(bounds, |bound, _| compare_scores(score, bound)));
            } else {
                found = slice(items, first, last)?;
            }
            if let [.., "LIMIT", offset, most] = options {
                found =
                    found.into_iter().skip(number(offset)? as usize).take(number(most)? as usize).collect();
            }
            items.retain(|item| !has("REM") || !found.contains(item));
            match has("REM") || has("COUNT") {
                true => count(found),
                false if has("WITHSCORES") => with_scores(found, is_resp3),
                false => names(&found),
            }
        }
        _ => unreachable!("the model lacks {name}"),
    };
    items.sort_by(|one, other| compare_scores(&one.1, &other.1).then(one.0.cmp(&other.0)));
    Ok(reply)
}

fn compare_scores(one: &str, other: &str) -> Ordering {
    float(one).partial_cmp(&float(other)).unwrap_or(Ordering::Equal)
}

/// `compare` compares an item with a bound, and learns whether that is the upper one.
fn is_between(bounds: [&str; 2], compare: impl Fn(&str, bool) -> Ordering) -> bool {
    bounds.into_iter().zip([Ordering::Greater, Ordering::Less]).all(|(bound, inside)| {
        let order = match bound {
            "-" => Ordering::Greater,
            "+" => Ordering::Less,
            _ => compare(bound.trim_start_matches(['(', '[']), inside.is_lt()),
        };
        order == inside || order.is_eq() && !bound.starts_with('(')
    })
}

/// An ID without a sequence number has the lowest one, or the highest.
fn id(text: &str, is_upper: bool) -> (u64, u64) {
    let (millis, sequence) = text.split_once('-').unwrap_or((text, ""));
    (millis.parse().unwrap_or(0), sequence.parse().unwrap_or(if is_upper { u64::MAX } else { 0 }))
}

pub(super) fn on_stream(stream: &mut Entry, name: &str, arguments: &[&str]) -> Expected {
    let Entry { items, text: last, .. } = stream;
    Ok(match (name, arguments) {
        ("XADD", _) if last.is_empty() && arguments.contains(&"NOMKSTREAM") => nil(),
        ("XADD", [options @ .., new, field, value]) => {
            let (before, mut next) = (id(last, false), id(new, false));
            if new.ends_with('*') && next.0 == before.0 {
                next.1 = before.1 + 1;
            }
            *last = (next > before).then(|| format!("{}-{}", next.0, next.1)).ok_or("-ERR")?;
            items.push((last.clone(), format!("['{field} '{value}]")));
            on_stream(stream, "XTRIM", options)?;
            bulk(&stream.text)
        }
        ("XTRIM", options) => {
            let lowest = id(option(options, "MINID").unwrap_or("0"), false);
            let most = option(options, "MAXLEN").map_or(Ok(i64::MAX), number)? as usize;
            let old = items.iter().filter(|(entry, _)| id(entry, false) < lowest).count();
            count(items.drain(..old.max(items.len().saturating_sub(most))))
        }
        ("XLEN", _) => count(items),
        ("XDEL", ids) => {
            count(items.extract_if(.., |(entry, _)| ids.iter().any(|one| id(one, false) == id(entry, false))))
        }
        ("XRANGE", [low, high, options @ ..]) | ("XREVRANGE", [high, low, options @ ..]) => {
            let mut found = items.clone();
            found.retain(|(entry, _)| {
                is_between([low, high], |bound, is_upper| id(entry, false).cmp(&id(bound, is_upper)))
            });
            if name == "XREVRANGE" {
                found.reverse();
            }
            found.truncate(option(options, "COUNT").map_or(Ok(i64::MAX), number)? as usize);
            list(found.iter().map(|(entry, fields)| format!("['{entry} {fields}]")))
        }
        _ => unreachable!("the model lacks {name}"),
    })
}
