//! The verbs of scripts for three nodes with some groups each.

use crate::driver::{App, Driver};
pub use crate::driver::{Envelope, node};
pub use crate::sum::{Sum, SumCommand};
use quorate::multi_raft::{Message, MultiRaft, Request, Settings};
use quorate::raft::{self, Role, Status};
use quorate::replicated::{self, Outcome};
use quorate::space::Heap;
use quorate::{GroupId, Machine, Replicated};
use std::time::Duration;

pub type Space = Heap<3, 32, 16>;
pub type Member = Replicated<Sum, Space, 2, 8>;
pub type Node = MultiRaft<Member>;
pub type Ticket = <Node as Machine>::Ticket;
pub type Cluster = Driver<Node, Notices>;

pub const SECOND: Duration = Duration::from_secs(1);
pub const NODES: [u64; 3] = [1, 2, 3];

pub fn group(number: u64) -> GroupId {
    GroupId::new(number)
}

/// The settings of one group on a node.
pub fn group_settings(id: u64) -> replicated::Settings<Space> {
    replicated::Settings::new(node(id), &NODES.map(node))
}

pub fn settings(id: u64, groups: u64) -> Settings<replicated::Settings<Space>> {
    Settings::new((0..groups).map(|number| (group(number), group_settings(id))))
}

pub fn four_groups(id: u64) -> Settings<replicated::Settings<Space>> {
    settings(id, 4)
}

pub fn add(number: u64) -> replicated::Request<Sum> {
    replicated::Request::Command(SumCommand::Add(number))
}

impl Envelope {
    pub fn decoded(&self) -> <Node as Machine>::Message<'_> {
        self.decode::<Node>()
    }

    pub fn is_of(&self, number: u64) -> bool {
        matches!(self.decoded(), Message::Group { group: id, .. } if id == group(number))
    }

    pub fn is_heartbeat(&self) -> bool {
        matches!(self.decoded(), Message::Heartbeat { .. })
    }

    pub fn is_quiesce(&self) -> bool {
        matches!(self.decoded(), Message::Quiesce { .. })
    }

    pub fn is_timeout_now(&self) -> bool {
        let Message::Group { message: replicated::Message::Raft(message), .. } = self.decoded() else {
            return false;
        };
        matches!(message, raft::Message::TimeoutNow { .. })
    }
}

/// Number of notifications.
#[derive(Default)]
pub struct Notices(pub usize);

impl App<Node> for Notices {
    fn on_event(&mut self, event: &<Node as Machine>::Event<'_>) -> Option<<Node as Machine>::Request> {
        self.0 += usize::from(matches!(event.inner, replicated::Event::Notification(_)));
        None
    }
}

impl Cluster {
    /// A cluster that has just started.
    pub fn new(settings: impl Fn(u64) -> Settings<replicated::Settings<Space>>) -> Self {
        Self::of(3, |id, _| settings(id.get()))
    }

    /// A cluster whose groups are all quiescent.
    pub fn quiescent(settings: impl Fn(u64) -> Settings<replicated::Settings<Space>>) -> Self {
        let mut cluster = Self::new(settings);
        cluster.advance(Duration::from_secs(5));
        cluster.assert_quiescent();
        cluster.sent.clear();
        cluster
    }

    pub fn assert_quiescent(&self) {
        for id in NODES {
            let node = self.node(id);
            assert_eq!(node.quiescent_count(), node.iter().len(), "all groups of node {id} are quiescent");
        }
    }

    pub fn status(&self, id: u64, number: u64) -> Status {
        self.node(id).get(group(number)).expect("it is hosted").status()
    }

    /// The running node that leads a group.
    pub fn leader(&self, number: u64) -> u64 {
        let leaders = self.up().filter(|&id| self.status(id, number).role == Role::Leader);
        leaders.max_by_key(|&id| self.status(id, number).term).expect("somebody leads")
    }

    /// The followers of a group.
    pub fn followers(&self, number: u64) -> [u64; 2] {
        let leader = self.leader(number);
        let followers: Vec<_> = NODES.into_iter().filter(|&id| id != leader).collect();
        followers.try_into().expect("one of three leads")
    }

    pub fn submit(&mut self, id: u64, number: u64, request: replicated::Request<Sum>) -> Ticket {
        self.request(id, Request { group: group(number), request })
    }

    pub fn add(&mut self, id: u64, of: u64, number: u64) -> u64 {
        match self.request_outcome(id, Request { group: group(of), request: add(number) }) {
            Outcome::Applied { reply, .. } => reply,
            other => panic!("{other:?}"),
        }
    }

    pub fn total(&mut self, id: u64, number: u64) -> u64 {
        let request = replicated::Request::Query(());
        match self.request_outcome(id, Request { group: group(number), request }) {
            Outcome::Queried(total) => total,
            other => panic!("{other:?}"),
        }
    }

    /// The incarnation in the last heartbeat or quiesce message of a node.
    pub fn sent_incarnation(&mut self, id: u64) -> Option<u64> {
        self.advance(Duration::from_millis(200));
        self.sent.iter().rev().filter(|sent| sent.from == id).find_map(|sent| match sent.decoded() {
            Message::Heartbeat { incarnation, .. } | Message::Quiesce { incarnation, .. } => {
                Some(incarnation)
            }
            Message::Group { .. } => None,
        })
    }
}
