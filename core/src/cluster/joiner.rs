//! A node without usable data. It asks a cluster for an ID, unless an operator initializes it.

use super::message::{Answer, JoinRequest, MemberGreeting};
use super::peers::{LIVE_TIME, Peer, Peers};
use super::settings::{Config, Identity, Start};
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
    /// There is no log.
    Empty,
    /// The log is unusable. It stays untouched until a cluster has granted a new ID.
    Unusable(Option<Identity>, Loss),
}

#[derive(Debug)]
pub(super) struct Joiner {
    pub(super) peers: Peers,
    config: Config,
    directory: Directory,
    started_at: Instant,
}

impl Joiner {
    pub(super) fn new(config: Config, directory: Directory, process: u64, now: Instant) -> Self {
        let peers = Peers::new(config.node.clone(), config.list_hash(), process);
        Self { peers, config, directory, started_at: now }
    }

    /// The request for an ID that this node sends in its greetings.
    pub(super) fn greeting(&self) -> JoinRequest {
        JoinRequest {
            start: self.config.start.clone(),
            rejoins: self.config.rejoins,
            listed_role: self.config.listed_role,
            previous: self.identity().map(|identity| (identity.cluster, identity.id)),
        }
    }

    /// Processes the latest greetings. Returns a reason to stop once this node has an ID, or is rejected.
    pub(super) fn decide(&mut self, now: Instant) -> Option<Stop> {
        self.update_contacts(now);

        let trusted = self.trusted_members(now);
        let answer = trusted.iter().filter_map(|(_, member)| member.answer.as_ref()).find_map(Answer::stop);
        let is_alone = self.identity().is_some() && self.peers.iter().next().is_none();
        answer.or(is_alone.then_some(Stop::Rejected(Rejection::Alone)))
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
            }
        }

        let has_waited_long = now >= self.started_at.after(REPORT_WAIT_AFTER);
        let caller = self.peers.members().find(|(_, member)| own_request.may_join(member.cluster));
        if has_waited_long
            && trusted_clusters.is_empty()
            && let Some((caller, _)) = caller
        {
            problems.push(Problem::Unlisted { address: caller.address.clone() });
        }
        match self.directory {
            Directory::Unusable(_, loss) => problems.push(Problem::AwaitsId(loss)),
            Directory::Empty if has_waited_long => problems.push(self.reason_to_wait(now, &own_request)),
            Directory::Empty => {}
        }
        problems
    }

    /// Why this empty node has no ID yet.
    fn reason_to_wait(&self, now: Instant, own_request: &JoinRequest) -> Problem {
        let has_found_cluster = !self.trusted_members(now).is_empty();
        match &own_request.start {
            Start::Join { .. } if has_found_cluster => Problem::AwaitsMajority,
            Start::Join { .. } => Problem::Unanswered,
            Start::Wait | Start::Listed { .. } if has_found_cluster => Problem::AwaitsId(Loss::Empty),
            Start::Wait | Start::Listed { .. } => Problem::NoCluster,
        }
    }

    const fn identity(&self) -> Option<&Identity> {
        if let Directory::Unusable(identity, _) = &self.directory { identity.as_ref() } else { None }
    }
}
