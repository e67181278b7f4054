//! Values that may be read by another release of the application than the one that has written them.
//!
//! During a rolling upgrade, clients and nodes of two releases meet, and a cached reply outlives its release.
//! Their types may differ, and postcard would decode 100 as an `i64` of 50. So each value names its release
//! and has a fingerprint. A reader of another release accepts the value only if it decodes to the same one.

use bytes::Bytes;
use quorate::codec;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::call::encode;
use super::{Error, ErrorKind, StateMachine};

/// The encoding of a query or a reply.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Parcel {
    pub(super) label: Label,
    pub(super) bytes: Bytes,
}

/// What the writer of a value says about it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Label {
    /// The [`VERSION`](StateMachine::VERSION) of the writer.
    pub(super) release: u8,
    pub(super) fingerprint: u64,
}

impl Parcel {
    /// Encodes a value of the application `S`. `role` names it in the error, as in "the query".
    pub(super) fn pack<S: StateMachine, T>(role: &str, value: &T) -> Result<Self, Error>
    where
        T: Serialize + DeserializeOwned,
    {
        let label = Label { release: S::VERSION, fingerprint: codec::fingerprint(value) };
        Ok(Self { label, bytes: encode(role, value)? })
    }

    /// Encodes the reply to a command that was applied.
    pub(super) fn of_reply<S: StateMachine>(reply: &S::Reply) -> Result<Self, Error> {
        // Rule replica.reply.effect: The error for a reply that cannot be encoded does not deny the effect.
        Self::pack::<S, _>("its reply", reply).map_err(Error::after_effect)
    }

    /// Decodes the reply to a command that was applied.
    pub(super) fn unpack_reply<S: StateMachine>(&self) -> Result<S::Reply, Error> {
        self.unpack::<S, _>("its reply").map_err(Error::after_effect)
    }

    /// Decodes the value for the application `S`.
    pub(super) fn unpack<S: StateMachine, T>(&self, role: &str) -> Result<T, Error>
    where
        T: Serialize + DeserializeOwned,
    {
        let value = codec::decode_exact(&self.bytes).ok();
        let value = value.filter(|value| self.label.matches(S::VERSION, value));
        value.ok_or_else(|| Error::new(ErrorKind::Outdated, self.label.mismatch::<T>(S::VERSION, role)))
    }
}

impl Label {
    /// Returns true if a reader of this release has decoded the value that was written.
    pub(super) fn matches(self, release: u8, decoded: &impl Serialize) -> bool {
        // Rule replica.release.value: A value of another release arrives as it was sent, or not at all.
        self.release == release || self.fingerprint == codec::fingerprint(decoded)
    }

    /// The message for a reader of this release, for which the value is no `T`.
    pub(super) fn mismatch<T>(self, release: u8, role: &str) -> String {
        format!(
            "{role} was written by release {}, and is no `{}` of release {release}: run the same release on \
             clients and nodes",
            self.release,
            std::any::type_name::<T>()
        )
    }
}
