//! A small file with the number of the last batch known to be durable.
//!
//! The log writes the mark after each sync, but does not sync the mark itself. So the mark is exact after the
//! process has died, and may be some seconds old after a power failure. The mark never refers to a batch that
//! is not durable.

use std::path::PathBuf;
use std::sync::Arc;

use crate::error::Error;
use crate::files::{DataFile, Directory};
use crate::format::{HeaderError, MARK_MAGIC, decode_header, encode_header, header_bytes};
use crate::names;
use crate::options::Identity;

const MARK_FIELDS: usize = 1;

pub(crate) struct HighWaterMark {
    identity: Identity,
    path: PathBuf,
    file: Arc<dyn DataFile>,
}

impl HighWaterMark {
    /// Opens the file and returns the batch number that it contains. A damaged file yields `None` instead of
    /// an error, because the file is overwritten in place and a crash may tear it.
    pub(crate) fn open(directory: &dyn Directory, identity: Identity) -> Result<(Self, Option<u64>), Error> {
        let path = directory.path().join(names::HIGH_WATER_MARK);
        let io = |source| Error::io(&path, source);
        let file = directory.open(names::HIGH_WATER_MARK).map_err(io)?;

        let mut bytes = [0; header_bytes(MARK_FIELDS)];
        let read = file.read_at(&mut bytes, 0).map_err(io)?;
        let batch = match decode_header::<MARK_FIELDS>(MARK_MAGIC, &bytes[..read]) {
            Ok((found, _)) if found != identity => {
                return Err(Error::IdentityMismatch { file: path, found, expected: identity });
            }
            Ok((_, [batch])) => Some(batch),
            Err(HeaderError::Version(found)) => return Err(Error::Version { file: path, found }),
            Err(HeaderError::Damaged) => None,
        };
        Ok((Self { identity, path, file }, batch))
    }

    /// Creates the file and fills it with zeros, so that it contains no batch number yet.
    pub(crate) fn create(directory: &dyn Directory, identity: Identity) -> Result<Self, Error> {
        let path = directory.path().join(names::HIGH_WATER_MARK);
        let io = |source| Error::io(&path, source);
        let file = directory.create(names::HIGH_WATER_MARK).map_err(io)?;

        // Allocates the block now, so that later writes succeed on a full disk.
        file.write_at(&[0; header_bytes(MARK_FIELDS)], 0).map_err(io)?;
        file.sync().map_err(io)?;
        directory.sync().map_err(io)?;
        Ok(Self { identity, path, file })
    }

    /// Writes the number of the last durable batch.
    pub(crate) fn write(&self, batch: u64) -> Result<(), Error> {
        let bytes = encode_header::<MARK_FIELDS>(MARK_MAGIC, self.identity, [batch]);
        self.file.write_at(&bytes, 0).map_err(|source| Error::io(&self.path, source))
    }

    pub(crate) fn sync(&self) -> Result<(), Error> {
        self.file.sync().map_err(|source| Error::io(&self.path, source))
    }
}
