//! The rules for ended sagas in a table that keeps only their outcomes.

use super::{SagaTable, State, VERSION_WITH_OUTCOMES};
use crate::base::rows::Rows;
use crate::codec::{BufferFull, Malformed, Sink, encode, encode_numbers};
use crate::lock_service::snapshot::encode_rows;
use crate::saga::outcomes::{OutcomeTotals, Outcomes, PlanHash, SharedOutcomes};
use crate::saga::progress::Saga;
use crate::saga::{Command, Decision, Reply, Text};
use crate::space::HeapOnly;
use crate::{Application, CommandIndex, EntryMeta, Snapshot, Space, Timestamp};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

#[derive(Debug)]
pub(super) struct Ended<S: Space, T: Text, const LENGTH: usize> {
    /// `None` before the first [`Command::KeepOutcomes`].
    outcomes: Option<Outcomes>,
    /// During a recovery, the sagas that have ended in the replay. Snapshots omit them.
    replayed: Option<BTreeMap<T, Saga<S, T, LENGTH>>>,
    /// The last entry that has decided a saga whose payloads are gone. Snapshots omit it.
    last_final_decision: CommandIndex,
}

/// A table at one moment, for another thread.
pub(super) struct FrozenTable {
    /// The snapshot up to the outcomes.
    head: Vec<u8>,
    outcomes: SharedOutcomes,
}

impl<S: Space, T: Text, const STEPS: usize, const LENGTH: usize> SagaTable<S, T, STEPS, LENGTH> {
    /// The number, the size and the limit of the outcomes. `None` before [`Command::KeepOutcomes`].
    pub fn outcome_totals(&self) -> Option<OutcomeTotals> {
        self.outcomes().map(Outcomes::totals)
    }

    /// Returns true if only the outcome of this saga is left.
    pub fn has_outcome(&self, name: &T) -> bool {
        self.outcomes().is_some_and(|outcomes| outcomes.get(name).is_some())
    }

    /// Returns true if a start at this time finds a saga with its name. Unlike [`contains`](Self::contains),
    /// this ignores an outcome that has expired, and waits for its removal.
    pub fn is_taken(&self, now: Timestamp, name: &T) -> bool {
        let outcome = || self.outcomes()?.get(name);
        self.find(name).is_some() || outcome().is_some_and(|outcome| outcome.ending().kept_until > now)
    }

    /// Bills an outcome to one of the host's users, who are numbered from 1. Snapshots carry the owner, so
    /// each replica has to make this call in the same entry.
    pub fn assign_outcome(&mut self, name: &T, owner: u32) {
        if let Some(outcomes) = self.outcomes_mut() {
            outcomes.assign(name, owner);
        }
    }

    /// The [size](OutcomeTotals::bytes) of the outcomes of each [owner](Self::assign_outcome) that has any.
    pub fn outcome_bytes_by_owner(&self) -> &BTreeMap<u32, u64> {
        self.outcomes().map_or(const { &BTreeMap::new() }, Outcomes::owned_bytes)
    }

    /// Begins a recovery. Call this before the replay of a log whose end may not be committed, and
    /// [`doubt_decisions_after`](Self::doubt_decisions_after) after it.
    ///
    /// A saga that has ended in such entries returns to doubt, and then needs its payloads. So the table
    /// retains them meanwhile. The results of commands are the same.
    pub fn begin_recovery(&mut self) {
        if let Some(ended) = self.ended.get_mut() {
            ended.replayed.get_or_insert_default();
        }
    }

    /// Writes the bytes that replicas hash to compare their tables: the snapshot, with a checksum in the
    /// place of the outcomes. So the cost depends only on the running sagas.
    ///
    /// # Errors
    /// The sink is full.
    pub fn write_for_digest(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        let Some(outcomes) = self.outcomes() else { return self.write_snapshot(sink) };
        self.write_head(sink)?;
        encode_numbers(&[outcomes.totals().max_bytes, outcomes.checksum()], sink)
    }

    /// Sets the limit of the outcomes. The first call replaces the sagas that have already ended.
    pub(super) fn keep_outcomes(&mut self, now: EntryMeta, max_bytes: u64, overrides: bool) {
        let Some(ended) = self.ended.get_mut() else { return };
        let is_first = ended.outcomes.is_none();
        if is_first || overrides {
            ended.outcomes.get_or_insert_default().set_limit(max_bytes);
        }

        if is_first {
            let ended = self.sagas.all().filter(|saga| matches!(saga.state, State::Ended { .. }));
            for name in Vec::from_iter(ended.map(|saga| saga.name.clone())) {
                self.update(now, &name, |_| ());
            }
        }
    }

    /// Answers a command about a saga that has only its outcome, as the whole saga would. Also refuses a new
    /// saga while the outcomes are at their limit. `None` leaves the command to the running sagas.
    pub(super) fn apply_to_outcome(
        &mut self,
        now: EntryMeta,
        command: &Command<T, LENGTH>,
    ) -> Option<Reply<T>> {
        let name = command.saga().filter(|name| self.outcomes().is_some() && self.find(name).is_none())?;
        let outcomes = self.outcomes_mut()?;
        let ending = outcomes.get(name).map(|outcome| outcome.ending());
        let accepted_if = |is_accepted, refusal| if is_accepted { Reply::Accepted } else { refusal };

        match command {
            Command::Start { steps, pivot, .. } => {
                // Rule saga.outcome.repeat: A start has no effect while the saga of that name is kept.
                let kept = ending.filter(|ending| ending.kept_until > now.time);
                if let Some(ending) = kept {
                    let is_repeated = ending.plan == PlanHash::of(steps.iter(), *pivot);
                    return Some(if is_repeated { Reply::Started } else { Reply::Exists });
                }

                // The outcome may have expired together with more than the last entries could remove.
                if ending.is_some() {
                    outcomes.remove(name);
                }
                // Rule saga.outcome.limit: An end cannot be refused, so the limit refuses starts.
                let is_full = outcomes.totals().is_full();
                is_full.then_some(Reply::Full)
            }
            Command::Answer { token, .. } => {
                Some(accepted_if(ending?.answered == Some(*token), Reply::Stale))
            }
            Command::Abort { .. } => Some(accepted_if(ending?.decision == Decision::Abort, Reply::TooLate)),
            Command::Resolve { decision, .. } => {
                Some(accepted_if(ending?.decision == *decision, Reply::Stale))
            }
            Command::Claim { .. } | Command::Renew { .. } | Command::KeepOutcomes { .. } => None,
        }
    }

    /// Stores the outcome of a saga that has ended, and has left the running sagas.
    pub(super) fn store_outcome(&mut self, saga: Saga<S, T, LENGTH>) {
        let Some(ended) = self.ended.get_mut() else { return };
        let (Some(outcomes), Some(outcome)) = (&mut ended.outcomes, saga.outcome()) else { return };
        outcomes.insert(outcome);

        match &mut ended.replayed {
            Some(replayed) => drop(replayed.insert(saga.name.clone(), saga)),
            None => ended.last_final_decision = ended.last_final_decision.max(saga.decided_in),
        }
    }

    /// Ends a recovery. Each saga that an entry after `committed` has decided replaces its outcome, even if
    /// the running sagas then exceed their limit.
    pub(super) fn reopen_decided_after(&mut self, committed: CommandIndex) {
        let Some(ended) = self.ended.get_mut() else { return };
        assert!(ended.last_final_decision <= committed, "`begin_recovery` precedes the replay of a log");
        let (Some(replayed), Some(outcomes)) = (ended.replayed.take(), &mut ended.outcomes) else { return };

        for saga in replayed.into_values() {
            // Rule saga.outcome.doubt: An end that may not be committed is no outcome.
            let is_uncommitted = saga.decided_in > committed;
            if is_uncommitted && outcomes.remove(&saga.name).is_some() {
                self.step_count += saga.steps.len();
                let inserted = self.sagas.insert_sorted(saga);
                assert!(inserted.is_ok(), "rows on the heap grow");
            }
        }
    }

    pub(super) fn outcomes(&self) -> Option<&Outcomes> {
        self.ended.get()?.outcomes.as_ref()
    }

    pub(super) fn outcomes_mut(&mut self) -> Option<&mut Outcomes> {
        self.ended.get_mut()?.outcomes.as_mut()
    }

    /// `None` unless the table keeps outcomes.
    pub(super) fn frozen(&self) -> Option<FrozenTable> {
        let outcomes = self.outcomes()?.share();
        let mut head = Vec::new();
        self.write_head(&mut head).ok()?;
        Some(FrozenTable { head, outcomes })
    }

    pub(super) fn write_head(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        encode(&VERSION_WITH_OUTCOMES, sink)?;
        encode_rows(&self.sagas, sink)
    }

    /// Reads the outcomes that follow the running sagas in a snapshot of this version.
    pub(super) fn load_outcomes(&mut self, version: u8, input: &mut &[u8]) -> Result<(), Malformed> {
        let outcomes = (version == VERSION_WITH_OUTCOMES)
            .then(|| Outcomes::decode::<T, LENGTH>(input, |name| self.has_row(name)))
            .transpose()?;
        if let Some(ended) = self.ended.get_mut() {
            *ended = Ended { outcomes, ..Ended::default() };
        }
        Ok(())
    }

    /// Checks a snapshot with outcomes, without the memory for them.
    pub(super) fn check_snapshot(mut input: &[u8]) -> Result<(), Malformed> {
        let mut table = Self::default();
        if table.load_rows(&mut input)? != VERSION_WITH_OUTCOMES {
            return Err(Malformed::Content);
        }
        Outcomes::visit_encoded::<T, LENGTH>(&mut input, |name| table.has_row(name), |_| ())?;

        if let Some(ended) = table.ended.get_mut() {
            ended.outcomes = Some(Outcomes::default());
        }
        table.finish_loading(input)
    }

    fn has_row(&self, name: &[u8]) -> bool {
        self.sagas.search(|saga| (*saga.name).cmp(name)).is_some()
    }
}

impl Snapshot for FrozenTable {
    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        sink.put(&self.head)?;
        self.outcomes.encode(sink)
    }
}

impl<S: Space, T: Text, const LENGTH: usize> Default for Ended<S, T, LENGTH> {
    fn default() -> Self {
        Self { outcomes: None, replayed: None, last_final_decision: CommandIndex::default() }
    }
}
