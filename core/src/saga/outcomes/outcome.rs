//! What remains of one saga after its end.

use crate::codec::{Malformed, decode, encode};
use crate::lock_service::Token;
use crate::saga::{Decision, SagaStatus, SagaSummary, Step, StepState, StepStatus, Text};
use crate::{Timestamp, codec};
use alloc::sync::Arc;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The memory of an outcome beside its encoding: its allocation, and its places in a page and among the
/// expiries.
const OVERHEAD_BYTES: u64 = 128;

/// An ended saga in one allocation, encoded as in a snapshot: its name, its [`Ending`], and its steps without
/// their payloads.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::saga) struct Outcome(Arc<[u8]>);

/// The fields of an outcome that commands read.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::saga) struct Ending {
    pub(in crate::saga) decision: Decision,
    pub(in crate::saga) has_timed_out: bool,
    pub(in crate::saga) kept_until: Timestamp,
    /// Token of the last attempt that was answered, so that a repeated answer gets the same reply.
    pub(in crate::saga) answered: Option<Token>,
    pub(in crate::saga) plan: PlanHash,
    /// Zero, unless the host has assigned the outcome to one of its users.
    pub(in crate::saga) owner: u32,
}

/// A hash of the steps and the pivot of a saga, by which a repeated start is told from another saga.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::saga) struct PlanHash([u8; 8]);

/// The queue, the status, the result and the error of a step.
type StepOutcome<T> = (T, StepStatus, Option<T>, Option<T>);

impl PlanHash {
    pub(in crate::saga) fn of<'s, T: Text>(
        steps: impl Iterator<Item = &'s Step<T>>,
        pivot: Option<u32>,
    ) -> Self {
        let steps = Vec::from_iter(steps);
        Self(codec::continue_digest(0, &encoded(&(steps, pivot))).to_le_bytes())
    }
}

impl Outcome {
    pub(in crate::saga) fn new<T: Text>(name: &T, ending: Ending, steps: &[StepState<T>]) -> Self {
        let steps = steps.iter().map(|state| (&state.step.queue, state.status, &state.result, &state.error));
        Self(encoded(&(name, ending, Vec::from_iter(steps))).into())
    }

    /// The bytes have to be those that [`split_first`](Self::split_first) has accepted.
    pub(super) fn from_checked(bytes: &[u8]) -> Self {
        Self(bytes.into())
    }

    /// Takes one outcome from the input, without a copy. Returns its name and all its bytes.
    pub(super) fn split_first<'i, T: Text, const LENGTH: usize>(
        input: &mut &'i [u8],
    ) -> Result<(&'i [u8], &'i [u8]), Malformed> {
        let whole = *input;
        let _: (T, Ending, heapless::Vec<StepOutcome<T>, LENGTH>) = decode(input)?;

        let bytes = whole.get(..whole.len() - input.len()).ok_or(Malformed::Content)?;
        Ok((decode(&mut &*bytes)?, bytes))
    }

    pub(super) fn with_owner(&self, owner: u32) -> Self {
        let mut steps = self.bytes();
        let (name, ending): (&[u8], Ending) = decoded(&mut steps);
        Self([&encoded(&(name, Ending { owner, ..ending })), steps].concat().into())
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// The size that counts towards the limit. It is the same on each platform.
    pub(super) fn size_bytes(&self) -> u64 {
        self.0.len() as u64 + OVERHEAD_BYTES
    }

    pub(super) fn name(&self) -> &[u8] {
        decoded(&mut self.bytes())
    }

    pub(in crate::saga) fn ending(&self) -> Ending {
        let (_, ending): (&[u8], _) = decoded(&mut self.bytes());
        ending
    }

    pub(in crate::saga) fn summary<T: Text>(&self) -> SagaSummary<T> {
        let (saga, Ending { decision, has_timed_out, .. }) = decoded(&mut self.bytes());
        let status = match decision {
            Decision::Commit => SagaStatus::Done,
            Decision::Abort => SagaStatus::Undone,
        };
        SagaSummary { saga, status, attempts: 0, worker: None, has_timed_out }
    }

    /// The steps, with empty payloads.
    pub(in crate::saga) fn steps<T: Text>(&self) -> impl Iterator<Item = StepState<T>> {
        let (_, _, steps): (&[u8], Ending, Vec<StepOutcome<T>>) = decoded(&mut self.bytes());
        let empty: T = decoded(&mut &[0][..]);
        steps.into_iter().map(move |(queue, status, result, error)| StepState {
            step: Step { queue, payload: empty.clone() },
            status,
            result,
            error,
        })
    }
}

fn encoded(item: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    let written = encode(item, &mut bytes);
    assert!(written.is_ok(), "a vector is never full");
    bytes
}

fn decoded<'i, T: Deserialize<'i>>(input: &mut &'i [u8]) -> T {
    decode(input).unwrap_or_else(|_| unreachable!("an outcome is checked, and a text encodes as its bytes"))
}
