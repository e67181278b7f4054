//! Alters the bytes on connections. `docs/internals/reference/wire-format.md` describes them.

use crate::alter::{alter, repair_checksum, u32_at};
use crate::tape::Tape;

/// The length, the version, the cluster, the sender and the receiver of a frame.
const HEAD_BYTES: usize = 4 + 1 + 3 * 8;

/// Returns a function for all writes. The input has a number of writes to skip before each change.
pub fn alter_by(mut input: Vec<u8>) -> impl FnMut(&mut Vec<u8>) {
    move |written| {
        // Each turn consumes input.
        while let [0, change @ ..] = &input[..] {
            let mut tape = Tape::new(change);
            alter_write(&mut tape, written);
            input = tape.rest().to_vec();
        }

        if let Some(writes_to_skip) = input.first_mut() {
            *writes_to_skip -= 1;
        }
    }
}

/// Alters the message in one frame. Alters any bytes if there is no such frame, as in a handshake.
fn alter_write(tape: &mut Tape<'_>, written: &mut Vec<u8>) {
    let frame_at = |start: usize| {
        let frame = start..start + 4 + u32_at(written, start)?;
        (frame.len() >= HEAD_BYTES + 4 && frame.end <= written.len()).then_some(frame)
    };
    let mut frames = std::iter::successors(frame_at(0), |frame| frame_at(frame.end));
    let Some(range) = frames.nth(tape.choose(&[0, 0, 0, 1, 2, 3])) else { return alter(tape, written) };

    let (head, message) = written[range.start..range.end - 4].split_at(HEAD_BYTES);
    let mut message = message.to_vec();
    alter(tape, &mut message);

    let mut frame = [&head[4..], &message, &[0; 4]].concat();
    repair_checksum(&mut frame);
    written.splice(range, (frame.len() as u32).to_le_bytes().into_iter().chain(frame));
}
