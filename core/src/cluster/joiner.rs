//! A node without usable data. It asks a cluster for an ID, unless an operator initializes it.

use super::message::{Answer, JoinRequest, MemberGreeting};
use super::peers::{LIVE_TIME, Peer, Peers};
use super::rivalry::{Contender, Rivalry};
use super::settings::{Config, FOUNDER, Identity};
use super::status::{Loss, Problem, Stop};
use super::table::Rejection;
use crate::rng::mix;
use crate::{ClusterId, Instant};
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

/// A node reports a problem if it is still waiting to join after this time. A normal start takes less.
pub(super) const REPORT_WAIT_AFTER: Duration = Duration::from_secs(3);

/// An `init` fails if too few seed nodes have answered after this time.
const INIT_TIMEOUT: Duration = Duration::from_secs(10);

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
    /// The last tick at which no seed node answered as a member.
    unanswered_at: Instant,
    /// The last tick at which the nodes that answered were no majority of the seed nodes.
    lacked_majority_at: Instant,
    /// The cluster that this node asks for an ID.
    chosen: Option<ClusterId>,
}

impl Joiner {
    pub(super) fn new(config: Config, directory: Directory, process: u64, now: Instant) -> Self {
        let peers = Peers::new(config.node.clone(), config.level, process);
        Self {
            peers,
            config,
            directory,
            started_at: now,
            unanswered_at: now,
            lacked_majority_at: now,
            chosen: None,
        }
    }

    /// The request for an ID that this node sends in its greetings.
    pub(super) fn greeting(&self) -> JoinRequest {
        let Config { role, replaces, rejoins, .. } = self.config;
        let previous = self.identity().map(|identity| identity.id);
        JoinRequest { cluster: self.chosen, previous, role, replaces, rejoins }
    }

    /// Processes the latest greetings. Returns a reason to stop once this node has an ID, or is rejected.
    pub(super) fn decide(&mut self, now: Instant) -> Option<Stop> {
        self.choose_cluster(now);
        self.update_contacts(now);
        if !self.hears_majority(now) {
            self.lacked_majority_at = now;
        }

        let trusted = self.trusted_members(now);
        let answer = trusted.iter().find_map(|(_, member)| member.answer.as_ref()).map(Answer::stop);
        let is_alone = self.identity().is_some() && self.peers.iter().next().is_none();
        answer.or(is_alone.then_some(Stop::Rejected(Rejection::Alone)))
    }

    /// The identity of a new cluster, for an operator's `init`. `None` while a seed node may still answer.
    pub(super) fn init(&self, requested_at: Instant, now: Instant) -> Option<Result<Identity, Rejection>> {
        if matches!(self.directory, Directory::Unusable(..)) || self.config.cluster.is_some() {
            return Some(Err(Rejection::Initialized));
        }
        if let Some(peer) = self.peers.iter().find(|peer| peer.is_live(now) && peer.knows_cluster()) {
            return Some(Err(Rejection::ClusterExists(peer.address.clone())));
        }

        // Rule cluster.init.majority: Silence does not show that no cluster exists.
        if !self.hears_majority(now) {
            let silent = self.silent_addresses(now).cloned().collect();
            return (now >= requested_at.after(INIT_TIMEOUT)).then_some(Err(Rejection::SilentList(silent)));
        }
        // Two nodes that have lost their disks may answer before the third, which has the data. A member that
        // is no seed node may dial this node.
        let has_silent = self.silent_addresses(now).next().is_some();
        // Rule cluster.init.listen: The other seed nodes get some time after a majority has answered.
        let listens_since = if has_silent { self.lacked_majority_at } else { self.started_at };
        if now < listens_since.after(LIVE_TIME) {
            return None;
        }

        let cluster = ClusterId::new(mix(!self.peers.process));
        let founders = [(FOUNDER, self.config.node.address.clone())].into();
        Some(Ok(Identity::first(cluster, FOUNDER, &founders, self.config.node.version)))
    }

    /// Returns true if this node and the seed nodes that answer outnumber the silent ones.
    fn hears_majority(&self, now: Instant) -> bool {
        // Two addresses may lead to one process.
        let answering = self.config.other_addresses().filter_map(|address| self.peers.at(address, now));
        let processes = BTreeSet::from_iter(answering.filter_map(Peer::process));
        1 + processes.len() > self.silent_addresses(now).count()
    }

    fn silent_addresses(&self, now: Instant) -> impl Iterator<Item = &String> {
        self.config.other_addresses().filter(move |address| self.peers.at(address, now).is_none())
    }

    /// Chooses among the clusters that answer at the known addresses, and tells the peers of a new choice.
    fn choose_cluster(&mut self, now: Instant) {
        if self.reached_members(now).next().is_none() {
            self.unanswered_at = now;
        }

        let have_all_answered = self.known_addresses().all(|address| self.peers.at(address, now).is_some());
        // Rule cluster.join.listen: The first cluster that answers may be the wrong one.
        let has_listened = have_all_answered || now >= self.unanswered_at.after(LIVE_TIME);
        let may_choose = has_listened || self.required_cluster().is_some();

        let chosen = self.rivalry(now).and_then(|rivalry| rivalry.winner()).filter(|_| may_choose);
        if chosen != self.chosen {
            self.chosen = chosen;
            self.peers.greet(|_| true);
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

    /// The running members that answer at the known addresses, and whose clusters this node may join.
    fn reached_members(&self, now: Instant) -> impl Iterator<Item = (&Peer, &MemberGreeting)> {
        self.peers.members().filter(move |(peer, member)| {
            // A member that only dials this node may belong to a cluster that once had this address, or to a
            // copy for staging.
            // Rule cluster.join.listed: A node joins only a cluster that it has reached at a known address.
            let is_reached = self.known_addresses().any(|address| peer.answers_at(address));
            is_reached && peer.is_live(now) && self.may_join(member.cluster)
        })
    }

    fn rivalry(&self, now: Instant) -> Option<Rivalry<'_>> {
        Rivalry::among(self.reached_members(now).map(Contender::of))
    }

    /// The members whose answers count: the reached members of the chosen cluster, and their contacts.
    fn trusted_members(&self, now: Instant) -> Vec<(&Peer, &MemberGreeting)> {
        let Some(rivalry) = self.rivalry(now) else { return Vec::new() };
        let is_chosen = |(peer, member): &(&Peer, &MemberGreeting)| {
            peer.is_live(now) && Some(member.cluster) == self.chosen && !rivalry.has_rival_at(&peer.address)
        };
        let reached = Vec::from_iter(self.reached_members(now).filter(is_chosen));
        let is_vouched_for = |address: &str| {
            reached.iter().any(|(peer, member)| {
                peer.address == address || member.contacts().any(|(_, contact)| contact == address)
            })
        };

        self.peers.members().filter(is_chosen).filter(|(peer, _)| is_vouched_for(&peer.address)).collect()
    }

    /// The addresses of other nodes in the settings, and in the unusable data.
    fn known_addresses(&self) -> impl Iterator<Item = &String> {
        let stored = self.identity().into_iter().flat_map(|identity| &identity.contacts);
        self.config.list.iter().chain(stored).filter(|address| **address != self.config.node.address)
    }

    /// The reasons why this node still waits.
    pub(super) fn problems(&self, now: Instant) -> Vec<Problem> {
        let wanted = self.chosen.or(self.required_cluster());
        let is_stranger = |member: &MemberGreeting| wanted.is_some_and(|cluster| cluster != member.cluster);

        let mut problems = Vec::new();
        let mut caller = None;
        for (peer, member) in self.peers.members().filter(|(peer, _)| peer.is_live(now)) {
            let address = peer.address.clone();
            if is_stranger(member) {
                problems.push(Problem::OtherCluster { address, cluster: member.cluster });
            } else {
                caller.get_or_insert(Problem::Unlisted { address });
            }
        }

        let has_waited = |since: Instant| now >= since.after(REPORT_WAIT_AFTER);
        match (self.rivalry(now), &self.directory) {
            (None, _) if has_waited(self.started_at) => {
                problems.extend(caller.or(self.reason_for_silence(now)))
            }
            (Some(rivalry), _) if rivalry.winner().is_none() => {
                problems.extend(rivalry.problem(has_waited(self.unanswered_at)));
            }
            (Some(_), Directory::Empty) if has_waited(self.unanswered_at) => {
                problems.push(self.reason_for_no_id(now));
            }
            (_, _) => {}
        }
        if let Directory::Unusable(_, loss) = self.directory {
            problems.push(Problem::AwaitsId(loss));
        }
        problems
    }

    /// The reason why no member answers this node, if the node is empty.
    fn reason_for_silence(&self, now: Instant) -> Option<Problem> {
        let Directory::Empty = self.directory else { return None };
        let hears_empty_node = self.peers.iter().any(|peer| peer.is_live(now) && peer.as_joiner().is_some());
        let may_be_new = self.config.is_listed() || self.config.list.is_empty() || hears_empty_node;
        Some(if may_be_new && self.config.cluster.is_none() {
            Problem::NoCluster
        } else {
            Problem::Unanswered
        })
    }

    /// The reason why the chosen cluster has given this empty node no ID.
    fn reason_for_no_id(&self, now: Instant) -> Problem {
        let was_member =
            |(_, member): &(&Peer, &MemberGreeting)| member.addresses.has_peer_at(&self.config.node.address);
        if self.trusted_members(now).iter().any(was_member) {
            Problem::AwaitsId(Loss::Empty)
        } else {
            Problem::AwaitsMajority
        }
    }

    /// The cluster in the unusable data, or else in the settings. A node never discards the data of one
    /// cluster for an ID in another one.
    fn required_cluster(&self) -> Option<ClusterId> {
        self.identity().map(|identity| identity.cluster).or(self.config.cluster)
    }

    fn may_join(&self, cluster: ClusterId) -> bool {
        self.required_cluster().is_none_or(|required| required == cluster)
    }

    const fn identity(&self) -> Option<&Identity> {
        if let Directory::Unusable(identity, _) = &self.directory { identity.as_ref() } else { None }
    }
}
