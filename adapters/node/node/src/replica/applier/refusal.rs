//! A refusal of the application, as its caller gets it.

use bytes::Bytes;
use quorate::cluster::Level;
use quorate::two_phase::xa::Abort;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{Error, ErrorKind};
use crate::replica::types::stamped::{self, Stamped};
use crate::replica::{Refusal, find_cause};

/// The text of a refusal is cut to this length, and a longer value is left out, because a node caches both
/// for repeated commands and sends them to clients.
const MAX_REASON_BYTES: usize = 4096;

/// The error for the caller of the refused command.
pub(crate) fn error_of(refusal: &Refusal) -> Error {
    let kind = find_cause::<Error>(refusal).map_or(ErrorKind::Refused, Error::kind);
    let message = refusal.to_string();
    let error = Error::new(kind, &message[..message.floor_char_boundary(MAX_REASON_BYTES)]);

    match refusal.value().filter(|(value, _)| value.len() <= MAX_REASON_BYTES) {
        Some((value, fingerprint)) => {
            let reason = Stamped { value: Bytes::copy_from_slice(value), fingerprint };
            error.with_reason(reason.bytes_at(Level::LATEST, usize::MAX))
        }
        None => error,
    }
}

impl Error {
    /// Returns who has given a [`Refusal`], and its reason. For a transaction, the text is the address of the
    /// resource that has aborted it. For a command the text is empty, because all replicas refuse alike.
    ///
    /// Returns `None` for any other error, or if the reason is no `T` with the same names of fields and
    /// variants. Until a cluster of the first release has finished its upgrade, a command may have only the
    /// text of its reason.
    #[must_use]
    pub fn refusal<T: Serialize + DeserializeOwned>(&self) -> Option<(&str, T)> {
        let (address, reason) = match self.abort() {
            Some(Abort::Refused(address, failure)) => (&**address, failure.value()?),
            Some(_) | None => ("", self.reason()?),
        };
        Some((address, stamped::decode(reason)?))
    }
}
