//! Snapshots that are received in chunks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::error::Error;
use crate::files::{DataFile, Directory};
use crate::names;
use crate::options::{Identity, SnapshotId};
use crate::preallocation::Preallocation;
use crate::sectors::{self, Sectors};
use crate::snapshot::retry_with_reserve;
use crate::snapshot_index::SnapshotIndex;

/// Maximum number of files that stay open until the next sync. At this limit, the open files are synced and
/// closed before another is opened.
const MAX_OPEN_FILES: usize = 64;

/// The incomplete snapshots, at most one for each group.
pub(crate) struct IncomingSnapshots {
    directory: Arc<dyn Directory>,
    identity: Identity,
    complete: Arc<SnapshotIndex>,
    partials: BTreeMap<u64, PartialSnapshot>,
    /// Groups whose snapshot was written to since the last sync.
    open_groups: BTreeSet<u64>,
}

pub(crate) struct PartialSnapshot {
    pub(crate) id: SnapshotId,
    pub(crate) sectors: Sectors,
    /// Open between the first write and the sync.
    pub(crate) file: Option<Arc<dyn DataFile>>,
    pub(crate) durable_bytes: u64,
    /// `true` if the file was created since the last sync.
    pub(crate) is_new: bool,
}

impl IncomingSnapshots {
    pub(crate) fn new(
        directory: Arc<dyn Directory>,
        identity: Identity,
        complete: Arc<SnapshotIndex>,
        partials: Vec<PartialSnapshot>,
    ) -> Self {
        let partials = partials.into_iter().map(|partial| (partial.id.group, partial)).collect();
        Self { directory, identity, complete, partials, open_groups: BTreeSet::new() }
    }

    /// Writes a chunk of the snapshot `id`, and skips bytes that were written before, unless a chunk at
    /// offset 0 restarts an incomplete snapshot. Fails if the chunk would leave a gap or exceed the
    /// snapshot's size.
    pub(crate) fn write(
        &mut self,
        id: SnapshotId,
        offset: u64,
        bytes: &[u8],
        preallocated: &Preallocation,
    ) -> Result<(), Error> {
        let is_complete = self.complete.contains(id);
        let next = match self.partial(id) {
            _ if is_complete => id.size,
            Some(partial) => partial.sectors.bytes,
            None => 0,
        };
        let fits = offset.checked_add(bytes.len() as u64).is_some_and(|end| end <= id.size);
        if offset > next || !fits {
            return Err(Error::ChunkOutOfOrder { id, next, offset });
        }
        if is_complete {
            return Ok(());
        }

        // A chunk at offset 0 starts or restarts the snapshot. Any other chunk continues a partial snapshot.
        if offset == 0 {
            self.begin(id, preallocated)?;
        }
        let already_written = if offset == 0 { 0 } else { bytes.len().min((next - offset) as usize) };

        let name = names::partial_snapshot(id);
        let io = |source| Error::io(&self.directory.path().join(&name), source);
        let Some(partial) = self.partials.get_mut(&id.group) else { return Ok(()) };
        let file = match partial.file.take() {
            Some(file) => file,
            None => self.directory.open(&name).map_err(io)?,
        };
        self.open_groups.insert(id.group);

        let file = &**partial.file.insert(file);
        retry_with_reserve(preallocated, || partial.sectors.append(file, &bytes[already_written..]))
            .map_err(io)
    }

    /// Returns `true` if a chunk of this group must wait for a [`sync`](Self::sync), which closes files.
    pub(crate) fn needs_sync(&self, group: u64) -> bool {
        self.open_groups.len() >= MAX_OPEN_FILES && !self.open_groups.contains(&group)
    }

    /// Makes all written chunks durable. Renames the snapshots that are now complete.
    pub(crate) fn sync(&mut self) -> Result<(), Error> {
        let mut has_new_file = false;
        let mut complete = Vec::new();
        for group in std::mem::take(&mut self.open_groups) {
            let Some(partial) = self.partials.get_mut(&group) else { continue };
            let name = names::partial_snapshot(partial.id);
            let io = |source| Error::io(&self.directory.path().join(&name), source);
            if let Some(file) = partial.file.take()
                && let Err(source) = file.sync()
            {
                // After a failed sync, the operating system may treat the file's pages as clean although they
                // are not on disk. Delete the file, so that the transfer is not resumed from it.
                let _ = self.directory.remove(&name);
                return Err(io(source));
            }

            partial.durable_bytes = partial.sectors.bytes;
            if partial.is_new {
                partial.is_new = false;
                has_new_file = true;
            }
            if partial.durable_bytes == partial.id.size {
                self.directory.rename(&name, &names::snapshot(partial.id)).map_err(io)?;
                complete.push(partial.id);
            }
        }

        if has_new_file || !complete.is_empty() {
            self.directory.sync().map_err(|source| Error::io(self.directory.path(), source))?;
        }
        for id in complete {
            self.partials.remove(&id.group);
            self.complete.add(id);
        }
        Ok(())
    }

    /// The incomplete snapshot of a group.
    pub(crate) fn in_group(&self, group: u64) -> Option<SnapshotId> {
        self.partials.get(&group).map(|partial| partial.id)
    }

    /// The snapshots of all groups, complete or not.
    pub(crate) fn stored(&self) -> BTreeSet<SnapshotId> {
        let mut stored = self.complete.all();
        stored.extend(self.partials.values().map(|partial| partial.id));
        stored
    }

    /// Number of open files.
    #[cfg(test)]
    pub(crate) fn open(&self) -> usize {
        self.partials.values().filter(|partial| partial.file.is_some()).count()
    }

    pub(crate) fn exists(&self, id: SnapshotId) -> bool {
        self.complete.contains(id) || self.partial(id).is_some()
    }

    pub(crate) fn durable_bytes(&self, id: SnapshotId) -> u64 {
        if self.complete.contains(id) {
            return id.size;
        }
        self.partial(id).map_or(0, |partial| partial.durable_bytes)
    }

    /// File name of a snapshot.
    pub(crate) fn file_name(&self, id: SnapshotId) -> String {
        if self.partial(id).is_some() && !self.complete.contains(id) {
            names::partial_snapshot(id)
        } else {
            names::snapshot(id)
        }
    }

    fn partial(&self, id: SnapshotId) -> Option<&PartialSnapshot> {
        self.partials.get(&id.group).filter(|partial| partial.id == id)
    }

    /// Deletes an incomplete snapshot, if it exists.
    pub(crate) fn remove(&mut self, id: SnapshotId) -> Result<(), Error> {
        if self.partial(id).is_none() {
            return Ok(());
        }

        let name = names::partial_snapshot(id);
        let removed = self.directory.remove(&name);
        removed.map_err(|source| Error::io(&self.directory.path().join(name), source))?;

        // The snapshot is forgotten only after its file is deleted. If the deletion fails, the next sync
        // still has to make its chunks durable.
        self.partials.remove(&id.group);
        self.open_groups.remove(&id.group);
        Ok(())
    }

    /// Creates the file of a snapshot. Deletes any earlier incomplete snapshot of the same group.
    fn begin(&mut self, id: SnapshotId, preallocated: &Preallocation) -> Result<(), Error> {
        // The new file is created first, so that a lack of descriptors deletes nothing.
        let unfinished = names::unfinished("chunk", self.directory.random());
        let file = retry_with_reserve(preallocated, || self.directory.create(&unfinished));
        let file = file.map_err(|source| Error::io(self.directory.path(), source))?;

        let begun = self.begin_in(&unfinished, file, id, preallocated);
        if begun.is_err() {
            // If the removal fails, recovery deletes the file when the log is next opened.
            let _ = self.directory.remove(&unfinished);
        }
        begun
    }

    /// Starts the snapshot `id` in the new, empty file named `unfinished`. Deletes the group's earlier
    /// incomplete snapshot, writes the header, and gives the file the name of a partial snapshot.
    fn begin_in(
        &mut self,
        unfinished: &str,
        file: Arc<dyn DataFile>,
        id: SnapshotId,
        preallocated: &Preallocation,
    ) -> Result<(), Error> {
        if let Some(earlier_id) = self.in_group(id.group) {
            self.remove(earlier_id)?;
        }
        preallocated.make_space(id.size)?;

        let name = names::partial_snapshot(id);
        let io = |source| Error::io(&self.directory.path().join(&name), source);
        retry_with_reserve(preallocated, || sectors::write_header(&*file, self.identity, id)).map_err(io)?;
        self.directory.rename(unfinished, &name).map_err(io)?;

        let sectors = Sectors::new(self.identity, id.group, id.term, id.index);
        let partial = PartialSnapshot { id, sectors, file: Some(file), durable_bytes: 0, is_new: true };
        self.partials.insert(id.group, partial);
        self.open_groups.insert(id.group);
        Ok(())
    }
}
