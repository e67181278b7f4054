//! A node without usable data. It begins a cluster with the other listed nodes, or asks one for an ID.

use super::bootstrap::MIN_FOUNDERS;
use super::message::{Answer, JoinRequest, MemberGreeting};
use super::peers::{Peer, Peers};
use super::settings::{Config, Identity, IdentityFile, Start};
use super::status::{Loss, Problem, Stop};
use super::table::Rejection;
use crate::rng::mix;
use crate::{ClusterId, Instant};
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

/// A wait is reported after this long.
pub(super) const PATIENCE: Duration = Duration::from_secs(3);

/// The content of a data directory that no member can use.
#[derive(Debug)]
pub(super) enum Directory {
    /// There is no log. The file of identity may have a nonce for the list in the settings.
    Empty(Option<u64>),
    /// The log is unusable. It stays untouched until a cluster has granted a new ID.
    Unusable(Option<Identity>, Loss),
}

/// A member with entries that this process has met, and which may have lost them since.
#[derive(Debug, PartialEq, Eq)]
enum Met {
    /// It runs at this address, and nothing shows that its cluster is the right one.
    Unlisted(String),
    /// This node would join its cluster.
    Cluster,
}

#[derive(Debug)]
pub(super) struct Joiner {
    pub(super) peers: Peers,
    config: Config,
    directory: Directory,
    started_at: Instant,
    met: Option<Met>,
}

impl Joiner {
    pub(super) fn new(config: Config, directory: Directory, process: u64, now: Instant) -> Self {
        let peers = Peers::new(config.node.clone(), config.list_hash(), process);
        Self { peers, config, directory, started_at: now, met: None }
    }

    pub(super) fn greeting(&self) -> JoinRequest {
        // Rule cluster.bootstrap.empty: A node with a log, even a damaged one, begins no cluster.
        let stored = if let Directory::Empty(nonce) = self.directory { nonce } else { None };
        let id = self.config.founder_id().map(|id| id.get());
        JoinRequest {
            start: self.config.start.clone(),
            groups: self.config.groups,
            rejoins: self.config.rejoins,
            previous: self.identity().map(|identity| (identity.cluster, identity.id)),
            // Rule cluster.bootstrap.distinct: Copies of one empty directory do not share an ID.
            nonce: stored.zip(id).map(|(nonce, id)| mix(nonce) ^ id),
            // Rule cluster.bootstrap.met: A process that has met a cluster with entries begins no other one.
            knows_cluster: self.met.is_some() || self.peers.members().next().is_some(),
        }
    }

    /// Looks at the latest greetings, and returns the end of the application if there is one.
    pub(super) fn decide(&mut self, now: Instant) -> Option<Stop> {
        if matches!(self.directory, Directory::Empty(None)) && self.config.founder_id().is_some() {
            // The nonce has to be durable first. Otherwise a power cut could void a majority of the first
            // voters.
            return Some(self.peers.start_over());
        }
        // A lost log has had no entry if its cluster never had a majority. An emptied disk proves nothing.
        if self.identity().is_some_and(|own| self.peers.has_failed(own, now, |is_unused| is_unused)) {
            return Some(self.peers.start_over());
        }
        self.peers.want(now, self.contacts());
        let (own, clusters) = (self.greeting(), self.clusters());
        if self.peers.last_met_at(&own) == now {
            self.peers.greet(|peer| peer.as_joiner().is_some() && peer.heard_at < now);
        }
        for (peer, member) in self.peers.members().filter(|(_, member)| member.condition.has_entries) {
            if clusters.contains(&member.cluster) {
                self.met = Some(Met::Cluster);
            } else if own.may_join(member.cluster) {
                self.met.get_or_insert_with(|| Met::Unlisted(peer.address.clone()));
            }
        }
        let members = self.peers.members().filter(|(_, member)| clusters.contains(&member.cluster));
        let answer = members.filter_map(|(_, member)| member.answer.as_ref()).find_map(Answer::stop);
        let is_alone = self.identity().is_some() && self.peers.iter().next().is_none();
        answer
            .or_else(|| {
                self.peers.bootstrap(&own).map(|identity| Stop::Restart(IdentityFile::Member(identity)))
            })
            .or(is_alone.then_some(Stop::Rejected(Rejection::Alone)))
    }

    /// The clusters that have greeted, and that this node would join.
    fn clusters(&self) -> BTreeSet<ClusterId> {
        let own = self.greeting();
        // The data of one cluster are never given up for an ID of another.
        let members = || self.peers.members().filter(|(_, member)| own.may_join(member.cluster));
        let is_listed = |peer: &Peer| self.config.first_contacts().any(|address| *address == peer.address);
        // Rule cluster.join.listed: If a cluster with entries answers at a listed address, no other one
        // counts. That one may have had a member at the address of this node.
        let takes_any = !members().any(|(peer, member)| is_listed(peer) && member.condition.has_entries);
        let is_expected = |member: &MemberGreeting| !matches!(member.answer, Some(Answer::Unlisted) | None);
        let chosen = members().filter(|(peer, member)| is_listed(peer) || takes_any && is_expected(member));
        chosen.map(|(_, member)| member.cluster).collect()
    }

    /// The addresses of the settings and of the unusable data, the members that have greeted, and their
    /// contacts.
    fn contacts(&self) -> Vec<String> {
        let clusters = self.clusters();
        let mut addresses: Vec<_> = self.config.first_contacts().cloned().collect();
        addresses.extend(self.identity().into_iter().flat_map(|identity| identity.contacts.clone()));
        for (peer, member) in self.peers.members().filter(|(_, member)| clusters.contains(&member.cluster)) {
            addresses.extend(member.contacts().map(|(_, it)| it.into()).chain([peer.address.clone()]));
        }
        addresses
    }

    /// The reasons why this node still waits.
    pub(super) fn problems(&self, now: Instant) -> Vec<Problem> {
        let (own, clusters, mut problems) = (self.greeting(), self.clusters(), Vec::new());
        for peer in self.peers.iter() {
            let address = peer.address.clone();
            match (peer.as_member(), peer.as_joiner()) {
                // This may be the right cluster, whose listed nodes are slow or gone.
                (Some(member), _) if clusters.is_empty() && own.may_join(member.cluster) => {}
                (Some(member), _) if !clusters.contains(&member.cluster) => {
                    problems.push(Problem::OtherCluster { address, cluster: member.cluster });
                }
                (_, Some(theirs))
                    if own.nonce.and(theirs.nonce).is_some() && own.listed_id(theirs).is_none() =>
                {
                    problems.push(Problem::ListsDiffer { address });
                }
                (_, _) => {}
            }
        }
        let (is_late, has_met_data) =
            (now >= self.started_at.after(PATIENCE), self.met == Some(Met::Cluster));
        if is_late && let Some(Met::Unlisted(address)) = &self.met {
            problems.push(Problem::Unlisted { address: address.clone() });
        }
        let wait = match (&self.directory, &own.start) {
            (Directory::Unusable(_, loss), _) => Some(Problem::AwaitsId(*loss)),
            _ if !is_late => None,
            (Directory::Empty(_), Start::Join { .. }) if has_met_data => Some(Problem::AwaitsMajority),
            (Directory::Empty(_), Start::Wait | Start::Listed { .. }) if has_met_data => {
                Some(Problem::AwaitsId(Loss::Empty))
            }
            (Directory::Empty(_), Start::Listed { id, nodes }) if nodes.len() >= MIN_FOUNDERS => {
                let missing = nodes.keys().filter(|it| *it != id && self.peers.founder(&own, **it).is_none());
                Some(Problem::AwaitsNodes(missing.copied().collect()))
            }
            (Directory::Empty(_), Start::Join { .. }) => Some(Problem::Unanswered),
            (Directory::Empty(_), Start::Wait | Start::Listed { .. }) => Some(Problem::NoCluster),
        };
        problems.into_iter().chain(wait).collect()
    }

    const fn identity(&self) -> Option<&Identity> {
        if let Directory::Unusable(identity, _) = &self.directory { identity.as_ref() } else { None }
    }
}
