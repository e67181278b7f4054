//! The requests of clients and the answers of nodes, as data. `docs/internals/reference/wire-format.md`
//! describes their bytes.

use std::borrow::Cow;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use quorate::cluster::Level;
use quorate::exactly_once::sequencer::{BatchReply, Encoded, LockBatch, LockCall, News, Run};
use quorate::lock_service::SessionId;
use quorate::lock_service::lease_holder::Action;
use quorate::{ClusterId, CommandIndex, Event, codec, lock_service};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::parcel::Parcel;
use super::schema::Interface;
use crate::error::{Error, ErrorKind};

/// The [`since`](quorate::exactly_once::CommandId::since) of a key whose caller has chosen none. A node
/// submits such a command once, and the session of a client replaces the index.
pub(crate) const ANY_AGE: CommandIndex = CommandIndex::new(u64::MAX);

pub(crate) type Response = quorate::exactly_once::Response<Answer, Error>;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Call {
    /// The encoding of a run of one command, which the first release understands too.
    Command(Encoded),
    Lock(Box<LockCall>),
    /// Likewise for one query, with its name.
    Query(String, Parcel),
    /// Asks for an index that is at or after every command that was answered before this call.
    Index,
    /// Asks for the events under `key` after the entry `after`. If there are none yet, the node waits up to
    /// `timeout`.
    Events {
        key: String,
        after: CommandIndex,
        timeout: Duration,
    },
    /// This call and the next one need [`Level::SHARED_SESSIONS`].
    Locks(Box<LockBatch>),
    LockNews(NewsRequest),
    Commands(Run),
    /// Queries of one name.
    Queries(Cow<'static, str>, Vec<Parcel>),
}

/// A call of a lock session.
pub(crate) enum LockRequest {
    Single(Box<LockCall>),
    Batch(Box<LockBatch>),
    News(NewsRequest),
}

/// Asks for the news of a shared session after the first `seen`. If there are none yet, the node waits up to
/// `timeout`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct NewsRequest {
    pub(crate) holder: u64,
    pub(crate) session: SessionId,
    pub(crate) cluster: ClusterId,
    pub(crate) seen: u64,
    pub(crate) timeout: Duration,
}

impl Call {
    /// Returns true if the call may change the state or the lock table.
    pub(crate) const fn is_write(&self) -> bool {
        matches!(self, Self::Command(_) | Self::Commands(_) | Self::Lock(_) | Self::Locks(_))
    }

    /// The number of requests in the call.
    pub(crate) const fn count(&self) -> usize {
        match self {
            Self::Commands(run) => run.count(),
            Self::Queries(_, queries) => queries.len(),
            Self::Command(_)
            | Self::Query(..)
            | Self::Index
            | Self::Events { .. }
            | Self::Lock(_)
            | Self::Locks(_)
            | Self::LockNews(_) => 1,
        }
    }

    /// The call for some of these requests, at least one.
    pub(crate) fn part(&self, part: Range<usize>) -> Self {
        match self {
            Self::Commands(run) if part.len() == 1 => Self::Command(run.command_at(part.start)),
            Self::Commands(run) => {
                let mut rest = run.clone();
                drop(rest.split_to(part.start));
                Self::Commands(rest.split_to(part.len()))
            }
            Self::Queries(name, queries) => match &queries[part] {
                [query] => Self::Query(name.to_string(), query.clone()),
                queries => Self::Queries(name.clone(), queries.into()),
            },
            Self::Command(_)
            | Self::Query(..)
            | Self::Index
            | Self::Events { .. }
            | Self::Lock(_)
            | Self::Locks(_)
            | Self::LockNews(_) => self.clone(),
        }
    }
}

impl From<LockRequest> for Call {
    fn from(request: LockRequest) -> Self {
        match request {
            LockRequest::Single(call) => Self::Lock(call),
            LockRequest::Batch(batch) => Self::Locks(batch),
            LockRequest::News(request) => Self::LockNews(request),
        }
    }
}

impl LockRequest {
    /// The cluster whose session the call relies on. `None` if the holder does not know the cluster yet, or
    /// if the call closes the session: any cluster may close a session that it has inherited.
    pub(crate) fn granting_cluster(&self) -> Option<ClusterId> {
        let (action, cluster) = match self {
            Self::Single(call) => (call.action, call.cluster),
            Self::Batch(batch) => (batch.action, batch.cluster),
            Self::News(request) => return Some(request.cluster),
        };
        cluster.filter(|_| !matches!(action, Action::Close(_)))
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Answer {
    /// The reply to a command with the index of the command, or the reply to a query with the index that the
    /// query has seen.
    Value(CommandIndex, Parcel),
    /// The reply of the lock table of a cluster.
    Lock(ClusterId, lock_service::Reply),
    /// The requested events up to the entry `through`. `release` is the release of the node that has encoded
    /// them.
    Events {
        release: u8,
        through: CommandIndex,
        events: Vec<(CommandIndex, Event)>,
    },
    Index(CommandIndex),
    Announcement(Parcel),
    Interface(Box<Interface>),
    /// The level of the node. A client of the first release is not sent this.
    Level(Level),
    /// The reply to a call of a shared session.
    Locks(ClusterId, Box<BatchReply>),
    LockNews(News),
}

/// Encodes a value of the application. `role` names it in the error, as in "the reply".
pub(crate) fn encode<T: Serialize + DeserializeOwned>(role: &str, value: &T) -> Result<Bytes, Error> {
    codec::encode_checked(value).map(Bytes::from).map_err(|invalid| Error::encoding(role, invalid))
}

pub(crate) fn check_key(key: &str, max_bytes: usize) -> Result<(), Error> {
    if key.len() > max_bytes {
        let message = format!("the key is too long: shorten it to {max_bytes} bytes");
        return Err(Error::new(ErrorKind::Refused, message));
    }
    Ok(())
}
