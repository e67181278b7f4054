//! Invariants that several workloads share.

pub(crate) mod raft;
pub(crate) mod recording;
pub(crate) mod replicated;
pub(crate) mod settings;
pub(crate) mod timeouts;

/// The violation for a step that fails this condition of its specification.
pub(crate) fn refusal(claim: &'static str, step: impl std::fmt::Display) -> quorate_sim::BrokenInvariant {
    quorate_sim::BrokenInvariant::new(claim, format_args!("{step} is no step of the specification"))
}
