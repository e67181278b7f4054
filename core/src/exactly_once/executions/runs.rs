//! The executed commands of all sessions, with one row for each run.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::CommandIndex;
use crate::exactly_once::keys::Execution;

/// The index and the hash of each command, by client and sequence number. The encoding has a row for each
/// command, so no result may depend on where a run ends.
#[derive(Clone, Debug, Default)]
pub(super) struct Runs {
    /// By client, and by the sequence number of the run's first command. The runs of a client do not overlap.
    rows: BTreeMap<(u64, u64), Vec<Execution>>,
    count: usize,
}

impl Runs {
    /// The number of commands.
    pub(super) const fn count(&self) -> usize {
        self.count
    }

    pub(super) fn get(&self, client: u64, sequence: u64) -> Option<Execution> {
        let ((_, first), run) = self.rows.range((client, 0)..=(client, sequence)).next_back()?;
        run.get(usize::try_from(sequence - first).ok()?).copied()
    }

    /// The number of unused sequence numbers from the unused `sequence` on, up to `max_count`.
    pub(super) fn gap(&self, client: u64, sequence: u64, max_count: usize) -> usize {
        let next_run = self.rows.range((client, sequence)..=(client, u64::MAX)).next();
        let unused = next_run.map_or(u64::MAX, |((_, first), _)| *first) - sequence;
        usize::try_from(unused).unwrap_or(usize::MAX).min(max_count).max(1)
    }

    /// Adds a run that fits into a [gap](Self::gap).
    pub(super) fn insert(&mut self, client: u64, first: u64, run: Vec<Execution>) {
        self.count += run.len();
        self.rows.insert((client, first), run);
    }

    /// Removes the commands of a client up to the number `through`, and adds their indexes to `forgotten`.
    pub(super) fn forget(&mut self, client: u64, through: u64, forgotten: &mut Vec<CommandIndex>) {
        let mut kept = Vec::new();
        for ((_, first), mut run) in self.rows.extract_if((client, 0)..=(client, through), |_, _| true) {
            if let Ok(last_offset) = usize::try_from(through - first)
                && last_offset < run.len() - 1
            {
                kept = run.split_off(last_offset + 1);
            }
            self.count -= run.len();
            forgotten.extend(run.into_iter().map(|(index, _)| index));
        }

        if !kept.is_empty() {
            self.rows.insert((client, through + 1), kept);
        }
    }
}

impl Serialize for Runs {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.count))?;
        for (&(client, first), run) in &self.rows {
            for (sequence, execution) in (first..=u64::MAX).zip(run) {
                map.serialize_entry(&(client, sequence), execution)?;
            }
        }
        map.end()
    }
}

impl<'de> Deserialize<'de> for Runs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let commands = BTreeMap::<(u64, u64), Execution>::deserialize(deserializer)?;
        let count = commands.len();
        let rows = commands.into_iter().map(|(name, execution)| (name, alloc::vec![execution])).collect();
        Ok(Self { rows, count })
    }
}
