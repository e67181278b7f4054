//! The steps of the actions that all services share.

use super::{Action, Deployed, Settings, Standing};
use quorate_sim::nodes::{Harness, HostCopy, SECOND};
use quorate_sim::{BrokenInvariant, Check, ensure, excused};
use std::cell::RefMut;
use std::rc::Rc;

/// A smaller cluster cannot do without the data of a member.
const MIN_MEMBERS_FOR_LOSS: usize = 3;
const POLL_MICROS: u64 = SECOND / 20;

/// The operator of any [`Deployed`] service. Each error is a violation.
pub trait Runbook: Deployed {
    /// Takes actions until the faults end, and then gives the cluster at least its first size again.
    async fn run_operator(self: Rc<Self>) -> Check {
        let deployment = self.deployment();
        for action in &deployment.actions {
            self.paths.borrow_mut().add(action.name(), 0);
        }
        self.await_ready(&self.members()).await?;

        while !self.is_liveness_phase() {
            let possible = Vec::from_iter(deployment.actions.iter().filter(|action| self.can_take(**action)));
            if possible.is_empty() {
                self.tasks.sleep(SECOND).await;
                continue;
            }

            let action = *self.choose(&possible);
            self.note_step(None, &format!("the operator begins {}", action.name()));
            self.take(action).await.map_err(|BrokenInvariant { invariant, detail }| {
                BrokenInvariant::new(invariant, format!("in {}: {detail}", action.name()))
            })?;
            self.paths.borrow_mut().add(action.name(), 1);
            self.linger(2).await;
        }

        while self.members().len() < deployment.founders {
            self.take(Action::Add).await?;
        }
        deployment.is_done.set(true);
        Ok(())
    }

    /// Waits for the end of the last action and its effects. Call it when the faults have ended.
    async fn await_operator(self: &Rc<Self>) -> Check {
        // A disk may have failed in the last job of the faults.
        self.tasks.sleep(SECOND).await;
        for at in self.all().filter(|at| self.host(*at).process.has_failed) {
            self.stop(at);
            self.start(at)?;
        }

        // Bounded, because each wait of the operator is.
        while !self.deployment().is_done.get() {
            self.tasks.sleep(POLL_MICROS).await;
        }
        self.settle().await
    }

    /// Returns true if the deployment has the hosts that an action needs.
    fn can_take(&self, action: Action) -> bool {
        use Action::*;
        let members = self.members().len();
        let has = |standing| !self.deployment().hosts(standing).is_empty();
        match action {
            Add | Replace => has(Standing::Spare),
            Grow => has(Standing::Spare) && !has(Standing::Leaving),
            Remove | Drain | RemoveAndShutDown => members > Self::MIN_MEMBERS,
            ReplaceDisk | ReplaceDisksInTurn | WrongPath | StartWithoutVolumes => {
                members >= MIN_MEMBERS_FOR_LOSS
            }
            Upgrade => !self.deployment().is_upgraded.get(),
            RestartInTurn | BackUp | Restore | Recover | Panic | ChangeList | ChangeType | ChangeApply
            | RestoreOnEachNode | OldHostsReturn | ReuseAddress => true,
        }
    }

    /// Takes an action that needs only the calls of [`Deployed`].
    async fn take_common(self: &Rc<Self>, action: Action) -> Check {
        use Action::*;
        let members = self.shuffled(self.members());
        let spares = self.shuffled(self.deployment().hosts(Standing::Spare));
        match action {
            Add => self.add(&spares[..1], &members).await,
            Grow => self.add(&spares, &[&members[..], &spares].concat()).await,
            Remove | RemoveAndShutDown => {
                for &at in self.some_of(&members[Self::MIN_MEMBERS..]) {
                    let asked = self.begin_removal(at).await?;
                    if action == Remove {
                        self.await_removal(asked, at).await?;
                    }
                    self.switch_off(at).await?;
                }
                Ok(())
            }
            Replace => self.replace(members[0], spares[0]).await,
            Drain => self.begin_removal(members[0]).await.map(drop),
            ReplaceDisk => {
                self.start_empty(members[0])?;
                self.settle().await
            }
            ReplaceDisksInTurn => {
                for at in members {
                    self.start_empty(at)?;
                    self.await_ready(&[at]).await?;
                }
                Ok(())
            }
            RestartInTurn => self.roll_out(&members, |settings| settings.list.clone_from(&members)).await,
            Upgrade => self.upgrade(&members).await,
            ChangeList => self.change_list(&members).await,
            WrongPath => self.start_with_wrong_path(&members[..1]).await,
            StartWithoutVolumes => self.start_with_wrong_path(&members).await,
            BackUp | Restore | Recover | Panic | ChangeType | ChangeApply | RestoreOnEachNode
            | OldHostsReturn | ReuseAddress => {
                unreachable!("only a world that takes {action:?} draws it")
            }
        }
    }

    /// Starts spare hosts with a list. A former member may still have its data.
    async fn add(self: &Rc<Self>, hosts: &[usize], list: &[usize]) -> Check {
        let asked = self.any_member();
        for &at in hosts {
            self.on_data_change(at);
            if self.below(2) == 0 {
                self.wipe(at);
            }

            self.settings(at).standing = Standing::Member;
            self.settings(at).list = list.to_vec();
            self.settings(at).has_next_release = self.deployment().is_upgraded.get();
            self.start(at)?;
        }

        let lists_all = |node: &Self::Node| hosts.iter().all(|at| Self::lists(node, *at));
        self.retry("a new node joins", async || self.node(asked).filter(lists_all)).await?;
        self.await_ready(hosts).await
    }

    /// Adds the host `new`, and then removes `old`.
    async fn replace(self: &Rc<Self>, old: usize, new: usize) -> Check {
        let members = self.members();
        if members.len() >= MIN_MEMBERS_FOR_LOSS && self.below(2) == 0 {
            self.switch_off(old).await?;
        }
        if members.len() > 1 {
            self.mark_leaving(old);
            self.settings(new).replaces = Some(old);
        }
        self.add(&[new], &members).await?;
        self.settings(new).replaces = None;

        let asked = self.begin_removal(old).await?;
        self.await_removal(asked, old).await?;
        self.switch_off(old).await
    }

    /// Records that the node of a host may now stop as removed.
    fn mark_leaving(&self, at: usize) {
        self.host(at).was_removed = true;
        if self.is_enabled(at) {
            self.settings(at).standing = Standing::Leaving;
        }
    }

    /// Returns true if the removal of a host explains why its node does not run.
    fn excuses_removed(&self, at: usize) -> bool {
        excused(self.settings(at).standing == Standing::Leaving, "removal: the node does not start again")
    }

    /// Returns the host that has accepted the removal.
    async fn begin_removal(&self, at: usize) -> Result<usize, BrokenInvariant> {
        self.note_step(Some(at), "is to be removed");
        self.mark_leaving(at);

        // An earlier attempt may have succeeded without an answer.
        self.retry("a removal is accepted", async || {
            let asked = self.any_member();
            (self.remove(asked, at).await || self.has_forgotten(asked, at).await).then_some(asked)
        })
        .await
    }

    /// Waits until the status no longer shows a member, as is needed after a drain.
    async fn await_removal(&self, asked: usize, at: usize) -> Check {
        self.retry("a removed node leaves", async || self.has_forgotten(asked, at).await.then_some(())).await
    }

    /// Returns true if `asked` shows no member at a host. Until it is ready, it may show no members at all.
    async fn has_forgotten(&self, asked: usize, at: usize) -> bool {
        let Some(node) = self.node(asked) else { return false };
        Self::is_ready(&node).await && !Self::lists(&node, at)
    }

    /// Makes a host a spare one. It keeps its data.
    async fn switch_off(&self, at: usize) -> Check {
        self.note_step(Some(at), "is switched off");
        self.settings(at).standing = Standing::Spare;
        self.end_process(at).await
    }

    /// Shuts a node down, or kills it.
    async fn end_process(&self, at: usize) -> Check {
        if self.below(3) > 0 {
            self.shut_down(at).await?;
        }
        self.stop(at);
        Ok(())
    }

    /// Restarts hosts with changed settings, each as soon as the previous one is ready.
    async fn roll_out(self: &Rc<Self>, hosts: &[usize], change: impl Fn(&mut Settings)) -> Check {
        for &at in hosts {
            self.end_process(at).await?;
            change(&mut self.settings(at));
            self.start(at)?;
            self.await_ready(&[at]).await?;
        }
        Ok(())
    }

    /// Restarts some members with a list of any hosts.
    async fn change_list(self: &Rc<Self>, members: &[usize]) -> Check {
        let list = self.some_of(&self.shuffled(self.all().collect())).to_vec();
        let [only] = *members else {
            return self.roll_out(self.some_of(members), |settings| settings.list.clone_from(&list)).await;
        };

        // A node that has always run alone waits for a majority of its new list, and the other hosts are off.
        // It serves again once the operator has taken the list back.
        self.end_process(only).await?;
        self.settings(only).list = list;
        self.start(only)?;
        self.linger(2).await;
        self.roll_out(members, |settings| settings.list = vec![only]).await
    }

    /// One upgrade in three is taken back.
    async fn upgrade(self: &Rc<Self>, members: &[usize]) -> Check {
        let goes_back = self.below(3) == 0;
        let hosts = if goes_back { self.some_of(members) } else { members };
        self.roll_out(hosts, |settings| settings.has_next_release = true).await?;
        if goes_back {
            return self.roll_out(hosts, |settings| settings.has_next_release = false).await;
        }

        self.deployment().is_upgraded.set(true);
        self.retry("an upgrade ends", async || self.finish_upgrade(self.any_member()).await.then_some(()))
            .await
    }

    /// Restarts a host with an empty directory, and with the present members as its list.
    fn start_empty(self: &Rc<Self>, at: usize) -> Check {
        self.note_step(Some(at), "gets an empty directory");
        self.on_data_change(at);
        self.wipe(at);

        let members = self.members();
        self.settings(at).list = members;
        self.start(at)
    }

    /// The operator notices the mistake after a while, and corrects the path.
    async fn start_with_wrong_path(self: &Rc<Self>, hosts: &[usize]) -> Check {
        let volumes = self.unmount(hosts);
        for &at in hosts {
            self.start_empty(at)?;
            // The cluster may replace the member that the volume has.
            self.host(at).was_removed = true;
        }

        self.linger(8).await;
        self.mount(volumes)?;
        self.settle().await
    }

    /// Stops hosts, and returns their data.
    fn unmount(&self, hosts: &[usize]) -> Vec<(usize, HostCopy)> {
        for &at in hosts {
            self.stop(at);
        }
        hosts.iter().map(|&at| (at, self.copy_host(at))).collect()
    }

    /// Restarts hosts with these data.
    fn mount(self: &Rc<Self>, volumes: Vec<(usize, HostCopy)>) -> Check {
        for (at, volume) in volumes {
            self.note_step(Some(at), "gets an earlier directory back");
            self.on_data_change(at);
            self.put_back(at, volume);
            self.start(at)?;
        }
        Ok(())
    }

    /// Waits until each of these hosts has been ready.
    async fn await_ready(&self, hosts: &[usize]) -> Check {
        for &at in hosts {
            self.retry("a node becomes ready", async || Self::is_ready(&self.node(at)?).await.then_some(()))
                .await?;
        }
        Ok(())
    }

    /// Waits until all members are ready, and no status shows a change.
    async fn settle(&self) -> Check {
        self.await_ready(&self.members()).await?;
        let waited = self.retry("changes end", async || self.check_settled().ok()).await;
        waited.or_else(|_| self.check_settled())?;

        for at in self.members() {
            self.host(at).was_removed = false;
        }
        Ok(())
    }

    /// Repeats a call until it has a result. Among the faults, some attempts are abandoned early.
    async fn retry<T>(
        &self,
        invariant: &'static str,
        call: impl AsyncFn() -> Option<T>,
    ) -> Result<T, BrokenInvariant> {
        let deadline = self.now().max(self.faults_end_at) + Self::LIVENESS_MICROS;
        loop {
            let timeout = if self.happens(200_000) { 1 + self.below(POLL_MICROS) } else { 10 * SECOND };
            if let Some(result) = self.tasks.within(timeout, call()).await.flatten() {
                return Ok(result);
            }

            ensure(self.now() < deadline, invariant, || self.describe_all())?;
            self.tasks.sleep(POLL_MICROS).await;
        }
    }

    /// The settings and the statuses of all hosts.
    fn describe_all(&self) -> String {
        let status = |at| self.node(at).map_or("down".into(), |node| Self::describe(&node));
        self.all().map(|at| format!("\nn{} with {:?}:\n{}", at + 1, self.settings(at), status(at))).collect()
    }

    /// Waits for up to some seconds, and often for much less.
    async fn linger(&self, seconds: u64) {
        self.tasks.sleep(1 + self.below(seconds * SECOND / self.choose(&[1, 1, 10]))).await;
    }

    /// Returns true if a host starts with the setting `rejoin`, which a removed node asks for.
    fn rejoins(&self, at: usize) -> bool {
        self.host(at).was_removed && self.settings(at).standing == Standing::Member
    }

    /// Borrows the settings of a host.
    fn settings(&self, at: usize) -> RefMut<'_, Settings> {
        self.deployment().settings(at)
    }

    /// The hosts that belong to the cluster, or join it.
    fn members(&self) -> Vec<usize> {
        self.deployment().hosts(Standing::Member)
    }

    /// A random member.
    fn any_member(&self) -> usize {
        self.choose(&self.members())
    }

    /// The same hosts in a random order.
    fn shuffled(&self, mut hosts: Vec<usize>) -> Vec<usize> {
        hosts.sort_by_cached_key(|_| self.below(256));
        hosts
    }

    /// A random prefix with at least one host.
    fn some_of<'h>(&self, hosts: &'h [usize]) -> &'h [usize] {
        &hosts[..=self.below(hosts.len() as u64) as usize]
    }
}

impl<P: Deployed> Runbook for P {}
