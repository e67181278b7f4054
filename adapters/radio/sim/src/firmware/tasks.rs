//! The tasks of a board under test, and the checks of what they see.

use super::observed::{Call, Observed};
use super::outputs::Actuators;
use super::update::Update;
use crate::NorError;
use embassy_futures::select::{Either, select};
use embassy_time::Timer;
use quorate::{Bounded, EntryMeta, Instant, Rng, codec};
use quorate_embassy::{CommandError, Error, Handle, Status};
use serde::{Serialize, de::DeserializeOwned};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// The most deadlines that a state idles through: a periodic timer has no last one.
const DEADLINES: usize = 100;

/// State shared between the boards of a run and its script.
#[derive(Default)]
pub(crate) struct Seen {
    pub(crate) boards: Vec<Boot>,
    /// The greatest version that is known to be active.
    pub(super) version: u8,
    /// The greatest one that may be.
    pub(super) allowed_version: u8,
    pub(super) violation: Option<String>,
    /// The frames of boards that have called `finish_upgrade`, or are [recorded](Boot::is_recorded).
    pub(super) recorded: Vec<Vec<u8>>,
    /// Set if the outputs of the voters are checked, instead of their states.
    pub(super) actuators: Option<Actuators>,
    /// No board starts a command, and no button is pressed.
    pub(super) is_quiet: bool,
    pub(super) update: Option<Update>,
    /// The last entry after which the state had a deadline, and that state.
    pub(super) last_with_timer: Option<(EntryMeta, Vec<u8>)>,
    /// The version and the state after each entry.
    states: BTreeMap<u64, (u8, Value)>,
    /// The command of each entry that has one, and its reply.
    replies: BTreeMap<u64, (String, Value)>,
}

/// A state or a reply, on the first board that has had it.
struct Value {
    at: usize,
    release: u8,
    bytes: Vec<u8>,
    text: String,
}

impl Value {
    /// Describes it to a board of `release` that has another.
    fn difference(&self, release: u8) -> String {
        let causes = if release == self.release {
            "look for a static, a clock, a sensor, or a field that serde skips"
        } else {
            "their releases differ: look for a forgotten `encode`, `version_of` or test of `entry.version`"
        };
        format!("differs from {} of board {}; {causes}", self.text, self.at + 1)
    }
}

impl Seen {
    /// The first check that has failed up to now.
    pub(super) fn take_violation(&mut self, now: Instant) -> Option<String> {
        self.violation.take().or_else(|| self.actuators.as_mut()?.advance(now).err())
    }

    pub(super) fn set_pins(&mut self, now: Instant, at: usize, outputs: u32) {
        let Some(actuators) = &mut self.actuators else { return };
        let checked = actuators.set(now, at, outputs);
        if let Err(why) = checked {
            self.violation.get_or_insert(why);
        }
    }

    /// The last entry that any board has applied.
    pub(crate) fn applied(&self) -> u64 {
        self.states.last_key_value().map_or(0, |(index, _)| *index)
    }
}

/// A board since its last boot.
#[derive(Clone, Default)]
pub(crate) struct Boot {
    /// The board sends commands without a pause.
    pub(crate) is_busy: bool,
    /// After so many long frames it hears only short ones: heartbeats, but no chunk of a snapshot.
    pub(crate) long_frames: Option<u32>,
    pub(crate) applied: u64,
    /// The attacker records all of its frames.
    pub(super) is_recorded: bool,
    /// The seed of a command that the board sends at once, even in a quiet time.
    order: Option<u64>,
    /// Wakes the task that sends the commands.
    sender: Option<Waker>,
    /// The pins freeze when the program next clears an output, and the board then hangs.
    pub(super) hangs_before_clearing: bool,
    pub(super) has_frozen_pins: bool,
    pub(super) is_hung: bool,
    pub(super) is_served: bool,
    /// The board calls `finish_upgrade` in the place of its next command.
    pub(super) is_finishing: bool,
    pub(super) finished: Option<Result<(), CommandError>>,
    pub(super) error: Option<Error<NorError>>,
}

impl Boot {
    /// Lets the board send the command that `seed` draws, and clears `is_served` until the reply.
    pub(super) fn order(&mut self, seed: u64) {
        self.order = Some(seed);
        self.is_served = false;
        if let Some(sender) = &self.sender {
            sender.wake_by_ref();
        }
    }

    pub(super) const fn is_about_to_hang(&self) -> bool {
        self.has_frozen_pins && !self.is_hung
    }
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
        let work = async {
            loop {
                let is_finishing = self.seen.borrow().boards[self.at].is_finishing;
                let due = select(self.pause(&mut rng), self.next_order()).await;
                if let Either::Second(seed) = due {
                    self.report(self.send(handle, commands(&mut Rng::new(seed))).await);
                } else if is_finishing {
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

    /// Waits until the next command of this board is due.
    pub(super) async fn pause(&self, rng: &mut Rng) {
        let longest_millis = 200 * self.seen.borrow().boards.len() as u64;
        loop {
            let is_busy = self.seen.borrow().boards[self.at].is_busy;
            Timer::after_millis(if is_busy { 1 } else { rng.below(longest_millis) }).await;
            if !self.seen.borrow().is_quiet {
                return;
            }
        }
    }

    /// Waits for an [order](Boot::order), and returns its seed.
    fn next_order(&self) -> impl Future<Output = u64> {
        poll_fn(|context| {
            let boot = &mut self.seen.borrow_mut().boards[self.at];
            boot.sender = Some(context.waker().clone());
            boot.order.take().map_or(Poll::Pending, Poll::Ready)
        })
    }

    async fn send<A: Bounded>(&self, handle: &Handle<A>, command: A::Command) -> Result<(), String> {
        check_value("command", &command, A::COMMAND_BYTES)?;
        let (needed, active) = (A::version_of(&command), self.seen.borrow().version);
        if let Some(Update { old_version, old_decodes_command, .. }) = self.seen.borrow().update
            && needed <= old_version
            && !old_decodes_command(&encode(&command))
        {
            return Err(format!("the old release cannot decode {command:?}; is `version_of` forgotten?"));
        }
        let result = handle.command(command.clone()).await;
        let seen = &mut *self.seen.borrow_mut();
        let applied_version = seen.states.last_key_value().map_or(0, |(_, (version, _))| *version);
        match result {
            Ok(_) if seen.actuators.is_none() && applied_version < needed.max(active) => {
                return Err(format!("{command:?} was applied under version {applied_version}"));
            }
            Ok(reply) => check_value("reply", &reply, A::REPLY_BYTES)?,
            Err(CommandError::Outdated) if needed > active && needed <= A::VERSION => {}
            Err(error @ (CommandError::Outdated | CommandError::Invalid)) => {
                return Err(format!("{command:?} was refused: {error}"));
            }
            Err(_) => return Ok(()),
        }
        seen.boards[self.at].is_served = true;
        Ok(())
    }

    pub(super) fn on_change<A: Bounded>(
        &self,
        status: Option<Status>,
        Observed { state, last_tick, calls }: &Observed<A>,
        invariant: impl Fn(&A) -> bool,
    ) -> Result<(), String> {
        let Status { raft, version, malformed_messages, .. } = status.expect("the voter runs");
        // Commands and states are checked before they are sent.
        if malformed_messages > 0 {
            return Err("a reply does not decode again, or a command of another release".into());
        }
        calls.take().iter().try_for_each(|call| self.check_reply(call))?;
        let index = raft.applied.get();
        let bytes = self.check_state(index, version, state, invariant(state)).map_err(|why| {
            let command = self.seen.borrow().replies.get(&index).map(|(command, _)| format!(" ({command})"));
            format!("after entry {index}{}, the state {state:?} {why}", command.unwrap_or_default())
        })?;
        let seen = &mut *self.seen.borrow_mut();
        (seen.boards[self.at].applied, seen.version) = (index, seen.version.max(version));
        if version > seen.allowed_version {
            return Err(format!("entry {index} has version {version} before the upgrade is finished"));
        }
        if last_tick.index.get() == seen.applied() && state.deadline().is_some() {
            seen.last_with_timer = Some((*last_tick, bytes));
        }
        Ok(())
    }

    /// Ticks the state after `entry` at its next deadlines, as a cluster without commands does.
    pub(super) fn idle<A: Bounded>(
        &self,
        mut entry: EntryMeta,
        bytes: &[u8],
        invariant: impl Fn(&A) -> bool,
    ) -> Result<(), String> {
        let mut state =
            A::restore(bytes).map_err(|error| format!("the state does not decode again: {error}"))?;
        for _ in 0..DEADLINES {
            let Some(due) = state.deadline() else { break };
            (entry.index, entry.time) = (entry.index.next(), entry.time.max(due));
            state.tick(entry);
            while state.next_notification().is_some() {}
            let checked = if state.deadline().is_some_and(|next| next <= due) {
                Err("has a deadline that stays due".into())
            } else {
                self.check_state(entry.index.get(), entry.version, &state, invariant(&state))
            };
            checked
                .map_err(|why| format!("after the `tick` at {:?}, the state {state:?} {why}", entry.time))?;
        }
        Ok(())
    }

    fn check_reply<A: Bounded>(&self, Call { index, command, reply }: &Call<A>) -> Result<(), String> {
        let (replies, bytes) = (&mut self.seen.borrow_mut().replies, encode(reply));
        let (_, first) =
            replies.entry(*index).or_insert_with(|| (format!("{command:?}"), self.value::<A>(reply, &bytes)));
        if first.bytes != bytes {
            let why = first.difference(A::VERSION);
            return Err(format!("in entry {index} ({command:?}), the reply {reply:?} {why}"));
        }
        Ok(())
    }

    /// Returns the encoding of a state that passes.
    fn check_state<A: Bounded>(
        &self,
        index: u64,
        version: u8,
        state: &A,
        is_valid: bool,
    ) -> Result<Vec<u8>, String> {
        if !is_valid {
            return Err("breaks the invariant".into());
        }
        let (seen, mut bytes) = (&mut *self.seen.borrow_mut(), Bytes(Vec::new()));
        if state.write_snapshot_for(version, &mut bytes).is_err() || bytes.0.len() > A::STATE_BYTES {
            return Err(format!("has no encoding within its `MaxSize` for version {version}"));
        }
        let Bytes(bytes) = bytes;
        if let Some((first_version, first)) = seen.states.get(&index) {
            let is_equal = *first_version == version && first.bytes == bytes;
            return if is_equal { Ok(bytes) } else { Err(first.difference(A::VERSION)) };
        }
        seen.states.insert(index, (version, self.value::<A>(state, &bytes)));
        if seen
            .update
            .is_some_and(|update| version == update.old_version && !(update.new_decodes_state)(&bytes))
        {
            return Err("does not decode in the new release; is `encode` or `decode` forgotten?".into());
        }
        codec::check_readable(&|sink| state.write_snapshot_for(version, sink), &|bytes| {
            A::restore(bytes).is_ok()
        })
        .map_err(|error| format!("does not decode again, because {error}"))?;
        Ok(bytes)
    }

    fn value<A: Bounded>(&self, value: &dyn Debug, bytes: &[u8]) -> Value {
        Value { at: self.at, release: A::VERSION, bytes: bytes.to_vec(), text: format!("{value:?}") }
    }

    pub(super) fn report(&self, checked: Result<(), String>) {
        if let Err(why) = checked {
            self.seen.borrow_mut().violation.get_or_insert(format!("board {}: {why}", self.at + 1));
        }
    }
}

/// The radio simulator builds the core as a chip does, without the feature `alloc` and its sinks.
struct Bytes(Vec<u8>);

impl codec::Sink for Bytes {
    fn put(&mut self, bytes: &[u8]) -> Result<(), codec::BufferFull> {
        self.0.extend(bytes);
        Ok(())
    }
}

/// Empty for a value without an encoding.
fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Bytes(Vec::new());
    codec::encode(value, &mut bytes).map(|()| bytes.0).unwrap_or_default()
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
