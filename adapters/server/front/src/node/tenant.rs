//! A user who is confined to a share of a node.

/// A tenant gets one of so many parts of each kind of permit.
pub(crate) const SHARES: usize = 4;

/// The state that all connections of a tenant at one node have in common.
#[derive(Debug)]
pub(crate) struct Tenant {
    pub(crate) name: String,
}

impl Tenant {
    pub(super) fn new(name: &str) -> Self {
        Self { name: name.to_owned() }
    }
}
