//! Schedules that broke other systems, each as a test. The comments name the issues.

mod appends;
mod demotion;
mod divergence;
mod etcd_vectors;
mod leases;
mod membership;
mod notices;
mod peers;
mod reads;
mod removal;
mod snapshots;
#[path = "../../support/raft.rs"]
mod support;
mod timeouts;
mod transfer;
mod votes;

use quorate::raft::{Campaign, Content, Entry, Message, Request, Role, Round};
use quorate::{Batch, Index, Input, Machine, NodeId, Position, SnapshotId, Term};
use std::cell::Cell;
use std::time::Duration;
use support::{Cluster, Envelope, node};

/// True if the members of the clusters in `support` can change.
const MEMBERSHIP_CHANGES: bool = true;

impl Envelope {
    pub fn message(&self) -> Message<'_, u64> {
        self.decode::<support::Node>()
    }
}

const fn term(number: u64) -> Term {
    Term::new(number)
}

const fn position(term_number: u64, index: u64) -> Position {
    Position { term: term(term_number), index: Index::new(index) }
}

fn entry(term_number: u64, value: u64) -> Entry<u64> {
    Entry { term: term(term_number), content: Content::Command(value) }
}

/// Delivers a message to node `to` with the sender `from`.
fn deliver_as(cluster: &mut Cluster, from: u64, to: u64, message: Message<'_, u64>) {
    cluster.receive(from, to, message);
    cluster.poll(to);
}

fn append_entries<'a>(
    term_number: u64,
    prev_log: Position,
    entries: &'a [Entry<u64>],
    leader_commit: u64,
) -> Message<'a, u64> {
    let entries = Batch::from_slice(entries);
    Message::AppendEntries {
        term: term(term_number),
        prev_log,
        entries,
        leader_commit: Index::new(leader_commit),
        round: Round::default(),
        reply_now: true,
    }
}

const fn start_time() -> quorate::Instant {
    quorate::Instant::from_micros(0)
}

/// Removes a message from node `from` to node `to` from the network.
fn take_sent(cluster: &mut Cluster, from: u64, to: u64) -> Vec<Envelope> {
    cluster.in_flight.extract_if(.., |envelope| (envelope.from, envelope.to) == (from, to)).collect()
}

fn leader(cluster: &Cluster) -> Option<u64> {
    let roles = cluster.up().map(|id| cluster.node(id).status());
    roles
        .filter(|status| status.role == Role::Leader)
        .max_by_key(|status| status.term)
        .map(|status| status.id.get())
}

fn is_between(a: u64, b: u64) -> impl Fn(&Envelope) -> bool {
    move |envelope| envelope.is_between(a, b)
}

fn is_vote_reply(envelope: &Envelope, granted: bool) -> bool {
    matches!(envelope.message(), Message::RequestVoteReply { granted: given, pre_vote: false, .. }
        if given == granted)
}
