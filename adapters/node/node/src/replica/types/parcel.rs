//! Values that another program may read than the one that has written them.
//!
//! A client names its own types for queries and replies, and a later release may read a cached reply. The
//! types of writer and reader may differ, and postcard would silently decode an unsigned 100 as an `i64` of
//! 50. So each value carries a fingerprint, and a reader accepts only a value with the same one.

use bytes::Bytes;
use quorate::codec;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::call::encode;
use super::nesting;
use crate::error::{Error, ErrorKind};
use crate::replica::StateMachine;

/// The encoding of a query or a reply.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Parcel {
    pub(crate) label: Label,
    pub(crate) bytes: Bytes,
}

/// The release that has encoded a value, and the fingerprint of the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Label {
    /// The [`VERSION`](StateMachine::VERSION) of the writer.
    pub(crate) release: u8,
    pub(crate) fingerprint: u64,
}

impl Parcel {
    /// Encodes a value of the application `S`. `role` names it in the error, as in "the query".
    pub(crate) fn pack<S: StateMachine, T>(role: &str, value: &T) -> Result<Self, Error>
    where
        T: Serialize + DeserializeOwned,
    {
        let label = Label { release: S::VERSION, fingerprint: codec::fingerprint(value) };
        Ok(Self { label, bytes: encode(role, value)? })
    }

    /// Encodes the reply to a command that was applied.
    pub(crate) fn of_reply<S: StateMachine>(reply: &S::Reply) -> Result<Self, Error> {
        // The error for a reply that cannot be encoded does not deny the effect.
        Self::pack::<S, _>("its reply", reply).map_err(Error::after_effect)
    }

    /// Decodes the reply to a command that was applied.
    pub(crate) fn unpack_reply<S: StateMachine>(&self) -> Result<S::Reply, Error> {
        self.unpack::<S, _>("its reply").map_err(Error::after_effect)
    }

    /// Decodes the value for the application `S`.
    pub(crate) fn unpack<S: StateMachine, T>(&self, role: &str) -> Result<T, Error>
    where
        T: Serialize + DeserializeOwned,
    {
        self.check::<S, T>(role, codec::decode_checked(&self.bytes).ok())
    }

    /// Decodes the query of a client, unless it is nested too deeply.
    pub(crate) fn unpack_query<S: StateMachine, Q: Serialize + DeserializeOwned>(&self) -> Result<Q, Error> {
        let role = "the query";
        self.check::<S, Q>(role, nesting::decode(role, None, &self.bytes)?)
    }

    /// Returns the decoded value if it is the one that was written.
    fn check<S: StateMachine, T: Serialize>(&self, role: &str, decoded: Option<T>) -> Result<T, Error> {
        let value = decoded.filter(|value| self.label.fingerprint == codec::fingerprint(value));
        value.ok_or_else(|| self.label.mismatch(S::VERSION, role, std::any::type_name::<T>()))
    }
}

impl Label {
    /// The error for a reader of `release` that cannot decode the value as its type. `role` names the value.
    fn mismatch(self, release: u8, role: &str, type_name: &str) -> Error {
        if self.release == release {
            let message = format!(
                "{role} was written as another type than `{type_name}`: use the same type on clients and \
                 nodes, with the same names of fields and variants"
            );
            return Error::new(ErrorKind::Encoding, message);
        }

        let message = format!(
            "{role} was written by release {}, and is no `{type_name}` of release {release}: run the same \
             release on clients and nodes",
            self.release
        );
        Error::new(ErrorKind::Outdated, message)
    }
}
