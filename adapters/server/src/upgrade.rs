//! Upgrades of a cluster node by node.
//!
//! The [cluster](quorate::cluster) knows which version of the [commands](quorate_kv::VERSION) it uses, and raises it only
//! while all members can read it. The first command of a later version asks for that. From then on, earlier releases
//! neither start nor join. Before that, a node can go back to its previous release.

use crate::admission::REQUEST_TIMEOUT;
use crate::replica::Replica;
use crate::store::Unavailable;
use futures_util::future::{BoxFuture, FutureExt};
use quorate::cluster::{Operation, Reason, Rejection};
use quorate::transaction::Request;
use quorate_kv::VERSION;
use quorate_kv::service::Service;
use tokio::time::timeout;

/// The versions of the commands as a release knows them. Tests run nodes of a later release beside this one.
#[derive(Clone, Copy)]
pub(crate) struct Release {
    /// The latest version that the release can read.
    pub(crate) version: u8,
    /// Returns the first version that has the commands of a request.
    pub(crate) version_of: fn(&Request<Service>) -> u8,
}

impl Release {
    pub(crate) const THIS: Self = Self { version: VERSION, version_of };
}

fn version_of(request: &Request<Service>) -> u8 {
    match request {
        Request::Command { command, .. } => command.version(),
        Request::Transact { write_sets } => {
            write_sets.iter().map(|(_, part)| part.transaction.version()).max().unwrap_or(1)
        }
        Request::Query { .. } | Request::DecideHeuristically { .. } => 1,
    }
}

impl Replica {
    /// Makes the cluster use a version of the commands, unless a member cannot read it.
    pub(crate) fn use_version(&self, version: u8) -> BoxFuture<'_, Result<(), Unavailable>> {
        async move {
            self.handle().operate(Operation::Upgrade(version)).await.map_err(|reason| match reason {
                Reason::Rejected(Rejection::Outdated(node)) => Unavailable::Outdated(node),
                Reason::Rejected(Rejection::Unconfirmed) => Unavailable::Unconfirmed,
                Reason::NotMember => Unavailable::NotMember,
                Reason::Busy | Reason::Fixed | Reason::Version(_) | Reason::Rejected(_) => Unavailable::Busy,
            })?;
            let mut status = self.handle().status();
            let used = timeout(REQUEST_TIMEOUT, status.wait_for(|status| status.version >= version)).await;
            if matches!(used, Ok(Ok(_))) { Ok(()) } else { Err(Unavailable::Stopped) }
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests;
