//! Fuzzes the framing of a serial line, and the code of a bridge and a gateway that examines frames.

use quorate::Instant;
use quorate_radio::line::{self, Decoder};
use quorate_radio::{Bridge, Config, FRAME_BYTES, FrameSource, Phy};

/// Decodes any bytes, and then a frame, which has to arrive unchanged.
pub fn read_line(bytes: &[u8]) {
    let mut decoder = Decoder::new();
    for &byte in bytes {
        let Ok(Some(frame)) = decoder.push(byte) else { continue };
        assert!(frame.len() <= FRAME_BYTES, "a frame does not exceed the radio's limit");
        pass(frame);
    }

    let frame = &bytes[..bytes.len().min(FRAME_BYTES)];
    let Some(encoded) = line::encode(frame) else { return assert!(frame.is_empty()) };
    let (&last, rest) = encoded.split_last().expect("a frame has delimiters");
    for &byte in rest {
        let _ = decoder.push(byte);
    }
    assert_eq!(decoder.push(last), Ok(Some(frame)), "a frame is found after noise");
}

/// Passes a frame to both sides of a bridge, and to a gateway.
pub fn pass(frame: &[u8]) {
    let mut bridge = Bridge::new(Phy::IEEE_802_15_4, 1);
    bridge.on_line_frame(Instant::default(), frame);
    let _ = bridge.on_radio_frame(Instant::default(), frame);
    if let Some(due) = bridge.deadline() {
        assert_eq!(bridge.transmit(due), Some(frame), "a bridge changes no frame");
    }

    FrameSource::of(&mut frame.to_vec(), &Config::new(7, 2).with_keys([7; 32], None));
}
