//! What a healthy cluster promises. Each run tries a few of these situations after its faults.

use super::database::{END, LIST, PREPARE};
use super::{Bank, FEW_OUTCOMES, Node, Path, SECOND};
use crate::{BrokenInvariant, Check, ensure};
use futures_util::future::{join, try_join_all};
use quorate::TxId;
use quorate::xa::{Decision, Outcome, Status};
use quorate_disk::memory::MemoryDisk;
use quorate_driver::replica::{Error, ErrorKind};
use std::fmt::Debug;
use std::rc::Rc;

const TRIALS: usize = 3;
/// A transaction without a fault waits for no timer.
const PROMPT_MICROS: u64 = 50_000;
const FOR_EVER: u64 = u64::MAX;

type Trial<T> = Result<T, BrokenInvariant>;

impl Bank {
    pub(super) async fn try_calm_cluster(self: Rc<Self>) -> Check {
        self.tasks.sleep_until(self.calm_at).await;
        while self.is_changing.get() {
            self.tasks.sleep(SECOND / 10).await;
        }
        // A fault of a disk may be armed, and a process may have adapted its timeouts to the faults.
        self.settle().await?;
        self.all().for_each(|at| self.crash(at, true, None));
        self.settle().await?;
        self.end.borrow_mut().get_or_insert(Ok(()));
        Ok(())
    }

    /// Ends all faults of the databases, after which all transactions have to finish.
    async fn settle(&self) -> Check {
        self.repair_databases();
        self.tasks.sleep(PROMPT_MICROS).await;
        self.heal().await?;
        let is_idle = async || {
            for at in self.all() {
                let (Some(node), address) = (self.node(at), self.address(at)) else { return false };
                let branches = node
                    .replica()
                    .read(move |it| it.check_resource(&address).ok().and(it.registration(&address)));
                if !self.is_settled().await
                    || !matches!(branches.await, Ok(Some((_, 0))))
                    || node.health().await.is_err()
                {
                    return false;
                }
            }
            self.is_settled().await
        };
        self.soon(10 * SECOND, "nothing stays prepared or unfinished", is_idle).await?;
        self.check_orders()
    }

    fn repair_databases(&self) {
        for mut database in self.all().map(|at| self.database(at)) {
            (database.hangs_until, database.fails_until) = Default::default();
        }
    }
}
