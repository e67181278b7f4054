//! Copies of an application that apply the same commands, without a cluster. This is fast, and easy to
//! shrink.

use super::claims::{Claim, Invariant, Since};
use super::commands::{self, Shrink, Step};
use super::erased::{AnyState, Application, Command, Opened, Reply};
use super::regression::Setting;
use super::reuse::Edit;
use super::timers::{Timers, WallClock};
use super::{Technique, answer_of, failed, releases};
use crate::base::directory::{Image, Scratch};
use crate::base::laws;
use crate::base::value::Value;
use crate::base::{panics, watchdog};
use crate::{BrokenInvariant, ensure};
use quorate::{CommandIndex, EntryMeta, Timestamp, WallTime};
use quorate_state::StateError;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

pub(super) const DEFAULT_SEEDS: u64 = 30;
pub(super) const DEFAULT_CLUSTERS: u64 = 3;

/// An invariant may compare all pairs in a state. So a state with a longer text than this is checked only at
/// intervals, after the first commands of a long list.
const LARGE_STATE_BYTES: usize = 1_000;
const CLOSELY_CHECKED_COMMANDS: usize = 320;

/// After this time, a clock that counts seconds has moved.
pub(super) const CLOCK_TICK: Duration = Duration::from_millis(1_020);

type Describe = Box<dyn Fn(&dyn AnyState) -> String + Send + Sync>;

/// Follows one copy from its first command on, and checks each reply.
type Model = Box<dyn FnMut(EntryMeta, &Command, &Reply) -> crate::Check>;

/// The treatment of a copy between its commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// It gets the commands as they are.
    Original,
    /// It gets them as a follower does, decoded from the log.
    Follower,
    /// It decodes them too, and restarts from a snapshot whenever its state is compared.
    Restarting,
    /// It crashes before each commit, and gets the commands since the last one again.
    Crashing,
}

/// The commands after which states are compared. That costs far more than a command does. Unless the
/// sampling is dense, only these commands are decoded again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sampling {
    Dense,
    /// For a fuzzer, which moves the end of its input by itself, and for long lists.
    Sparse,
    Never,
}

impl Sampling {
    /// Returns true if the state after `at` of `len` commands is compared.
    pub(super) const fn includes(self, at: usize, len: usize) -> bool {
        match self {
            Self::Dense => at + 1 >= len || at <= 12 || at.is_power_of_two(),
            Self::Sparse => at + 1 >= len || matches!(at, 32 | 256 | 1_024 | 4_096),
            Self::Never => false,
        }
    }

    /// Returns true if the invariants are checked after `at` commands.
    fn has_invariants(self, at: usize, state_bytes: usize) -> bool {
        let is_costly =
            self == Self::Sparse && at > CLOSELY_CHECKED_COMMANDS && state_bytes > LARGE_STATE_BYTES;
        !is_costly || at.is_multiple_of(at.next_power_of_two() / 16)
    }
}

/// The first state of a copy, or a reply and the state after it. Long lists have few states.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Observation {
    pub(super) reply: String,
    pub(super) state: Option<String>,
    pub(super) time: Timestamp,
    pub(super) wall_time: WallTime,
}

impl Observation {
    /// An entry of which nothing else is known yet.
    pub(super) fn at(entry: EntryMeta) -> Self {
        Self { time: entry.time, wall_time: entry.wall_time, ..Self::default() }
    }
}

/// Commands whose last one violates an invariant.
#[derive(Debug)]
pub(super) struct Flaw {
    pub(super) broken: BrokenInvariant,
    pub(super) steps: Vec<Step>,
    /// What the first copy has shown, and the one that differs from it.
    pub(super) copies: Vec<Vec<Observation>>,
    /// The commands fail only among the other lists of the check, so no seed or printed test repeats the
    /// flaw.
    pub(super) needs_other_lists: bool,
}

impl Flaw {
    pub(super) const fn new(
        broken: BrokenInvariant,
        steps: Vec<Step>,
        copies: Vec<Vec<Observation>>,
    ) -> Self {
        Self { broken, steps, copies, needs_other_lists: false }
    }

    /// Marks the flaw as one that its own commands do not repeat.
    pub(super) fn among_other_lists(mut self) -> Self {
        self.broken.detail +=
            "\n  These commands fail only among the other lists of the check: repeat all of it.";
        self.needs_other_lists = true;
        self
    }
}

/// What is asked of the copies of an application.
pub(super) struct Copies {
    pub(super) application: &'static Application,
    pub(super) invariants: Vec<Invariant>,
    pub(super) claims: Vec<Claim>,
    pub(super) models: Vec<Box<dyn Fn() -> Model + Send + Sync>>,
    pub(super) describe: Describe,
    pub(super) shrink: Shrink,
    /// `None` if the commands stay as they are.
    pub(super) edit: Option<Edit>,
    pub(super) seeds: u64,
    pub(super) clusters: u64,
    pub(super) earliest_version: Option<u8>,
    /// An earlier release.
    pub(super) release: Option<&'static Application>,
    /// Why a cluster of that release would refuse this one.
    pub(super) changed_type: Option<String>,
    pub(super) omitted: Vec<Technique>,
    pub(super) call_timeout: Duration,
    /// The calls that have asked for all this.
    pub(super) settings: Vec<Setting>,
    #[cfg(feature = "simulator")]
    pub(super) processes: super::processes::Processes,
    /// Another thread may ask for the [current](Self::current) commands.
    pub(super) is_watched: bool,
    pub(super) has_met_deadline: AtomicBool,
    /// Rises with each command and tick, while the application returns from them.
    calls: AtomicU64,
    /// The commands that are being applied, and the number of calls before them.
    current: Mutex<(Vec<Step>, u64)>,
}

impl Copies {
    pub(super) fn new(application: &'static Application, call: Setting) -> Self {
        // The text of a state on disk has paths, and lacks the data.
        let describe = Box::new(
            |state: &dyn AnyState| if application.is_durable { String::new() } else { format!("{state:?}") },
        );
        Self {
            application,
            invariants: Vec::new(),
            claims: Vec::new(),
            models: Vec::new(),
            describe,
            shrink: |_| Box::new(std::iter::empty()),
            edit: None,
            seeds: DEFAULT_SEEDS,
            clusters: DEFAULT_CLUSTERS,
            earliest_version: None,
            release: None,
            changed_type: None,
            omitted: Vec::new(),
            call_timeout: watchdog::call_timeout(),
            settings: vec![call],
            #[cfg(feature = "simulator")]
            processes: Default::default(),
            is_watched: false,
            has_met_deadline: AtomicBool::new(false),
            calls: AtomicU64::new(0),
            current: Mutex::default(),
        }
    }

    pub(super) fn uses(&self, technique: Technique) -> bool {
        !self.omitted.contains(&technique)
    }

    /// Lets the commands be edited in this way, unless the user has forbidden that.
    pub(super) fn allow(&mut self, edit: Edit) {
        self.edit = self.uses(Technique::EditedCommands).then_some(edit);
    }

    /// Compares a first copy with one that restarts, and returns what the first one has shown. Further copies
    /// run only to tell the cause of a difference.
    pub(super) fn examine(&self, steps: &[Step], sampling: Sampling) -> Result<Vec<Observation>, Flaw> {
        let first = self.observe(steps, Mode::Original, sampling)?;
        let compare = |mode| self.compare(steps, &first, mode, sampling);

        let flaw = self
            .application
            .is_durable
            .then_some(Mode::Crashing)
            .and_then(compare)
            .or_else(|| compare(Mode::Restarting))
            .or_else(|| releases::examine(self, self.release?, steps))
            .or_else(|| releases::examine_versions(self, steps));
        let Some(flaw) = flaw else { return Ok(first) };

        // An application that is not deterministic differs in any mode.
        let tries = if steps.len() < 2_000 { 24 } else { 4 };
        let mut simpler_modes = std::iter::repeat_n(Mode::Original, tries).chain([Mode::Follower]);
        Err(simpler_modes.find_map(compare).unwrap_or(flaw))
    }

    /// Applies each list now, and again a second later. Returns the flaw with the fewest commands, and the
    /// position of its list.
    pub(super) fn examine_later(&self, lists: &[Vec<Step>], sampling: Sampling) -> Option<(usize, Flaw)> {
        let observed: Vec<_> =
            lists.iter().map(|steps| self.observe(steps, Mode::Original, sampling)).collect();
        for _ in 0..10 {
            std::thread::sleep(CLOCK_TICK / 10);
            self.note_call();
        }
        let again =
            |at: usize| Some((at, self.compare_again(&lists[at], observed[at].as_ref().ok()?, sampling)?));
        (0..lists.len()).filter_map(again).min_by_key(|(_, flaw)| flaw.steps.len())
    }

    pub(super) fn compare_again(
        &self,
        steps: &[Step],
        first: &[Observation],
        sampling: Sampling,
    ) -> Option<Flaw> {
        self.compare(steps, first, Mode::Original, sampling)
    }

    fn compare(&self, steps: &[Step], first: &[Observation], mode: Mode, sampling: Sampling) -> Option<Flaw> {
        let invariant = match mode {
            Mode::Original => laws::DETERMINISTIC,
            Mode::Follower => laws::WHOLE_COMMAND,
            Mode::Restarting => laws::WHOLE_SNAPSHOT,
            Mode::Crashing => laws::WHOLE_COMMIT,
        };

        let second = match self.observe(steps, mode, sampling) {
            Ok(second) => second,
            // The first copy has survived these commands.
            Err(Flaw { broken, steps, mut copies, .. }) => {
                copies.insert(0, first[..=steps.len()].to_vec());
                // No second state exists that could differ from the first.
                if broken.invariant == laws::READABLE_SNAPSHOT {
                    return Some(Flaw::new(broken, steps, copies));
                }
                let detail = format!("only at n2, {}: {}", laws::headline(broken.invariant), broken.detail);
                return Some(Flaw::new(BrokenInvariant { invariant, detail }, steps, copies));
            }
        };
        let (at, detail) = first_difference(first, &second)?;
        let copies = vec![first[..=at].to_vec(), second[..=at].to_vec()];
        Some(Flaw::new(BrokenInvariant { invariant, detail }, steps[..at].to_vec(), copies))
    }

    /// Lets a new copy apply the commands. The error is a panic, a law of timers or a claim of the user.
    pub(super) fn observe(
        &self,
        steps: &[Step],
        mode: Mode,
        sampling: Sampling,
    ) -> Result<Vec<Observation>, Flaw> {
        let run = |clock| {
            let mut seen = Vec::with_capacity(steps.len() + 1);
            seen.push(Observation::default());
            let result = panics::catch(|| {
                let timers = self.follow(steps, mode, sampling, &mut seen)?;
                let has_ticks = !steps.is_empty()
                    && matches!((mode, sampling), (Mode::Original, _) | (Mode::Restarting, Sampling::Dense));
                if has_ticks { timers.check(clock) } else { Ok(()) }
            });
            (result.err(), seen)
        };
        let is_early = |broken: &Option<BrokenInvariant>| {
            broken.as_ref().is_some_and(|it| it.invariant == laws::EARLY_TICK)
        };
        // An early tick may depend on the time of day. So it is a mistake only if it changes the state with
        // each clock.
        let (mut broken, mut seen) = run(WallClock::Stopped);
        if is_early(&broken) {
            (broken, seen) = run(WallClock::Running);
        }
        if is_early(&broken)
            && let (other, _) = run(WallClock::Reset)
            && !is_early(&other)
        {
            // The claims of the user need not hold in 1970.
            broken = other.filter(|other| [laws::DUE_TICK, laws::ENDLESS_TICKS].contains(&other.invariant));
        }
        match broken {
            None => Ok(seen),
            Some(broken) => Err(Flaw::new(broken, steps[..seen.len() - 1].to_vec(), vec![seen])),
        }
    }

    fn follow(
        &self,
        steps: &[Step],
        mode: Mode,
        sampling: Sampling,
        seen: &mut Vec<Observation>,
    ) -> Result<Timers<'_>, BrokenInvariant> {
        self.begin(steps);
        let mut copy = Instance::open(self.application)?;
        let mut entries = Vec::with_capacity(steps.len() + 1);
        entries.push(commands::origin(self.application.version));
        let (claims, models): (&[_], &[_]) =
            if mode == Mode::Original { (&self.claims, &self.models) } else { (&[], &[]) };
        let mut models = Vec::from_iter(models.iter().map(|new| new()));
        let mut state_bytes = 0;

        for at in 0..=steps.len() {
            let has_state = sampling.includes(at, steps.len());
            let step = at.checked_sub(1).map(|at| &steps[at]);
            if let Some(step) = step {
                self.note_call();
                // The state may panic when it is asked for its deadline.
                seen.push(Observation::default());
                entries.push(step.entry(entries[at - 1], &*copy.state));
                seen[at] = Observation::at(entries[at]);

                let mode = if has_state || sampling == Sampling::Dense { mode } else { Mode::Original };
                let reply;
                (reply, seen[at].reply) = copy.apply(entries[at], &step.command, mode)?;
                for claim in claims {
                    copy.commit(entries[at].index)?;
                    let applied = reply.as_ref().map(|reply| (&step.command, reply));
                    self.check_claim(claim, &*copy.state, entries[at], applied, Since::command(&seen[..at]))?;
                }
                if let Some(reply) = &reply {
                    models.iter_mut().try_for_each(|model| model(entries[at], &step.command, reply))?;
                }
            }
            if has_state && mode == Mode::Crashing {
                copy = copy.crashed()?;
                for again in copy.committed.get() as usize..at {
                    (_, seen[again + 1].reply) =
                        copy.apply(entries[again + 1], &steps[again].command, mode)?;
                }
            }
            // A state on disk shows only what it has committed, and that takes time.
            if has_state || steps.get(at).is_none_or(Step::needs_deadline) || !self.application.is_durable {
                copy.commit(entries[at].index)?;
                if has_state && mode == Mode::Restarting {
                    copy = copy.restarted(entries[at], step.map(|step| &step.command))?;
                }
                seen[at].state = has_state.then(|| (self.describe)(&*copy.state));
                if at >= CLOSELY_CHECKED_COMMANDS && at.is_multiple_of(64) && state_bytes <= LARGE_STATE_BYTES
                {
                    state_bytes = (self.describe)(&*copy.state).len();
                }

                if has_state || mode == Mode::Original && sampling.has_invariants(at, state_bytes) {
                    self.check_invariants(&*copy.state, Since::command(&seen[..at]))?;
                }
            }
        }
        let last = entries[steps.len()];
        let text = seen[steps.len()].state.clone();
        Ok(Timers { copies: self, copy, claims, text, last_command: last, last })
    }

    /// Notes the commands that are applied next, for the report of an application that does not end.
    pub(super) fn begin(&self, steps: &[Step]) {
        if !self.is_watched {
            return;
        }

        let calls = self.calls.fetch_add(1, Ordering::Relaxed) + 1;
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = (steps.to_vec(), calls);
    }

    /// Notes the step at this position of a list that is still being made, and a call for it.
    pub(super) fn note_step(&self, at: usize, step: &Step) {
        if self.is_watched {
            let (steps, _) = &mut *self.current.lock().unwrap_or_else(PoisonError::into_inner);
            steps.truncate(at);
            steps.push(step.clone());
        }
        self.note_call();
    }

    pub(super) fn note_call(&self) {
        self.calls.fetch_add(1, Ordering::Relaxed);
        watchdog::note_progress();
    }

    pub(super) fn calls(&self) -> u64 {
        self.calls.load(Ordering::Relaxed)
    }

    /// The commands of the present list, up to the one that is being applied.
    pub(super) fn current(&self) -> Vec<Step> {
        let (steps, before) = &*self.current.lock().unwrap_or_else(PoisonError::into_inner);
        steps.iter().take((self.calls() - before) as usize).cloned().collect()
    }
}

/// One copy of the application.
pub(super) struct Instance {
    pub(super) application: &'static Application,
    pub(super) state: Box<dyn AnyState>,
    pub(super) committed: CommandIndex,
    /// Only a state on disk has one.
    pub(super) directory: Option<Scratch>,
}

impl Instance {
    pub(super) fn open(application: &'static Application) -> Result<Self, BrokenInvariant> {
        Self::made_by(application, application.open).map_err(failed("open"))
    }

    pub(super) fn restore(
        application: &'static Application,
        version: u8,
        bytes: &[u8],
    ) -> Result<Self, StateError> {
        Self::made_by(application, |directory| (application.restore)(directory, version, bytes))
    }

    fn made_by(
        application: &'static Application,
        make: impl FnOnce(&Path) -> Opened,
    ) -> Result<Self, StateError> {
        let directory = application.is_durable.then(Scratch::new);
        let state = make(directory.as_ref().map_or(Path::new(""), Scratch::path))?;
        Ok(Self { application, state, committed: CommandIndex::default(), directory })
    }

    pub(super) fn migrate(&mut self, previous_version: u8, entry: EntryMeta) -> crate::Check {
        let migrate = |before: u8| self.state.migrate(EntryMeta { version: before + 1, ..entry });
        (previous_version..entry.version).try_for_each(migrate).map_err(failed("migrate"))
    }

    /// Does what precedes the command of an entry.
    pub(super) fn begin(&mut self, entry: EntryMeta) -> crate::Check {
        // A new cluster goes through all versions in its first entry.
        self.migrate(if entry.index.get() == 1 { 1 } else { entry.version }, entry)?;
        self.state.tick(entry).map_err(failed("tick"))
    }

    /// Returns the reply unless the command is refused, and the text of the answer with the events.
    pub(super) fn apply(
        &mut self,
        entry: EntryMeta,
        command: &Command,
        mode: Mode,
    ) -> Result<(Option<Reply>, String), BrokenInvariant> {
        let version = (self.application.version_of)(command);
        ensure(version <= self.application.version, laws::KNOWN_VERSION, || {
            format!("the command needs version {version}: raise `VERSION`")
        })?;
        let decoded = matches!(mode, Mode::Follower | Mode::Restarting)
            .then(|| self.application.decode_command(version, &command.to_bytes(version)?));
        let undecodable = || BrokenInvariant::new(laws::READABLE_COMMAND, "see `quorate::codec::round_trip`");
        let decoded = decoded.map(|command| command.ok_or_else(undecodable)).transpose()?;
        self.begin(entry)?;
        let answer = answer_of(self.state.apply(entry, decoded.as_ref().unwrap_or(command)))?;
        let events = self.state.take_events();
        let Ok(reply) = answer else { return Ok((None, "Refused".into())) };
        let text = if events.is_empty() { format!("{reply:?}") } else { format!("{:?}", (&reply, events)) };
        Ok((Some(reply), text))
    }

    pub(super) fn commit(&mut self, applied: CommandIndex) -> crate::Check {
        if std::mem::replace(&mut self.committed, applied) < applied {
            self.state.commit(applied).map_err(failed("commit"))?;
        }
        self.state.sync().map_err(failed("sync"))
    }

    /// Opens the files as they are now. What the state writes while it is dropped is lost.
    fn crashed(self) -> Result<Self, BrokenInvariant> {
        let Self { application, state, committed, directory } = self;
        let path = directory.as_ref().map(Scratch::path).expect("the state is on disk");
        let image = Image::of(path);
        drop(state);
        image.put_back(path);
        let state = (application.open)(path).map_err(failed("open"))?;
        let applied = state.applied();
        ensure(applied == committed, laws::WHOLE_COMMIT, || {
            format!("`applied` is {applied} after a synced commit of {committed}")
        })?;
        Ok(Self { application, state, committed, directory })
    }

    /// A state on disk applies its last command again before the snapshot is written, and is opened again
    /// after the restore.
    fn restarted(mut self, last: EntryMeta, command: Option<&Command>) -> Result<Self, BrokenInvariant> {
        let unreadable = |error| {
            BrokenInvariant::new(
                laws::READABLE_SNAPSHOT,
                format!("the state cannot be copied, because {error}"),
            )
        };
        let mut bytes = Vec::new();
        let write = self.state.snapshot(last.version).map_err(unreadable)?;
        if let Some(command) = command.filter(|_| self.application.is_durable) {
            self.apply(EntryMeta { index: last.index.next(), ..last }, command, Mode::Original)?;
            self.commit(last.index.next())?;
        }
        write(&mut bytes).map_err(unreadable)?;
        let mut restored = Self::restore(self.application, last.version, &bytes).map_err(unreadable)?;
        restored.commit(last.index)?;
        if self.application.is_durable { restored.crashed() } else { Ok(restored) }
    }
}

/// The position of the first observation in which two copies differ, and the difference.
pub(super) fn first_difference(first: &[Observation], second: &[Observation]) -> Option<(usize, String)> {
    first.iter().zip(second).enumerate().find_map(|(at, (one, other))| {
        let states = || difference("state", one.state.as_ref()?, other.state.as_ref()?);
        Some((at, difference("reply", &one.reply, &other.reply).or_else(states)?))
    })
}

/// Names the first part in which two `Debug` texts differ, if they do.
pub(super) fn difference(what: &str, one: &str, other: &str) -> Option<String> {
    let [one, other] =
        (!Value::are_equal(one, other)).then(|| [one, other].map(|text| Value::parse(text).sorted()))?;
    let (path, one, other) = one.difference(&other, &[])?;
    Some(format!(
        "{what}{path} is {} at n1, and {} at n2",
        cut_off(&one.to_string()),
        cut_off(&other.to_string())
    ))
}

pub(super) fn cut_off(text: &str) -> String {
    text.char_indices().nth(300).map_or_else(|| text.into(), |(end, _)| format!("{}…", &text[..end]))
}
