//! Lists: elements by position, with access to both ends.

use super::{
    Record, Records, count, is_keyword, parse_count, parse_integer, positions, reversed, value, values,
};
use crate::keyspace::{Blob, OperationError, OperationReply};
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// A command on a list, with its arguments in the Redis protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListCommand {
    /// `element [element ...]`: adds each element in turn at the front. Returns the new length.
    PushFront,
    /// `element [element ...]`: adds elements at the back. Returns the new length.
    PushBack,
    /// `[count]`: removes and returns the first element or elements.
    PopFront,
    /// `[count]`: removes and returns the last element or elements.
    PopBack,
    /// Returns the number of elements.
    Length,
    /// `first last`: returns the elements at these positions.
    Range,
    /// `index`: returns an element.
    Get,
    /// `index element`: replaces an element.
    Set,
    /// `count element`: removes the first `count` occurrences of the element. A negative count removes the
    /// last occurrences, and 0 removes all. Returns the number of removed elements.
    Remove,
    /// `first last`: removes all elements outside this range of positions.
    Trim,
    /// `BEFORE|AFTER pivot element`: inserts an element. Returns the length, or -1 if the pivot is not found.
    Insert,
    /// `element`: returns the index of the first equal element.
    Find,
}

/// An end of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListEnd {
    /// The first element.
    Front,
    /// The last element.
    Back,
}

impl ListEnd {
    /// The command that adds elements at this end.
    #[must_use]
    pub const fn push(self) -> ListCommand {
        match self {
            Self::Front => ListCommand::PushFront,
            Self::Back => ListCommand::PushBack,
        }
    }

    /// The command that removes the element at this end.
    #[must_use]
    pub const fn pop(self) -> ListCommand {
        match self {
            Self::Front => ListCommand::PopFront,
            Self::Back => ListCommand::PopBack,
        }
    }

    /// The index of the element at this end.
    #[must_use]
    pub const fn index(self) -> &'static str {
        match self {
            Self::Front => "0",
            Self::Back => "-1",
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(in crate::keyspace) struct List(Records<1>);

impl List {
    pub(in crate::keyspace) fn decode(encoded: &[u8]) -> Option<Self> {
        Records::decode(encoded).map(Self)
    }

    pub(in crate::keyspace) fn parts(&self) -> Records<1> {
        self.0.clone()
    }

    pub(super) fn execute(
        &mut self,
        command: ListCommand,
        arguments: &[Blob],
    ) -> Result<OperationReply, OperationError> {
        let Self(elements) = self;
        let len = elements.len();

        Ok(match (command, arguments) {
            (ListCommand::PushFront, added) => {
                elements.splice(0..0, added.iter().rev().map(|element| [&**element]));
                count(elements.len())
            }
            (ListCommand::PushBack, added) => {
                elements.splice(len..len, added.iter().map(|element| [&**element]));
                count(elements.len())
            }
            (ListCommand::PopFront | ListCommand::PopBack, []) => {
                let position = if command == ListCommand::PopFront { 0 } else { len.saturating_sub(1) };
                let element = value(elements.get(position).map(|[element]| element));
                elements.remove(position..len.min(position + 1));
                element
            }
            (ListCommand::PopFront, [number]) => pop(elements, ListEnd::Front, parse_count(number)?)?,
            (ListCommand::PopBack, [number]) => pop(elements, ListEnd::Back, parse_count(number)?)?,
            (ListCommand::Length, []) => count(len),
            (ListCommand::Range, [first, last]) => {
                let range = positions(parse_integer(first)?, parse_integer(last)?, len);
                values(elements.range(range).flatten())?
            }
            (ListCommand::Get, [_]) if len == 0 => value(None),
            (ListCommand::Get, [index]) => {
                value(elements.get(find_index(len, index)?).map(|[element]| element))
            }
            (ListCommand::Set, [index, element]) => {
                if len == 0 {
                    return Err(OperationError::NoSuchKey);
                }
                let position = find_index(len, index)?;
                if position >= len {
                    return Err(OperationError::IndexOutOfRange);
                }
                elements.splice(position..position + 1, [[&**element]]);
                OperationReply::Done
            }
            (ListCommand::Remove, [number, element]) => {
                count(remove(elements, parse_integer(number)?, element))
            }
            (ListCommand::Trim, [first, last]) => {
                let range = positions(parse_integer(first)?, parse_integer(last)?, len);
                elements.remove(range.end..len);
                elements.remove(0..range.start);
                OperationReply::Done
            }
            (ListCommand::Insert, [place, pivot, element]) => insert(elements, place, pivot, element)?,
            (ListCommand::Find, [element]) => match elements.iter().position(|[stored]| *stored == **element)
            {
                Some(position) => count(position),
                None => value(None),
            },
            (
                ListCommand::PopFront
                | ListCommand::PopBack
                | ListCommand::Length
                | ListCommand::Range
                | ListCommand::Get
                | ListCommand::Set
                | ListCommand::Remove
                | ListCommand::Trim
                | ListCommand::Insert
                | ListCommand::Find,
                _,
            ) => return Err(OperationError::Syntax),
        })
    }
}

/// Removes and returns up to `number` elements from one end.
fn pop(elements: &mut Records<1>, end: ListEnd, number: usize) -> Result<OperationReply, OperationError> {
    let len = elements.len();
    if len == 0 {
        return Ok(OperationReply::NoValues);
    }

    let number = number.min(len);
    let range = match end {
        ListEnd::Front => 0..number,
        ListEnd::Back => len - number..len,
    };
    let popped = match end {
        ListEnd::Front => values(elements.range(range.clone()).flatten())?,
        ListEnd::Back => values(reversed(elements, range.clone())?.flatten())?,
    };

    elements.remove(range);
    Ok(popped)
}

/// Inserts an element next to the first occurrence of `pivot`. `place` is `BEFORE` or `AFTER`.
fn insert(
    elements: &mut Records<1>,
    place: &[u8],
    pivot: &[u8],
    element: &[u8],
) -> Result<OperationReply, OperationError> {
    let is_after = is_keyword(place, "after");
    if !is_after && !is_keyword(place, "before") {
        return Err(OperationError::Syntax);
    }
    let Some(pivot_position) = elements.iter().position(|[stored]| stored == pivot) else {
        return Ok(OperationReply::Integer(if elements.len() == 0 { 0 } else { -1 }));
    };

    let position = if is_after { pivot_position + 1 } else { pivot_position };
    elements.splice(position..position, [[element]]);
    Ok(count(elements.len()))
}

/// Converts an index to a position. A negative index counts from the end. An index outside the list gives a
/// position at or beyond `len`.
fn find_index(len: usize, index: &[u8]) -> Result<usize, OperationError> {
    let index = parse_integer(index)?;
    let index = if index < 0 { index.saturating_add_unsigned(len as u64) } else { index };
    Ok(usize::try_from(index).unwrap_or(usize::MAX))
}

/// Removes the first `limit` occurrences of `element`. A negative limit removes the last occurrences, and 0
/// removes all. Returns the number of removed elements.
fn remove(elements: &mut Records<1>, limit: i64, element: &[u8]) -> usize {
    let max_removed = if limit == 0 { u64::MAX } else { limit.unsigned_abs() };
    let max_removed = usize::try_from(max_removed).unwrap_or(usize::MAX);

    let position_if_equal =
        |(position, [stored]): (usize, Record<'_, 1>)| (stored == element).then_some(position);
    let mut removed: Vec<_> = if limit < 0 {
        elements.iter_back().filter_map(position_if_equal).take(max_removed).collect()
    } else {
        elements.iter().enumerate().filter_map(position_if_equal).take(max_removed).collect()
    };

    removed.sort_unstable();
    elements.remove_all(&removed);
    removed.len()
}
