//! The ways to reach a cluster, and their timing.

use quorate_radio::Phy;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The delay that is assumed for a frame on USB. A round trip has six times as much with three voters, which
/// covers an adapter that collects bytes for 16 ms.
const USB_MICROS: u32 = 3_000;

/// The way to the boards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Port {
    /// A bridge on a serial port with 8 data bits, no parity and no flow control.
    Serial {
        /// The device. A name in `/dev/serial/by-id` stays the same when the bridge is plugged in again.
        path: PathBuf,
        /// The speed of the line.
        baud: u32,
        /// The timing of the radio behind the bridge.
        radio: Phy,
    },
    /// Boards that use UDP.
    Udp {
        /// The local address. Boards send only to their own `peers`, which have to include it.
        listen: SocketAddr,
        /// The addresses of all voters, or a broadcast address.
        peers: Vec<SocketAddr>,
    },
}

impl Port {
    /// The template `bridge`: IEEE 802.15.4 behind a line of 115,200 baud.
    pub fn serial(path: impl Into<PathBuf>) -> Self {
        Self::Serial { path: path.into(), baud: 115_200, radio: Phy::IEEE_802_15_4 }
    }

    /// The timing of the whole way. Pass it to [`Config::timeouts`](crate::Config::timeouts) for the timeout
    /// of a request.
    #[must_use]
    pub const fn phy(&self) -> Phy {
        let Self::Serial { baud, radio, .. } = self else { return Phy::UDP };

        // A byte takes 10 bits, and framing adds 3 bytes. A bridge forwards only complete frames, so the
        // times of the line and of the radio add up.
        let line = Phy::new(*baud / 10 * 8, 3, 0);
        Phy {
            byte_micros: radio.byte_micros.saturating_add(line.byte_micros),
            preamble_micros: radio.preamble_micros.saturating_add(line.preamble_micros + USB_MICROS),
            turnaround_micros: radio.turnaround_micros,
        }
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Serial { path, .. } => path.display().fmt(f),
            Self::Udp { listen, .. } => listen.fmt(f),
        }
    }
}
