//! Sagas with typed steps, and the loop of their workers, with methods that block.

use std::path::PathBuf;

use pollster::block_on;
use quorate_node::Start;
use quorate_node::services::sagas;
pub use quorate_node::services::sagas::{
    Decision, Failure, OutcomeTotals, Progress, Queue, Saga, SagaStatus, Table, Task, Value,
};
use quorate_node::start::Builder;

use crate::blocking::blocking;
use crate::runtime::Starting;
use crate::{Error, Replica, Threads};

/// One node of a cluster that runs sagas. [`sagas::Sagas`] describes the methods and their errors. The node
/// also has the methods of its [`Replica`].
#[derive(Clone, Debug, derive_more::Deref)]
#[must_use = "dropping the node stops it as in a crash"]
pub struct Sagas {
    sagas: sagas::Sagas<Threads>,
    #[deref]
    replica: Replica<Table>,
}

impl Sagas {
    /// Configures the node that the others reach at `address`, as `host:port`, with its data in `directory`.
    /// End with `start`.
    pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>) -> Builder<sagas::Sagas<Threads>> {
        sagas::Sagas::at(address, directory)
    }

    blocking! { sagas:
        /// Starts a saga. Repeating the call is safe for as long as the saga is [kept](Saga::keep).
        pub fn start(&self, name: &str, saga: Saga) -> Result<(), Error>;
        /// Undoes a saga. Returns false if it is completed or in doubt, has started its pivot, or does not
        /// exist.
        pub fn abort(&self, name: &str) -> Result<bool, Error>;
        /// The state of a saga. `None` if it was never started, or is no longer kept.
        pub fn progress(&self, name: &str) -> Result<Option<Progress>, Error>;
        /// Waits until a saga is done or undone. The wait has no timeout, and continues through outages of
        /// the cluster.
        pub fn ended(&self, name: &str) -> Result<Progress, Error>;
        /// The number, the size and the limit of the outcomes of ended sagas.
        pub fn outcome_totals(&self) -> Result<Option<OutcomeTotals>, Error>;
        /// [Sets the size of the outcomes](sagas::Sagas::limit_outcomes) from which new sagas are refused.
        pub fn limit_outcomes(&self, max_bytes: u64) -> Result<(), Error>;
        /// The names of the sagas that wait for an operator after a restore or a recovery.
        pub fn in_doubt(&self) -> Result<Vec<String>, Error>;
        /// [Decides a saga](sagas::Sagas::resolve) that is in doubt. **Look at its services first.**
        pub fn resolve(&self, name: &str, decision: Decision) -> Result<bool, Error>;
    }

    /// [Performs the steps of a queue](sagas::Sagas::work) on this thread, until the node is shut down. A
    /// handler may block.
    pub fn work<P: Value, T: Value, A, C>(
        &self,
        queue: Queue<P, T>,
        action: impl FnMut(Task<P>) -> A + Send + 'static,
        compensation: impl FnMut(Task<P>, Option<T>) -> C + Send + 'static,
    ) -> Result<(), Error>
    where
        A: Future<Output = Result<T, Failure>> + Send,
        C: Future<Output = Result<(), Failure>> + Send,
    {
        block_on(self.sagas.work(queue, action, compensation))
    }
}

impl Start<sagas::Sagas<Threads>> for Threads {
    type Output = Result<Sagas, Error>;

    fn start(launch: Starting<sagas::Sagas<Threads>>) -> Self::Output {
        let sagas = block_on(launch)?;
        Ok(Sagas { replica: Replica::new((*sagas).clone()), sagas })
    }
}
