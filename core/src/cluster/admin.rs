//! Messages that a member sends to its peers for an operator.
//!
//! An operator may reach just one node, through a load balancer or a forwarded port. That node collects the
//! reports of the others, and relays requests for the leadership. Any of these messages may be lost, so the
//! host repeats its request until the status shows the result.

use super::health::DiskState;
use super::member::LocalNode;
use super::relations::PeerSession;
use super::status::{Problem, Status};
use crate::machine::group::{GroupStatus, Stall};
use crate::{Index, Instant, NodeId, Term};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::mem::discriminant;
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// The status keeps a report for this long after its request.
const REPORT_LIFETIME: Duration = Duration::from_secs(5);

/// A message for an operator. Each time is a reading of the asking node's clock, in microseconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminMessage {
    /// Asks for a report, at this time.
    RequestReport(u64),
    /// Answers the request of this time.
    Report(u64, Box<Report>),
    /// Asks the receiver to transfer its leadership to this voter.
    Transfer(NodeId),
}

/// The condition of a member, as the member itself reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// `None` if the machine has no replicated log.
    // By default, serde reads a missing field as `None`. The report of a release with other fields would
    // then describe a cluster without a leader.
    #[serde(deserialize_with = "Option::deserialize")]
    pub log: Option<LogReport>,
    /// `None` until the disk has been measured.
    pub disk: Option<DiskReport>,
    /// See [`Status::refuses_data`].
    pub refuses_data: bool,
    /// The problems in the member's status.
    pub problems: Vec<Problem>,
    /// A problem that [only the host](super::Cluster::set_application_problem) can detect.
    pub application_problem: Option<String>,
}

/// The progress of the application's log on one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogReport {
    /// The latest term that the member knows.
    pub term: Term,
    /// The leader of `term`, if the member knows it.
    pub leader: Option<NodeId>,
    /// The highest commit index that the member has learned.
    pub commit: Index,
    /// The last entry that the member has applied.
    pub applied: Index,
    /// The reason why the member cannot commit.
    pub stall: Option<Stall>,
}

/// The space on the disk of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskReport {
    /// The size of the disk.
    pub total_bytes: u64,
    /// The space that the node may still use.
    pub free_bytes: u64,
    /// True if the free space may not suffice for the next snapshots.
    pub almost_full: bool,
}

/// The problems that only the host of a node can see, also while the node has no ID.
#[derive(Clone, Debug, Default)]
pub(super) struct HostProblems {
    pub(super) lost_directory: Option<String>,
    pub(super) refused_certificate: Option<String>,
}

impl HostProblems {
    pub(super) fn add_to(&self, mut status: Status) -> Status {
        if let Some(cause) = &self.lost_directory {
            status.problems.insert(0, Problem::LostDirectory(cause.clone()));
        }
        status.refused_certificate.clone_from(&self.refused_certificate);
        status
    }
}

/// The reports that this node has collected, and the messages that it still has to send.
#[derive(Debug, Default)]
pub(super) struct Admin {
    pub(super) reports: BTreeMap<NodeId, (Instant, Report)>,
    /// At most one message of each kind for each peer.
    unsent: Vec<(PeerSession, AdminMessage)>,
    /// The size and the free space of the disk, at the last measurement.
    pub(super) disk_bytes: Option<(u64, u64)>,
    pub(super) application_problem: Option<String>,
}

impl Admin {
    pub(super) fn broadcast(&mut self, node: &LocalNode, message: &AdminMessage) {
        for session in &node.sessions {
            self.send(node, session.id, message.clone());
        }
    }

    pub(super) fn send(&mut self, node: &LocalNode, to: NodeId, message: AdminMessage) {
        let Some(session) = node.sessions.iter().find(|session| session.id == to) else { return };
        self.unsent.retain(|(peer, queued)| peer.id != to || discriminant(queued) != discriminant(&message));
        self.unsent.push((*session, message));
    }

    pub(super) fn plan_message(&mut self) -> Option<(PeerSession, AdminMessage)> {
        self.unsent.pop()
    }

    /// Stores the report of a member, unless a later one has overtaken it.
    pub(super) fn on_report(&mut self, from: NodeId, asked_at: Instant, report: Report) {
        if self.reports.get(&from).is_none_or(|(stored_at, _)| *stored_at <= asked_at) {
            self.reports.insert(from, (asked_at, report));
        }
    }

    pub(super) fn expire_reports(&mut self, now: Instant) {
        self.reports.retain(|_, (asked_at, _)| (*asked_at..asked_at.after(REPORT_LIFETIME)).contains(&now));
    }

    pub(super) fn own_report(&self, node: &LocalNode, status: Status) -> Report {
        let almost_full = status.disk != DiskState::Ample;
        let disk = |(total_bytes, free_bytes)| DiskReport { total_bytes, free_bytes, almost_full };
        // Each release can read the problems of the host as text, so they need no level.
        let HostProblems { lost_directory, refused_certificate } = &node.host;
        let of_host = [lost_directory, &self.application_problem, refused_certificate];
        Report {
            log: node.group.as_ref().map(LogReport::of),
            disk: self.disk_bytes.map(disk),
            refuses_data: status.refuses_data,
            problems: status.problems,
            application_problem: of_host.into_iter().find_map(Option::clone),
        }
    }
}

impl LogReport {
    const fn of(&GroupStatus { term, leader, commit, applied, stall, .. }: &GroupStatus) -> Self {
        Self { term, leader, commit, applied, stall }
    }
}
