//! What the operator does to hosts and asks of the cluster, by mistake or on purpose.

use super::host::{Directory, Host};
use super::path::Path;
use super::workload::{Context, Site};
use quorate::cluster::{DiskSpace, Fact, Leadership, Operation, Rejection, Request, Role, address_id};
use quorate::{Instant, NodeId};
use quorate_sim::{Disk, excused, node_id, node_index};
use std::collections::BTreeSet;
use std::mem::{replace, take};
use std::time::Duration;

/// Happens to a data directory while its host is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mishap {
    Emptied,
    /// The volume is not mounted, or is mounted again.
    MountToggled,
    OldCopy,
    /// A copy from the drill takes its place.
    DrilledCopy,
    FileLost,
    LogLost,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Act {
    Mishap(Mishap),
    PowerCut,
    /// A host stays down for long. A spare joins first, if there is none.
    SwitchOff,
    Backup,
    Grow,
    Remove,
    SetRole,
    PromoteSpare,
    SetLeadership,
    Move,
    Swap,
    /// Copies of all directories run elsewhere, or come back from there.
    Drill,
    Duplicate,
    Upgrade,
    Downgrade,
    FillDisk,
    Miscompute,
    HandOver,
}

impl Act {
    /// Each run draws some of these. Frequent ones are repeated.
    pub(super) const ALL: [Self; 27] = [
        Self::Mishap(Mishap::Emptied),
        Self::Mishap(Mishap::Emptied),
        Self::Mishap(Mishap::MountToggled),
        Self::Mishap(Mishap::MountToggled),
        Self::Mishap(Mishap::OldCopy),
        Self::Mishap(Mishap::OldCopy),
        Self::Mishap(Mishap::FileLost),
        Self::Mishap(Mishap::LogLost),
        Self::PowerCut,
        Self::SwitchOff,
        Self::Backup,
        Self::Grow,
        Self::Grow,
        Self::Remove,
        Self::SetRole,
        Self::PromoteSpare,
        Self::SetLeadership,
        Self::Move,
        Self::Swap,
        Self::Drill,
        Self::Drill,
        Self::Duplicate,
        Self::Upgrade,
        Self::Downgrade,
        Self::FillDisk,
        Self::Miscompute,
        Self::HandOver,
    ];

    /// Returns true if the act starts nodes that do not belong to the cluster.
    pub(super) const fn needs_visitors(self) -> bool {
        matches!(self, Self::Drill | Self::Duplicate)
    }

    /// Returns true if the act is possible with fixed members, which have no table and no file of identity.
    pub(super) const fn suits_fixed_members(self) -> bool {
        use Mishap::{Emptied, MountToggled, OldCopy};
        matches!(self, Self::Mishap(Emptied | MountToggled | OldCopy) | Self::PowerCut | Self::Backup)
            || matches!(self, Self::FillDisk | Self::Miscompute | Self::HandOver)
    }
}

/// The latest version of the application. Clusters may bootstrap with the one before.
pub(super) const LATEST_VERSION: u8 = 2;

impl Site {
    pub(super) fn act(&mut self, now: Instant, context: &mut Context) {
        // The IDs of several clusters would confuse the operator.
        if self.is_founding() {
            return self.disturb_founding(context);
        }

        let act = context.rng.choose(&self.acts);
        let (mut node, asked) = (self.any_host(context), self.any_host(context));
        // The operator often returns to the same host.
        node = self.last_victim.filter(|_| context.rng.below(3) == 0).unwrap_or(node);
        self.last_victim = Some(node);
        let down = Duration::from_micros(context.rng.choose(&[1_000, 100_000, 1_500_000]));
        let id = self.hosts[node_index(node)].directory.id();
        let has_duplicate = self.hosts.iter().any(|host| host.is_duplicate && host.directory.id() == id);
        let host = &mut self.hosts[node_index(node)];
        match act {
            Act::Mishap(Mishap::OldCopy) if host.backup.is_none() => context.copy_disk(node),
            Act::Mishap(mishap) => {
                // Without the original, its duplicate looks like the same member at a new address.
                host.has_moved |= excused(has_duplicate, "duplicate: its damaged original counts as moved");
                host.mishap = Some(mishap);
                context.restart(node, down);
                if matches!(mishap, Mishap::MountToggled | Mishap::OldCopy) {
                    // The directory may have an ID that the copies have never met.
                    self.dismiss_visitors(context);
                }
            }
            Act::PowerCut => {
                (0..self.hosts.len()).for_each(|index| context.restart(node_id(index), down));
                self.hit(Path::PowerCut);
            }
            Act::Backup => context.copy_disk(node),
            Act::SwitchOff if self.has_spares => context.restart(node, Duration::from_secs(6)),
            Act::SwitchOff => self.grow(Role::Spare, None, context),
            Act::Grow if context.rng.below(4) == 0 => _ = self.grow_by_list(context),
            Act::Grow => match context.rng.choose(&[Role::Voter, Role::Voter, Role::Learner]) {
                Role::Voter if context.rng.below(2) == 0 => self.grow(Role::Voter, Some(node), context),
                role => self.grow(role, None, context),
            },
            Act::Move if host.directory.record.is_some() => self.relocate(node, down, context),
            Act::Swap => self.swap_addresses([node, asked], down, context),
            Act::Drill if self.drill.is_over() => self.bring_back_copies(node, context),
            Act::Drill => self.begin_drill(context),
            Act::Duplicate if host.backup.as_ref().is_none_or(|(copy, _)| copy.record.is_none()) => {
                context.copy_disk(node)
            }
            Act::Duplicate => self.start_duplicate(node, now, context),
            Act::Move => {}
            Act::Upgrade => self.continue_upgrade(asked, down, context),
            Act::Downgrade => {
                host.config.node.version = LATEST_VERSION - 1;
                context.restart(node, down);
            }
            Act::FillDisk if context.rng.below(2) == 0 => {
                context.submit(node, 0, Request::Fact(Fact::DiskSpace(DiskSpace::default())));
            }
            Act::FillDisk => {
                let duration = Duration::from_millis(context.rng.choose(&[100, 1_000, 4_000]));
                host.full_until = host.full_until.max(Some(now.after(duration)));
                context.fill_disk(node, duration);
            }
            Act::Miscompute => host.process.miscomputes = true,
            Act::HandOver => context.submit(node, 0, Request::HandOver),
            Act::Remove | Act::SetRole | Act::PromoteSpare | Act::SetLeadership => {
                if let Some(operation) = self.operation(act, node, context) {
                    context.submit(asked, 0, Request::Operation(operation));
                }
            }
        }
    }

    pub(super) fn used_hosts(&self) -> Vec<NodeId> {
        (0..self.hosts.len()).filter(|index| self.hosts[*index].is_in_use).map(node_id).collect()
    }

    pub(super) fn any_host(&self, context: &mut Context) -> NodeId {
        let used = self.used_hosts();
        if used.is_empty() { node_id(0) } else { context.rng.choose(&used) }
    }

    /// A change of the table that concerns a host.
    fn operation(&mut self, act: Act, node: NodeId, context: &mut Context) -> Option<Operation> {
        let id = self.host(node).directory.id()?;
        if act == Act::SetLeadership {
            let leadership =
                context.rng.choose(&[Leadership::Avoided, Leadership::Normal, Leadership::Preferred]);
            return Some(Operation::SetLeadership(id, leadership));
        }
        if act == Act::SetRole {
            let role = context.rng.choose(&[Role::Voter, Role::Spare, Role::Learner]);
            if role != Role::Voter && !self.limit.try_dismiss(id) {
                return None;
            }
            self.host(node).role = None;
            self.roster.demoted.extend((role != Role::Voter).then_some(id));
            self.has_spares |= role == Role::Spare;
            return Some(Operation::SetRole(id, role));
        }
        if act == Act::Remove {
            return self.dismiss(node).map(Operation::Remove);
        }
        let spare =
            self.hosts.iter().position(|host| matches!(host.role, Some(Role::Spare | Role::Learner)))?;
        let spare_id = self.hosts[spare].directory.id().filter(|spare| *spare != id)?;
        self.hosts[spare].role = None;
        Some(Operation::Replace { spare: spare_id, replaced: self.dismiss(node)? })
    }

    /// Returns the ID of a host, if the limit allows its removal.
    pub(super) fn dismiss(&mut self, node: NodeId) -> Option<NodeId> {
        let id = self.host(node).directory.id().filter(|id| self.limit.try_dismiss(*id))?;
        self.roster.dismissed.insert(id);
        let host = self.host(node);
        // The first command line of a host may bring it back in another role.
        (host.is_dismissed, host.role) = (true, None);
        Some(id)
    }

    /// Lets an unused host join.
    pub(super) fn grow(&mut self, role: Role, replaced: Option<NodeId>, context: &mut Context) {
        let Some(index) = self.hosts.iter().position(Host::is_free) else { return };
        let replaces = replaced.and_then(|node| self.dismiss(node));
        self.has_spares |= role == Role::Spare;
        let list = self.addresses();
        let host = &mut self.hosts[index];
        host.config.cluster = self.cluster;
        host.config.role = role;
        host.config.replaces = replaces;
        (host.config.list, host.is_in_use) = (list, true);
        host.role = (!host.is_dismissed).then_some(role);
        context.restart(node_id(index), Duration::ZERO);
    }

    /// Gives a host a new address. Its former one may pass to another cluster, or to a host that joins later.
    fn relocate(&mut self, node: NodeId, down: Duration, context: &mut Context) {
        let former = self.host(node).config.node.address.clone();
        self.move_to(node, format!("{former}+{}", self.submitted), down, context);
        self.hit(Path::Moved);
        match (context.rng.below(3), self.hosts.iter_mut().find(|host| host.is_free())) {
            (0, Some(_)) if self.acts.iter().any(|act| act.needs_visitors()) => {
                self.start_other_cluster(former, context)
            }
            (1, Some(free)) => {
                (free.address_id, free.config.node.address, free.has_moved) =
                    (address_id(&former), former, true);
                self.grow(Role::Voter, None, context);
            }
            (_, _) => {}
        }
    }

    fn swap_addresses(&mut self, nodes: [NodeId; 2], down: Duration, context: &mut Context) {
        if nodes[0] != nodes[1] && nodes.iter().all(|node| self.host(*node).directory.record.is_some()) {
            let [first, second] = nodes.map(|node| self.host(node).config.node.address.clone());
            // In a pair, the only stored contact of each node becomes its own address.
            if self.addresses().len() == 2 {
                self.host(nodes[0]).config.list.push(first.clone());
                self.host(nodes[1]).config.list.push(second.clone());
            }

            self.move_to(nodes[0], second, down, context);
            self.move_to(nodes[1], first, down, context);
            self.hit(Path::Swapped);
        }
    }

    fn move_to(&mut self, node: NodeId, address: String, down: Duration, context: &mut Context) {
        // A node finds the others by its stored contacts, unless these have moved too.
        let list = self.hosts.iter().any(|host| host.has_moved).then(|| self.addresses());
        let host = self.host(node);
        host.config.list.extend(list.into_iter().flatten());
        (host.address_id, host.config.node.address) = (address_id(&address), address);
        (host.has_moved, host.is_name_stale) = (true, context.rng.below(2) == 0);
        context.restart(node, down);
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        self.hosts.iter().filter(|host| host.is_in_use).map(|host| host.config.node.address.clone()).collect()
    }

    /// Reports each disk that is full, or has been until now, as a driver does.
    pub(super) fn measure_disks(&mut self, now: Instant, context: &mut Context) {
        for (index, host) in self.hosts.iter_mut().enumerate().filter(|(_, host)| host.full_until.is_some()) {
            let has_rejected_write = host.full_until.take_if(|until| *until <= now).is_none();
            let free_bytes = if has_rejected_write { 0 } else { u64::MAX };
            let space = DiskSpace { free_bytes, has_rejected_write, ..DiskSpace::default() };
            context.submit(node_id(index), 0, Request::Fact(Fact::DiskSpace(space)));
        }
    }

    /// Restarts hosts with the latest release, or finishes the upgrade if all have it.
    fn continue_upgrade(&mut self, asked: NodeId, down: Duration, context: &mut Context) {
        // A founder that first runs the later release would found the cluster at its level.
        if self.hosts.iter().any(Host::is_unstarted_founder) {
            return;
        }

        let is_old = |node: &NodeId| self.hosts[node_index(*node)].config.node.version < LATEST_VERSION;
        // One at a time, few runs would get through all hosts.
        let count = if self.rolls_library { self.hosts.len() } else { 1 };
        let old = Vec::from_iter((0..self.hosts.len()).map(node_id).filter(is_old).take(count));

        if old.is_empty() {
            context.submit(asked, 0, Request::Operation(Operation::Upgrade(LATEST_VERSION)));
        }
        for node in old {
            self.host(node).config.node.version = LATEST_VERSION;
            context.restart(node, down);
        }
    }

    /// Follows the advice of each rejection.
    pub(super) fn attend(&mut self, context: &mut Context) {
        for node in (0..self.hosts.len()).map(node_id) {
            let host = self.host(node);
            host.is_name_stale &= host.is_duplicate;
            match host.rejection.take() {
                None => continue,
                Some(Rejection::TooOld(_) | Rejection::Undecodable(_)) => {
                    host.config.node.version = LATEST_VERSION
                }
                Some(Rejection::Removed) if host.config.rejoins => {}
                Some(Rejection::Removed) => {
                    (host.is_in_use, host.unmounted, host.backup, host.mishap) = (false, None, None, None);
                }
                Some(Rejection::Alone) => self.host(node).config.list = self.addresses(),
                Some(_) => {}
            }
            context.restart(node, Duration::ZERO);
        }
    }

    /// Changes the directory of a host that is down, as far as the limit allows.
    pub(super) fn inflict(&mut self, node: NodeId, mishap: Mishap, disk: &mut Disk) {
        let host = self.host(node);
        let has_record = host.directory.record.is_some();
        let path = match mishap {
            Mishap::DrilledCopy => return self.put_back_drilled_copy(node, disk),
            Mishap::FileLost if has_record => {
                host.directory.file = None;
                Path::FileLost
            }
            Mishap::LogLost if has_record && host.directory.file.is_some() => {
                if !self.try_lose(node) {
                    return;
                }
                let directory = &mut self.host(node).directory;
                (directory.record, directory.lacks_log, *disk) = (None, true, Disk::default());
                Path::LogLost
            }
            Mishap::FileLost | Mishap::LogLost => return,
            Mishap::Emptied | Mishap::MountToggled => {
                if !self.try_lose(node) {
                    return;
                }
                // With fixed members, an emptied directory is an old copy that all peers notice.
                let witnesses =
                    self.is_fixed.then(|| self.hosts.iter().filter_map(Host::claimed_id).collect());
                let host = self.host(node);
                let removed = (
                    replace(&mut host.directory, Directory { witnesses, ..Directory::default() }),
                    take(disk),
                );
                match (mishap, host.unmounted.take()) {
                    (Mishap::MountToggled, None) => return host.unmounted = Some(removed),
                    (Mishap::MountToggled, Some(real)) => {
                        (host.directory, *disk) = real;
                        let found = host.directory.id().filter(|_| host.directory.is_intact());
                        if let Some(id) = found {
                            self.limit.on_found(id, removed.0.id().is_some());
                        }
                        Path::MountedLate
                    }
                    (_, _) => Path::Emptied,
                }
            }
            Mishap::OldCopy => return self.put_back_copy(node, disk),
        };
        self.hit(path);
    }

    fn put_back_copy(&mut self, node: NodeId, disk: &mut Disk) {
        let copy = self.host(node).backup.as_ref().map(|(copy, _)| copy.clone());
        let Some(Directory { record: Some(record), was_alone, .. }) = copy else {
            return;
        };
        let (id, copied) = (record.identity.id, record.lineage.incarnation().get());
        let others =
            (0..self.hosts.len()).filter(|index| *index != node_index(node)).map(|index| &self.hosts[index]);
        let directories = others
            .flat_map(|host: &Host| host.unmounted.iter().map(|(real, _)| real).chain([&host.directory]));
        let (mut witnesses, mut is_noticed) = (BTreeSet::new(), true);
        for directory in directories {
            let remembered = directory.record.as_ref().and_then(|record| record.lineage.remembered(id));
            match directory.id() {
                Some(other) if remembered.is_some_and(|later| later.get() > copied) => {
                    _ = witnesses.insert(other)
                }
                Some(other) => is_noticed &= self.limit.is_removed(other),
                None => {}
            }
        }
        // A host that has not got its ID yet remembers nothing.
        let are_all_members = self.hosts.iter().all(|host| !host.is_in_use || host.directory.id().is_some());
        // A member that has missed the removal still counts the vote of the copy.
        let has_no_vote = self.limit.is_removed(id) && (is_noticed || !self.is_contact_of_a_member(node));
        let is_harmless = !was_alone && (is_noticed && are_all_members || has_no_vote);
        if !(is_harmless || self.exceed_limit(node)) || !self.try_lose(node) {
            return;
        }
        let host = self.host(node);
        let Some((directory, copy)) = host.backup.take() else { return };
        (host.directory, *disk) = (Directory { witnesses: Some(witnesses), ..directory }, copy);
        host.unmounted = None;
        self.limit.has_unnoticed_copy |= !is_harmless;
        self.hit(if is_harmless { Path::OldCopy } else { Path::UnnoticedCopy });
    }

    fn is_contact_of_a_member(&self, node: NodeId) -> bool {
        let address = &self.hosts[node_index(node)].config.node.address;
        let mut identities =
            self.hosts.iter().filter_map(|host| Some(&host.directory.record.as_ref()?.identity));
        identities.any(|identity| !self.limit.is_removed(identity.id) && identity.contacts.contains(address))
    }

    /// Returns true if the directory of a host may be lost, and notes that it is.
    pub(super) fn try_lose(&mut self, node: NodeId) -> bool {
        if self.is_fixed && !self.have_all_met {
            return false;
        }
        let is_kept = self.limit.is_exceeded && self.keeper == Some(node);
        !is_kept && self.host(node).claimed_id().is_none_or(|id| self.limit.try_lose(id))
            || self.exceed_limit(node)
    }

    /// Returns true if this run may go beyond the limit. One of the first hosts keeps its data even then.
    fn exceed_limit(&mut self, node: NodeId) -> bool {
        let is_possible = |keeper| {
            let directory = &self.hosts[node_index(keeper)].directory;
            keeper != node && directory.has_data && !directory.is_foreign
        };
        let exceeds = self.cluster.is_some() && self.keeper.is_some_and(is_possible);
        self.limit.is_exceeded |= exceeds;
        exceeds
    }
}
