//! A node without usable data. It bootstraps a cluster with the other listed nodes, or asks an existing
//! cluster for an ID.

use super::message::{Answer, JoinRequest, MemberGreeting};
use super::peers::{LIVE_TIME, Peer, Peers};
use super::settings::{Config, Identity, IdentityFile, Start};
use super::status::{Loss, Problem, Stop};
use super::table::Rejection;
use crate::rng::mix;
use crate::{ClusterId, Instant, NodeId};
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

/// A node reports a problem if it is still waiting to join after this time. A normal start takes less.
pub(super) const REPORT_WAIT_AFTER: Duration = Duration::from_secs(3);

/// The content of a data directory that no member can use.
#[derive(Debug)]
pub(super) enum Directory {
    /// There is no log. The identity file may hold a nonce for the list in the settings.
    Empty(Option<u64>),
    /// The log is unusable. It stays untouched until a cluster has granted a new ID.
    Unusable(Option<Identity>, Loss),
}

/// Evidence that a cluster with entries exists. The joiner keeps this evidence for the rest of its run. The
/// member that reported the entries may lose them later, and the joiner would then bootstrap a second
/// cluster.
#[derive(Debug, PartialEq, Eq)]
enum KnownData {
    /// A member with entries runs at this address, but nothing shows that this node is meant to join its
    /// cluster.
    Unlisted(String),
    /// A member with entries belongs to the cluster that this node is meant to join.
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

    /// The request for an ID that this node sends in its greetings.
    pub(super) fn greeting(&self) -> JoinRequest {
        // Rule cluster.bootstrap.empty: A node with a log, even a damaged one, bootstraps no cluster.
        let stored_nonce = if let Directory::Empty(nonce) = self.directory { nonce } else { None };
        let founder_id = self.config.founder_id().map(|id| id.get());

        JoinRequest {
            start: self.config.start.clone(),
            rejoins: self.config.rejoins,
            listed_role: self.config.listed_role,
            previous: self.identity().map(|identity| (identity.cluster, identity.id)),
            // Rule cluster.bootstrap.distinct: Copies of one empty directory do not share an ID.
            nonce: stored_nonce.zip(founder_id).map(|(nonce, id)| mix(nonce) ^ id),
            // Rule cluster.bootstrap.met: A process that has met a cluster with entries bootstraps no other.
            knows_cluster: self.known_data.is_some() || self.peers.members().next().is_some(),
        }
    }

    /// Processes the latest greetings. Returns a reason to stop once this node has a new identity or a new
    /// nonce, or is rejected.
    pub(super) fn decide(&mut self, now: Instant) -> Option<Stop> {
        if self.needs_new_nonce(now) {
            return Some(self.peers.start_over());
        }

        self.update_contacts(now);
        let own_request = self.greeting();
        // Another listed joiner has just appeared. All joiners have to be empty at the same time, so the
        // earlier joiners are asked to greet again.
        if self.peers.last_met_at(&own_request) == now {
            self.peers.greet(|peer| peer.as_joiner().is_some() && peer.heard_at < now);
        }

        let trusted = self.trusted_members(now);
        let final_answer =
            trusted.iter().filter_map(|(_, member)| member.answer.as_ref()).find_map(Answer::stop);

        let has_data = |(_, member): &(&Peer, &MemberGreeting)| {
            member.condition.has_entries && own_request.may_join(member.cluster)
        };
        if trusted.iter().any(has_data) {
            self.known_data = Some(KnownData::Cluster);
        } else if self.known_data.is_none()
            && let Some((caller, _)) = self.peers.members().find(has_data)
        {
            self.known_data = Some(KnownData::Unlisted(caller.address.clone()));
        }

        if final_answer.is_some() {
            return final_answer;
        }
        if let Some(identity) = self.peers.bootstrap(&own_request) {
            return Some(Stop::Restart(IdentityFile::Member(identity)));
        }
        let is_alone = self.identity().is_some() && self.peers.iter().next().is_none();
        is_alone.then_some(Stop::Rejected(Rejection::Alone))
    }

    /// The identity of a new cluster, for an operator's `init`. `None` while a listed node may still answer.
    pub(super) fn init(&self, now: Instant) -> Option<Result<Identity, Rejection>> {
        if matches!(self.directory, Directory::Unusable(..)) || self.greeting().cluster().is_some() {
            return Some(Err(Rejection::Initialized));
        }
        if let Some((peer, _)) = self.peers.members().find(|(peer, _)| peer.is_live(now)) {
            return Some(Err(Rejection::ClusterExists(peer.address.clone())));
        }
        if now < self.started_at.after(LIVE_TIME) {
            return None;
        }

        let id = NodeId::new(1);
        let cluster = ClusterId::new(mix(!self.peers.process));
        let founders = [(id, self.config.node.address.clone())].into();
        Some(Ok(Identity::first(cluster, id, &founders, self.config.node.version)))
    }

    /// Returns true if this node has to store a new nonce, and restart as an empty founder.
    fn needs_new_nonce(&self, now: Instant) -> bool {
        match &self.directory {
            // A founder's ID goes only to the holder of its nonce. If a power cut erased the nonces, no
            // majority of the founders could get their IDs. So a node stores its nonce before it greets.
            Directory::Empty(None) => self.config.founder_id().is_some(),
            // This node has lost its log. If half of the first voters still wait for their IDs with their
            // original nonces, the cluster never had a majority. The lost log was then empty, so this node
            // may start over. A first voter with a new nonce may have lost entries itself, so it is not
            // counted.
            Directory::Unusable(Some(identity), _) => {
                self.peers.has_failed(identity, now, |has_nonce| has_nonce)
            }
            Directory::Empty(Some(_)) | Directory::Unusable(None, _) => false,
        }
    }

    /// Dials the known addresses, the trusted members, and the peers that those members report.
    fn update_contacts(&mut self, now: Instant) {
        let gossip = self.trusted_members(now).into_iter().flat_map(|(peer, member)| {
            member.contacts().map(|(_, address)| address).chain([peer.address.as_str()])
        });
        let addresses = self.known_addresses().map(String::as_str).chain(gossip).map(String::from).collect();
        self.peers.want(now, addresses);
    }

    /// The members whose answers this joiner follows: the members at its configured or stored addresses, and
    /// their contacts. If none of those members has log entries after `LIVE_TIME`, the joiner also follows
    /// any member that is handling its request.
    fn trusted_members(&self, now: Instant) -> Vec<(&Peer, &MemberGreeting)> {
        let own_request = self.greeting();
        // Members of other clusters are excluded, so that a node never discards the data of one cluster for
        // an ID in another cluster.
        let members = self
            .peers
            .members()
            .filter(|(peer, member)| peer.is_live(now) && own_request.may_join(member.cluster));
        let listed = members
            .clone()
            .filter(|(peer, _)| self.known_addresses().any(|address| *address == peer.address));
        let is_listed_or_reported = |peer: &Peer| {
            listed.clone().any(|(listed_peer, member)| {
                listed_peer.address == peer.address
                    || member.contacts().any(|(_, address)| address == peer.address)
            })
        };

        let has_waited_for_listed =
            self.known_addresses().next().is_none() || now >= self.started_at.after(LIVE_TIME);
        // A member that only dials this node may belong to another cluster that once had this address, or may
        // be a copy.
        // Rule cluster.join.listed: Unlisted members do not count while a member with entries answers at a
        // known address.
        let trusts_callers =
            has_waited_for_listed && !listed.clone().any(|(_, member)| member.condition.has_entries);
        let expects_this_node =
            |member: &MemberGreeting| !matches!(member.answer, Some(Answer::Unlisted) | None);

        members
            .filter(|(peer, member)| {
                is_listed_or_reported(peer) || (trusts_callers && expects_this_node(member))
            })
            .collect()
    }

    /// The addresses of other nodes in the settings, and in the unusable data.
    fn known_addresses(&self) -> impl Iterator<Item = &String> {
        let stored = self.identity().into_iter().flat_map(|identity| &identity.contacts);
        self.config.first_contacts().chain(stored).filter(|address| **address != self.config.node.address)
    }

    /// The reasons why this node still waits.
    pub(super) fn problems(&self, now: Instant) -> Vec<Problem> {
        let own_request = self.greeting();
        let trusted_clusters: BTreeSet<_> =
            self.trusted_members(now).iter().map(|(_, member)| member.cluster).collect();

        let mut problems = Vec::new();
        for peer in self.peers.iter() {
            if let Some(member) = peer.as_member() {
                // While no member is trusted, this member's cluster may be the right one: its listed nodes
                // may only be slow or down. So the member is not reported.
                let may_be_right = trusted_clusters.is_empty() && own_request.may_join(member.cluster);
                if !may_be_right && !trusted_clusters.contains(&member.cluster) {
                    problems.push(Problem::OtherCluster {
                        address: peer.address.clone(),
                        cluster: member.cluster,
                    });
                }
            } else if let Some(peer_request) = peer.as_joiner() {
                let are_both_founders = own_request.nonce.is_some() && peer_request.nonce.is_some();
                if are_both_founders && own_request.listed_id(peer_request).is_none() {
                    problems.push(Problem::ListsDiffer { address: peer.address.clone() });
                }
            }
        }

        let has_waited_long = now >= self.started_at.after(REPORT_WAIT_AFTER);
        if has_waited_long && let Some(KnownData::Unlisted(address)) = &self.known_data {
            problems.push(Problem::Unlisted { address: address.clone() });
        }
        match self.directory {
            Directory::Unusable(_, loss) => problems.push(Problem::AwaitsId(loss)),
            Directory::Empty(_) if has_waited_long => problems.push(self.reason_to_wait(now, &own_request)),
            Directory::Empty(_) => {}
        }
        problems
    }

    /// Why this empty node has no ID yet.
    fn reason_to_wait(&self, now: Instant, own_request: &JoinRequest) -> Problem {
        for (_, member) in self.trusted_members(now) {
            if let Some(Answer::AwaitsNodes(absent)) = &member.answer {
                return Problem::AwaitsNodes(absent.clone());
            }
        }

        let has_found_cluster = self.known_data == Some(KnownData::Cluster);
        match &own_request.start {
            Start::Join { .. } if has_found_cluster => Problem::AwaitsMajority,
            Start::Join { .. } => Problem::Unanswered,
            Start::Wait | Start::Listed { .. } if has_found_cluster => Problem::AwaitsId(Loss::Empty),
            Start::Listed { id, nodes } if nodes.len() >= 3 => {
                let is_missing =
                    |listed: &NodeId| listed != id && self.peers.founder(own_request, *listed).is_none();
                Problem::AwaitsNodes(nodes.keys().copied().filter(is_missing).collect())
            }
            Start::Wait | Start::Listed { .. } => Problem::NoCluster,
        }
    }

    const fn identity(&self) -> Option<&Identity> {
        if let Directory::Unusable(identity, _) = &self.directory { identity.as_ref() } else { None }
    }
}
