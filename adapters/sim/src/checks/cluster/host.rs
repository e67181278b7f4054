//! A computer: its command line, its data directory, and the driver of its process.

use super::operator::Mishap;
use crate::Disk;
use quorate::cluster::{Config, IdentityFile, NodeRecord, Rejection, Role, Start, route};
use quorate::{Instant, NodeId};
use std::collections::{BTreeSet, VecDeque};

/// The number of steps that a driver takes after a `Stop::Restart`.
pub(super) const RESTART_STEPS: u64 = 4;

/// What is known of a data directory. The world has its log and its snapshots.
#[derive(Clone, Debug, Default)]
pub(super) struct Directory {
    pub(super) file: Option<IdentityFile>,
    /// The last durable record about the node.
    pub(super) record: Option<NodeRecord>,
    /// The file names a member, whose log is gone.
    pub(super) lacks_log: bool,
    /// For an old copy: the members that remembered a later incarnation when it was put back.
    pub(super) witnesses: Option<BTreeSet<NodeId>>,
    /// For a copy: its node may have been the only voter, which needs no peer to go on.
    pub(super) was_alone: bool,
    /// Its node has reported a wrong digest.
    pub(super) differs: bool,
}

impl Directory {
    /// Takes the first `steps` of the four that follow a `Stop::Restart`.
    pub(super) fn replace(&mut self, disk: &mut Disk, file: IdentityFile, steps: u64) {
        if steps >= 1 {
            self.file.take_if(|file| matches!(file, IdentityFile::Member(_)));
            self.lacks_log = false;
        }
        if steps >= 2 {
            (*self, *disk) = (Self { file: self.file.take(), ..Self::default() }, Disk::default());
        }
        // The third step creates an empty log, which a node cannot tell from none.
        if steps >= RESTART_STEPS {
            self.file = Some(file);
        }
    }

    pub(super) fn id(&self) -> Option<NodeId> {
        match &self.file {
            Some(IdentityFile::Member(identity)) => Some(identity.id),
            Some(IdentityFile::Empty { .. }) | None => self.record.as_ref().map(|record| record.identity.id),
        }
    }
}

/// The state of a process that a crash ends.
#[derive(Debug, Default)]
pub(super) struct Process {
    /// The routes of the latest `Event::Dial`.
    pub(super) dialled: BTreeSet<NodeId>,
    /// The writes that are not durable, with the content of those about the node.
    pub(super) unsynced: VecDeque<Option<NodeRecord>>,
    pub(super) is_incarnation_durable: bool,
    /// The next digest is wrong.
    pub(super) miscomputes: bool,
    /// The entry after which the state of the application was last checked.
    pub(super) inspected: quorate::Index,
}

#[derive(Debug)]
pub(super) struct Host {
    /// The command line of the next start.
    pub(super) config: Config,
    /// The route of the address in `config`.
    pub(super) route: NodeId,
    /// The operator wants it to run.
    pub(super) is_in_use: bool,
    /// It stays down until the operator has dealt with this.
    pub(super) rejection: Option<Rejection>,
    /// Its members are fixed and it has lost data, so it stays down until its directory changes.
    pub(super) is_lost: bool,
    /// The time at which its disk has space again.
    pub(super) full_until: Option<Instant>,
    /// The role that it must have in the end, unless a change was requested that may or may not happen.
    pub(super) role: Option<Role>,
    /// The operator has asked for the removal of one of its IDs.
    pub(super) is_dismissed: bool,
    /// The table may have another address for it.
    pub(super) has_moved: bool,
    pub(super) directory: Directory,
    pub(super) process: Process,
    /// The file of a `Stop::Restart`, which the driver stores before the next start.
    pub(super) new_file: Option<IdentityFile>,
    /// Happens before the next start.
    pub(super) mishap: Option<Mishap>,
    pub(super) backup: Option<(Directory, Disk)>,
    /// The real directory, while its volume is not mounted.
    pub(super) unmounted: Option<(Directory, Disk)>,
    /// The groups that have answered a command of this host since the faults ended.
    pub(super) served: BTreeSet<quorate::GroupId>,
}

impl Host {
    /// A host that is not in use.
    pub(super) fn new(config: Config) -> Self {
        Self {
            route: route(&config.node.address),
            config,
            is_in_use: false,
            rejection: None,
            is_lost: false,
            full_until: None,
            role: None,
            is_dismissed: false,
            has_moved: false,
            directory: Directory::default(),
            process: Process::default(),
            new_file: None,
            mishap: None,
            backup: None,
            unmounted: None,
            served: BTreeSet::new(),
        }
    }

    pub(super) const fn should_run(&self) -> bool {
        self.is_in_use && self.rejection.is_none() && !self.is_lost
    }

    /// The ID of its directory, or the one that a new cluster may have reserved for it.
    pub(super) fn claimed_id(&self) -> Option<NodeId> {
        let listed = if let Start::Listed { id, .. } = self.config.start { Some(id) } else { None };
        self.directory.id().or(listed)
    }
}
