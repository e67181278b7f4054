//! The errors of an application that do not stop its node.

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;

use quorate::codec;
use serde::Serialize;

use crate::internals::find_cause;

/// The error with which a healthy application or resource rejects a request.
///
/// Returned from [`StateMachine::apply`](super::StateMachine::apply), a refusal fails one command with
/// `ErrorKind::Refused` and the text of the reason. The command has no effect, and the node continues.
/// **All replicas have to refuse alike**, so a refusal depends only on the command, the state and the active
/// version. An I/O error is never a refusal.
///
/// Returned from `Resource::prepare`, a refusal aborts one transaction.
///
/// In both cases the caller gets the reason as a value from `Error::refusal`, and so can tell it from other
/// errors.
#[derive(Clone, Debug)]
pub struct Refusal {
    message: String,
    value: Option<(Vec<u8>, u64)>,
    source: Option<Arc<dyn StdError + Send + Sync>>,
}

impl Refusal {
    /// A refusal for this reason. The caller gets only the text of the reason, and not its value, if the
    /// reason [cannot be encoded](codec::encode_one_way), or if its encoding exceeds 4 KiB for a command or
    /// 512 bytes for a transaction.
    pub fn new(reason: &(impl Serialize + fmt::Display)) -> Self {
        let value =
            codec::encode_one_way(reason).ok().map(|bytes| (bytes, codec::one_way_fingerprint(reason)));
        Self { message: reason.to_string(), value, source: None }
    }

    /// Finds a refusal in an error or among its sources.
    #[must_use]
    pub fn find<'e>(error: &'e (dyn StdError + 'static)) -> Option<&'e Self> {
        find_cause(error)
    }

    /// A refusal that the library makes on behalf of an application. `error` becomes its source.
    #[doc(hidden)]
    pub fn caused_by(error: impl StdError + Send + Sync + 'static) -> Self {
        Self { message: error.to_string(), value: None, source: Some(Arc::new(error)) }
    }

    /// The encoded reason, and its fingerprint.
    #[doc(hidden)]
    pub fn value(&self) -> Option<(&[u8], u64)> {
        self.value.as_ref().map(|(bytes, fingerprint)| (&bytes[..], *fingerprint))
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl StdError for Refusal {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(self.source.as_deref()?)
    }
}

/// The error of a [`StateMachine`](super::StateMachine) whose stored data are not as it has written them.
///
/// The node stops using that state, keeps its log and its vote, and gets a copy from the leader. The files of
/// the state remain until the copy has arrived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedState(String);

impl DamagedState {
    /// `evidence` says what was found, as in "page 7 does not match its checksum".
    pub fn new(evidence: impl fmt::Display) -> Self {
        Self(evidence.to_string())
    }
}

impl fmt::Display for DamagedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the state of this node is damaged: {}; use another node while this one copies the state from a \
             peer, or restore a backup if no peer has it, and check the disk",
            self.0
        )
    }
}

impl StdError for DamagedState {}
