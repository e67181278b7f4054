//! A refusal of the application, as its caller gets it.

use crate::error::{Error, ErrorKind};
use crate::replica::{Refusal, find_cause};

/// The text of a refusal is cut to this length, because a node caches the text for repeated commands and
/// sends it to clients.
const MAX_MESSAGE_BYTES: usize = 4096;

/// The error for the caller of the refused command.
pub(crate) fn error_of(refusal: &Refusal) -> Error {
    let kind = find_cause::<Error>(refusal).map_or(ErrorKind::Refused, Error::kind);
    let message = refusal.to_string();
    Error::new(kind, &message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)])
}
