//! Checks what a node reports of itself, and acts on it as its driver would.

use super::host::{Heard, Host, RESTART_STEPS};
use super::operator::LATEST_VERSION;
use super::past::OTHER_CLUSTER;
use super::path::Path;
use super::workload::{Context, Site};
use quorate::NodeId;
use quorate::cluster::{
    DiskState, Identity, IdentityFile, Incarnation, Loss, Problem, Rejection, Removal, Role, Status, Stop,
};
use quorate_sim::{At, Check, Disk, ensure, node_index};
use std::time::Duration;

impl Site {
    pub(super) fn on_status(&mut self, at: At, status: &Status) -> Check {
        if let Some((cluster, _)) = status.member.filter(|_| !status.awaits_list) {
            self.on_established(at, cluster)?;
        }
        if self.is_rival(at.node) {
            return Ok(());
        }

        let Host { process, directory, .. } = &mut self.hosts[node_index(at.node)];
        process.awaits_list = status.awaits_list;
        for node in &status.nodes {
            match (process.hears.get_mut(&node.row.id), node.is_live) {
                (Some(Heard { until: None, .. }), true) | (None, false) => {}
                (Some(Heard { until, .. }), false) => _ = until.get_or_insert(at.now),
                (_, true) => _ = process.hears.insert(node.row.id, Heard { since: at.now, until: None }),
            }
        }
        let lineage = directory.record.as_ref().map(|record| &record.lineage);
        let admitted = std::mem::replace(&mut process.admitted, status.admitted.clone());
        let new = status.admitted.iter().filter(|id| !admitted.contains(id));
        for (id, recorded) in
            new.map(|id| (*id, lineage.and_then(|it| it.remembered(*id)))).collect::<Vec<_>>()
        {
            self.check_recorded(at, id, recorded)?;
        }
        if status.member.map(|(cluster, _)| cluster) != self.cluster && self.cluster.is_some() {
            return Ok(());
        }
        self.on_level(at, status)?;
        if status.version > self.version {
            self.version = status.version;
            let old = self.member_without_latest_release(status).filter(|_| status.version == LATEST_VERSION);
            self.ensure_within_limit(
                old.is_none(),
                "the version rises only if all members can run it",
                || format!("{old:?}"),
            )?;
        }
        let own = status.nodes.iter().find(|node| status.member.is_some_and(|(_, id)| id == node.row.id));
        let differs = status.problems.iter().any(Problem::distrusts_state);
        ensure(!differs || own.is_none_or(|own| !own.can_serve), "a node that differs cannot serve", || {
            format!("host {} has {:?}", at.node, status.problems)
        })?;
        self.limit.on_status(status, &self.roster.members.1);
        if status.disk == DiskState::Full {
            self.hit(Path::DiskFull);
        }
        if status.nodes.iter().any(|node| node.row.removal == Some(Removal::Silent)) {
            self.hit(Path::SpareUsed);
        }
        self.check_table(status)
    }

    /// A host that has never run the latest release, although a status lists it as a member.
    pub(super) fn member_without_latest_release(&self, status: &Status) -> Option<&Host> {
        let is_member = |id| status.nodes.iter().any(|it| it.row.id == id && it.row.removal.is_none());
        self.hosts.iter().find(|host| {
            !host.has_run_latest
                && host.directory.cluster() == status.member.map(|(cluster, _)| cluster)
                && host.directory.id().is_some_and(is_member)
        })
    }

    /// Checks that a node has durably recorded the incarnation of a peer that it begins to admit.
    pub(super) fn check_recorded(&self, at: At, id: NodeId, recorded: Option<Incarnation>) -> Check {
        let peer = self.host_of(id).filter(|peer| {
            // Otherwise the status may be about its previous incarnation.
            let [peer, own] = [*peer, at.node].map(|node| &self.hosts[node_index(node)].process);
            peer.is_incarnation_durable && peer.started_at < own.started_at
        });
        let record = peer.and_then(|peer| self.hosts[node_index(peer)].directory.record.as_ref());
        // The originals refuse a node that was removed, and their duplicates may not know of that.
        let is_removed = self.hosts[node_index(at.node)]
            .directory
            .id()
            .is_some_and(|id| self.roster.removed.contains_key(&id));
        let is_recorded =
            is_removed || record.is_none_or(|record| Some(record.lineage.incarnation()) == recorded);
        self.ensure_unambiguous(
            recorded.is_some() && is_recorded,
            "a peer is admitted only after it is recorded",
            || format!("host {} admits {id}, and has stored {recorded:?}", at.node),
        )
    }

    /// Acts like a driver, and checks that the node has a reason to stop.
    pub(super) fn on_stopped(&mut self, at: At, stop: Stop, context: &mut Context) -> Check {
        context.restart(at.node, Duration::from_millis(1));
        let host = &mut self.hosts[node_index(at.node)];
        if host.own_config.is_some() {
            // A visitor that would get an ID is switched off.
            host.is_lost = true;
            return Ok(());
        }
        host.directory.is_given_up |= matches!(stop, Stop::Lost(_));
        let (has_reason, path) = match &stop {
            Stop::Restart(file) => return self.on_restart(at, file.clone(), context),
            Stop::Lost(Loss::Outdated { .. }) => (host.directory.witnesses.is_some(), Some(Path::Outdated)),
            Stop::Lost(Loss::Empty | Loss::Damaged) => (false, None),
            Stop::Rejected(rejection) => {
                host.rejection = Some(rejection.clone());
                match rejection {
                    Rejection::TooOld(version) => {
                        (self.version >= *version || host.has_run_latest, Some(Path::TooOld))
                    }
                    Rejection::Undecodable(_) => {
                        (self.rolls_library && self.hosts.iter().any(|host| host.has_run_latest), None)
                    }
                    Rejection::Removed => {
                        let is_removed =
                            host.directory.id().is_some_and(|id| self.roster.removed.contains_key(&id));
                        (host.is_dismissed || host.has_moved, is_removed.then_some(Path::Removed))
                    }
                    // An empty host at a new address joins as a further member, until the operator tidies up.
                    Rejection::TooManyMembers(_) => (self.hosts.iter().any(|host| host.has_moved), None),
                    Rejection::Alone => {
                        let mut contacts = host.directory.identity().into_iter().flat_map(|it| &it.contacts);
                        (contacts.all(|address| *address == host.config.node.address), None)
                    }
                    _ => (false, None),
                }
            }
        };
        path.into_iter().for_each(|path| self.hit(path));
        if self.is_fixed {
            self.host(at.node).is_lost = true;
            self.hit(Path::FixedLost);
        }
        self.ensure_within_limit(has_reason, "a node stops only with a reason", || {
            format!("host {}: {stop:?}", at.node)
        })
    }

    /// Checks that a node may give up its directory, and get this file.
    pub(super) fn on_restart(&mut self, at: At, file: IdentityFile, context: &mut Context) -> Check {
        let is_copy = |host: &Host| host.own_config.is_some() && host.directory.cluster() == self.cluster;
        if self.hosts[node_index(at.node)].directory.is_foreign && self.hosts.iter().any(is_copy) {
            // Its ID may be from the other copies.
            self.dismiss_visitors(context);
            return Ok(());
        }
        if matches!(&file, IdentityFile::Member(identity) if identity.cluster == OTHER_CLUSTER) {
            let has_reason = self.lists_other_cluster(at.node);
            self.dismiss_visitors(context);
            return ensure(has_reason, "a node joins only a cluster that it lists", || {
                format!("host {} gets {file:?}", at.node)
            });
        }
        let host = &mut self.hosts[node_index(at.node)];
        host.new_file = Some(file.clone());
        let (directory, rejoins) = (&host.directory, host.config.rejoins && !host.process.has_had_leader);
        let old = directory.id().filter(|_| directory.is_intact() && directory.cluster() == self.cluster);
        let removal = old.and_then(|id| self.roster.removed.get(&id));
        let is_removed = removal.is_some();
        let was_silent = removal == Some(&Removal::Silent) && !host.has_had_mishap && !host.has_moved;
        let is_dismissed = removal == Some(&Removal::Requested) && !host.has_had_mishap && !host.has_moved;
        self.ensure_unambiguous(old.is_none() || is_removed, "a healthy member keeps its data", || {
            format!("host {} gives up {old:?} for {file:?}", at.node)
        })?;
        self.ensure_within_limit(!is_dismissed || rejoins, "a removed node stays out", || {
            format!("host {} returns with {file:?}", at.node)
        })?;
        let has_data = self.host(at.node).directory.id().is_some();
        self.host(at.node).has_had_mishap |= has_data;
        if let Some(id) = old.filter(|_| !is_removed) {
            self.limit.lose(id);
        }
        match &file {
            IdentityFile::Member(identity) => {
                let role = self.roster.first_roles.get(&identity.id).filter(|_| was_silent);
                self.ensure_within_limit(
                    role.is_none_or(|role| *role == Role::Spare),
                    "a replaced voter returns as a spare",
                    || format!("host {} returns as {role:?}", at.node),
                )?;
                is_dismissed.then(|| self.hit(Path::Rejoined));
                self.on_id_given(at, identity, context)
            }
            IdentityFile::Empty => {
                self.hit(Path::Yielded);
                Ok(())
            }
        }
    }

    fn on_id_given(&mut self, at: At, identity: &Identity, context: &mut Context) -> Check {
        // A new node cannot tell a copy from an original that it has never met.
        self.dismiss_visitors(context);
        self.hit(Path::Joined);
        self.critical_node = Some(at.node);

        let is_new = self.given_ids.insert((identity.cluster, identity.id));
        self.ensure_within_limit(is_new, "no ID is given to two directories", || {
            format!("host {} gets {} again", at.node, identity.id)
        })
    }

    /// Stores the file of a `Stop::Restart` as a driver does, which may crash between two steps.
    pub(super) fn store_identity(&mut self, node: NodeId, file: IdentityFile, disk: &mut Disk) {
        let may_crash = self.healed_at.is_none() && !self.acts.is_empty() && self.keeper != Some(node);
        let crashes = may_crash && self.rng.below(6) == 0;
        let steps = if crashes { self.rng.below(RESTART_STEPS) } else { RESTART_STEPS };
        if !crashes && let IdentityFile::Member(new) = &file {
            self.limit.on_found(new.id, false);
        }
        if crashes {
            self.hit(Path::RestartInterrupted);
        }
        self.host(node).directory.replace(disk, file, steps);
    }
}
