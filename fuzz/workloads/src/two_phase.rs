//! Simulation of two-phase commit between nodes: transfers between accounts, and reads of all accounts.

mod accounts;
mod clients;
mod events;
mod explored;
mod participants;
mod path;
mod steps;
mod transactions;
mod workload;

pub use accounts::{AccountStep, AccountSteps};
pub use explored::Transactions;
pub use path::Path;
pub use workload::{Machine, Transfers};

/// What a report shows of a node.
fn view(machine: &Machine) -> quorate_sim::NodeView {
    let in_doubt: Vec<_> = machine.participant().in_doubt().map(|one| one.tx).collect();
    let label = if in_doubt.is_empty() { String::new() } else { format!("in doubt ×{}", in_doubt.len()) };
    let coordinated: Vec<_> = machine.coordinator().transactions().collect();
    let view = quorate_sim::NodeView::labelled(label).field("in doubt", &in_doubt);
    view.field("coordinates", &coordinated).parts("node", machine)
}
