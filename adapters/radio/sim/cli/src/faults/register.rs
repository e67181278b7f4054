//! Boards that use a register and its lock while they fail.
//!
//! After the faults, each board must be served again. Then the channel becomes perfect, and two boards
//! compete for the lock. One board is absent for an hour, and returns. In the end one board loses its flash,
//! in a way that the seed chooses. The seed also decides whether frames are authenticated, and whether the
//! flash has error correction. In two of three runs, a byte wears out in the flash of each board.

mod duels;
mod workload;

use super::{FAULTS, History, Shared, interfere, wear_out};
use embassy_futures::select::select3;
use quorate::Rng;
use quorate_embassy::{
    Board, CommandError, Config, Error, FlashError, Key, NoWatchdog, Region, Register, RegisterLock, WithLock,
};
use quorate_radio_sim::{Chip, Conditions, Nor, NorError, World};
use std::array::from_fn;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use workload::{TTL_MILLIS, Value, Versions, use_lock, use_value};

const PAGES: usize = 4;
const TTL: Duration = Duration::from_millis(TTL_MILLIS);
const STEP: Duration = Duration::from_millis(20);

/// Runs `NODES` boards with a share of lost frames.
#[must_use]
pub fn run<const NODES: usize>(loss: f64, seed: u64) -> History {
    let mut run = Run::<NODES>::new(loss, seed);
    run.found();
    run.start_work();
    for _ in 0..FAULTS {
        let pause = run.span(4_000);
        run.wait(pause);
        run.fault();
    }
    run.check_progress();
    let copy = run.flash[run.victim].0.borrow().clone();
    run.stop_work();
    run.check_lock();
    run.check_absence();
    run.lose_flash(copy);
    run.history.take()
}

struct Run<const NODES: usize> {
    world: World,
    seed: u64,
    flash: [Chip; NODES],
    registers: [Rc<Register<Value, NODES, WithLock>>; NODES],
    errors: [Rc<Cell<Option<Error<NorError>>>>; NODES],
    history: Shared,
    versions: Rc<RefCell<Versions>>,
    /// Boards run the workload when they boot.
    is_working: bool,
    /// The board that loses its flash, and whether it has.
    victim: usize,
    is_lost: bool,
}

impl<const NODES: usize> Run<NODES> {
    fn new(loss: f64, seed: u64) -> Self {
        let mut world = World::new(Conditions { corruption: 0.02, ..Conditions::drawn(loss, seed) }, seed);
        Self {
            flash: from_fn(|_| Chip(Rc::new(RefCell::new(Nor::new(PAGES, world.rng.next()))))),
            victim: world.rng.below(NODES as u64) as usize,
            world,
            seed,
            registers: from_fn(|_| Rc::new(Register::new())),
            errors: from_fn(|_| Rc::default()),
            history: Shared::default(),
            versions: Rc::default(),
            is_working: false,
            is_lost: false,
        }
    }

    /// The boards meet without any request, so the register outlives the failure of one before its first use.
    fn found(&mut self) {
        (0..NODES).for_each(|at| self.boot(at));
        self.wait(5 * TTL);
        self.world.power_off(0);
        for at in 1..NODES {
            let is_served = (0..5)
                .any(|_| self.call(at, async |register| register.get().await) == Some(Ok(Value::default())));
            self.ensure(is_served, "idle boards meet each other");
        }
    }

    fn start_work(&mut self) {
        self.is_working = true;
        (0..NODES).for_each(|at| self.boot(at));
    }

    fn fault(&mut self) {
        // Half of the faults hit the holder of the lock.
        let holder = self.history.borrow().holders.first().copied().filter(|_| self.world.rng.below(2) == 0);
        let (at, span) =
            (holder.unwrap_or(self.world.rng.below(NODES as u64) as usize), self.span(2 * TTL_MILLIS));
        let (id, sides) = (at + 1, self.world.rng.next());
        match self.world.rng.below(7) {
            0 => {
                self.note(format!("board {id} is off for {span:.1?}"));
                self.world.power_off(at);
                self.wait(span);
                self.boot(at);
            }
            1 => {
                self.note(format!("board {id} will lose power while it writes"));
                self.flash[at].0.borrow_mut().power_cut_after = Some(self.world.rng.below(200));
            }
            2 => {
                self.note(format!("board {id} is jammed for {span:.1?}"));
                self.world.set_jammed(at, true);
                self.wait(span);
                self.world.set_jammed(at, false);
            }
            3 => {
                self.note(format!("the boards are in two partitions for {span:.1?}"));
                (0..NODES).for_each(|at| self.world.set_partition(at, (sides >> at & 1) as u8));
                self.wait(span);
                (0..NODES).for_each(|at| self.world.set_partition(at, 0));
            }
            4 => {
                self.note(format!("board {id} is deaf for {span:.1?}"));
                self.set_deaf(at, true);
                self.wait(span);
                self.set_deaf(at, false);
            }
            5 => {
                self.note("all boards are reset".into());
                (0..NODES).for_each(|at| self.boot(at));
            }
            _ => {
                self.note(format!(
                    "frames are replayed, cut and made up for {span:.1?}, across a reset of board {id}"
                ));
                interfere(&mut self.world);
                self.wait(span / 2);
                self.boot(at);
                self.wait(span / 2);
                self.world.power_off(World::INTERFERENCE);
            }
        }
    }

    fn check_progress(&mut self) {
        self.history.borrow_mut().served.clear();
        self.versions.borrow_mut().served.clear();
        let is_served = self.wait_until(30 * NODES as u32 * TTL, |run| {
            run.history.borrow().served.len() == NODES && run.versions.borrow().served.len() == NODES
        });
        self.ensure(is_served, "each board gets the lock and changes the value after the faults");
    }

    fn stop_work(&mut self) {
        self.note("the boards are reset, and no more frames are lost".into());
        *self.world.channel.borrow_mut().medium.conditions_mut() = Conditions::default();
        self.is_working = false;
        (0..NODES).for_each(|at| self.boot(at));
        self.wait(TTL);
        let before = self.sent_frames();
        self.wait(TTL);
        self.ensure(self.sent_frames() == before, "idle boards are silent");
    }

    /// The boards boot while one is dead or cut off. They become quiet, and later need that board at once.
    fn check_absence(&mut self) {
        self.note("the boards are reset without board 1".into());
        let is_dead = self.world.rng.below(2) == 0;
        self.world.set_partition(0, 1);
        for at in 0..NODES {
            self.boot(at);
        }
        if is_dead {
            self.world.power_off(0);
        }

        self.world.run_for(Duration::from_secs(3_600));
        let before = self.sent_frames();
        self.world.run_for(Duration::from_secs(600));
        let is_quiet = self.sent_frames() - before <= 10 * NODES as u64;
        self.ensure(is_quiet, "an idle board sends at most a frame a minute beside a dead board");

        self.note("board 1 returns, and each majority needs it".into());
        for at in 0..NODES {
            self.world.set_partition(at, u8::from(at > NODES / 2));
        }
        if is_dead {
            self.boot(0);
        }
        let reader = self.world.rng.below(2) as usize;
        let read = self.call(reader, async |register| register.get().await);
        self.ensure(matches!(read, Some(Ok(_))), "a board that returns takes part");

        for at in 0..NODES {
            self.world.set_partition(at, 0);
        }
        self.world.run_for(Duration::from_secs(3_600));
    }

    fn sent_frames(&self) -> u64 {
        self.world.channel.borrow().medium.counters().sent
    }

    /// `copy` is the flash of the victim in an earlier boot.
    fn lose_flash(&mut self, mut copy: Nor<4, 4096>) {
        let (victim, other, kind) = (self.victim, (self.victim + 1) % NODES, self.seed % 4);
        let writer = if kind == 3 { other } else { victim };
        self.set(writer, 1);
        match kind {
            0 => copy = Nor::new(PAGES, self.seed),
            1 => {}
            _ => copy = self.flash[victim].0.borrow().clone(),
        }
        let last = self.set(writer, 2);
        if kind < 2 {
            // These are noticed from what the others have in their flash.
            (0..NODES).for_each(|at| self.boot(at));
        }
        let loss = [
            "is erased",
            "gets its flash of an earlier boot",
            "loses its last change",
            "loses its last vote",
        ];
        self.note(format!("board {} {}", victim + 1, loss[kind as usize]));
        (*self.flash[victim].0.borrow_mut(), self.is_lost) = (copy, true);
        // Only the writer has heard the last vote.
        (0..NODES).for_each(|at| self.world.set_cut(at, victim, kind == 3 && at != writer));
        for _ in 0..2 {
            self.boot(victim);
            let read = self.call(victim, async |register| register.get().await);
            let has_stopped = read == Some(Err(CommandError::Stopped))
                && self.errors[victim].get() == Some(Error::DataLost);
            self.ensure(has_stopped, "a board that has lost data stops");
        }
        let read = self.call(other, async |register| register.get().await);
        self.ensure(read == Some(Ok(last)), "the others keep the value");
    }

    fn set(&mut self, at: usize, tag: u64) -> Value {
        let value = Value { version: u32::MAX, tag };
        let result = self.call(at, async move |register| register.set(value).await);
        self.ensure(result == Some(Ok(())), "a change succeeds without faults");
        self.wait(TTL / 8);
        value
    }

    fn set_deaf(&mut self, at: usize, is_deaf: bool) {
        (0..NODES).for_each(|from| self.world.set_cut(from, at, is_deaf));
    }

    fn boot(&mut self, at: usize) {
        self.world.power_off(at);
        let flash = self.flash[at].clone();
        let mut config = Config::new(7, at as u64 + 1).insecure();
        config.key = (self.seed & 4 != 0).then(|| Key::new([7; 32]));
        flash.0.borrow_mut().has_ecc = self.seed & 8 != 0;
        flash.0.borrow_mut().power_on();
        if !self.seed.is_multiple_of(3) {
            wear_out(&flash, &mut self.world.rng);
        }

        let board = Board {
            rng: self.world.entropy(),
            watchdog: NoWatchdog,
            config,
            radio: self.world.antenna(at),
            flash,
            region: Region::<0, { PAGES as u32 * 4096 }>,
        };
        (self.registers[at], self.errors[at]) = (Rc::new(Register::new()), Rc::default());
        let (register, error) = (self.registers[at].clone(), self.errors[at].clone());
        self.world.spawn(at, async move {
            error.set(Some(register.run(board, &from_fn(|at| at as u64 + 1)).await))
        });
        if self.is_working {
            let (register, history, versions) =
                (self.registers[at].clone(), self.history.clone(), self.versions.clone());
            let [one, two] = from_fn(|_| Rng::new(self.world.rng.next()));
            self.world.spawn(at, async move {
                let lock = RegisterLock::new(&register, TTL);
                select3(
                    lock.run(),
                    use_lock(at, &lock, &history, one),
                    use_value(at, &register, &versions, &history, two),
                )
                .await;
            });
        }
    }

    /// Runs a task on a board to its end. Returns `None` if it hangs.
    fn call<T: 'static>(
        &mut self,
        at: usize,
        task: impl AsyncFnOnce(&Register<Value, NODES, WithLock>) -> T + 'static,
    ) -> Option<T> {
        let (register, result) = (self.registers[at].clone(), Rc::new(RefCell::new(None)));
        let place = result.clone();
        self.world.spawn(at, async move { _ = place.replace(Some(task(&register).await)) });
        self.wait_until(10 * TTL, |_| result.borrow().is_some());
        result.take()
    }

    fn wait(&mut self, span: Duration) {
        self.wait_until(span, |_| false);
    }

    /// Lets time pass, and restarts boards that have lost power. Returns whether the condition holds in time.
    fn wait_until(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) -> bool {
        (0..limit.as_millis() / STEP.as_millis()).any(|_| {
            self.world.run_for(STEP);
            for at in 0..NODES {
                match self.errors[at].get() {
                    Some(Error::Flash(FlashError::Device(NorError::PowerOff))) => self.boot(at),
                    Some(Error::DataLost) if self.is_lost && at == self.victim => {}
                    Some(error) => self
                        .history
                        .borrow_mut()
                        .ensure(false, || format!("board {} has stopped: {error}", at + 1)),
                    None => {}
                }
            }
            condition(self)
        })
    }

    fn ensure(&self, holds: bool, invariant: &str) {
        self.history.borrow_mut().ensure(holds, || format!("it does not hold that {invariant}"));
    }

    fn span(&mut self, max_millis: u64) -> Duration {
        Duration::from_millis(self.world.rng.below(max_millis))
    }

    fn note(&self, fault: String) {
        self.history.borrow_mut().faults.push((self.world.now().since(Default::default()), fault));
    }
}
