//! The requests of clients and the answers of nodes, as data. `docs/internals/reference/wire-format.md`
//! describes their bytes.

use std::time::Duration;

use bytes::Bytes;
use quorate::client::feed::{Encoded, LockCall};
use quorate::{ClusterId, Event, Index, codec, lock_service};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::parcel::Parcel;
use super::{Error, ErrorKind};

pub(super) type Response = quorate::client::Response<Answer, Error>;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Call {
    Command(Encoded),
    Lock(Box<LockCall>),
    /// A query with its name.
    Query(String, Parcel),
    /// Asks for an index that includes all commands that were answered before.
    Index,
    /// The events under a key after an entry. The node waits up to `timeout` for some.
    Events {
        key: String,
        after: Index,
        timeout: Duration,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Answer {
    /// A reply, and the entry that it is from.
    Value(Index, Parcel),
    /// The reply of the lock table of a cluster.
    Lock(ClusterId, lock_service::Reply),
    /// All events up to an entry, as a node of this release has encoded them.
    Events {
        release: u8,
        through: Index,
        events: Vec<(Index, Event)>,
    },
    Index(Index),
}

/// Encodes a value of the application. `role` names it in the error, as in "the reply".
pub(crate) fn encode<T: Serialize + DeserializeOwned>(role: &str, value: &T) -> Result<Bytes, Error> {
    codec::encode_checked(value).map(Bytes::from).map_err(|invalid| Error::encoding(role, invalid))
}

pub(super) fn check_key(key: &str, max_bytes: usize) -> Result<(), Error> {
    if key.len() > max_bytes {
        let message = format!("the key is too long: shorten it to {max_bytes} bytes");
        return Err(Error::new(ErrorKind::Refused, message));
    }
    Ok(())
}
