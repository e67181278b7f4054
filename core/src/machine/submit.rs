//! What a client in the process of a node needs of that node.

use crate::{Instant, Machine};

/// A machine, or a driver with its machine. Clients such as [`Lock`](crate::lock_service::Lock) and
/// [`AppliedTransactions`](crate::two_phase::AppliedTransactions) make their requests through this trait.
pub trait Submit {
    /// The machine that gets the requests.
    type Machine: Machine;

    /// The machine, for its status and its state.
    fn as_machine(&self) -> &Self::Machine;

    /// Makes a [request](Machine::request).
    ///
    /// # Errors
    /// The request and the reason why the machine refuses it.
    fn submit(
        &mut self,
        now: Instant,
        request: <Self::Machine as Machine>::Request,
    ) -> Result<<Self::Machine as Machine>::Ticket, <Self::Machine as Machine>::Refusal>;
}

impl<M: Machine> Submit for M {
    type Machine = M;

    fn as_machine(&self) -> &M {
        self
    }

    fn submit(&mut self, now: Instant, request: M::Request) -> Result<M::Ticket, M::Refusal> {
        self.request(now, request)
    }
}
