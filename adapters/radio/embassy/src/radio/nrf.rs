//! IEEE 802.15.4, through embassy-nrf.

use super::{Radio, RadioError, copy_frame};
use embassy_nrf::pac::{RADIO, radio::vals::State};
use embassy_nrf::radio::ieee802154::{self, Packet};
use quorate_radio::Phy;

/// The IEEE 802.15.4 radio of an nRF52 or nRF53, without a MAC header. The chip must run on its crystal.
pub struct Ieee802154<'d> {
    radio: ieee802154::Radio<'d>,
    packet: Packet,
}

impl<'d> Ieee802154<'d> {
    /// Takes a driver whose channel and power are set.
    #[must_use]
    pub fn new(radio: ieee802154::Radio<'d>) -> Self {
        Self { radio, packet: Packet::new() }
    }
}

impl Radio for Ieee802154<'_> {
    const MTU: usize = Packet::CAPACITY as usize;

    fn phy(&self) -> Phy {
        Phy::IEEE_802_15_4
    }

    async fn send(&mut self, frame: &[u8]) -> Result<(), RadioError> {
        self.packet.copy_from_slice(frame.get(..Self::MTU).unwrap_or(frame));
        self.radio.try_send(&mut self.packet).await.map_err(|_| RadioError)
    }

    async fn receive(&mut self, buffer: &mut [u8]) -> Result<usize, RadioError> {
        loop {
            // The driver does not validate the length field, and a sender can make the length shorter than
            // the checksum. Such a packet appears longer than the capacity here, and is dropped.
            if self.radio.receive(&mut self.packet).await.is_ok()
                && self.packet.len() <= Packet::CAPACITY
                && let Some(len) = copy_frame(&self.packet, buffer)
            {
                return Ok(len);
            }
        }
    }

    async fn sleep(&mut self, _: embassy_time::Instant) {
        // After `receive`, the driver leaves the receiver powered, so this disables the radio through its
        // register. That is safe, because the driver can start again from any state.
        if RADIO.state().read().state() != State::Disabled {
            RADIO.tasks_disable().write_value(1);
        }
    }
}
