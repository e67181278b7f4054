//! Upgrades of a cluster node by node.
//!
//! The [cluster](quorate::cluster) records which version of the [commands](quorate_kv::VERSION) is active,
//! and raises that version only if all members can read the new one. The first command of a later version
//! triggers the upgrade. Until the upgrade, a node can be rolled back to its previous release. After the
//! upgrade, earlier releases can neither start nor join.

use super::{Node, REQUEST_TIMEOUT, Unavailable};
use futures_util::future::{BoxFuture, FutureExt};
use quorate::cluster::{Operation, Reason, Rejection};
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
    /// Waits briefly until this node is a member of an established cluster, then raises the cluster to
    /// `version` if it is below.
    pub(super) fn prepare_for(&self, version: u8) -> BoxFuture<'_, Result<(), Unavailable>> {
        async move {
            let wait = self.wait_for(|view| view.status.member.is_some() && !view.status.awaits_list);
            let waited = self.timers.timeout(REQUEST_TIMEOUT, wait).await;
            self.id()?;
            waited.ok_or(Unavailable::NotMember)?;

            let is_active = self.view.lock().accepts(version);
            if is_active { Ok(()) } else { self.use_version(version).await }
        }
        .boxed()
    }

    /// Makes the cluster use the latest version of the commands, so that earlier releases can no longer read
    /// its data.
    pub(crate) async fn finish_upgrade(&self) -> Result<(), Unavailable> {
        self.use_version(self.release.version).await
    }

    /// Makes the cluster use a version of the commands, unless a member cannot read it.
    #[deny(clippy::wildcard_enum_match_arm)]
    async fn use_version(&self, version: u8) -> Result<(), Unavailable> {
        self.operate(Operation::Upgrade(version)).await.map_err(|reason| match reason {
            Reason::Rejected(Rejection::Outdated(node)) => Unavailable::Outdated(node),
            Reason::Rejected(Rejection::Unconfirmed) => Unavailable::Unconfirmed,
            Reason::NotMember => Unavailable::NotMember,
            Reason::Busy | Reason::Fixed | Reason::Version(_) | Reason::Rejected(_) => Unavailable::Busy,
            _ => Unavailable::Busy,
        })?;

        let activated = self.wait_for(|view| view.accepts(version));
        self.timers.timeout(REQUEST_TIMEOUT, activated).await.ok_or(Unavailable::Stopped)
    }
}
