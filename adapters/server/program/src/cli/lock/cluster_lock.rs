//! A lock in the lock service of a cluster.

use super::{LockClient, RunError};
use crate::cli::admin::lock_client;
use crate::cli::endpoint::Nodes;
use quorate_server_client::{Client, Error, Lock, Request, clock};
use std::time::Duration;

/// Time between two reports of when the lease expires.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// A client that waits for the lock or holds it.
#[derive(Debug)]
pub(super) struct ClusterLock {
    client: Client,
    request: Request,
    /// The lock, while this client holds it.
    lock: Option<Lock>,
}

impl ClusterLock {
    pub(super) async fn connect(nodes: &Nodes, ttl: Duration, request: Request) -> Result<Self, RunError> {
        let client = lock_client(nodes).await.map_err(RunError::Other)?;
        Ok(Self { client: client.with_ttl(ttl), request, lock: None })
    }
}

impl LockClient for ClusterLock {
    async fn acquire(&mut self, deadline: Duration) -> Result<u64, RunError> {
        let request = self.request.clone().wait(deadline.saturating_sub(clock::now()));
        match self.client.lock(request).await {
            Ok(lock) => {
                let token = lock.token();
                self.lock = Some(lock);
                Ok(token)
            }
            Err(error @ Error::NotAcquired) => Err(RunError::NotAcquired(error.to_string())),
            Err(error @ Error::Refused(_)) => Err(RunError::Other(error.to_string())),
            Err(error) => Err(RunError::Other(format!("{error}; see `quorate status`"))),
        }
    }

    fn lease_end(&self) -> Duration {
        self.lock.as_ref().map_or(Duration::ZERO, |lock| clock::now() + lock.remaining())
    }

    /// The client library renews the lease in the background. This function only reports the current expiry
    /// time at intervals, until less than `margin` of the lease remains.
    async fn renew_until_lost(&mut self, margin: Duration, report_expiry: impl Fn(Duration)) -> String {
        let Some(lock) = &self.lock else { return "it was not acquired".to_owned() };
        let report_current_expiry = || report_expiry(clock::now() + lock.remaining());
        loop {
            report_current_expiry();
            tokio::select! {
                error = lock.jeopardy(margin) => {
                    report_current_expiry();
                    return error.to_string();
                }
                () = tokio::time::sleep(REPORT_INTERVAL) => (),
            }
        }
    }

    async fn release(self) {
        drop(self.lock);
        self.client.released().await;
    }
}
