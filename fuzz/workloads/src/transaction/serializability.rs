//! Checks that the operations are strictly serializable.
//!
//! The order of the writers of each account is known, and so is the last writer that each reader saw. This
//! gives a precedence graph: a writer precedes its readers, and a reader precedes the next writer. An
//! operation that completed precedes those that started later. The history is strictly serializable if and
//! only if this graph has no cycle (Adya; Herlihy and Wing).

use super::operation::{Operation, OperationKind, OperationResult};
use super::write_history::WriteHistory;
use quorate::{GroupId, Instant};
use quorate_sim::{BrokenInvariant, Check};
use std::collections::BTreeMap;

/// The precedence graph. It has a node for each operation, then one for each completion time.
struct PrecedenceGraph {
    edges: Vec<Vec<usize>>,
}

/// Checks all operations against the order of writes and against real time.
pub(super) fn check(operations: &BTreeMap<u64, Operation>, ledger: &WriteHistory) -> Check {
    let has_effect = |operation: &&Operation| match operation.result {
        OperationResult::Succeeded(_) => true,
        OperationResult::Failed => false,
        OperationResult::Pending | OperationResult::Unknown => operation
            .deltas()
            .any(|(group, account, _)| ledger.version(operation.tag, group, account).is_some()),
    };
    let all: Vec<&Operation> = operations.values().filter(has_effect).collect();
    let place: BTreeMap<u64, usize> =
        all.iter().enumerate().map(|(at, operation)| (operation.tag, at)).collect();
    let mut completion_times: Vec<Instant> =
        all.iter().filter_map(|operation| operation.completed_at).collect();
    completion_times.sort_unstable();
    completion_times.dedup();
    let mut order = PrecedenceGraph { edges: vec![Vec::new(); all.len() + completion_times.len()] };
    for (_, writers) in ledger.iter() {
        for pair in writers.windows(2) {
            order.add_edge(place.get(&pair[0]).copied(), place.get(&pair[1]).copied());
        }
    }
    let writers: BTreeMap<(GroupId, u8), &[u64]> = ledger.iter().collect();
    let writer = |group, account, version: u64| {
        let tag = writers.get(&(group, account))?.get(version.checked_sub(1)? as usize)?;
        place.get(tag).copied()
    };
    for (at, operation) in all.iter().enumerate() {
        let reported =
            if let OperationResult::Succeeded(seen) = &operation.result { seen.as_slice() } else { &[] };
        for (group, seen) in reported {
            let saw = writer(*group, seen.account, seen.version);
            if saw != Some(at) {
                order.add_edge(saw, Some(at));
                order.add_edge(Some(at), writer(*group, seen.account, seen.version + 1));
            }
        }
        if let Some(completed_at) = operation.completed_at {
            let time = completion_times.partition_point(|time| *time < completed_at);
            order.add_edge(Some(at), Some(all.len() + time));
        }
        if let Some(earlier) =
            completion_times.partition_point(|time| *time < operation.invoked_at).checked_sub(1)
        {
            order.add_edge(Some(all.len() + earlier), Some(at));
        }
    }
    for time in 1..completion_times.len() {
        order.add_edge(Some(all.len() + time - 1), Some(all.len() + time));
    }
    let Some(cycle) = order.find_cycle() else { return Ok(()) };
    let names = cycle.iter().filter_map(|at| all.get(*at)).map(|operation| {
        let what = match &operation.kind {
            OperationKind::Transact(_) => "transaction",
            OperationKind::Command(..) => "command",
            OperationKind::Query(..) => "query",
        };
        format!(
            "{what} #{} ({:?}..{:?}) {:?}",
            operation.tag, operation.invoked_at, operation.completed_at, operation.result
        )
    });
    let names: Vec<_> = names.collect();
    Err(BrokenInvariant::new(
        "histories are strictly serializable",
        format!("each before the next: {}", names.join("; ")),
    ))
}

impl PrecedenceGraph {
    fn add_edge(&mut self, one: Option<usize>, next: Option<usize>) {
        if let (Some(one), Some(next)) = (one, next) {
            self.edges[one].push(next);
        }
    }

    /// Returns a cycle, if there is one.
    fn find_cycle(&self) -> Option<Vec<usize>> {
        let mut before = vec![0_usize; self.edges.len()];
        self.edges.iter().flatten().for_each(|next| before[*next] += 1);
        let mut free: Vec<usize> = (0..before.len()).filter(|at| before[*at] == 0).collect();
        let mut left = before.len();
        while let Some(at) = free.pop() {
            left -= 1;
            for next in &self.edges[at] {
                before[*next] -= 1;
                if before[*next] == 0 {
                    free.push(*next);
                }
            }
        }
        if left == 0 {
            return None;
        }
        // Each remaining node has a predecessor, so the walk back reaches a cycle.
        let is_left = |at: &usize| before[*at] > 0;
        let back = |at: usize| (0..before.len()).find(|one| is_left(one) && self.edges[*one].contains(&at));
        let mut path = vec![(0..before.len()).find(is_left)?];
        loop {
            let one = back(*path.last()?)?;
            if let Some(met) = path.iter().position(|at| *at == one) {
                let mut cycle = path.split_off(met);
                cycle.reverse();
                return Some(cycle);
            }
            path.push(one);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::accounts::{Account, AccountRead, BankWriteSet};
    use super::*;

    const ONE: GroupId = GroupId::new(0);

    fn operation(
        tag: u64,
        kind: OperationKind,
        called: u64,
        completed_at: u64,
        version: u64,
    ) -> (u64, Operation) {
        let seen = AccountRead { account: 0, version, balance: 0 };
        let (invoked_at, completed_at) =
            (Instant::from_micros(called), Some(Instant::from_micros(completed_at)));
        let result = OperationResult::Succeeded(vec![(ONE, seen)]);
        (tag, Operation { tag, client: 0, kind, invoked_at, completed_at, result })
    }

    fn write(tag: u64) -> OperationKind {
        OperationKind::Command(ONE, BankWriteSet { tag, deltas: vec![(0, 0)], reads: Vec::new() })
    }

    fn ledger(tags: &[u64]) -> WriteHistory {
        let mut ledger = WriteHistory::default();
        let mut account = Account::default();
        for tag in tags {
            account.version += 1;
            account.recent_writers.push(*tag);
            ledger.observe((ONE, 0), &account, |_| Some((0, true))).expect("one after the other");
        }
        ledger
    }

    #[test]
    fn stale_read_is_detected() {
        let ledger = ledger(&[1, 2]);
        let looks = |called, version| operation(3, OperationKind::Query(ONE, vec![0]), called, 100, version);
        let with = |look| [operation(1, write(1), 0, 10, 1), operation(2, write(2), 20, 30, 2), look].into();
        assert_eq!(check(&with(looks(40, 2)), &ledger), Ok(()));
        assert_eq!(check(&with(looks(25, 1)), &ledger), Ok(()));
        assert!(check(&with(looks(40, 1)), &ledger).is_err());
    }

    #[test]
    fn writes_in_the_wrong_order_are_detected() {
        let operations = [operation(1, write(1), 20, 30, 2), operation(2, write(2), 0, 10, 1)].into();
        assert_eq!(check(&operations, &ledger(&[2, 1])), Ok(()));
        assert!(check(&operations, &ledger(&[1, 2])).is_err());
    }
}
