//! The commands that were executed, and that a client may repeat. Part of the replicated state.

mod runs;

use super::keys::{KeyLimits, Keys, KeysFull};
use super::{CommandId, CommandName, Whole};
use crate::codec::digest;
use crate::{CommandIndex, Timestamp};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use runs::Runs;
use serde::{Deserialize, Serialize};

/// A table for detecting repeated commands. The table remembers the index of each command with an
/// idempotency key [for some time](KeyLimits), and of the commands that sessions have not acknowledged. It
/// holds at most `ROWS` sessions and session commands in total.
///
/// ```
/// use quorate::exactly_once::{CommandId, CommandName, Executions, KeyLimits, Precedent};
/// use quorate::{CommandIndex, Timestamp};
///
/// let mut executions = <Executions>::default();
/// let id = CommandId { since: CommandIndex::new(3), name: CommandName::Key("order-17".into()) };
/// assert_eq!(executions.find(&id, b"pay"), Precedent::None);
/// let run = [(CommandIndex::new(5), &b"pay"[..])];
/// assert!(executions.record(&id, run, Timestamp::default(), KeyLimits::default()).is_ok());
/// assert_eq!(executions.find(&id, b"pay"), Precedent::Executed(CommandIndex::new(5)));
/// assert_eq!(executions.find(&id, b"refund"), Precedent::Conflict);
/// ```
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Executions<const ROWS: usize = { 1 << 17 }> {
    sessions: BTreeMap<u64, Row>,
    /// Maps the index of each session's last use to the session's client, for evicting the least recently
    /// used session.
    by_use: BTreeMap<CommandIndex, u64>,
    commands: Runs,
    /// The latest index at which an evicted session was used.
    sessions_floor: CommandIndex,
    keys: Keys,
}

/// What the table remembers of one client's session.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Row {
    /// The value of `sessions_floor` when this session was created. An evicted session of the same client may
    /// have executed commands up to this index.
    floor: CommandIndex,
    last_used: CommandIndex,
    acknowledged: u64,
}

/// The earlier execution of a command, if there was one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precedent {
    /// The command was not executed before, so it may be executed now.
    None,
    /// The command was executed in this entry.
    Executed(CommandIndex),
    /// A different command was executed with the same key or sequence number.
    Conflict,
    /// The command is too old: the table would have forgotten its execution by now.
    Unknown,
}

impl<const ROWS: usize> Executions<ROWS> {
    /// Looks for an earlier execution of a command, given its encoding.
    pub fn find(&self, id: &CommandId, command: &[u8]) -> Precedent {
        let evicted_through = match id.name {
            CommandName::Key(ref key) => match self.keys.get(key) {
                Some((_, hash)) if hash != hash_of(command) => return Precedent::Conflict,
                Some((index, _)) => return Precedent::Executed(index),
                None => self.keys.floor(),
            },
            CommandName::Numbered { client, sequence, .. } => {
                match (self.commands.get(client, sequence), self.sessions.get(&client)) {
                    // Rule client.conflict: A different command with the same sequence number is not a
                    // repetition.
                    (Some((_, hash)), _) if hash != hash_of(command) => return Precedent::Conflict,
                    (Some((index, _)), _) => return Precedent::Executed(index),
                    // Rule client.acknowledged: A late attempt at a command that has ended has no effect.
                    (None, Some(row)) if sequence <= row.acknowledged => return Precedent::Unknown,
                    (None, row) => row.map_or(self.sessions_floor, |row| row.floor),
                }
            }
        };

        // Rule client.forgotten: A command is not executed if the table may have forgotten it.
        if id.since < evicted_through { Precedent::Unknown } else { Precedent::None }
    }

    /// The number of commands at the front of a run of `count` that have no precedent, given that the first
    /// has none. An earlier attempt may have executed later commands of the run.
    pub fn count_new(&self, id: &CommandId, count: usize) -> usize {
        match id.name {
            CommandName::Key(_) => 1,
            // Rule client.run.overlap: A run is new only up to the first command that was executed before.
            CommandName::Numbered { client, sequence, .. } => self.commands.gap(client, sequence, count),
        }
    }

    /// Records that a run of [new](Self::count_new) commands is executed at this `time`, each command at its
    /// index. Returns the indexes whose replies no client can ask for any more.
    ///
    /// # Errors
    /// The command has a key for which the `limits` leave no space, so it must not be executed.
    pub fn record<'c>(
        &mut self,
        id: &CommandId,
        run: impl IntoIterator<Item = (CommandIndex, &'c [u8])>,
        time: Timestamp,
        limits: KeyLimits,
    ) -> Result<Vec<CommandIndex>, KeysFull> {
        let executions = Vec::from_iter(run.into_iter().map(|(index, command)| (index, hash_of(command))));
        let Some(&last @ (last_index, _)) = executions.last() else { return Ok(Vec::new()) };

        match id.name {
            CommandName::Key(ref key) => self.keys.insert(key, last, time, limits),
            CommandName::Numbered { client, sequence, acknowledged } => {
                let mut forgotten = Vec::new();
                self.record_use(client, last_index);
                self.acknowledge(client, acknowledged, &mut forgotten);
                self.commands.insert(client, sequence, executions);
                self.evict_sessions(&mut forgotten);
                Ok(forgotten)
            }
        }
    }

    /// Records that the entry at `index` has used the session of a client. Creates the session if necessary.
    fn record_use(&mut self, client: u64, index: CommandIndex) {
        let new_row = Row { floor: self.sessions_floor, last_used: index, acknowledged: 0 };
        let row = self.sessions.entry(client).or_insert(new_row);

        self.by_use.remove(&row.last_used);
        self.by_use.insert(index, client);
        row.last_used = index;
    }

    /// Forgets the commands that a client has finished with.
    fn acknowledge(&mut self, client: u64, through: u64, forgotten: &mut Vec<CommandIndex>) {
        if let Some(row) = self.sessions.get_mut(&client)
            && row.acknowledged < through
        {
            row.acknowledged = through;
            self.commands.forget(client, through, forgotten);
        }
    }

    /// Forgets the least recently used sessions while there are too many rows.
    fn evict_sessions(&mut self, forgotten: &mut Vec<CommandIndex>) {
        while self.sessions.len() + self.commands.count() > ROWS {
            let Some((last_used, client)) = self.by_use.pop_first() else { return };
            self.sessions.remove(&client);
            self.sessions_floor = last_used;
            self.commands.forget(client, u64::MAX, forgotten);
        }
    }
}

fn hash_of(command: &[u8]) -> u64 {
    digest(&Whole(command))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_of_commands_have_their_golden_values() {
        let hashes = [&b""[..], b"\0", b"8 bytes.", b"nine bytes", &[0xFF; 1_000]].map(hash_of);
        let golden = [
            0xA706_DD2F_4D19_7E6F,
            0x2A98_F501_AF37_E97F,
            0x3B4E_406B_834A_0D9C,
            0x0EF7_0B30_99B7_4531,
            0xF979_ED79_D765_5CB7,
        ];
        assert_eq!(hashes, golden);
    }
}
