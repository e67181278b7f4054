//! Lists: elements by position, with access to both ends.

use super::{Records, count, is, parse_count, parse_integer, positions, reversed, value, values};
use crate::keyspace::{Blob, OperationError, OperationReply};
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// A command on a list, with its arguments in the Redis protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListCommand {
    /// `element [element ...]`: adds elements, one after the other, before the first. Returns the length.
    PushFront,
    /// `element [element ...]`: adds elements after the last. Returns the length.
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
    /// `count element`: removes equal elements from the front, from the back if the count is negative, or all
    /// of them if it is 0. Returns their number.
    Remove,
    /// `first last`: removes the elements at other positions.
    Trim,
    /// `BEFORE|AFTER pivot element`: inserts an element. Returns the length, or -1 if the pivot is not found.
    Insert,
    /// `element`: returns the index of the first equal element.
    Find,
    /// `element`: removes the first equal element. Returns 1, or 0 if there is none, which aborts a
    /// transaction that [requires all](crate::keyspace::WriteSet).
    TakeFirst,
    /// The same for the last equal element.
    TakeLast,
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

    /// The command that removes an equal element, the next one from this end.
    #[must_use]
    pub const fn take(self) -> ListCommand {
        match self {
            Self::Front => ListCommand::TakeFirst,
            Self::Back => ListCommand::TakeLast,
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

impl ListCommand {
    pub(super) const fn adds_data(self) -> bool {
        match self {
            Self::PushFront | Self::PushBack | Self::Set | Self::Insert => true,
            Self::PopFront
            | Self::PopBack
            | Self::Length
            | Self::Range
            | Self::Get
            | Self::Remove
            | Self::Trim
            | Self::Find
            | Self::TakeFirst
            | Self::TakeLast => false,
        }
    }

    /// Returns true if the command looks for an element.
    pub(super) const fn compares_elements(self) -> bool {
        matches!(self, Self::Remove | Self::Insert | Self::Find | Self::TakeFirst | Self::TakeLast)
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
                let at = if command == ListCommand::PopFront { 0 } else { len.saturating_sub(1) };
                let element = value(elements.get(at).map(|[element]| element));
                elements.remove(at..len.min(at + 1));
                element
            }
            (ListCommand::PopFront | ListCommand::PopBack, [number]) => {
                let number = parse_count(number)?.min(len);
                if len == 0 {
                    return Ok(OperationReply::NoValues);
                }
                if command == ListCommand::PopFront {
                    let popped = values(elements.range(0..number).flatten())?;
                    elements.remove(0..number);
                    popped
                } else {
                    let popped = values(reversed(elements, len - number..len)?.flatten())?;
                    elements.remove(len - number..len);
                    popped
                }
            }
            (ListCommand::Length, []) => count(len),
            (ListCommand::Range, [first, last]) => {
                let range = positions(parse_integer(first)?, parse_integer(last)?, len);
                values(elements.range(range).flatten())?
            }
            (ListCommand::Get, [_]) if len == 0 => value(None),
            (ListCommand::Get, [at]) => value(elements.get(find_index(len, at)?).map(|[element]| element)),
            (ListCommand::Set, [at, element]) => {
                if len == 0 {
                    return Err(OperationError::NoSuchKey);
                }
                let at = find_index(len, at)?;
                if at >= len {
                    return Err(OperationError::IndexOutOfRange);
                }
                elements.splice(at..at + 1, [[&**element]]);
                OperationReply::Done
            }
            (ListCommand::Remove, [number, element]) => {
                count(remove(elements, parse_integer(number)?, element))
            }
            (ListCommand::TakeFirst, [element]) => count(remove(elements, 1, element)),
            (ListCommand::TakeLast, [element]) => count(remove(elements, -1, element)),
            (ListCommand::Trim, [first, last]) => {
                let range = positions(parse_integer(first)?, parse_integer(last)?, len);
                elements.remove(range.end..len);
                elements.remove(0..range.start);
                OperationReply::Done
            }
            (ListCommand::Insert, [place, pivot, element]) => {
                if !is(place, "before") && !is(place, "after") {
                    return Err(OperationError::Syntax);
                }
                match elements.iter().position(|[other]| *other == **pivot) {
                    Some(at) => {
                        let at = at + usize::from(is(place, "after"));
                        elements.splice(at..at, [[&**element]]);
                        count(elements.len())
                    }
                    None => OperationReply::Integer(if len == 0 { 0 } else { -1 }),
                }
            }
            (ListCommand::Find, [element]) => match elements.iter().position(|[other]| *other == **element) {
                Some(at) => count(at),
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
                | ListCommand::Find
                | ListCommand::TakeFirst
                | ListCommand::TakeLast,
                _,
            ) => return Err(OperationError::Syntax),
        })
    }
}

/// The position for an index, which counts from the end if it is negative. Beyond the list, it is one without
/// an element.
fn find_index(len: usize, index: &[u8]) -> Result<usize, OperationError> {
    let index = parse_integer(index)?;
    let index = if index < 0 { index.saturating_add_unsigned(len as u64) } else { index };
    Ok(usize::try_from(index).unwrap_or(usize::MAX))
}

/// Removes up to `limit` equal elements, from the back if it is negative, or all if it is 0.
fn remove(elements: &mut Records<1>, limit: i64, element: &[u8]) -> usize {
    let number = if limit == 0 { u64::MAX } else { limit.unsigned_abs() };
    let number = usize::try_from(number).unwrap_or(usize::MAX);
    let equal = elements.iter().enumerate().filter(|(_, [other])| *other == element).map(|(at, _)| at);
    let removed: Vec<_> = if limit < 0 {
        let equal: Vec<_> = equal.collect();
        equal.get(equal.len().saturating_sub(number)..).unwrap_or_default().into()
    } else {
        equal.take(number).collect()
    };
    elements.remove_all(&removed);
    removed.len()
}
