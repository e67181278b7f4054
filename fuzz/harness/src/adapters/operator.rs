//! Fuzzes the port of a replica with the requests of an operator, and with other bytes after the hello. The
//! node answers each request, and continues to serve.

use quorate::codec::decode;
use quorate_node::admin::{Answer, Request};
use quorate_node::replica::{Error, Locks, Replica};
use quorate_sim::nodes::{self, LOOPBACK, Nodes, Program, SECOND, Setup, Simulated, address_of};
use quorate_sim::{Check, Faults, Simulation, ensure};
use std::io::ErrorKind;
use std::ops::Deref;
use std::rc::Rc;
use std::time::Duration;

const MAX_REQUESTS: usize = 32;

type Node = Replica<Locks, Simulated>;

struct Operated {
    nodes: Nodes<Node>,
    input: Vec<u8>,
}

/// The input is a series of encoded requests. Its undecodable rest is sent as it is.
pub fn run(bytes: &[u8]) {
    // The command line reads the same bytes as an answer.
    let _ = Answer::take(&mut bytes.to_vec());
    let _ = decode::<Result<Answer, Error>>(&mut { bytes });

    let simulation = Simulation::new(0, 1, Faults { duration: Duration::from_millis(1), ..Faults::none() });
    let outcome =
        nodes::run(Operated { nodes: Nodes::new(simulation, Setup::default()), input: bytes.into() });
    assert_eq!(outcome.violation, None);
}

impl Program for Operated {
    type Node = Node;

    async fn build(&self, at: usize) -> Result<Node, Error> {
        let directory = self.host(at).directory.clone();
        let builder = Node::at(address_of(at).to_string(), directory).listen(LOOPBACK).alone();
        builder.storage(self.open_storage(at)?).start().await
    }

    async fn shutdown(node: &Node) -> Result<(), Error> {
        node.shutdown().await
    }

    async fn check_stop(&self, _: usize, node: Node, _: bool) -> Check {
        let reason = node.closed().await;
        ensure(false, "no request stops the last voter", || reason.to_string())
    }

    async fn run_scenarios(self: &Rc<Self>) -> Check {
        let node = self.node(0).expect("it has started");
        node.ready().await.expect("it is alone");
        let _guard = node.lock("a").await.expect("it is free");
        let mut operator = self.operator(0).await.expect("it listens on loopback");

        let mut rest = &self.input[..];
        for _ in 0..MAX_REQUESTS {
            let Ok(request) = decode::<Request>(&mut rest) else { break };
            let answer = self.tasks.within(SECOND, operator.call(&request)).await;
            let is_answered = answer
                .is_some_and(|answer| answer.err().is_none_or(|error| error.kind() == ErrorKind::Other));
            ensure(is_answered, "each request gets an answer", || format!("{request:?}"))?;
        }
        let _ = operator.send(rest).await;

        let status = self.operate(0, Request::Status).await;
        let command = node.command(()).await;
        ensure(status.is_ok() && command.is_ok(), "the node serves", || format!("{status:?}, {command:?}"))
    }
}

impl Deref for Operated {
    type Target = Nodes<Node>;

    fn deref(&self) -> &Self::Target {
        &self.nodes
    }
}
