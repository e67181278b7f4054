//! Lets the clients in a node's process make requests through either driver.

use super::{BlockingDriver, Driver};
use crate::{DurableMachine, Instant, Submit};

impl<M: DurableMachine> Submit for Driver<M> {
    type Machine = M;

    fn as_machine(&self) -> &M {
        self.machine()
    }

    fn submit(&mut self, now: Instant, request: M::Request) -> Result<M::Ticket, M::Refusal> {
        self.request(now, request)
    }
}

impl<M: DurableMachine, S> Submit for BlockingDriver<M, S> {
    type Machine = M;

    fn as_machine(&self) -> &M {
        self.machine()
    }

    fn submit(&mut self, now: Instant, request: M::Request) -> Result<M::Ticket, M::Refusal> {
        self.request(now, request)
    }
}
