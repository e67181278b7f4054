//! Replies to the requests of a connection.

use crate::command::AnswerFormat;
use crate::metrics::RequestKind;
use crate::resp::{Protocol, Value};
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesOrdered, StreamExt};
use quorate::GroupId;
use quorate_kv::keyspace::Query;
use std::collections::VecDeque;
use std::fmt;
use std::future::pending;
use tokio::time::Instant;

/// Data about a request that the connection needs when it gets the reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestInfo {
    pub(super) protocol: Protocol,
    pub(super) kind: RequestKind,
    pub(super) received_at: Instant,
}

/// Consecutive queries of one group, which are executed at one moment.
#[derive(Debug, Default)]
pub(super) struct QueryBatch {
    pub(super) group: GroupId,
    pub(super) queries: Vec<Query>,
    pub(super) formats: Vec<(AnswerFormat, RequestInfo)>,
}

/// Replies to the requests in flight, in their order.
#[derive(Default)]
pub(super) struct Replies<'f> {
    pub(super) pending: FuturesOrdered<BoxFuture<'f, (Value, RequestInfo)>>,
    /// The first ones, if they came while the client did not read.
    completed: VecDeque<(Value, RequestInfo)>,
}

impl fmt::Debug for Replies<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Replies({}, {})", self.completed.len(), self.pending.len())
    }
}

impl Replies<'_> {
    pub(super) fn is_empty(&self) -> bool {
        self.completed.is_empty() && self.pending.is_empty()
    }

    /// Returns `None` if no request is in flight.
    pub(super) async fn next(&mut self) -> Option<(Value, RequestInfo)> {
        match self.completed.pop_front() {
            Some(reply) => Some(reply),
            None => self.pending.next().await,
        }
    }

    /// Completes requests, so that each releases its share of the node's capacity, unless their replies are large. Does not end.
    pub(super) async fn complete(&mut self) {
        const BYTES: usize = 1 << 20;
        while self.completed.iter().map(|(value, _)| value.weight()).sum::<usize>() < BYTES {
            let Some(reply) = self.pending.next().await else { break };
            self.completed.push_back(reply);
        }
        pending().await
    }
}

/// Adds to a reply what the connection has to know when it gets it.
pub(super) fn with_info<'f>(
    info: RequestInfo,
    reply: impl Future<Output = Value> + Send + 'f,
) -> BoxFuture<'f, (Value, RequestInfo)> {
    reply.map(move |value| (value, info)).boxed()
}
