//! Reads that a client can send.

use quorate::Timestamp;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{Error, ErrorKind};
use crate::replica::applier::worker::Seen;
use crate::replica::types::parcel::Parcel;
use crate::replica::{DamagedState, StateError, StateMachine, find_cause, short_name};

/// A read of the state `S` as a value. A client can send it if the nodes [serve
/// it](crate::replica::ReplicaBuilder::serve_query). Serde has to encode the query and its reply.
///
/// ```
/// use quorate::Timestamp;
/// use quorate_node::replica::{Query, StateError};
/// # struct Seats(std::collections::HashMap<u32, String>);
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Guest(u32);
///
/// impl Query<Seats> for Guest {
///     type Reply = Option<String>;
///
///     fn run(self, seats: &Seats, _: Timestamp) -> Result<Self::Reply, StateError> {
///         Ok(seats.0.get(&self.0).cloned())
///     }
/// }
/// ```
pub trait Query<S>: Send + 'static {
    /// The result. For a client, its encoding may have up to 8 MiB.
    type Reply: Send + 'static;

    /// Looks at the state between two commands. `now` is an estimate of the time of the cluster.
    ///
    /// # Errors
    /// An error fails only this query.
    fn run(self, state: &S, now: Timestamp) -> Result<Self::Reply, StateError>;

    /// The name under which nodes register the query. The default is the name of the type without its module.
    #[must_use]
    fn name() -> &'static str {
        short_name::<Self>()
    }
}

pub(crate) fn run<S: 'static, Q: Query<S>>(query: Q, seen: &Seen<'_>) -> Result<Q::Reply, Error> {
    query.run(seen.state(), seen.time).map_err(|error| match find_cause::<DamagedState>(&*error) {
        // The damage is local to this node, so the client may retry on another node.
        Some(damage) => Error::caused_by(ErrorKind::Unavailable, damage.clone()),
        None => Error::caused_by(ErrorKind::Refused, error).context("the query has failed"),
    })
}

/// Decodes a query of the type `Q`, runs it, and encodes its reply.
pub(crate) fn handle<S, Q>(parcel: &Parcel, seen: Seen<'_>) -> Result<Parcel, Error>
where
    S: StateMachine,
    Q: Query<S, Reply: Serialize + DeserializeOwned> + Serialize + DeserializeOwned,
{
    let query = parcel.unpack_query::<S, Q>()?;
    Parcel::pack::<S, _>("the reply to the query", &run::<S, Q>(query, &seen)?)
}
