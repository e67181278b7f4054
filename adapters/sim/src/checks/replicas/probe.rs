//! Stands between a node and its application: it checks each call against the one history of the cluster, and
//! lets the process fail or crash between any two calls.

use super::bad_requests::{CommandFault, Seal};
use super::locks::Grant;
use super::{Cluster, Path};
use crate::base::directory::Image;
use crate::base::panics;
use crate::checks::application::{Checkable, answer_of, failed};
use crate::nodes::current;
use crate::nodes::host::{Fuse, Loss, StateFiles};
use crate::trace::Value;
use crate::{BrokenInvariant, Check, ProcessFault, ensure};
use quorate::{CommandIndex, EntryMeta, Event, FrozenDigest, Timestamp, WallTime};
use quorate_disk::memory::out_of_descriptors;
use quorate_node::replica::{
    DamagedState, EncodingCheck, Refusal, SnapshotCost, StateError, StateMachine, StateWriter,
};
use quorate_state::internals::StateCopy;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// The clocks of two hosts differ by a multiple of this.
const DAY_MICROS: u64 = 86_400_000_000;

/// What the applications of all nodes have seen, and what their clients were told.
#[derive(Default)]
pub(super) struct History {
    pub(super) entries: BTreeMap<CommandIndex, Entry>,
    /// What the applications have written for snapshots, each with the alteration of that state.
    snapshots: Vec<(Vec<u8>, u64)>,
    /// The entry of each command, by its number.
    pub(super) indexes: BTreeMap<u64, CommandIndex>,
    /// The time at which each command was sent. Its number is its position, from 1 on.
    pub(super) sent_at: Vec<u64>,
    /// The latest version that somebody has asked for.
    pub(super) allowed_version: u8,
    /// Somebody has asked for the latest level, or has bootstrapped the cluster with it.
    pub(super) allows_latest_level: bool,
    /// The commands after this number were sent when the last version and its level were active.
    pub(super) latest_level_after: Option<u64>,
    /// The commands whose error has promised that they have no effect.
    pub(super) refused: BTreeSet<u64>,
    /// The commands that the application has refused, with its reasons.
    pub(super) refusals: BTreeMap<u64, String>,
    /// The commands whose error has said that they took effect, but that the reply is lost.
    pub(super) unanswered: BTreeSet<u64>,
    /// The fencing token of each command that was sent under a lock, by the number of the command.
    pub(super) fences: BTreeMap<u64, u64>,
    /// The guards that exist, and the tokens of all exclusive ones so far.
    pub(super) grants: Vec<Grant>,
    pub(super) tokens: BTreeSet<u64>,
    /// The latest entry that a reply or a read has shown.
    pub(super) acknowledged: CommandIndex,
    /// The number of a command that takes long on each node, and that time in microseconds.
    pub(super) slow_command: Option<(u64, u64)>,
    /// The runs of slow queries, on all nodes together.
    pub(super) slow_queries: usize,
    /// The requests and the watchers that have not ended.
    pub(super) open_requests: usize,
}

/// An entry, as the first node that has applied it saw it.
pub(super) struct Entry {
    pub(super) meta: EntryMeta,
    /// Its number and its reply.
    pub(super) command: Option<(u64, String)>,
    /// The entry is the tick of the command at the next index.
    pub(super) precedes_command: bool,
    state: Option<String>,
    pub(super) deadline: Option<Timestamp>,
    pub(super) wall_deadline: Option<WallTime>,
}

/// A command with a number that no other has.
pub(super) type Numbered<S> = (u64, <S as StateMachine>::Command);

pub(super) struct Probe<S> {
    state: S,
    /// The last entry that it has. Unknown between a restore and its commit.
    pub(super) applied: Option<CommandIndex>,
    pub(super) committed: CommandIndex,
    /// A change has failed, and may have been made in part.
    is_broken: bool,
    /// The versions of the migrations since the last entry.
    migrations: Vec<u8>,
    events: Vec<Event>,
    open: Arc<()>,
}

pub(super) fn host<S: Checkable>() -> (Rc<Cluster<S>>, usize) {
    let cluster = current::<Cluster<S>>();
    let at = cluster.site.running.get();
    (cluster, at)
}

/// Makes a call, unless a fault comes before. Its error is a violation.
fn call<S: Checkable, T>(
    call: impl FnOnce(&Cluster<S>, usize) -> Result<T, BrokenInvariant>,
) -> Result<T, StateError> {
    let (cluster, at) = host::<S>();
    cluster.burn_fuse(at)?;
    cluster.host(at).process.calls += 1;
    let result = panics::catch(|| call(&cluster, at)).map_err(|broken| cluster.expect(Err(broken)));
    cluster.burn_fuse(at)?;
    result.map_err(|()| "the run has ended".into())
}

/// The calls that open files fail while their process has no descriptors, and now and then in such a run.
fn check_descriptors<S: Checkable>() -> io::Result<()> {
    let (cluster, at) = host::<S>();
    let is_short = cluster.now() < cluster.host(at).short_until;
    if S::IS_DURABLE
        && (is_short
            || cluster.faults.processes.contains(&ProcessFault::Shortage)
                && cluster.befalls(at, 100_000, "lacks a file descriptor"))
    {
        cluster.reach(Path::StatePostponed);
        return Err(out_of_descriptors());
    }
    Ok(())
}

/// The keys of the events of the command with this number.
pub(super) fn keys_of(number: u64) -> impl Iterator<Item = &'static str> {
    ["a/1", "a/12", "b"].into_iter().skip(number as usize % 3).take(number as usize % 4)
}

/// The time of day on a host.
pub(super) fn wall_time(host: usize, now: u64) -> WallTime {
    WallTime::from_unix(Duration::from_micros((20_000 + host as u64) * DAY_MICROS + now))
}

impl<S: Checkable> Probe<S> {
    fn change<T>(
        &mut self,
        change: impl FnOnce(&mut Self, &Cluster<S>, usize) -> Result<T, BrokenInvariant>,
    ) -> Result<T, StateError> {
        let result = call(|cluster, at| {
            ensure(!self.is_broken, "a state that has failed is not used again", || format!("n{}", at + 1))?;
            change(self, cluster, at)
        });
        self.is_broken = result.is_err();
        result
    }
}

#[deny(clippy::missing_trait_methods)]
impl<S: Checkable> StateMachine for Probe<S> {
    const IS_DURABLE: bool = S::IS_DURABLE;
    const VERSION: u8 = S::VERSION;
    /// With a number that no other command has.
    type Command = (u64, S::Command);
    /// With the index of its entry, and the host on which it is made to differ.
    type Reply = (CommandIndex, S::Reply, Option<usize>, Seal);

    fn open(directory: &std::path::Path) -> Result<Self, StateError> {
        check_descriptors::<S>()?;
        call(|cluster: &Cluster<S>, at| {
            let synced = cluster.note_directory(at, directory);
            let is_partial = cluster.host(at).state.is_partial;
            ensure(!is_partial, "a state that was restored in part is not opened", || {
                format!("n{}", at + 1)
            })?;
            let state = S::open(directory).map_err(failed("open"))?;
            let applied = state.applied();
            ensure(applied >= synced, "a state has what it has synced", || {
                format!("n{} has synced {synced}, and opens with {applied}", at + 1)
            })?;
            cluster.check_state(at, applied, &state)?;
            if applied == CommandIndex::default() {
                cluster.host(at).alteration = 0;
            }
            Ok(Self {
                state,
                applied: Some(applied),
                committed: applied,
                is_broken: false,
                migrations: Vec::new(),
                events: Vec::new(),
                open: cluster.note_open(at),
            })
        })
    }

    fn schema(version: u8) -> Option<quorate::codec::Schema> {
        S::schema(version)
    }

    fn declared_tables() -> Vec<quorate::codec::Schema> {
        S::declared_tables()
    }

    fn stored_tables(&self) -> Option<quorate_state::internals::StoredTables> {
        self.state.stored_tables()
    }

    fn applied(&self) -> CommandIndex {
        self.state.applied()
    }

    fn migrate(&mut self, entry: EntryMeta) -> Result<(), StateError> {
        self.change(|this, _, _| {
            this.migrations.push(entry.version);
            this.state.migrate(entry).map_err(failed("migrate"))
        })
    }

    fn take_events(&mut self) -> Vec<Event> {
        drop(self.state.take_events());
        std::mem::take(&mut self.events)
    }

    fn digest(&self, version: u8) -> Result<Option<u64>, StateError> {
        call(|cluster: &Cluster<S>, at| {
            ensure(self.applied == Some(self.committed), "a digest follows a commit", String::new)?;
            cluster.pause(at);
            let digest = self.state.digest(version).map_err(failed("digest"))?.unwrap_or_default();
            Ok(Some(digest ^ cluster.host(at).alteration))
        })
    }

    fn snapshot_cost(&self, _: u8) -> SnapshotCost {
        host::<S>().0.snapshot_cost.get()
    }

    fn freeze_digest(&self, version: u8) -> Option<FrozenDigest> {
        let (cluster, at) = host::<S>();
        if cluster.snapshot_cost.get() != SnapshotCost::Background {
            return None;
        }

        // A failure is reported by `digest`, which the node calls next.
        let digest = panics::catch(|| self.state.digest(version).map_err(failed("digest"))).ok()?;
        let digest = digest.unwrap_or_default() ^ cluster.host(at).alteration;
        cluster.reach(Path::HashedFrozen);
        Some(Box::new(move || Some(digest)))
    }

    /// Only takes its time. Restores check the encoding.
    fn copy_once(&mut self, version: u8, needs_writer: bool) -> Result<StateCopy, StateError> {
        StateCopy::separately(self, version, needs_writer)
    }

    fn encoding_check(&self, _: u8) -> Option<EncodingCheck> {
        let (cluster, at) = host::<S>();
        cluster.pause(at);
        Some(Box::new(|| Ok(())))
    }

    fn tick(&mut self, entry: EntryMeta) -> Result<(), StateError> {
        let (cluster, at) = host::<S>();
        if cluster.host(at).state.is_damaged {
            cluster.reach(Path::DamageFound);
            self.is_broken = true;
            return Err(DamagedState::new("a row does not match its checksum").into());
        }

        self.change(|this, cluster, at| {
            cluster.history.borrow_mut().on_entry(at, this.applied.replace(entry.index), entry)?;
            if this.migrations.len() > 1 {
                cluster.reach(Path::SeveralMigrations);
            }
            cluster.history.borrow().check_version(entry, &std::mem::take(&mut this.migrations))?;
            let (first, has_date) = (cluster.settings.first_version, entry.wall_time >= wall_time(0, 0));
            ensure(entry.version >= first && has_date, "each entry has a version and a time of day", || {
                format!("{entry:?}")
            })?;
            cluster.host(at).process.applied = entry.index;
            this.state.tick(entry).map_err(failed("tick"))
        })
    }

    fn apply(
        &mut self,
        entry: EntryMeta,
        (number, command): &Self::Command,
    ) -> Result<Self::Reply, StateError> {
        let answer = self.change(|this, cluster, at| {
            cluster.history.borrow_mut().after_tick(at, this.applied.replace(entry.index), entry, *number)?;
            cluster.host(at).process.applied = entry.index;
            if let Some((_, micros)) = cluster.history.borrow().slow_command.filter(|it| it.0 == *number) {
                cluster.host(at).process.busy_micros += micros;
            }
            let answer = if CommandFault::of(*number) == Some(CommandFault::Refused) {
                Err(Refusal::new(&format!("command {number} is unwelcome")))
            } else {
                answer_of(this.state.apply(entry, command))?
            };
            let text = answer.as_ref().map_or_else(|_| "Refused".into(), |reply| format!("{reply:?}"));
            cluster.history.borrow_mut().on_command(at, entry.index, *number, text)?;
            let (sent_at, stamp) =
                (cluster.history.borrow().sent_at[*number as usize - 1], entry.wall_time.as_unix());
            let is_right = (sent_at..=cluster.now()).contains(&(stamp.as_micros() as u64 % DAY_MICROS));
            ensure(is_right, "an entry has the leader's time of day", || {
                format!("{entry:?} was sent at {sent_at} us")
            })?;
            this.events.extend(keys_of(*number).map(|key| Event::new(key, number)));
            if let Err(refusal) = &answer {
                cluster.history.borrow_mut().refusals.insert(*number, refusal.to_string());
            }
            let skew = cluster.host(at).process.skew.take_if(|skew| skew.command == *number);
            if skew.is_some_and(|skew| skew.alters_state) {
                cluster.alter_state(at);
            }
            let skewed_on = skew.is_some_and(|skew| skew.alters_reply).then_some(at);
            cluster.host(at).has_skewed_reply |= skewed_on.is_some();
            Ok(answer.map(|reply| (entry.index, reply, skewed_on, Seal::of(*number))))
        })?;
        Ok(answer?)
    }

    fn commit(&mut self, applied: CommandIndex) -> Result<(), StateError> {
        self.change(|this, cluster, at| {
            let known = *this.applied.get_or_insert(applied);
            ensure(known == applied, "a commit names the last entry", || format!("{applied} after {known}"))?;
            (this.committed, cluster.host(at).process.applied) = (applied, applied);
            this.state.commit(applied).map_err(failed("commit"))?;
            cluster.check_state(at, applied, &this.state)
        })
    }

    fn may_commit_durably(&self) -> bool {
        self.state.may_commit_durably()
    }

    fn sync(&mut self) -> Result<(), StateError> {
        check_descriptors::<S>()?;
        call(|cluster: &Cluster<S>, at| {
            self.state.sync().map_err(failed("sync"))?;
            let mut host = cluster.host(at);
            (host.state.is_partial, host.process.is_restore_due) = (false, false);
            host.state.synced =
                (host.state.directory.as_deref().map(Image::of).unwrap_or_default(), self.committed);
            Ok(())
        })
    }

    fn snapshot(&mut self, version: u8) -> Result<StateWriter, StateError> {
        let (write, alteration) = call(|cluster: &Cluster<S>, at| {
            let active = cluster.history.borrow().version_at(self.committed);
            ensure(S::IS_DURABLE || version == active, "a snapshot has the active version", || {
                format!("{version}, not {active}")
            })?;
            ensure(self.applied == Some(self.committed), "a snapshot follows a commit", String::new)?;
            cluster.pause(at);
            Ok((self.state.snapshot(version).map_err(failed("snapshot"))?, cluster.host(at).alteration))
        })?;
        let open = Arc::downgrade(&self.open);
        Ok(Box::new(move |to| {
            let ((cluster, at), mut bytes) = (host::<S>(), Vec::new());
            if cluster.befalls(at, cluster.faults.disk.snapshot_failure / 4, "fails to write a snapshot") {
                cluster.reach(Path::SnapshotFailed);
                return Err("the application has a fault".into());
            } else if let Err(broken) = panics::catch(|| write(&mut bytes).map_err(failed("snapshot"))) {
                // The files of a state that is closed may be gone.
                cluster.expect(if open.strong_count() > 0 { Err(broken) } else { Ok(()) });
                return Err("the state cannot be written".into());
            }
            // The node gets only a number. The order of a hash map would change the sizes of messages, and so
            // the whole run.
            let snapshots = &mut cluster.history.borrow_mut().snapshots;
            snapshots.push((bytes, alteration));
            Ok(to.write_all(&(snapshots.len() as u64 - 1).to_le_bytes())?)
        }))
    }

    fn restore(directory: &std::path::Path, version: u8, from: &mut dyn Read) -> Result<Self, StateError> {
        let (cluster, at) = host::<S>();
        cluster.note_directory(at, directory);
        cluster.host(at).state.is_partial = S::IS_DURABLE;
        let is_empty = !S::IS_DURABLE || Image::of(directory) == Image::default();
        cluster
            .expect(ensure(is_empty, "a state is restored in an empty directory", || format!("n{}", at + 1)));
        let mut number = [0; 8];
        from.read_exact(&mut number)?;
        cluster.expect(cluster.note_restore(at));
        check_descriptors::<S>()?;
        call(|cluster: &Cluster<S>, at| {
            let (bytes, alteration) =
                cluster.history.borrow().snapshots[u64::from_le_bytes(number) as usize].clone();
            cluster.host(at).alteration = alteration;
            cluster.host(at).process.skew = None;
            let state = S::restore(directory, version, &mut &*bytes).map_err(failed("restore"))?;
            Ok(Self {
                state,
                applied: None,
                committed: CommandIndex::default(),
                is_broken: false,
                migrations: Vec::new(),
                events: Vec::new(),
                open: cluster.note_open(at),
            })
        })
    }

    fn version_of((_, command): &Self::Command) -> u8 {
        S::version_of(command)
    }

    fn shrink(&mut self) -> Result<(), StateError> {
        self.change(|this, _, _| this.state.shrink().map_err(failed("shrink")))
    }

    /// The node gets only the number of a snapshot.
    fn size_bytes(&self, _version: u8) -> Option<u64> {
        Some(size_of::<u64>() as u64)
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.state.deadline()
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        self.state.wall_deadline()
    }

    fn default_name() -> String {
        "Probe".into()
    }

    fn damage(&self) -> Option<DamagedState> {
        self.state.damage()
    }
}

impl<S: Checkable> Cluster<S> {
    /// Fails if the process has ended, or its application has to fail now.
    fn burn_fuse(&self, at: usize) -> Result<(), StateError> {
        let mut host = self.host(at);
        match &mut host.process.fuse {
            Some(Fuse::Crash(0)) => {
                drop(host);
                self.reach(Path::CrashInApplication);
                self.crash(at, self.below(2) == 0, None);
            }
            Some(Fuse::Failure(0)) => (host.process.fuse, host.process.has_failed) = (None, true),
            Some(Fuse::Crash(left) | Fuse::Failure(left)) => {
                *left -= 1;
                return Ok(());
            }
            None => return Ok(()),
        }
        Err("the application has a fault".into())
    }

    /// Returns the last entry that was synced in the directory.
    fn note_directory(&self, at: usize, directory: &std::path::Path) -> CommandIndex {
        let state = &mut self.host(at).state;
        if state.directory.as_deref() != Some(directory) || Image::of(directory) == Image::default() {
            *state =
                StateFiles { directory: S::IS_DURABLE.then(|| directory.into()), ..StateFiles::default() };
        }
        state.synced.1
    }

    fn note_open(&self, at: usize) -> Arc<()> {
        let open = Arc::default();
        self.host(at).process.open_state = Arc::downgrade(&open);
        open
    }

    /// Fails if a node needs a copy of the state although no fault has deleted its own. The leader would send
    /// that copy, and so hide the defect.
    fn note_restore(&self, at: usize) -> Check {
        let mut host = self.host(at);
        host.process.restores += 1;
        if std::mem::replace(&mut host.process.is_restore_due, true) {
            return Ok(());
        }
        self.reach(if host.process.lacked_state { Path::Refilled } else { Path::Restored });
        let is_intact = !host.process.lacked_state || matches!(host.loss, Some(Loss::State(_)));
        ensure(is_intact, "the log has all entries that a state lacks", || {
            format!("n{} needs a copy", at + 1)
        })
    }

    fn check_state(&self, at: usize, applied: CommandIndex, state: &S) -> Check {
        let (found, mut history) = ((self.inspect)(state)?, self.history.borrow_mut());
        let Some(entry) = history.entries.get_mut(&applied) else {
            return ensure(applied == CommandIndex::default(), "a state has applied entries", || {
                format!("it names {applied}")
            });
        };
        entry.deadline = state.deadline();
        entry.wall_deadline = state.wall_deadline();
        let first = entry.state.get_or_insert_with(|| found.clone());
        ensure(Value::are_equal(first, &found), "replicas have the same state", || {
            let [found, first] = [&found, first].map(|text| Value::parse(text).sorted());
            let (path, found, first) =
                found.difference(&first, &[]).unwrap_or((String::new(), &found, &first));
            format!("after {applied}, state{path} is {found} at n{}, and {first} at another node", at + 1)
        })
    }
}

impl History {
    /// The last entry that any node has applied.
    pub(super) fn last(&self) -> CommandIndex {
        self.entries.last_key_value().map(|(index, _)| *index).unwrap_or_default()
    }

    pub(super) fn version_at(&self, index: CommandIndex) -> u8 {
        self.entries.range(..=index).next_back().map_or(1, |(_, entry)| entry.meta.version)
    }

    fn check_version(&self, entry: EntryMeta, migrations: &[u8]) -> Check {
        let before = self.version_at(CommandIndex::new(entry.index.get() - 1));
        let detail = || format!("{entry:?} follows version {before} and the migrations {migrations:?}");
        let is_allowed = (before..=self.allowed_version).contains(&entry.version);
        ensure(is_allowed, "the version rises only when an upgrade is finished", detail)?;
        ensure(migrations.iter().copied().eq(before + 1..=entry.version), "each migration runs once", detail)
    }

    fn on_entry(&mut self, at: usize, after: Option<CommandIndex>, meta: EntryMeta) -> Check {
        let index = meta.index;
        let before = self.entries.range(..index).next_back().map(|(index, _)| *index).unwrap_or_default();
        let is_in_order = after == Some(before) && (self.entries.contains_key(&index) || self.last() < index);
        ensure(is_in_order, "a state gets each entry once, in order", || {
            format!("n{} gets {index} after {after:?}, and others after {before}", at + 1)
        })?;
        let first = self.entries.entry(index).or_insert(Entry {
            meta,
            command: None,
            precedes_command: false,
            state: None,
            deadline: None,
            wall_deadline: None,
        });
        ensure(first.meta == meta, "nothing that was applied is lost", || {
            format!("{index} has another time or version at n{}", at + 1)
        })
    }

    /// Checks that a command follows its tick, at the index that the level of the cluster gives it.
    fn after_tick(&mut self, at: usize, tick: Option<CommandIndex>, meta: EntryMeta, number: u64) -> Check {
        let detail = || format!("command {number} gets {meta:?} at n{}, after {tick:?}", at + 1);
        let is_its_tick = |entry: &&mut Entry| {
            let has_index = [entry.meta.index, entry.meta.index.next()].contains(&meta.index);
            has_index && entry.meta == EntryMeta { index: entry.meta.index, ..meta }
        };
        let Some(tick_entry) = tick.and_then(|tick| self.entries.get_mut(&tick)).filter(is_its_tick) else {
            return ensure(false, "time passes before a command", detail);
        };

        if tick == Some(meta.index) {
            let is_early = self.latest_level_after.is_none_or(|last_early| number <= last_early);
            return ensure(is_early, "a tick has its own index", detail);
        }
        tick_entry.precedes_command = true;
        ensure(self.allows_latest_level, "the level rises only when an upgrade is finished", detail)?;
        self.on_entry(at, tick, meta)
    }

    fn on_command(&mut self, at: usize, index: CommandIndex, number: u64, reply: String) -> Check {
        let detail = || format!("n{} applies command {number} at {index}", at + 1);
        ensure(!self.refused.contains(&number), "a refused command has no effect", detail)?;
        ensure(*self.indexes.entry(number).or_insert(index) == index, "no command is applied twice", detail)?;
        let entry = self.entries.get_mut(&index).expect("time has passed");
        let (first_number, first) = entry.command.get_or_insert_with(|| (number, reply.clone()));
        ensure(*first_number == number, "nothing that was applied is lost", detail)?;
        ensure(Value::are_equal(first, &reply), "replicas give the same replies", || {
            format!("{}, and replies {reply}; another node has replied {first}", detail())
        })
    }
}
