//! Tests of the engines in simulated worlds: scripts, seeds and searches.

mod absent_follower;
mod explore;
mod forged_steps;
mod leases;
mod machines;
mod operator;
mod paxos;
mod replicas;
mod rules;
mod scenarios_raft;
mod shards;
mod states;
mod support;
mod swim;
mod textbook;
mod timing;
mod traces;
mod transactions;
