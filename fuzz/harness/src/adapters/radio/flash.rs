//! Alters the flash of a board. `docs/internals/reference/flash-format.md` describes the offsets.

use crate::alter::{alter_in_place, u32_at};
use crate::tape::Tape;
use std::ops::Range;

const HEADER_BYTES: usize = 48;
/// No entry of the fuzzed boards is longer.
const MAX_ENTRY_BYTES: usize = 1024;

/// Alters a header or an entry, and mostly gives it a valid checksum.
pub fn alter(tape: &mut Tape<'_>, cells: &mut [u8]) {
    let used_bytes = cells.iter().rposition(|byte| *byte != 0xFF).unwrap_or(0);
    let starts = (0..used_bytes).step_by(4).filter(|start| {
        let Some((checked, checksum)) = part_at(cells, *start) else { return false };
        u32_at(cells, checksum) == Some(crc32fast::hash(&cells[checked]) as usize)
    });
    let start = tape.choose(&starts.collect::<Vec<_>>());
    let (checked, checksum) = part_at(cells, start).expect("it was found");

    if tape.below(4) == 0 {
        // Includes the marks on both sides.
        let end = cells.len().min(checksum + 16);
        return alter_in_place(tape, &mut cells[start.saturating_sub(4)..end]);
    }

    alter_in_place(tape, &mut cells[checked]);
    if let Some((checked, checksum)) = part_at(cells, start) {
        let valid = crc32fast::hash(&cells[checked]);
        cells[checksum..][..4].copy_from_slice(&valid.to_le_bytes());
    }
}

/// The checked bytes and the offset of the checksum, if a header or an entry can begin at this offset.
fn part_at(cells: &[u8], start: usize) -> Option<(Range<usize>, usize)> {
    let is_header = cells[start..].starts_with(b"qrtf");
    let length = if is_header { HEADER_BYTES - 4 } else { 4 + (u32_at(cells, start)? & 0xFF_FFFF) };
    let checksum = start + length.next_multiple_of(4);
    (length <= MAX_ENTRY_BYTES && checksum + 4 <= cells.len()).then_some((start..start + length, checksum))
}
