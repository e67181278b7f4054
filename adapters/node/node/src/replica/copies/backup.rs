//! A backup needs no majority, so its head and its body are copied at any entry.

use std::io;

use quorate::cluster::Cluster;
use quorate::{FrozenSnapshot, Position, Snapshot};

use crate::error::Error;
use crate::node::{Reply, StopReason};
use crate::replica::applier::worker::Frozen;
use crate::replica::health::NodeView;
use crate::replica::types::log::CommandLog;
use crate::storage::Body;

pub(super) struct Backup {
    pub(super) reply: Reply<Result<Frozen, Error>>,
    /// The last entry and the head of a snapshot, once the copy has begun.
    last: Position,
    head: Option<FrozenSnapshot>,
}

impl Backup {
    pub(super) const fn new(reply: Reply<Result<Frozen, Error>>) -> Self {
        Self { reply, last: Position::ORIGIN, head: None }
    }

    /// Copies the head at the last applied entry. Fails for a state that may be wrong.
    pub(super) fn begin(&mut self, node: NodeView<'_>, machine: &Cluster<CommandLog>) -> Result<(), Error> {
        if let Some(difference) = node.applier.difference() {
            return Err(difference.error());
        }
        if node.applier.gate.hides_state() {
            return Err(node.obstacle());
        }
        let log = machine.machine().ok_or(StopReason::NotMember)?;
        if !node.applier.backlog.has_capacity() {
            return Err(Error::overloaded());
        }

        self.last = Position { term: log.status().term, index: log.applied() };
        self.head = log.snapshot().freeze();
        Ok(())
    }

    pub(super) fn finish(self, body: io::Result<Body>) {
        let Self { reply, last, head } = self;
        let explain =
            |error| Error::setup(format!("the state cannot be copied, because {error}")).with_source(error);
        let frozen = |body| Frozen { last, head: head.expect("the copy of the body began with it"), body };
        reply.answer(body.map(frozen).map_err(explain));
    }
}
