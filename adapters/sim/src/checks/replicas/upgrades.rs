//! Hosts that change their release.

use super::{Cluster, Path, SECOND};
use crate::checks::application::{Checkable, version_of};
use crate::nodes::{Delay, Program};
use crate::{Check, ensure, excused};
use futures_util::future::try_join;
use quorate::CommandIndex;
use quorate::cluster::Level;
use std::rc::Rc;

impl<S: Checkable> Cluster<S> {
    /// Restarts nodes with later and earlier releases while there are faults, and tries to finish the
    /// upgrades.
    pub(super) async fn change_releases(self: Rc<Self>) -> Check {
        while !self.is_liveness_phase() && self.settings.first_version < S::VERSION {
            self.tasks.sleep(self.below(SECOND)).await;
            let at = self.any_host();
            let (Some(node), release) = (self.node(at), self.host(at).process.release) else { continue };
            match self.below(6) {
                _ if self.is_liveness_phase() => {}
                0 if release > self.settings.first_version => {
                    self.reach(Path::WentBack);
                    self.restart_with(at, release - 1);
                }
                1 => {
                    self.allow_release(release);
                    let before = self.active_version();
                    if node.finish_upgrade().await.is_ok() {
                        (before < release).then(|| self.reach(Path::Upgraded));
                        self.on_finished(release)?;
                        // The next leader may not have heard of the upgrade.
                        if let Some(leader) =
                            self.leader().filter(|_| before < release && !self.is_liveness_phase())
                        {
                            self.crash(leader, false, None);
                        }
                    }
                }
                _ if release < S::VERSION => self.restart_with(at, release + 1 + self.below(2) as u8),
                _ => {}
            }
        }
        Ok(())
    }

    /// The version of the last entry that any node has applied.
    pub(super) fn active_version(&self) -> u8 {
        let history = self.history.borrow();
        history.version_at(history.last())
    }

    /// Only the last release of the application has the latest level of the library.
    pub(super) const fn level_of(&self, release: u8) -> Level {
        if release < S::VERSION { Level::FIRST } else { Level::LATEST }
    }

    fn allow_release(&self, release: u8) {
        self.allow_version(release);
        self.allow_level_of(release);
    }

    fn allow_level_of(&self, release: u8) {
        self.history.borrow_mut().allows_latest_level |= self.level_of(release) == Level::LATEST;
    }

    fn allow_version(&self, version: u8) {
        let allowed = &mut self.history.borrow_mut().allowed_version;
        *allowed = version.max(*allowed);
    }

    /// Returns true if the cluster may refuse the release of a host. That then gets a later one.
    pub(super) fn replace_old_release(&self, at: usize) -> bool {
        let (mut host, allowed) = (self.host(at), self.history.borrow().allowed_version);
        let lacks_level =
            self.history.borrow().allows_latest_level && self.level_of(host.process.release) < Level::LATEST;
        let is_old = host.process.release < allowed || lacks_level;
        if is_old {
            self.reach(Path::TooOld);
            host.release = host.release.max(host.process.release + 1);
        }
        excused(is_old, "downgrade: the cluster refuses the node")
    }

    pub(super) fn upgrade_all(&self) {
        let is_old = |at: &usize| {
            let host = self.host(*at);
            host.release.min(host.process.release) < S::VERSION
        };
        (0..self.hosts.len()).filter(is_old).for_each(|at| self.restart_with(at, S::VERSION));
    }

    /// An upgrade takes effect on an idle cluster.
    pub(super) async fn try_upgrade(&self) -> Check {
        let was_allowed = self.history.borrow().allowed_version == S::VERSION;
        self.allow_release(S::VERSION);
        if !was_allowed && self.hosts.len() >= 3 && self.below(2) == 0 {
            self.try_upgrade_without_member().await?;
        }
        if self.active_version() < S::VERSION && self.hosts.len() >= 3 && self.below(2) == 0 {
            return self.try_upgrade_with_distant_member().await;
        }
        self.finish_upgrade().await
    }

    async fn finish_upgrade(&self) -> Check {
        let finished = self.running(self.any_host())?.finish_upgrade().await;
        ensure(finished.is_ok(), "a healthy cluster finishes its upgrade", || format!("{finished:?}"))?;
        self.on_finished(S::VERSION)
    }

    /// A distant member learns late of the new version. It gets a command of that version before then.
    async fn try_upgrade_with_distant_member(&self) -> Check {
        let at = self.any_host();
        let latest = self.commands.iter().max_by_key(|command| version_of::<S>(command));
        let send_latest = async {
            // Bounded by the upgrade, whose failure ends this wait too.
            while self.active_version() < S::VERSION {
                self.tasks.sleep(SECOND / 200).await;
            }
            let command = self.numbered(latest.expect("there are commands").clone());
            self.command_on(at, &self.running(at)?, command).await.map(drop)
        };

        self.host(at).far = Delay { micros: SECOND / 25, until: u64::MAX };
        try_join(self.finish_upgrade(), send_latest).await?;
        self.host(at).far = Delay::default();
        self.heal().await
    }

    /// A member that has just stopped may be on its way back to an earlier release.
    async fn try_upgrade_without_member(&self) -> Check {
        let (at, back_at) = (self.any_host(), self.now() + 10 * SECOND);
        self.crash(at, false, Some(back_at));
        let finished = self.running((at + 1) % self.hosts.len())?.finish_upgrade().await;
        let is_early = finished.is_ok() && self.now() < back_at;
        ensure(!is_early, "an upgrade waits for each member", || format!("n{} is down", at + 1))?;
        self.tasks.sleep(back_at.saturating_sub(self.now())).await;
        self.heal().await
    }

    fn restart_with(&self, at: usize, release: u8) {
        self.host(at).release = release.min(S::VERSION);
        // A cluster bootstraps with the latest version that all its founders can run.
        if self.history.borrow().last() == CommandIndex::default() {
            let releases = (0..self.hosts.len()).map(|at| self.host(at).release);
            self.allow_version(releases.min().expect("there are hosts"));
            self.allow_level_of(release);
        }
        self.trace.borrow_mut().fault(Some(at), || format!("restart with release {release}"));
        self.crash(at, false, None);
    }

    /// Checks the version after a finished upgrade. Later commands show whether the level is active.
    fn on_finished(&self, release: u8) -> Check {
        if self.level_of(release) == Level::LATEST {
            let mut history = self.history.borrow_mut();
            let last_sent = history.sent_at.len() as u64;
            history.latest_level_after.get_or_insert(last_sent);
        }

        let active = self.active_version();
        ensure(active >= release, "a finished upgrade is active", || format!("{active}, not {release}"))
    }
}
