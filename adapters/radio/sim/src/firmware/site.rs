//! Boards that each run some firmware, and their faults.

use super::outputs::{self, Outputs};
use super::tasks::{Boot, Probe, Seen};
use super::{Firmware, Violation};
use crate::{Antenna, Chip, Conditions, Nor, NorError, World};
use embassy_futures::select::{Either, select};
use quorate::Instant;
use quorate_embassy::radio::RadioError;
use quorate_embassy::{Config, Error, FlashError, Phy, Radio};
use std::cell::RefCell;
use std::ops::Range;
use std::panic::{self, AssertUnwindSafe};
use std::rc::Rc;
use std::time::Duration;

const CLIENTS: usize = 3;
/// The longest wait for anything that has to happen.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The longest frame that a distant board hears.
const SHORT_FRAME_BYTES: usize = 72;

/// The voters come first, and board `at` has the ID `at + 1`.
pub(crate) struct Site<'f> {
    pub(crate) world: World,
    pub(crate) seen: Rc<RefCell<Seen>>,
    pub(crate) voters: Range<usize>,
    pub(crate) clients: Range<usize>,
    firmware: Vec<&'f Firmware>,
    /// The program that the voters run, if their outputs are checked.
    outputs: Option<&'f Outputs>,
    flash: Vec<Chip>,
    seed: u64,
    steps: Vec<(Instant, String)>,
}

impl<'f> Site<'f> {
    /// Boards that have just been switched on, with blank flash.
    pub(crate) fn new(firmware: &'f Firmware, seed: u64) -> Self {
        Self::with_outputs(firmware, None, seed)
    }

    pub(super) fn with_outputs(firmware: &'f Firmware, outputs: Option<&'f Outputs>, seed: u64) -> Self {
        let mut world = World::new(Conditions::drawn(firmware.loss, seed), seed);
        let mut flash_bytes = firmware.flash_bytes;
        if outputs.is_some() {
            world.max_drift_ppm = outputs::DRIFT_PPM;
            flash_bytes = outputs::FLASH_BYTES;
        }

        let boards = firmware.voters + CLIENTS;
        let pages = flash_bytes as usize / 4096;
        let flash =
            (0..boards).map(|_| Chip(Rc::new(RefCell::new(Nor::new(pages, world.rng.next()))))).collect();
        let mut seen = Seen::default();
        seen.actuators = outputs.map(|outputs| outputs.actuators(firmware.voters));
        seen.boards.resize(boards, Boot::default());
        (seen.version, seen.allowed_version) = (firmware.version, firmware.version);
        let mut site = Self {
            world,
            seen: Rc::new(RefCell::new(seen)),
            voters: 0..firmware.voters,
            clients: firmware.voters..boards,
            firmware: vec![firmware; boards],
            outputs,
            flash,
            seed,
            steps: Vec::new(),
        };
        (0..boards).for_each(|at| site.boot(at));
        site
    }

    /// The settings and the hardware for a boot.
    pub(super) fn parts(&mut self, at: usize) -> (Config, impl Radio + use<>, Chip) {
        (
            self.config(at),
            ProbedRadio(self.world.antenna(at), Probe { at, seen: self.seen.clone() }),
            self.flash[at].clone(),
        )
    }

    fn config(&self, at: usize) -> Config {
        let mut config = Config::new(7, at as u64 + 1).insecure();
        (self.firmware[at].configure)(&mut config);
        config
    }

    /// The lease of a voter on its state.
    pub(super) fn contact_timeout(&self) -> Duration {
        let phy = self.world.channel.borrow().medium.conditions().phy();
        self.config(0).timeouts(phy, self.voters.len()).contact()
    }

    /// Switches a board off and on.
    pub(crate) fn boot(&mut self, at: usize) {
        self.power_off(at);
        self.flash[at].0.borrow_mut().power_on();
        match self.outputs {
            Some(outputs) if self.voters.contains(&at) => outputs.start(self, at),
            Some(_) | None => (self.firmware[at].start)(self, at),
        }
    }

    /// Blocks a voter until its watchdog resets it.
    pub(super) fn hang(&mut self, at: usize) {
        self.note(&format!("board {} hangs", at + 1));
        self.seen.borrow_mut().boards[at].is_hung = true;
        self.world.hang(at, Duration::MAX);
    }

    pub(crate) fn power_off(&mut self, at: usize) {
        self.world.power_off(at);
        self.seen.borrow_mut().boards[at] = Boot::default();
        self.seen.borrow_mut().set_pins(self.world.now(), at, 0);
    }

    /// Boots a board with another firmware.
    pub(super) fn install(&mut self, at: usize, firmware: &'f Firmware) {
        self.note(&format!("board {} starts with version {}", at + 1, firmware.version));
        self.firmware[at] = firmware;
        self.boot(at);
    }

    pub(crate) fn any_voter(&mut self) -> usize {
        self.world.rng.below(self.voters.len() as u64) as usize
    }

    /// One fault, and its end.
    pub(super) fn fault(&mut self) -> Result<(), Violation> {
        let at = self.any_voter();
        match self.world.rng.below(4) {
            0 => {
                self.note(&format!("board {} is off for a while", at + 1));
                self.power_off(at);
                self.pause(5_000)?;
                self.boot(at);
            }
            1 => {
                self.note(&format!("board {} is jammed for a while", at + 1));
                self.world.set_jammed(at, true);
                self.pause(5_000)?;
                self.world.set_jammed(at, false);
            }
            2 => {
                self.note(&format!("board {} will lose power while it writes", at + 1));
                self.flash[at].0.borrow_mut().power_cut_after = Some(self.world.rng.below(200));
            }
            _ => {
                self.note("all boards are reset");
                (0..self.clients.end).for_each(|at| self.boot(at));
            }
        }
        self.pause(2_000)
    }

    /// Waits until each board gets a response, and each voter has caught up.
    pub(crate) fn settle(&mut self) -> Result<(), Violation> {
        self.seen.borrow_mut().boards.iter_mut().for_each(|boot| boot.is_served = false);
        self.expect("each board is served", |seen| seen.boards.iter().all(|boot| boot.is_served))?;
        self.voters.clone().try_for_each(|at| self.catch_up(at).map(drop))
    }

    /// Waits until each client gets a response.
    pub(super) fn serve_clients(&mut self) -> Result<(), Violation> {
        let clients = self.clients.clone();
        for boot in &mut self.seen.borrow_mut().boards {
            boot.is_served = false;
        }
        self.expect("each client is served", |seen| clients.clone().all(|at| seen.boards[at].is_served))?;
        Ok(())
    }

    /// Waits until a voter follows the log: a snapshot alone leaves it further behind.
    pub(crate) fn catch_up(&mut self, at: usize) -> Result<Duration, Violation> {
        let before = self.seen.borrow().applied();
        self.expect(&format!("board {} catches up", at + 1), |seen| {
            seen.boards[at].applied >= before.max(seen.applied().saturating_sub(2))
        })
    }

    /// Waits until so many more entries are applied.
    pub(crate) fn advance(&mut self, entries: u64) -> Result<Duration, Violation> {
        let end = self.seen.borrow().applied() + entries;
        self.expect("the commands continue", |seen| seen.applied() >= end)
    }

    /// Each voter takes a copy of the last state with a timer through its deadlines. They may be days away,
    /// and the heartbeats of one day would take minutes to simulate.
    pub(super) fn idle(&mut self) -> Result<(), Violation> {
        let Some((entry, bytes)) = self.seen.borrow_mut().last_with_timer.take() else { return Ok(()) };
        self.note(&format!("copies of the state after entry {} skip to their deadlines", entry.index.get()));
        let seen = Rc::default();
        self.voters.clone().try_for_each(|at| {
            let probe = Probe { at, seen: Rc::clone(&seen) };
            catch_panic(|| (self.firmware[at].idle)(&probe, entry, &bytes))
                .and_then(|checked| checked)
                .map_err(|why| self.violation(format!("board {}: {why}", at + 1)))
        })
    }

    /// Lets a random time pass.
    pub(crate) fn pause(&mut self, max_millis: u64) -> Result<(), Violation> {
        let span = Duration::from_millis(self.world.rng.below(max_millis));
        self.run(span, &|_| false).map(drop)
    }

    /// Waits for something that has to happen, and returns how long that took.
    pub(crate) fn expect(
        &mut self,
        what: &str,
        condition: impl Fn(&Seen) -> bool,
    ) -> Result<Duration, Violation> {
        self.run(TIMEOUT, &condition)?
            .ok_or_else(|| self.violation(format!("not within two minutes: {what}")))
    }

    /// Lets time pass until a condition holds, and restarts boards that have lost power or hang.
    pub(super) fn run(
        &mut self,
        limit: Duration,
        condition: &dyn Fn(&Seen) -> bool,
    ) -> Result<Option<Duration>, Violation> {
        let (start, seen) = (self.world.now(), self.seen.clone());
        while self.world.now() < start.after(limit) {
            let needs_attention =
                || condition(&seen.borrow()) || seen.borrow().boards.iter().any(Boot::is_about_to_hang);
            let step = || self.world.run_until(Duration::from_millis(20), needs_attention);
            catch_panic(step).map_err(|why| self.violation(why))?;
            let holds = condition(&seen.borrow());

            let violation = seen.borrow_mut().take_violation(self.world.now());
            if let Some(message) = violation {
                return Err(self.violation(message));
            }

            for at in 0..self.clients.end {
                if seen.borrow().boards[at].is_about_to_hang() {
                    self.hang(at);
                }
                if self.world.is_watchdog_due(at) {
                    self.on_watchdog(at)?;
                }

                let error = seen.borrow().boards[at].error;
                match error {
                    Some(Error::Flash(FlashError::Device(NorError::PowerOff))) => self.boot(at),
                    Some(Error::Outdated) if self.firmware[at].version < seen.borrow().version => {}
                    Some(error) => {
                        return Err(self.violation(format!("board {} has stopped: {error}", at + 1)));
                    }
                    None => {}
                }
            }
            if holds {
                return Ok(Some(self.world.now().since(start)));
            }
        }
        Ok(None)
    }

    fn on_watchdog(&mut self, at: usize) -> Result<(), Violation> {
        if !self.seen.borrow().boards[at].is_hung {
            return Err(self.violation(format!("board {} has not fed its watchdog in time", at + 1)));
        }

        self.note(&format!("the watchdog resets board {}", at + 1));
        self.boot(at);
        Ok(())
    }

    pub(crate) fn note(&mut self, step: &str) {
        self.steps.push((self.world.now(), step.into()));
    }

    pub(crate) fn violation(&self, message: String) -> Violation {
        let seen = self.seen.borrow();
        let changes = seen.actuators.iter().flat_map(|actuators| &actuators.changes);
        let mut steps = Vec::from_iter(changes.chain(&self.steps).cloned());
        steps.sort_by_key(|(at, _)| *at);

        let line = |(at, step): (Instant, _)| {
            format!("{:6.1} s  {step}", at.since(Instant::default()).as_secs_f64())
        };
        Violation { seed: self.seed, message, steps: steps.into_iter().map(line).collect() }
    }
}

/// A panic ends the run as any failed check does, with its seed and its steps.
fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    panic::catch_unwind(AssertUnwindSafe(work)).map_err(|payload| {
        let text = payload.downcast_ref().map(String::as_str).or_else(|| payload.downcast_ref().copied());
        format!("the firmware panics: {}", text.unwrap_or("no message"))
    })
}

/// A radio that records frames, and loses the [long ones](Boot::long_frames) of a distant board.
struct ProbedRadio(Antenna, Probe);

#[deny(clippy::missing_trait_methods)]
impl Radio for ProbedRadio {
    const MTU: usize = Antenna::MTU;

    fn phy(&self) -> Phy {
        self.0.phy()
    }

    async fn send(&mut self, frame: &[u8]) -> Result<(), RadioError> {
        let Boot { is_finishing, is_recorded, .. } = self.1.seen.borrow().boards[self.1.at];
        if is_finishing || is_recorded {
            self.1.seen.borrow_mut().recorded.push(frame.to_vec());
        }
        self.0.send(frame).await
    }

    async fn receive(&mut self, frame: &mut [u8]) -> Result<usize, RadioError> {
        loop {
            let len = self.0.receive(frame).await?;
            match self.1.seen.borrow_mut().boards[self.1.at]
                .long_frames
                .as_mut()
                .filter(|_| len > SHORT_FRAME_BYTES)
            {
                Some(0) => continue,
                Some(left) => *left -= 1,
                None => {}
            }
            return Ok(len);
        }
    }

    async fn sleep(&mut self, until: embassy_time::Instant) {
        self.0.sleep(until).await;
    }

    /// Frames have to pass the filter of `receive`, which an antenna allows to cancel.
    async fn receive_until<S: Future>(
        &mut self,
        frame: &mut [u8],
        stop: S,
    ) -> Either<Result<usize, RadioError>, S::Output> {
        select(self.receive(frame), stop).await
    }
}
