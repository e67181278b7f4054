//! Attempts at a request, which can be abandoned without harm to other attempts.
//!
//! A client repeats its request at another node if the first node hangs. The first node may wake up at any
//! time, find that its attempt has failed, and clean up. That cleanup must not cancel the wait of the second
//! attempt, or release a lock whose token the client got from the second attempt. So each wait and each grant
//! records which attempt, if any, may still abandon it.

use super::options::{LockOptions, OptionsStorage};
use serde::{Deserialize, Serialize};

/// One attempt at a request for a lock. [`Command::Abandon`](super::Command::Abandon) undoes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// A random number that no other attempt of the session has.
    pub id: u64,
    /// Determines whether abandoning the attempt releases the lock.
    pub grant: Grant,
}

/// How far the client may rely on a grant. An attempt at several locks acquires each lock tentatively, and
/// confirms the grants once it has them all.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Grant {
    /// The token is not returned to the client yet. A later attempt takes the grant over, so that it can
    /// clean up after an attempt that crashed.
    Tentative,
    /// The token is returned to the client unless this attempt abandons the grant. No other attempt can
    /// abandon the grant.
    Confirmed,
    /// The token may reach the client at any time. The attempt can therefore abandon its wait, but not its
    /// grant.
    Final,
}

/// The attempt of a request, a wait or a grant.
pub(super) fn attempt_of<T: OptionsStorage>(options: Option<&T>) -> Option<Attempt> {
    options.and_then(|options| core::borrow::Borrow::<LockOptions>::borrow(options).attempt)
}

fn attempt_mut<T: OptionsStorage>(options: &mut Option<T>) -> Option<&mut Option<Attempt>> {
    options.as_mut().map(|options| &mut core::borrow::BorrowMut::<LockOptions>::borrow_mut(options).attempt)
}

/// Handles a waiting session that requests the lock again. The wait passes to the new attempt.
pub(super) fn repeat_wait<T: OptionsStorage>(options: &mut Option<T>, new: Option<Attempt>) {
    let Some(Some(old)) = attempt_mut(options) else { return };

    // Rule lock.attempt.wait: A wait belongs to its latest attempt.
    if let Some(new) = new {
        old.id = new.id;
    }
    // Rule lock.attempt.final: A grant is final if any request that waited for it may return its token.
    if old.grant != Grant::Final {
        old.grant = new.map_or(Grant::Final, |new| new.grant);
    }
}

/// Updates which attempt may abandon a grant when its holder requests the lock again. `new` is the attempt of
/// the repeated request, if any. A tentative grant passes to the new attempt.
pub(super) fn repeat_grant<T: OptionsStorage>(options: &mut Option<T>, new: Option<Attempt>) {
    let Some(old) = attempt_mut(options) else { return };
    let is_tentative =
        |attempt: Option<Attempt>| attempt.is_some_and(|attempt| attempt.grant == Grant::Tentative);

    if is_tentative(*old) {
        *old = new;
        return;
    }

    // A late cleanup must not release the lock while the client uses it.
    // Rule lock.attempt.grant: No attempt releases a lock whose token another attempt may have returned.
    if !is_tentative(new) && *old != new {
        *old = None;
    }
}
