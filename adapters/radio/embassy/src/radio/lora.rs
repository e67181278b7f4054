//! LoRa, through lora-phy.
//!
//! Of the futures of lora-phy, only `await_irq` may be dropped. Dropping another one can lock the chip up.
//! `LoRa::rx` starts the receiver, waits and reads the frame in a single future, so this binding drives the
//! `RadioKind` below it instead.

use super::{Radio, RadioError};
use core::convert::Infallible;
use core::future::pending;
use core::pin::pin;
use embassy_futures::select::{Either, select};
use embassy_time::Delay;
use lora_modulation::{BaseBandModulationParams, SpreadingFactor};
use lora_phy::RxMode;
use lora_phy::mod_params::{ModulationParams, PacketParams, RadioError as ChipError, RadioMode};
use lora_phy::mod_traits::{IrqState, RadioKind};
use quorate_radio::Phy;

const PREAMBLE_SYMBOLS: u8 = 8;
const MTU: u8 = 127;
const RECEIVING: RadioMode = RadioMode::Receive(RxMode::Continuous);

/// A LoRa transceiver of lora-phy, which checks that the channel is free before it sends. Set the legal [duty
/// cycle](crate::Config::duty_cycle) of its band.
///
/// Do not cancel any of its futures: end a wait with [`Radio::receive_until`]. The chip then continues to
/// receive until the next `send` or `sleep`.
pub struct Lora<K> {
    chip: K,
    /// The last mode that the chip has entered completely.
    mode: RadioMode,
    modulation: ModulationParams,
    frequency_hz: u32,
    power_dbm: i32,
    phy: Phy,
}

impl<K: RadioKind> Lora<K> {
    /// Resets a chip, such as an `Sx126x` or an `Sx127x`, and gives it the sync word of private networks.
    /// `rate` has the spreading factor, the bandwidth and the coding rate.
    ///
    /// # Errors
    /// The chip has failed, or does not support these parameters. Also:
    ///
    /// - `UnavailableSpreadingFactor`: choose one from 7 to 12. Below that, an SX127x sends no frame with a
    ///   header, and the frames of an SX126x take longer than the duty cycle would count.
    /// - `InvalidConfiguration`: a field of `rate` was changed after `BaseBandModulationParams::new`. The
    ///   airtime that `rate` computes would not be that of the chip.
    pub async fn new(
        mut chip: K,
        rate: BaseBandModulationParams,
        frequency_hz: u32,
        power_dbm: i32,
    ) -> Result<Self, ChipError> {
        if let SpreadingFactor::_5 | SpreadingFactor::_6 = rate.sf {
            return Err(ChipError::UnavailableSpreadingFactor);
        }
        if rate != BaseBandModulationParams::new(rate.sf, rate.bw, rate.cr) {
            return Err(ChipError::InvalidConfiguration);
        }

        let modulation = chip.create_modulation_params(rate.sf, rate.bw, rate.cr, frequency_hz)?;
        let symbol_micros = rate.symbols_to_ms(1_000);
        let phy = Phy::lora(symbol_micros, |bytes| rate.time_on_air_us(Some(PREAMBLE_SYMBOLS), true, bytes));

        chip.reset(&mut Delay).await?;
        chip.ensure_ready(RadioMode::Sleep).await?;
        chip.set_standby().await?;
        chip.init_lora(false).await?;
        // The driver checks the power against the frequency only here, and would otherwise fail each frame.
        chip.set_tx_power_and_ramp_time(power_dbm, Some(&modulation), false).await?;
        chip.calibrate_image(frequency_hz).await?;
        Ok(Self { chip, mode: RadioMode::Standby, modulation, frequency_hz, power_dbm, phy })
    }

    /// Ends the current operation, and configures the chip for `next` with a frame of up to `len` bytes.
    async fn prepare(&mut self, next: RadioMode, len: u8) -> Result<(), ChipError> {
        self.chip.ensure_ready(self.mode).await?;
        self.mode = RadioMode::Standby;
        self.chip.set_standby().await?;
        // Clear the interrupts of the previous operation, which would end the wait for the next one.
        self.chip.process_irq_event(RadioMode::ChannelActivityDetection, None, true).await?;

        self.chip.set_modulation_params(&self.modulation).await?;
        self.chip.set_packet_params(&self.packet(len)?).await?;
        self.chip.set_channel(self.frequency_hz).await?;
        self.chip.set_irq_params(Some(next)).await
    }

    async fn is_channel_busy(&mut self) -> Result<bool, ChipError> {
        let mode = RadioMode::ChannelActivityDetection;
        self.prepare(mode, MTU).await?;
        self.chip.do_cad(&self.modulation).await?;
        self.chip.await_irq().await?;

        let mut is_busy = true;
        self.chip.process_irq_event(mode, Some(&mut is_busy), true).await?;
        Ok(is_busy)
    }

    /// Returns the length of the next frame, or the output of `stop`.
    async fn listen<S: Future>(
        &mut self,
        buffer: &mut [u8],
        stop: S,
    ) -> Result<Either<usize, S::Output>, ChipError> {
        // A wake of the board does not restart a reception in progress.
        if self.mode != RECEIVING {
            self.prepare(RECEIVING, MTU).await?;
            self.chip.do_rx(RxMode::Continuous).await?;
            self.mode = RECEIVING;
        }

        let mut stop = pin!(stop);
        loop {
            // `stop` can come first, because the chip keeps its interrupt and its frame for the next call.
            match select(&mut stop, self.chip.await_irq()).await {
                Either::First(output) => return Ok(Either::Second(output)),
                Either::Second(result) => result?,
            }

            let state = self.chip.process_irq_event(RECEIVING, None, true).await?;
            if state == Some(IrqState::Done) {
                let len = self.chip.get_rx_payload(&self.packet(MTU)?, buffer).await?;
                return Ok(Either::First(len.into()));
            }
        }
    }

    fn packet(&self, len: u8) -> Result<PacketParams, ChipError> {
        // The flags select an explicit header, a CRC, and no inversion of I and Q.
        self.chip.create_packet_params(PREAMBLE_SYMBOLS.into(), false, len, true, false, &self.modulation)
    }
}

impl<K: RadioKind> Radio for Lora<K> {
    const MTU: usize = MTU as usize;

    fn phy(&self) -> Phy {
        self.phy
    }

    async fn send(&mut self, frame: &[u8]) -> Result<(), RadioError> {
        let len = u8::try_from(frame.len()).map_err(|_| RadioError)?;
        let is_busy = self.is_channel_busy().await?;
        if is_busy {
            return Err(RadioError);
        }

        self.prepare(RadioMode::Transmit, len).await?;
        self.chip.set_tx_power_and_ramp_time(self.power_dbm, Some(&self.modulation), true).await?;
        self.chip.set_payload(frame).await?;
        self.chip.do_tx().await?;

        loop {
            self.chip.await_irq().await?;
            let state = self.chip.process_irq_event(RadioMode::Transmit, None, true).await?;
            if state == Some(IrqState::Done) {
                return Ok(());
            }
        }
    }

    async fn receive(&mut self, buffer: &mut [u8]) -> Result<usize, RadioError> {
        let Either::First(result) = self.receive_until(buffer, pending::<Infallible>()).await;
        result
    }

    async fn receive_until<S: Future>(
        &mut self,
        buffer: &mut [u8],
        stop: S,
    ) -> Either<Result<usize, RadioError>, S::Output> {
        match self.listen(buffer, stop).await {
            Ok(Either::First(len)) => Either::First(Ok(len)),
            Ok(Either::Second(output)) => Either::Second(output),
            Err(error) => Either::First(Err(error.into())),
        }
    }

    async fn sleep(&mut self, _: embassy_time::Instant) {
        if self.mode == RadioMode::Sleep {
            return;
        }

        // `true` asks for a warm start, which keeps the chip's configuration. Errors are ignored, because a
        // chip that stays awake only costs energy.
        let _ = self.chip.set_standby().await;
        let _ = self.chip.set_sleep(true, &mut Delay).await;
        self.mode = RadioMode::Sleep;
    }
}

impl From<ChipError> for RadioError {
    fn from(_: ChipError) -> Self {
        Self
    }
}
