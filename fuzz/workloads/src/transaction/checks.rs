//! Compares the replies to clients with the guarantees of transactions.

use super::accounts::{AccountRead, Bank};
use super::operation::{OperationKind, OperationResult};
use super::serializability;
use super::workload::{Clients, Path};
use quorate::GroupId;
use quorate::transaction::{Failure, Outcome};
use quorate_sim::{At, BrokenInvariant, Check, ensure};
use std::collections::BTreeMap;

impl Clients {
    /// An operation completed, as reported by a node.
    pub(super) fn on_outcome(&mut self, at: At, tag: u64, outcome: Outcome<Bank>) -> Check {
        let Some(operation) = self.operations.get(&tag) else {
            return Err(BrokenInvariant::new(
                "each outcome belongs to a request",
                format!("#{tag}: {outcome:?}"),
            ));
        };
        let foreign =
            || BrokenInvariant::new("an outcome matches its request", format!("{operation:?}: {outcome:?}"));
        let with =
            |group: GroupId, seen: &[AccountRead]| seen.iter().map(|seen| (group, *seen)).collect::<Vec<_>>();
        let end = match (&operation.kind, &outcome) {
            (OperationKind::Command(group, _), Outcome::Applied { reply: Ok(seen), .. })
            | (OperationKind::Query(group, _), Outcome::Queried(seen)) => {
                OperationResult::Succeeded(with(*group, seen))
            }
            (OperationKind::Command(..), Outcome::Applied { reply: Err(_), .. }) => OperationResult::Failed,
            (OperationKind::Transact(parts), Outcome::Committed { results })
                if results.len() == parts.len() =>
            {
                let all = parts.iter().zip(results).flat_map(|((group, _), seen)| with(*group, seen));
                OperationResult::Succeeded(all.collect())
            }
            (OperationKind::Transact(parts), Outcome::Aborted { group, .. }) => {
                ensure(parts.iter().any(|(of, _)| of == group), "only participants vote to abort", || {
                    format!("{group}: {operation:?}")
                })?;
                self.hit(Path::Aborted);
                OperationResult::Failed
            }
            (_, Outcome::Failed(Failure::LockTimeout)) => {
                self.hit(Path::TimedOut);
                OperationResult::Failed
            }
            (_, Outcome::Failed(Failure::CapacityExceeded)) => OperationResult::Failed,
            (_, Outcome::Failed(Failure::TimedOut)) => {
                self.hit(Path::Unconfirmed);
                OperationResult::Unknown
            }
            _ => return Err(foreign()),
        };
        if let OperationResult::Succeeded(seen) = &end {
            self.check_total_balance(tag, seen)?;
        }
        let has_heuristic = self.heuristics.affects(tag);
        if let Some(operation) = self.operations.get_mut(&tag) {
            operation.completed_at = matches!(end, OperationResult::Succeeded(_)).then_some(at.now);
            operation.result = end;
            if let OperationResult::Failed = operation.result
                && !has_heuristic
            {
                let done = operation
                    .deltas()
                    .find(|(of, account, _)| self.write_history.version(tag, *of, *account).is_some());
                ensure(done.is_none(), "an aborted operation has no effect", || {
                    format!("{operation:?} in {done:?}")
                })?;
            }
        }
        Ok(())
    }

    /// A transaction that reads all accounts sees the initial total.
    fn check_total_balance(&self, tag: u64, seen: &[(GroupId, AccountRead)]) -> Check {
        let balances: BTreeMap<_, _> =
            seen.iter().map(|(group, seen)| ((group, seen.account), seen.balance)).collect();
        let is_all = balances.len() == self.layout.accounts_of_all_groups().count();
        if !is_all || self.heuristics.any_requested() {
            return Ok(());
        }
        let sum: i64 = balances.values().sum();
        ensure(sum == self.layout.total(), "the sum of all balances is constant", || {
            format!("#{tag} sees {sum} of {}: {seen:?}", self.layout.total())
        })
    }

    /// Checks the complete run: replies were correct, and every other transaction took effect in all groups
    /// or in none.
    pub(super) fn check_all(&self) -> Check {
        for operation in self.operations.values().filter(|operation| !self.heuristics.affects(operation.tag))
        {
            let versions: Vec<_> = operation
                .deltas()
                .map(|(group, account, _)| {
                    (group, account, self.write_history.version(operation.tag, group, account))
                })
                .collect();
            let done = versions.iter().filter(|(.., version)| version.is_some()).count();
            ensure(
                done == 0 || done == versions.len(),
                "a transaction takes effect in all groups or in none",
                || format!("{operation:?}: {versions:?}"),
            )?;
            match &operation.result {
                OperationResult::Succeeded(reported) => {
                    for (group, account, version) in &versions {
                        let seen = reported.iter().find(|(of, seen)| (of, &seen.account) == (group, account));
                        ensure(
                            version.is_some() && seen.map(|(_, seen)| seen.version) == *version,
                            "a committed operation took effect as reported",
                            || format!("{operation:?}: {versions:?}"),
                        )?;
                    }
                }
                OperationResult::Failed => ensure(done == 0, "an aborted operation has no effect", || {
                    format!("{operation:?}: {versions:?}")
                })?,
                OperationResult::Pending | OperationResult::Unknown => {}
            }
        }
        self.heuristics.check(&self.operations, &self.write_history)?;
        self.check_submission_order()?;
        if self.heuristics.any_requested() {
            return Ok(());
        }
        let all = self
            .layout
            .accounts_of_all_groups()
            .map(|(group, account)| self.write_history.balance(group, account));
        let sum: i64 = all.sum();
        ensure(sum == self.layout.total(), "the sum of all balances is constant", || {
            format!("{sum} is left")
        })?;
        serializability::check(&self.operations, &self.write_history)
    }

    /// Commands for one group that were sent to the same node take effect in the order of submission.
    fn check_submission_order(&self) -> Check {
        for ((node, _), tags) in &self.submission_order {
            let mut latest = BTreeMap::new();
            for operation in tags.iter().filter_map(|tag| self.operations.get(tag)) {
                for (group, account, _) in operation.deltas() {
                    let Some(version) = self.write_history.version(operation.tag, group, account) else {
                        continue;
                    };
                    let before = latest.insert((group, account), version);
                    ensure(
                        before < Some(version),
                        "commands of one node that conflict keep their order",
                        || format!("of {node}: {operation:?} makes {version} of an account after {before:?}"),
                    )?;
                }
            }
        }
        Ok(())
    }
}
