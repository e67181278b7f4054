//! A new cluster starts from an earlier state of the table, while the services remember all that the old
//! cluster has done since. The new cluster works on a copy of the services, so that the run can continue.

use super::services::{Effect, Services};
use super::workload::{SagaCommand, Table};
use quorate::lock_service::{Name, Ttl};
use quorate::saga::{Answer, Command, Decision, Reply, SagaStatus, Work};
use quorate::{Application, CommandIndex, EntryMeta, Timestamp};
use quorate_sim::{Check, SimRng, ensure};
use std::collections::BTreeMap;
use std::time::Duration;

/// No run reaches this index.
const COMMITTED: CommandIndex = CommandIndex::new(1 << 40);
/// All leases and deadlines of a run expire within this time.
const LATER: Duration = Duration::from_secs(86_400);

/// Number of steps and pivot of each saga.
type Plans = BTreeMap<Name, (u32, Option<u32>)>;

/// An earlier state of the table.
#[derive(Debug)]
pub(super) struct Backup {
    rng: SimRng,
    snapshot: Vec<u8>,
}

struct NewCluster {
    table: Table,
    entry: EntryMeta,
    services: Services,
}

impl Backup {
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: SimRng::seeded(seed ^ 0xBAC), snapshot: Vec::new() }
    }

    /// Sometimes takes a backup, and sometimes tries the last one.
    pub(super) fn take_turn(&mut self, table: &Table, services: &Services, plans: &Plans) -> Check {
        match self.rng.below(64) {
            0 => {
                self.snapshot.clear();
                table.write_snapshot(&mut self.snapshot).expect("a vector grows");
                Ok(())
            }
            1 if !self.snapshot.is_empty() => self.try_new_cluster(services.clone(), plans.clone()),
            _ => Ok(()),
        }
    }

    fn try_new_cluster(&mut self, services: Services, mut plans: Plans) -> Check {
        let mut table = Table::restore(&self.snapshot).expect("its own state");
        table.begin_recovery();
        plans.retain(|saga, _| table.contains(saga));
        let mut cluster =
            NewCluster { table, entry: EntryMeta::new(COMMITTED, Timestamp::default()), services };

        // A deposed leader has aborts that the majority has never seen.
        for saga in plans.keys() {
            if self.rng.below(4) == 0 {
                cluster.apply(Command::Abort { saga: saga.clone() });
            }
        }
        cluster.table.doubt_decisions_after(COMMITTED);
        cluster.entry.time = cluster.entry.time.after(LATER);

        for (saga, &(length, pivot)) in &plans {
            // The workers start before the operator looks.
            cluster.work(saga, length);
            cluster.decide(saga, length, pivot);
            cluster.work(saga, length);
        }

        let mut sagas = cluster.table.sagas().filter(|summary| plans.contains_key(&summary.saga));
        let open = sagas.find(|summary| !matches!(summary.status, SagaStatus::Done | SagaStatus::Undone));
        ensure(open.is_none(), "a new cluster ends each saga", || format!("{open:?}"))?;
        cluster.services.check_outcomes(&plans)
    }
}

impl NewCluster {
    fn apply(&mut self, command: SagaCommand) -> Reply {
        self.entry.index = self.entry.index.next();
        self.table.tick(self.entry);
        self.table.apply(self.entry, &command)
    }

    /// Performs all operations of a saga that the table hands out.
    fn work(&mut self, saga: &Name, length: u32) {
        let claim = Command::Claim { worker: saga.clone(), ttl: Ttl::MAX, work: Work::Saga(saga.clone()) };
        for _ in 0..2 * length {
            let Reply::Claimed(task) = self.apply(claim.clone()) else { return };
            let answer = match self.services.perform(&(saga.clone(), task.step), task.operation) {
                Effect::Blocked => Answer::Failed(task.payload),
                Effect::New | Effect::Repeated | Effect::Empty => Answer::Done(task.payload),
            };
            self.apply(Command::Answer { saga: task.saga, token: task.token, answer });
        }
    }

    /// Acts as an operator who follows the guide, and then as one who tries the opposite.
    fn decide(&mut self, saga: &Name, length: u32, pivot: Option<u32>) {
        if let Some(pivot) = pivot {
            // A worker of the old cluster may still attempt the pivot.
            self.services.refuse(&(saga.clone(), pivot), true);
        }

        let decisive_step = pivot.unwrap_or(length - 1);
        let decisions = if self.services.is_in_effect(&(saga.clone(), decisive_step)) {
            [Decision::Commit, Decision::Abort]
        } else {
            [Decision::Abort, Decision::Commit]
        };
        for decision in decisions {
            self.apply(Command::Resolve { saga: saga.clone(), decision });
        }
    }
}
