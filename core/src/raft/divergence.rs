//! Two histories: a leader whose log contradicts entries that this node knows to be committed.

use super::Raft;
use crate::{Command, Space};

impl<C: Command, S: Space> Raft<C, S> {
    /// Returns true if a leader has contradicted an entry that this node knows to be committed. That happens only
    /// if nodes have lost data.
    pub const fn has_diverged(&self) -> bool {
        self.has_diverged
    }
}
