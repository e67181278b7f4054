//! Runs Lua scripts and procedures as optimistic transactions. A job runs the script on a copy of the
//! keyspace. The script's writes then commit if none of the keys that it has read has changed.

mod dry_run;
mod execute;
mod host;
mod interpreter;
mod json;
mod limits;
mod msgpack;
mod number;
mod pattern;
mod read_set;
mod structs;

pub use dry_run::dry_run_script;
pub(crate) use execute::Scripts;
pub use limits::ScriptLimits;

use crate::command::QueuedReply;
use crate::command::script::ScriptCall;
use quorate_kv::keyspace::{Blob, Transaction};
use std::collections::BTreeSet;

/// What a job runs as one transaction.
#[derive(Debug)]
pub(crate) enum ScriptTransaction {
    Script(ScriptCall),
    /// The requests of a `MULTI` transaction, some of which are scripts.
    Multi {
        /// The watched keys, and the operations of all requests that are not scripts.
        transaction: Transaction,
        replies: Vec<QueuedReply>,
    },
}

impl ScriptTransaction {
    /// The keys that are known before the transaction runs.
    fn keys(&self) -> Vec<Blob> {
        let script_keys =
            |call: &ScriptCall| -> Vec<_> { call.keys.iter().map(|name| call.database.key(name)).collect() };
        match self {
            Self::Script(call) => script_keys(call),
            Self::Multi { transaction, replies } => {
                let mut keys = BTreeSet::new();
                for reply in replies {
                    if let QueuedReply::Script(call) = reply {
                        keys.extend(script_keys(call));
                    }
                }
                transaction.keys(&mut |key| {
                    keys.insert(key.clone());
                });
                keys.into_iter().collect()
            }
        }
    }
}
