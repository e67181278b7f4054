//! Three boards change their settings together or not at all, while they lose power and 20 % of their frames.
//!
//! The firmware is that of the template for the nRF52840. Here it runs in virtual time, with simulated flash
//! and radio.
//!
//! ```text
//! cargo run -p quorate-radio-sim --example settings
//! ```

#[path = "../../templates/nrf52840/src/bin/settings/firmware.rs"]
mod firmware;

use embassy_sync::{blocking_mutex::raw::NoopRawMutex, signal::Signal};
use firmware::{Device, Settings};
use quorate::two_phase::coordinator::{AbortReason, Outcome};
use quorate_embassy::NoWatchdog;
use quorate_radio::{Config, Error, FlashError};
use quorate_radio_sim::{Chip, Conditions, Nor, NorError, World};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

/// The shortest sample interval of each board. The third one has a slow sensor.
const SHORTEST_MS: [u32; 3] = [10, 10, 100];
/// The partition that holds the settings.
const SETTINGS: usize = 2;

/// The hardware of a board, and what an observer has seen of it.
struct Board {
    partitions: [Chip; 3],
    shortest_ms: u32,
    wish: Signal<NoopRawMutex, u32>,
    is_on: Cell<bool>,
    /// All settings that were active, in order.
    history: RefCell<Vec<Settings>>,
    outcomes: RefCell<Vec<(Settings, Outcome)>>,
}

impl Device for Rc<Board> {
    async fn next_interval_ms(&mut self) -> u32 {
        self.wish.wait().await
    }

    fn supports(&self, settings: Settings) -> bool {
        settings.sample_interval_ms >= self.shortest_ms
    }

    fn apply(&mut self, settings: Settings) {
        let mut history = self.history.borrow_mut();
        if history.last() != Some(&settings) {
            history.push(settings);
        }
    }

    fn show(&mut self, proposed: Settings, outcome: Outcome) {
        self.outcomes.borrow_mut().push((proposed, outcome));
    }
}

struct Site {
    world: World,
    boards: [Rc<Board>; 3],
}

impl Site {
    fn new(seed: u64) -> Self {
        let mut world = World::new(Conditions { loss: 0.2, ..Conditions::default() }, seed);
        let boards = SHORTEST_MS.map(|shortest_ms| {
            let partitions = [(); 3].map(|()| Chip(Rc::new(Nor::new(2, world.rng.next()).into())));
            let (wish, is_on, history, outcomes) = Default::default();
            Rc::new(Board { partitions, shortest_ms, wish, is_on, history, outcomes })
        });
        let mut site = Self { world, boards };
        (0..3).for_each(|at| site.reset(at));
        site
    }

    fn reset(&mut self, at: usize) {
        self.world.power_off(at);
        let (board, antenna) = (self.boards[at].clone(), self.world.antenna(at));
        board.partitions.iter().for_each(|chip| chip.0.borrow_mut().power_on());
        board.is_on.set(true);
        let config = Config::new(7, at as u64 + 1).insecure();
        let rng = self.world.entropy();
        self.world.spawn(at, async move {
            let Err(error) =
                firmware::run(config, antenna, rng, NoWatchdog, board.partitions.clone(), board.clone())
                    .await;
            assert_eq!(error, Error::Flash(FlashError::Device(NorError::PowerOff)));
            board.is_on.set(false);
        });
    }

    /// Lets a board lose its power in the middle of a write, after this many further words in a partition.
    fn cut_power(&self, at: usize, partition: usize, words: u64) {
        self.boards[at].partitions[partition].0.borrow_mut().power_cut_after = Some(words);
    }

    fn propose(&self, at: usize, interval_ms: u32) {
        self.boards[at].wish.signal(interval_ms);
    }

    /// Lets some seconds pass. Returns the interval of each board that has power.
    fn wait(&mut self) -> [Option<u32>; 3] {
        self.world.run_for(Duration::from_secs(5));
        let interval = |board: &Rc<Board>| Some(board.history.borrow().last()?.sample_interval_ms);
        self.boards.each_ref().map(|board| interval(board).filter(|_| board.is_on.get()))
    }

    fn narrate(&mut self, scenario: &str) {
        let [one, two, three] = self.wait().map(|ms| ms.map_or("off".into(), |ms| format!("{ms} ms")));
        let outcome = match self.boards.iter().find_map(|board| board.outcomes.borrow_mut().pop()) {
            Some((_, Outcome::Committed)) => ": committed".into(),
            Some((_, Outcome::Aborted(AbortReason::VotedAbort(board)))) => {
                format!(": board {} votes no", board.get())
            }
            Some((_, Outcome::Aborted(_))) => ": aborted".into(),
            Some((_, Outcome::Unknown)) | None => String::new(),
        };
        println!("{one:>7} {two:>7} {three:>7}   {scenario}{outcome}");
    }
}

fn main() {
    let mut site = Site::new(1);
    println!("board 1 board 2 board 3");
    site.narrate("the boards start with blank flash");
    site.propose(0, 500);
    site.narrate("board 1 proposes 500 ms");
    site.propose(1, 20);
    site.narrate("board 2 proposes 20 ms, too fast for one sensor");

    site.world.set_jammed(2, true);
    site.propose(1, 250);
    site.narrate("board 2 proposes 250 ms while board 3 is jammed");
    site.world.set_jammed(2, false);

    site.cut_power(2, SETTINGS, 1);
    site.propose(1, 250);
    site.narrate("it tries again, and board 3 loses power while it stores the settings");
    site.reset(2);
    site.narrate("board 3 restarts, finds its vote, and learns the decision");

    site.cut_power(0, SETTINGS, 1);
    site.propose(0, 125);
    site.narrate("board 1 proposes 125 ms, and loses power before it sends its decision");
    site.reset(0);
    site.narrate("board 1 restarts and finds its decision, for which the others have waited");
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets all boards propose changes, each with an interval of its own. Returns the number of torn writes.
    fn run_with_faults(site: &mut Site) -> usize {
        let mut torn_writes = 0;
        for turn in 0..400 {
            let [at, partition] = [3, 3].map(|limit| site.world.rng.below(limit) as usize);
            let [fault, words, pause] = [20, 24, 10].map(|limit| site.world.rng.below(limit));
            torn_writes += usize::from(!site.boards[at].is_on.get());
            site.world.set_jammed(at, fault == 0);
            match fault {
                _ if !site.boards[at].is_on.get() => site.reset(at),
                1 => site.reset(at),
                2..4 => site.cut_power(at, partition, words),
                4..10 => site.propose(at, 60 + turn),
                _ => {}
            }
            site.world.run_for(Duration::from_millis(2 << pause));
        }
        torn_writes
    }

    #[test]
    fn boards_change_together_or_not_at_all() {
        let (mut changes, mut torn_writes) = (0, 0);
        for seed in 0..40 {
            let mut site = Site::new(seed);
            torn_writes += run_with_faults(&mut site);
            for at in 0..3 {
                site.world.set_jammed(at, false);
                site.reset(at);
            }
            site.wait();
            for (at, interval_ms) in [2_000, 3_000, 4_000].into_iter().enumerate() {
                site.propose(at, interval_ms);
                assert_eq!(site.wait(), [Some(interval_ms); 3], "seed {seed}: no board stays locked");
            }
            let history = site.boards[0].history.borrow();
            assert!(history.iter().zip(0..).all(|(settings, at)| settings.version == at), "seed {seed}");
            for board in &site.boards {
                assert_eq!(*board.history.borrow(), *history, "seed {seed}: all make the same changes");
                assert!(history.iter().all(|settings| board.supports(*settings)), "seed {seed}");
                for (proposed, outcome) in board.outcomes.take() {
                    assert_eq!(history.contains(&proposed), outcome == Outcome::Committed, "seed {seed}");
                }
            }
            changes += history.len() - 1;
        }
        println!("{changes} changes, {torn_writes} torn writes");
        assert!(changes > 400 && torn_writes > 400, "the runs reach commits and power cuts");
    }
}
