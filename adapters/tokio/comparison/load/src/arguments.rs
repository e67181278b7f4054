//! The command line of all programs.

use clap::Parser;

#[derive(Parser)]
pub struct Arguments {
    /// Counts the addresses from 1. The ID 0 is a client outside the cluster.
    #[arg(long, default_value_t = 0)]
    pub id: u64,
    /// The callers of each load. Each has one operation in flight.
    #[arg(long)]
    pub callers: usize,
    #[arg(long, default_value = "")]
    pub directory: String,
    /// Differs from the node's own address if that belongs to a relay.
    #[arg(long, default_value = "")]
    pub listen: String,
    /// The commands after which a `Replica` with its default settings takes a snapshot.
    #[arg(long, default_value_t = 0)]
    pub snapshot_commands: u64,
    /// The certificates. Only quorate uses them.
    #[arg(long)]
    pub tls: Option<String>,
    /// The settings of a connection to a PostgreSQL server.
    #[arg(long = "database")]
    pub databases: Vec<String>,
    /// The addresses at which the nodes are reached.
    pub addresses: Vec<String>,
}

impl Arguments {
    pub fn of_process() -> &'static Self {
        crate::leak(Self::parse())
    }

    /// The address of this node. A client has none.
    pub fn address(&self) -> Option<&str> {
        Some(&self.addresses[(self.id as usize).checked_sub(1)?])
    }

    /// The first node bootstraps the cluster.
    pub fn is_founder(&self) -> bool {
        self.id == 1
    }
}
