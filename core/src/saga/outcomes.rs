//! The outcomes of ended sagas, which outnumber the running sagas by far.
//!
//! Each operation takes logarithmic time. A snapshot shares the outcomes with the table, and a digest reads
//! only their checksum.

mod outcome;
mod pages;

pub(super) use outcome::{Ending, Outcome, PlanHash};

use super::query::merge_by;
use super::{Decision, SagaStatus, Text};
use crate::Timestamp;
use crate::codec::{BufferFull, Malformed, Sink, continue_digest, decode_numbers, encode_numbers};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use pages::{Page, Pages};

/// Maximum number of expired outcomes that one entry removes. Later entries remove the others.
pub const EXPIRIES_PER_ENTRY: usize = 1024;

/// How much of its capacity for outcomes a saga table uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutcomeTotals {
    /// Number of outcomes.
    pub count: u64,
    /// Their size: that of their encodings, and 128 bytes for each. This is about their memory.
    pub bytes: u64,
    /// The size from which the table refuses new sagas.
    pub max_bytes: u64,
}

impl OutcomeTotals {
    /// Returns true if the table refuses new sagas. Running sagas still end, and add their outcomes.
    pub const fn is_full(self) -> bool {
        self.bytes >= self.max_bytes
    }
}

#[derive(Debug, Default)]
pub(super) struct Outcomes {
    done: Pages,
    undone: Pages,
    expiries: BTreeSet<(Timestamp, Outcome)>,
    totals: OutcomeTotals,
    /// The size of the outcomes of each owner other than zero.
    owned_bytes: BTreeMap<u32, u64>,
    /// The sum of the digests of all outcomes.
    checksum: u64,
}

/// The outcomes at one moment, for another thread.
pub(super) struct SharedOutcomes {
    done: Vec<Page>,
    undone: Vec<Page>,
    totals: OutcomeTotals,
}

impl Outcomes {
    pub(super) const fn set_limit(&mut self, max_bytes: u64) {
        self.totals.max_bytes = max_bytes;
    }

    /// Adds an outcome with a new name, also beyond the limit.
    pub(super) fn insert(&mut self, outcome: Outcome) {
        let ending = self.count_in(&outcome);
        self.expiries.insert((ending.kept_until, outcome.clone()));
        match ending.decision {
            Decision::Commit => self.done.insert(outcome),
            Decision::Abort => self.undone.insert(outcome),
        }
    }

    pub(super) fn remove(&mut self, name: &[u8]) -> Option<Outcome> {
        let outcome = self.done.remove(name).or_else(|| self.undone.remove(name))?;
        let ending = self.count_out(&outcome);
        self.expiries.remove(&(ending.kept_until, outcome.clone()));
        Some(outcome)
    }

    pub(super) fn assign(&mut self, name: &[u8], owner: u32) {
        if let Some(outcome) = self.remove(name) {
            self.insert(outcome.with_owner(owner));
        }
    }

    pub(super) fn expire(&mut self, now: Timestamp) {
        // Rule saga.outcome.expiry: One entry removes a bounded number of outcomes.
        let limit = EXPIRIES_PER_ENTRY;
        let expired = self.expiries.iter().take_while(|(kept_until, _)| *kept_until <= now).take(limit);
        for outcome in Vec::from_iter(expired.map(|(_, outcome)| outcome.clone())) {
            self.remove(outcome.name());
        }
    }

    fn count_in(&mut self, outcome: &Outcome) -> Ending {
        self.totals.count += 1;
        self.totals.bytes += outcome.size_bytes();
        self.checksum = self.checksum.wrapping_add(continue_digest(0, outcome.bytes()));

        let ending = outcome.ending();
        if ending.owner != 0 {
            *self.owned_bytes.entry(ending.owner).or_default() += outcome.size_bytes();
        }
        ending
    }

    fn count_out(&mut self, outcome: &Outcome) -> Ending {
        self.totals.count -= 1;
        self.totals.bytes -= outcome.size_bytes();
        self.checksum = self.checksum.wrapping_sub(continue_digest(0, outcome.bytes()));

        let ending = outcome.ending();
        if let Some(bytes) = self.owned_bytes.remove(&ending.owner)
            && bytes > outcome.size_bytes()
        {
            self.owned_bytes.insert(ending.owner, bytes - outcome.size_bytes());
        }
        ending
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<&Outcome> {
        self.done.get(name).or_else(|| self.undone.get(name))
    }

    /// The outcomes with this status, or all, whose names sort after `after`.
    pub(super) fn list<'o>(
        &'o self,
        status: Option<SagaStatus>,
        after: Option<&[u8]>,
    ) -> impl Iterator<Item = &'o Outcome> + use<'o> {
        let list = |pages: &'o Pages, listed| {
            status.is_none_or(|status| status == listed).then(|| pages.after(after)).into_iter().flatten()
        };
        in_order(list(&self.done, SagaStatus::Done), list(&self.undone, SagaStatus::Undone))
    }

    pub(super) fn deadline(&self) -> Option<Timestamp> {
        self.expiries.first().map(|(kept_until, _)| *kept_until)
    }

    pub(super) const fn totals(&self) -> OutcomeTotals {
        self.totals
    }

    pub(super) const fn owned_bytes(&self) -> &BTreeMap<u32, u64> {
        &self.owned_bytes
    }

    pub(super) const fn checksum(&self) -> u64 {
        self.checksum
    }

    pub(super) fn share(&self) -> SharedOutcomes {
        SharedOutcomes { done: self.done.share(), undone: self.undone.share(), totals: self.totals }
    }

    /// Reads what [`SharedOutcomes::encode`] has written. No outcome may have a name that `is_taken`.
    pub(super) fn decode<T: Text, const LENGTH: usize>(
        input: &mut &[u8],
        is_taken: impl Fn(&[u8]) -> bool,
    ) -> Result<Self, Malformed> {
        let mut outcomes = Self::default();
        let mut done = Vec::new();
        let mut undone = Vec::new();
        let mut expiries = Vec::new();

        let max_bytes = Self::visit_encoded::<T, LENGTH>(input, is_taken, |bytes| {
            let outcome = Outcome::from_checked(bytes);
            let ending = outcomes.count_in(&outcome);
            expiries.push((ending.kept_until, outcome.clone()));
            match ending.decision {
                Decision::Commit => done.push(outcome),
                Decision::Abort => undone.push(outcome),
            }
        })?;

        outcomes.set_limit(max_bytes);
        let [done, undone] = [done, undone].map(|sorted| Pages::from_sorted(&sorted));
        Ok(Self { done, undone, expiries: expiries.into_iter().collect(), ..outcomes })
    }

    /// Checks an encoding as [`decode`](Self::decode) does, and visits each outcome. Returns the limit.
    pub(super) fn visit_encoded<T: Text, const LENGTH: usize>(
        input: &mut &[u8],
        is_taken: impl Fn(&[u8]) -> bool,
        mut visit: impl FnMut(&[u8]),
    ) -> Result<u64, Malformed> {
        let [max_bytes, count] = decode_numbers(input)?;
        let mut previous = None;
        // A count beyond the input fails at the input's end.
        for _ in 0..count {
            let (name, bytes) = Outcome::split_first::<T, LENGTH>(input)?;
            if Some(name) <= previous || is_taken(name) {
                return Err(Malformed::Content);
            }
            previous = Some(name);
            visit(bytes);
        }
        Ok(max_bytes)
    }
}

impl SharedOutcomes {
    /// Encodes the limit, the number of outcomes, and the outcomes in the order of their names.
    pub(super) fn encode(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        encode_numbers(&[self.totals.max_bytes, self.totals.count], sink)?;
        let [done, undone] = [&self.done, &self.undone].map(|pages| pages.iter().flat_map(Page::outcomes));
        in_order(done, undone).try_for_each(|outcome| sink.put(outcome.bytes()))
    }
}

fn in_order<'o>(
    done: impl Iterator<Item = &'o Outcome>,
    undone: impl Iterator<Item = &'o Outcome>,
) -> impl Iterator<Item = &'o Outcome> {
    merge_by(done, undone, |done, undone| done.name() < undone.name())
}
