//! Options of a request for a lock, for anything other than a plain exclusive lock.

use super::{Attempt, Name, Ttl};
use core::borrow::{Borrow, BorrowMut};
use core::fmt::Debug;
use core::num::NonZeroU32;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};

/// Value of a holder, such as the address of an elected leader.
pub type Value = Name<128>;

/// Options of a request for a lock.
///
/// One number, `max_holders`, makes a lock exclusive, shared or a semaphore. Requests of all kinds can
/// compete for the same lock. A request is granted if the resulting number of holders is within its own
/// `max_holders`, and within that of each holder.
///
/// ```
/// use core::num::NonZeroU32;
/// use quorate::lock_service::LockOptions;
///
/// let exclusive = LockOptions::default();
/// assert_eq!(exclusive.max_holders, NonZeroU32::MIN);
/// let shared = LockOptions { max_holders: NonZeroU32::MAX, ..LockOptions::default() };
/// assert!(shared.max_holders > exclusive.max_holders);
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockOptions {
    /// Largest number of holders at a time, this one included: 1 for an exclusive lock, `MAX` for a shared
    /// one, and else the number of permits of a semaphore.
    pub max_holders: NonZeroU32,
    /// Value that others can read while the session holds the lock or waits for it.
    pub value: Option<Value>,
    /// Time for which nobody gets the lock after the lease of its holder has expired (Chubby's lock-delay).
    /// The delay is for resources that cannot check tokens. The delay gives late requests of the former
    /// holder time to arrive before the next grant.
    pub delay: Option<Ttl>,
    /// Enables deadlock detection. The session promises that it neither requests nor releases another lock
    /// while it waits. The request is refused if it would close a cycle of waits that have this option.
    pub detect_deadlock: bool,
    /// The attempt that may abandon the wait or the grant.
    pub attempt: Option<Attempt>,
}

impl LockOptions {
    pub(crate) const EXCLUSIVE: Self = Self {
        max_holders: NonZeroU32::MIN,
        value: None,
        delay: None,
        detect_deadlock: false,
        attempt: None,
    };
}

impl Default for LockOptions {
    fn default() -> Self {
        Self::EXCLUSIVE
    }
}

/// Storage for [`LockOptions`]: inline, in a box, or [`NoOptions`].
pub trait OptionsStorage:
    BorrowMut<LockOptions> + Clone + Debug + PartialEq + Eq + Serialize + DeserializeOwned + 'static
{
    /// The account to which the application bills the request, if any.
    fn account(&self) -> Option<NonZeroU32> {
        None
    }
}

impl OptionsStorage for LockOptions {}
#[cfg(feature = "alloc")]
impl OptionsStorage for alloc::boxed::Box<LockOptions> {}
impl OptionsStorage for NoOptions {}

/// The options type of a table that supports no options. The type is uninhabited. All locks of such a table
/// are exclusive, and firmware contains no code for shared locks or semaphores.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum NoOptions {}

impl<'de> Deserialize<'de> for NoOptions {
    fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
        Err(D::Error::custom("this table has exclusive locks only"))
    }
}

impl Borrow<LockOptions> for NoOptions {
    fn borrow(&self) -> &LockOptions {
        match *self {}
    }
}

impl BorrowMut<LockOptions> for NoOptions {
    fn borrow_mut(&mut self) -> &mut LockOptions {
        match *self {}
    }
}

/// Returns false for [`NoOptions`], with which a lock has at most one holder.
pub(super) const fn has_options<T>() -> bool {
    // An `Option` of an uninhabited type has size zero.
    size_of::<Option<T>>() > 0
}

pub(super) fn account_of<T: OptionsStorage>(options: Option<&T>) -> Option<u64> {
    Some(options?.account()?.get().into())
}

/// Largest number of holders that a request tolerates.
pub(super) fn max_holders<T: OptionsStorage>(options: Option<&T>) -> u32 {
    options.map_or(1, |options| Borrow::<LockOptions>::borrow(options).max_holders.get())
}
