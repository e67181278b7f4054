//! Starts the log of a new cluster at the clock's index, so that its fencing tokens exceed those of any
//! cluster that it replaces.
//!
//! Such a cluster is restored from the empty state. A bootstrap only stores an identity in the stage
//! `Restored`, whose cluster ID contains the index. The node that finds this identity without a log writes
//! the first snapshot. So a crash in between leaves no cluster that starts at zero.

use std::io::{self, Write};
use std::time::Duration;

use quorate::cluster::{self, Cluster, Configure, Identity, IdentityFile, Stage};
use quorate::replicated::{DetachedState, Settings, WallClock};
use quorate::{
    Application, DurableMachine, GroupId, Index, Instant, Replicated, Snapshot, SnapshotId, Space,
    StoredState,
};

use super::own_storage::check_not_interrupted;
use crate::problem::{Kind, log_problem};
use crate::storage::body::{self, WriteError};
use crate::storage::{Contents, Storage, StorageError};

/// A call of [`write_empty_state`] for the machine of a service.
#[doc(hidden)]
pub type WriteEmptyState = fn(&mut dyn Storage, &Identity) -> Result<Contents, StorageError>;

/// Makes the cluster of a [first identity](Identity::first) start at the index of the Unix time `now`. All
/// founders need the same time. Without a usable clock, the cluster starts at zero.
#[doc(hidden)]
#[must_use]
pub fn start_at_clock(identity: Identity, now: Duration) -> Identity {
    match (WallClock { now, written_at: Duration::ZERO }).index_after(Index::default()) {
        Ok(first) => {
            Identity { cluster: identity.cluster.successor(first), stage: Stage::Restored, ..identity }
        }
        Err(_) => {
            log_problem!(
                Kind::LowFencingTokens,
                "the clock of this host is not set, so the new cluster may repeat the fencing tokens of an \
                 earlier one: if it replaces one, set the clock, empty the directories, and bootstrap again"
            );
            identity
        }
    }
}

/// Loads a storage, after it has got the first snapshot that [`start_at_clock`] has left to do.
pub(crate) fn load(
    storage: &mut dyn Storage,
    write: Option<WriteEmptyState>,
) -> Result<Contents, StorageError> {
    let contents = storage.load()?;
    check_not_interrupted(&contents)?;
    let (Some(IdentityFile::Member(identity)), Some(write)) = (&contents.identity, write) else {
        return Ok(contents);
    };
    let has_log = contents.damage.is_some() || !contents.records.is_empty();
    if has_log || identity.stage != Stage::Restored || identity.founders.is_empty() {
        return Ok(contents);
    }

    let written = write(storage, identity)?;
    let Identity { cluster, id, ref founders, version, .. } = *identity;
    let file = IdentityFile::Member(Identity::first(cluster, id, founders, version));
    storage.store_identity(&file)?;
    // A storage is not loaded again after a write.
    Ok(Contents { identity: Some(file), ..written })
}

/// Writes a snapshot of the empty machine at the index in the cluster's ID, and a checkpoint that refers to
/// it. `body` is the part of the snapshot that lives outside the machine, if there is one. Returns what
/// was written.
///
/// # Errors
/// The storage fails.
#[doc(hidden)]
pub fn write_empty_state<A: Application + 'static, S: Space, const SESSIONS: usize, const REPLIES: usize>(
    storage: &mut dyn Storage,
    identity: &Identity,
    settings: &Settings<S>,
    body: Option<&[u8]>,
) -> Result<Contents, StorageError> {
    let nothing = StoredState { records: std::iter::empty(), snapshots: &[] };
    let machine = Replicated::<A, S, SESSIONS, REPLIES>::restore(
        &settings.for_node(identity),
        0,
        Instant::default(),
        nothing,
    );
    let first = identity.cluster.first_index(WallClock::MIN_INDEX);
    let state = DetachedState::empty(machine.map_err(StorageError::new)?, first);

    let body = body.map(|body| |to: &mut dyn Write| to.write_all(body));
    let written = write_first_snapshot(storage, identity, &state, body)?;
    storage.sync()?;
    Ok(written)
}

/// Writes a snapshot with the founders as its only members, and a checkpoint that refers to the snapshot.
pub(super) fn write_first_snapshot<
    A: Application + 'static,
    S: Space,
    const SESSIONS: usize,
    const REPLIES: usize,
>(
    storage: &mut dyn Storage,
    identity: &Identity,
    state: &DetachedState<A, S, SESSIONS, REPLIES>,
    body: Option<impl FnOnce(&mut dyn Write) -> io::Result<()>>,
) -> Result<Contents, StorageError> {
    let founders = Vec::from_iter(identity.founders.keys().copied());
    let last = state.last_included();
    let mut head = Vec::new();
    state.snapshot(&founders).write(&mut head).map_err(StorageError::new)?;

    let writer = storage.begin_snapshot(GroupId::default(), last, head.len() as u64)?;
    let is_cancelled = || false;
    let snapshot = match body::write(writer, SnapshotId::new(last, 0), &head, body, &is_cancelled) {
        Ok(snapshot) => snapshot,
        Err(WriteError::Storage(error)) => return Err(error),
        Err(WriteError::Body(error)) => return Err(StorageError::new(error)),
    };

    let checkpoint = cluster::Record::Machine(state.checkpoint(identity.id, &founders, snapshot));
    let mut record = Vec::new();
    Cluster::<Replicated<A, S, SESSIONS, REPLIES>>::encode_record(&checkpoint, &mut record)
        .map_err(StorageError::new)?;
    storage.checkpoint(GroupId::default(), &record, Some(snapshot))?;
    Ok(Contents {
        records: vec![record],
        snapshots: vec![(snapshot, snapshot.size_bytes)],
        ..Contents::default()
    })
}
