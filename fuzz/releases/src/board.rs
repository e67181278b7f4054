//! The flash of three boards, with a state beside a lock table.

use std::fs;
use std::time::Duration;

use embassy_futures::select::{Either, select};
use postcard::experimental::max_size::MaxSize;
use quorate::{EntryMeta, State, Timestamp};
use quorate_embassy::{Handle, Lock, WithLocks};
use quorate_radio_sim::{Cluster, Conditions};
use serde::{Deserialize, Serialize};

use crate::{Result, Site};

const BOARDS: usize = 3;
const LEASE: Duration = Duration::from_secs(60);
/// Fills the flash, so that a snapshot replaces the first entries.
const FIRST_COMMANDS: u16 = 600;

type Boards<const VERSION: u8> = Cluster<WithLocks<Valve<VERSION>>, BOARDS>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, MaxSize, Serialize, Deserialize)]
struct Valve<const VERSION: u8> {
    commands: u32,
    fired: u32,
    /// Covers the index and the time of each command, and of each tick at which the timer has fired.
    digest: u64,
    timer_micros: Option<u64>,
}

impl<const VERSION: u8> Valve<VERSION> {
    fn record(&mut self, entry: EntryMeta, value: u64) {
        for number in [entry.index.get(), entry.time.as_micros(), entry.version.into(), value] {
            self.digest = self.digest.wrapping_mul(1_000_003).wrapping_add(number);
        }
    }
}

impl<const VERSION: u8> State for Valve<VERSION> {
    const VERSION: u8 = VERSION;

    /// The milliseconds of the timer.
    type Command = u16;
    /// The number of commands.
    type Reply = u32;

    fn apply(&mut self, entry: EntryMeta, millis: &u16) -> u32 {
        self.record(entry, (*millis).into());
        self.timer_micros = Some(entry.time.after(Duration::from_millis((*millis).into())).as_micros());
        self.commands += 1;
        self.commands
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.timer_micros.map(Timestamp::from_micros)
    }

    fn tick(&mut self, entry: EntryMeta) {
        if let Some(due) = self.timer_micros.take_if(|due| *due <= entry.time.as_micros()) {
            self.record(entry, due);
            self.fired += 1;
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Acknowledged {
    valve: Valve<2>,
    /// The token of the lock that the first board holds.
    token: u64,
}

pub fn write(site: &Site) -> Result {
    let mut boards = Boards::<1>::new(Conditions::default(), 1, |_| {});
    boot(&mut boards)?;
    for number in 0..FIRST_COMMANDS {
        command(&mut boards, usize::from(number) % BOARDS, number)?;
    }
    assert!(boards.boards[0].flash.0.borrow().erases.iter().any(|erases| *erases > 1));
    save(site, &boards)?;

    let mut boards = load(site)?;
    for millis in [0, 300, 2_000] {
        command(&mut boards, 1, millis)?;
    }
    let (token, _) = acquire(&mut boards, 0)?;
    let valve = read(&mut boards)?;
    save(site, &boards)?;
    site.pack(&Acknowledged { valve, token })
}

pub fn check(site: &Site) -> Result {
    let Acknowledged { mut valve, mut token } = site.acknowledged()?;
    for board in 1..BOARDS {
        let mut boards = load(site)?;
        assert_eq!(read(&mut boards)?, valve);
        assert_eq!(boards.status(0).ok_or("the board has stopped")?.version, 1);

        // The lock passes on only when its lease has expired.
        let (next_token, waited) = acquire(&mut boards, board)?;
        assert!(next_token > token && waited > LEASE / 2, "{next_token} after {token} and {waited:?}");
        token = next_token;

        assert_eq!(command(&mut boards, 1, 0)?, valve.commands + 1);
        valve = read(&mut boards)?;
        save(site, &boards)?;
    }

    let mut boards = load(site)?;
    read(&mut boards)?;
    let (finished, _) = boards.call(0, async |board| board.finish_upgrade().await).ok_or("no answer")?;
    assert_eq!(finished, Ok(()));
    Ok(())
}

/// Sends a command, and lets its timer fire.
fn command<const VERSION: u8>(boards: &mut Boards<VERSION>, board: usize, millis: u16) -> Result<u32> {
    let (reply, _) =
        boards.call(board, async move |board| board.command_state(millis).await).ok_or("no answer")?;
    boards.world.run_for(Duration::from_millis(u64::from(millis) + 500));
    Ok(reply?)
}

fn read(boards: &mut Boards<2>) -> Result<Valve<2>> {
    let (state, _) = boards.call(2, async |board| board.read(&mut [0; 2_048]).await).ok_or("no answer")?;
    Ok(state?.state)
}

/// Acquires the lock, and neither renews nor releases it. Returns the token, and the time of the wait.
fn acquire(boards: &mut Boards<2>, board: usize) -> Result<(u64, Duration)> {
    let hold = async |board: &Handle<WithLocks<Valve<2>>>| {
        let lock = Lock::new(board, "pump", LEASE);
        match select(lock.run(), lock.acquire()).await {
            Either::First(error) => panic!("{error}"),
            Either::Second(guard) => std::mem::ManuallyDrop::new(guard).token().get(),
        }
    };
    Ok(boards.call(board, hold).ok_or("the lock is not granted")?)
}

fn boot<const VERSION: u8>(boards: &mut Boards<VERSION>) -> Result {
    boards.boot_all();
    if boards.wait_for_leader().is_none() {
        let errors = Vec::from_iter(boards.boards.iter().map(|board| board.error.get()));
        return Err(format!("the boards elect no leader: {errors:?}").into());
    }
    Ok(())
}

fn save<const VERSION: u8>(site: &Site, boards: &Boards<VERSION>) -> Result {
    for (number, board) in boards.boards.iter().enumerate() {
        fs::write(site.data(number), &board.flash.0.borrow().cells)?;
    }
    Ok(())
}

/// Boots version 2 from the saved flash. The seed differs in each boot, as a board's entropy does.
fn load(site: &Site) -> Result<Boards<2>> {
    let seed = fs::read(site.data(0))?.into_iter().map(u64::from).sum();
    let mut boards = Boards::new(Conditions::default(), seed, |_| {});
    for (number, board) in boards.boards.iter().enumerate() {
        board.flash.0.borrow_mut().cells = fs::read(site.data(number))?;
    }
    boot(&mut boards)?;
    Ok(boards)
}
