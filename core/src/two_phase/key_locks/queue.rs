//! Request queues: the requests for each key, oldest first.

use super::Mode;
use crate::space::List;
use crate::{TxId, TxTimestamp};
use core::borrow::Borrow;

/// Order of transactions: an older timestamp goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Priority {
    pub(super) timestamp: TxTimestamp,
    pub(super) tx: TxId,
}

/// Request of a transaction for one key, granted or waiting.
#[derive(Debug)]
pub(super) struct LockRequest<K> {
    pub(super) key: K,
    pub(super) priority: Priority,
    pub(super) mode: Mode,
}

/// The queue of a key, and the position of its first request.
pub(super) fn queue_of<'r, K: Borrow<Q>, Q: Ord + ?Sized>(
    requests: &'r [LockRequest<K>],
    key: &Q,
) -> (usize, &'r [LockRequest<K>]) {
    let first = requests.partition_point(|request| request.key.borrow() < key);
    let from_first = requests.get(first..).unwrap_or_default();
    // The end of the queue is found by a linear search, which is faster than a binary search for short
    // queues.
    let len = from_first.iter().take_while(|request| request.key.borrow() == key).count();
    (first, from_first.get(..len).unwrap_or_default())
}

/// Queues with requests of more than one transaction.
pub(super) fn contended_queues<K: Ord>(
    requests: &[LockRequest<K>],
) -> impl Iterator<Item = &[LockRequest<K>]> {
    requests.chunk_by(|left, right| left.key == right.key).filter(|queue| queue.len() > 1)
}

/// Returns whether another transaction blocks a request. The blocker is an older transaction with a
/// conflicting request, or a younger one that holds a conflicting lock. The request itself may already be in
/// the queue.
pub(super) fn is_blocked<K>(
    queue: &[LockRequest<K>],
    request: &LockRequest<K>,
    holds: impl Fn(TxId) -> bool,
) -> bool {
    let mut conflicting =
        queue.iter().filter(|other| other.priority != request.priority && other.mode.conflicts(request.mode));
    // Rule locks.order: A request waits for conflicting older requests, and for younger ones only if they
    // hold a lock.
    conflicting.any(|other| other.priority < request.priority || holds(other.priority.tx))
}

/// Sorts the requests from `first` on by key. They belong to one transaction. Of several requests for the
/// same key, only the one with the strictest mode remains.
pub(super) fn sort_and_dedup<K: Ord>(requests: &mut impl List<LockRequest<K>>, first: usize) {
    let Some(new_requests) = requests.get_mut(first..) else { return };
    // The modes are compared in reverse, so that the strictest one comes first.
    // Rule locks.mode: A key that is requested twice is locked in the stricter mode.
    new_requests.sort_unstable_by(|left, right| (&left.key, right.mode).cmp(&(&right.key, left.mode)));

    // Move the first request for each key to the front, then drop the duplicates that remain at the end.
    let mut last_kept = 0;
    for position in 1..new_requests.len() {
        let key_at = |position: usize| new_requests.get(position).map(|request| &request.key);
        if key_at(position) != key_at(last_kept) {
            last_kept += 1;
            new_requests.swap(last_kept, position);
        }
    }

    let len = (first + last_kept + 1).min(requests.len());
    while requests.len() > len {
        let _ = requests.remove(requests.len() - 1);
    }
}

/// Merges two sorted runs in place. The second begins at `second_start`. Simplified from Kim and Kutzner,
/// *Stable minimum storage merging by symmetric comparisons*, 2004. The recursion depth is logarithmic in the
/// length of the second run.
pub(super) fn merge_sorted<K: Ord>(requests: &mut [LockRequest<K>], second_start: usize) {
    let middle = second_start + (requests.len() - second_start) / 2;
    let Some(first_run) = requests.get(..second_start) else { return };
    let Some(pivot) = requests.get(middle) else { return };

    // The pivot is the middle request of the second run. The rotation moves the requests of the first run
    // that sort after the pivot behind it, which leaves the pivot at its final position.
    let insertion_point =
        first_run.partition_point(|request| (&request.key, request.priority) < (&pivot.key, pivot.priority));
    let moved_count = second_start - insertion_point;
    if let Some(between) = requests.get_mut(insertion_point..=middle) {
        between.rotate_left(moved_count);
    }

    // Each side of the pivot now consists of two sorted runs again.
    let (before, after) = requests.split_at_mut(middle - moved_count);
    merge_sorted(before, insertion_point);
    if let Some((_, after)) = after.split_first_mut() {
        merge_sorted(after, moved_count);
    }
}
