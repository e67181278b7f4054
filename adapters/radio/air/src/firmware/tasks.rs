//! The tasks of a board under test, and the checks of what they see.

use crate::NorError;
use embassy_futures::select::{Either, select};
use embassy_time::Timer;
use quorate::{Bounded, Rng, codec};
use quorate_embassy::{CommandError, Error, Handle, Status};
use serde::{Serialize, de::DeserializeOwned};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::rc::Rc;

/// What the boards of a run share with its script.
#[derive(Default)]
pub(crate) struct Seen {
    pub(crate) boards: Vec<Boot>,
    /// The greatest version that is known to be in force.
    pub(super) version: u8,
    /// The greatest one that may be.
    pub(super) allowed_version: u8,
    pub(super) violation: Option<String>,
    /// The frames of boards that have called `finish_upgrade`.
    pub(super) recorded: Vec<Vec<u8>>,
    /// The version and the state after each entry.
    states: BTreeMap<u64, (u8, Vec<u8>)>,
}

impl Seen {
    /// The last entry that any board has applied.
    pub(crate) fn applied(&self) -> u64 {
        self.states.last_key_value().map_or(0, |(index, _)| *index)
    }
}

/// A board since its last boot.
#[derive(Clone, Default)]
pub(crate) struct Boot {
    /// It sends commands without a pause.
    pub(crate) is_busy: bool,
    /// After so many long frames it hears only short ones: heartbeats, but no chunk of a snapshot.
    pub(crate) long_frames: Option<u32>,
    pub(crate) applied: u64,
    pub(super) is_served: bool,
    /// It calls `finish_upgrade` in the place of its next command.
    pub(super) is_finishing: bool,
    pub(super) finished: Option<Result<(), CommandError>>,
    pub(super) error: Option<Error<NorError>>,
}

/// Observes the board `at`.
pub(super) struct Probe {
    pub(super) at: usize,
    pub(super) seen: Rc<RefCell<Seen>>,
}

impl Probe {
    /// Sends commands until the `task` of the board ends.
    pub(super) async fn run<A: Bounded>(
        &self,
        task: impl Future<Output = Error<NorError>>,
        handle: &Handle<A>,
        commands: impl Fn(&mut Rng) -> A::Command,
        mut rng: Rng,
    ) {
        let longest_pause = 200 * self.seen.borrow().boards.len() as u64;
        let work = async {
            loop {
                let Boot { is_busy, is_finishing, .. } = self.seen.borrow().boards[self.at];
                Timer::after_millis(if is_busy { 1 } else { rng.below(longest_pause) }).await;
                if is_finishing {
                    let finished = Some(handle.finish_upgrade().await);
                    let boot = &mut self.seen.borrow_mut().boards[self.at];
                    (boot.is_finishing, boot.finished) = (false, finished);
                } else {
                    self.report(self.send(handle, commands(&mut rng)).await);
                }
            }
        };
        let (Either::First(error) | Either::Second(error)) = select(task, work).await;
        self.seen.borrow_mut().boards[self.at].error = Some(error);
    }

    async fn send<A: Bounded>(&self, handle: &Handle<A>, command: A::Command) -> Result<(), String> {
        check_value("command", &command, A::COMMAND_BYTES)?;
        let (needed, in_force) = (A::version_of(&command), self.seen.borrow().version);
        let result = handle.command(command.clone()).await;
        let seen = &mut *self.seen.borrow_mut();
        let applied_version = seen.states.last_key_value().map_or(0, |(_, (version, _))| *version);
        match result {
            Ok(_) if applied_version < needed.max(in_force) => {
                return Err(format!("{command:?} was applied under version {applied_version}"));
            }
            Ok(reply) => check_value("reply", &reply, A::REPLY_BYTES)?,
            Err(CommandError::Outdated) if needed > in_force && needed <= A::VERSION => {}
            Err(error @ (CommandError::Outdated | CommandError::Invalid)) => {
                return Err(format!("{command:?} was refused: {error}"));
            }
            Err(_) => return Ok(()),
        }
        seen.boards[self.at].is_served = true;
        Ok(())
    }

    pub(super) fn on_change<A: Bounded>(&self, status: Option<Status>, state: &A, is_valid: bool) {
        let Status { raft, version, malformed_messages, .. } = status.expect("the voter runs");
        // Commands and states are checked before they are sent.
        if malformed_messages > 0 {
            self.report(Err("a reply does not decode again, or a command of another release".into()));
        }
        let index = raft.applied.get();
        let checked = if is_valid {
            self.check_state(index, version, state)
        } else {
            Err("breaks the invariant".into())
        };
        self.report(checked.map_err(|why| format!("the state after entry {index} {why}: {state:?}")));
    }

    fn check_state<A: Bounded>(&self, index: u64, version: u8, state: &A) -> Result<(), String> {
        let (seen, mut bytes) = (&mut *self.seen.borrow_mut(), Bytes(Vec::new()));
        (seen.boards[self.at].applied, seen.version) = (index, seen.version.max(version));
        if version > seen.allowed_version {
            return Err(format!("has version {version} before the upgrade is finished"));
        }
        if state.write_snapshot_for(version, &mut bytes).is_err() || bytes.0.len() > A::STATE_BYTES {
            return Err(format!("has no encoding within its `MaxSize` for version {version}"));
        }
        let encoded = (version, bytes.0);
        if let Some(other) = seen.states.get(&index) {
            return if *other == encoded { Ok(()) } else { Err("differs from that of another board".into()) };
        }
        seen.states.insert(index, encoded);
        codec::check_readable(&|sink| state.write_snapshot_for(version, sink), &|bytes| {
            A::restore(bytes).is_ok()
        })
        .map_err(|error| format!("does not decode again, because {error}"))
    }

    fn report(&self, checked: Result<(), String>) {
        if let Err(why) = checked {
            self.seen.borrow_mut().violation.get_or_insert(format!("board {}: {why}", self.at + 1));
        }
    }
}

/// The air builds the core as a chip does, without the feature `alloc` and its sinks.
struct Bytes(Vec<u8>);

impl codec::Sink for Bytes {
    fn put(&mut self, bytes: &[u8]) -> Result<(), codec::BufferFull> {
        self.0.extend(bytes);
        Ok(())
    }
}

fn check_value<T: Debug + Serialize + DeserializeOwned>(
    what: &str,
    value: &T,
    max_bytes: usize,
) -> Result<(), String> {
    match codec::round_trip(value) {
        Err(error) => Err(format!("the {what} {value:?} does not decode again, because {error}")),
        Ok(_) if codec::encoded_bytes(value) > max_bytes => {
            Err(format!("the {what} {value:?} exceeds its `MaxSize`"))
        }
        Ok(_) => Ok(()),
    }
}
