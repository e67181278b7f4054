//! Three nodes of any machine in one thread, with a simulated clock and network.

use quorate::driver::{BlockingDriver, MemoryStore};
use quorate::{DurableMachine, Instant, NodeId};
use std::time::Duration;

pub const IDS: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];

pub struct Cluster<M: DurableMachine> {
    pub now: Instant,
    pub nodes: [BlockingDriver<M>; 3],
    /// The index of a node that does not run. Messages to it are lost.
    pub crashed: Option<usize>,
    settings: [M::Settings; 3],
}

impl<M: DurableMachine> Cluster<M> {
    pub fn new(settings: impl Fn(NodeId, &[NodeId]) -> M::Settings) -> Self {
        let now = Instant::default();
        let settings = IDS.map(|id| settings(id, &IDS));
        let start =
            |index: usize| BlockingDriver::start(&settings[index], MemoryStore::default(), index as u64, now);
        let nodes = [0, 1, 2].map(|index| start(index).expect("the settings are valid"));
        Self { now, nodes, crashed: None, settings }
    }

    /// Starts the crashed node again, from its store alone.
    pub fn restart(&mut self) {
        let Some(index) = self.crashed.take() else { return };
        let store = self.nodes[index].store().clone();
        let seed = self.now.as_micros() + index as u64;
        self.nodes[index] =
            BlockingDriver::start(&self.settings[index], store, seed, self.now).expect("it is whole");
    }

    /// Lets 5 ms pass, and gives each running node a turn. `on_event` gets the index of the node.
    pub fn tick(&mut self, mut on_event: impl FnMut(usize, M::Event<'_>)) {
        self.now = self.now.after(Duration::from_millis(5));

        for index in (0..3).filter(|index| Some(*index) != self.crashed) {
            let mut sent = Vec::new();
            let send = |to: NodeId, bytes: &[u8]| sent.push((to.get() as usize - 1, bytes.to_vec()));
            self.nodes[index].step(self.now, send, |event| on_event(index, event)).expect("the store works");

            for (to, bytes) in sent.into_iter().filter(|(to, _)| Some(*to) != self.crashed) {
                self.nodes[to].receive(self.now, IDS[index], &bytes).expect("a peer has encoded it");
            }
        }
    }
}
