//! The requests of clients and the answers of nodes, as data. `docs/internals/reference/wire-format.md`
//! describes their bytes.

use std::num::NonZeroU32;
use std::time::Duration;

use bytes::Bytes;
use quorate::lock_service::lease_holder::Action;
use quorate::lock_service::{self, Name, Token};
use quorate::{ClusterId, Event, Index, codec};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::log::Encoded;
use super::parcel::Parcel;
use super::{Error, ErrorKind};

pub(super) const MAX_NAME_BYTES: usize = 128;

pub(super) type Response = quorate::client::Response<Answer, Error>;
pub(super) type LockName = Name<MAX_NAME_BYTES>;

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

/// A call of a lease holder.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LockCall {
    /// The random number of the holder, which names its [owner](owner_of). Nobody else can use its session.
    pub(super) holder: u64,
    pub(super) action: Action,
    pub(super) name: LockName,
    pub(super) max_holders: NonZeroU32,
    /// The cluster that has opened the session, once the holder knows it.
    pub(super) cluster: Option<ClusterId>,
    /// That of the grant, once the holder has one.
    pub(super) token: Option<Token>,
    /// The time for which the node may withhold the reply while the holder waits. `None` if it does not wait.
    pub(super) timeout: Option<Duration>,
    /// The node that receives the call sets this.
    pub(super) is_of_client: bool,
}

/// A grant that has to last until a command is applied.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Fence {
    pub(super) cluster: ClusterId,
    pub(super) holder: u64,
    pub(super) name: LockName,
    pub(super) token: Token,
}

impl LockCall {
    /// The cluster whose session the call relies on. Any cluster may close a session that it has inherited.
    pub(super) fn granting_cluster(&self) -> Option<ClusterId> {
        self.cluster.filter(|_| !matches!(self.action, Action::Close(_)))
    }
}

/// The client or node that has a holder. The holders of one owner differ in their lower half.
pub(super) const fn owner_of(holder: u64) -> u32 {
    (holder >> 32) as u32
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
