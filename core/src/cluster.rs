//! The life cycle of a cluster: how it is bootstrapped, how nodes join and leave it, and how a node without
//! its data rejoins.
//!
//! `Cluster` (feature `alloc`) wraps another machine. `Cluster` decides which peers' messages reach the
//! wrapped machine, and which nodes are members of the machine's Raft group. [`Lineage`], the part that
//! detects lost data, also works alone and needs no allocator. `docs/protocols/reference/cluster.md` has the
//! invariants, and the situations that no node can recognise.
//!
//! **Guarantees.**
//!
//! - A healthy majority serves, whatever the other nodes claim.
//! - Only an operator bootstraps a cluster. An empty node only joins, and only a cluster that it has itself
//!   reached through a seed node.
//! - A new cluster first serves when a majority of its seed nodes votes in it. So does a node that has run
//!   alone.
//! - An ID is given only once, to one data directory.
//! - A node ignores the messages of a peer that it knows to have lost data.
//! - A node discards its data only for a new ID that a majority has committed.
//! - A replica whose state differs from that of a majority replaces its state, but keeps its ID, its log and
//!   its vote.
//! - A node stores nothing of a later `Level` of this library before an operator has finished the upgrade.
//!
//! **Assumes** what [`raft`](crate::raft) assumes, except that a minority of the nodes may lose its data.
//!
//! ```text
//!                        init, restore or recover
//!        +------------------------------------------------------+
//!        |                                                      v
//!      joiner ----------------> Joining ---------------------> Active ---------> Leaving ----> Removed
//!        |       invitation        |      has all snapshots            replaced         no group
//!        v                         +--- silent for 20 s ------------>  or removed       has it
//!     rejected
//! ```
//!
//! **How it works.** Nodes send each other periodic *greetings*, which carry the state and the requests of
//! their sender. From the greetings, a member derives its relation to each peer.
//!
//! The *table* lists the nodes of the cluster. The table is replicated by a Raft group of its own, which runs
//! beside the group of the application. The leader of the table's group compares the table with the latest
//! greetings, and proposes one correction at a time. The leader of each group then changes the group's
//! members until they match the table. All progress is recorded in the table, so any node can continue where
//! another one stopped.
//!
//! **Not included:** authentication, which is the transport's task.
//!
//! # Terms
//!
//! | term | meaning |
//! |---|---|
//! | seed nodes | The addresses that a node is started with, and at which it looks for its cluster. |
//! | directory | The stored data of one node. It can be lost, copied, or replaced by an old copy. |
//! | joiner | A process without usable data. It has no ID, and asks a cluster for one. |
//! | member | A process whose directory has an ID. |
//! | founder | One of the first voters of a cluster. |
//! | greeting | The heartbeat between two processes. It carries the state of its sender. |
//! | invitation | The answer in a greeting that gives a joiner its ID. |
//! | incarnation | One run of a member. A directory lists its own runs, and the latest run of each peer. |
//! | claim | The part of a greeting that names the incarnations of its sender and receiver. |
//! | accuser | A peer that remembers an incarnation of this node which this directory does not list. |
//! | suspended | A member that neither votes nor serves, because it has an accuser. It keeps its data. |
//! | session | Two incarnations that have admitted each other. All messages but greetings need one. |
//! | correction | A change of the table that its leader proposes without an operator. |

mod lineage;

pub use lineage::{Claim, Finding, Incarnation, Lineage};

#[cfg(feature = "alloc")]
mod admin;
#[cfg(feature = "alloc")]
mod bootstrap;
#[cfg(feature = "alloc")]
mod changes;
#[cfg(feature = "alloc")]
mod comparison;
#[cfg(feature = "alloc")]
mod controller;
#[cfg(feature = "alloc")]
mod durable_machine;
#[cfg(feature = "alloc")]
mod health;
#[cfg(feature = "alloc")]
mod invitation;
#[cfg(feature = "alloc")]
mod joiner;
#[cfg(feature = "alloc")]
mod level;
#[cfg(feature = "alloc")]
mod machine;
#[cfg(feature = "alloc")]
mod member;
#[cfg(feature = "alloc")]
mod message;
#[cfg(feature = "alloc")]
mod peers;
#[cfg(feature = "alloc")]
mod relations;
#[cfg(feature = "alloc")]
mod request;
#[cfg(feature = "alloc")]
mod rivalry;
#[cfg(feature = "alloc")]
mod settings;
#[cfg(feature = "alloc")]
mod status;
#[cfg(feature = "alloc")]
mod steering;
#[cfg(feature = "alloc")]
mod table;
#[cfg(feature = "alloc")]
mod upgrade;

#[cfg(feature = "alloc")]
#[doc(hidden)]
pub use {
    admin::{AdminMessage, DiskReport, LogReport, Report},
    comparison::Digest,
    controller::TableGroup,
    durable_machine::StoredRecord,
    member::NodeRecord,
    message::Greeting,
    request::Record,
    table::{Command, Join, Proposal, Table},
};
#[cfg(feature = "alloc")]
pub use {
    durable_machine::{NODE_GROUP, TABLE_GROUP},
    health::{DiskSpace, DiskState},
    level::Level,
    machine::Cluster,
    message::Message,
    peers::address_id,
    request::{Event, Fact, Operation, Outcome, Reason, Refusal, Request, Ticket},
    settings::{Config, Configure, Identity, IdentityFile, Members, Settings, Stage},
    status::{Loss, NodeState, NodeStatus, Problem, Status, Stop},
    table::{Leadership, NodeInfo, Rejection, Removal, Role, Row},
};
