//! The one error of replicas, locks and transactions.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate::TxId;
use quorate::cluster::{Reason, Rejection};
use quorate::two_phase::xa::Abort;
use serde::{Deserialize, Serialize};

type Cause = dyn std::error::Error + Send + Sync;

/// What went wrong, and what to do about it. Programs match on its [`kind`](Self::kind). Before repeating a
/// command, ask [`may_have_taken_effect`](Self::may_have_taken_effect).
///
/// The message is complete, because it also travels to clients and operators. The
/// [`source`](std::error::Error::source), such as an `io::Error`, stays in the process in which the error has
/// occurred. Comparisons ignore the source, and the value of a command's [`refusal`](Self::refusal).
///
/// ```
/// use quorate_node::replica::{Error, ErrorKind};
///
/// fn is_worth_repeating(error: &Error) -> bool {
///     error.kind().is_transient() && !error.may_have_taken_effect()
/// }
/// assert!(is_worth_repeating(&Error::new(ErrorKind::Overloaded, "the queue is full")));
/// assert!(!is_worth_repeating(&Error::new(ErrorKind::Refused, "the command is too large")));
/// ```
#[derive(Clone, Serialize, Deserialize)]
pub struct Error {
    kind: ErrorKind,
    effect: Effect,
    message: String,
    /// Not encoded, because clients cannot begin transactions.
    #[serde(skip)]
    transaction: Option<Box<(TxId, Option<Abort>)>>,
    #[serde(skip)]
    source: Option<Arc<Cause>>,
}

/// The effect of a failed request on the state.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Effect {
    None,
    InDoubt,
    Executed,
    /// None, because the application has refused the command for this reason, which is a stamped value. The
    /// first release cannot decode this variant.
    Refused(Box<Bytes>),
}

impl Effect {
    fn without_reason(&self) -> Self {
        if matches!(self, Self::Refused(_)) { Self::None } else { self.clone() }
    }
}

/// The kind of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The cluster has not answered in time, or the node cannot serve. A later attempt may succeed.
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
    /// A node, a client or a table has more requests than it can hold, or can serve in time. Send fewer
    /// requests, and retry after a pause.
    Overloaded,
    /// A command or a transaction was repeated so late that the cluster no longer knows whether an earlier
    /// attempt has taken effect. Read the data to find out.
    Forgotten,
}

impl ErrorKind {
    /// Returns true for [`Unavailable`](Self::Unavailable) and [`Overloaded`](Self::Overloaded), after which
    /// the same request may succeed later.
    #[must_use]
    pub const fn is_transient(self) -> bool {
        matches!(self, Self::Unavailable | Self::Overloaded)
    }
}

impl Error {
    /// An error after which the request has had no effect.
    pub fn new(kind: ErrorKind, message: impl fmt::Display) -> Self {
        Self { kind, effect: Effect::None, message: message.to_string(), transaction: None, source: None }
    }

    /// As [`new`](Self::new), with `cause` as the source and as the message.
    pub fn caused_by(kind: ErrorKind, cause: impl Into<Box<Cause>>) -> Self {
        let cause = cause.into();
        Self::new(kind, &cause).with_source(cause)
    }

    /// Sets the source, and keeps the message.
    #[must_use]
    pub fn with_source(self, source: impl Into<Box<Cause>>) -> Self {
        Self { source: Some(Arc::from(source.into())), ..self }
    }

    /// Marks this error as belonging to a request whose outcome is unknown, so that the request may have
    /// taken effect.
    #[must_use]
    pub fn in_doubt(self) -> Self {
        if self.may_have_taken_effect() { self } else { Self { effect: Effect::InDoubt, ..self } }
    }

    /// Marks this error as having occurred after the command took effect.
    pub(crate) fn after_effect(self) -> Self {
        let message = format!("the command took effect, but {}", self.message);
        Self { effect: Effect::Executed, message, ..self }
    }

    /// Marks this error as belonging to a request that has certainly had no effect. This undoes `in_doubt`.
    pub(crate) fn certain(self) -> Self {
        if self.may_have_taken_effect() { Self { effect: Effect::None, ..self } } else { self }
    }

    /// Adds the encoded reason for which the application has refused a command.
    pub(crate) fn with_reason(self, reason: Bytes) -> Self {
        Self { effect: Effect::Refused(Box::new(reason)), ..self }
    }

    /// This error in a form that the first release can decode.
    pub(crate) fn without_reason(self) -> Self {
        Self { effect: self.effect.without_reason(), ..self }
    }

    /// Puts the operation or the object that has failed before the message.
    pub(crate) fn context(self, context: impl fmt::Display) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }

    /// The error for a value that the checked encoder has refused. `role` names it, as in "the reply".
    pub(crate) fn encoding(role: &str, cause: impl Into<Box<Cause>>) -> Self {
        Self::caused_by(ErrorKind::Encoding, cause).context(format_args!("{role} cannot be encoded"))
    }

    pub(crate) fn of_transaction(self, tx: TxId, abort: Option<Abort>) -> Self {
        Self { transaction: Some(Box::new((tx, abort))), ..self }
    }

    pub(crate) fn client_stopped() -> Self {
        Self::new(ErrorKind::Stopped, "the client has stopped with its runtime")
    }

    pub(crate) fn overloaded() -> Self {
        let message =
            "this node has more requests than its application serves in time: send fewer, and retry";
        Self::new(ErrorKind::Overloaded, message)
    }

    /// The error for a request whose caller has left.
    pub(crate) fn dropped() -> Self {
        Self::new(ErrorKind::Refused, "it was dropped")
    }

    pub(crate) fn reply_lost() -> Self {
        let message =
            "the command was executed, but this node has skipped or forgotten its reply: read the state";
        Self { effect: Effect::Executed, ..Self::new(ErrorKind::ReplyLost, message) }
    }

    pub(crate) fn forgotten() -> Self {
        Self::new(
            ErrorKind::Forgotten,
            "the cluster cannot tell any more whether it has executed the command",
        )
    }

    /// The attempt itself has had no effect, but a caller that took the request for undone would repeat it.
    pub(crate) fn forgotten_key() -> Self {
        let message = "the cluster may have forgotten this key, so it has done nothing now; an earlier \
                       attempt may have taken effect: read the data to find out";
        Self::new(ErrorKind::Forgotten, message).in_doubt()
    }

    pub(crate) fn lock_lost(reason: impl fmt::Display) -> Self {
        Self::new(ErrorKind::LockLost, format!("the lock is not held: {reason}"))
    }

    /// The error of a lease of length `ttl` that has expired. This process was `paused` for a part of it.
    pub(crate) fn lease_lapsed(ttl: Duration, paused: Duration) -> Self {
        if paused < ttl / 4 {
            return Self::lock_lost("no majority has renewed its lease in time");
        }
        Self::lock_lost(format_args!(
            "this process was paused or blocked for {paused:.1?}, and did not renew its lease in time: \
             remove that cause, or choose a longer lease"
        ))
    }

    pub(crate) fn setup(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Setup, message)
    }

    pub(crate) fn setup_from(cause: impl Into<Box<Cause>>) -> Self {
        Self::caused_by(ErrorKind::Setup, cause)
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
        !matches!(self.effect, Effect::None | Effect::Refused(_))
    }

    /// The ID of the transaction that was aborted or may have taken effect. For a transaction with a key, the
    /// ID may not be known yet.
    #[must_use]
    pub fn transaction(&self) -> Option<TxId> {
        self.transaction.as_deref().map(|(tx, _)| *tx)
    }

    /// Why the transaction was aborted, if it was.
    pub(crate) fn abort(&self) -> Option<&Abort> {
        self.transaction.as_deref()?.1.as_ref()
    }

    /// The encoded reason for which the application has refused a command.
    pub(crate) fn reason(&self) -> Option<&[u8]> {
        if let Effect::Refused(reason) = &self.effect { Some(reason) } else { None }
    }
}

impl From<Reason> for Error {
    fn from(reason: Reason) -> Self {
        #[deny(clippy::wildcard_enum_match_arm)]
        let kind = match reason {
            Reason::Rejected(Rejection::Unconfirmed) => {
                let error = Self::new(ErrorKind::Unavailable, "no majority has confirmed the change");
                return error.with_source(reason).in_doubt();
            }
            Reason::Rejected(Rejection::Incomplete) => {
                return Self::caused_by(ErrorKind::Unavailable, reason).in_doubt();
            }
            Reason::Version(_) => {
                let advice = "once all nodes run the new release, call `finish_upgrade` or `quorate upgrade`";
                return Self::new(ErrorKind::Outdated, format!("{reason}: {advice}")).with_source(reason);
            }
            Reason::NotMember | Reason::Busy => ErrorKind::Unavailable,
            Reason::Rejected(Rejection::Outdated(_) | Rejection::NotUpgraded { .. }) => ErrorKind::Outdated,
            Reason::Fixed | Reason::Rejected(_) => ErrorKind::Refused,
            _ => ErrorKind::Refused,
        };
        Self::caused_by(kind, reason)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.effect == Effect::InDoubt {
            f.write_str("the request may have taken effect: ")?;
        }
        f.write_str(&self.message)
    }
}

/// Prints the kind and the plain message, because `main` and `unwrap` show errors to people with `Debug`.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {self}", self.kind)
    }
}

impl PartialEq for Error {
    fn eq(&self, other: &Self) -> bool {
        let Self { kind, effect, message, transaction, source: _ } = self;
        (kind, effect.without_reason(), message, transaction)
            == (&other.kind, other.effect.without_reason(), &other.message, &other.transaction)
    }
}

impl Eq for Error {}

// A derived `source` would return the `Arc`, which callers cannot downcast to the cause.
impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(self.source.as_deref()?)
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error as _;
    use std::io;

    use quorate::codec;

    use super::*;

    #[test]
    fn context_keeps_kind_effect_and_source() {
        let error = Error::setup_from(io::Error::other("cause")).in_doubt().context("shard 1");

        assert_eq!(format!("{error:?}"), "Setup: the request may have taken effect: shard 1: cause");
        assert!(error.source().is_some_and(|source| source.is::<io::Error>()));
        assert_eq!(error.certain().to_string(), "shard 1: cause");
    }

    #[test]
    fn errors_have_these_bytes() {
        let errors = [
            Error::caused_by(ErrorKind::Overloaded, io::Error::other("a")),
            Error::new(ErrorKind::Forgotten, "a").in_doubt(),
            Error { message: "a".into(), ..Error::reply_lost() },
            Error::new(ErrorKind::Refused, "a").with_reason(Bytes::from_static(&[7])),
        ];
        let mut bytes = Vec::new();
        codec::encode(&errors, &mut bytes).expect("a vector grows");

        assert_eq!(bytes, [13, 0, 1, b'a', 14, 1, 1, b'a', 3, 2, 1, b'a', 1, 3, 1, 7, 1, b'a']);
        assert_eq!(codec::decode_exact(&bytes), Ok(errors));
    }
}
