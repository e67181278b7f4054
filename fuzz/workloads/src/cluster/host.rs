//! A computer: its command line, its data directory, and the driver of its process.

use super::operator::Mishap;
use quorate::cluster::{Config, Identity, IdentityFile, Level, NodeRecord, Rejection, Role, address_id};
use quorate::raft::Member;
use quorate::{ClusterId, Index, Instant, NodeId, Term};
use quorate_sim::Disk;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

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
    /// For a copy: its node may have been the only voter, which needs no peer to continue.
    pub(super) was_alone: bool,
    /// Its node has reported a wrong digest.
    pub(super) differs: bool,
    /// Its node has applied an entry.
    pub(super) has_data: bool,
    /// Its node has stopped because of a loss.
    pub(super) is_given_up: bool,
    /// It belongs to another cluster, or is a copy that runs apart from the history of this one.
    pub(super) is_foreign: bool,
    /// The last entry and the members at the end of the log, durable or not.
    pub(super) log: (Index, Vec<Member>),
}

impl Directory {
    /// Takes the first `steps` of the four that follow a `Stop::Restart`.
    pub(super) fn replace(&mut self, disk: &mut Disk, file: IdentityFile, steps: u64) {
        if steps >= 1 {
            self.file = None;
            self.lacks_log = false;
        }
        if steps >= 2 {
            *self = Self::default();
            *disk = Disk::default();
        }
        // The third step creates an empty log, which a node cannot tell from none.
        if steps >= RESTART_STEPS {
            self.file = Some(file);
        }
    }

    pub(super) fn identity(&self) -> Option<&Identity> {
        match &self.file {
            Some(IdentityFile::Member(identity)) => Some(identity),
            Some(IdentityFile::Empty) | None => self.record.as_ref().map(|record| &record.identity),
        }
    }

    pub(super) fn id(&self) -> Option<NodeId> {
        Some(self.identity()?.id)
    }

    pub(super) fn cluster(&self) -> Option<ClusterId> {
        Some(self.identity()?.cluster)
    }

    /// Returns true if it has all that its node has ever stored, and nothing else.
    pub(super) const fn is_intact(&self) -> bool {
        !self.lacks_log && !self.is_foreign && self.witnesses.is_none()
    }
}

/// The latest time for which a status has shown a peer as running.
#[derive(Clone, Copy, Debug)]
pub(super) struct Heard {
    pub(super) since: Instant,
    pub(super) until: Option<Instant>,
}

/// The state of a process that a crash ends.
#[derive(Debug, Default)]
pub(super) struct Process {
    /// The address IDs of the latest `Event::Dial`.
    pub(super) dialled: BTreeSet<NodeId>,
    /// The writes that are not durable, with the content of those about the node.
    pub(super) unsynced: VecDeque<Option<NodeRecord>>,
    pub(super) started_at: Option<Instant>,
    pub(super) is_member: bool,
    /// Its latest status waits for a list, as that of a former single node may.
    pub(super) awaits_list: bool,
    /// The level in its latest status.
    pub(super) level: Level,
    /// It has followed a leader of the table.
    pub(super) has_had_leader: bool,
    /// The time since which it has known no leader.
    pub(super) leaderless_since: Option<Instant>,
    /// Its commit index; the same with the term while it is behind its leader, and since when.
    pub(super) commit: Index,
    pub(super) lag: Option<((Term, Index), Instant)>,
    pub(super) is_incarnation_durable: bool,
    pub(super) hears: BTreeMap<NodeId, Heard>,
    /// The peers that its status has shown as admitted.
    pub(super) admitted: Vec<NodeId>,
    /// The changes of the table that it has accepted, and has not completed.
    pub(super) operations: BTreeSet<u64>,
    /// The next digest is wrong.
    pub(super) miscomputes: bool,
    /// It leads with a disputed state, and too few voters can decide without a copy.
    pub(super) withholds_copy: bool,
}

/// The hashes of a digest that are wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Skew {
    State,
    Replies,
    Both,
}

impl Skew {
    pub(super) const ALL: [Self; 3] = [Self::State, Self::Replies, Self::Both];
}

#[derive(Debug)]
pub(super) struct Host {
    /// The command line of the next start.
    pub(super) config: Config,
    /// The address ID of the address in `config`.
    pub(super) address_id: NodeId,
    /// Its ID, if the members are fixed.
    pub(super) fixed_id: Option<NodeId>,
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
    /// Its address still resolves to another host, so nobody gets a connection to it.
    pub(super) is_name_stale: bool,
    pub(super) has_run_latest: bool,
    pub(super) has_had_mishap: bool,
    /// Set while it is lent to a node that does not belong to the cluster: its own command line.
    pub(super) own_config: Option<Config>,
    /// That node is a copy that no peer could tell from its original, if that one were silent.
    pub(super) is_duplicate: bool,
    pub(super) directory: Directory,
    /// The directory of the next start.
    pub(super) next_directory: Option<(Directory, Disk)>,
    pub(super) process: Process,
    /// The file of a `Stop::Restart`, which the driver stores before the next start.
    pub(super) new_file: Option<IdentityFile>,
    /// Happens before the next start.
    pub(super) mishap: Option<Mishap>,
    pub(super) backup: Option<(Directory, Disk)>,
    /// The real directory, while its volume is not mounted.
    pub(super) unmounted: Option<(Directory, Disk)>,
    /// The cluster has answered a command of this host since the faults ended.
    pub(super) has_served: bool,
}

impl Host {
    /// A host that is not in use.
    pub(super) fn new(config: Config) -> Self {
        Self {
            address_id: address_id(&config.node.address),
            config,
            fixed_id: None,
            is_in_use: false,
            rejection: None,
            is_lost: false,
            full_until: None,
            role: None,
            is_dismissed: false,
            has_moved: false,
            is_name_stale: false,
            has_run_latest: false,
            has_had_mishap: false,
            own_config: None,
            is_duplicate: false,
            directory: Directory::default(),
            next_directory: None,
            process: Process::default(),
            new_file: None,
            mishap: None,
            backup: None,
            unmounted: None,
            has_served: false,
        }
    }

    pub(super) const fn should_run(&self) -> bool {
        !self.is_free() && self.rejection.is_none() && !self.is_lost
    }

    pub(super) const fn is_free(&self) -> bool {
        !self.is_in_use && self.own_config.is_none()
    }

    pub(super) fn is_founder(&self) -> bool {
        self.directory.identity().is_some_and(|identity| !identity.founders.is_empty())
    }

    pub(super) fn is_unstarted_founder(&self) -> bool {
        self.is_founder() && self.directory.record.is_none() && !self.directory.lacks_log
    }

    /// The time since which its status shows a peer as running.
    pub(super) fn hears_since(&self, id: NodeId) -> Option<Instant> {
        self.process.hears.get(&id).filter(|heard| heard.until.is_none()).map(|heard| heard.since)
    }

    /// The ID of its directory, or of its settings.
    pub(super) fn claimed_id(&self) -> Option<NodeId> {
        self.directory.id().or(self.fixed_id)
    }
}
