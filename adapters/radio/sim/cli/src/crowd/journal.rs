//! A state that shows each command, and the check that it takes effect once and in order.

use postcard::experimental::max_size::MaxSize;
use quorate::{EntryMeta, State};
use quorate_embassy::CommandError;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A board, and how many commands it has made before.
pub(super) type Command = (u8, u16);

/// The number of commands, and the last of them, newest first.
#[derive(Debug, Default, MaxSize, Serialize, Deserialize)]
pub(super) struct Journal {
    count: u32,
    last: [Command; 8],
}

impl State for Journal {
    type Command = Command;
    /// The count.
    type Reply = u32;

    fn apply(&mut self, _: EntryMeta, command: &Command) -> u32 {
        self.last.rotate_right(1);
        (self.count, self.last[0]) = (self.count + 1, *command);
        self.count
    }
}

/// The commands of a run, as the boards and the voters have seen them.
#[derive(Debug, Default)]
pub(super) struct Commands {
    made: BTreeMap<usize, u16>,
    /// In the order of their ends.
    pub(super) results: Vec<(Command, Result<u32, CommandError>)>,
    applied: BTreeMap<u32, Command>,
}

impl Commands {
    pub(super) fn next(&mut self, board: usize) -> Command {
        (board as u8, *self.made.entry(board).and_modify(|made| *made += 1).or_default())
    }

    pub(super) fn on_change(&mut self, journal: &Journal) {
        self.applied.extend((1..=journal.count).rev().zip(journal.last));
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let (mut last, mut counts) = (BTreeMap::new(), BTreeMap::new());
        for (&count, &(board, number)) in &self.applied {
            if let Some(earlier) = last.insert(board, number).filter(|earlier| *earlier >= number) {
                return Err(format!(
                    "command {number} of board {board} was applied after its command {earlier}"
                ));
            }
            counts.insert((board, number), count);
        }
        self.results.iter().try_for_each(|(command, result)| match (result, counts.get(command)) {
            (Ok(reply), Some(count)) if reply == count => Ok(()),
            (Err(CommandError::Busy), None) | (Err(CommandError::TimedOut), _) => Ok(()),
            (_, count) => Err(format!("{command:?} has ended with {result:?}, and was applied as {count:?}")),
        })
    }
}
