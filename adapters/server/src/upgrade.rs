//! Upgrades of a cluster node by node.
//!
//! Nodes tell their peers which version of the [commands](quorate_kv::VERSION) they can read. Before a node
//! uses a command of a later version than the cluster has so far, all members must be able to read it. Then
//! the key [`VERSION_KEY`] gets this version in each group, and each node notes it in its data directory.
//! From then on, earlier releases neither start on this directory nor join. Before that, a node can go back
//! to its previous release.
//!
//! The first nodes of a new cluster begin with the latest version in their note, and raise that of the groups.

use crate::machine::{Group, Machine};
use crate::replica::Replica;
use crate::reserved_key;
use crate::store::{Store, Unavailable};
use futures_util::future::{BoxFuture, FutureExt, try_join_all};
use quorate::transaction::Request;
use quorate::{GroupId, NodeId, Replicated};
use quorate_kv::VERSION;
use quorate_kv::keyspace::{Blob, OperationReply, Query, VERSION_KEY};
use quorate_kv::service::Service;
use std::sync::Arc;
use std::sync::atomic::Ordering;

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
        Request::Query { .. }
        | Request::DecideHeuristically { .. }
        | Request::SetMembers(_)
        | Request::TransferLeaderships { .. } => 1,
    }
}

impl Replica {
    /// Makes the cluster use a version of the commands, unless a member cannot read it.
    pub(crate) fn use_version(&self, version: u8) -> BoxFuture<'_, Result<(), Unavailable>> {
        async move {
            let key = Blob::from(VERSION_KEY);
            let home = self.placement().group(&key);
            let mut used = number(&self.query(home, Query::Get { key }).await?);
            if used < version {
                // Earlier releases cannot read the data from now on, so the cluster uses all that its members can read.
                let version = match self.outdated_member(self.release.version).await? {
                    None => self.release.version,
                    Some(_) => version,
                };
                // An older member could not apply what the others do.
                if let Some(outdated) = self.outdated_member(version).await? {
                    return Err(Unavailable::Outdated(outdated));
                }
                let raise = |stored| {
                    let version = number(&stored).max(version);
                    Ok::<_, Unavailable>((version.to_string(), version))
                };
                // Other nodes ask this group, so it is the last.
                let others = self.placement().groups().filter(|group| *group != home);
                try_join_all(others.map(|group| reserved_key::change_in(self, group, VERSION_KEY, raise)))
                    .await?;
                used = reserved_key::change(self, VERSION_KEY, raise).await?;
            }
            self.note_version(used).await
        }
        .boxed()
    }

    /// Notes the latest version of any group, as far as this node has applied it, and raises that of the others.
    /// Stops the node if it cannot read that version.
    pub(crate) async fn follow_version(&self) -> Result<(), Unavailable> {
        let versions = |machine: &Machine| {
            let version =
                |(_, group): (GroupId, &Group)| group.application().application().keyspace.version();
            let is_led = |(_, group): (GroupId, &Group)| Replicated::status(group).leader.is_some();
            let is_led = machine.groups().iter().all(is_led);
            (machine.groups().iter().map(version).min(), machine.groups().iter().map(version).max(), is_led)
        };
        let (lowest, highest, is_led) = self.inspect(versions).await?;
        let highest = highest.unwrap_or_default().max(self.version_note.read());
        if highest > self.release.version {
            // The node went back to its previous release before it had noted the end of the upgrade.
            tracing::error!(
                code = "Q409",
                "the cluster uses version {highest} of the commands; upgrade this node"
            );
            let noted = self.note_version(highest).await;
            self.shutdown().await;
            return noted.and(Err(Unavailable::Stopped));
        }
        if lowest < Some(highest) && is_led {
            // If it fails, the next call tries again.
            match self.use_version(highest).await {
                Err(Unavailable::Stopped) => return Err(Unavailable::Stopped),
                Ok(()) | Err(_) => return Ok(()),
            }
        }
        self.note_version(highest).await
    }

    async fn note_version(&self, version: u8) -> Result<(), Unavailable> {
        if self.version.load(Ordering::Relaxed) >= version {
            return Ok(());
        }
        let note = Arc::clone(&self.version_note);
        let written = tokio::task::spawn_blocking(move || note.write(version));
        written.await.ok().and_then(Result::ok).ok_or(Unavailable::Busy)?;
        self.version.fetch_max(version, Ordering::Relaxed);
        Ok(())
    }

    /// A member that cannot read this version, or has not told that it can.
    async fn outdated_member(&self, version: u8) -> Result<Option<NodeId>, Unavailable> {
        let peers = self.peer_addresses();
        let groups = self.members().await?;
        let members = groups.iter().flat_map(|(_, members)| members);
        let mut current = members.filter(|member| member.role.is_member());
        let is_outdated = |id| {
            let can_read = peers.get(&id).is_some_and(|peer| peer.version >= version);
            // One that does not run may come back with an earlier release.
            id != self.handle().id() && !(can_read && self.is_connected(id))
        };
        Ok(current.find(|member| is_outdated(member.id)).map(|member| member.id))
    }
}

/// The version in a reply. Clusters begin with version 1.
fn number(stored: &OperationReply) -> u8 {
    let OperationReply::Value(Some(value)) = stored else { return 1 };
    str::from_utf8(value).ok().and_then(|text| text.parse().ok()).unwrap_or(1)
}

#[cfg(test)]
mod tests;
