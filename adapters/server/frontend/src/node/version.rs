//! Upgrades of a cluster node by node.
//!
//! The [cluster](quorate::cluster) records which version of the [commands](quorate_kv::VERSION) is active,
//! and raises that version only if all members can read the new one. Only an operator finishes an upgrade.
//! Until then, commands of the new version fail, and a node can be rolled back to its previous release.
//! Afterwards, earlier releases can neither start nor join.

use super::{Node, REQUEST_TIMEOUT, Unavailable};
use futures_util::future::{BoxFuture, FutureExt};
use quorate::cluster::Operation;
use quorate::replicated::Request;
use quorate_kv::VERSION;
use quorate_kv::service::Service;

/// The command versions that a release of the server supports. Tests use other values to simulate nodes of a
/// later release.
#[derive(Clone, Copy, Debug)]
pub struct Release {
    /// The latest version that the release can read.
    pub version: u8,
    /// Returns the lowest version that supports a request.
    pub version_of: fn(&Request<Service>) -> u8,
}

impl Release {
    /// This release.
    pub const THIS: Self = Self { version: VERSION, version_of };
}

fn version_of(request: &Request<Service>) -> u8 {
    match request {
        Request::Command(command) => command.version(),
        Request::Query(_) | Request::ChangeMembership(_) => 1,
    }
}

impl Node {
    /// Waits briefly until this node is a member of an established cluster, and checks that the cluster uses
    /// `version`.
    pub(super) fn prepare_for(&self, version: u8) -> BoxFuture<'_, Result<(), Unavailable>> {
        async move {
            let wait = self.wait_for(|view| view.status.member.is_some() && !view.status.awaits_list);
            let waited = self.timers.timeout(REQUEST_TIMEOUT, wait).await;
            self.id()?;
            waited.ok_or(Unavailable::NotMember)?;

            let is_active = self.view.lock().accepts(version);
            if is_active { Ok(()) } else { Err(Unavailable::Outdated(version)) }
        }
        .boxed()
    }

    /// The change that activates the version and the level of this release.
    pub(crate) fn upgrade(&self) -> Operation {
        Operation::Upgrade(self.release.version)
    }
}
