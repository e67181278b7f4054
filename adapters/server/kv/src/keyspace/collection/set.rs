//! Sets: distinct members, sorted by their bytes.

use super::{NamedRecords, Page, PageRequest, Records, count, parse_count, parse_integer, value, values};
use crate::keyspace::limits::{REPLY_BYTES, REPLY_VALUE_BYTES};
use crate::keyspace::{Blob, OperationError, OperationReply};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// A command on a set, with its arguments in the Redis protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetCommand {
    /// `member [member ...]`: adds members. Returns the number of new members.
    Add,
    /// `member [member ...]`: removes members. Returns the number of removed members.
    Remove,
    /// `member`: returns 1 if the member is in the set.
    Contains,
    /// Returns the number of members.
    Length,
    /// Returns all members.
    Members,
    /// `[count] seed`: removes and returns random members.
    Pop,
}

/// The members of a set, sorted by their bytes.
#[derive(Clone, Debug, Default)]
pub(in crate::keyspace) struct Set(NamedRecords<1>);

impl Set {
    pub(in crate::keyspace) fn decode(encoded: &[u8]) -> Option<Self> {
        NamedRecords::decode(encoded).map(Self)
    }

    pub(in crate::keyspace) fn parts(&self) -> Records<1> {
        self.0.by_name().clone()
    }

    pub(in crate::keyspace) fn scan(&self, request: PageRequest<'_>) -> Result<Page, OperationError> {
        Ok(self.0.scan(request)?.map(|[member]| (member.into(), None)))
    }

    pub(super) fn execute(
        &mut self,
        command: SetCommand,
        arguments: &[Blob],
    ) -> Result<OperationReply, OperationError> {
        let Self(members) = self;
        let len = members.by_name().len();

        Ok(match (command, arguments) {
            (SetCommand::Add, names) => {
                let mut added = 0;
                for member in names {
                    if members.put([&**member]) {
                        added += 1;
                    }
                }
                count(added)
            }
            (SetCommand::Remove, names) => {
                let mut removed = 0;
                for member in names {
                    if members.remove(member) {
                        removed += 1;
                    }
                }
                count(removed)
            }
            (SetCommand::Contains, [member]) => count(members.get(member).is_some().into()),
            (SetCommand::Length, []) => count(len),
            (SetCommand::Members, []) => values(members.by_name().iter().flatten())?,
            (SetCommand::Pop, [seed]) => {
                let chosen = choose(len, 1, seed)?;
                let reply =
                    value(chosen.first().and_then(|at| members.by_name().get(*at)).map(|[member]| member));
                remove(members, chosen);
                reply
            }
            (SetCommand::Pop, [number, seed]) => {
                let chosen = choose(len, parse_count(number)?, seed)?;
                let reply = values(chosen.iter().flat_map(|at| members.by_name().get(*at)).flatten())?;
                remove(members, chosen);
                reply
            }
            (SetCommand::Contains | SetCommand::Length | SetCommand::Members | SetCommand::Pop, _) => {
                return Err(OperationError::Syntax);
            }
        })
    }
}

/// Removes the members at these positions, which must be distinct.
fn remove(members: &mut NamedRecords<1>, mut positions: Vec<usize>) {
    let before = members.by_name().clone();
    if before.prefers_rebuild(positions.len()) {
        positions.sort_unstable();
        let mut removed = positions.into_iter().peekable();
        members.retain(|position, _| removed.next_if_eq(&position).is_none());
    } else {
        for [member] in positions.into_iter().filter_map(|position| before.get(position)) {
            members.remove(member);
        }
    }
}

/// Chooses `number` distinct positions below `len`. The same seed gives the same choice on all nodes.
fn choose(mut len: usize, number: usize, seed: &[u8]) -> Result<Vec<usize>, OperationError> {
    let mut random_state = parse_integer(seed)? as u64;
    if number.min(len) > REPLY_BYTES / REPLY_VALUE_BYTES {
        return Err(OperationError::ReplyTooLarge);
    }

    // A Fisher-Yates shuffle of the array `0..len`: each chosen slot is refilled from the last slot, and the
    // array shrinks by one. The array is not allocated. `replaced` stores only the slots that no longer
    // contain their own index.
    let mut chosen = Vec::new();
    let mut replaced = BTreeMap::new();
    for _ in 0..number.min(len) {
        // Knuth's constants for a linear congruential generator.
        random_state =
            random_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let Some(slot) = ((random_state >> 33) as usize).checked_rem(len) else { break };
        chosen.push(replaced.get(&slot).copied().unwrap_or(slot));

        len -= 1;
        let last_slot_content = replaced.get(&len).copied().unwrap_or(len);
        replaced.insert(slot, last_slot_content);
    }
    Ok(chosen)
}
