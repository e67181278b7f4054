//! The actions that replace a cluster, and the record of what its successor may give up.

use super::operations::{fails, succeeds};
use super::{Command, Succession};
use crate::operator::Runbook;
use futures_util::future::join3;
use quorate::replicated::WallClock;
use quorate::{CommandIndex, Index};
use quorate_node::admin::{Answer, Request};
use quorate_node::backup::{NewBackup, Selection};
use quorate_node::replica::{CommandRef, offline};
use quorate_sim::nodes::{Harness, HostCopy, Origin, Program, SECOND};
use quorate_sim::{BrokenInvariant, Check, ensure, excused};
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

/// One cluster in the line of successors.
#[derive(Default)]
pub(super) struct Generation {
    pub(super) began_at: u64,
    /// Its indexes and tokens exceed this one, which follows from the time of day.
    first_index: u64,
    /// The longest state that it has shown. At first, the commands that it has to inherit.
    known: Vec<u32>,
    /// The commands that were sent between its backup and its start.
    given_up: Range<u32>,
    /// If all its nodes were started again after it had been replaced, the time at which they stop.
    pub(super) returned_until: Option<u64>,
}

#[derive(Clone)]
pub(super) struct Backup {
    file: PathBuf,
    /// The state that was known when the backup began.
    known: Vec<u32>,
    /// The first command that was sent after its end.
    next_number: u32,
}

type Volumes = Vec<(usize, HostCopy)>;

impl Generation {
    /// Checks the state in a reply. It ends with a new command, so it differs from any longer state that the
    /// cluster has lost.
    pub(super) fn on_state(&mut self, numbers: &[u32]) -> Check {
        let detail = || format!("{numbers:?} after {:?}", self.known);
        let agrees = numbers.starts_with(&self.known) || self.known.starts_with(numbers);
        ensure(agrees, "a cluster has one history", detail)?;
        ensure(BTreeSet::from_iter(numbers).len() == numbers.len(), "no command is applied twice", detail)?;
        let is_exact = !numbers.iter().any(|number| self.given_up.contains(number));
        ensure(is_exact, "a restore gives up the commands after its backup", detail)?;

        if numbers.len() > self.known.len() {
            self.known = numbers.to_vec();
        }
        Ok(())
    }
}

impl Succession {
    /// The generation that an index or a token belongs to.
    pub(super) fn generation_of(&self, index: u64) -> usize {
        self.generations.borrow().partition_point(|generation| generation.first_index <= index) - 1
    }

    fn known(&self) -> Vec<u32> {
        self.generations.borrow().last().expect("there is a first cluster").known.clone()
    }

    pub(super) async fn back_up(&self) -> Result<Backup, BrokenInvariant> {
        let attempt = async || {
            let at = self.any_member();
            let file = self.backup_file(at).with_extension(self.now().to_string());
            let known = self.known();
            match self.below(2) {
                0 => self.node(at)?.backup(&file, None).await.ok()?,
                _ => self.download_backup(at, &file).await.ok()?,
            };
            Some(Backup { file, known, next_number: self.clients.last_number.get() + 1 })
        };

        let backup = self.retry("a backup is written", attempt).await?;
        self.backup.replace(Some(backup.clone()));
        Ok(backup)
    }

    async fn download_backup(&self, at: usize, path: &Path) -> io::Result<u64> {
        let mut operator = self.operator(at).await?;
        let mut file = NewBackup::create(path, None)?;

        let mut request = Request::Backup;
        while let Answer::Block(block) = operator.call(&request).await? {
            file.blocks.write_block(&block)?;
            request = Request::NextBlock;
        }
        file.finish()
    }

    /// Restores the last backup on these hosts. Returns the data of the old cluster.
    pub(super) async fn restore(self: &Rc<Self>, hosts: &[usize]) -> Result<Volumes, BrokenInvariant> {
        let last = self.backup.borrow().clone();
        let Backup { file, known, next_number } = match last {
            Some(backup) => backup,
            None => self.back_up().await?,
        };
        self.linger(3).await;

        let old = self.unmount(&self.members());
        self.begin_generation(known, next_number..self.clients.last_number.get() + 1);
        self.bootstrap(&Origin::Backup(file), hosts).await?;
        Ok(old)
    }

    /// A majority has all acknowledged commands. Fewer survivors have at least those that they have applied.
    pub(super) async fn recover(self: &Rc<Self>) -> Result<Volumes, BrokenInvariant> {
        let members = self.shuffled(self.members());
        let survivors = self.some_of(&members);
        let read = async || self.node(survivors[0])?.read_stale(|list| list.numbers.clone()).await.ok();
        let applied = self.retry("a node shows its state", read).await?;

        let old = self.unmount(&members);
        let directories = survivors.iter().map(|at| self.retire(*at)).collect();
        self.begin_generation(if 2 * survivors.len() > members.len() { self.known() } else { applied }, 0..0);
        self.bootstrap(&Origin::Survivors(directories), &[self.any_member()]).await?;
        Ok(old)
    }

    fn begin_generation(&self, known: Vec<u32>, given_up: Range<u32>) {
        let _ = excused(!known.starts_with(&self.known()), "restore or recovery: later commands are lost");

        let clock = WallClock { now: Self::wall_time(0, self.now()).as_unix(), written_at: Duration::ZERO };
        let first_index = clock.index_after(Index::new(0)).expect("the clock is set").get();
        let generation =
            Generation { began_at: self.now(), first_index, known, given_up, returned_until: None };
        self.generations.borrow_mut().push(generation);
    }

    /// Bootstraps a cluster on each of `hosts`, and starts the other members empty. If that makes several
    /// clusters, the operator notices after a while, and keeps the first.
    async fn bootstrap(self: &Rc<Self>, origin: &Origin, hosts: &[usize]) -> Check {
        let members = self.members();
        for at in self.all() {
            self.wipe(at);
            self.host(at).was_removed = false;
        }

        for &at in hosts {
            self.settings(at).list.clone_from(&members);
            let started = self
                .start_with(at, async { self.bootstrap_from(at, self.listed(at), origin)?.start().await });
            succeeds(started.map(drop), "a new cluster starts")?;
        }
        self.linger(if hosts.len() > 1 { 8 } else { 1 }).await;

        for &at in members.iter().filter(|at| **at != hosts[0]) {
            self.start_empty(at)?;
        }
        self.await_ready(&members).await
    }

    /// After a restore or a recovery, a minority of the hosts or all of them boot from their old disks.
    pub(super) async fn bring_back_old_hosts(self: &Rc<Self>) -> Check {
        let generation = self.generations.borrow().len() - 1;
        let mut old = match self.below(2) {
            0 => self.restore(&[self.any_member()]).await?,
            _ => self.recover().await?,
        };
        self.linger(5).await;

        let until = self.now() + 1 + self.below(8 * SECOND);
        if old.len() >= 3 && self.below(3) > 0 {
            old.truncate((old.len() - 1) / 2);
        } else {
            self.generations.borrow_mut()[generation].returned_until = Some(until);
        }
        let new = self.unmount(&Vec::from_iter(old.iter().map(|(at, _)| *at)));
        self.mount(old)?;

        self.tasks.sleep_until(until).await;
        self.mount(new)?;
        self.settle().await
    }

    /// Another member restarts meanwhile, so that its clients look for a node.
    pub(super) async fn reuse_address(self: &Rc<Self>) -> Check {
        let at = self.any_member();
        let volumes = self.unmount(&[at]);
        self.stranger.set(Some(at));
        self.start_empty(at)?;
        self.crash(self.any_member(), false, None);

        self.linger(8).await;
        self.stranger.set(None);
        self.mount(volumes)?;
        self.settle().await
    }

    /// A command in the middle of a batch stops the nodes, and the operator recovers without it.
    pub(super) async fn skip_panic(self: &Rc<Self>) -> Check {
        let key = &self.now().to_string();
        let send = async || {
            if let Some(node) = self.node(self.any_member()) {
                let write = || self.write(async |command| node.command(command).await);
                drop(join3(write(), node.command_with_key(key, Command::Panic), write()).await);
            }
            self.panicked_at.get()
        };
        let index = self.retry("a command is applied", send).await?;
        self.linger(3).await;

        let directories = Vec::from_iter(self.members().into_iter().map(|at| self.retire(at)));
        let (command, next) = find_panic(&directories, index)?;
        let mistyped = succeeds(format!("{}:1", index.get()).parse(), "a command has a name")?;
        self.check_failed_recovery(&directories, &[], &command.to_string())?;
        self.check_failed_recovery(&directories, &[command, mistyped], "has no command")?;

        self.panicked_at.set(None);
        self.begin_generation(self.known(), 0..0);
        self.bootstrap(&Origin::SurvivorsWithout(directories, command), &[self.any_member()]).await?;

        let its_tick = CommandIndex::new(index.get() - 1);
        let ask = async || {
            let node = self.node(self.any_member())?;
            let is_rest_kept = node
                .read(move |list| {
                    list.ticks.contains(&its_tick) && next.is_none_or(|next| list.numbers.contains(&next))
                })
                .await
                .ok()?;
            let error = node.command_with_key(key, Command::Panic).await.err()?;
            error.to_string().contains("an operator has skipped").then_some(is_rest_kept)
        };
        let is_rest_kept = self.retry("the retry of a skipped command is refused", ask).await?;
        ensure(is_rest_kept, "a recovery skips nothing but its command", || command.to_string())
    }

    fn check_failed_recovery(
        self: &Rc<Self>,
        survivors: &[PathBuf],
        skipped: &[CommandRef],
        cause: &str,
    ) -> Check {
        let at = self.any_member();
        let started = self
            .start_with(at, async { self.builder(at).recover_without(survivors, skipped)?.start().await });
        fails(started, cause, "a failed recovery names its cause")?;

        let files = std::fs::read_dir(&self.host(at).directory).map_or(0, Iterator::count);
        ensure(files == 0, "a failed recovery leaves nothing behind", || format!("{files} files"))
    }
}

/// Looks for the command that panics, as an operator does with `quorate inspect`. Also returns the number
/// of the next command in its entry.
fn find_panic(
    directories: &[PathBuf],
    index: CommandIndex,
) -> Result<(CommandRef, Option<u32>), BrokenInvariant> {
    const INVARIANT: &str = "an inspection shows each command";

    let mut found = None;
    for directory in directories {
        let inspection = succeeds(offline::inspect(directory, Selection::Last(u64::MAX)), INVARIANT)?;
        ensure(inspection.damage.is_empty(), "a sound directory has no damage", || {
            inspection.damage.concat()
        })?;

        for entry in inspection.log.into_iter().flat_map(|log| log.entries) {
            let rest = Vec::from_iter(entry.commands.iter().skip_while(|command| command.index != index));
            let mut decoded = rest.iter().map(|command| quorate::codec::decode_exact(&command.bytes).ok());
            if decoded.next() == Some(Some(Command::Panic)) {
                let next =
                    if let Some(Some(Command::Append(next))) = decoded.next() { Some(next) } else { None };
                found = Some((succeeds(rest[0].name.parse(), INVARIANT)?, next));
            }
        }
    }
    succeeds(found.ok_or("no log has the command"), INVARIANT)
}
