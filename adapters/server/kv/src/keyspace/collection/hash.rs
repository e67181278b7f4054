//! Hashes: fields with values, sorted by field.

use super::{
    NamedRecords, Page, PageRequest, Records, count, format_float, optional_values, parse_float,
    parse_integer, value, values,
};
use crate::keyspace::{Blob, OperationError, OperationReply};
use alloc::string::ToString;
use serde::{Deserialize, Serialize};

/// A command on a hash, with its arguments in the Redis protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HashCommand {
    /// `field value [field value ...]`: sets fields. Returns the number of new fields.
    Set,
    /// `field value`: sets a field that does not exist. Returns 1 if the field was set.
    SetIfAbsent,
    /// `field [field ...]`: deletes fields. Returns the number of deleted fields.
    Delete,
    /// `field integer`: adds to a field. Returns the sum.
    Add,
    /// `field`: returns the value of the field.
    Get,
    /// `field [field ...]`: returns the value of each field.
    GetEach,
    /// `field`: returns 1 if the field exists.
    Contains,
    /// Returns the number of fields.
    Length,
    /// Returns all fields.
    Fields,
    /// Returns the values of all fields.
    Values,
    /// Returns all fields, each followed by its value.
    Items,
    /// `field number`: adds to a field. Returns the sum.
    AddFloat,
    /// `field`: returns the length of the field's value, or 0 if the field does not exist. Needs level 1.
    ValueLength,
}

/// The fields of a hash with their values, in the order of their names.
#[derive(Clone, Debug, Default)]
pub(in crate::keyspace) struct Hash(NamedRecords<2>);

impl Hash {
    pub(in crate::keyspace) fn decode(encoded: &[u8]) -> Option<Self> {
        NamedRecords::decode(encoded).map(Self)
    }

    pub(in crate::keyspace) fn parts(&self) -> Records<1> {
        self.0.by_name().parts()
    }

    pub(in crate::keyspace) fn scan(&self, request: PageRequest<'_>) -> Result<Page, OperationError> {
        Ok(self.0.scan(request)?.map(|[field, value]| (field.into(), Some(value.into()))))
    }

    pub(super) fn execute(
        &mut self,
        command: HashCommand,
        arguments: &[Blob],
    ) -> Result<OperationReply, OperationError> {
        let Self(fields) = self;
        let get = |field: &Blob| fields.get(field).map(|[_, value]| value);

        Ok(match (command, arguments) {
            (HashCommand::Set, arguments) => {
                let (pairs @ [_, ..], []) = arguments.as_chunks() else { return Err(OperationError::Syntax) };
                let mut added = 0;
                for [field, value] in pairs {
                    if fields.put([field, value]) {
                        added += 1;
                    }
                }
                count(added)
            }
            (HashCommand::SetIfAbsent, [field, _]) if get(field).is_some() => count(0),
            (HashCommand::SetIfAbsent, [field, value]) => {
                fields.put([field, value]);
                count(1)
            }
            (HashCommand::Delete, names) => {
                let mut deleted = 0;
                for field in names {
                    if fields.remove(field) {
                        deleted += 1;
                    }
                }
                count(deleted)
            }
            (HashCommand::Add, [field, delta]) => {
                let delta = parse_integer(delta)?;
                let number = get(field).map_or(Ok(0), parse_integer)?;
                let sum = number.checked_add(delta).ok_or(OperationError::Overflow)?;
                fields.put([field, sum.to_string().as_bytes()]);
                OperationReply::Integer(sum)
            }
            (HashCommand::AddFloat, [field, delta]) => {
                let sum = get(field).map_or(Ok(0.0), parse_float)? + parse_float(delta)?;
                if !sum.is_finite() {
                    return Err(OperationError::NotAFloat);
                }
                let sum = format_float(sum);
                fields.put([field, &sum]);
                OperationReply::Value(Some(sum))
            }
            (HashCommand::Get, [field]) => value(get(field)),
            (HashCommand::ValueLength, [field]) => count(get(field).map_or(0, <[u8]>::len)),
            (HashCommand::GetEach, names) => optional_values(names.iter().map(get))?,
            (HashCommand::Contains, [field]) => count(get(field).is_some().into()),
            (HashCommand::Length, []) => count(fields.by_name().len()),
            (HashCommand::Fields, []) => values(fields.by_name().iter().map(|[field, _]| field))?,
            (HashCommand::Values, []) => values(fields.by_name().iter().map(|[_, value]| value))?,
            (HashCommand::Items, []) => values(fields.by_name().iter().flatten())?,
            (
                HashCommand::SetIfAbsent
                | HashCommand::Add
                | HashCommand::AddFloat
                | HashCommand::Get
                | HashCommand::ValueLength
                | HashCommand::Contains
                | HashCommand::Length
                | HashCommand::Fields
                | HashCommand::Values
                | HashCommand::Items,
                _,
            ) => return Err(OperationError::Syntax),
        })
    }
}
