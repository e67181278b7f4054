//! Fuzzes the decoders of the machines that have no generator of messages. Three nodes run, and the input
//! alters or replaces their messages, records and snapshots. A node may refuse to start, but never panics.

mod own_loop;
mod protocols;

use crate::alter::alter;
use crate::driver::{Disk, Driver, Environment};
use crate::tape::Tape;
use protocols::Protocol;
use quorate::driver::Error;
use quorate::textbook::election::{Bully, Ring};
use quorate::{NodeId, RestoreError};
use std::collections::VecDeque;

const NODES: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];
/// Limit for the steps of an input.
const MAX_STEPS: usize = 100;
/// A node drops further messages while this many are in transit.
const MAX_MESSAGES: usize = 32;

/// The first byte selects the machine.
pub fn run(bytes: &[u8]) {
    let mut tape = Tape::new(bytes);
    let _ = match tape.below(10) {
        0 => run_nodes::<protocols::ChainCluster>(tape),
        1 => run_nodes::<protocols::Register>(tape),
        2 => run_nodes::<protocols::PaxosLog>(tape),
        3 => run_nodes::<protocols::Swim>(tape),
        4 => run_nodes::<protocols::Counters>(tape),
        5 => run_nodes::<protocols::Mutex>(tape),
        6 => run_nodes::<protocols::ThreePhase>(tape),
        7 => run_nodes::<protocols::Election<Bully>>(tape),
        8 => run_nodes::<protocols::Election<Ring>>(tape),
        _ => own_loop::run(tape),
    };
}

type Node<M> = Driver<M, Host>;

#[derive(Default)]
struct Host {
    id: NodeId,
    /// The messages of this node that are in transit, with their receivers.
    sent: VecDeque<(NodeId, Vec<u8>)>,
}

fn run_nodes<M: Protocol>(mut tape: Tape<'_>) -> Result<(), Error> {
    let start = |id| Node::<M>::start(Host { id, sent: VecDeque::new() }, Disk::default());
    let mut nodes = NODES.map(|id| start(id).expect("sound settings"));

    for _ in 0..MAX_STEPS {
        if tape.is_empty() {
            break;
        }

        let at = tape.below(NODES.len());
        match tape.below(4) {
            0 => nodes[at].step(&mut tape)?,
            1 => {
                if let Some((_, message)) = nodes[at].environment.sent.front_mut() {
                    alter(&mut tape, message);
                }
            }
            2 => deliver_next(&mut nodes, at),
            _ => {
                for _ in 0..=tape.below(8) {
                    run_round(&mut nodes)?;
                }
            }
        }
    }
    Ok(run_round(&mut nodes)?)
}

/// Delivers all messages and completes all writes. Wakes the next node if nothing is left to deliver.
fn run_round<M: Protocol>(nodes: &mut [Node<M>]) -> Result<(), RestoreError> {
    for at in 0..nodes.len() {
        for _ in 0..nodes[at].environment.sent.len() {
            deliver_next(nodes, at);
        }
    }

    for node in &mut *nodes {
        node.sync();
        node.finish_job()?;
        node.poll();
    }

    let is_idle = nodes.iter().all(|node| node.environment.sent.is_empty());
    let waiting = nodes.iter_mut().filter(|node| is_idle && node.machine.deadline().is_some());
    if let Some(node) = waiting.min_by_key(|node| node.machine.deadline()) {
        node.expire();
        node.poll();
    }
    Ok(())
}

fn deliver_next<M: Protocol>(nodes: &mut [Node<M>], from: usize) {
    let Some((to, message)) = nodes[from].environment.sent.pop_front() else { return };
    let sent_at = nodes[from].now;
    let Some(node) = nodes.iter_mut().find(|node| M::address_id(node.environment.id) == to) else { return };

    node.now = node.now.max(sent_at);
    node.deliver(M::address_id(NODES[from]).get(), &message);
    node.poll();
}

impl<M: Protocol> Environment<M> for Host {
    fn settings(&self) -> M::Settings {
        M::settings(self.id)
    }

    fn step(node: &mut Node<M>, what: u8, tape: &mut Tape<'_>) -> Result<(), RestoreError> {
        match what % 16 {
            1 => node.expire(),
            2 => node.wait(tape.byte()),
            3 => node.sync(),
            4 => node.machine.checkpoint(node.now),
            5 => node.environment.sent.clear(),
            6 => node.restart()?,
            7 | 8 => {
                let snapshots = node.disk.snapshots.iter_mut().map(|(_, bytes)| bytes);
                let records = node.disk.log.iter_mut().rev().map(|record| &mut record.bytes);
                if let Some(bytes) = snapshots.chain(records).nth(tape.below(8)) {
                    alter(tape, bytes);
                }
                node.disk.sync();
                node.restart()?;
            }
            _ => {
                let request = M::generate_request(tape);
                let _ = node.machine.request(node.now, request);
            }
        }
        Ok(())
    }

    fn on_start(&mut self, _: usize) {}

    fn on_sent(&mut self, to: NodeId, _: &M::Message<'_>, bytes: &[u8]) {
        if self.sent.len() < MAX_MESSAGES {
            self.sent.push_back((to, bytes.to_vec()));
        }
    }

    fn on_event(&mut self, _: &M::Event<'_>, _: &mut Vec<u8>) {}

    fn after_poll(_: &M) {}
}
