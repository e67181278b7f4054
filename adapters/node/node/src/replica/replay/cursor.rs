//! Applies the steps of a replay, and compares two replays. No code here knows the type of the state.

use std::any::Any;
use std::path::{Path, PathBuf};

use quorate::{ClusterId, CommandIndex, Event};

use super::log::{LoggedStep, StoredLog};
use super::source::{Reader, Scratch, Source};
use crate::backup::BackupKey;
use crate::error::{Error, ErrorKind};
use crate::replica::applier::any_state::AppliedCommands;
use crate::replica::applier::replay::{OtherResults, ReplayCheck};
use crate::replica::applier::results::Place;
use crate::replica::applier::state_directory::OpenState;
use crate::replica::applier::state_type::StateType;
use crate::replica::recovery::catch_panic;
use crate::replica::types::callers::Value;
use crate::replica::types::schema::NodeTypes;
use crate::replica::{CommandRef, StateError};
use crate::start::directory::DIVERGED_STATE;

pub(super) struct Cursor {
    path: PathBuf,
    cluster: ClusterId,
    types: NodeTypes,
    state: OpenState,
    commands: Box<dyn AppliedCommands>,
    log: Option<StoredLog>,
    /// The step that was read from the log, and is not applied yet.
    next: Option<LoggedStep>,
    check: ReplayCheck,
    /// The check has found other results than those of the node. That is reported once.
    warning: Option<Error>,
    /// The reason why no further step is applied.
    failure: Option<Error>,
    /// Follows `state`, which has to close its files before they are deleted.
    _scratch: Scratch,
}

/// A step with its results.
pub(super) struct AppliedStep {
    pub(super) step: LoggedStep,
    pub(super) reply: Option<Result<Value, Error>>,
    /// `None` if the step has no command, or has failed.
    reply_hash: Option<u64>,
    pub(super) events: Vec<Event>,
    pub(super) refused_tick: Option<Error>,
}

impl Cursor {
    pub(super) fn open(
        path: &Path,
        name: &str,
        key: Option<&BackupKey>,
        state_type: StateType,
    ) -> Result<Box<Self>, Error> {
        let open = || {
            let types = (state_type.describe)();
            types.check_markers()?;
            let scratch = Scratch::new(state_type)?;
            let reader = Reader { name, state_type, types: &types, scratch: &scratch };
            let Source { cluster, state, log, results } = reader.open(path, key)?;

            let mut check = ReplayCheck::new(results, String::new(), None);
            check.on_loaded(state.applied);
            Ok(Box::new(Self {
                path: path.into(),
                cluster,
                types,
                state,
                commands: (state_type.new_commands)(),
                log,
                next: None,
                check,
                warning: None,
                failure: None,
                _scratch: scratch,
            }))
        };
        catch_panic(open)
            .map_err(|error| Error::setup_from(error).context(format!("cannot replay {}", path.display())))
    }

    pub(super) fn next(&mut self) -> Result<Option<AppliedStep>, Error> {
        self.peek()?;
        self.next.take().map(|step| self.apply(step)).transpose()
    }

    pub(super) fn advance_to(&mut self, index: CommandIndex) -> Result<(), Error> {
        if index < self.index() {
            return Err(self.lacks(index, "is already at"));
        }
        while self.index() < index {
            match self.peek()? {
                Some(step) if step.meta.index > index => break,
                Some(_) => drop(self.next()?),
                None => return Err(self.lacks(index, "ends with")),
            }
        }
        self.report()
    }

    pub(super) fn first_difference(&mut self, other: &mut Self) -> Result<Option<[AppliedStep; 2]>, Error> {
        self.align(other)?;
        let first_index = self.index();

        let difference = self.next_difference(other)?;
        // A repair replaces the snapshot of a node, and with it the entries at which that node has differed.
        let repaired = [&self.path, &other.path].into_iter().find(|it| it.join(DIVERGED_STATE).exists());
        if let (None, Some(repaired)) = (&difference, repaired) {
            return Err(Error::setup(format!(
                "the replays agree from entry {} on, but {} was repaired after a divergence, and its earlier \
                 entries are gone: compare the state in its `{DIVERGED_STATE}` with that of another node, or \
                 delete that folder",
                first_index.get(),
                repaired.display()
            )));
        }
        Ok(difference)
    }

    fn next_difference(&mut self, other: &mut Self) -> Result<Option<[AppliedStep; 2]>, Error> {
        // Bounded by the length of the logs.
        loop {
            let (Some(own), Some(others)) = (self.peek()?, other.peek()?) else { return Ok(None) };
            let has_same_input = own.has_input_of(others);
            // A leader may have replaced an entry that was not committed. No node has applied that entry.
            if !(has_same_input || own.is_committed && others.is_committed) {
                return Ok(None);
            }

            let (Some(own), Some(others)) = (self.next()?, other.next()?) else { return Ok(None) };
            if !has_same_input || !own.has_results_of(&others) || self.digest()? != other.digest()? {
                return Ok(Some([own, others]));
            }
        }
    }

    /// Advances the replay that is behind until both have the same index, and checks that their states agree.
    fn align(&mut self, other: &mut Self) -> Result<(), Error> {
        let both = format!("{} and {}", self.path.display(), other.path.display());
        if self.cluster != other.cluster {
            return Err(Error::setup(format!(
                "{both} belong to different clusters, so their entries cannot be compared; each shard is a \
                 cluster, and a restore or a recovery begins a new one"
            )));
        }

        let mut is_committed = true;
        while self.index() != other.index() {
            let goal = self.index().max(other.index());
            let behind = if self.index() < goal { &mut *self } else { &mut *other };
            let applied = behind.next()?.ok_or_else(|| {
                behind.lacks(goal, "ends with").context(format!("{both} have no entry in common"))
            })?;
            is_committed &= applied.step.is_committed;
        }

        if self.digest()? == other.digest()? {
            return Ok(());
        }
        let doubt = if is_committed { "" } else { ", or a leader has replaced the end of a log" };
        Err(Error::setup(format!(
            "the states of {both} differ already after entry {}, which is the first that both replays have: \
             the cause is in that entry or an earlier one{doubt}; compare their `state()`",
            self.index().get()
        )))
    }

    /// Returns the error that the last step has left, if any.
    fn report(&mut self) -> Result<(), Error> {
        self.warning.take().or_else(|| self.failure.clone()).map_or(Ok(()), Err)
    }

    /// Reads the next step that the state lacks.
    fn peek(&mut self) -> Result<Option<&LoggedStep>, Error> {
        self.report()?;
        if self.next.is_none() {
            self.next = self.read_step().map_err(|error| self.fail(error))?;
        }
        Ok(self.next.as_ref())
    }

    fn read_step(&mut self) -> Result<Option<LoggedStep>, StateError> {
        let Some(log) = &mut self.log else { return Ok(None) };
        while let Some(step) = log.next(&self.types)? {
            // A state may include entries after the head of its snapshot.
            if step.meta.index > self.state.applied {
                return Ok(Some(step));
            }
        }
        Ok(None)
    }

    /// A failure becomes the reply of a command, so that the caller gets to see the command.
    fn apply(&mut self, step: LoggedStep) -> Result<AppliedStep, Error> {
        let mut applied =
            AppliedStep { step, reply: None, reply_hash: None, events: Vec::new(), refused_tick: None };
        let Err(error) = catch_panic(|| self.run(&mut applied)) else { return Ok(applied) };

        let Some(command) = CommandRef::of(&applied.step.as_step()) else {
            let index = applied.step.meta.index.get();
            return Err(self.fail(format!("{error}, in the tick or migration of entry {index}")));
        };
        let failure = self.fail(format!("{error}, in the step with the command {command}"));
        Ok(AppliedStep { reply: Some(Err(failure)), reply_hash: None, ..applied })
    }

    /// Applies and commits a step, and fills in its results.
    fn run(&mut self, applied: &mut AppliedStep) -> Result<(), StateError> {
        let index = applied.step.meta.index;
        let has_command = self.state.apply(applied.step.as_step(), &mut *self.commands)?;
        if has_command {
            applied.reply_hash = Some(self.commands.hash_last_reply(0));
            self.check.replies_hash = self.check.replies_hash.map(|hash| self.commands.hash_last_reply(hash));
            applied.reply = self.commands.take_reply(index);
        }
        applied.events = self.state.take_events();
        applied.refused_tick = self.state.application_bug();
        self.state.commit()?;

        let Some(log_index) = applied.step.ends_entry else { return Ok(()) };
        match self.check.on_entry(Place { index, log_index }, &mut self.state) {
            Err(error) if error.is::<OtherResults>() => self.on_other_results(),
            checked => checked?,
        }
        Ok(())
    }

    fn on_other_results(&mut self) {
        let message = format!(
            "the replay of {} has given other results up to entry {} than the node had: `apply` has changed, \
             or is not deterministic; replay with the build and the environment of the node, or call \
             again to continue",
            self.path.display(),
            self.index().get()
        );
        self.warning = Some(Error::new(ErrorKind::Outdated, message));
        self.check = ReplayCheck::default();
    }

    /// Ends the replay, and returns the error of all further calls.
    fn fail(&mut self, cause: impl Into<StateError>) -> Error {
        let error = Error::caused_by(ErrorKind::Stopped, cause);
        self.failure.insert(error.context(format!("cannot replay {}", self.path.display()))).clone()
    }

    /// A state that has failed is not called again.
    fn digest(&mut self) -> Result<Option<u64>, Error> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        catch_panic(|| self.state.digest()).map_err(|error| self.fail(error))
    }

    /// The error for an entry that the replay cannot reach.
    fn lacks(&self, index: CommandIndex, relation: &str) -> Error {
        Error::setup(format!(
            "the replay of {} {relation} entry {}, and cannot reach entry {}: use another node or a backup",
            self.path.display(),
            self.index().get(),
            index.get()
        ))
    }

    /// The error that has ended the replay.
    pub(super) fn failure(&self) -> Error {
        self.failure.clone().expect("the replay has failed")
    }

    pub(super) fn state(&self) -> &dyn Any {
        self.state.as_any()
    }

    pub(super) const fn index(&self) -> CommandIndex {
        self.state.applied
    }
}

impl AppliedStep {
    /// The bytes of equal events may differ in the order of a hash set, but their fingerprints do not.
    fn has_results_of(&self, other: &Self) -> bool {
        let is_same = |(own, others): (&Event, &Event)| {
            own.key() == others.key() && own.fingerprint() == others.fingerprint()
        };
        self.reply_hash == other.reply_hash
            && self.refused_tick.is_some() == other.refused_tick.is_some()
            && self.events.len() == other.events.len()
            && self.events.iter().zip(&other.events).all(is_same)
    }
}
