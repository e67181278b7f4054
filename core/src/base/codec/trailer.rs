//! Names the version of a value that is sent, such as a reply or an event.
//!
//! ```text
//! value ... | version u8 | mark
//! ```
//!
//! Only a value that sets a field with [`Since`](crate::Since) has this trailer. Any other value is written
//! in version 1, so each release reads it.

use super::since::Markers;
use alloc::vec::Vec;

/// The bytes are arbitrary, and are no text.
const MARK: [u8; 8] = [0xF5, 0x3C, 0xE2, 0x9D, 0x11, 0xFA, 0x86, 0x02];

/// Appends the trailer to the encoding of a value with these markers, if it needs one.
#[inline]
pub(super) fn append(bytes: &mut Vec<u8>, markers: Markers) {
    // The end of a value must not pass for a trailer. That matters only to a reader with a marked field.
    if markers.set > 1 || markers.written > 1 && bytes.ends_with(&MARK) {
        bytes.push(markers.set.max(1));
        bytes.extend(MARK);
    }
}

/// The version that the end of the bytes names, and the number of bytes that do so.
#[inline]
pub(super) fn read(bytes: &[u8]) -> (u8, usize) {
    match bytes.strip_suffix(&MARK) {
        Some([.., version]) => (*version, 1 + MARK.len()),
        Some([]) | None => (1, 0),
    }
}
