//! Limits client connections to what the limit of open files allows.
//!
//! Each client connection is an open file. Without a limit, idle clients could use up all files, and a node
//! that cannot open files for its log stops.

use quorate_node::problem::{Kind, Problems, incident};
use quorate_server::SPARE_CONNECTIONS;
use quorate_tokio::node::Limits;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Fixed allowance for the open files that [`reserved`] does not count individually: standard streams,
/// listeners, the runtime, the log's lock file, segments and directory, and inherited files.
const OTHERS: u64 = 32;

/// Maximum number of files that a node opens besides client connections.
fn reserved(nodes: usize, serves_http: bool) -> u64 {
    let http = if serves_http { quorate_node::http::MAX_HTTP_CONNECTIONS } else { 0 };
    // Two connections from each peer and two to it, and incoming connections during their handshake.
    let peers = 4 * nodes.saturating_sub(1) + Limits::default().handshakes;
    // A node may write one snapshot and receive another at the same time.
    let snapshots = 2;
    OTHERS + (snapshots + peers + http + SPARE_CONNECTIONS) as u64
}

/// Raises the soft limit of open files to the hard one. Returns the resulting limit.
fn raise_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    // macOS has no hard limit by default, but may refuse a soft limit above its `OPEN_MAX`.
    let highest = limit.maximum.or(cfg!(target_os = "macos").then_some(10_240));
    if limit.current.is_some_and(|current| highest.is_none_or(|highest| current < highest)) {
        let raised = Rlimit { current: highest, maximum: limit.maximum };
        if let Err(error) = setrlimit(Resource::Nofile, raised) {
            incident!(
                Problems::of_process(),
                Kind::ClientsRefused,
                %error,
                "cannot raise the limit of open files"
            );
        }
    }
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Returns the limit of client connections for each of the `local_nodes` nodes in this process: `wanted`, or
/// less if the limit of open files requires it. `cluster_size` is the size of the cluster.
///
/// # Errors
/// The limit of open files leaves none for clients.
pub(crate) fn connections(
    wanted: usize,
    local_nodes: usize,
    cluster_size: usize,
    serves_http: bool,
) -> Result<usize, String> {
    let limit = raise_limit();
    let connections = share(limit, wanted, local_nodes, reserved(cluster_size, serves_http))?;
    if connections < wanted {
        incident!(
            Problems::of_process(),
            Kind::ClientsRefused,
            "connection limit lowered from {wanted} to {connections}: the limit of open files is {limit}; \
             raise it with `ulimit -n`"
        );
    }
    Ok(connections)
}

/// Divides the limit of open files among the nodes of this process. Returns the number of files that each
/// node has left for clients after its `reserved` files, but at most `wanted`.
fn share(limit: u64, wanted: usize, local_nodes: usize, reserved: u64) -> Result<usize, String> {
    let local_nodes = local_nodes.max(1) as u64;
    match (limit / local_nodes).saturating_sub(reserved) {
        0 => Err(format!(
            "the limit of open files is {limit}, but at least {} are needed; raise it with `ulimit -n`",
            local_nodes * (reserved + 1)
        )),
        available => Ok(wanted.min(usize::try_from(available).unwrap_or(usize::MAX))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_limit_leaves_files_for_the_node() {
        assert_eq!(share(1024, 4096, 1, 76), Ok(948));
        assert_eq!(share(1024, 100, 1, 76), Ok(100));
        assert_eq!(share(u64::MAX, 4096, 1, 76), Ok(4096));
        assert_eq!(share(1024, 4096, 3, 76), Ok(265));
        assert_eq!(share(77, 4096, 1, 76), Ok(1));
    }

    #[test]
    fn too_low_file_limit_is_refused_with_the_required_one() {
        for limit in [0, 32, 76] {
            let refused = share(limit, 4096, 1, 76).expect_err("no files are left");
            assert!(refused.contains("at least 77 are needed"), "{refused}");
        }
    }
}
