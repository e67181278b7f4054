//! Steps through the past of a replica, from the directory of a stopped node or from a backup.
//!
//! ```text
//!  source   opens the directory or the backup, and loads the first state
//!  log      reads the steps of a stored log, as the sequencer passes them on
//!  cursor   applies the steps, and compares two replays
//! ```
//!
//! Only this file knows the type of the state. The steps take the same path as in a node, through the
//! sequencer and [`OpenState`](super::applier::state_directory::OpenState).

mod cursor;
mod log;
mod source;

use std::marker::PhantomData;
use std::path::Path;

use quorate::{CommandIndex, EntryMeta, Event};

use super::StateMachine;
use super::applier::any_state::decode_command;
use super::applier::state_type::StateType;
use super::types::callers::downcast;
use crate::backup::BackupKey;
use crate::error::Error;
use cursor::{AppliedStep, Cursor};

/// Applies the log of a stopped node again, one step at a time, and lends the state after each step.
///
/// A replay changes no file of the node, opens no port and reads no clock, so timers fire exactly where the
/// log has them. It begins at the node's latest snapshot. A backup has a state, and no steps. All methods
/// block, and the node cannot start until the replay is dropped.
///
/// A state on disk is copied to the [temporary directory](std::env::temp_dir). The snapshots of such a state
/// usually omit it. The replay then begins at the last commit of its database, and has few steps or none.
///
/// ```
/// use quorate_node::replica::{Error, Replay, StateMachine};
///
/// /// The first state that breaks an invariant, and the command that has led to it.
/// fn culprit<S: StateMachine>(data: &str, holds: fn(&S) -> bool) -> Result<Option<S::Command>, Error> {
///     let mut replay = Replay::<S>::open(data)?;
///     while let Some(step) = replay.next()? {
///         if !holds(replay.state()) {
///             return Ok(step.command);
///         }
///     }
///     Ok(None)
/// }
/// # assert!(culprit::<quorate_node::replica::Locks>("missing", |_| true).is_err());
/// ```
#[derive(derive_more::Debug)]
#[debug("Replay(after {})", self.cursor.index().get())]
pub struct Replay<S> {
    cursor: Box<Cursor>,
    state: PhantomData<fn() -> S>,
}

/// One step of a [`Replay`]: the migrations if the version rises, then a tick, and then a command if there is
/// one.
///
/// A command that the state has never seen has no step. Examples are a retry with the same idempotency key,
/// and a command under a lock that was lost.
#[derive_where::derive_where(Clone)]
#[derive_where(Debug; S::Command, S::Reply)]
#[non_exhaustive]
pub struct ReplayStep<S: StateMachine> {
    /// The index, the times and the active version. Callers and watches have seen this index.
    pub entry: EntryMeta,
    /// The index that the migrations and the tick have seen.
    pub tick_index: CommandIndex,
    /// The version before this step. The step has migrated the state if `entry.version` is greater.
    pub previous_version: u8,
    /// `None` if the step only advances the time or the version, as when a timer is due.
    pub command: Option<S::Command>,
    /// The reply to the command, or its [refusal](super::Refusal). An error of the kind
    /// [`Stopped`](super::ErrorKind::Stopped) says that the application has panicked or failed in this step.
    pub reply: Option<Result<S::Reply, Error>>,
    /// The events of the migrations, of the tick and of the command, in that order.
    pub events: Vec<Event>,
    /// Set if the state has refused the tick, so that no timer has fired.
    pub refused_tick: Option<Error>,
    /// False if the node has not recorded the entry as committed. The cluster may have replaced such an entry
    /// with another one. It may also have acknowledged it, because a node records commits with a delay.
    pub is_committed: bool,
}

impl<S: StateMachine> Replay<S> {
    /// Opens the data directory of a stopped node, or the file of a backup. A host of shards has such a
    /// directory for each of its replicas, such as `shard-7`.
    ///
    /// # Errors
    /// The node runs, the data are damaged or encrypted, or they belong to another application. Or `S` would
    /// misread them: the error then names the type and the field that differ.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, Error> {
        Self::open_with(path, None, None)
    }

    /// As [`open`](Self::open), for an application that has [set its name](crate::start::Builder::name), or
    /// for an encrypted backup. In a backup of all shards, a name such as `Jobs, shard 7 of 8` selects one.
    ///
    /// # Errors
    /// As [`open`](Self::open), or the backup has another key.
    pub fn open_with(
        path: impl AsRef<Path>,
        name: Option<&str>,
        key: Option<&BackupKey>,
    ) -> Result<Self, Error> {
        let name = name.map_or_else(S::default_name, String::from);
        let cursor = Cursor::open(path.as_ref(), &name, key, StateType::of::<S>())?;
        Ok(Self { cursor, state: PhantomData })
    }

    /// Applies the next step. Returns `None` at the end of the log.
    ///
    /// If the application panics or fails in a step with a command, this returns the step with that error as
    /// its reply, and the next call fails. The state may then have a part of that step.
    ///
    /// # Errors
    /// - [`ErrorKind::Stopped`](super::ErrorKind::Stopped): the application has panicked or failed, the log
    ///   is damaged, or `S` would misread the later entries. All further calls fail too.
    /// - [`ErrorKind::Outdated`](super::ErrorKind::Outdated): the steps so far have given other results than
    ///   they gave the node, which has kept hashes of its latest ones. So `apply` has changed, or is not
    ///   deterministic. The next call continues.
    #[allow(clippy::should_implement_trait, reason = "a `for` loop could not look at the state")]
    pub fn next(&mut self) -> Result<Option<ReplayStep<S>>, Error> {
        self.cursor.next()?.map(|applied| self.describe(applied)).transpose()
    }

    /// Applies all steps up to `index`, which is any index that a caller, a watch or a log line has named.
    ///
    /// # Errors
    /// As [`next`](Self::next), or the replay is past `index`, or the log ends before it.
    pub fn advance_to(&mut self, index: CommandIndex) -> Result<(), Error> {
        self.cursor.advance_to(index)
    }

    /// The state after the last step. Before the first step, this is the state at which the replay begins.
    #[must_use]
    pub fn state(&self) -> &S {
        self.cursor.state().downcast_ref().expect("a replay has one type of state")
    }

    /// The index of the last step that the [state](Self::state) includes, or zero.
    #[must_use]
    pub fn index(&self) -> CommandIndex {
        self.cursor.index()
    }

    /// Advances two replays of one cluster together, and returns their first steps that differ: in the entry,
    /// the reply, the events, or the [hash](StateMachine::digest) of the state. Both replays then stand after
    /// those steps. The replay that is behind catches up first.
    ///
    /// Returns `None` if they agree until one of the logs ends, or until they have different entries of which
    /// one is not [committed](ReplayStep::is_committed). [`index`](Self::index) then says how far they agree.
    ///
    /// Both states are hashed after each step. For a large state in memory, first
    /// [advance](Self::advance_to) to the last entry at which the nodes are known to have agreed.
    ///
    /// # Errors
    /// As [`next`](Self::next). Or the replays belong to different clusters, or have no index in common, or
    /// their states differ already at the first common index. Or they agree only because a repair has
    /// replaced the earlier entries of one node.
    pub fn first_difference(&mut self, other: &mut Self) -> Result<Option<[ReplayStep<S>; 2]>, Error> {
        let Some([own, others]) = self.cursor.first_difference(&mut other.cursor)? else { return Ok(None) };
        Ok(Some([self.describe(own)?, other.describe(others)?]))
    }

    fn describe(&self, applied: AppliedStep) -> Result<ReplayStep<S>, Error> {
        let AppliedStep { step, reply, events, refused_tick, .. } = applied;
        // The application has failed already if the command cannot be decoded.
        let decode = |command| decode_command::<S>(command).ok_or_else(|| self.cursor.failure());
        Ok(ReplayStep {
            entry: step.meta,
            tick_index: step.tick_index,
            previous_version: step.previous_version,
            command: step.command.as_ref().map(decode).transpose()?,
            reply: reply.map(|reply| reply.map(downcast)),
            events,
            refused_tick,
            is_committed: step.is_committed,
        })
    }
}
