//! Node one on either runtime, with calls that block.

use std::net::TcpListener;

use pollster::block_on;
use quorate::NodeId;
use quorate_node::{Bare, Builder, Counters, Handle, Limits, MemoryDisk, Node, PendingOutcome};
use quorate_threads::Threads;
use quorate_tokio::Tokio;

use super::adder::{Adder, Outcome, Request};
use super::{CLUSTER, ONE, TWO, run_with_timeout, settings};

#[derive(Clone, Copy)]
pub enum Runtime {
    Threads,
    Tokio,
}

/// The settings of node one. Its only peer is node two.
pub struct Setup {
    /// The peers for which an addition waits.
    pub awaited: Vec<NodeId>,
    pub peer_address: String,
    pub listener: TcpListener,
    pub limits: Limits,
}

impl Setup {
    pub fn start(self, runtime: Runtime) -> AdderNode {
        let storage = MemoryDisk::default().open();
        match runtime {
            Runtime::Threads => {
                let node = self.builder::<Threads>().start(storage).expect("the node starts");
                AdderNode { handle: node.handle().handle().clone(), _owner: Box::new(node) }
            }
            Runtime::Tokio => {
                let tokio = tokio::runtime::Runtime::new().expect("the runtime starts");
                let node = tokio.block_on(self.builder::<Tokio>().start(storage)).expect("the node starts");
                AdderNode { handle: node.handle().clone(), _owner: Box::new((node, tokio)) }
            }
        }
    }

    fn builder<R: quorate_node::Runtime>(self) -> Builder<Bare<Adder>, R> {
        Node::builder(CLUSTER, ONE, settings(ONE, &self.awaited))
            .peers([(TWO, self.peer_address)])
            .listener(self.listener)
            .limits(self.limits)
    }
}

pub struct AdderNode {
    pub handle: Handle<Bare<Adder>>,
    /// Keeps the node running.
    _owner: Box<dyn Send>,
}

impl AdderNode {
    /// Requests the addition of one.
    pub fn submit(&self) -> PendingOutcome<Adder> {
        block_on(self.handle.submit(Request::Add(1))).expect("the node runs")
    }

    pub fn add_one(&self) -> Outcome {
        let pending = self.submit();
        run_with_timeout("addition", || block_on(pending)).expect("the node runs")
    }

    /// The sum of node two, as this node knows it.
    pub fn peer_total(&self) -> u64 {
        block_on(self.handle.inspect(|adder| adder.total(TWO))).expect("the node runs")
    }

    pub fn counters(&self) -> Counters {
        self.handle.counters()
    }

    pub fn shutdown(self) {
        let handle = self.handle.clone();
        run_with_timeout("shutdown", move || block_on(handle.shutdown()));
    }
}
