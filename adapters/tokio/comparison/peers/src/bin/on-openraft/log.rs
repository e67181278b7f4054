//! A preallocated ring in a file, with one checksum and one sync for each batch. Reads come from memory.

use crate::Types;
use openraft::RaftLogReader;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::type_config::alias::{EntryOf, LogIdOf, VoteOf};
use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex, mpsc};

const LOG_BYTES: u64 = 64 << 20;

#[derive(Default)]
struct Entries {
    vote: Option<VoteOf<Types>>,
    purged: Option<LogIdOf<Types>>,
    entries: VecDeque<EntryOf<Types>>,
}

#[derive(Clone)]
pub struct FileLog {
    memory: Arc<Mutex<Entries>>,
    writes: mpsc::Sender<(Vec<u8>, IOFlushed<Types>)>,
}

impl FileLog {
    pub fn open(directory: &str) -> Self {
        std::fs::create_dir_all(directory).unwrap();
        let file = std::fs::File::create(format!("{directory}/log")).unwrap();
        (0..LOG_BYTES >> 20).for_each(|at| file.write_all_at(&vec![0; 1 << 20], at << 20).unwrap());
        file.sync_all().unwrap();
        let (writes, queued) = mpsc::channel::<(Vec<u8>, IOFlushed<Types>)>();
        std::thread::spawn(move || {
            let mut offset = 0;
            while let Ok((mut bytes, first)) = queued.recv() {
                let mut waiting = vec![first];
                for (more, flushed) in queued.try_iter() {
                    bytes.extend(more);
                    waiting.push(flushed);
                }
                bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
                offset = if offset + bytes.len() as u64 > LOG_BYTES { 0 } else { offset };
                file.write_all_at(&bytes, offset).and_then(|()| file.sync_data()).unwrap();
                offset += bytes.len() as u64;
                waiting.into_iter().for_each(|flushed| flushed.io_completed(Ok(())));
            }
        });
        Self { memory: Arc::default(), writes }
    }
}

impl RaftLogReader<Types> for FileLog {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<Types>>> {
        let log = self.memory.lock().unwrap();
        let from = match range.start_bound() {
            Bound::Included(&index) => index,
            Bound::Excluded(&index) => index + 1,
            Bound::Unbounded => 0,
        };
        let from = log.entries.partition_point(|entry| entry.log_id.index < from);
        Ok(log
            .entries
            .range(from..)
            .take_while(|entry| range.contains(&entry.log_id.index))
            .cloned()
            .collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(self.memory.lock().unwrap().vote)
    }
}

impl RaftLogStorage<Types> for FileLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let log = self.memory.lock().unwrap();
        Ok(LogState {
            last_purged_log_id: log.purged,
            last_log_id: log.entries.back().map(|entry| entry.log_id).or(log.purged),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.memory.lock().unwrap().vote = Some(*vote);
        Ok(())
    }

    async fn append<I: IntoIterator<Item = EntryOf<Types>> + Send>(
        &mut self,
        entries: I,
        flushed: IOFlushed<Types>,
    ) -> io::Result<()> {
        let (mut log, mut bytes) = (self.memory.lock().unwrap(), Vec::new());
        for entry in entries {
            bytes = postcard::to_extend(&entry, bytes).unwrap();
            log.entries.push_back(entry);
        }
        self.writes.send((bytes, flushed)).map_err(|_| io::Error::other("the log has ended"))
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        self.memory
            .lock()
            .unwrap()
            .entries
            .retain(|entry| Some(entry.log_id.index) <= last.map(|last| last.index));
        Ok(())
    }

    async fn purge(&mut self, up_to: LogIdOf<Types>) -> io::Result<()> {
        let mut log = self.memory.lock().unwrap();
        let count = log.entries.partition_point(|entry| entry.log_id.index <= up_to.index);
        log.entries.drain(..count);
        log.purged = Some(up_to);
        Ok(())
    }
}
