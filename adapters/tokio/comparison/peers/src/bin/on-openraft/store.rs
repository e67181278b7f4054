//! The table as openraft's state machine. Snapshots stay in memory.

use crate::Types;
use futures_util::{Stream, StreamExt};
use load::Table;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::{EntryPayload, RaftSnapshotBuilder};
use std::fs::File;
use std::io;
use std::sync::{Arc, Mutex};

#[derive(Default)]
struct Applied {
    directory: String,
    last: Option<LogIdOf<Types>>,
    members: StoredMembershipOf<Types>,
    table: Table,
    snapshot: Option<SnapshotOf<Types, Vec<u8>>>,
}

#[derive(Clone)]
pub struct Store(Arc<Mutex<Applied>>);

impl Store {
    pub fn new(directory: String) -> Self {
        Self(Arc::new(Mutex::new(Applied { directory, ..Applied::default() })))
    }

    pub fn length_of(&self, key: u32) -> usize {
        self.0.lock().unwrap().table.length_of(key)
    }
}

impl RaftSnapshotBuilder<Types> for Store {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, Vec<u8>>> {
        let mut state = self.0.lock().unwrap();
        let meta =
            SnapshotMetaOf::<Types> { last_log_id: state.last, last_membership: state.members.clone() };
        let snapshot = SnapshotOf::<Types, _> { meta, snapshot: postcard::to_stdvec(&state.table).unwrap() };

        // `compare.py` counts these empty files.
        File::create(format!("{}/{}.snapshot", state.directory, state.last.map_or(0, |last| last.index)))?;
        Ok(state.snapshot.insert(snapshot).clone())
    }
}

impl RaftStateMachine<Types> for Store {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let state = self.0.lock().unwrap();
        Ok((state.last, state.members.clone()))
    }

    async fn apply<S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send>(
        &mut self,
        mut entries: S,
    ) -> io::Result<()> {
        while let Some(next) = entries.next().await {
            let ((entry, responder), mut state) = (next?, self.0.lock().unwrap());
            state.last = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Normal(put) => state.table.put(&put),
                EntryPayload::Membership(members) => {
                    state.members = StoredMembershipOf::<Types>::new(state.last, members)
                }
                EntryPayload::Blank => {}
            }
            responder.into_iter().for_each(|responder| responder.send(()));
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<Types>, _: Vec<u8>) -> io::Result<()> {
        Err(io::Error::other("no node falls that far behind"))
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, Vec<u8>>>> {
        Ok(self.0.lock().unwrap().snapshot.clone())
    }
}
