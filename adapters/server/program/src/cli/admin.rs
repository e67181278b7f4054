//! The connection of an operator to one node: a node of the lock server, or a replica of the library.
//!
//! A subcommand keeps its connection, because a load balancer would lead each new one to another node.

mod redis;

pub(crate) use redis::{KeyLease, lock_request};

use crate::cli::client::{Client, NO_ANSWER, Protocol, is_error, is_refusal, reply_code, with_timeout};
use crate::cli::endpoint::{Endpoint, Nodes};
use bytes::Bytes;
use futures_util::future::join_all;
use quorate::cluster::Level;
use quorate_node::admin::{
    Answer, ClusterReport, HeldLock, Levels, LimitsChange, LimitsReport, MemberReport, NodeMembership,
    Request,
};
use quorate_node::replica;
use quorate_node::shards::ShardsStatus;
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

/// Time limit for a request that needs a majority. It is longer than the node's own timeouts, so that the
/// user sees the node's error message.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for the reports of all members.
const STATUS_TIMEOUT: Duration = Duration::from_secs(8);
/// Time limit for a block of a backup. The copy of a large state waits for the snapshots of other nodes.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(600);
/// Time limit for connecting to an advertised address, which may be unreachable from here.
const ADVERTISED_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which a command checks whether it waits for `quorate init`.
const INIT_HINT_DELAY: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) const UNEXPECTED: &str = "unexpected reply; is this a quorate node of the same release?";
/// The failure of a request for limits at a node of the first release.
const FIXED_LIMITS: &str = "this node runs a release with fixed limits; upgrade all nodes, and finish the \
                            upgrade with `quorate upgrade`";

/// Why a request of an operator has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdminError {
    #[error("{node}: {source}")]
    Connect { node: String, source: io::Error },
    #[error("{node}: {}", explain(.source, *.is_change))]
    Request { node: String, source: io::Error, is_change: bool },
    #[error("{UNEXPECTED}")]
    Unexpected,
}

#[derive(Debug)]
pub(crate) struct Admin {
    pub(crate) endpoint: Endpoint,
    pub(crate) protocol: Protocol,
    client: Client,
}

impl Admin {
    pub(crate) async fn connect(endpoint: &Endpoint) -> Result<Self, AdminError> {
        let connected = Client::connect_as_operator(endpoint).await;
        let (client, protocol) =
            connected.map_err(|source| AdminError::Connect { node: endpoint.to_string(), source })?;
        Ok(Self { endpoint: endpoint.clone(), protocol, client })
    }

    /// Connects to the first member that answers, or else to a node that is not a member yet or has lost its
    /// directory. A refusal, such as that of a login, ends the search.
    pub(crate) async fn connect_any(endpoints: &[Endpoint]) -> Result<Self, AdminError> {
        let node = Vec::from_iter(endpoints.iter().map(ToString::to_string)).join(", ");
        let source = io::Error::new(ErrorKind::ConnectionRefused, format!("{NO_ANSWER} with --connect"));
        let mut failure = AdminError::Connect { node, source };
        let mut non_member = None;

        for endpoint in endpoints {
            match Self::connect(endpoint).await {
                Ok(admin) if endpoints.len() == 1 => return Ok(admin),
                Ok(mut admin) => match admin.members().await {
                    Err(error) if error.is_unavailable() => non_member = non_member.or(Some(admin)),
                    Err(error) if !error.is_refusal() => failure = error,
                    // A user may lack the permission for this request only.
                    Ok(_) | Err(_) => return Ok(admin),
                },
                Err(error) if error.is_unanswered() => {}
                Err(error) if !error.is_refusal() => failure = error,
                Err(error) => return Err(error),
            }
        }
        non_member.ok_or(failure)
    }

    /// The connection to a lock server, for Redis commands.
    pub(crate) fn into_client(self) -> Result<Client, String> {
        match self.protocol {
            Protocol::Redis => Ok(self.client),
            Protocol::Replica(_) => {
                Err(format!("{} has no keys; name the client address of a lock server", self.endpoint))
            }
        }
    }

    /// Connects to another member of a `cluster` at its advertised address, and returns its status. `None` if
    /// the member cannot be reached from here.
    pub(crate) async fn connect_to_member(
        &self,
        cluster: &ClusterReport,
        member: &MemberReport,
    ) -> Option<(Self, ClusterReport)> {
        let endpoint = self.endpoint.at(member.address.as_ref()?);
        let mut admin =
            tokio::time::timeout(ADVERTISED_TIMEOUT, Self::connect(&endpoint)).await.ok()?.ok()?;
        let status = admin.status().await.ok()?;

        // Another node may listen at this address by now.
        let is_member = status.cluster == cluster.cluster && status.node == member.id;
        is_member.then_some((admin, status))
    }

    /// Sends a change, and repeats it while the lock server asks for that, as it does just after its start.
    pub(crate) async fn change(&mut self, request: &Request) -> Result<(), AdminError> {
        self.repeat(request, &["TRYAGAIN"], STATUS_TIMEOUT).await.map(drop)
    }

    /// Repeats a request for up to `timeout`, while the lock server's error has one of the `codes`.
    async fn repeat(
        &mut self,
        request: &Request,
        codes: &[&str],
        timeout: Duration,
    ) -> Result<Answer, AdminError> {
        let started = Instant::now();
        let is_temporary = |error: &AdminError| error.code().is_some_and(|code| codes.contains(&code));
        loop {
            match self.call(request).await {
                Err(error) if is_temporary(&error) && started.elapsed() < timeout => {}
                answer => return answer,
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Sends a request, and waits for its answer. After an error other than a refusal, the connection cannot
    /// be used again.
    pub(crate) async fn call(&mut self, request: &Request) -> Result<Answer, AdminError> {
        let (timeout, is_change) = match request {
            Request::Status | Request::Members | Request::Shards | Request::Levels | Request::Limits => {
                (STATUS_TIMEOUT, false)
            }
            Request::Locks(_) | Request::Transactions => (CHANGE_TIMEOUT, false),
            Request::Backup | Request::NextBlock => (BLOCK_TIMEOUT, false),
            Request::Change(_)
            | Request::Transfer(_)
            | Request::Drain(_)
            | Request::FinishUpgrade
            | Request::BreakLock(_)
            | Request::SetLimits(_)
            | Request::Resolve(..)
            | Request::ResolveHere(..)
            | Request::ResolveSaga(..) => (CHANGE_TIMEOUT, true),
        };

        let answer = match self.protocol {
            Protocol::Replica(_) => with_timeout(timeout, self.client.call(request)).await,
            Protocol::Redis => with_timeout(timeout, redis::call(&mut self.client, request)).await,
        };
        answer.map_err(|error| self.failure(error, is_change))
    }

    pub(crate) async fn status(&mut self) -> Result<ClusterReport, AdminError> {
        let Answer::Status(mut report) = self.call(&Request::Status).await? else {
            return Err(AdminError::Unexpected);
        };

        // The lock server sends its levels with the report, and the first release has none.
        if matches!(self.protocol, Protocol::Replica(level) if level > Level::FIRST) {
            let Answer::Levels(levels) = self.call(&Request::Levels).await? else {
                return Err(AdminError::Unexpected);
            };
            report.levels = levels;
        }
        Ok(report)
    }

    /// The levels in a `cluster`. A node of the first release knows none, so its peers are asked instead.
    pub(crate) async fn levels(&self, cluster: &ClusterReport) -> Levels {
        if cluster.levels != Levels::default() {
            return cluster.levels.clone();
        }

        let peers =
            cluster.members.iter().filter(|member| member.id != cluster.node && member.report.is_some());
        let views = join_all(peers.map(|peer| self.connect_to_member(cluster, peer))).await;
        let mut levels = views.into_iter().flatten().map(|(_, view)| view.levels);
        levels.find(|levels| *levels != Levels::default()).unwrap_or_default()
    }

    /// The limits of the cluster with their use, as this node has applied them.
    pub(crate) async fn limits(&mut self) -> Result<LimitsReport, AdminError> {
        // A replica of the first release would close the connection.
        if self.protocol == Protocol::Replica(Level::FIRST) {
            return Err(self.failure(io::Error::other(FIXED_LIMITS), false));
        }

        let Answer::Limits(limits) = self.call(&Request::Limits).await? else {
            return Err(AdminError::Unexpected);
        };
        Ok(limits)
    }

    pub(crate) async fn set_limits(&mut self, change: LimitsChange) -> Result<(), AdminError> {
        // The first release would only say that it does not know the request.
        self.limits().await?;
        self.change(&Request::SetLimits(change)).await
    }

    pub(crate) async fn members(&mut self) -> Result<Vec<NodeMembership>, AdminError> {
        let Answer::Members(nodes) = self.call(&Request::Members).await? else {
            return Err(AdminError::Unexpected);
        };
        Ok(nodes)
    }

    pub(crate) async fn session_locks(&mut self, prefix: &str) -> Result<Vec<HeldLock>, AdminError> {
        let request = Request::Locks(prefix.to_owned());
        let Answer::Locks(locks) =
            self.repeat(&request, &["TRYAGAIN", "CLUSTERDOWN"], CHANGE_TIMEOUT).await?
        else {
            return Err(AdminError::Unexpected);
        };
        Ok(locks)
    }

    /// The Redis keys that serve as locks. A replica has none.
    pub(crate) async fn key_locks(&mut self, prefix: &str) -> Result<Vec<(HeldLock, KeyLease)>, AdminError> {
        if self.protocol != Protocol::Redis {
            return Ok(Vec::new());
        }

        let is_change = false;
        let locks = with_timeout(CHANGE_TIMEOUT, redis::list_key_locks(&mut self.client, prefix)).await;
        locks.map_err(|error| self.failure(error, is_change))
    }

    /// Returns `None` unless the node is a host of shards.
    pub(crate) async fn shards(&mut self) -> Result<Option<ShardsStatus>, AdminError> {
        match self.call(&Request::Shards).await? {
            Answer::Shards(status) => Ok(Some(status)),
            Answer::Done => Ok(None),
            _ => Err(AdminError::Unexpected),
        }
    }

    /// Requests a block of a backup. Returns `None` after the last block.
    pub(crate) async fn block(&mut self, request: &Request) -> Result<Option<Bytes>, AdminError> {
        match self.call(request).await? {
            Answer::Block(block) => Ok(Some(block)),
            Answer::Done => Ok(None),
            _ => Err(AdminError::Unexpected),
        }
    }

    fn failure(&self, source: io::Error, is_change: bool) -> AdminError {
        AdminError::Request { node: self.endpoint.to_string(), source, is_change }
    }
}

impl AdminError {
    /// The code of the lock server's error reply, if there was one.
    pub(crate) fn code(&self) -> Option<&str> {
        match self {
            Self::Connect { source, .. } | Self::Request { source, .. } => reply_code(source),
            Self::Unexpected => None,
        }
    }

    /// Returns true if the node has answered that it cannot serve.
    pub(crate) fn is_unavailable(&self) -> bool {
        let Self::Request { source, .. } = self else { return false };
        let refusal = source.get_ref().and_then(|cause| cause.downcast_ref::<replica::Error>());
        self.code() == Some("CLUSTERDOWN")
            || refusal.is_some_and(|refusal| refusal.kind() == replica::ErrorKind::Unavailable)
    }

    fn is_refusal(&self) -> bool {
        matches!(self, Self::Connect { source, .. } | Self::Request { source, .. } if is_refusal(source))
    }

    /// Returns true if no node answers at the address.
    pub(crate) fn is_unanswered(&self) -> bool {
        let Self::Connect { source, .. } = self else { return false };
        matches!(source.kind(), ErrorKind::ConnectionRefused | ErrorKind::TimedOut)
    }
}

/// Connects the client library to one of the nodes.
pub(crate) async fn lock_client(nodes: &Nodes) -> Result<quorate_server_client::Client, String> {
    use quorate_server_client::{Client, Error};

    let endpoints = nodes.endpoints()?;
    let clients = endpoints.iter().map(Endpoint::client).collect::<Result<Vec<_>, _>>()?;
    let client = Client::connect_with(clients).await.map_err(|error| match error {
        Error::Unavailable(errors) if errors.is_login_refused() => {
            format!("the login was refused ({errors}); check the user and the password")
        }
        Error::Unavailable(errors) if errors.is_full() => format!(
            "no node accepts another client ({errors}); close idle connections, or raise --connections of \
             the nodes"
        ),
        Error::Unavailable(errors) => format!(
            "no node can be reached ({errors}); start the cluster, or pass its client addresses with \
             --connect"
        ),
        error => error.to_string(),
    })?;

    tokio::spawn(hint_at_init(endpoints));
    Ok(client)
}

/// Prints a hint if the node has no cluster. Commands that retry during an outage would otherwise be silent
/// for up to a minute. They do not fail at once, because the node may be about to join.
pub(crate) async fn hint_at_init(endpoints: Vec<Endpoint>) -> Option<()> {
    tokio::time::sleep(INIT_HINT_DELAY).await;

    // ROLE fails within 2 s unless some node serves. Unlike the requests below, it needs no administrator.
    for endpoint in &endpoints {
        let Ok(node) = Admin::connect(endpoint).await else { continue };
        let role = node.into_client().ok()?.request(&["ROLE"]).await.ok()?;
        if !is_error(&role, "CLUSTERDOWN") {
            return None;
        }
        break;
    }

    let mut admin = Admin::connect_any(&endpoints).await.ok()?;
    if admin.members().await.is_err_and(|error| error.is_unavailable()) {
        let address = &admin.endpoint.address;
        eprintln!(
            "quorate: {address} does not serve yet: see `quorate status`; if it is empty and the cluster is \
             new, run `quorate init --connect {address}` once"
        );
    }
    Some(())
}

fn explain(error: &io::Error, is_change: bool) -> String {
    let doubt = if is_change { "; the change may have taken effect" } else { "" };
    match error.kind() {
        ErrorKind::Other => error.to_string(),
        ErrorKind::UnexpectedEof => format!("the node has closed the connection{doubt}"),
        _ => format!("{error}{doubt}"),
    }
}
