//! The binding `Lora` and the driver of lora-phy, on a fake SX1262 that notices a cancelled transfer.

use embassy_futures::select::{Either, select};
use embassy_time::{Instant, Timer};
use embedded_hal_async::spi::{ErrorType, Operation, SpiDevice};
use lora_modulation::{Bandwidth, BaseBandModulationParams, CodingRate, SpreadingFactor};
use lora_phy::DelayNs;
use lora_phy::mod_params::RadioError;
use lora_phy::mod_traits::InterfaceVariant;
use lora_phy::sx126x::{self, Sx126x, Sx1261, Sx1262};
use quorate_embassy::radio::Lora;
use quorate_embassy::{Client, Config, NoWatchdog, Radio};
use quorate_radio_sim::{Conditions, Entropy, Ledger, World};
use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

// The commands and interrupts of the data sheet.
const CLEAR_IRQ_STATUS: u8 = 0x02;
const WRITE_BUFFER: u8 = 0x0E;
const GET_IRQ_STATUS: u8 = 0x12;
const GET_RX_BUFFER_STATUS: u8 = 0x13;
const READ_BUFFER: u8 = 0x1E;
const SET_STANDBY: u8 = 0x80;
const SET_RX: u8 = 0x82;
const SET_TX: u8 = 0x83;
const SET_SLEEP: u8 = 0x84;
const SET_CAD: u8 = 0xC5;
const TX_DONE: u16 = 0x01;
const RX_DONE: u16 = 0x02;
const PREAMBLE_DETECTED: u16 = 0x04;
const CAD_DONE: u16 = 0x80;

/// The frame that arrives 50 ms after each start of the receiver.
const FRAME: &[u8] = b"frame";

#[derive(Default)]
struct Registers {
    transfer_micros: u64,
    is_in_transfer: bool,
    interrupts: u16,
    /// The interrupt that ends the current operation, and its time.
    operation: Option<(u16, Instant)>,
    buffer: Vec<u8>,
    sent: Vec<Vec<u8>>,
}

impl Registers {
    fn execute(&mut self, command: &[u8], response: &mut [u8]) {
        self.advance();
        match *command {
            [CLEAR_IRQ_STATUS, high, low] => self.interrupts &= !u16::from_be_bytes([high, low]),
            [GET_IRQ_STATUS] => response.copy_from_slice(&self.interrupts.to_be_bytes()),
            [GET_RX_BUFFER_STATUS] => response[0] = FRAME.len() as u8,
            [READ_BUFFER, ..] => response.copy_from_slice(FRAME),
            [WRITE_BUFFER, _, ref frame @ ..] => self.buffer = frame.to_vec(),
            [SET_STANDBY | SET_SLEEP, ..] => self.operation = None,
            [SET_CAD] => self.start(CAD_DONE, 8),
            [SET_TX, ..] => self.start(TX_DONE, 50),
            [SET_RX, ..] => {
                self.interrupts |= PREAMBLE_DETECTED;
                self.start(RX_DONE, 50);
            }
            _ => {}
        }
    }

    fn start(&mut self, interrupt: u16, millis: u64) {
        self.operation = Some((interrupt, Instant::now() + embassy_time::Duration::from_millis(millis)));
    }

    fn advance(&mut self) {
        let Some((interrupt, _)) = self.operation.take_if(|(_, end)| *end <= Instant::now()) else { return };
        self.interrupts |= interrupt;
        if interrupt == TX_DONE {
            self.sent.push(self.buffer.clone());
        }
    }
}

#[derive(Clone)]
struct FakeChip(Rc<RefCell<Registers>>);

impl FakeChip {
    fn new(transfer_micros: u64) -> Self {
        Self(Rc::new(RefCell::new(Registers { transfer_micros, ..Registers::default() })))
    }

    async fn radio(&self) -> impl Radio {
        let config = sx126x::Config { chip: Sx1262, tcxo_ctrl: None, use_dcdc: false, rx_boost: false };
        let driver = Sx126x::new(self.clone(), self.clone(), config);
        Lora::new(driver, rate(SpreadingFactor::_7), 868_100_000, 14).await.expect("the chip starts")
    }
}

const fn rate(factor: SpreadingFactor) -> BaseBandModulationParams {
    BaseBandModulationParams::new(factor, Bandwidth::_125KHz, CodingRate::_4_5)
}

impl ErrorType for FakeChip {
    type Error = Infallible;
}

impl SpiDevice for FakeChip {
    async fn transaction(&mut self, operations: &mut [Operation<'_, u8>]) -> Result<(), Infallible> {
        assert!(!self.0.borrow().is_in_transfer, "the previous transfer was cancelled");
        let micros = self.0.borrow().transfer_micros;
        self.0.borrow_mut().is_in_transfer = true;
        Timer::after_micros(micros).await;
        self.0.borrow_mut().is_in_transfer = false;

        let mut command = Vec::new();
        let mut response: &mut [u8] = &mut [];
        for operation in operations {
            match operation {
                Operation::Write(bytes) => command.extend_from_slice(bytes),
                Operation::Read(bytes) => response = bytes,
                _ => unreachable!("the driver only writes and reads"),
            }
        }
        self.0.borrow_mut().execute(&command, response);
        Ok(())
    }
}

impl InterfaceVariant for FakeChip {
    async fn await_irq(&mut self) -> Result<(), RadioError> {
        while self.0.borrow().interrupts == 0 {
            let end = self.0.borrow().operation.map_or(Instant::MAX, |(_, end)| end);
            Timer::at(end).await;
            self.0.borrow_mut().advance();
        }
        Ok(())
    }

    async fn reset(&mut self, _: &mut impl DelayNs) -> Result<(), RadioError> {
        Ok(())
    }

    async fn wait_on_busy(&mut self) -> Result<(), RadioError> {
        Ok(())
    }

    async fn enable_rf_switch_rx(&mut self) -> Result<(), RadioError> {
        Ok(())
    }

    async fn enable_rf_switch_tx(&mut self) -> Result<(), RadioError> {
        Ok(())
    }

    async fn disable_rf_switch(&mut self) -> Result<(), RadioError> {
        Ok(())
    }
}

fn run(test: impl Future<Output = ()> + 'static) {
    let mut world = World::new(Conditions::default(), 1);
    let has_ended = Rc::new(Cell::new(false));
    let flag = has_ended.clone();
    world.spawn(0, async move {
        test.await;
        flag.set(true);
    });
    world.run_until(Duration::from_secs(600), || has_ended.get()).expect("the test ends");
}

#[test]
fn settings_that_would_fail_later_are_refused() {
    let mut edited = rate(SpreadingFactor::_12);
    edited.ldro = false;
    let cases = [
        (rate(SpreadingFactor::_5), 868_100_000, Some(RadioError::UnavailableSpreadingFactor)),
        (rate(SpreadingFactor::_6), 868_100_000, Some(RadioError::UnavailableSpreadingFactor)),
        (edited, 868_100_000, Some(RadioError::InvalidConfiguration)),
        (rate(SpreadingFactor::_7), 169_400_000, Some(RadioError::InvalidOutputPowerForFrequency)),
        (rate(SpreadingFactor::_7), 868_100_000, None),
        (rate(SpreadingFactor::_12), 868_100_000, None),
    ];

    run(async move {
        for (rate, frequency_hz, expected) in cases {
            let chip = FakeChip::new(100);
            let config = sx126x::Config { chip: Sx1261, tcxo_ctrl: None, use_dcdc: false, rx_boost: false };
            let driver = Sx126x::new(chip.clone(), chip, config);
            assert_eq!(Lora::new(driver, rate, frequency_hz, 15).await.err(), expected, "{rate:?}");
        }
    });
}

#[test]
fn board_cancels_no_transfer() {
    // On the slow bus, a send takes more than two seconds.
    for transfer_micros in [100, 100_000] {
        run(async move {
            let chip = FakeChip::new(transfer_micros);
            let radio = chip.radio().await;
            let config = Config::new(7, 1).insecure();
            let client = Client::<Ledger>::new();

            let commands = async {
                for step in 1..100 {
                    let timeout = Timer::after_micros(step * transfer_micros / 2);
                    select(client.handle().command((1, 0)), timeout).await;
                }
                Timer::after_secs(1).await;
            };
            let ended =
                select(client.run(&config, radio, Entropy::new(1), NoWatchdog, &[2, 3, 4]), commands).await;

            assert!(ended.is_second());
            assert!(!chip.0.borrow().sent.is_empty());
        });
    }
}

#[test]
fn wakes_do_not_restart_a_reception() {
    run(async {
        let chip = FakeChip::new(100);
        let mut radio = chip.radio().await;
        let mut buffer = [0; 127];

        for _ in 0..1_000 {
            if let Either::First(len) = radio.receive_until(&mut buffer, Timer::after_micros(150)).await {
                assert_eq!(len.map(|len| &buffer[..len]), Ok(FRAME));
                return;
            }
        }
        panic!("the frame is lost");
    });
}

#[test]
fn chip_sends_after_an_unread_frame_and_receives_after_sleep() {
    run(async {
        let chip = FakeChip::new(100);
        let mut radio = chip.radio().await;
        let mut buffer = [0; 127];

        radio.receive_until(&mut buffer, async {}).await;
        Timer::after_secs(1).await;
        assert_eq!(radio.send(b"hello").await, Ok(()));
        assert_eq!(chip.0.borrow().sent, [b"hello"]);
        assert_eq!(radio.receive(&mut buffer).await, Ok(FRAME.len()));

        radio.sleep(Instant::MAX).await;
        assert_eq!(radio.receive(&mut buffer).await, Ok(FRAME.len()));
    });
}
