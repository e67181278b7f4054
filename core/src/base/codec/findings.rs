//! What a sink that checks a state learns about the items that are encoded into it.

#[cfg(feature = "alloc")]
use super::JsonTrace;
use super::{EncodingError, probe};
use serde::Serialize;

/// A [`Sink`](super::Sink) that offers these lets each encoder search its item.
#[derive(Clone, Copy, Debug, Default)]
#[doc(hidden)]
pub struct Findings {
    /// The first field that serde has skipped.
    pub(crate) error: Option<EncodingError>,
    /// The type of the first item, and whether it was encoded in a version.
    #[cfg(feature = "alloc")]
    pub(crate) first_item: Option<(&'static str, bool)>,
    #[cfg(feature = "alloc")]
    pub(crate) json: JsonTrace,
}

impl Findings {
    /// Searches an item that is encoded in `version`, or without one. The search ends at the first error.
    #[inline(always)]
    pub(super) fn add<T: Serialize + ?Sized>(&mut self, version: Option<u8>, item: &T) {
        let found = self.error.map_or_else(|| probe::inspect(version.unwrap_or(u8::MAX), item), Err);
        self.error = found.err();

        #[cfg(feature = "alloc")]
        {
            self.json.add(found.unwrap_or_default().json);
            let name = core::any::type_name::<T>().trim_start_matches('&');
            self.first_item.get_or_insert((name, version.is_some()));
        }
    }
}
