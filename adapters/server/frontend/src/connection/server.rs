//! The permits and budgets that all connections of a node share, and the part of them that each tenant gets.

use super::budget::Budget;
use crate::acl::{ClientList, SessionOwner, Users};
use crate::node::{Meter, Node, REQUEST_TIMEOUT, SHARES, Unavailable};
use crate::operation::backup::freeze;
use crate::resp::Value;
use crate::script::{ScriptLimits, Scripts};
use crate::sync::{Mutex, Permit, Semaphore};
use futures_util::stream::StreamExt;
use quorate_kv::keyspace::{OperationReply, Query};
use quorate_node::backup::BlockStream;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

/// Maximum number of queries with large replies in flight. Each takes up to 20 MiB until it is encoded.
const MAX_LARGE_QUERIES: usize = 8;
/// Maximum number of commands in flight whose replies can list many elements.
const MAX_LISTINGS: usize = 32;
/// The budget for the large requests that are arriving.
const LARGE_REQUESTS_BYTES: usize = 128 << 20;
/// The budget for unsent replies and messages.
const REPLIES_BYTES: usize = 256 << 20;
/// The budget for the pipelines whose clients do not read yet.
const BACKLOGS_BYTES: usize = 128 << 20;

/// The resources of a node's server: the whole, and the share of each tenant.
#[derive(Debug)]
pub(crate) struct Servers {
    /// The resources of the whole server, which clients use directly unless they are tenants.
    pub(crate) whole: Arc<Server>,
    /// The share of each tenant, by name. A share outlasts its connections, so a tenant gains nothing by
    /// reconnecting.
    tenants: Mutex<BTreeMap<String, Arc<Server>>>,
    /// The rate limiter that all clients share while they are not logged in.
    pub(super) guests: Meter,
    pub(crate) is_stopping: AtomicBool,
    pub(crate) tenant_connections: AtomicUsize,
}

impl Servers {
    pub(crate) fn new(whole: Server) -> Self {
        Self {
            guests: Meter::new(&whole.node.timers),
            whole: whole.into(),
            tenants: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            tenant_connections: AtomicUsize::new(usize::MAX),
        }
    }

    /// Returns the share of a tenant, or the whole server for `None`.
    pub(super) fn of(&self, tenant: Option<&str>) -> Arc<Server> {
        let Some(name) = tenant else { return Arc::clone(&self.whole) };

        let mut tenants = self.tenants.lock();
        if !tenants.contains_key(name) {
            // The shares of deleted users are cleaned up whenever a new share is created.
            tenants.retain(|name, _| self.whole.users.contains(name));
        }
        Arc::clone(tenants.entry(name.to_owned()).or_insert_with(|| self.whole.share(name).into()))
    }
}

/// The resources that connections use: either the whole server, or one tenant's share of it.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) node: Arc<Node>,
    pub(crate) users: Arc<Users>,
    pub(super) scripts: Scripts,
    pub(super) clients: Arc<ClientList>,
    /// Time after which a silent client is disconnected.
    pub(super) idle_timeout: Option<Duration>,
    /// Each connection of the tenant holds a clone, so the reference count gives their number.
    pub(super) connections: Arc<()>,
    pub(super) large_requests: Arc<Budget>,
    pub(super) replies: Arc<Budget>,
    pub(super) backlogs: Arc<Budget>,
    large_queries: Semaphore,
    listings: Semaphore,
    /// A backup keeps old values in memory, so only one runs at a time.
    backups: Semaphore,
}

/// A backup on its way to a client.
pub(super) struct BackupStream {
    blocks: BlockStream,
    _permit: Permit,
}

impl Server {
    pub(crate) fn new(node: Arc<Node>, idle_timeout: Option<Duration>, limits: ScriptLimits) -> Self {
        let clients = Arc::default();
        Self {
            users: Arc::new(Users::new(Arc::clone(&node))),
            scripts: Scripts::new(Arc::clone(&node), Arc::clone(&clients), limits),
            clients,
            idle_timeout,
            connections: Arc::default(),
            large_requests: Budget::new(LARGE_REQUESTS_BYTES, None),
            replies: Budget::new(REPLIES_BYTES, None),
            backlogs: Budget::new(BACKLOGS_BYTES, None),
            large_queries: Semaphore::new(MAX_LARGE_QUERIES),
            listings: Semaphore::new(MAX_LISTINGS),
            backups: Semaphore::new(1),
            node,
        }
    }

    /// Creates a tenant's view of the server, which can use only a fraction of each budget and each pool of
    /// permits, except the pool for backups.
    fn share(&self, tenant: &str) -> Self {
        let node = Arc::new(self.node.for_tenant(tenant, SessionOwner::new(tenant).account()));
        Self {
            users: Arc::clone(&self.users),
            scripts: self.scripts.share(Arc::clone(&node)),
            clients: Arc::clone(&self.clients),
            idle_timeout: self.idle_timeout,
            connections: Arc::default(),
            large_requests: self.large_requests.share(),
            replies: self.replies.share(),
            backlogs: self.backlogs.share(),
            large_queries: self.large_queries.share(MAX_LARGE_QUERIES / SHARES),
            listings: self.listings.share(MAX_LISTINGS / SHARES),
            backups: self.backups.clone(),
            node,
        }
    }

    /// Executes a query whose reply is large, once there is capacity for it.
    pub(super) async fn large_query(&self, query: Query) -> Result<OperationReply, Unavailable> {
        let admission = async {
            let permit = self.large_queries.acquire(1).await;
            Arc::clone(&self.replies).space().await;
            permit
        };
        let _permit = self.node.timers.timeout(REQUEST_TIMEOUT, admission).await.ok_or(Unavailable::Busy)?;
        self.node.query(query).await
    }

    /// Waits for the permit for a command whose reply can have many elements.
    pub(super) async fn admit_listing(&self) -> Result<Permit, Unavailable> {
        let permit = self.listings.acquire(1);
        self.node.timers.timeout(REQUEST_TIMEOUT, permit).await.ok_or(Unavailable::Busy)
    }

    /// Returns the next block of a backup and the rest of the stream, or null after the last block. Starts a
    /// new backup if there is no stream.
    pub(super) async fn next_block(
        &self,
        stream: Option<BackupStream>,
    ) -> Result<(Value, Option<BackupStream>), Value> {
        let refusal = || Value::error("TRYAGAIN this node is sending another backup");
        let mut stream = match stream {
            Some(stream) => stream,
            None => self.begin_backup().await?.ok_or_else(refusal)?,
        };

        match stream.blocks.next().await {
            Some(Ok(block)) => Ok((Value::Bulk(Vec::from(block).into()), Some(stream))),
            Some(Err(_)) => Err(Value::error("ERR the state cannot be encoded")),
            None => Ok((Value::Null, None)),
        }
    }

    /// Copies the state, and starts to encode it. Returns `None` if another backup is running.
    async fn begin_backup(&self) -> Result<Option<BackupStream>, Unavailable> {
        let Some(permit) = self.backups.try_acquire(1) else { return Ok(None) };
        let backup = freeze(&self.node).await?;
        Ok(Some(BackupStream { blocks: self.node.host.encode_backup(backup), _permit: permit }))
    }
}
