//! The connection of an operator to one node: a node of the lock server, or a replica of the library.
//!
//! A subcommand keeps its connection, because a load balancer would lead each new one to another node.

mod redis;

pub(crate) use redis::lock_request;

use crate::cli::client::{Client, Protocol, with_timeout};
use crate::cli::endpoint::Endpoint;
use bytes::Bytes;
use quorate_driver::admin::{Answer, ClusterReport, MemberReport, NodeMembership, Request};
use quorate_driver::shards::ShardsStatus;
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
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) const UNEXPECTED: &str = "unexpected reply; is this a quorate node of the same release?";

/// Errors of all methods name the node.
#[derive(Debug)]
pub(crate) struct Admin {
    pub(crate) endpoint: Endpoint,
    pub(crate) protocol: Protocol,
    client: Client,
}

impl Admin {
    pub(crate) async fn connect(endpoint: &Endpoint) -> Result<Self, String> {
        let connected = Client::connect_as_operator(endpoint).await;
        let (client, protocol) = connected.map_err(|error| format!("{endpoint}: {error}"))?;
        Ok(Self { endpoint: endpoint.clone(), protocol, client })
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
    pub(crate) async fn change(&mut self, request: &Request) -> Result<(), String> {
        let started = Instant::now();
        loop {
            match self.call(request).await {
                Err(error) if error.contains("TRYAGAIN") && started.elapsed() < STATUS_TIMEOUT => {}
                answer => return answer.map(drop),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Sends a request, and waits for its answer. After an error other than a refusal, the connection cannot
    /// be used again.
    pub(crate) async fn call(&mut self, request: &Request) -> Result<Answer, String> {
        let (timeout, is_change) = match request {
            Request::Status | Request::Members | Request::Shards => (STATUS_TIMEOUT, false),
            Request::Locks(_) | Request::Transactions => (CHANGE_TIMEOUT, false),
            Request::Backup | Request::NextBlock => (BLOCK_TIMEOUT, false),
            Request::Change(_)
            | Request::Transfer(_)
            | Request::Drain(_)
            | Request::FinishUpgrade
            | Request::BreakLock(_)
            | Request::Resolve(..)
            | Request::ResolveHere(..) => (CHANGE_TIMEOUT, true),
        };

        let answer = match self.protocol {
            Protocol::Replica => with_timeout(timeout, self.client.call(request)).await,
            Protocol::Redis => {
                with_timeout(timeout, redis::call(&mut self.client, &self.endpoint, request)).await
            }
        };
        answer.map_err(|error| self.explain(&error, is_change))
    }

    pub(crate) async fn status(&mut self) -> Result<ClusterReport, String> {
        let Answer::Status(report) = self.call(&Request::Status).await? else {
            return Err(UNEXPECTED.into());
        };
        Ok(report)
    }

    pub(crate) async fn members(&mut self) -> Result<Vec<NodeMembership>, String> {
        let Answer::Members(nodes) = self.call(&Request::Members).await? else {
            return Err(UNEXPECTED.into());
        };
        Ok(nodes)
    }

    /// Returns `None` unless the node is a machine of shards.
    pub(crate) async fn shards(&mut self) -> Result<Option<ShardsStatus>, String> {
        match self.call(&Request::Shards).await? {
            Answer::Shards(status) => Ok(Some(status)),
            Answer::Done => Ok(None),
            _ => Err(UNEXPECTED.into()),
        }
    }

    /// Requests a block of a backup. Returns `None` after the last block.
    pub(crate) async fn block(&mut self, request: &Request) -> Result<Option<Bytes>, String> {
        match self.call(request).await? {
            Answer::Block(block) => Ok(Some(block)),
            Answer::Done => Ok(None),
            _ => Err(UNEXPECTED.into()),
        }
    }

    fn explain(&self, error: &io::Error, is_change: bool) -> String {
        let endpoint = &self.endpoint;
        let doubt = if is_change { "; the change may have taken effect" } else { "" };
        match error.kind() {
            ErrorKind::Other => format!("{endpoint}: {error}"),
            ErrorKind::UnexpectedEof => format!("{endpoint}: the node has closed the connection{doubt}"),
            _ => format!("{endpoint}: {error}{doubt}"),
        }
    }
}
