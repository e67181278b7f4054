//! Schedules that have lost data in other systems. Each begins with the three founders, which run all
//! shards.

use super::clients::Total;
use super::{Backup, FOUNDERS, HOSTS, World, address, host_of, succeeds};
use crate::operator::{Deployed, Runbook};
use futures_util::FutureExt;
use futures_util::future::try_join_all;
use quorate_node::replica::ErrorKind;
use quorate_node::shards::ShardsStatus;
use quorate_sim::nodes::{Delay, Disk, Harness, SECOND};
use quorate_sim::{BrokenInvariant, Check, ensure};
use std::rc::Rc;
use std::{fs, io};

impl World {
    pub(super) async fn run_scenario(self: &Rc<Self>) -> Check {
        match self.seed / 2 % 14 {
            0 => self.keeping_locks(self.grow_and_restart()).await,
            1 => self.lose_all_assignments().await,
            2 => self.replace_all_during_sleep().await,
            3 => self.bring_back_old_copy().await,
            4 => self.interrupt_deletion().await,
            5 => self.keeping_locks(self.fill_target()).await,
            6 => self.upgrade_and_back_up_during_move().await,
            7 => self.lose_majority_of_hosts().await,
            8 => self.lose_all_replicas_of_shard().await,
            9 => self.recover_beside_returning_majority().await,
            10 => self.restore_beside_old_minority().await,
            11 => self.recover_behind_partial_partition().await,
            12 => self.recover_from_lagging_replica().await,
            _ => self.with_idle_client(self.silence_restored_host()).await,
        }
    }

    /// Holds a lock of each shard during a scenario.
    async fn keeping_locks(&self, scenario: impl Future<Output = Check>) -> Check {
        let client = self.connect_client(HOSTS - 1).await?;
        let guards = try_join_all(client.shards().map(|shard| shard.lock("held"))).await;
        let guards = succeeds("a free lock is granted", guards)?;

        scenario.await?;

        for (number, shard) in client.shards().enumerate() {
            let own = shard.command_under(&guards[number], self.new_increment(number)).await;
            succeeds("a move ends no renewed lease", own)?;

            let foreign =
                shard.command_under(&guards[(number + 1) % self.count], self.new_increment(number)).await;
            let is_refused = foreign.is_err_and(|error| error.kind() == ErrorKind::LockLost);
            ensure(is_refused, "the guard of another shard is refused", String::new)?;
        }
        Ok(())
    }

    /// A client that has used all shards before a restore learns of it from one error.
    async fn with_idle_client(self: &Rc<Self>, restore: impl Future<Output = Check>) -> Check {
        let client = self.connect_client(HOSTS - 1).await?;
        succeeds("all shards answer", client.query_all(Total).await)?;

        restore.await?;
        self.settle().await?;
        self.tasks.sleep(10 * SECOND).await;

        // The caller leaves before the error arrives.
        drop(client.query_all(Total).now_or_never());
        self.tasks.sleep(SECOND).await;

        let error = client.query_all(Total).await.err();
        let is_reported = error.as_ref().is_some_and(|error| error.kind() == ErrorKind::Restored);
        ensure(is_reported, "a client learns of a restore", || format!("{error:?}"))?;
        succeeds("one error reports the restore of all shards", client.query_all(Total).await).map(drop)
    }

    async fn grow_and_restart(self: &Rc<Self>) -> Check {
        self.enable(3..5);
        self.settle().await?;
        let needed = (3..5).map(|at| self.shard_directories(at).len() as u64).sum();
        self.check_move_count(needed, "growth moves no replica twice")?;

        for at in 0..5 {
            self.shut_down(at).await?;
            self.stop(at);
            self.tasks.sleep(self.below(3 * SECOND)).await;
            self.start(at)?;
            self.settle().await?;
        }
        self.check_move_count(needed, "a rolling restart moves nothing")
    }

    /// The sleeping host wakes with an old assignment, and with replicas that were removed long ago.
    async fn replace_all_during_sleep(self: &Rc<Self>) -> Check {
        let sleeper = self.connect_client(0).await?;
        self.check_service(&sleeper, 0..self.count).await?;
        self.join(3..HOSTS).await?;

        let wakes_at = self.now() + 45 * SECOND;
        self.isolate(0, wakes_at);
        self.tasks.sleep(3 * SECOND).await;
        self.drain(FOUNDERS, 3).await?;
        self.tasks.sleep_until(wakes_at).await;
        self.check_service(&sleeper, 0..self.count).await?;
        self.settle().await?;

        // The first list of each shard is complete and empty again.
        self.join(FOUNDERS).await?;
        self.drain(3..HOSTS, 0).await
    }

    async fn bring_back_old_copy(self: &Rc<Self>) -> Check {
        let at = self.below(3) as usize;
        let copy = self.copy_host(at);
        self.stop(at);
        self.start(at)?;
        self.enable(3..5);
        self.settle().await?;

        self.on_data_change(at);
        self.put_back(at, copy);
        self.start(at)
    }

    /// A power cut leaves the renamed directory, or undoes the rename too.
    async fn interrupt_deletion(self: &Rc<Self>) -> Check {
        self.enable(3..4);
        let moving = self.until_move().await?.moves.remove(0);
        let at = host_of(&moving.from.expect("a source"));
        let directory = self.shard_directory(at, moving.shard);
        let read = |name| (name, fs::read(directory.join(name)).expect("the source has its files"));
        let files = ["volume", "application"].map(read);
        self.eventually(60, || ensure(!directory.exists(), "a former replica is deleted", String::new))
            .await?;

        self.crash(at, true, None);
        self.stop(at);
        let (remains, count) =
            if self.below(2) == 0 { (directory, 2) } else { (directory.with_extension("deleted"), 1) };
        fs::create_dir(&remains).expect("the directory can be written");
        for (name, content) in &files[..count] {
            fs::write(remains.join(name), content).expect("the directory can be written");
        }
        self.start(at)
    }

    async fn fill_target(self: &Rc<Self>) -> Check {
        self.enable(3..4);
        self.until_move().await?;
        let disk = self.host(3).disk.clone();
        disk.set_capacity(Some(disk.used_bytes() + (1 << 20)));
        // The copy does not end before the host has measured its disk.
        self.host(3).far = Delay { micros: 300_000, until: self.now() + 5 * SECOND };

        let is_reported = |status: &ShardsStatus| {
            status.moves.is_empty() && status.problems.iter().any(|problem| problem.contains("disk space"))
        };
        let before = self.until_status("a full target is reported", is_reported).await?;
        let refusal = self.running(1).drain([address(0)]).await;
        let is_refused = refusal.is_err_and(|error| error.to_string().contains("disk space"));
        ensure(is_refused, "a drain to a full disk is refused", || before.to_string())?;

        self.tasks.sleep(3 * SECOND).await;
        self.check_move_count(before.move_count, "no replica moves to a full disk")?;
        disk.set_capacity(None);
        self.settle().await
    }

    async fn upgrade_and_back_up_during_move(self: &Rc<Self>) -> Check {
        for at in self.all() {
            self.settings(at).has_next_release = true;
        }
        for at in FOUNDERS {
            self.stop(at);
            self.start(at)?;
        }
        self.settle().await?;
        self.join(3..4).await?;
        // The upgrade first waits for 3 s, and the move for 5 s.
        self.tasks.sleep(2 * SECOND + self.below(2 * SECOND)).await;

        let host = self.running(0);
        let (upgrade, backup) =
            futures_util::future::join(host.finish_upgrade(), self.back_up_during_move()).await;
        succeeds("an upgrade ends during a move", upgrade)?;
        backup?;

        self.settle().await?;
        let versions = || {
            let replicas =
                (0..4).flat_map(|at| (0..self.count).filter_map(move |shard| self.running(at).local(shard)));
            Vec::from_iter(replicas.map(|replica| replica.status().version))
        };
        self.eventually(2, || ensure(!versions().contains(&1), "all shards are upgraded", String::new)).await
    }

    async fn back_up_during_move(self: &Rc<Self>) -> Check {
        let status = self.until_move().await?;
        let mut backup = succeeds("a backup ends during a move", self.download_all(0, &status).await)?;
        let lacking = succeeds("a backup is intact", missing_shards(&backup))?;
        ensure(lacking.is_empty(), "a backup is complete", || format!("{lacking:?}"))?;

        let missing = self.below(self.count as u64) as usize;
        backup.parts.remove(1 + missing);
        let lacking = succeeds("a partial backup is intact", missing_shards(&backup))?;
        ensure(lacking == [missing], "a partial backup shows what it lacks", || format!("{lacking:?}"))
    }

    /// Only two hosts of shard 0 are left, and both restart.
    async fn lose_majority_of_hosts(self: &Rc<Self>) -> Check {
        self.enable(3..5);
        self.settle().await?;
        let survivors = Vec::from_iter(self.all().filter(|at| self.shard_directory(*at, 0).exists()).skip(1));
        for at in self.all() {
            self.stop(at);
        }
        for &at in &survivors {
            self.start(at)?;
        }

        self.check_service(&self.running(survivors[0]), [0]).await?;
        self.check_service(&*self.connect_client(0).await?, [0]).await?;

        let mut status = self.running(survivors[0]).status();
        status.shards.truncate(1);
        let backup =
            succeeds("a shard that serves is backed up", self.download_all(survivors[0], &status).await)?;
        let lacking = succeeds("a partial backup is intact", missing_shards(&backup))?;
        ensure(!lacking.contains(&0), "a backup keeps the shards that serve", || format!("{lacking:?}"))?;
        self.all().try_for_each(|at| self.start(at))
    }

    /// The directories of a shard are missing on all its hosts, and return later.
    async fn lose_all_replicas_of_shard(self: &Rc<Self>) -> Check {
        let aside = |at| self.host(at).directory.join("aside");
        for at in FOUNDERS {
            self.stop(at);
            self.forget_files(at);
            fs::rename(self.shard_directory(at, 0), aside(at)).expect("the directory can be written");
            self.start(at)?;
        }

        self.tasks.sleep(8 * SECOND).await;
        let has_id = |at| self.running(at).local(0).is_some_and(|replica| replica.status().id.is_some());
        ensure(!FOUNDERS.into_iter().any(has_id), "a shard is bootstrapped once", String::new)?;
        self.check_service(&self.running(0), [1]).await?;

        for at in FOUNDERS {
            self.stop(at);
            fs::remove_dir_all(self.shard_directory(at, 0)).expect("an empty replica has started");
            fs::rename(aside(at), self.shard_directory(at, 0)).expect("the directory can be written");
            self.start(at)?;
        }
        Ok(())
    }

    /// The same for the logs of the assignment. A second assignment would stop the hosts.
    async fn lose_all_assignments(self: &Rc<Self>) -> Check {
        let mut disks = Vec::new();
        for at in FOUNDERS {
            self.stop(at);
            disks.push(self.host(at).disk.clone());
            self.restart_with(at, Disk::default())?;
        }

        self.tasks.sleep(8 * SECOND).await;
        self.check_service(&self.running(0), 0..self.count).await?;
        FOUNDERS.zip(disks).try_for_each(|(at, disk)| self.restart_with(at, disk))
    }

    /// Starts hosts, and waits until they have registered.
    async fn join(self: &Rc<Self>, hosts: impl Iterator<Item = usize>) -> Check {
        self.enable(hosts);
        let count = self.members().len();
        self.until_status("hosts join", |status| status.hosts.len() == count).await.map(drop)
    }

    async fn drain(&self, hosts: impl Iterator<Item = usize> + Clone, asked: usize) -> Check {
        for at in hosts.clone() {
            self.mark_leaving(at);
        }
        succeeds("a drain is accepted", self.running(asked).drain(hosts.map(address)).await)
    }

    async fn until_move(&self) -> Result<ShardsStatus, BrokenInvariant> {
        self.until_status("a new host gets replicas", |status| !status.moves.is_empty()).await
    }

    async fn until_status(
        &self,
        invariant: &'static str,
        holds: impl Fn(&ShardsStatus) -> bool,
    ) -> Result<ShardsStatus, BrokenInvariant> {
        let shown = || self.current_status().map(|status| status.to_string()).unwrap_or_default();
        self.eventually(60, || ensure(self.current_status().as_ref().is_some_and(&holds), invariant, shown))
            .await?;
        Ok(self.current_status().expect("the check has passed"))
    }

    fn check_move_count(&self, expected: u64, invariant: &'static str) -> Check {
        let count = self.running(0).status().move_count;
        ensure(count == expected, invariant, || format!("{count} moves instead of {expected}"))
    }
}

fn missing_shards(backup: &Backup) -> io::Result<Vec<usize>> {
    let shards = backup.check()?;
    Ok((0..shards.len()).filter(|number| shards[*number].is_none()).collect())
}
