//! Simulates the life of a [`Cluster`](quorate::cluster::Cluster), with an operator who is a fault. It is the
//! workload of [`check`](crate::check()), without an application.

mod search;

pub use crate::checks::cluster::{Chain, Group, Link, ManyGroups, OneGroup, Path, Shape, Site};
pub use search::search;
