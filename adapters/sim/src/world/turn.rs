//! A turn of the program around a machine, whose clients need the answer to each request at once.

use crate::world::node::Deferred;
use crate::world::workload::{Check, Workload};
use crate::world::{Environment, World, node_index};
use quorate::{DurableMachine, Instant, Machine, NodeId, Submit};
use std::fmt;

/// The machine of a node during [`Workload::on_turn`].
pub struct Turn<'a, M> {
    machine: &'a mut M,
    environment: &'a mut Environment,
    index: usize,
    has_input: bool,
}

impl<M: Machine> Submit for Turn<'_, M> {
    type Machine = M;

    fn as_machine(&self) -> &M {
        self.machine
    }

    /// The machine gets the time of its own clock.
    fn submit(&mut self, _: Instant, request: M::Request) -> Result<M::Ticket, M::Refusal> {
        let mut text = String::new();
        self.environment.trace.record(|_| text = format!("{request:?}"));

        let answer = self.machine.request(self.environment.read_clock(self.index), request);
        self.has_input |= answer.is_ok();
        self.environment.trace.record(|recorder| {
            let answer = answer.as_ref().map(|ticket| format!("{ticket:?}"));
            recorder.request(self.index as u8 + 1, &text, answer.map_err(|refusal| format!("{refusal:?}")));
        });
        answer
    }
}

impl<M> fmt::Debug for Turn<'_, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Turn").field("index", &self.index).finish_non_exhaustive()
    }
}

impl<M: DurableMachine + 'static, S: Workload<M>> World<M, S> {
    /// Lets the program of a node take a turn. A busy node takes one turn when it continues.
    pub(crate) fn on_turn(&mut self, id: NodeId) -> Check {
        let index = node_index(id);
        let Self { nodes, environment, workload, context, .. } = self;
        let node = &mut nodes[index];
        let is_busy = node.is_busy();
        let Some(machine) = &mut node.machine else { return Ok(()) };
        if is_busy {
            if !node.inbox.iter().any(|deferred| matches!(deferred, Deferred::Turn)) {
                node.inbox.push_back(Deferred::Turn);
            }
            return Ok(());
        }

        let at = environment.at(id);
        let mut turn = Turn { machine, environment, index, has_input: false };
        workload.on_turn(at, &mut turn, context)?;
        if turn.has_input { self.after_input(index) } else { Ok(()) }
    }
}
