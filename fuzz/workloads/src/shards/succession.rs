//! The actions that replace shards, through the functions on which the command line is built.

use super::clients::Generation;
use super::{World, address, host_of, succeeds};
use crate::operator::{Deployed, Runbook, Standing};
use quorate::Index;
use quorate::replicated::WallClock;
use quorate_node::admin::{Answer, Request};
use quorate_node::backup::{BackupHeader, BlockReader};
use quorate_node::shards::ShardsStatus;
use quorate_node::shards::offline::{self, BackedUpShard, Loss, Recovery, Source};
use quorate_sim::nodes::{Disk, Harness, HostCopy, Program, SECOND};
use quorate_sim::{BrokenInvariant, Check, ensure};
use std::io::{self, Cursor};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;
use std::{fs, iter};

const APPLICATION: &str = "Shards: Counter";
const ASSIGNMENT: &str = "assignment";

#[derive(Clone, Default)]
pub(super) struct Backup {
    /// The blocks of the assignment, and then those of each shard.
    pub(super) parts: Vec<Vec<u8>>,
    /// The total that each shard had returned when the backup began.
    totals: Vec<usize>,
}

impl Backup {
    fn open(&self) -> io::Result<(BackupHeader, BlockReader<Cursor<Vec<u8>>>)> {
        let mut blocks = BlockReader::new(Cursor::new(self.parts.concat()));
        Ok((blocks.read_header()?, blocks))
    }

    pub(super) fn check(&self) -> io::Result<Vec<Option<BackedUpShard>>> {
        let (first, blocks) = self.open()?;
        offline::check_backup(&first, blocks)
    }
}

impl World {
    pub(super) async fn back_up(self: &Rc<Self>) -> Result<Backup, BrokenInvariant> {
        let attempt = async || {
            let at = self.any_member();
            let status = self.node(at)?.status();
            let backup = self.download_all(at, &status).await.ok()?;
            backup.check().ok()?.iter().all(Option::is_some).then_some(backup)
        };

        let backup = self.retry("a backup is written", attempt).await?;
        self.backup.replace(Some(backup.clone()));
        Ok(backup)
    }

    /// Copies the assignment from a host, and each shard from any of its voters.
    pub(super) async fn download_all(
        self: &Rc<Self>,
        at: usize,
        status: &ShardsStatus,
    ) -> io::Result<Backup> {
        let totals = Vec::from_iter((0..self.count).map(|shard| self.known_total(shard)));
        let replicas = status.shards.iter().filter_map(|shard| shard.replicas.values().next().cloned());

        let mut parts = Vec::new();
        for node in iter::once(address(at)).chain(replicas) {
            parts.push(self.download(at, &node).await?);
        }
        Ok(Backup { parts, totals })
    }

    /// The blocks of the backup of one node, each with its length.
    async fn download(self: &Rc<Self>, from: usize, node: &str) -> io::Result<Vec<u8>> {
        let mut operator = self.operator_at(from, node.parse().expect("an address")).await?;
        let mut answer = operator.call(&Request::Backup).await?;

        let mut blocks = Vec::new();
        while let Answer::Block(block) = answer {
            blocks.extend((block.len() as u32).to_le_bytes());
            blocks.extend(block);
            answer = operator.call(&Request::NextBlock).await?;
        }
        Ok(blocks)
    }

    async fn last_backup(self: &Rc<Self>) -> Result<Backup, BrokenInvariant> {
        let last = self.backup.borrow().clone();
        match last {
            Some(backup) => Ok(backup),
            None => self.back_up().await,
        }
    }

    /// Restores the last backup on these hosts, and starts the other members empty. If that makes several
    /// clusters, the operator notices after a while, and keeps the first. Returns the data of the old
    /// cluster.
    pub(super) async fn restore(
        self: &Rc<Self>,
        hosts: &[usize],
    ) -> Result<Vec<(usize, HostCopy)>, BrokenInvariant> {
        let backup = self.last_backup().await?;
        self.linger(3).await;

        for at in self.deployment.hosts(Standing::Leaving) {
            self.switch_off(at).await?;
        }
        self.wipe_spares();
        let members = self.members();
        let old = self.unmount(&members);
        self.restore_on(hosts, &members, &backup)?;

        if hosts.len() > 1 {
            self.linger(8).await;
        }
        for &at in &hosts[1..] {
            self.start_empty(at)?;
        }
        self.await_ready(&members).await?;
        Ok(old)
    }

    /// A former host joins a new assignment only without the old one, as its status says.
    fn wipe_spares(&self) {
        for at in self.deployment.hosts(Standing::Spare) {
            self.on_data_change(at);
            self.wipe(at);
        }
    }

    /// Starts a new cluster of `members`, and leaves the other hosts as they are.
    pub(super) fn restore_on(self: &Rc<Self>, hosts: &[usize], members: &[usize], backup: &Backup) -> Check {
        self.begin_generation(Generation::restored(&backup.totals));
        for of_shard in &self.members {
            of_shard.take();
        }
        for &at in members {
            self.on_data_change(at);
            self.wipe(at);
            self.host(at).was_removed = false;
            self.settings(at).list = members.to_vec();
        }

        for &at in hosts {
            let directory = self.host(at).directory.clone();
            let (first, blocks) = succeeds("a backup can be read", backup.open())?;
            let restored = offline::restore(
                Path::new("backup"),
                &first,
                blocks,
                &address(at),
                &directory,
                self.unix_time(),
            );
            succeeds("a backup is restored", restored)?;

            succeeds("a restored log is valid", self.import_log(at, &directory.join(ASSIGNMENT)))?;
            for shard in 0..self.count {
                succeeds(
                    "a restored log is valid",
                    self.import_guest_log(at, &self.shard_directory(at, shard)),
                )?;
            }
        }
        members.iter().try_for_each(|at| self.start(*at))
    }

    /// The restored host is cut off when the others have joined, and before they have any replica.
    pub(super) async fn silence_restored_host(self: &Rc<Self>) -> Check {
        let backup = self.back_up().await?;
        self.restore_on(&[0], &self.members(), &backup)?;
        let has_joined = |at| self.node(at).is_some_and(|host| host.status().hosts.len() == 3);
        self.eventually(30, || ensure(has_joined(1) && has_joined(2), "hosts join", String::new)).await?;

        self.tasks.sleep(2 * SECOND).await;
        self.isolate(0, self.now() + 8 * SECOND);
        let is_ready = self.tasks.within(8 * SECOND, self.running(1).ready()).await.is_some();
        ensure(!is_ready, "a host is not ready before a restored shard has spread", || self.describe_all())
    }

    /// After a restore, a minority of the hosts boots from its old disks.
    pub(super) async fn bring_back_old_hosts(self: &Rc<Self>) -> Check {
        let mut old = self.restore(&[self.any_member()]).await?;
        old.truncate((old.len() - 1) / 2);
        let hosts = Vec::from_iter(old.iter().map(|(at, _)| *at));
        self.linger(5).await;

        let new = self.unmount(&hosts);
        self.outdated.replace(hosts);
        self.mount(old)?;
        self.linger(8).await;

        self.outdated.take();
        self.mount(new)?;
        self.settle().await
    }

    /// Some hosts lose their disks at once, and the operator follows the steps that `recover` prints.
    pub(super) async fn recover(self: &Rc<Self>) -> Check {
        self.settle().await?;
        let backup = self.last_backup().await?;
        let members = self.shuffled(self.members());
        let (lost, survivors) = members.split_at(2 + self.below(members.len() as u64 - 2) as usize);

        let mut applied = Vec::new();
        for &at in survivors {
            applied.push((at, self.applied_totals(at).await?));
        }
        for &at in lost {
            self.on_data_change(at);
            self.wipe(at);
        }

        let losses = Vec::from_iter(lost.iter().map(|at| Loss::Host(address(*at))));
        let first = self.read_recovery(survivors[0], &losses, &backup)?;
        let replaces_assignment = first.replaces_assignment;
        if replaces_assignment {
            self.wipe_spares();
        }
        let applied_on =
            |host, shard: usize| applied.iter().find(|(at, _)| *at == host).map(|(_, totals)| totals[shard]);

        let mut totals = Vec::new();
        let mut elsewhere = Vec::new();
        for (shard, source) in first.sources.iter().enumerate() {
            totals.push(match source {
                Source::Majority | Source::Nothing => None,
                Source::Survivors { .. } => applied_on(survivors[0], shard),
                Source::Backup(_) => Some(backup.totals[shard]),
                Source::Elsewhere(host) => {
                    elsewhere.push((host_of(host), Loss::Shard(shard)));
                    applied_on(host_of(host), shard)
                }
            });
        }
        self.begin_generation(Generation::recovered(&totals));
        self.prepare_recovery(survivors[0], first, &backup)?;

        for &at in &survivors[1..] {
            let losses = Vec::from_iter(
                elsewhere.iter().filter(|(host, _)| *host == at).map(|(_, loss)| loss.clone()),
            );
            if !losses.is_empty() {
                self.prepare_recovery(at, self.read_recovery(at, &losses, &backup)?, &backup)?;
            }
            if replaces_assignment {
                self.remove_assignment(at);
            }
        }
        for &at in &members {
            self.settings(at).list.clone_from(&members);
            self.start(at)?;
        }
        self.await_ready(&members).await?;
        self.end_replay();
        Ok(())
    }

    /// The total that each replica of a host has applied, or zero for the other shards.
    async fn applied_totals(&self, at: usize) -> Result<Vec<usize>, BrokenInvariant> {
        let read = async || {
            let host = self.node(at)?;
            let mut totals = Vec::new();
            for shard in 0..self.count {
                let Some(replica) = host.local(shard) else {
                    totals.push(0);
                    continue;
                };
                totals.push(replica.read_stale(|counter| counter.total).await.ok()?);
            }
            Some(totals)
        };
        self.retry("a host shows its states", read).await
    }

    /// Stops a host, and reads its directory.
    pub(super) fn read_recovery(
        &self,
        at: usize,
        losses: &[Loss],
        backup: &Backup,
    ) -> Result<Recovery, BrokenInvariant> {
        let backed_up = succeeds("a backup can be read", backup.check())?;
        let directory = self.export_host(at, ASSIGNMENT);
        succeeds("a survivor can be read", Recovery::read(APPLICATION, &[directory], losses, &backed_up))
    }

    /// Gives a host the directories that a recovery prepares. Its other replicas keep their simulated disks.
    pub(super) fn prepare_recovery(&self, at: usize, recovery: Recovery, backup: &Backup) -> Check {
        let replaced = (0..self.count).filter(|shard| recovery.sources[*shard].is_replacement());
        let mut names = Vec::from_iter(replaced.map(|shard| format!("shard-{shard}")));
        if recovery.replaces_assignment {
            self.remove_assignment(at);
            names.push(ASSIGNMENT.into());
        }
        if names.is_empty() {
            return Ok(());
        }

        let directory = self.host(at).directory.clone();
        let new = directory.with_extension(format!("recovered-{}", self.now()));
        let (first, blocks) = succeeds("a backup can be read", backup.open())?;
        let prepared =
            recovery.prepare_with_backup(&new, &[], Path::new("backup"), &first, blocks, self.unix_time());
        succeeds("a recovery is prepared", prepared)?;

        self.on_data_change(at);
        for name in names {
            let target = directory.join(&name);
            // A shard from the backup may be new on this host.
            let _ = fs::remove_dir_all(&target);
            fs::rename(new.join(&name), &target).expect("the directory can be written");
            succeeds("a restored log is valid", self.import_guest_log(at, &target))?;
        }
        Ok(())
    }

    /// Stops a host, and moves the directory of its assignment away.
    pub(super) fn remove_assignment(&self, at: usize) {
        self.stop(at);
        let mut host = self.host(at);
        host.disk = Disk::default();
        fs::remove_dir_all(host.directory.join(ASSIGNMENT)).expect("the host has started before");
    }

    /// The hosts that counted as lost return, and serve, before the recovered one starts.
    pub(super) async fn recover_beside_returning_majority(self: &Rc<Self>) -> Check {
        let backup = self.back_up().await?;
        let members = self.shuffled(self.members());
        for &at in &members {
            self.stop(at);
        }

        self.begin_generation(Generation::recovered(&vec![None; self.count]));
        self.prepare_recovery(members[0], self.read_recovery(members[0], &[], &backup)?, &backup)?;
        members[1..].iter().try_for_each(|at| self.start(*at))?;
        self.await_ready(&members[1..]).await?;
        self.check_service(&self.running(members[1]), 0..self.count).await?;

        self.start(members[0])?;
        self.tasks.sleep(15 * SECOND).await;
        let status = self.running(members[0]).status().to_string();
        ensure(status.contains("only `assignment`"), "the status spares the shards", || status)?;

        self.remove_assignment(members[0]);
        self.start(members[0])?;
        self.settle().await?;
        self.end_replay();
        Ok(())
    }

    /// A host takes its shard for lost, because it hears all hosts but the other two of that shard.
    pub(super) async fn recover_behind_partial_partition(self: &Rc<Self>) -> Check {
        self.enable(3..5);
        self.settle().await?;
        let backup = self.back_up().await?;
        let hosts = Vec::from_iter(self.all().filter(|at| self.shard_directory(*at, 0).exists()));
        let (&proposer, majority) = hosts.split_first().expect("a shard has three hosts");

        self.begin_generation(Generation::recovered(&vec![None; self.count]));
        self.prepare_recovery(proposer, self.read_recovery(proposer, &[Loss::Shard(0)], &backup)?, &backup)?;

        // The assignment first elects a leader that the proposer reaches.
        let heals_at = self.now() + 25 * SECOND;
        self.cut(&|from, to| majority.contains(&from) != majority.contains(&to), self.now() + 6 * SECOND);
        for &at in majority {
            self.cut(&|from, to| [(at, proposer), (proposer, at)].contains(&(from, to)), heals_at);
        }
        let cluster = || self.running(majority[0]).status().shards[0].cluster;
        let old = cluster();
        self.start(proposer)?;
        self.tasks.sleep_until(heals_at).await;
        ensure(cluster() == old, "a shard that serves is not replaced", || self.describe_all())?;

        self.settle().await?;
        self.end_replay();
        Ok(())
    }

    /// The operator first recovers a shard from the wrong one of its two survivors.
    pub(super) async fn recover_from_lagging_replica(self: &Rc<Self>) -> Check {
        let [lagging, recent, emptied] = [0, 1, 2];
        let losses = [Loss::Shard(0)];
        let old_backup = self.back_up().await?;
        self.stop(lagging);
        self.tasks.sleep(4 * SECOND).await;
        self.check_service(&self.running(recent), [0]).await?;

        let backup = self.back_up().await?;
        let sources = self.read_recovery(lagging, &losses, &backup)?.sources;
        let takes_backup = matches!(sources[0], Source::Backup(_));
        ensure(takes_backup, "a later backup prevails over a replica", || format!("{sources:?}"))?;

        let mut totals = vec![None; self.count];
        totals[0] = Some(self.applied_totals(recent).await?[0]);
        self.restart_without_shard(emptied, 0)?;
        self.begin_generation(Generation::recovered(&totals));

        for at in [lagging, recent] {
            let recovery = self.read_recovery(at, &losses, &old_backup)?;
            self.tasks.sleep(if at == recent { 12 * SECOND } else { 0 }).await;
            self.prepare_recovery(at, recovery, &old_backup)?;
            self.start(at)?;

            self.tasks.sleep(15 * SECOND).await;
            let status = self.running(lagging).status().to_string();
            ensure(status.contains("more recent"), "a recovery waits for another replica", || status)?;
        }

        self.restart_without_shard(lagging, 0)?;
        self.settle().await?;
        self.end_replay();
        Ok(())
    }

    fn restart_without_shard(self: &Rc<Self>, at: usize, shard: usize) -> Check {
        self.stop(at);
        self.on_data_change(at);
        fs::remove_dir_all(self.shard_directory(at, shard)).expect("the host has a replica");
        self.start(at)
    }

    /// Two of five hosts keep running through a restore, and are the majority of an old shard.
    pub(super) async fn restore_beside_old_minority(self: &Rc<Self>) -> Check {
        self.enable(3..5);
        self.settle().await?;
        let backup = self.back_up().await?;

        let old = &Vec::from_iter(self.all().filter(|at| self.shard_directory(*at, 0).exists()).take(2));
        let members = Vec::from_iter((0..5).filter(|at| !old.contains(at)));
        self.outdated.replace(old.to_vec());
        self.restore_on(&members[..1], &members, &backup)?;
        self.await_ready(&members).await?;

        let runs_replica = |at: &usize| (0..self.count).any(|shard| self.running(*at).local(shard).is_some());
        let have_stopped =
            || ensure(!old.iter().any(runs_replica), "a replaced host stops", || self.describe_all());
        self.eventually(15, have_stopped).await?;

        // The successor is out of reach after the restart.
        for &at in old {
            self.stop(at);
            self.isolate(at, self.now() + 6 * SECOND);
            self.start(at)?;
        }
        self.tasks.sleep(5 * SECOND).await;
        have_stopped()?;

        for &at in old {
            self.remove_assignment(at);
            self.settings(at).list.clone_from(&members);
        }
        self.outdated.take();
        old.iter().try_for_each(|at| self.start(*at))
    }

    fn begin_generation(&self, generation: Generation) {
        let clock = WallClock { now: self.unix_time(), written_at: Duration::ZERO };
        let first_index = clock.index_after(Index::new(0)).expect("the clock is set");
        self.add_generation(first_index.get(), generation);
    }

    fn unix_time(&self) -> Duration {
        Self::wall_time(0, self.now()).as_unix()
    }
}
