//! The life of a cluster, as scripts. `quorate-sim --machine cluster` draws such schedules at random.
#![cfg(feature = "alloc")]

mod addresses;
mod bootstrap;
mod bytes;
mod copies;
#[path = "../support/driver.rs"]
mod driver;
mod fixed;
mod healing;
mod hosts;
mod lineage;
mod members;
mod pairs;
mod serving;
#[path = "../support/sum.rs"]
mod sum;
