//! The two ways to write postcard, for code that serves both.

use super::since::{self, Decoder, LATEST};
use postcard::ser_flavors::Flavor;
use serde::{Serialize, de::DeserializeOwned};

pub(crate) trait Format: Copy {
    /// The latest version whose fields are written.
    fn version(self) -> u8;

    fn encode<T: Serialize + ?Sized, F: Flavor>(self, item: &T, output: F) -> postcard::Result<F::Output>;

    /// Decodes an item, and returns it with the bytes after it.
    fn take<T: DeserializeOwned>(self, bytes: &[u8]) -> postcard::Result<(T, &[u8])>;
}

/// For bytes that are stored without a version. A field with [`Since`](crate::Since) does not decode.
#[derive(Clone, Copy)]
pub(crate) struct Plain;

/// For the bytes of this version.
#[derive(Clone, Copy)]
pub(crate) struct InVersion(pub(crate) u8);

impl Format for Plain {
    #[inline(always)]
    fn version(self) -> u8 {
        LATEST
    }

    #[inline(always)]
    fn encode<T: Serialize + ?Sized, F: Flavor>(self, item: &T, output: F) -> postcard::Result<F::Output> {
        postcard::serialize_with_flavor(item, output)
    }

    #[inline(always)]
    fn take<T: DeserializeOwned>(self, bytes: &[u8]) -> postcard::Result<(T, &[u8])> {
        postcard::take_from_bytes(bytes)
    }
}

impl Format for InVersion {
    #[inline(always)]
    fn version(self) -> u8 {
        self.0
    }

    #[inline(always)]
    fn encode<T: Serialize + ?Sized, F: Flavor>(self, item: &T, output: F) -> postcard::Result<F::Output> {
        since::encode(self.0, item, output).map(|(output, _)| output)
    }

    #[inline(always)]
    fn take<T: DeserializeOwned>(self, bytes: &[u8]) -> postcard::Result<(T, &[u8])> {
        Decoder::new(self.0, bytes).take()
    }
}
