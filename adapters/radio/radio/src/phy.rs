//! The cost of a radio: airtime and energy.

use core::time::Duration;

/// The timing of a radio's physical layer.
///
/// ```
/// use core::time::Duration;
/// use quorate_radio::Phy;
///
/// // A heartbeat of Raft is a frame of 31 bytes, its reply one of 23; with authentication 44 and 36.
/// let [fast, slow] = [Phy::IEEE_802_15_4, Phy::SUB_GHZ_50K]; // 250 and 50 kbit/s
/// assert_eq!([31, 23].map(|bytes| fast.airtime(bytes).as_micros()), [1_248, 992]);
/// assert_eq!([44, 36].map(|bytes| fast.airtime(bytes).as_micros()), [1_664, 1_408]);
/// assert_eq!([31, 23].map(|bytes| slow.airtime(bytes).as_micros()), [7_200, 5_920]);
/// assert_eq!([44, 36].map(|bytes| slow.airtime(bytes).as_micros()), [9_280, 8_000]);
///
/// // The energy of a heartbeat in nanojoules, for radios that take 30 and 100 mW while they send.
/// assert_eq!((fast.energy_nanojoules(31, 30), slow.energy_nanojoules(31, 100)), (37_440, 720_000));
///
/// // With a duty cycle of 1 %, a leader of three nodes can send its two heartbeats every 1.44 s.
/// assert_eq!(slow.airtime(31) * 2 * 100, Duration::from_millis(1_440));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Phy {
    /// Microseconds per byte.
    pub byte_micros: u32,
    /// Microseconds per frame for the preamble, the start delimiter, the length and the hardware's checksum.
    pub preamble_micros: u32,
    /// Microseconds between two frames of one sender, while its radio switches to receiving and back.
    pub turnaround_micros: u32,
}

impl Phy {
    /// IEEE 802.15.4 at 2.4 GHz, 250 kbit/s, with 6 bytes before each frame and a checksum of 2 bytes.
    pub const IEEE_802_15_4: Self = Self::new(250_000, 8, 192);

    /// FSK below 1 GHz, 50 kbit/s, with 8 bytes of preamble, 4 of delimiter and length, and a checksum of 2.
    pub const SUB_GHZ_50K: Self = Self::new(50_000, 14, 1_000);

    /// ESP-NOW at its default of 1 Mbit/s, with a long preamble and 43 bytes of Wi-Fi around each frame.
    pub const ESP_NOW: Self = Self::new(1_000_000, 24 + 43, 200);

    /// UDP over Ethernet or Wi-Fi, at no less than 10 Mbit/s.
    pub const UDP: Self = Self::new(10_000_000, 66, 100);

    /// A serial line at 115,200 baud, 8N1 (10 bits a byte), with 3 bytes of framing.
    pub const UART_115_200: Self = Self::new(92_160, 3, 0);

    /// A radio with this bit rate that adds `extra_bytes` to each frame and needs `turnaround_micros`
    /// microseconds between two frames. Times are rounded up to the microsecond.
    #[must_use]
    pub const fn new(bits_per_second: u32, extra_bytes: u32, turnaround_micros: u32) -> Self {
        let bits_per_second = if bits_per_second == 0 { 1 } else { bits_per_second };
        let byte_micros = 8_000_000_u32.div_ceil(bits_per_second);
        Self { byte_micros, preamble_micros: byte_micros.saturating_mul(extra_bytes), turnaround_micros }
    }

    /// LoRa with symbols of this duration. `airtime_micros` returns the exact airtime for a frame length.
    #[must_use]
    pub fn lora(symbol_micros: u32, airtime_micros: impl Fn(u8) -> u32) -> Self {
        // LoRa's airtime grows in steps of a few bytes, but `Phy` is linear. The slope is the average time
        // per byte, and the offset is the smallest one at which the line never underestimates the airtime.
        let byte_micros = airtime_micros(255).saturating_sub(airtime_micros(0)).div_ceil(255);
        let offset = |bytes| airtime_micros(bytes).saturating_sub(byte_micros * u32::from(bytes));
        let preamble_micros = (0..=crate::FRAME_BYTES as u8).map(offset).max().unwrap_or(0);

        // Before each frame, lora-phy lets an SX126x listen for activity during eight symbols.
        let turnaround_micros = symbol_micros.saturating_mul(8).saturating_add(2_000);
        Self { byte_micros, preamble_micros, turnaround_micros }
    }

    /// The airtime of a frame of this length.
    #[must_use]
    pub const fn airtime(&self, bytes: usize) -> Duration {
        Duration::from_micros(self.airtime_micros(bytes) as u64)
    }

    /// The energy in nanojoules to send a frame of this length with a radio that takes `milliwatts` while it
    /// sends.
    #[must_use]
    pub const fn energy_nanojoules(&self, bytes: usize, milliwatts: u32) -> u64 {
        self.airtime_micros(bytes) as u64 * milliwatts as u64
    }

    /// The airtime in microseconds. It saturates at `u32::MAX`, a little over an hour.
    #[inline(never)]
    pub(crate) const fn airtime_micros(&self, bytes: usize) -> u32 {
        // The length is clamped to 16 bits. No frame is longer, and the narrower multiplication is cheaper on
        // small cores.
        let bytes = if bytes > u16::MAX as usize { u16::MAX } else { bytes as u16 };
        let micros = self.byte_micros as u64 * bytes as u64 + self.preamble_micros as u64;
        if micros > u32::MAX as u64 { u32::MAX } else { micros as u32 }
    }
}
