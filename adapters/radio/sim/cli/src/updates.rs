//! Releases of one state, in seeded runs that update boards and let them catch up.
//!
//! The second release has a longer state, command and reply than the first, and a larger `BUFFER`.

use postcard::experimental::max_size::MaxSize;
use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::{EntryMeta, Rng, State, Timestamp};
use quorate_embassy::{Key, Region, Sizes, Voter};
use quorate_radio_sim::{Firmware, Violation, interrupt_catch_up, replay_early_command};
use serde::{Deserialize, Serialize};
use std::time::Duration;

const REGION: Region<0, 0x1_8000> = Region;
/// The longest text of a later release.
const MAX_TEXT_BYTES: usize = 8_000;
/// Numbers from here on need version 2, though the first release can decode them.
const LARGE: u8 = 220;
/// The entries of such a timer alone would fill the log during a transfer.
const PERIOD: Duration = Duration::from_millis(200);
/// Only a command that was refused sets the text to this length.
const REFUSED_BYTES: u16 = 77;

#[derive(Debug, Default, MaxSize, Serialize, Deserialize)]
struct First {
    digest: u32,
}

#[derive(Clone, Debug, MaxSize, Serialize, Deserialize)]
enum FirstMessage {
    Number(u8),
}

impl State for First {
    type Command = FirstMessage;
    type Reply = FirstMessage;

    fn apply(&mut self, _: EntryMeta, &FirstMessage::Number(number): &FirstMessage) -> FirstMessage {
        self.digest = self.digest.wrapping_mul(31) ^ u32::from(number);
        FirstMessage::Number(number)
    }
}

/// The release of `VERSION`.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Later<const VERSION: u8> {
    digest: u32,
    migrations: u8,
    /// A call has had another version than the migrations so far, or too early a one.
    is_confused: bool,
    text: String,
    /// The end of a timer that repeats once the text was set.
    timer: Option<Timestamp>,
}

impl<const VERSION: u8> MaxSize for Later<VERSION> {
    const POSTCARD_MAX_SIZE: usize = 21 + MAX_TEXT_BYTES;
}

#[derive(Clone, Debug, MaxSize, Serialize, Deserialize)]
enum LaterMessage {
    Number(u8),
    Long([u16; 32]),
    /// Sets the length of the text.
    Resize(u16),
}

impl<const VERSION: u8> State for Later<VERSION> {
    const VERSION: u8 = VERSION;
    type Command = LaterMessage;
    type Reply = LaterMessage;

    fn apply(&mut self, entry: EntryMeta, command: &LaterMessage) -> LaterMessage {
        self.is_confused |= entry.version < Self::version_of(command);
        match *command {
            LaterMessage::Number(number) => {
                self.digest = self.digest.wrapping_mul(29 + 2 * u32::from(entry.version)) ^ u32::from(number)
            }
            LaterMessage::Long(_) => {}
            LaterMessage::Resize(bytes) => {
                self.text = ".".repeat(bytes.into());
                self.timer.get_or_insert(entry.time.after(PERIOD));
            }
        }
        command.clone()
    }

    fn version_of(command: &LaterMessage) -> u8 {
        match command {
            LaterMessage::Number(..LARGE) => 1,
            LaterMessage::Number(_) | LaterMessage::Long(_) | LaterMessage::Resize(_) => 2,
        }
    }

    fn tick(&mut self, entry: EntryMeta) {
        self.is_confused |= entry.version != 1 + self.migrations;
        if self.timer.is_some_and(|end| end <= entry.time) {
            self.timer = Some(entry.time.after(PERIOD));
        }
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.timer
    }

    fn migrate(&mut self, entry: EntryMeta) {
        self.migrations += 1;
        self.digest ^= entry.index.get() as u32;
        // More than the buffer of the first release holds.
        self.text = ".".repeat(1_200);
        self.tick(entry);
    }

    fn encode(&self, version: u8, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        if version == 1 { codec::encode(&self.digest, sink) } else { codec::encode(self, sink) }
    }

    fn decode(version: u8, bytes: &[u8]) -> Result<Self, Malformed> {
        if version == 1 {
            Ok(Self { digest: codec::decode_exact(bytes)?, ..Self::default() })
        } else {
            codec::decode_exact(bytes)
        }
    }
}

fn first<const VOTERS: usize>() -> Firmware {
    let voter = Voter::<First, VOTERS, false, { Sizes::of::<First, 7>().buffer_bytes }>::new();
    Firmware::new(&voter, REGION, |rng| FirstMessage::Number(rng.below(LARGE.into()) as u8), |_| true)
}

/// A later release, whose boards set the text to `bytes`, or else send commands of all versions.
fn later<const VOTERS: usize, const VERSION: u8>(bytes: Option<u16>) -> Firmware {
    let commands = move |rng: &mut Rng| match bytes {
        Some(bytes) => LaterMessage::Resize(bytes),
        None if rng.below(16) == 0 => LaterMessage::Long([1_000; 32]),
        None => LaterMessage::Number(rng.next() as u8),
    };
    let voter = Voter::<Later<VERSION>, VOTERS, false, { Sizes::of::<Later<2>, 7>().buffer_bytes }>::new();
    Firmware::new(&voter, REGION, commands, |state| {
        !state.is_confused && state.text.len() != usize::from(REFUSED_BYTES)
    })
}

/// Runs `VOTERS` voters with a share of lost frames. The seed chooses an update from version 1 to 2, from 2
/// to 3 or from 1 to 3, or a board that catches up. It also decides about sleep and a key.
///
/// # Errors
/// A check has failed.
pub fn run<const VOTERS: usize>(loss: f64, seed: u64) -> Result<(), Violation> {
    if seed.is_multiple_of(4) {
        let old = first::<VOTERS>().loss(loss);
        replay_early_command(
            &[old, later::<VOTERS, 2>(None), later::<VOTERS, 2>(Some(REFUSED_BYTES))],
            seed,
        )?;
    }
    let releases = match seed % 4 {
        0 => [first::<VOTERS>(), later::<VOTERS, 2>(None)],
        1 => [later::<VOTERS, 2>(None), later::<VOTERS, 3>(None)],
        2 => [first::<VOTERS>(), later::<VOTERS, 3>(None)],
        // Without loss, a board whose transfer stalls rarely counts as silent.
        _ if seed % 16 == 15 => return catch_up::<VOTERS>(4_000, 0.0, seed).map(drop),
        _ => return catch_up::<VOTERS>(if seed & 4 == 0 { 1_500 } else { 4_000 }, loss, seed).map(drop),
    };
    let [old, new] = releases.map(|firmware| {
        firmware.loss(loss).configure(move |config| {
            config.sleep_interval = (seed & 4 != 0).then_some(Duration::from_millis(100));
            config.key = (seed & 8 != 0).then(|| Key::new([7; 32]));
        })
    });
    new.check_update_from(&old, seed..seed.saturating_add(1))
}

/// Lets a voter catch up with a state of 1,500 to 8,000 `bytes`, as `interrupt_catch_up` describes.
///
/// # Errors
/// The voter does not catch up, or has slowed the others for too long.
pub fn catch_up<const VOTERS: usize>(bytes: u16, loss: f64, seed: u64) -> Result<(Duration, u64), Violation> {
    interrupt_catch_up(&later::<VOTERS, 2>(Some(bytes)).loss(loss), bytes, seed)
}
