//! The verbs of scripts for transactions. Each node hosts all groups.

use crate::driver::{App, Driver, node};
use quorate::raft::Role;
use quorate::replicated::Settings;
use quorate::space::Heap;
use quorate::transaction::{self, Event, Request, Ticket, TransactionManager};
use quorate::{GroupId, Machine, NodeId};
use quorate_support::bank::{Bank, BankWriteSet, Pay};

pub type Space = Heap<3, 64>;
pub type BankNode = TransactionManager<Bank, Space>;
pub type Cluster = Driver<BankNode, Reports>;

#[derive(Default)]
pub struct Reports {
    /// `is_replayed` of each report.
    pub heuristic_mixed: Vec<bool>,
}

/// Hosts count from 0, so that each leads the group with its number.
impl App<BankNode> for Reports {
    fn on_event(&mut self, event: &<BankNode as Machine>::Event<'_>) -> Option<Request<Bank>> {
        if let Event::HeuristicMixed { is_replayed, .. } = event {
            self.heuristic_mixed.push(*is_replayed);
        }
        None
    }

    fn id_of(&self, host: u64) -> NodeId {
        node(host + 1)
    }

    fn host_of(&self, id: NodeId) -> Option<u64> {
        Some(id.get() - 1)
    }
}

pub const fn group(number: u64) -> GroupId {
    GroupId::new(number)
}

pub fn pay(account: u8, amount: i64) -> BankWriteSet {
    BankWriteSet::Pay(Pay { account, amount })
}

impl Cluster {
    pub fn new(count: u64, groups: u64) -> Self {
        let (mut cluster, ids) = (Self::default(), Vec::from_iter((1..=count).map(node)));
        for (at, &id) in (0..).zip(&ids) {
            cluster.start(at, transaction::spread_leaders(groups, &ids, &Settings::new(id, &ids)));
        }
        cluster.run_millis(3_000);
        cluster
    }

    /// Repairs the links that are cut, and delivers their messages after all.
    pub fn deliver_delayed(&mut self) {
        self.heal();
        self.in_flight.append(&mut self.lost);
        self.run();
    }

    /// Delivers one message after the other until a condition holds.
    #[track_caller]
    pub fn deliver_until(&mut self, condition: impl Fn(&Self) -> bool) {
        while !condition(self) {
            assert!(self.deliver_first(), "the condition holds before the last message");
        }
    }

    pub fn transact(&mut self, at: u64, write_sets: &[(u64, BankWriteSet)]) -> Ticket {
        let write_sets =
            write_sets.iter().map(|(number, write_set)| (group(*number), write_set.clone())).collect();
        self.request(at, Request::Transact { write_sets })
    }

    pub fn leader(&self, number: u64) -> Option<u64> {
        let role = |at| self.node(at).groups().get(group(number)).map(|group| group.status().role);
        self.up().find(|&at| role(at) == Some(Role::Leader))
    }

    /// Returns whether no group has pending transactions or records, on any running node.
    pub fn is_idle(&self) -> bool {
        self.up().map(|at| self.node(at)).all(|machine| {
            machine.transaction_count() == 0
                && machine.groups().iter().all(|(_, group)| group.application().is_idle())
        })
    }

    pub fn balance(&self, at: u64, number: u64, account: u8) -> i64 {
        let machine = self.node(at);
        let bank = machine.groups().get(group(number)).expect("it is hosted").application().application();
        bank.accounts.get(&account).copied().unwrap_or(100)
    }
}
