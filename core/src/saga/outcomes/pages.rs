//! Outcomes in the order of their names, in pages that copies share.

use super::Outcome;
use crate::base::rows::{Positions, Row, Rows, Tree};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Ordering;
use core::fmt;

/// Maximum number of outcomes in a page. Two neighbours together have more than half as many.
const PAGE_OUTCOMES: usize = 256;

#[derive(Default)]
pub(super) struct Pages(Tree<Page, { usize::MAX }>);

/// At least one outcome. A change copies the page while a snapshot still refers to it.
#[derive(Clone, Debug)]
pub(super) struct Page(Arc<Vec<Outcome>>);

impl Page {
    pub(super) fn outcomes(&self) -> &[Outcome] {
        &self.0
    }

    fn first_name(&self) -> Option<&[u8]> {
        self.0.first().map(Outcome::name)
    }

    fn search(&self, name: &[u8]) -> Result<usize, usize> {
        self.0.binary_search_by(|outcome| outcome.name().cmp(name))
    }
}

impl Row for Page {
    fn compare(&self, other: &Self) -> Ordering {
        self.first_name().cmp(&other.first_name())
    }
}

impl Pages {
    /// The outcomes have to be sorted by name, without duplicates.
    pub(super) fn from_sorted(outcomes: &[Outcome]) -> Self {
        let mut pages = Self::default();
        for page in outcomes.chunks(PAGE_OUTCOMES) {
            pages.add_page(pages.0.count(), page.into());
        }
        pages
    }

    /// Adds an outcome with a new name.
    pub(super) fn insert(&mut self, outcome: Outcome) {
        if self.0.count() == 0 {
            return self.add_page(0, Vec::from([outcome]));
        }

        let position = self.position_for(outcome.name());
        let upper_half = self.0.update(position, |page| {
            let (Ok(at) | Err(at)) = page.search(outcome.name());
            let outcomes = Arc::make_mut(&mut page.0);
            outcomes.insert(at, outcome);

            (outcomes.len() > PAGE_OUTCOMES).then(|| {
                let upper_half = outcomes.split_off(PAGE_OUTCOMES / 2 + 1);
                outcomes.shrink_to_fit();
                upper_half
            })
        });
        if let Some(upper_half) = upper_half.flatten() {
            self.add_page(position + 1, upper_half);
        }
    }

    pub(super) fn remove(&mut self, name: &[u8]) -> Option<Outcome> {
        let position = self.position_for(name);
        let at = self.0.at(position)?.search(name).ok()?;
        let outcome = self.0.update(position, |page| {
            let outcomes = Arc::make_mut(&mut page.0);
            let outcome = outcomes.remove(at);
            if outcomes.capacity() > 3 * outcomes.len() {
                outcomes.shrink_to_fit();
            }
            outcome
        });

        if self.0.at(position).is_some_and(|page| page.0.is_empty()) {
            self.0.remove_at(position);
        } else {
            self.join_with_next(position);
        }
        if let Some(previous) = position.checked_sub(1) {
            self.join_with_next(previous);
        }
        outcome
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<&Outcome> {
        let page = self.0.at(self.position_for(name))?;
        page.0.get(page.search(name).ok()?)
    }

    /// The outcomes whose names sort after `after`, or all.
    pub(super) fn after<'p>(&'p self, after: Option<&[u8]>) -> impl Iterator<Item = &'p Outcome> + use<'p> {
        let position = after.map_or(0, |name| self.position_for(name));
        let first_page = self.0.at(position).map_or(&[][..], Page::outcomes);
        let skipped = first_page.partition_point(|outcome| Some(outcome.name()) <= after);
        self.0.range(position..self.0.count()).flat_map(Page::outcomes).skip(skipped)
    }

    /// A copy that later changes leave alone. It takes one step for each page.
    pub(super) fn share(&self) -> Vec<Page> {
        self.0.all().cloned().collect()
    }

    /// The position of the only page that may have this name.
    fn position_for(&self, name: &[u8]) -> usize {
        self.0.bisect(|page| page.first_name() <= Some(name)).saturating_sub(1)
    }

    fn add_page(&mut self, position: usize, outcomes: Vec<Outcome>) {
        let inserted = self.0.insert_at(position, Page(Arc::new(outcomes)));
        assert!(inserted.is_ok(), "memory ends before the pages do");
    }

    /// Joins two neighbours if they fill at most half a page.
    fn join_with_next(&mut self, position: usize) {
        let (Some(page), Some(next)) = (self.0.at(position), self.0.at(position + 1)) else { return };
        if page.0.len() + next.0.len() <= PAGE_OUTCOMES / 2 {
            let joined = Page(Arc::new([page.outcomes(), next.outcomes()].concat()));
            self.0.remove_at(position + 1);
            self.0.update(position, |page| *page = joined);
        }
    }
}

/// Equal sets look alike, whatever their history.
impl fmt::Debug for Pages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.after(None)).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Rng;
    use alloc::collections::BTreeSet;

    fn outcome(name: [u8; 2]) -> Outcome {
        Outcome::from_checked(&[2, name[0], name[1]])
    }

    #[test]
    fn pages_act_as_a_set_and_stay_filled() {
        let mut rng = Rng::new(1);
        let mut pages = Pages::default();
        let mut expected = BTreeSet::new();

        for round in 0..24_000 {
            let name = (rng.below(2000) as u16).to_be_bytes();
            if round < 4000 {
                if expected.insert(name) {
                    pages.insert(outcome(name));
                }
            } else {
                assert_eq!(pages.remove(&name), expected.take(&name).map(outcome));
            }

            assert_eq!(pages.get(&name).is_some(), expected.contains(&name));
            let next = expected.range(name..).find(|other| **other != name);
            assert_eq!(pages.after(Some(&name)).next(), next.copied().map(outcome).as_ref());
            assert!(pages.0.count() <= 1 + expected.len() / (PAGE_OUTCOMES / 4));
            if round % 1000 == 0 {
                assert!(pages.after(None).map(Outcome::name).eq(&expected));
            }
        }
    }
}
