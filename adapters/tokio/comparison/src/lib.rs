//! The state and the start of a node, for the programs on quorate.
//!
//! `compare.py --baseline` builds these programs against older commits, so they keep to the API of the first
//! release.

use load::{Put, Table};
use quorate_tokio::{EntryMeta, State};
use serde::{Deserialize, Serialize};

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Store(pub Table);

impl State for Store {
    type Command = Put;
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, put: &Put) {
        self.0.put(put);
    }
}

/// Gives a builder the list of nodes, and bootstraps the cluster if this is the first node. This is a macro
/// because the builders of the first release have no type in common.
#[macro_export]
macro_rules! in_cluster {
    ($builder:expr, $arguments:expr) => {{
        let builder = $builder.cluster(&$arguments.addresses);
        if $arguments.is_founder() { builder.init()? } else { builder }
    }};
}
