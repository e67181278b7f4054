//! The errors of the flash store, with what to do about them.

use core::fmt;

/// An error of the flash store. `E` is the error of the device. Pages count from the start of the region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "defmt", derive(defmt::Format))]
#[non_exhaustive]
#[repr(u32)] // A word-sized tag takes less code to pass around.
pub enum FlashError<E> {
    /// The device failed. The data of a write may or may not be stored.
    Device(E),
    /// Too few pages can still be erased and written. The region is worn out or write-protected, or the power
    /// supply is unstable. The data of a write may or may not be stored.
    Worn,
    /// The log needs a checkpoint, or a snapshot has come in too many chunks. Nothing changed.
    Full,
    /// A record or a snapshot is longer than the options allow. Nothing changed.
    TooLong {
        /// The limit of [`FlashOptions`](super::FlashOptions) that was exceeded.
        limit_bytes: u32,
    },
    /// The buffer of the caller cannot hold what is read or written.
    BufferTooSmall,
    /// The region has fewer pages than the options need.
    TooSmall {
        /// The number of pages needed.
        pages: u32,
    },
    /// The region does not start at a page, or exceeds the device or 1 GiB.
    InvalidRegion,
    /// The store was made with another start or number of pages.
    RegionChanged,
    /// The flash belongs to another node or cluster.
    WrongNode,
    /// The flash has a format that this build does not know.
    UnknownVersion(u32),
    /// The region holds other data, or a store without any valid header.
    NotEmpty {
        /// The first page with data.
        page: u32,
    },
    /// Durable data are damaged or missing. Nothing was changed.
    Corrupt {
        /// The page where the damage was noticed.
        page: u32,
    },
    /// A checkpoint names a snapshot that is missing or incomplete. Nothing changed.
    MissingSnapshot,
    /// A chunk leaves a gap after the stored part, or exceeds the snapshot. Nothing changed.
    OutOfOrder {
        /// The offset of the next chunk.
        next_offset: u32,
    },
    /// An earlier write has failed.
    Poisoned,
}

impl<E: fmt::Debug> fmt::Display for FlashError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Device(error) => write!(f, "the flash failed ({error:?}): open it again"),
            Self::Worn => f.write_str("too many pages are worn out or write-protected: replace the board"),
            Self::Full => {
                f.write_str("the store is full: write a checkpoint, and chunks of at least 64 bytes")
            }
            Self::TooLong { limit_bytes } => write!(f, "more than {limit_bytes} bytes: raise the limit"),
            Self::BufferTooSmall => f.write_str("the log or a snapshot exceeds the buffer: enlarge it"),
            Self::TooSmall { pages } => write!(f, "the region is too small: give it at least {pages} pages"),
            Self::InvalidRegion => f.write_str("the region must start at a page, and lie within the device"),
            Self::RegionChanged => {
                f.write_str("the store has another region: use the one that it was made with")
            }
            Self::WrongNode => {
                f.write_str("the flash is that of another node or cluster: use its IDs, or erase it")
            }
            Self::UnknownVersion(version) => {
                write!(f, "format version {version}: use the firmware that wrote it, or erase the flash")
            }
            Self::NotEmpty { page } => write!(f, "page {page} holds something else: erase the region first"),
            Self::Corrupt { page } => write!(f, "page {page} is damaged: erase the region, and use a new ID"),
            Self::MissingSnapshot => f.write_str("the snapshot to keep is missing or incomplete"),
            Self::OutOfOrder { next_offset } => write!(f, "the snapshot resumes at byte {next_offset}"),
            Self::Poisoned => f.write_str("an earlier write failed: open the flash again"),
        }
    }
}

impl<E: fmt::Debug> core::error::Error for FlashError<E> {}
