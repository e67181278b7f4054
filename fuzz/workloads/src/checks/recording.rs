//! Shows the checks what a client in the process of a node has requested.

use quorate::{Instant, Machine, Submit};
use quorate_sim::internals::Turn;

/// A node that keeps its requests, each with its ticket if it has accepted it.
pub(crate) struct Recording<'a, 't, M: Machine> {
    turn: &'a mut Turn<'t, M>,
    /// Not all requests implement `Clone`.
    copy: fn(&M::Request) -> M::Request,
    pub(crate) requests: Vec<(M::Request, Option<M::Ticket>)>,
}

impl<'a, 't, M: Machine> Recording<'a, 't, M> {
    pub(crate) const fn new(turn: &'a mut Turn<'t, M>, copy: fn(&M::Request) -> M::Request) -> Self {
        Self { turn, copy, requests: Vec::new() }
    }
}

impl<M: Machine<Ticket: Copy>> Submit for Recording<'_, '_, M> {
    type Machine = M;

    fn as_machine(&self) -> &M {
        self.turn.as_machine()
    }

    fn submit(&mut self, now: Instant, request: M::Request) -> Result<M::Ticket, M::Refusal> {
        let answer = self.turn.submit(now, (self.copy)(&request));
        self.requests.push((request, answer.as_ref().ok().copied()));
        answer
    }
}
