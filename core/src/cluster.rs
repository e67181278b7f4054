//! The life of a cluster: how it begins, how nodes join and leave it, and how it heals.
//!
//! `Cluster` (feature `alloc`) wraps another machine. It decides which nodes that machine hears, and which
//! nodes are members of its Raft groups. [`Lineage`], the part that detects lost data, also works alone and
//! needs no allocator. `docs/protocols/reference/cluster.md` has the invariants, and what cannot be known.
//!
//! **Guarantees.** A healthy majority serves, whatever the other nodes claim. A cluster begins by an explicit
//! act, or when three or more nodes with the same list all meet empty. An ID is given to one data directory,
//! once. No node handles the messages of a peer that has lost data which it remembers. A node gives up its
//! data only for a new ID that a majority has committed. A replica that differs from a majority gives up its
//! state, and keeps its ID, its log and its vote.
//!
//! **Assumes** what [`raft`](crate::raft) assumes, except that a minority of the nodes may lose its data.
//!
//! ```text
//!            all listed nodes meet empty, or an explicit act
//!        +------------------------------------------------------+
//!        |                                                      v
//!      joiner ----------------> Joining ---------------------> Active ---------> Leaving ----> Removed
//!        |       invitation        |      has all snapshots            replaced         no group
//!        v                         +--- silent for 20 s ------------>  or removed       has it
//!     rejected
//! ```
//!
//! **How it works.** Nodes send each other *greetings*, which say what a node is and what it wants. From
//! these, a member derives its relation to each peer. The *table* lists the nodes. It is the state of a Raft
//! group of its own, beside those of the application. The leader of that group compares the table with the
//! latest greetings, and proposes one correction at a time. Each node steers the groups that it leads towards
//! the table. So no step is remembered anywhere but in the table, and any node can go on where another one
//! stopped.
//!
//! **Not included:** authentication, which is the transport's task.
//!
//! # Terms
//!
//! | term | meaning |
//! |---|---|
//! | directory | The stored data of one node. It can be lost, copied, or replaced by an old copy. |
//! | joiner | A process without usable data. It has no ID, and asks a cluster for one. |
//! | member | A process whose directory has an ID. |
//! | founder | One of the first voters of a cluster. |
//! | greeting | The heartbeat between two processes. It carries the state of its sender. |
//! | invitation | The answer in a greeting that gives a joiner its ID. |
//! | incarnation | One run of a member. A directory lists its own, and the latest one of each peer. |
//! | claim | The part of a greeting that names the incarnations of sender and receiver. |
//! | accuser | A peer that remembers an incarnation of this node which this directory does not list. |
//! | suspended | A member that neither votes nor serves, because it has an accuser. It keeps its data. |
//! | session | Two incarnations that have admitted each other. All messages but greetings need one. |
//! | correction | A change of the table that its leader proposes without an operator. |

mod lineage;

pub use lineage::{Claim, Finding, Incarnation, Lineage};

#[cfg(feature = "alloc")]
mod admission;
#[cfg(feature = "alloc")]
mod bootstrap;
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
mod machine;
#[cfg(feature = "alloc")]
mod member;
#[cfg(feature = "alloc")]
mod message;
#[cfg(feature = "alloc")]
mod pair;
#[cfg(feature = "alloc")]
mod peers;
#[cfg(feature = "alloc")]
mod request;
#[cfg(feature = "alloc")]
mod settings;
#[cfg(feature = "alloc")]
mod status;
#[cfg(feature = "alloc")]
mod steering;
#[cfg(feature = "alloc")]
mod table;

#[cfg(feature = "alloc")]
pub use {
    comparison::Digest,
    durable_machine::{NODE_GROUP, StoredRecord, TABLE_GROUP},
    health::{DiskSpace, DiskState},
    machine::Cluster,
    member::NodeRecord,
    message::{Greeting, Message},
    peers::address_id,
    request::{Event, Fact, Operation, Outcome, Reason, Record, Refusal, Request, Ticket},
    settings::{Config, Configure, Founder, Identity, IdentityFile, Members, Settings, Start},
    status::{Loss, NodeState, NodeStatus, Problem, Status, Stop},
    table::{Command, Join, Leadership, NodeInfo, Proposal, Rejection, Removal, Role, Row, Table},
};
