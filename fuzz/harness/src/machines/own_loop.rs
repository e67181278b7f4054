//! Fuzzes bare Raft with a state, in the driver and the store that core offers for a user's own loop.

use super::{MAX_MESSAGES, MAX_STEPS, NODES};
use crate::alter::alter;
use crate::tape::Tape;
use quorate::driver::{BlockingDriver, Change, Error, MemoryStore, Store};
use quorate::raft::{Config, Request};
use quorate::space::Heap;
use quorate::{DurableMachine, GroupId, Instant, NodeId, Raft, SnapshotResult};
use std::collections::VecDeque;

type Node = BlockingDriver<Raft<u8, Heap<4, 16>, String>>;

struct Cluster {
    nodes: [Node; 3],
    /// The sender, the receiver and the bytes of each message in transit.
    messages: VecDeque<(NodeId, NodeId, Vec<u8>)>,
    now: Instant,
}

pub fn run(mut tape: Tape<'_>) -> Result<(), Error> {
    let now = Instant::default();
    let nodes = NODES.map(|id| start(id, MemoryStore::default(), now).expect("sound settings"));
    let mut cluster = Cluster { nodes, messages: VecDeque::new(), now };

    for _ in 0..MAX_STEPS {
        if tape.is_empty() {
            break;
        }

        let at = tape.below(NODES.len());
        match tape.below(8) {
            0 => cluster.restart_with_altered_store(at, &mut tape)?,
            1 => cluster.restart_with_altered_snapshot(at, &mut tape)?,
            2 => cluster.compact(at),
            3 => _ = cluster.nodes[at].request(cluster.now, Request::Propose(tape.byte())),
            4 => cluster.messages.retain(|(_, to, _)| *to != NODES[at]),
            5 => {
                if let Some((_, _, message)) = cluster.messages.get_mut(at) {
                    alter(&mut tape, message);
                }
            }
            _ => {
                for _ in 0..tape.below(16) {
                    cluster.run_round()?;
                }
            }
        }
        cluster.run_round()?;
    }
    Ok(())
}

fn start(id: NodeId, store: MemoryStore, now: Instant) -> Result<Node, Error> {
    Node::start(&Config::new(id, &NODES), store, id.get(), now)
}

impl Cluster {
    /// Delivers all messages, and steps each node at the earliest deadline.
    fn run_round(&mut self) -> Result<(), Error> {
        for (from, to, message) in self.messages.drain(..) {
            if let Some(at) = NODES.iter().position(|id| *id == to) {
                let _ = self.nodes[at].receive(self.now, from, &message);
            }
        }

        let deadline = self.nodes.iter().filter_map(|node| node.deadline()).min();
        self.now = self.now.max(deadline.unwrap_or_default());

        for (node, from) in self.nodes.iter_mut().zip(NODES) {
            node.step(self.now, |to, bytes| self.messages.push_back((from, to, bytes.to_vec())), |_| {})?;
        }
        self.messages.truncate(MAX_MESSAGES);
        Ok(())
    }

    fn compact(&mut self, at: usize) {
        let last_included = self.nodes[at].machine().applied();
        let _ = self.nodes[at].request(self.now, Request::Compact { last_included, state: "state".into() });
    }

    fn restart_with_altered_store(&mut self, at: usize, tape: &mut Tape<'_>) -> Result<(), Error> {
        let Ok(mut contents) = self.nodes[at].store().clone().load();
        let position = tape.below(contents.records.len() + contents.snapshots.len() + 1);
        let snapshots = contents.snapshots.iter_mut().map(|(_, bytes)| bytes);
        if let Some(bytes) = contents.records.iter_mut().chain(snapshots).nth(position) {
            alter(tape, bytes);
        }

        let mut store = MemoryStore::default();
        for record in contents.records {
            let Ok(()) = store.write(&Change::Append { group: GroupId::default(), record });
        }
        for (snapshot, bytes) in contents.snapshots {
            let Ok(()) = store.write(&Change::Snapshot { snapshot, offset: 0, bytes });
        }
        self.nodes[at] = start(NODES[at], store, self.now)?;
        Ok(())
    }

    /// Passes the snapshot to the machine directly, because the driver would reject its digest.
    fn restart_with_altered_snapshot(&mut self, at: usize, tape: &mut Tape<'_>) -> Result<(), Error> {
        let mut store = self.nodes[at].store().clone();
        let Ok(contents) = store.load();
        let of_raft = contents.snapshots.into_iter().find(|(id, _)| id.group == GroupId::default());
        let Some((snapshot, mut bytes)) = of_raft else { return Ok(()) };
        alter(tape, &mut bytes);

        self.nodes[at] = start(NODES[at], store, self.now)?;
        let loaded = SnapshotResult::Loaded { snapshot, bytes: &bytes };
        Ok(self.nodes[at].machine_mut(self.now).handle_snapshot_result(self.now, loaded)?)
    }
}

#[cfg(test)]
mod tests {
    use super::{Error, Tape, run};
    use quorate::codec::Malformed;

    #[test]
    fn altered_snapshot_reaches_its_decoder() {
        let elect = [0, 6, 15].repeat(3);
        let compact = [0, 2];
        let set_version = [0, 1, 0, 0, 1, 99];
        let input = [&elect[..], &compact, &set_version].concat();

        assert_eq!(run(Tape::new(&input)), Err(Error::Undecodable(Malformed::Version(99))));
    }
}
