//! The life of a cluster: how it begins, how nodes join and leave it, and how it heals.
//!
//! `Cluster` (feature `alloc`) wraps another machine. It decides which nodes that machine hears, and which nodes
//! are members of its Raft groups. [`Lineage`], the part that detects lost data, also works alone and needs no
//! allocator. `docs/protocols/cluster.md` has the invariants, and what cannot be known.
//!
//! **Guarantees.** A cluster begins by an explicit act, or when three or more listed nodes all meet empty. An ID
//! is given to one data directory, once. A node that has lost data stops voting as soon as it meets a peer that
//! remembers them, and returns under a new ID. Nodes of different clusters exchange only greetings, and report
//! each other. No guarantee depends on a timer.
//!
//! **Assumes** what [`raft`](crate::raft) assumes, except that a minority of the nodes may lose its data.
//!
//! ```text
//!              all listed nodes meet empty, or an explicit act
//!          +------------------------------------------------------+
//!          |                                                      v
//!         Joiner ---------------> Joining ---------------------> Active ---------> Leaving ----> Removed
//!        |   ^     invitation        |     has all snapshots      |     replaced            no group |
//!        |   |                       |                            |     or removed          has it   |
//!        |   +-----------------------+----------------------------+----------------------------------+
//!        v                 its data are lost or damaged, or it learns of its removal
//!     refused
//! ```
//!
//! **How it works.** Nodes send each other *greetings*, which say what a node is and what it wants. A greeting
//! counts only if it answers one of the receiver's, so it is recent and its address works. The *table* lists the
//! nodes. It is the state of a Raft group of its own, beside those of the application. The leader of that group
//! compares the table with the latest greetings, and proposes one correction at a time. Each node steers the groups
//! that it leads towards the table. So no step is remembered anywhere but in the table, and any node can go on
//! where another one stopped.
//!
//! **Not included:** authentication, which is the transport's task.

mod lineage;

pub use lineage::{Claim, Finding, Incarnation, Lineage};

#[cfg(feature = "alloc")]
mod admission;
#[cfg(feature = "alloc")]
mod bootstrap;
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
    durable_machine::{NODE_GROUP, StoredRecord, TABLE_GROUP},
    health::{Digest, DiskSpace, DiskState},
    machine::Cluster,
    member::NodeRecord,
    message::{Greeting, Message},
    peers::address_id,
    request::{Event, Fact, Operation, Outcome, Reason, Record, Refusal, Request, Ticket},
    settings::{Config, Configure, Founder, Identity, IdentityFile, Members, Settings, Start},
    status::{Loss, NodeState, NodeStatus, Problem, Status, Stop},
    table::{Command, Join, Leadership, NodeInfo, Proposal, Rejection, Removal, Role, Row, Table},
};
