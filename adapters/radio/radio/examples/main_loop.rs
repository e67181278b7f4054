//! A voter in a plain main loop, without embassy, an executor or an allocator.
//!
//! [`firmware`] is all that a chip needs. Here three threads stand in for chips, and each presses its button
//! once.
//!
//! ```text
//! cargo run -p quorate-radio --example main_loop
//! ```

use embedded_storage::nor_flash::{ErrorType, NorFlash, NorFlashErrorKind, ReadNorFlash};
use getrandom::{SysRng, rand_core::UnwrapErr};
use postcard::experimental::max_size::MaxSize;
use quorate::{EntryMeta, Instant, State};
use quorate_radio::{
    Config, CryptoRng, Error, FRAME_BYTES, Membership, Memory, Phy, Receiver, Request, Response,
};
use std::convert::Infallible;
use std::sync::mpsc;
use std::time::Duration;

const FLASH_BYTES: u32 = 32 * 1024;

/// A lamp for each board.
#[derive(Debug, Default, MaxSize, serde::Serialize, serde::Deserialize)]
struct Lamps(u8);

impl State for Lamps {
    type Command = u8;
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, &lamp: &u8) {
        self.0 |= lamp;
    }
}

/// The drivers of a chip.
trait Hardware {
    fn now(&self) -> Instant;
    /// Sends a frame. Returns false if the channel is busy.
    fn send(&mut self, frame: &[u8]) -> bool;
    /// Sleeps until a frame arrives, the button is pressed, or the time has come. Returns the length of the
    /// frame.
    fn wait(&mut self, receiver: Receiver, frame: &mut [u8]) -> Option<usize>;
    /// Returns true once for each press of the button.
    fn take_press(&mut self) -> bool;
    /// Sets the lamps. They are all off for `None`.
    fn show(&mut self, lamps: Option<&Lamps>);
}

/// Runs a voter until it has to stop.
fn firmware<F: NorFlash>(
    config: &Config,
    mut chip: impl Hardware,
    mut rng: impl CryptoRng,
    flash: F,
) -> Result<Infallible, Error<F::Error>> {
    let founders = Membership::Founder(&[1, 2, 3]);
    let mut memory =
        Memory::<Lamps, 3, false, 1024>::new(config, Phy::IEEE_802_15_4, &mut rng, founders, chip.now());
    let mut voter = memory.start(config, founders, flash, 0..FLASH_BYTES)?;
    let mut frame = [0; FRAME_BYTES];
    loop {
        while voter.poll(chip.now())? {}
        chip.show(voter.state());
        // A command that has failed may still take effect. This one does no harm twice.
        if chip.take_press() || matches!(voter.take_response(), Some(Response::Failed(_))) {
            voter.request(chip.now(), Request::Command(1 << (config.id.get() - 1)));
        } else if let Some(transmission) = voter.link().transmit(chip.now(), FRAME_BYTES) {
            if chip.send(transmission.frame()) {
                transmission.sent(chip.now())
            } else {
                transmission.not_sent(chip.now())
            }
        } else if let Some(len) = chip.wait(voter.receiver(chip.now()), &mut frame) {
            voter.receive(chip.now(), &mut frame[..len]);
        }
    }
}

/// A thread, whose radio is a channel to each board.
struct Thread {
    boot: std::time::Instant,
    radios: Vec<mpsc::Sender<Vec<u8>>>,
    antenna: mpsc::Receiver<Vec<u8>>,
    is_pressed: bool,
    /// Gets a message when all lamps are lit.
    observer: Option<mpsc::Sender<()>>,
}

impl Hardware for Thread {
    fn now(&self) -> Instant {
        Instant::default().after(self.boot.elapsed())
    }

    fn send(&mut self, frame: &[u8]) -> bool {
        self.radios.iter().for_each(|board| _ = board.send(frame.to_vec()));
        true
    }

    fn wait(&mut self, receiver: Receiver, frame: &mut [u8]) -> Option<usize> {
        let timeout = receiver.until.map_or(Duration::MAX, |until| until.since(self.now()));
        let received = self.antenna.recv_timeout(timeout).ok()?;
        frame[..received.len()].copy_from_slice(&received);
        Some(received.len())
    }

    fn take_press(&mut self) -> bool {
        std::mem::take(&mut self.is_pressed)
    }

    fn show(&mut self, lamps: Option<&Lamps>) {
        if let Some(observer) = self.observer.take_if(|_| matches!(lamps, Some(Lamps(0b111)))) {
            _ = observer.send(());
        }
    }
}

/// Flash in memory.
struct Ram(Vec<u8>);

impl ErrorType for Ram {
    type Error = NorFlashErrorKind;
}

impl ReadNorFlash for Ram {
    const READ_SIZE: usize = 1;

    fn read(&mut self, offset: u32, bytes: &mut [u8]) -> Result<(), Self::Error> {
        bytes.copy_from_slice(&self.0[offset as usize..][..bytes.len()]);
        Ok(())
    }

    fn capacity(&self) -> usize {
        self.0.len()
    }
}

impl NorFlash for Ram {
    const WRITE_SIZE: usize = 4;
    const ERASE_SIZE: usize = 4096;

    fn erase(&mut self, from: u32, to: u32) -> Result<(), Self::Error> {
        self.0[from as usize..to as usize].fill(0xFF);
        Ok(())
    }

    fn write(&mut self, offset: u32, bytes: &[u8]) -> Result<(), Self::Error> {
        self.0[offset as usize..][..bytes.len()].copy_from_slice(bytes);
        Ok(())
    }
}

fn main() {
    let (radios, antennas): (Vec<_>, Vec<_>) = (0..3).map(|_| mpsc::channel()).unzip();
    let (observer, lit) = mpsc::channel();
    for (id, antenna) in (1..).zip(antennas) {
        let (boot, observer) = (std::time::Instant::now(), Some(observer.clone()));
        let chip = Thread { boot, radios: radios.clone(), antenna, is_pressed: true, observer };
        // On a real radio, add `with_keys`.
        // These frames stay in one process. Boards on the air call `with_keys` instead.
        let config = Config::new(7, id).insecure();
        std::thread::spawn(move || {
            let Err(error) =
                firmware(&config, chip, UnwrapErr(SysRng), Ram(vec![0xFF; FLASH_BYTES as usize]));
            eprintln!("board {id} has stopped: {error}");
        });
    }
    for count in 1..=3 {
        lit.recv_timeout(Duration::from_secs(60)).expect("the boards agree");
        println!("all lamps are lit on {count} of 3 boards");
    }
}

#[test]
fn all_boards_apply_the_command_of_each() {
    main();
}
