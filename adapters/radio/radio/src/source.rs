//! Tells from overheard frames why a cluster does not answer.

use crate::Config;
use crate::frame::{FrameHeader, verify_checksum};
use crate::link::DropReason;
use quorate::ClusterId;

/// The sender of a frame, compared with a [`Config`]. Anybody in range can forge or replay each of these, so
/// use them only for messages to people.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameSource {
    /// The frame has this board's ID as its sender.
    Own,
    /// Another board with the same cluster and key.
    Cluster,
    /// A board of the same cluster has another key, or only one of the two has a key.
    OtherKey,
    /// A board of another cluster. Noise can look like this too.
    OtherCluster(ClusterId),
    /// The bytes are damaged, or are no frame.
    Noise,
}

impl FrameSource {
    /// Examines a frame, whichever board it is for. The frame is decrypted in place.
    pub fn of(frame: &mut [u8], config: &Config) -> Self {
        let mut payload = &*frame;
        let Ok(header) = FrameHeader::take(&mut payload) else { return Self::Noise };
        let payload_start = frame.len() - payload.len();

        if !header.sealed && verify_checksum(frame).is_none() {
            return Self::Noise;
        }
        if header.cluster != config.cluster {
            return Self::OtherCluster(header.cluster);
        }
        if header.from == config.id {
            return Self::Own;
        }
        if !header.sealed {
            return if config.key.is_none() { Self::Cluster } else { Self::OtherKey };
        }

        let mut source = Self::OtherKey;
        for key in config.key.iter().chain(&config.second_key) {
            match key.open_frame(&header, payload_start, frame) {
                Ok(_) => return Self::Cluster,
                Err(DropReason::OtherKey) => {}
                Err(_) => source = Self::Noise,
            }
        }
        source
    }
}
