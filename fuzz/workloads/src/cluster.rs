//! Simulates the life of a [`Cluster`](quorate::cluster::Cluster), with an operator who is a fault.
//!
//! The nodes of the world are *hosts*. Each has an address, a command line and a data directory, and the
//! operator changes all three. The IDs of the world name hosts; the cluster gives its own IDs to directories.
//!
//! Most runs stay within the limit of the protocol: the voters that have lost data are a minority, and all
//! peers of an old copy remember a later incarnation. Beyond it, there is still one cluster, which heals or
//! reports a problem. In one run of ten, the members are fixed.

mod application;
mod events;
mod founding;
mod harm;
mod history;
mod host;
mod levels;
mod limit;
mod liveness;
mod operator;
mod past;
mod path;
mod scaling;
mod scenario;
mod service;
mod workload;

pub use application::ReplicatedChain;
pub use path::Path;
pub use workload::Site;
