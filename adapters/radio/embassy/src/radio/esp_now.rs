//! ESP-NOW, through esp-radio.

use super::{Radio, RadioError, copy_frame};
use esp_radio::esp_now::{BROADCAST_ADDRESS, ESP_NOW_MAX_DATA_LEN_V1, EspNow};
use quorate_radio::Phy;

/// Frames are broadcast on the current channel of Wi-Fi. The receiver stays on.
impl Radio for EspNow {
    const MTU: usize = ESP_NOW_MAX_DATA_LEN_V1;

    fn phy(&self) -> Phy {
        Phy::ESP_NOW
    }

    async fn send(&mut self, frame: &[u8]) -> Result<(), RadioError> {
        self.send_async(&BROADCAST_ADDRESS, frame).await.map_err(|_| RadioError)
    }

    async fn receive(&mut self, buffer: &mut [u8]) -> Result<usize, RadioError> {
        loop {
            if let Some(len) = copy_frame(self.receive_async().await.data(), buffer) {
                return Ok(len);
            }
        }
    }
}
