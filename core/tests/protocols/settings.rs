//! Restarts with other settings than those under which a store was written.

use crate::driver::node;
use quorate::driver::{Driver, Error, MemoryStore};
use quorate::paxos::{Update, register};
use quorate::space::{Fixed, Heap};
use quorate::textbook::{multi_paxos::MultiPaxos, ricart_agrawala::RicartAgrawala};
use quorate::{ClusterConfig, DurableMachine, Instant, NodeId, Raft, RestoreError, raft, swim};
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

/// The result of a start of node 1's store under the ID 2, and with a longer list. Both are the same after a
/// checkpoint.
fn mistakes<M: DurableMachine>(
    settings: fn(NodeId, &[NodeId]) -> M::Settings,
    request: Option<M::Request>,
) -> [Option<Error>; 2] {
    let start =
        |id, nodes: &[NodeId], store| Driver::<M>::start(&settings(id, nodes), store, 7, Instant::default());
    let mut first = start(node(1), &[node(1)], MemoryStore::default()).expect("it is new");
    let now = Instant::default().after(60 * SECOND);
    if let Some(request) = request {
        assert!(first.request(now, request).is_ok());
    }

    let [before, after] = [(); 2].map(|()| {
        first.step(now, |_, _| {}, |_| {}).expect("the store works");
        first.machine_mut(now).checkpoint(now);

        assert!(start(node(1), &[node(1)], first.store().clone()).is_ok());
        [2, 1].map(|id| start(node(id), &[node(1), node(2)], first.store().clone()).err())
    });
    assert_eq!(before, after);
    after
}

#[test]
fn store_refuses_another_id_and_another_list() {
    let refused = [RestoreError::OtherNode(node(1)), RestoreError::OtherList].map(|error| Some(error.into()));
    let listed = |id, nodes: &[NodeId]| ClusterConfig::new(id, nodes, SECOND);
    let write = register::Request::Change { register: 0, change: Update::Set(5) };

    assert_eq!(mistakes::<Raft<u8, Heap>>(raft::Config::new, None), refused);
    assert_eq!(mistakes::<Raft<u8, Fixed<3, 8>>>(raft::Config::new, None), refused);
    assert_eq!(
        mistakes::<register::Registers<Update<u8>, Heap, 1>>(register::Config::new, Some(write)),
        refused
    );
    assert_eq!(mistakes::<MultiPaxos<u8, Heap>>(listed, None), refused);
    assert_eq!(mistakes::<RicartAgrawala<Heap>>(listed, None), refused);
    assert_eq!(mistakes::<swim::Swim<Heap, 8>>(swim::Config::new, None), [refused[0], None]);
}

#[test]
fn order_of_a_list_does_not_matter() {
    use crate::sum::{Sum, SumCommand};
    use quorate::replicated::{Request, Settings};

    let rotated = |id: NodeId| [0, 1, 2].map(|step| node((id.get() + step) % 3 + 1));
    assert_eq!(*ClusterConfig::<Heap>::new(node(1), &rotated(node(1)), SECOND).nodes, [1, 2, 3].map(node));

    let mut cluster = crate::driver::Driver::<quorate::Replicated<Sum, Fixed<3, 8>>>::of(3, |id, _| {
        Settings::new(id, &rotated(id))
    });
    cluster.expire(1);
    cluster.run();
    for _ in 0..20 {
        cluster.request_outcome(1, Request::Command(SumCommand::Add(1)));
    }

    // The snapshot has the members in the old order.
    cluster.start(1, Settings::new(node(1), &[1, 3, 2].map(node)));
    cluster.drain(1);
    assert!(cluster.node(1).applied().get() > 10);
}
