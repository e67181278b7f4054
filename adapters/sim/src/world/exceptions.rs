//! Exceptions to invariants, which a campaign counts so that none hides a defect unseen.

use std::cell::RefCell;
use std::collections::BTreeSet;

thread_local!(static MADE: RefCell<BTreeSet<&'static str>> = const { RefCell::new(BTreeSet::new()) });

/// Returns `applies`. If that is true, the [outcome](crate::Outcome::exceptions) lists the exception.
///
/// `exception` names an injected fault and its tolerated effect, as in `"full disk: a node without a log
/// stops"`. `applies` has to rest on the simulator's record of that fault, because a defective node would
/// excuse itself. Call this last in a condition, so that it counts only if the check would fail without it.
#[must_use]
pub fn excused(applies: bool, exception: &'static str) -> bool {
    if applies {
        MADE.with_borrow_mut(|made| made.insert(exception));
    }
    applies
}

/// Returns the result of a run, and the exceptions that its checks have made.
pub(crate) fn collect<T>(run: impl FnOnce() -> T) -> (T, BTreeSet<&'static str>) {
    let outer = MADE.take();
    let result = run();
    (result, MADE.replace(outer))
}
