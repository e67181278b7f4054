//! The requests of clients and the answers of nodes, as data. `docs/internals/reference/wire-format.md`
//! describes their bytes.

use std::time::Duration;

use bytes::Bytes;
use quorate::exactly_once::sequencer::{Encoded, LockCall};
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
    Command(Encoded),
    Lock(Box<LockCall>),
    /// A query with its name.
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
}

impl Call {
    /// Returns true if the call may change the state or the lock table.
    pub(crate) const fn is_write(&self) -> bool {
        matches!(self, Self::Command(_) | Self::Lock(_))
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
