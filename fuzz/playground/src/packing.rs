//! Orders the functions of a WebAssembly module so that it compresses better.
//!
//! The module has a copy of the generic simulator for each machine. The copies of one function are far apart,
//! and deflate looks back only 32 KiB. They have about the same length, so sorting makes them neighbours.

const HEADER_BYTES: usize = 8;
const CODE_SECTION: u8 = 10;

/// Returns the lengths of the module's pieces in their original order, and the pieces sorted by length.
/// `page/core.js` reverses this.
pub(crate) fn pack(module: &[u8]) -> (Vec<usize>, Vec<u8>) {
    let (mut cuts, mut at) = (vec![0], HEADER_BYTES);
    while let Some(&section) = module.get(at) {
        let (length, start) = read_leb128(module, at + 1);
        at = start + length;
        if section == CODE_SECTION {
            let (count, mut function) = read_leb128(module, start);
            for _ in 0..count {
                let (length, body) = read_leb128(module, function);
                function = body + length;
                cuts.push(function);
            }
        }
    }
    cuts.push(module.len());
    let mut pieces = Vec::from_iter(cuts.windows(2).map(|cut| &module[cut[0]..cut[1]]));
    let lengths = pieces.iter().map(|piece| piece.len()).collect();
    pieces.sort_by_key(|piece| piece.len());
    (lengths, pieces.concat())
}

/// Returns the number at a position, and the position after it.
fn read_leb128(bytes: &[u8], at: usize) -> (usize, usize) {
    let end = at + bytes[at..].iter().take_while(|byte| **byte >= 0x80).count() + 1;
    (bytes[at..end].iter().rfold(0, |number, byte| (number << 7) | usize::from(byte & 0x7f)), end)
}
