//! A node without usable data. It begins a cluster with the other listed nodes, or asks one for an ID.

use super::message::{Answer, JoinRequest, MemberGreeting};
use super::peers::{LIVE_TIME, Peer, Peers};
use super::settings::{Config, Identity, IdentityFile, Start};
use super::status::{Loss, Problem, Stop};
use super::table::Rejection;
use crate::Instant;
use crate::rng::mix;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

/// A normal start takes less time than this. A node that waits longer reports a problem.
pub(super) const REPORT_WAIT_AFTER: Duration = Duration::from_secs(3);

/// The content of a data directory that no member can use.
#[derive(Debug)]
pub(super) enum Directory {
    /// There is no log. The file of identity may have a nonce for the list in the settings.
    Empty(Option<u64>),
    /// The log is unusable. It stays untouched until a cluster has granted a new ID.
    Unusable(Option<Identity>, Loss),
}

/// This process has met a member with entries. That member may lose them later, so the process remembers it,
/// and begins no second cluster.
#[derive(Debug, PartialEq, Eq)]
enum KnownData {
    /// The member runs at this address, and nothing shows that its cluster is the right one.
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
    known_data: Option<KnownData>,
}

impl Joiner {
    pub(super) fn new(config: Config, directory: Directory, process: u64, now: Instant) -> Self {
        let peers = Peers::new(config.node.clone(), config.list_hash(), process);
        Self { peers, config, directory, started_at: now, known_data: None }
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
            knows_cluster: self.known_data.is_some() || self.peers.members().next().is_some(),
        }
    }

    /// Processes the latest greetings. Returns a stop once this node has a new identity or a new nonce, or is
    /// rejected.
    pub(super) fn decide(&mut self, now: Instant) -> Option<Stop> {
        if matches!(self.directory, Directory::Empty(None)) && self.config.founder_id().is_some() {
            // A founder's ID goes only to the holder of its nonce. If a power cut erased the nonces, no
            // majority could take its IDs. So the node stores a nonce before it greets.
            return Some(self.peers.start_over());
        }
        // This node has lost its log. If half of the founders still have their unused nonces, the cluster
        // never had a majority, and the log was empty. A founder with another nonce may have lost entries
        // too, so it does not count.
        if self.identity().is_some_and(|own| self.peers.has_failed(own, now, |is_unused| is_unused)) {
            return Some(self.peers.start_over());
        }
        let trusted = self.trusted_members(now).into_iter();
        let gossip = trusted.flat_map(|(peer, it)| it.contacts().map(|(_, at)| at).chain([&*peer.address]));
        let addresses = self.known_addresses().map(String::as_str).chain(gossip).map(String::from).collect();
        self.peers.want(now, addresses);
        let own = self.greeting();
        if self.peers.last_met_at(&own) == now {
            self.peers.greet(|peer| peer.as_joiner().is_some() && peer.heard_at < now);
        }
        let trusted = self.trusted_members(now);
        let has_data = |(_, it): &(_, &MemberGreeting)| it.condition.has_entries && own.may_join(it.cluster);
        let answer = trusted.iter().filter_map(|(_, member)| member.answer.as_ref()).find_map(Answer::stop);
        let caller =
            self.peers.members().find(has_data).map(|(peer, _)| KnownData::Unlisted(peer.address.clone()));
        self.known_data = if trusted.iter().any(has_data) {
            Some(KnownData::Cluster)
        } else {
            self.known_data.take().or(caller)
        };
        let is_alone = self.identity().is_some() && self.peers.iter().next().is_none();
        answer
            .or_else(|| {
                self.peers.bootstrap(&own).map(|identity| Stop::Restart(IdentityFile::Member(identity)))
            })
            .or(is_alone.then_some(Stop::Rejected(Rejection::Alone)))
    }

    /// The members whose answers count: those at the known addresses and their peers, or else any that
    /// expects this node.
    fn trusted_members(&self, now: Instant) -> Vec<(&Peer, &MemberGreeting)> {
        let own = self.greeting();
        // The data of one cluster are never given up for an ID of another.
        let members = self.peers.members().filter(|(peer, it)| peer.is_live(now) && own.may_join(it.cluster));
        let listed = members.clone().filter(|(peer, _)| self.known_addresses().any(|at| *at == peer.address));
        let is_listed = |peer: &Peer| {
            let mut listed = listed.clone();
            listed.any(|(other, it)| {
                other.address == peer.address || it.contacts().any(|(_, at)| at == peer.address)
            })
        };
        let has_waited = self.known_addresses().next().is_none() || now >= self.started_at.after(LIVE_TIME);
        // Rule cluster.join.listed: If a member with entries answers at a known address, members that only
        // dial this node do not count. They may belong to another cluster that had this address, or be
        // copies.
        let takes_any = has_waited && !listed.clone().any(|(_, member)| member.condition.has_entries);
        let is_expected = |member: &MemberGreeting| !matches!(member.answer, Some(Answer::Unlisted) | None);
        members.filter(|(peer, member)| is_listed(peer) || takes_any && is_expected(member)).collect()
    }

    /// The addresses of other nodes in the settings, and in the unusable data.
    fn known_addresses(&self) -> impl Iterator<Item = &String> {
        let stored = self.identity().into_iter().flat_map(|identity| &identity.contacts);
        self.config.first_contacts().chain(stored).filter(|address| **address != self.config.node.address)
    }

    /// The reasons why this node still waits.
    pub(super) fn problems(&self, now: Instant) -> Vec<Problem> {
        let (own, mut problems) = (self.greeting(), Vec::new());
        let clusters: BTreeSet<_> =
            self.trusted_members(now).iter().map(|(_, member)| member.cluster).collect();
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
            (now >= self.started_at.after(REPORT_WAIT_AFTER), self.known_data == Some(KnownData::Cluster));
        if is_late && let Some(KnownData::Unlisted(address)) = &self.known_data {
            problems.push(Problem::Unlisted { address: address.clone() });
        }
        let wait = match (&self.directory, &own.start) {
            (Directory::Unusable(_, loss), _) => Some(Problem::AwaitsId(*loss)),
            _ if !is_late => None,
            (Directory::Empty(_), Start::Join { .. }) if has_met_data => Some(Problem::AwaitsMajority),
            (Directory::Empty(_), Start::Wait | Start::Listed { .. }) if has_met_data => {
                Some(Problem::AwaitsId(Loss::Empty))
            }
            (Directory::Empty(_), Start::Listed { id, nodes })
                if nodes.len() >= self.config.min_founders() =>
            {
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
