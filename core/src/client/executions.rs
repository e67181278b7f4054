//! The commands that were executed, and may come again. Part of the replicated state.

use super::{CommandId, CommandName};
use crate::Index;
use crate::codec::digest;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize, Serializer};

/// The number of idempotency keys that [`Executions`] remembers by default.
pub const MAX_KEYS: usize = 1 << 16;
/// The longest idempotency key.
pub const MAX_KEY_BYTES: usize = 128;

/// The entries of the latest `KEYS` commands with a key, and of the commands that sessions have not
/// acknowledged. Sessions and their commands together are at most `ROWS`.
///
/// ```
/// use quorate::Index;
/// use quorate::client::{CommandId, CommandName, Executions, Precedent};
///
/// let mut executions = <Executions>::default();
/// let id = CommandId { since: Index::new(3), name: CommandName::Key("order-17".into()) };
/// assert_eq!(executions.find(&id, b"pay"), Precedent::None);
/// executions.record(&id, b"pay", Index::new(5));
/// assert_eq!(executions.find(&id, b"pay"), Precedent::Executed(Index::new(5)));
/// assert_eq!(executions.find(&id, b"refund"), Precedent::Conflict);
/// ```
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Executions<const ROWS: usize = { 1 << 17 }, const KEYS: usize = MAX_KEYS> {
    sessions: BTreeMap<u64, Row>,
    /// The client of each session, by the last entry that has used it.
    by_use: BTreeMap<Index, u64>,
    /// By client and sequence number, with the hash of the command.
    commands: BTreeMap<(u64, u64), (Index, u64)>,
    /// No session that is forgotten was used after this entry.
    sessions_floor: Index,
    /// With the hash of the command.
    keys: BTreeMap<String, (Index, u64)>,
    /// Oldest first.
    key_order: VecDeque<String>,
    keys_floor: Index,
}

/// What the table remembers of one client's session.
#[derive(Debug, Serialize, Deserialize)]
struct Row {
    /// An earlier session of this client may have been used up to this entry.
    floor: Index,
    last_used: Index,
    acknowledged: u64,
}

/// What the log has done with a command before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precedent {
    /// Nothing, so it may be executed.
    None,
    /// It was executed in this entry.
    Executed(Index),
    /// Another command was executed under its key or its number.
    Conflict,
    /// An execution would be forgotten by now.
    Unknown,
}

impl<const ROWS: usize, const KEYS: usize> Executions<ROWS, KEYS> {
    /// Looks for an earlier execution of a command, given its encoding.
    pub fn find(&self, id: &CommandId, command: &[u8]) -> Precedent {
        let floor = match id.name {
            CommandName::Key(ref key) => match self.keys.get(key) {
                Some((_, hash)) if *hash != hash_of(command) => return Precedent::Conflict,
                Some((index, _)) => return Precedent::Executed(*index),
                None => self.keys_floor,
            },
            CommandName::Numbered { client, sequence, .. } => {
                match (self.commands.get(&(client, sequence)), self.sessions.get(&client)) {
                    // Rule client.conflict: A command is no repetition of another one with its number.
                    (Some((_, hash)), _) if *hash != hash_of(command) => return Precedent::Conflict,
                    (Some((index, _)), _) => return Precedent::Executed(*index),
                    // Rule client.acknowledged: A late attempt at a command that has ended has no effect.
                    (None, Some(row)) if sequence <= row.acknowledged => return Precedent::Unknown,
                    (None, row) => row.map_or(self.sessions_floor, |row| row.floor),
                }
            }
        };
        // Rule client.forgotten: A command is not executed if the table may have forgotten it.
        if id.since < floor { Precedent::Unknown } else { Precedent::None }
    }

    /// Notes the execution of a command without a precedent. Returns the entries whose replies no client can
    /// ask for any more.
    pub fn record(&mut self, id: &CommandId, command: &[u8], index: Index) -> Vec<Index> {
        let mut forgotten = Vec::new();
        match id.name {
            CommandName::Key(ref key) => {
                self.keys.insert(key.clone(), (index, hash_of(command)));
                self.key_order.push_back(key.clone());
                if self.key_order.len() > KEYS
                    && let Some((last, _)) = self.key_order.pop_front().and_then(|key| self.keys.remove(&key))
                {
                    self.keys_floor = last;
                    forgotten.push(last);
                }
            }
            CommandName::Numbered { client, sequence, acknowledged } => {
                let new = Row { floor: self.sessions_floor, last_used: index, acknowledged };
                let row = self.sessions.entry(client).or_insert(new);
                self.by_use.remove(&row.last_used);
                self.by_use.insert(index, client);
                (row.last_used, row.acknowledged) = (index, row.acknowledged.max(acknowledged));
                self.forget(client, acknowledged, &mut forgotten);
                self.commands.insert((client, sequence), (index, hash_of(command)));
                while self.sessions.len() + self.commands.len() > ROWS
                    && let Some((last_used, oldest)) = self.by_use.pop_first()
                {
                    self.sessions.remove(&oldest);
                    self.sessions_floor = last_used;
                    self.forget(oldest, u64::MAX, &mut forgotten);
                }
            }
        }
        forgotten
    }

    fn forget(&mut self, client: u64, through: u64, forgotten: &mut Vec<Index>) {
        while let Some((&name, _)) = self.commands.range((client, 0)..=(client, through)).next() {
            forgotten.extend(self.commands.remove(&name).map(|(index, _)| index));
        }
    }
}

fn hash_of(command: &[u8]) -> u64 {
    /// Serde would pass a slice byte by byte.
    struct Whole<'b>(&'b [u8]);

    impl Serialize for Whole<'_> {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.serialize_bytes(self.0)
        }
    }

    digest(&Whole(command))
}
