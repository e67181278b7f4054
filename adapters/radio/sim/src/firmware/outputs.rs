//! Checks an invariant over the outputs of all boards, at each instant.

use super::tasks::{Probe, Seen};
use super::{Site, Violation};
use crate::{Antenna, Channel, Chip, Entropy, NorError, SimulatedWatchdog};
use quorate::{Instant, Rng};
use quorate_embassy::{Board, Error, Region};
use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

const ROUNDS: usize = 4;
const MOVING_CUTS_PER_ROUND: usize = 3;
const SHORTEST_CUT_MILLIS: u64 = 10;
/// The timeout of a watchdog has to cover the start of a board, and a few erases of flash.
const FASTEST_WATCHDOG: Duration = Duration::from_secs(1);
/// The most that the clocks of two boards differ, in parts per million. Leases allow for 1 %.
pub(super) const DRIFT_PPM: u64 = 10_000;
pub(super) const FLASH_BYTES: u32 = 128 * 1024;

/// The hardware that a program of [`Outputs`] gets at each boot. The voters have the IDs from 1 on.
pub type Hardware = Board<Antenna, Entropy, SimulatedWatchdog, Chip, 0, FLASH_BYTES>;

type Program = dyn Fn(Hardware, Pins) -> Pin<Box<dyn Future<Output = Error<NorError>>>>;
type Invariant = dyn Fn(&[u32]) -> bool;

/// The whole program of a voter, and an invariant over its outputs, for [`Firmware::outputs`].
///
/// Boards hang until their watchdog resets them, are reset, lose power, and are cut off in one direction or
/// both. Cuts last from 10 ms upwards, overlap, and move from board to board. Clocks differ by up to 1 %.
/// Buttons are pressed and clients send commands in bursts, with pauses in which leases can run out.
///
/// The boards are unequal. At each boot, a board draws its [watchdog](Self::watchdog) and its
/// [travel](Self::travel). `docs/boards/guides/outputs.md` has an example.
///
/// [`Firmware::outputs`]: super::Firmware::outputs
pub struct Outputs {
    program: Box<Program>,
    invariant: Rc<Invariant>,
    watchdog: Duration,
    travel: Duration,
    longest_fault: Duration,
}

impl Outputs {
    /// `program` runs a voter of the firmware's type, and returns its error. `invariant` gets the outputs of
    /// each voter as bits, in which 0 is the safe position.
    pub fn new(
        program: impl AsyncFnOnce(Hardware, Pins) -> Error<NorError> + Clone + 'static,
        invariant: impl Fn(&[u32]) -> bool + 'static,
    ) -> Self {
        Self {
            program: Box::new(move |board, pins| Box::pin(program.clone()(board, pins))),
            invariant: Rc::new(invariant),
            watchdog: Duration::from_secs(2),
            travel: Duration::ZERO,
            longest_fault: Duration::from_secs(90),
        }
    }

    /// Sets the timeout of the slowest watchdog. The default is 2 s, as in the templates. Some boards get a
    /// faster one, down to 1 s, and a `watchdog_limit` that is lower by as much.
    #[must_use]
    pub fn watchdog(self, watchdog: Duration) -> Self {
        Self { watchdog, ..self }
    }

    /// Sets the time that the slowest actuator needs to reach its safe position. The default is zero. Some
    /// boards get a faster one, which [`Pins::travel`] reports.
    #[must_use]
    pub fn travel(self, travel: Duration) -> Self {
        Self { travel, ..self }
    }

    /// Sets the length of the longest fault, which should exceed each lease. The default is 90 s.
    #[must_use]
    pub fn longest_fault(self, longest_fault: Duration) -> Self {
        Self { longest_fault, ..self }
    }

    pub(super) fn actuators(&self, voters: usize) -> Actuators {
        Actuators {
            invariant: self.invariant.clone(),
            travels: vec![self.travel; voters],
            pins: vec![0; voters],
            moving: Vec::new(),
            changes: Vec::new(),
            was_active: false,
        }
    }

    /// Starts the program on a voter.
    pub(super) fn start(&self, site: &mut Site<'_>, at: usize) {
        let (mut config, _, flash) = site.parts(at);
        let timeout = draw_time(&mut site.world.rng, FASTEST_WATCHDOG.min(self.watchdog), self.watchdog);
        let travel = draw_time(&mut site.world.rng, Duration::ZERO, self.travel);
        config.watchdog_limit = config.watchdog_limit.saturating_sub(self.watchdog - timeout);
        if let Some(actuators) = &mut site.seen.borrow_mut().actuators {
            actuators.travels[at] = travel;
        }
        site.note(&format!("board {} has a watchdog of {timeout:?}, and a travel of {travel:?}", at + 1));

        let radio = site.world.antenna(at);
        let rng = site.world.entropy();
        let watchdog = site.world.watchdog(at, timeout);
        let pins = Pins {
            probe: Probe { at, seen: site.seen.clone() },
            channel: site.world.channel.clone(),
            rng: RefCell::new(Rng::new(site.world.rng.next())),
            travel,
        };

        let program = (self.program)(Board { config, radio, rng, watchdog, flash, region: Region }, pins);
        let seen = site.seen.clone();
        site.world.spawn(at, async move {
            let error = program.await;
            seen.borrow_mut().boards[at].error = Some(error);
        });
    }

    /// Runs the faults. Returns whether any output has left its safe position.
    pub(super) fn run(&self, mut site: Site<'_>) -> Result<bool, Violation> {
        site.serve_clients()?;

        site.seen.borrow_mut().is_quiet = true;
        let mut earlier = self.new_turn(&mut site)?;
        for _ in 0..ROUNDS {
            for _ in 0..MOVING_CUTS_PER_ROUND {
                let current = self.new_turn(&mut site)?;
                self.moving_cut(&mut site, current, earlier)?;
                earlier = current;
            }
            let current = self.new_turn(&mut site)?;
            self.hang_at_handover(&mut site, current, earlier)?;
            self.long_fault(&mut site)?;
            burst(&mut site)?;
        }

        site.seen.borrow_mut().is_quiet = false;
        site.serve_clients()?;
        Ok(site.seen.borrow().actuators.as_ref().is_some_and(|actuators| actuators.was_active))
    }

    /// Chooses the board for the next fault, which is most telling while an output is active.
    fn victim(&self, site: &mut Site<'_>) -> Result<usize, Violation> {
        site.run(self.longest_fault / 2, &|seen| active_board(seen).is_some())?;
        let any = site.any_voter();
        Ok(active_board(&site.seen.borrow()).unwrap_or(any))
    }

    /// Sends a new command without a fault, and observes whose output it switches on.
    fn new_turn(&self, site: &mut Site<'_>) -> Result<Turn, Violation> {
        let command = site.world.rng.next();
        send(site, command)?;
        site.pause(1_000)?;

        Ok(Turn { command, board: self.victim(site)? })
    }

    /// Cuts the active board off while an `earlier` turn and then its own are repeated, so that it may skip a
    /// state without losing contact. The cut then moves to the board of the earlier turn, before that has
    /// learned that its turn is over.
    fn moving_cut(&self, site: &mut Site<'_>, current: Turn, earlier: Turn) -> Result<(), Violation> {
        let first = current.board;
        let second = if earlier.board == first { (first + 1) % site.voters.len() } else { earlier.board };

        cut_off(site, first);
        send(site, earlier.command)?;
        self.let_cut_last(site)?;
        send(site, current.command)?;

        let do_cuts_overlap = site.world.rng.below(4) == 0;
        if do_cuts_overlap {
            cut_off(site, second);
            self.let_cut_last(site)?;
        }
        heal(site);
        cut_off(site, second);
        site.run(site.contact_timeout(), &|_| false)?;
        heal(site);
        Ok(())
    }

    /// Cuts the active board off, and repeats an `earlier` turn at once. The board hangs when it would clear
    /// its output, so the next board has to wait for all of its timeouts and its travel.
    fn hang_at_handover(&self, site: &mut Site<'_>, current: Turn, earlier: Turn) -> Result<(), Violation> {
        cut_off(site, current.board);
        site.seen.borrow_mut().boards[current.board].hangs_before_clearing = true;
        send(site, earlier.command)?;
        site.run(site.contact_timeout() + self.watchdog + self.travel, &|_| false)?;

        site.seen.borrow_mut().boards[current.board].hangs_before_clearing = false;
        heal(site);
        Ok(())
    }

    /// Lets the time of a cut pass. A board that keeps its lease on the state keeps its outputs, and it
    /// renews that lease with two thirds left. Half of the cuts last about so long. The others have any order
    /// of magnitude.
    fn let_cut_last(&self, site: &mut Site<'_>) -> Result<(), Violation> {
        let lease_millis = site.contact_timeout().as_millis() as u64;
        let longest_millis = self.longest_fault.as_millis() as u64;
        let rng = &mut site.world.rng;

        let millis = if rng.below(2) == 0 {
            lease_millis * 2 / 3 + rng.below(lease_millis / 6)
        } else {
            rng.below(longest_millis)
                >> rng.below((longest_millis / SHORTEST_CUT_MILLIS).max(1).ilog2().into())
        };
        site.run(Duration::from_millis(millis.max(SHORTEST_CUT_MILLIS)), &|_| false).map(drop)
    }

    /// Cuts a board off while the others get new commands. That board may then hang or be reset too.
    fn long_fault(&self, site: &mut Site<'_>) -> Result<(), Violation> {
        let at = self.victim(site)?;
        let longest_millis = self.longest_fault.as_millis() as u64;

        cut_off(site, at);
        // The worst moment for a hang is the one at which the board would have cleared an output.
        site.seen.borrow_mut().boards[at].hangs_before_clearing = site.world.rng.below(2) == 0;
        burst(site)?;
        site.pause(longest_millis / 2)?;

        match site.world.rng.below(6) {
            0 => site.hang(at),
            1 => {
                site.note(&format!("board {} is reset", at + 1));
                site.boot(at);
            }
            2 => site.fault()?,
            _ => {}
        }
        site.run(self.longest_fault / 2, &|_| false)?;

        site.seen.borrow_mut().boards[at].hangs_before_clearing = false;
        heal(site);
        Ok(())
    }
}

/// Draws a time of a board's hardware. The extremes are the most telling, and half of all boards are slowest.
fn draw_time(rng: &mut Rng, fastest: Duration, slowest: Duration) -> Duration {
    match rng.below(8) {
        0..4 => slowest,
        4..7 => fastest,
        _ => fastest + Duration::from_millis(rng.below((slowest - fastest).as_millis() as u64 + 1)),
    }
}

/// The seed of a command, and the board whose output was active after it, or any board if none was.
#[derive(Clone, Copy)]
struct Turn {
    command: u64,
    board: usize,
}

/// Lets the last client send the command that `seed` draws, and waits a moment for the reply.
fn send(site: &mut Site<'_>, seed: u64) -> Result<(), Violation> {
    let client = site.clients.end - 1;
    site.seen.borrow_mut().boards[client].order(seed);
    site.run(site.contact_timeout() / 4, &|seen| seen.boards[client].is_served).map(drop)
}

fn heal(site: &mut Site<'_>) {
    site.note("all boards hear each other again");
    for at in 0..site.clients.end {
        site.world.set_partition(at, 0);
        for other in 0..site.clients.end {
            site.world.set_cut(at, other, false);
        }
    }
}

fn cut_off(site: &mut Site<'_>, at: usize) {
    let boards = 0..site.clients.end;
    let fault = match site.world.rng.below(4) {
        0 => {
            for other in boards {
                site.world.set_cut(other, at, true);
            }
            "hears nobody"
        }
        1 => {
            for other in boards {
                site.world.set_cut(at, other, true);
            }
            "is heard by nobody"
        }
        _ => {
            let companion = site.world.rng.below(boards.end as u64) as usize;
            site.world.set_partition(at, 1);
            site.world.set_partition(companion, 1);
            if companion == at { "is cut off" } else { &format!("and board {} are cut off", companion + 1) }
        }
    };
    site.note(&format!("board {} {fault}", at + 1));
}

/// Lets buttons and clients be busy for a moment.
fn burst(site: &mut Site<'_>) -> Result<(), Violation> {
    site.seen.borrow_mut().is_quiet = false;
    site.pause(2_000)?;
    site.seen.borrow_mut().is_quiet = true;
    Ok(())
}

fn active_board(seen: &Seen) -> Option<usize> {
    seen.actuators.as_ref()?.pins.iter().position(|&pins| pins != 0)
}

/// The button and the outputs of a simulated board. A reset clears the outputs.
pub struct Pins {
    probe: Probe,
    channel: Rc<RefCell<Channel>>,
    rng: RefCell<Rng>,
    travel: Duration,
}

impl Pins {
    /// The time that the actuators of this board need to reach their safe position.
    #[must_use]
    pub fn travel(&self) -> embassy_time::Duration {
        embassy_time::Duration::from_micros(self.travel.as_micros() as u64)
    }

    /// Sets up to 32 outputs, as bits. A `bool` sets the first one.
    pub fn set(&self, outputs: impl Into<u32>) {
        let outputs = outputs.into();
        let at = self.probe.at;
        let seen = &mut *self.probe.seen.borrow_mut();

        let clears_output = seen.actuators.as_ref().is_some_and(|all| all.pins[at] & !outputs != 0);
        let boot = &mut seen.boards[at];
        boot.has_frozen_pins |= boot.hangs_before_clearing && clears_output;
        if !boot.has_frozen_pins {
            seen.set_pins(self.channel.borrow().now, at, outputs);
        }
    }

    /// Waits for the next press of the button, and returns a random number for the program's choices.
    pub async fn pressed(&self) -> u64 {
        let mut rng = Rng::new(self.rng.borrow_mut().next());
        self.probe.pause(&mut rng).await;
        rng.next()
    }
}

/// The positions of all actuators.
pub(super) struct Actuators {
    invariant: Rc<Invariant>,
    /// The travel of each board since its last boot.
    travels: Vec<Duration>,
    pins: Vec<u32>,
    /// Outputs that were cleared, and have not reached their safe position. They arrive in this order.
    moving: Vec<Moving>,
    /// Each change of the pins, for the report.
    pub(super) changes: Vec<(Instant, String)>,
    was_active: bool,
}

struct Moving {
    at: usize,
    outputs: u32,
    arrives_at: Instant,
}

impl Actuators {
    /// Sets the pins of a board, and checks the invariant. A client has no pins.
    pub(super) fn set(&mut self, now: Instant, at: usize, outputs: u32) -> Result<(), String> {
        self.advance(now)?;
        let Some(pins) = self.pins.get_mut(at).filter(|pins| **pins != outputs) else { return Ok(()) };

        if !self.travels[at].is_zero() {
            let arrives_at = now.after(self.travels[at]);
            let earlier = self.moving.partition_point(|moving| moving.arrives_at <= arrives_at);
            self.moving.insert(earlier, Moving { at, outputs: *pins & !outputs, arrives_at });
        }
        *pins = outputs;
        self.changes.push((now, format!("board {} sets its pins to {outputs}", at + 1)));
        self.was_active |= outputs != 0;
        self.check(now)
    }

    /// Checks the invariant at each arrival of an actuator up to now.
    pub(super) fn advance(&mut self, now: Instant) -> Result<(), String> {
        while self.moving.first().is_some_and(|moving| moving.arrives_at <= now) {
            let arrived = self.moving.remove(0);
            self.check(arrived.arrives_at)?;
        }
        Ok(())
    }

    fn check(&self, now: Instant) -> Result<(), String> {
        let mut positions = self.pins.clone();
        for moving in &self.moving {
            positions[moving.at] |= moving.outputs;
        }
        if (self.invariant)(&positions) {
            return Ok(());
        }

        let seconds = now.since(Instant::default()).as_secs_f64();
        let travel = if positions == self.pins { "" } else { ", while an actuator still travels" };
        Err(format!("at {seconds:.1} s, the outputs {positions:?} break the invariant{travel}"))
    }
}
