//! The one error of replicas, locks and transactions.

use std::fmt;

use quorate::cluster::{Reason, Rejection};
use quorate::xa::Abort;
use quorate::{TxId, codec};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const IN_DOUBT: &str = "the request may have taken effect: ";

/// What went wrong, and what to do about it. Before repeating a command, ask
/// [`may_have_taken_effect`](Self::may_have_taken_effect).
///
/// ```
/// use quorate_driver::replica::{Error, ErrorKind};
///
/// fn is_worth_repeating(error: &Error) -> bool {
///     error.kind() == ErrorKind::Unavailable && !error.may_have_taken_effect()
/// }
/// assert!(!is_worth_repeating(&Error::new(ErrorKind::Refused, "the command is too large")));
/// ```
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Error {
    kind: ErrorKind,
    may_have_taken_effect: bool,
    message: String,
    /// Not encoded, because clients cannot begin transactions.
    #[serde(skip)]
    transaction: Option<Box<(TxId, Option<Abort>)>>,
}

/// The kind of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The cluster has not answered in time, or the node is overloaded. A later attempt may succeed.
    Unavailable,
    /// The request is not valid or not allowed, or the application has [refused](crate::replica::Refusal) it.
    Refused,
    /// The command needs a version of the application that some node does not run yet. Or a value was
    /// produced by a different release than the release of this program.
    Outdated,
    /// The command was executed, but its reply is not available. This node has skipped the command by loading
    /// a snapshot, or has discarded the reply. The command took effect, unless the application has
    /// [refused](crate::replica::Refusal) it.
    ReplyLost,
    /// A watch starts at an entry whose events were already discarded. Read the state, and start a new watch
    /// at the index of that read.
    TooOld,
    /// A transaction was aborted, and no resource applies it. [`Error::refusal`] may have the reason.
    Aborted,
    /// The guard does not hold its lock any more, and another guard may hold the lock. Stop the work that the
    /// lock protects.
    LockLost,
    /// The node has stopped, or has lost its data.
    Stopped,
    /// A setting, a file, a certificate or a port cannot be used.
    Setup,
    /// A transaction has committed, but a resource has lost its part. The data need a repair.
    Mixed,
    /// A value would not arrive as it was sent, because postcard cannot encode or decode its type. The
    /// message names the type. Change the type, or wrap the value in [`Json`](crate::replica::Json). If the
    /// value is a reply, the command [took effect](Error::may_have_taken_effect).
    Encoding,
    /// The cluster of a client was restored from a backup or recovered, and may have lost commands that it
    /// had acknowledged. The client's lock guards are no longer valid. The client continues with the new
    /// cluster, so read the state again.
    Restored,
    /// The addresses of a client lead to a cluster that is unrelated to the one that has served it before.
    /// The client never uses that cluster.
    OtherCluster,
}

impl Error {
    /// An error after which the request has had no effect.
    pub fn new(kind: ErrorKind, message: impl fmt::Display) -> Self {
        Self { kind, may_have_taken_effect: false, message: message.to_string(), transaction: None }
    }

    /// Marks this error as belonging to a request whose outcome is unknown, so that the request may have
    /// taken effect.
    #[must_use]
    pub fn in_doubt(self) -> Self {
        if self.may_have_taken_effect {
            return self;
        }
        Self { may_have_taken_effect: true, message: format!("{IN_DOUBT}{}", self.message), ..self }
    }

    /// Marks this error as having occurred after the command took effect.
    pub(crate) fn after_effect(self) -> Self {
        let message = format!("the command took effect, but {}", self.message);
        Self { may_have_taken_effect: true, message, ..self }
    }

    /// The error for a value that the checked encoder has refused. `role` names it, as in "the reply".
    pub(crate) fn encoding(role: &str, cause: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Encoding, format!("{role} cannot be encoded: {cause}"))
    }

    /// Marks this error as belonging to a request that has certainly had no effect. This undoes `in_doubt`.
    pub(crate) fn certain(self) -> Self {
        Self::new(self.kind, self.message.strip_prefix(IN_DOUBT).unwrap_or(&self.message))
    }

    pub(crate) fn of_transaction(self, tx: TxId, abort: Option<Abort>) -> Self {
        Self { transaction: Some(Box::new((tx, abort))), ..self }
    }

    pub(crate) fn client_stopped() -> Self {
        Self::new(ErrorKind::Stopped, "the client has stopped with its runtime")
    }

    /// Returns true if this error has the same message as `other`, apart from a prefix such as `in_doubt`
    /// adds.
    pub(crate) fn is(&self, other: &Self) -> bool {
        self.message.ends_with(&other.message)
    }

    pub(crate) fn overloaded() -> Self {
        let message =
            "this node has more requests than its application serves in time: send fewer, and retry";
        Self::new(ErrorKind::Unavailable, message)
    }

    pub(crate) fn reply_lost() -> Self {
        let message =
            "the command was executed, but this node has skipped or forgotten its reply: read the state";
        Self { may_have_taken_effect: true, ..Self::new(ErrorKind::ReplyLost, message) }
    }

    pub(crate) fn forgotten() -> Self {
        Self::new(
            ErrorKind::Unavailable,
            "the cluster cannot tell any more whether it has executed the command",
        )
    }

    pub(crate) fn lock_lost(reason: impl fmt::Display) -> Self {
        Self::new(ErrorKind::LockLost, format!("the lock is not held: {reason}"))
    }

    pub(crate) fn setup(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Setup, message)
    }

    /// The cause, for a program to match on. The message is for people.
    #[must_use]
    pub const fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns true if the request has taken effect, or still may. A request takes effect at most once. If
    /// this returns false, repeating the request is safe.
    #[must_use]
    pub const fn may_have_taken_effect(&self) -> bool {
        self.may_have_taken_effect
    }

    /// The ID of the transaction that was aborted or may have taken effect. For a transaction with a key, the
    /// ID may not be known yet.
    #[must_use]
    pub fn transaction(&self) -> Option<TxId> {
        self.transaction.as_deref().map(|(tx, _)| *tx)
    }

    /// If a resource has aborted the transaction with a [`Refusal`](crate::transactions::Refusal), returns
    /// the address of the resource and the reason that it gave. Returns `None` for any other error, or if the
    /// reason does not decode as a `T`.
    #[must_use]
    pub fn refusal<T: DeserializeOwned>(&self) -> Option<(&str, T)> {
        let (_, Some(Abort::Refused(address, failure))) = self.transaction.as_deref()? else { return None };
        Some((address, codec::decode_exact(failure.value()?).ok()?))
    }
}

impl From<Reason> for Error {
    fn from(reason: Reason) -> Self {
        let kind = match reason {
            Reason::NotMember | Reason::Busy | Reason::Rejected(Rejection::Unconfirmed) => {
                ErrorKind::Unavailable
            }
            Reason::Version(_) | Reason::Rejected(Rejection::Outdated(_)) => ErrorKind::Outdated,
            Reason::Fixed | Reason::Rejected(_) => ErrorKind::Refused,
        };
        Self {
            may_have_taken_effect: reason == Reason::Rejected(Rejection::Unconfirmed),
            ..Self::new(kind, reason)
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// Prints the kind and the plain message, because `main` and `unwrap` show errors to people with `Debug`.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.kind, self.message)
    }
}

impl std::error::Error for Error {}
