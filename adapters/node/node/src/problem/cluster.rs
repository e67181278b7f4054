//! The problems that the status of a cluster shows.

use quorate::cluster::{self, DiskState, NodeStatus, Status};
use quorate::machine::group::Stall;

use super::{Kind, Problem};

/// The problems in a status, apart from [unreachable] peers.
pub(crate) fn of_cluster(status: &Status) -> Vec<Problem> {
    let disk = match status.disk {
        DiskState::Ample => None,
        DiskState::AlmostFull => Some(Problem::degraded(
            Kind::DiskAlmostFull,
            "the disk of this node is almost full: delete data, or free space",
        )),
        DiskState::Full => {
            Some(Problem::unavailable(Kind::DiskFull, "the disk of this node is full: free disk space"))
        }
    };
    let refusal = status
        .refuses_data
        .then(|| explained(Kind::DataRefused, "too few voters have disk space for new data"));
    let mut problems = Vec::from_iter([unjoined(status), refusal, disk].into_iter().flatten());

    for problem in &status.problems {
        let is_of_peer = status.member.is_some_and(|(_, id)| problem.concerns_peer(id));
        let new = if is_of_peer { Problem::degraded } else { Problem::unavailable };
        problems.push(new(kind_of(problem), problem));
    }

    // The node stays ready, because all nodes may have got the same files.
    let certificate = status.refused_certificate.as_ref();
    problems.extend(certificate.map(|refusal| Problem::degraded(Kind::UnusableCredentials, refusal)));
    problems
}

/// Names the listed nodes that a serving cluster lacks.
pub(crate) fn unjoined(status: &Status) -> Option<Problem> {
    (!status.awaits_list && !status.unjoined.is_empty()).then(|| {
        let addresses = status.unjoined.join(", ");
        let text = format!("no node has joined at {addresses}: start it, or correct the list");
        Problem::degraded(Kind::AwaitsCluster, text)
    })
}

pub(crate) fn unreachable(peer: &NodeStatus) -> Problem {
    explained(Kind::NodeUnreachable, &format!("node {} is unreachable", peer.row.id.get()))
}

fn explained(kind: Kind, text: &str) -> Problem {
    Problem::degraded(kind, format_args!("{text}: see `quorate explain {kind}`"))
}

fn kind_of(problem: &cluster::Problem) -> Kind {
    use cluster::Problem::*;

    #[deny(clippy::wildcard_enum_match_arm)]
    match problem {
        AwaitsId(_) | LostData(_) | LostMajority | LostState => Kind::LostData,
        Diverged(_) | Differs { .. } | Outvoted { .. } | Quarantined { .. } | Disputed { .. } => {
            Kind::Divergence
        }
        OtherCluster { .. } | OtherHistory { .. } | SeveralClusters { .. } => Kind::OtherCluster,
        TooOld { .. } => Kind::TooOld,
        Stalled { stall: Stall::Application } => Kind::ApplicationDefect,
        Stalled { .. } => Kind::NoQuorum,
        HungDisk(_) => Kind::NodeUnreachable,
        CertificateExpired => Kind::CertificateExpiry,
        LostDirectory(_) => Kind::LostDirectory,
        AwaitsNodes(_)
        | AwaitsList(_)
        | LostFounder
        | NoCluster
        | Unanswered
        | AwaitsMajority
        | Unlisted { .. } => Kind::AwaitsCluster,
        // The enum is non-exhaustive. The lint above finds a variant that is missing here.
        _ => Kind::AwaitsCluster,
    }
}
