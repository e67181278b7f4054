//! Procedures on several sets or sorted sets.

use super::{Keys, Outcome, error, float, integer};
use crate::command::syntax_error;
use crate::resp::{Request, Value};
use quorate_kv::keyspace::CollectionCommand::{Set, SortedSet};
use quorate_kv::keyspace::{Blob, OperationReply, SetCommand, SortedSetCommand, ValueKind, WriteOperation};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) fn smove(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let (from, to, member) = (request.blob(1), request.blob(2), request.blob(3));
    if keys.item(&from)?.is_none() {
        return Ok(Value::Integer(0));
    }
    // It fails for another type.
    keys.read(&to, Set(SetCommand::Length), Vec::new())?;
    let is_member =
        keys.read(&from, Set(SetCommand::Contains), vec![member.clone()])? == OperationReply::Integer(1);
    if is_member && from != to {
        let change = |key, command| WriteOperation::Collection {
            key,
            command: Set(command),
            arguments: vec![member.clone()],
        };
        keys.execute(change(to, SetCommand::Add))?;
        keys.write_or_abort(change(from, SetCommand::Remove))?;
    }
    Ok(Value::Integer(is_member.into()))
}

/// `SUNION`, `SINTER` and `SDIFF`, also with `STORE`.
pub(crate) fn combine(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let name = request.part(0).to_ascii_lowercase();
    let first = if name.ends_with(b"store") { 2 } else { 1 };
    let mut members = BTreeSet::from_iter(keys.elements(&request.blob(first), ValueKind::Set)?);
    for key in request.blobs(first + 1) {
        let mut other = BTreeSet::from_iter(keys.elements(&key, ValueKind::Set)?);
        if name.starts_with(b"sunion") {
            members.append(&mut other);
        } else {
            members.retain(|member| other.contains(member) == name.starts_with(b"sinter"));
        }
    }
    if first == 1 {
        return Ok(Value::Set(members.into_iter().map(Value::Bulk).collect()));
    }
    let members = Vec::from_iter(members);
    keys.store(request.blob(1), Set(SetCommand::Add), &members)?;
    Ok(Value::integer(members.len() as u64))
}

/// `ZUNIONSTORE` and `ZINTERSTORE`: `target count key ... [WEIGHTS weight ...] [AGGREGATE SUM | MIN | MAX]`
pub(crate) fn combine_scores(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let name = String::from_utf8_lossy(request.part(0)).to_lowercase();
    let count = usize::try_from(integer(request, 2)?).ok().filter(|count| *count > 0);
    let count =
        count.ok_or_else(|| error(&format!("at least 1 input key is needed for '{name}' command")))?;
    if count > request.len() - 3 {
        return Err(syntax_error().into());
    }
    let (weights, aggregate) = parse_weights(request, count)?;
    let mut combined = BTreeMap::<Blob, (f64, usize)>::new();
    for (at, weight) in (3..).zip(weights) {
        for (member, score) in scores(keys, &request.blob(at))? {
            let score = or_zero(score * weight);
            combined
                .entry(member)
                .and_modify(|(sum, found)| (*sum, *found) = (aggregate(*sum, score), *found + 1))
                .or_insert((score, 1));
        }
    }
    combined.retain(|_, (_, found)| name == "zunionstore" || *found == count);
    let arguments: Vec<_> = combined
        .into_iter()
        .flat_map(|(member, (score, _))| [format!("{score:e}").as_str().into(), member])
        .collect();
    keys.store(request.blob(1), SortedSet(SortedSetCommand::Add), &arguments)?;
    Ok(Value::integer(arguments.len() as u64 / 2))
}

/// Combines two scores of a member.
type Aggregate = fn(f64, f64) -> f64;

fn parse_weights(request: &Request<'_>, count: usize) -> Outcome<(Vec<f64>, Aggregate)> {
    let aggregates: [(&str, Aggregate); 3] =
        [("sum", |one, other| or_zero(one + other)), ("min", f64::min), ("max", f64::max)];
    let (mut weights, mut aggregate, mut at) = (vec![1.0; count], aggregates[0].1, 3 + count);
    while at < request.len() {
        if request.is(at, "weights") && at + count < request.len() {
            let parsed: Option<_> = (at + 1..=at + count).map(|at| float(request.part(at))).collect();
            (weights, at) = (parsed.ok_or_else(|| error("weight value is not a float"))?, at + count + 1);
        } else {
            let found =
                aggregates.iter().find(|(name, _)| request.is(at, "aggregate") && request.is(at + 1, name));
            (aggregate, at) = (found.ok_or_else(syntax_error)?.1, at + 2);
        }
    }
    Ok((weights, aggregate))
}

/// As in Redis, the sum of two infinities is 0.
fn or_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// The members of a sorted set in their order, with their scores. Those of a set have 1.
pub(super) fn scores(keys: &mut Keys<'_>, key: &Blob) -> Outcome<Vec<(Blob, f64)>> {
    if keys.kind(key)? == Some(ValueKind::Set) {
        return Ok(keys.elements(key, ValueKind::Set)?.into_iter().map(|member| (member, 1.0)).collect());
    }
    let all = keys.read_values(
        key,
        SortedSet(SortedSetCommand::Range),
        ["0", "-1", "withscores"].map(Blob::from).into(),
    )?;
    Ok(all.chunks_exact(2).map(|pair| (pair[0].clone(), float(&pair[1]).unwrap_or_default())).collect())
}
