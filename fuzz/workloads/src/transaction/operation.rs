//! The operations of the clients, with their results.

use super::accounts::{AccountRead, Bank, BankWriteSet};
use quorate::transaction::Request;
use quorate::{GroupId, Instant};
use quorate_sim::SimRng;

/// A client request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum OperationKind {
    /// A transaction, with its operations in each group.
    Transact(Vec<(GroupId, BankWriteSet)>),
    /// A command for one group.
    Command(GroupId, BankWriteSet),
    /// A read in one group.
    Query(GroupId, Vec<u8>),
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum OperationResult {
    /// There is no reply yet.
    Pending,
    /// The node reported an unknown outcome, or crashed.
    Unknown,
    /// The operation took effect and returned these accounts.
    Succeeded(Vec<(GroupId, AccountRead)>),
    /// The operation has no effect, now or later.
    Failed,
}

/// An operation in the history.
#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) tag: u64,
    pub(super) client: usize,
    pub(super) kind: OperationKind,
    pub(super) invoked_at: Instant,
    /// Time of the reply.
    pub(super) completed_at: Option<Instant>,
    pub(super) result: OperationResult,
}

impl Operation {
    /// The changes of balances, by group and account.
    pub(super) fn deltas(&self) -> impl Iterator<Item = (GroupId, u8, i64)> {
        let (many, one) = match &self.kind {
            OperationKind::Transact(parts) => (parts.as_slice(), None),
            OperationKind::Command(group, work) => (&[][..], Some((*group, work))),
            OperationKind::Query(..) => (&[][..], None),
        };
        let all = many.iter().map(|(group, work)| (*group, work)).chain(one);
        all.flat_map(|(group, work)| {
            work.deltas.iter().map(move |(account, amount)| (group, *account, *amount))
        })
    }

    /// The request to the machine.
    pub(super) fn request(&self) -> Request<Bank> {
        match &self.kind {
            OperationKind::Transact(parts) => Request::Transact { write_sets: parts.clone() },
            OperationKind::Command(group, work) => Request::Command { group: *group, command: work.clone() },
            OperationKind::Query(group, accounts) => {
                Request::Query { group: *group, query: accounts.clone() }
            }
        }
    }

    /// Returns true if it concerns one group only. Such requests keep their order.
    pub(super) fn is_single_group(&self) -> bool {
        match &self.kind {
            OperationKind::Transact(parts) => parts.len() == 1,
            OperationKind::Command(..) => true,
            OperationKind::Query(..) => false,
        }
    }
}

/// Number of groups, and of accounts in each.
#[derive(Clone, Copy, Debug)]
pub(super) struct BankLayout {
    pub(super) groups: u64,
    pub(super) accounts: u8,
}

impl BankLayout {
    /// Sum of all balances.
    pub(super) const fn total(self) -> i64 {
        self.groups as i64 * self.accounts as i64 * super::accounts::INITIAL_BALANCE
    }

    pub(super) fn accounts_of_all_groups(self) -> impl Iterator<Item = (GroupId, u8)> {
        (0..self.groups).flat_map(move |group| (0..self.accounts).map(move |at| (GroupId::new(group), at)))
    }

    /// Reads all accounts of all groups in one transaction.
    pub(super) fn audit(self, tag: u64) -> OperationKind {
        let looks: Vec<u8> = (0..self.accounts).collect();
        let part =
            |group| (GroupId::new(group), BankWriteSet { tag, deltas: Vec::new(), reads: looks.clone() });
        OperationKind::Transact((0..self.groups).map(part).collect())
    }

    /// Selects a random operation.
    pub(super) fn random_operation(self, tag: u64, rng: &mut SimRng) -> OperationKind {
        match rng.below(20) {
            0..10 => self.transfer(tag, rng),
            10..12 => self.audit(tag),
            12..15 => {
                let (group, work) = self.transfer_within_group(tag, rng);
                OperationKind::Command(group, work)
            }
            15..17 => OperationKind::Transact(vec![self.transfer_within_group(tag, rng)]),
            _ => {
                let accounts = (0..self.accounts).filter(|_| rng.below(2) == 0).collect();
                OperationKind::Query(self.group(rng), accounts)
            }
        }
    }

    fn group(self, rng: &mut SimRng) -> GroupId {
        GroupId::new(rng.below(self.groups))
    }

    fn some_accounts(self, rng: &mut SimRng) -> Vec<u8> {
        (0..self.accounts).filter(|_| rng.below(3) == 0).collect()
    }

    /// A request that each node has to refuse.
    pub(super) fn invalid_request(self, rng: &mut SimRng) -> Request<Bank> {
        let (group, unhosted) = (self.group(rng), GroupId::new(self.groups));
        let choices: [&[GroupId]; 4] = [&[], &[unhosted], &[group, unhosted], &[group, group]];
        Request::Transact {
            write_sets: rng.choose(&choices).iter().map(|&group| (group, BankWriteSet::default())).collect(),
        }
    }

    /// A transfer between accounts of several groups, which also reads some accounts.
    fn transfer(self, tag: u64, rng: &mut SimRng) -> OperationKind {
        let count = if rng.below(3) > 0 { 2 } else { 2 + rng.below(self.groups - 1) };
        let mut groups: Vec<u64> = (0..self.groups).collect();
        while groups.len() as u64 > count {
            groups.remove(rng.below(groups.len() as u64) as usize);
        }
        let turn = rng.below(count) as usize;
        groups.rotate_left(turn);
        // Some transfers exceed the balance.
        let most = if rng.below(6) == 0 { 60 } else { 8 };
        let amount = 1 + rng.below(most) as i64;
        let mut parts = Vec::new();
        for (at, group) in groups.iter().enumerate() {
            let account = rng.below(self.accounts.into()) as u8;
            let amount = match at {
                0 => -amount,
                1 => amount,
                _ => 0,
            };
            let deltas = if amount == 0 { Vec::new() } else { vec![(account, amount)] };
            let reads = self.some_accounts(rng);
            parts.push((GroupId::new(*group), BankWriteSet { tag, deltas, reads }));
        }
        OperationKind::Transact(parts)
    }

    /// A transfer between accounts of one group.
    fn transfer_within_group(self, tag: u64, rng: &mut SimRng) -> (GroupId, BankWriteSet) {
        let from = rng.below(self.accounts.into()) as u8;
        let to = (from + 1 + rng.below(u64::from(self.accounts) - 1) as u8) % self.accounts;
        let amount = 1 + rng.below(30) as i64;
        let reads = self.some_accounts(rng);
        (self.group(rng), BankWriteSet { tag, deltas: vec![(from, -amount), (to, amount)], reads })
    }
}
