//! Three nodes in one thread. Unlike the driver of the tests, it keeps no message and no record, which would
//! count as a cost of the machine.

use quorate::{HostedMachine, Input, Instant, NodeId, Output, Receipt, StoredState};
use std::collections::VecDeque;

pub const NODES: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];

pub struct Cluster<M> {
    pub nodes: Vec<M>,
    pub now: Instant,
    pub buffers: Buffers,
    pub messages: u64,
    pub completed: u64,
}

#[derive(Default)]
pub struct Buffers {
    inboxes: [VecDeque<(NodeId, Vec<u8>)>; NODES.len()],
    /// Buffers of earlier messages, for reuse.
    pool: Vec<Vec<u8>>,
    record: Vec<u8>,
    receipts: Vec<Receipt>,
}

impl<M: HostedMachine> Cluster<M> {
    pub fn start(settings: impl Fn(NodeId) -> M::Settings) -> Self {
        let now = Instant::from_micros(1);
        let stored = || StoredState { records: std::iter::empty(), snapshots: &[] };
        let node = |id| M::restore(&settings(id), id.get(), now, stored()).expect("the settings are valid");
        let nodes = NODES.map(node).into();
        Self { nodes, now, buffers: Buffers::default(), messages: 0, completed: 0 }
    }

    /// Carries out the outputs of a node, and delivers all messages that follow.
    pub fn run(&mut self, first: usize) {
        self.drain(first);
        while self.buffers.inboxes.iter().any(|inbox| !inbox.is_empty()) {
            for at in 0..self.nodes.len() {
                while let Some((from, bytes)) = self.buffers.inboxes[at].pop_front() {
                    self.messages += 1;
                    let message = M::decode_message(&bytes).expect("the sender encoded it");
                    self.nodes[at].handle(self.now, Input::Message { from, message });
                    self.buffers.pool.push(bytes);
                }
                self.drain(at);
            }
        }
    }

    fn drain(&mut self, at: usize) {
        let Buffers { inboxes, pool, record: encoded, receipts } = &mut self.buffers;
        loop {
            while let Some(output) = self.nodes[at].poll() {
                match output {
                    Output::Save(write) => {
                        encoded.clear();
                        let receipt = write.commit(|record| M::encode_record(&record, encoded));
                        receipts.push(receipt.expect("a vector is never full"));
                    }
                    Output::Send { to, message } => {
                        let mut bytes = pool.pop().unwrap_or_default();
                        bytes.clear();
                        M::encode_message(&message, &mut bytes).expect("a vector is never full");
                        inboxes[to.get() as usize - 1].push_back((NODES[at], bytes));
                    }
                    Output::Snapshot(_) => {}
                    Output::Event(event) => self.completed += u64::from(M::outcome(event).is_ok()),
                }
            }
            if receipts.is_empty() {
                return;
            }
            for receipt in receipts.drain(..) {
                self.nodes[at].handle(self.now, Input::Saved(receipt));
            }
        }
    }
}
