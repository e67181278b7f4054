//! The entries that a [`Sequencer`](super::Sequencer) passes on to the application.

use alloc::vec::Vec;

use bytes::Bytes;

use crate::{CommandIndex, EntryMeta, Index, NodeId};

/// A log entry for the application. The host applies all its [steps](Self::steps) before it commits the state
/// or copies it.
#[derive(Debug)]
pub struct Entry {
    /// The index of the entry in Raft's log. The application never sees it.
    pub log_index: Index,
    /// The index of the first tick, and the time and the active version of all steps.
    pub meta: EntryMeta,
    /// The version that was active before.
    pub previous_version: u8,
    /// The commands that take effect.
    pub commands: Vec<Accepted>,
    /// True if each command has the index after that of its tick. Otherwise the two share an index.
    pub has_tick_indexes: bool,
    /// The indexes of the commands whose replies need not be kept after this entry.
    pub forgotten: Vec<CommandIndex>,
    /// The digests that the host computes after the entry.
    pub comparison: Option<Comparison>,
}

/// A command that takes effect.
#[derive(Clone, Debug)]
pub struct Accepted {
    /// The command in postcard's encoding.
    pub bytes: Bytes,
    /// The version in which the command is encoded.
    pub version: u8,
    /// A client may repeat the command, so the host has to keep its reply.
    pub keeps_reply: bool,
    /// The command has an idempotency key, so its reply has to be as durable as its effect.
    pub has_key: bool,
}

/// The work for one command. The host runs any migrations, advances the time, and then applies the command,
/// if there is one. No restart, read or watch sees a part of a step.
#[derive(Clone, Copy, Debug)]
pub struct Step<'e> {
    /// The index, the time and the active version. Replies and events have this index.
    pub meta: EntryMeta,
    /// The index that the migrations and the tick see.
    pub tick_index: CommandIndex,
    /// The version that was active at the previous index.
    pub previous_version: u8,
    /// `None` if the entry has no command that takes effect.
    pub command: Option<&'e Accepted>,
    /// The indexes of the commands whose replies need not be kept any more.
    pub forgotten: &'e [CommandIndex],
}

/// What a replica computes digests of, after an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The replica's state, and its replies since the last consistency check.
    All,
    /// As `All`, but this node skips its state if hashing it is a long pause.
    Sparing(NodeId),
    /// Only the replies since the last consistency check. The state is skipped because the spared node is
    /// busy.
    Replies,
}

impl Entry {
    /// One step for each command, or a single step if there is no command.
    pub fn steps(&self) -> impl Iterator<Item = Step<'_>> {
        let last_offset = self.commands.len().saturating_sub(1);
        (0..=last_offset).map(move |offset| Step {
            meta: self.meta_at(offset),
            tick_index: self.tick_index_at(offset),
            previous_version: if offset == 0 { self.previous_version } else { self.meta.version },
            command: self.commands.get(offset),
            forgotten: if offset == last_offset { &self.forgotten } else { &[] },
        })
    }

    /// The metadata of the last step.
    pub const fn last(&self) -> EntryMeta {
        self.meta_at(self.commands.len().saturating_sub(1))
    }

    /// The metadata of a step. A step without a command is just a tick, and takes one index.
    const fn meta_at(&self, offset: usize) -> EntryMeta {
        if self.commands.is_empty() { self.meta } else { self.command_meta_at(offset) }
    }

    pub(super) const fn command_meta_at(&self, offset: usize) -> EntryMeta {
        let tick_index = self.tick_index_at(offset);
        let index = if self.has_tick_indexes { tick_index.next() } else { tick_index };
        EntryMeta { index, ..self.meta }
    }

    const fn tick_index_at(&self, offset: usize) -> CommandIndex {
        let indexes_per_step = if self.has_tick_indexes { 2 } else { 1 };
        CommandIndex::new(self.meta.index.get().saturating_add(indexes_per_step * offset as u64))
    }
}
