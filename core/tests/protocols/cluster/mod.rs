//! The life of a cluster, as scripts. `quorate-sim --workload cluster` draws such schedules at random.

mod addresses;
mod bootstrap;
mod bytes;
mod copies;
mod differences;
mod first_start;
mod fixed;
mod healing;
mod hosts;
mod levels;
mod lineage;
mod lists;
mod members;
mod serving;
