//! Waits for the end of a saga in this node's copy of the table.
//!
//! A waiter looks at its saga after each batch of entries. Thousands of them would delay the workers, so that
//! still more callers wait, and the backlog would never shrink. So many waiters pause between their looks.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{NodeHandle, Table, retry};
use crate::error::Error;
use crate::replica::ReplicaHandle;

/// Up to this many waiters never pause.
const PROMPT_WAITERS: usize = 64;
/// The pause grows by this much with each further waiter, which bounds the looks of a node in each second.
const PAUSE_PER_WAITER: Duration = Duration::from_micros(200);

/// The callers that wait on one node.
#[derive(Clone, Debug, Default)]
pub(super) struct Waiters(Arc<Tickets>);

/// Each waiter holds a clone, so the number of references counts them.
type Tickets = Arc<()>;

impl Waiters {
    /// Returns once the saga has ended or is missing. The copy may be behind. Fails if the node has stopped.
    pub(super) async fn until_not_running(
        &self,
        table: &ReplicaHandle<Table>,
        node: &NodeHandle,
        saga: &Bytes,
    ) -> Result<(), Error> {
        let _ticket = Arc::clone(&*self.0);

        // The loop ends at the latest when the node stops.
        while let Some(pause) = retry(node, || table.wait_for(self.check(saga.clone()))).await? {
            node.tasks().sleep(pause).await;
        }
        Ok(())
    }

    /// A check that ends with `None` unless the saga runs, or with a pause. Its first look yields no pause,
    /// so waiters cost nothing while the table does not change.
    fn check(&self, saga: Bytes) -> impl FnMut(&Table) -> Option<Option<Duration>> + use<> {
        let waiters = self.clone();
        let mut has_looked = false;
        move |table| {
            if !table.is_running(&saga) {
                return Some(None);
            }
            let pause = waiters.pause().filter(|_| has_looked);
            has_looked = true;
            pause.map(Some)
        }
    }

    fn pause(&self) -> Option<Duration> {
        let count = Arc::strong_count(&*self.0) - 1;
        let further = u32::try_from(count.saturating_sub(PROMPT_WAITERS)).unwrap_or(u32::MAX);
        (further > 0).then(|| PAUSE_PER_WAITER.saturating_mul(further))
    }
}

#[cfg(test)]
mod tests {
    use quorate::saga::{Command, Step};
    use quorate::{Application, EntryMeta};

    use super::*;

    #[test]
    fn only_many_waiters_pause_and_only_after_a_change() {
        let saga = Bytes::from("trip");
        let steps = [Step { queue: "seats".into(), payload: Bytes::new() }].into();
        let start =
            Command::Start { saga: saga.clone(), steps, pivot: None, timeout: None, keep: Duration::MAX };
        let mut table = Table::default();
        table.apply(EntryMeta::default(), &start);

        let waiters = Waiters::default();
        let mut tickets = vec![Arc::clone(&*waiters.0); PROMPT_WAITERS];
        let mut check = waiters.check(saga.clone());
        assert_eq!([check(&table), check(&table)], [None, None]);

        tickets.extend(vec![Arc::clone(&*waiters.0); 5000]);
        let mut check = waiters.check(saga.clone());
        assert_eq!([check(&table), check(&table)], [None, Some(Some(Duration::from_secs(1)))]);

        table.apply(EntryMeta::default(), &Command::Abort { saga });
        assert_eq!(check(&table), Some(None));
    }
}
