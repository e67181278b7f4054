//! Directories with a past: those of an old cluster, and copies that have run elsewhere.

use super::application::{Node, ReplicatedChain};
use super::host::{Directory, Host};
use super::operator::Mishap;
use super::path::Path;
use super::workload::{Context, Site};
use quorate::cluster::{
    Cluster, Command, Config, Identity, IdentityFile, Proposal, Record, Removal, Settings, address_id,
};
use quorate::raft::{self, Content, Entry};
use quorate::replicated::{LogOperation, Sequence, SessionId, StampedOperation};
use quorate::{Batch, ClusterId, DurableMachine, Index, Instant, Machine, NodeId, Output, StoredState, Term};
use quorate_sim::{Disk, Faults, World, node_id, node_index};
use std::time::Duration;

/// The removed nodes that fill the table.
const REMOVED_NODES: u64 = 32;
/// The ID of the voter that has joined after those nodes.
pub(super) const LAST_ID: NodeId = NodeId::new(1 << 24);
/// The cluster that takes over an address which a member has left.
pub(super) const OTHER_CLUSTER: ClusterId = ClusterId::new(2);

/// The IDs that an old cluster has removed.
pub(super) fn removed_ids() -> impl Iterator<Item = NodeId> {
    (LAST_ID.get() - REMOVED_NODES..LAST_ID.get()).map(NodeId::new)
}

/// Gives the directory of a first voter a full table with high IDs, and `starts` incarnations.
pub(super) fn age(settings: &Settings<ReplicatedChain>, starts: u64, disk: &mut Disk) {
    let Some(IdentityFile::Member(identity)) = &settings.identity else { return };
    let mut founders = identity.founders.clone();
    founders.extend(removed_ids().map(|id| (id, format!("former{}", id.get()))));
    let found = Command::Found(founders, identity.version);
    let removals = removed_ids().map(|id| Command::Remove(id, Removal::Requested));
    let commands = [found].into_iter().chain(removals);
    let operations = (1..).zip(commands).map(|(sequence, command)| LogOperation::Apply {
        session: SessionId::new(1),
        sequence: Sequence::new(sequence),
        acknowledged: Sequence::new(sequence - 1),
        command: Some(Proposal { command, after: None }),
    });
    let term = Term::new(1);
    let entry = |operation| Entry {
        term,
        content: Content::Command(StampedOperation {
            time: Default::default(),
            wall_time: Default::default(),
            operation,
        }),
    };
    let entries: Vec<_> =
        [LogOperation::OpenSession { client_id: 1, limits: quorate::cluster::TableGroup::limits_in(1) }]
            .into_iter()
            .chain(operations)
            .map(entry)
            .collect();
    let (after, entries) = (Index::default(), Batch::from_slice(&entries));
    let owner = quorate::StoreOwner::new(identity.id, &Vec::from_iter(identity.founders.keys().copied()));
    disk.add_record::<Node>(&Record::Table(raft::Record::HardState { owner, term, vote: None }));
    disk.add_record::<Node>(&Record::Table(raft::Record::Append { after, commit: after, entries }));

    let nothing = StoredState { records: std::iter::empty(), snapshots: &[] };
    let mut node =
        Cluster::restore(settings, 1, Instant::default(), nothing).expect("the settings are valid");
    while let Some(output) = node.poll() {
        if let Output::Save(write) = output
            && let Record::Node(record) = write.record()
        {
            let mut record = (*record).clone();
            (0..starts).for_each(|start| record.lineage.begin(start as u32));
            return disk.add_record::<Node>(&Record::Node(&record));
        }
    }
}

/// Copies of all directories, which have run as a cluster of their own.
#[derive(Debug, Default)]
pub(super) struct Drill {
    /// The copies by the hosts of their originals.
    copies: Vec<(NodeId, Directory, Disk)>,
    /// The number of disks that are still to be copied.
    missing: usize,
    /// They have run at the addresses of the originals, on a network of their own.
    pub(super) is_in_place: bool,
}

impl Drill {
    pub(super) const fn is_over(&self) -> bool {
        !self.copies.is_empty()
    }
}

impl Site {
    /// Copies the directories of all hosts at one moment, if these are the members.
    pub(super) fn begin_drill(&mut self, context: &mut Context) {
        let used = self.used_hosts();
        let is_member = |node: &NodeId| {
            let host = &self.hosts[node_index(*node)];
            let id = host.directory.id().filter(|id| !self.roster.removed.contains_key(id));
            id.and_then(|id| self.host_of(id)) == Some(*node) && host.directory.record.is_some()
        };
        let is_free = !self.hosts.iter().any(|host| host.directory.is_foreign);
        if used.len() > 1 && used.iter().all(is_member) && is_free && !self.limit.is_exceeded {
            self.drill =
                Drill { copies: Vec::new(), missing: used.len(), is_in_place: context.rng.below(3) == 0 };
            used.into_iter().for_each(|node| context.copy_disk(node));
        }
    }

    /// Takes a disk that the drill has asked for, and runs the drill after the last one. Returns any other.
    pub(super) fn take_copy(&mut self, node: NodeId, disk: Disk) -> Option<Disk> {
        let Some(missing) = self.drill.missing.checked_sub(1) else { return Some(disk) };
        self.drill.missing = missing;
        self.drill.copies.push((node, self.hosts[node_index(node)].directory.clone(), disk));
        if missing == 0 {
            self.drill.copies = self.run_drill().unwrap_or_default();
        }
        None
    }

    /// Runs the copies in a world of their own, until each has served and has met all others.
    fn run_drill(&mut self) -> Option<Vec<(NodeId, Directory, Disk)>> {
        let copies = std::mem::take(&mut self.drill.copies);
        let originals: Vec<_> = copies.iter().map(|(node, ..)| *node).collect();
        let list: Vec<_> = originals.iter().map(|node| self.copy_config(*node).node.address).collect();
        let mut site = self.sibling();
        for (node, directory, disk) in copies {
            let mut host = Host::new(Config { list: list.clone(), ..self.copy_config(node) });
            (host.is_in_use, host.has_moved, host.next_directory) = (true, true, Some((directory, disk)));
            site.hosts.push(host);
        }
        let mut world = World::new(self.submitted, originals.len(), Faults::none(), site);
        world.run().ok()?;
        let records: Vec<_> =
            world.workload().hosts.iter().filter_map(|host| host.directory.record.as_ref()).collect();
        let have_met = records.iter().all(|one| {
            let mut others = records.iter().filter(|other| other.identity.id != one.identity.id);
            others.all(|other| one.lineage.remembered(other.identity.id) == Some(other.lineage.incarnation()))
        });
        let copies = originals.into_iter().zip(&world.workload().hosts).zip((0..).map(node_id));
        let foreign =
            |host: &Host| Directory { is_foreign: true, log: Default::default(), ..host.directory.clone() };
        have_met.then(|| copies.map(|((node, host), it)| (node, foreign(host), world.disk(it))).collect())
    }

    fn copy_config(&self, node: NodeId) -> Config {
        let mut config = Config { list: Vec::new(), ..self.hosts[node_index(node)].config.clone() };
        if !self.drill.is_in_place {
            config.node.address = format!("copy{}", node.get());
        }
        config
    }

    /// Starts the copies of the drill beside their originals, or puts one in the place of its original.
    pub(super) fn bring_back_copies(&mut self, node: NodeId, context: &mut Context) {
        if self.drill.is_in_place || context.rng.below(2) == 0 {
            self.host(node).mishap = Some(Mishap::DrilledCopy);
            return context.restart(node, Duration::ZERO);
        }
        if self.hosts.iter().any(|host| host.is_in_use && !host.process.is_member) {
            return;
        }
        for (original, directory, disk) in std::mem::take(&mut self.drill.copies) {
            let config = Config { list: self.addresses(), ..self.copy_config(original) };
            if self.start_visitor(config, directory, disk, context).is_some() {
                self.hit(Path::CopyBeside);
            }
        }
    }

    /// Replaces a directory by its copy from the drill, if the limit allows that.
    pub(super) fn put_back_drilled_copy(&mut self, node: NodeId, disk: &mut Disk) {
        let Some(at) = self.drill.copies.iter().position(|(original, ..)| *original == node) else { return };
        // Copies that have met each other would continue together.
        if !self.hosts.iter().any(|host| host.directory.is_foreign) && self.try_lose(node) {
            let (_, directory, copy) = self.drill.copies.swap_remove(at);
            (self.host(node).directory, *disk) = (directory, copy);
            self.limit.has_ambiguous_copy |= self.drill.is_in_place;
            self.hit(Path::CopyInPlace);
        }
    }

    /// Starts a copy of a directory beside its original, while all nodes hear that one.
    pub(super) fn start_duplicate(&mut self, node: NodeId, now: Instant, context: &mut Context) {
        let (used, original) = (self.used_hosts(), &self.hosts[node_index(node)]);
        let Some((directory, disk)) = original.backup.as_ref().filter(|(copy, _)| copy.record.is_some())
        else {
            return;
        };
        let is_heard = |other: &NodeId| {
            let heard = directory.id().and_then(|id| self.hosts[node_index(*other)].hears_since(id));
            heard.is_some()
                && self
                    .health
                    .connected_since(&used)
                    .is_some_and(|since| since.after(self.handshake_time()) < now)
        };
        if used.iter().all(is_heard) && directory.id() == original.directory.id() && !directory.was_alone {
            let mut config = Config { list: self.addresses(), ..original.config.clone() };
            config.node.address = format!("duplicate{}", self.submitted);
            let (directory, disk) = (Directory { is_foreign: true, ..directory.clone() }, disk.copy());
            if let Some(duplicate) = self.start_visitor(config, directory, disk, context) {
                self.host(duplicate).is_duplicate = true;
                self.hit(Path::Duplicate);
            }
        }
    }

    /// Starts another cluster of one node at an address that a member has left.
    pub(super) fn start_other_cluster(&mut self, address: String, context: &mut Context) {
        self.other_addresses.insert(address.clone());
        let id = NodeId::new(1);
        let config = Config::new(&address);
        let identity = Identity::first(OTHER_CLUSTER, id, &[(id, address)].into(), 1);
        let directory = Directory {
            file: Some(IdentityFile::Member(identity)),
            is_foreign: true,
            ..Directory::default()
        };
        if self.start_visitor(config, directory, Disk::default(), context).is_some() {
            self.hit(Path::OtherCluster);
        }
    }

    /// Returns true if the list of a host names an address of the other cluster.
    pub(super) fn lists_other_cluster(&self, node: NodeId) -> bool {
        self.hosts[node_index(node)].config.list.iter().any(|address| self.other_addresses.contains(address))
    }

    /// Lends an unused host to a node that does not belong to the cluster.
    fn start_visitor(
        &mut self,
        config: Config,
        directory: Directory,
        disk: Disk,
        context: &mut Context,
    ) -> Option<NodeId> {
        let node = node_id(self.hosts.iter().position(Host::is_free)?);
        let host = self.host(node);
        host.address_id = address_id(&config.node.address);
        (host.own_config, host.next_directory) =
            (Some(std::mem::replace(&mut host.config, config)), Some((directory, disk)));
        context.restart(node, Duration::ZERO);
        Some(node)
    }

    /// Switches off all visitors, empties the copies that are in the place of an original, and forgets the
    /// drill.
    pub(super) fn dismiss_visitors(&mut self, context: &mut Context) {
        self.drill = Drill::default();
        for (index, host) in self.hosts.iter_mut().enumerate() {
            if let Some(config) = host.own_config.take() {
                (host.address_id, host.config) = (address_id(&config.node.address), config);
                (host.next_directory, host.is_duplicate, host.is_name_stale) = (None, false, false);
                host.process.dialled.clear();
                context.restart(node_id(index), Duration::ZERO);
            } else if host.directory.is_foreign && host.is_in_use {
                host.next_directory = Some(Default::default());
                context.restart(node_id(index), Duration::ZERO);
            }
        }
    }
}
