//! LoRa, through lora-phy.

use super::{Radio, RadioError};
use lora_modulation::BaseBandModulationParams;
use lora_phy::mod_params::{self, ModulationParams, PacketParams};
use lora_phy::mod_traits::RadioKind;
use lora_phy::{DelayNs, LoRa, RxMode};
use quorate_radio::Phy;

const PREAMBLE_SYMBOLS: u8 = 8;
const MTU: u8 = 127;

/// A LoRa transceiver of lora-phy, which checks that the channel is free before it sends. Set the legal [duty
/// cycle](crate::Config::duty_cycle) of its band. Its SPI device must tolerate a transfer that is cancelled.
pub struct Lora<K: RadioKind, D: DelayNs> {
    chip: LoRa<K, D>,
    modulation: ModulationParams,
    sending: PacketParams,
    receiving: PacketParams,
    power_dbm: i32,
    phy: Phy,
}

impl<K: RadioKind, D: DelayNs> Lora<K, D> {
    /// Takes a driver, with its spreading factor, bandwidth and coding rate.
    ///
    /// # Errors
    /// The chip does not support these parameters.
    pub fn new(
        mut chip: LoRa<K, D>,
        rate: BaseBandModulationParams,
        frequency_hz: u32,
        power_dbm: i32,
    ) -> Result<Self, mod_params::RadioError> {
        let modulation = chip.create_modulation_params(rate.sf, rate.bw, rate.cr, frequency_hz)?;
        // The flags of both directions select an explicit header, a CRC, and no inversion of I and Q.
        let sending =
            chip.create_tx_packet_params(PREAMBLE_SYMBOLS.into(), false, true, false, &modulation)?;
        let receiving =
            chip.create_rx_packet_params(PREAMBLE_SYMBOLS.into(), false, MTU, true, false, &modulation)?;

        // LoRa's airtime grows in steps of a few bytes, but `Phy` is linear. The slope is the average time
        // per byte, and the offset is the smallest one at which the line never underestimates the airtime.
        let airtime = |bytes| rate.time_on_air_us(Some(PREAMBLE_SYMBOLS), true, bytes);
        let byte_micros = (airtime(255) - airtime(0)).div_ceil(255);
        let preamble_micros =
            (0..=MTU).map(|bytes| airtime(bytes).saturating_sub(byte_micros * u32::from(bytes))).max();
        // Detecting activity takes about as long as two bytes.
        let phy = Phy {
            byte_micros,
            preamble_micros: preamble_micros.unwrap_or(0),
            turnaround_micros: 2_000 + 2 * byte_micros,
        };
        Ok(Self { chip, modulation, sending, receiving, power_dbm, phy })
    }
}

impl<K: RadioKind, D: DelayNs> Radio for Lora<K, D> {
    const MTU: usize = MTU as usize;

    fn phy(&self) -> Phy {
        self.phy
    }

    async fn send(&mut self, frame: &[u8]) -> Result<(), RadioError> {
        self.chip.prepare_for_cad(&self.modulation).await?;
        if self.chip.cad(&self.modulation).await? {
            return Err(RadioError);
        }

        self.chip.prepare_for_tx(&self.modulation, &mut self.sending, self.power_dbm, frame).await?;
        Ok(self.chip.tx().await?)
    }

    async fn receive(&mut self, buffer: &mut [u8]) -> Result<usize, RadioError> {
        self.chip.prepare_for_rx(RxMode::Continuous, &self.modulation, &self.receiving).await?;
        Ok(self.chip.rx(&self.receiving, buffer).await?.0.into())
    }

    async fn sleep(&mut self, _: embassy_time::Instant) {
        // `true` asks for a warm start, which keeps the chip's configuration. An error is ignored, because a
        // chip that stays awake only costs energy.
        let _ = self.chip.sleep(true).await;
    }
}

impl From<mod_params::RadioError> for RadioError {
    fn from(_: mod_params::RadioError) -> Self {
        Self
    }
}
