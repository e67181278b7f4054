//! The options of a request, which take no memory for a mutex.

use alloc::boxed::Box;
use core::borrow::{Borrow, BorrowMut};
use core::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use crate::lock_service::{LockOptions, OptionsStorage};

static EXCLUSIVE: LockOptions = LockOptions::EXCLUSIVE;

/// [`LockOptions`] that are in a box only if they differ from the default. They are encoded alike.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "LockOptions", into = "LockOptions")]
pub struct GuardOptions(Option<Box<LockOptions>>);

impl GuardOptions {
    pub(super) fn new(max_holders: NonZeroU32) -> Self {
        LockOptions { max_holders, ..LockOptions::EXCLUSIVE }.into()
    }
}

impl OptionsStorage for GuardOptions {}

impl From<LockOptions> for GuardOptions {
    fn from(options: LockOptions) -> Self {
        Self((options != EXCLUSIVE).then(|| Box::new(options)))
    }
}

impl From<GuardOptions> for LockOptions {
    fn from(options: GuardOptions) -> Self {
        options.0.map_or(Self::EXCLUSIVE, |options| *options)
    }
}

impl Borrow<LockOptions> for GuardOptions {
    fn borrow(&self) -> &LockOptions {
        self.0.as_deref().unwrap_or(&EXCLUSIVE)
    }
}

impl BorrowMut<LockOptions> for GuardOptions {
    fn borrow_mut(&mut self) -> &mut LockOptions {
        self.0.get_or_insert_default()
    }
}
