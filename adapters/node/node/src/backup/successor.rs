//! Writes the first node of a cluster that starts from the data of an old one.
//!
//! Each restore and each recovery ends here. The new cluster gets indexes and node IDs above all that the
//! old data name, so that fencing tokens only ever rise.

use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate::cluster::{self, Cluster, Identity, IdentityFile, Level, NODE_GROUP, NodeRecord, Stage};
use quorate::replicated::{DetachedState, WallClock};
use quorate::{Application, ClusterId, DurableMachine, Index, NodeId, Replicated, Space};

use super::Layout;
use super::founding::write_first_snapshot;
use super::own_storage::{OwnStorage, placeholder};
use crate::error::Error;
use crate::storage::{Contents, DiskStorage, Storage};

/// The node that old data become.
#[derive(Debug)]
#[doc(hidden)]
pub struct Target<'t> {
    /// The address at which other nodes reach the node.
    pub address: &'t str,
    /// Its data directory, as [`all_or_nothing`](super::all_or_nothing) provides it.
    pub directory: &'t Path,
    /// The latest version of the application that its program knows.
    pub release: u8,
    /// The Unix time, from which its first index is derived.
    pub now: Duration,
    /// Gets the log, in place of the directory.
    pub(crate) storage: Option<OwnStorage<'t>>,
}

impl<'t> Target<'t> {
    /// A target with the current time of this host.
    #[must_use]
    pub fn new(address: &'t str, directory: &'t Path, release: u8) -> Self {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self { address, directory, release, now, storage: None }
    }
}

/// The old cluster, as its backup or its survivors describe it.
pub(crate) struct Predecessor {
    pub(crate) cluster: ClusterId,
    pub(crate) highest_node: NodeId,
    pub(crate) version: u8,
    pub(crate) level: Level,
    pub(crate) last_index: Index,
    /// The Unix time at which the data were written, or zero if it is unknown.
    pub(crate) written_at: Duration,
}

/// Writes the part of a state that lives outside its machine.
pub(super) type Body<'b> = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + 'b>;

/// The only node of the new cluster, before it is written.
pub(crate) struct FirstNode<'t> {
    pub(crate) identity: Identity,
    /// The level that the old data need.
    pub(super) level: Level,
    clock: WallClock,
    target: Target<'t>,
}

impl<'t> FirstNode<'t> {
    /// Chooses the identity. Fails if the clock is behind the old data, or the release is.
    pub(crate) fn new(old: &Predecessor, target: Target<'t>) -> Result<Self, Error> {
        check_version(old.version, target.release).map_err(Error::setup_from)?;
        let clock = WallClock { now: target.now, written_at: old.written_at };
        let first_index = clock.index_after(old.last_index).map_err(Error::setup_from)?;

        // The state may still refer to the old nodes.
        let id = old.highest_node.next();
        let founders = [(id, target.address.to_owned())].into();
        let identity = Identity::first(old.cluster.successor(first_index), id, &founders, old.version);
        Ok(Self {
            identity: Identity { stage: Stage::Restored, ..identity },
            level: old.level,
            clock,
            target,
        })
    }

    /// Writes the state of a log that is applied to its end: a snapshot with this node as its only member,
    /// and a checkpoint that refers to the snapshot. Returns the ID of the node.
    pub(crate) fn write<A: Application + 'static, S: Space, const SESSIONS: usize, const REPLIES: usize>(
        self,
        layout: &Layout<Replicated<A, S, SESSIONS, REPLIES>>,
        log: Replicated<A, S, SESSIONS, REPLIES>,
        body: Option<Body<'_>>,
    ) -> Result<NodeId, Error> {
        let Self { mut identity, level, clock, target } = self;
        let id = identity.id;

        // The log may have an upgrade that the node had not recorded yet.
        identity.version = identity.version.max(log.version());
        check_version(identity.version, target.release).map_err(Error::setup_from)?;
        clock.index_after((layout.highest_token)(&log)).map_err(Error::setup_from)?;

        let state = DetachedState::new(log, clock, drop).map_err(Error::setup_from)?;
        match target.storage {
            Some(OwnStorage { storage, written }) => {
                storage.reset(&placeholder(&identity))?;
                *written = write_node(storage, identity, level, &state, body)?;
            }
            None => {
                let options = quorate_disk::Options::for_window((layout.settings)().raft.window_bytes);
                let mut disk = DiskStorage::open(target.directory, identity.cluster, id, options)?;
                write_node(&mut disk, identity, level, &state, body)?;
            }
        }
        Ok(id)
    }
}

/// Fills an empty log, and returns what was written.
fn write_node<A: Application + 'static, S: Space, const SESSIONS: usize, const REPLIES: usize>(
    storage: &mut dyn Storage,
    identity: Identity,
    level: Level,
    state: &DetachedState<A, S, SESSIONS, REPLIES>,
    body: Option<Body<'_>>,
) -> Result<Contents, Error> {
    let mut written = write_first_snapshot(storage, &identity, state, body)?;

    // A release that is too old for the snapshot refuses it by the level in the node's own record. This
    // release is not the measure: a later command line may restore the backup of an earlier program.
    let node_record = NodeRecord::new(identity.clone(), level);
    let mut record = Vec::new();
    Cluster::<Replicated<A, S, SESSIONS, REPLIES>>::encode_record(
        &cluster::Record::Node(&node_record),
        &mut record,
    )
    .map_err(Error::setup_from)?;
    // The record has a copy of the identity, so it follows the state.
    storage.checkpoint(NODE_GROUP, &record, None)?;
    storage.sync()?;
    written.records.push(record);

    let file = IdentityFile::Member(identity);
    storage.store_identity(&file)?;
    Ok(Contents { identity: Some(file), ..written })
}

pub(super) fn check_version(version: u8, release: u8) -> io::Result<()> {
    if version > release {
        return Err(io::Error::other(format!(
            "the data have version {version} of the application: use a release that knows it"
        )));
    }
    Ok(())
}
