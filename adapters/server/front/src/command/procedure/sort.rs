//! `SORT`.

use super::{Keys, Outcome, bulk, error, float, integer, set};
use crate::command::{RESERVED_PREFIX, syntax_error};
use crate::resp::{Request, Value};
use quorate_kv::keyspace::CollectionCommand::{Hash, List};
use quorate_kv::keyspace::{Blob, HashCommand, ListCommand, OperationReply, ValueKind};

#[derive(Default)]
struct Options<'r> {
    by: Option<&'r [u8]>,
    get: Vec<&'r [u8]>,
    /// The number of elements to skip, and to return.
    limit: Option<(usize, usize)>,
    is_text: bool,
    is_reversed: bool,
    store: Option<Blob>,
}

fn parse<'r>(request: &Request<'r>) -> Outcome<Options<'r>> {
    let (mut options, mut at) = (Options::default(), 2);
    while at < request.len() {
        let is = |name, arguments| request.is(at, name) && at + arguments < request.len();
        at += if is("alpha", 0) {
            options.is_text = true;
            1
        } else if is("asc", 0) || is("desc", 0) {
            options.is_reversed = is("desc", 0);
            1
        } else if is("limit", 2) {
            let [skipped, count] =
                [integer(request, at + 1)?, integer(request, at + 2)?].map(usize::try_from);
            options.limit = Some((skipped.unwrap_or(0), count.unwrap_or(usize::MAX)));
            3
        } else if is("by", 1) {
            options.by = Some(request.part(at + 1));
            2
        } else if is("get", 1) {
            options.get.push(request.part(at + 1));
            2
        } else if is("store", 1) && request.is(0, "sort") {
            options.store = Some(request.blob(at + 1));
            2
        } else {
            return Err(syntax_error().into());
        };
    }
    if options.get.is_empty() {
        options.get.push(b"#");
    }
    Ok(options)
}

/// `SORT` and `SORT_RO`.
pub(crate) fn sort(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let (options, key) = (parse(request)?, request.blob(1));
    let mut elements = match keys.kind(&key)? {
        Some(ValueKind::SortedSet) => {
            set::scores(keys, &key)?.into_iter().map(|(member, _)| member).collect()
        }
        Some(ValueKind::List) => keys.elements(&key, ValueKind::List)?,
        _ => keys.elements(&key, ValueKind::Set)?,
    };
    if options.by.is_none_or(|pattern| pattern.contains(&b'*')) {
        elements = sort_by(keys, options.by.unwrap_or(b"#"), elements, options.is_text)?;
    }
    if options.is_reversed {
        elements.reverse();
    }
    let ((skipped, count), mut found) = (options.limit.unwrap_or((0, usize::MAX)), Vec::new());
    for element in elements.iter().skip(skipped).take(count) {
        for pattern in &options.get {
            let value = look_up(keys, pattern, element)?;
            keys.count(std::iter::once(value.clone().unwrap_or_else(|| "".into())))?;
            found.push(value);
        }
    }
    let Some(target) = options.store else { return Ok(Value::Array(found.into_iter().map(bulk).collect())) };
    let found: Vec<_> = found.into_iter().map(|value| value.unwrap_or_else(|| "".into())).collect();
    keys.store(target, List(ListCommand::PushBack), &found)?;
    Ok(Value::integer(found.len() as u64))
}

/// Sorts elements by their weights, and those with the same weight by themselves.
fn sort_by(keys: &mut Keys<'_>, pattern: &[u8], elements: Vec<Blob>, is_text: bool) -> Outcome<Vec<Blob>> {
    let weigh = |element: Blob| {
        let weight = look_up(keys, pattern, &element)?;
        if is_text {
            return Ok((0.0, weight, element));
        }
        let number = weight
            .filter(|weight| !weight.is_empty())
            .map_or(Some(0.0), |weight| float(weight.trim_ascii_start()));
        // Adding 0 makes both zeros the same.
        Ok((
            number.ok_or_else(|| error("One or more scores can't be converted into double"))? + 0.0,
            None,
            element,
        ))
    };
    let mut weighed = elements.into_iter().map(weigh).collect::<Outcome<Vec<(f64, _, _)>>>()?;
    weighed.sort_by(|one, other| {
        one.0.total_cmp(&other.0).then_with(|| (&one.1, &one.2).cmp(&(&other.1, &other.2)))
    });
    Ok(weighed.into_iter().map(|(.., element)| element).collect())
}

/// What a pattern names for an element: the value of a key, or after `->` of a field in a hash. `#` is the
/// element itself.
fn look_up(keys: &mut Keys<'_>, pattern: &[u8], element: &Blob) -> Outcome<Option<Blob>> {
    let Some(star) = pattern.iter().position(|byte| *byte == b'*') else {
        return Ok((pattern == b"#").then(|| element.clone()));
    };
    let (before, after) = (&pattern[..star], &pattern[star + 1..]);
    let arrow = after.windows(3).position(|window| window.starts_with(b"->"));
    let key = Blob::from([before, element, &after[..arrow.unwrap_or(after.len())]].concat());
    let Some(item) = keys.item(&key)?.filter(|_| !key.starts_with(RESERVED_PREFIX)) else { return Ok(None) };
    match arrow {
        None => Ok(item.value.string().cloned()),
        Some(arrow) if item.value.kind() == ValueKind::Hash => {
            let field = keys.read(&key, Hash(HashCommand::Get), vec![after[arrow + 2..].into()])?;
            Ok(if let OperationReply::Value(value) = field { value } else { None })
        }
        Some(_) => Ok(None),
    }
}
