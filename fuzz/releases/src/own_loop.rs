//! Raft on a `DiskStore`, as in a user's own event loop.

use std::time::Duration;

use quorate::driver::BlockingDriver;
use quorate::raft::{Config, Event, Request};
use quorate::space::Heap;
use quorate::{ClusterId, Instant, NodeId, Raft};
use quorate_disk::DiskStore;

use crate::{Result, Site};

const CLUSTER: ClusterId = ClusterId::new(7);
const ID: NodeId = NodeId::new(1);

/// The term, the index and the number of each command.
type Applied = Vec<(u64, u64, u64)>;

struct Node {
    driver: BlockingDriver<Raft<u64, Heap, Applied>, DiskStore>,
    now: Instant,
    applied: Applied,
}

pub fn write(site: &Site) -> Result {
    DiskStore::create(site.data(0), CLUSTER, ID)?;
    let mut node = Node::start(site)?;
    node.append(&[1, 300, u64::MAX])?;
    node.compact()?;
    node.append(&[4, 5])?;
    drop(node);

    let mut node = Node::start(site)?;
    node.append(&[6])?;
    site.pack(&node.applied)
}

pub fn check(site: &Site) -> Result {
    let mut acknowledged: Applied = site.acknowledged()?;
    for _ in 0..2 {
        let mut node = Node::start(site)?;
        assert_eq!(node.applied, acknowledged);

        node.append(&[7])?;
        let [.., (old_term, old_index, _), (term, index, 7)] = node.applied[..] else {
            panic!("{:?}", node.applied)
        };
        assert!(term > old_term && index > old_index);
        acknowledged = node.applied;
    }
    Ok(())
}

impl Node {
    /// Returns once the node has elected itself, and has applied its log.
    fn start(site: &Site) -> Result<Self> {
        let store = DiskStore::open(site.data(0), CLUSTER, ID)?;
        let now = Instant::default();
        let driver = BlockingDriver::start(&Config::new(ID, &[ID]), store, 7, now)?;

        let mut node = Self { driver, now, applied: Applied::new() };
        node.run()?;
        Ok(node)
    }

    fn append(&mut self, numbers: &[u64]) -> Result {
        for number in numbers {
            self.driver.machine_mut(self.now).propose(self.now, *number).map_err(|(_, reason)| reason)?;
        }
        self.run()
    }

    fn compact(&mut self) -> Result {
        let last_included = self.driver.machine().applied();
        let request = Request::Compact { last_included, state: self.applied.clone() };
        self.driver.request(self.now, request).map_err(|refusal| refusal.reason)?;
        self.run()
    }

    /// Lets ten seconds pass.
    fn run(&mut self) -> Result {
        for _ in 0..100 {
            self.now = self.now.after(Duration::from_millis(100));
            let on_event = |event: Event<'_, u64, Applied>| {
                event.apply_to(&mut self.applied, |applied, position, number| {
                    applied.push((position.term.get(), position.index.get(), *number));
                });
            };
            self.driver.step(self.now, |_, _| {}, on_event)?;
        }
        Ok(())
    }
}
