//! Searches all schedules of a small cluster within given bounds.
//!
//! A [`World`](crate::World) samples schedules; a search visits all of them. In each state it delivers each
//! message in flight, lets the timers of each node expire, makes the next write of each node durable,
//! completes its next snapshot request, restarts it, and submits the next client request to it. A message
//! that is never delivered is a lost one. The machines are the real ones, and the invariants are those of
//! their [`Workload`].
//!
//! **States.** A state consists of the nodes, the messages in flight, and what the invariants remember. Two
//! nodes are equal if the `Debug` texts of their machines are, without clocks and [fields without
//! effect](ExploredWorkload). All timers of a node expire in one step and at any time, so clocks have no
//! other effect. Two disks are equal if a restart leads to equal machines, and the writes that are not
//! durable are the same. A machine cannot be copied, because its receipts belong to one run. So the search
//! stores the steps that led to each state of a node, and repeats them to continue from there. That is rare,
//! since a node is in the same state in many states of the cluster.
//!
//! **Reductions.** None of them hides a violation:
//!
//! - *Messages can be lost.* If two states differ in the messages in flight only, the search skips the one
//!   that lacks messages of the other. It also drops messages that [can have no effect any
//!   more](ExploredWorkload::is_obsolete).
//! - *Steps of different nodes commute.* After a step of one node, the search skips the steps of nodes with
//!   lower numbers that were possible before it. It still checks them. Each state is reached nevertheless: of
//!   all steps that lead to it, take the one whose node has the greatest number. If that one was skipped, it
//!   could be swapped with the step before it, whose node has a greater number. A request is never skipped,
//!   because its reply must contain what clients have seen before.
//! - *Nodes are symmetric.* If the protocol treats them alike, they take their first steps in the order of
//!   their numbers. Every other schedule is one of these with other names.
//!
//! The search is breadth-first, so the first violation has a schedule of minimal length.
//!
//! Each file can be read alone: `node` takes a step, `fingerprint` and `visited` compare states, `search`
//! connects them, `setup` chooses the first state, and `counterexample` prints the schedule of a violation.

mod fingerprint;
mod visited;

mod counterexample;
mod node;
mod search;
mod setup;

pub use counterexample::Counterexample;
pub use search::search;

use crate::Script;
use crate::world::workload::{Workload, WorkloadContext};
use quorate::{DurableMachine, NodeId};
use std::hash::{DefaultHasher, Hash, Hasher};

/// A workload whose invariants a search can check.
///
/// `Hash` covers all that the invariants depend on. It leaves out what depends on the order in which
/// different nodes take their steps, such as counts of rare paths.
///
/// The requests that the workload submits may depend on the events of the node that receives them only.
pub trait ExploredWorkload<M: DurableMachine>: Workload<M> + Clone + Hash {
    /// True if the protocol treats all nodes alike, whatever their IDs are.
    const HAS_SYMMETRIC_NODES: bool = false;
    /// Fields of the machine that have no effect on its messages, records and events. A field that is missing
    /// here makes equal states look different, which costs time only.
    ///
    /// A name counts at any depth of the machine's `Debug` text. If no field of your own has such a name,
    /// list `incarnation` and `foreign`, which are in a [`Ledger`](quorate::machine::durable::Ledger). For a
    /// machine with Raft, also list `counters`, `backlog` and `stalls`.
    const IGNORED_FIELDS: &'static [&'static str] = &[];

    /// The workload for a search. No timer of its machines expires within a minute.
    fn explored() -> Self;

    /// The same workload, whose machines use Raft's pre-vote and check-quorum. Other protocols stay as they
    /// are.
    #[must_use]
    fn with_pre_vote(self) -> Self {
        self
    }

    /// Submits the request with this number, from 1, to a node. Returns false if the workload has none of
    /// this kind.
    fn submit(
        &mut self,
        kind: RequestKind,
        number: u64,
        node: NodeId,
        context: &mut WorkloadContext<M>,
    ) -> bool;

    /// Returns true if the message can have no effect on the machine any more, whatever happens first. The
    /// search then drops it. An answer of `false` costs time only.
    fn is_obsolete(machine: &M, message: &M::Message<'_>) -> bool {
        let _ = (machine, message);
        false
    }

    /// Hash of what the application of a node remembers, if its requests depend on it.
    fn application_hash(&self, node: NodeId) -> u64 {
        let _ = node;
        0
    }
}

/// A kind of client request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RequestKind {
    /// Changes the replicated state. In two-phase commit, this is a transaction.
    Write,
    /// Reads the replicated state.
    Read,
    /// The application of the node writes a snapshot, after which the machine compacts its log.
    Snapshot,
    /// A new node joins as a learner.
    Join,
    /// The new node becomes a voter.
    Promote,
    /// A voter leaves: the first one other than the node that receives the request.
    Remove,
    /// The new node becomes a voter and a voter leaves, in one joint configuration.
    Replace,
    /// The node that receives the request transfers its leadership to the next one.
    Transfer,
    /// A request that only one workload has, under a name of its choice.
    Other(&'static str),
}

impl RequestKind {
    /// The kinds that the command line accepts, each with its name.
    pub const NAMED: [(&str, Self); 8] = [
        ("write", Self::Write),
        ("read", Self::Read),
        ("snapshot", Self::Snapshot),
        ("join", Self::Join),
        ("promote", Self::Promote),
        ("remove", Self::Remove),
        ("replace", Self::Replace),
        ("transfer", Self::Transfer),
    ];
}

impl<M: DurableMachine + 'static, S: ExploredWorkload<M>> Script<M, S> {
    /// Submits a request of a search to a node.
    pub fn submit(&mut self, node: NodeId, kind: RequestKind, number: u64) {
        self.act(|workload, context| _ = workload.submit(kind, number, node, context));
    }
}

/// Bounds of a search.
#[derive(Clone, Copy, Debug)]
pub struct Bounds<'a> {
    /// Number of nodes, up to 5.
    pub nodes: usize,
    /// How often the timers of a node expire. In Raft, this starts an election, or sends heartbeats.
    pub timeouts: u8,
    /// The client requests, in order. Any node may receive each of them, at any time.
    pub requests: &'a [RequestKind],
    /// If set, node 1 leads before the search, and has received these requests. After each of them, all
    /// messages have arrived, and all writes are durable. The other bounds do not include these steps.
    pub setup: Option<&'a [RequestKind]>,
    /// Number of crashes. The node restarts at once: a longer downtime is the same as lost messages.
    pub restarts: u8,
    /// Messages may arrive several times.
    pub duplicates: bool,
    /// Raft uses pre-vote and check-quorum. An election then takes a timeout at each node that hears from a
    /// leader.
    pub pre_vote: bool,
    /// The search ends when it has visited this many states.
    pub max_states: usize,
}

/// Result of a search.
#[derive(Debug)]
#[non_exhaustive]
pub struct SearchReport {
    /// Number of different states.
    pub states: usize,
    /// Number of steps to the last new state.
    pub depth: u32,
    /// True if all states within the bounds were visited.
    pub is_complete: bool,
    /// The shortest schedule that violates an invariant.
    pub counterexample: Option<Counterexample>,
}

/// The workload of a search with or without [`Bounds::pre_vote`].
fn workload<M: DurableMachine, S: ExploredWorkload<M>>(pre_vote: bool) -> S {
    if pre_vote { S::explored().with_pre_vote() } else { S::explored() }
}

/// A hash that is the same in each run, for what a workload adds to a state.
pub fn hash_of(item: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    item.hash(&mut hasher);
    hasher.finish()
}
