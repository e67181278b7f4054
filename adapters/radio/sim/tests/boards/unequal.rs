//! Exclusive outputs on boards that differ in their actuators, watchdogs and timeouts.

use super::outputs::Valves;
use super::*;
use embassy_futures::select::select3;
use quorate::Instant;
use quorate_embassy::{
    Board, Client, ExclusiveOutput, NoWatchdog, Region, Register, RegisterLock, Voter, WithLock,
};
use quorate_radio_sim::Hardware;

const FOUNDERS: [u64; 3] = [1, 2, 3];
const LEASE: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
struct Parts {
    watchdog: Duration,
    travel: Duration,
    sleep_interval: Option<Duration>,
}

const FAST: Parts = Parts { watchdog: SECOND, travel: Duration::from_millis(100), sleep_interval: None };
const SLOW_VALVE: Parts = Parts { travel: Duration::from_secs(15), ..FAST };
const SLOW_WATCHDOG: Parts = Parts { watchdog: Duration::from_secs(12), ..FAST };
/// Its contact timeout is 16.8 s.
const SLEEPY: Parts = Parts { sleep_interval: Some(Duration::from_millis(200)), ..FAST };

/// The way in which the boards take turns.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Turns {
    Owner,
    Lock,
    RegisterLock,
}

struct Valve {
    parts: Parts,
    membership: Membership<'static>,
    flash: Chip,
    /// The board competes for the lock, or holds it.
    is_wanted: Rc<Cell<bool>>,
    is_on: Rc<Cell<bool>>,
    closed_at: Instant,
}

/// Board `at` has the ID `at + 1`.
struct Site {
    world: World,
    turns: Turns,
    valves: Vec<Valve>,
    next_client: u64,
}

impl Site {
    /// Three founders, of which the first has these parts.
    fn new(turns: Turns, first: Parts) -> Self {
        let world = World::new(Conditions::default(), 1);
        let mut site = Self { world, turns, valves: Vec::new(), next_client: 20 };
        for parts in [first, FAST, FAST] {
            site.add(parts, Membership::Founder(&FOUNDERS));
        }
        site.run_for(3 * SECOND);
        site
    }

    fn add(&mut self, parts: Parts, membership: Membership<'static>) {
        let flash = Chip(Rc::new(Nor::new(32, 1).into()));
        let (is_wanted, is_on) = (Rc::default(), Rc::default());
        self.valves.push(Valve { parts, membership, flash, is_wanted, is_on, closed_at: Instant::default() });
        self.boot(self.valves.len() - 1);
    }

    fn power_off(&mut self, at: usize) {
        self.world.power_off(at);
        self.valves[at].is_on.set(false);
    }

    fn boot(&mut self, at: usize) {
        self.power_off(at);
        let Valve { parts, membership, ref flash, ref is_wanted, ref is_on, .. } = self.valves[at];
        let mut config = Config::new(7, at as u64 + 1).insecure();
        config.watchdog_limit = parts.watchdog;
        config.sleep_interval = parts.sleep_interval;
        let board = Board {
            config,
            radio: self.world.antenna(at),
            rng: self.world.entropy(),
            watchdog: self.world.watchdog(at, parts.watchdog),
            flash: flash.clone(),
            region: Region,
        };

        let travel = parts.travel.try_into().expect("it is short");
        let (is_wanted, is_on) = (is_wanted.clone(), is_on.clone());
        match self.turns {
            Turns::Owner => self.world.spawn(at, with_owner(board, membership, travel, is_on)),
            Turns::Lock => self.world.spawn(at, with_lock(board, travel, is_wanted, is_on)),
            Turns::RegisterLock => self.world.spawn(at, with_register_lock(board, travel, is_wanted, is_on)),
        }
    }

    /// Gives the turn to a board. Each command comes from a new client.
    fn give(&mut self, at: usize) {
        for (other, valve) in self.valves.iter().enumerate() {
            valve.is_wanted.set(other == at);
        }
        if self.turns != Turns::Owner {
            return;
        }

        const PLACE: usize = 4;
        self.next_client += 1;
        let config = Config::new(7, self.next_client).insecure();
        let (radio, rng) = (self.world.antenna(PLACE), self.world.entropy());
        self.world.power_off(PLACE);
        self.world.spawn(PLACE, async move {
            let client = Client::<Valves>::new();
            let command = async { while client.command(at as u32 + 1).await.is_err() {} };
            select(client.run(&config, radio, rng, NoWatchdog, &FOUNDERS), command).await;
        });
    }

    /// Gives the turn to a board, and returns the time until its output is on.
    fn open(&mut self, at: usize) -> Duration {
        self.give(at);
        let start = self.world.now();
        while !self.valves[at].is_on.get() {
            self.run_for(SECOND / 20);
            assert!(self.world.now().since(start) < 60 * SECOND, "{:?}: no valve opens", self.turns);
        }
        self.world.now().since(start)
    }

    /// Lets time pass, and checks that at most one valve is open. A board stays off after its watchdog.
    fn run_for(&mut self, span: Duration) {
        for _ in 0..span.as_millis() / 50 {
            self.world.run_for(SECOND / 20);
            let now = self.world.now();
            for at in 0..self.valves.len() {
                let valve = &mut self.valves[at];
                if valve.is_on.get() {
                    valve.closed_at = now.after(valve.parts.travel);
                }
                if self.world.is_watchdog_due(at) {
                    self.power_off(at);
                }
            }
            let open = self.valves.iter().filter(|valve| valve.closed_at > now).count();
            assert!(open <= 1, "{:?}: two valves are open at {now:?}", self.turns);
        }
    }
}

async fn with_owner(
    board: Hardware,
    membership: Membership<'_>,
    travel: embassy_time::Duration,
    pin: Rc<Cell<bool>>,
) {
    let voter = Voter::<Valves, 4, true>::new();
    let valve = ExclusiveOutput::new(&voter, &board, travel, |is_on| pin.set(is_on)).expect("it is fast");
    let show = |valves: Option<&Valves>| valve.show(valves.map(|valves| &valves.0));
    let Either::First(error) = select(voter.run(board, membership, show), valve.run()).await;
    panic!("{error}");
}

async fn until(flag: &Cell<bool>, value: bool) {
    while flag.get() != value {
        Timer::after_millis(50).await;
    }
}

/// Defines the program of a board with a lock. The two kinds of lock have the same methods.
macro_rules! hold_while_wanted {
    ($member:expr, $lock:expr, $is_wanted:expr, $pin:expr) => {
        let hold = async {
            loop {
                until(&$is_wanted, true).await;
                let guard = $lock.acquire().await;
                $pin.set(true);
                select(guard.lost(), until(&$is_wanted, false)).await;
                $pin.set(false);
            }
        };
        select3($member, $lock.run(), hold).await;
        panic!("the board has stopped");
    };
}

async fn with_lock(
    board: Hardware,
    travel: embassy_time::Duration,
    is_wanted: Rc<Cell<bool>>,
    pin: Rc<Cell<bool>>,
) {
    let voter = Voter::<Locks, 3>::new();
    let lock = Lock::new(voter.handle(), "valve", LEASE).with_output(travel);
    hold_while_wanted!(voter.run(board, Membership::Founder(&FOUNDERS), |_| {}), lock, is_wanted, pin);
}

async fn with_register_lock(
    board: Hardware,
    travel: embassy_time::Duration,
    is_wanted: Rc<Cell<bool>>,
    pin: Rc<Cell<bool>>,
) {
    let register = Register::<u8, 3, WithLock>::new();
    let lock = RegisterLock::new(&register, LEASE).with_output(travel);
    hold_while_wanted!(register.run(board, &FOUNDERS), lock, is_wanted, pin);
}

const ALL_TURNS: [Turns; 3] = [Turns::Owner, Turns::Lock, Turns::RegisterLock];

#[test]
fn next_output_waits_for_a_slow_actuator() {
    for turns in ALL_TURNS {
        let mut site = Site::new(turns, SLOW_VALVE);
        site.open(0);
        site.open(1);
    }
}

#[test]
fn next_output_waits_for_the_slow_watchdog_of_a_board_that_hangs() {
    for turns in ALL_TURNS {
        let mut site = Site::new(turns, SLOW_WATCHDOG);
        site.open(0);
        site.world.hang(0, Duration::MAX);
        site.open(1);
    }
}

#[test]
fn next_output_waits_for_the_slow_actuator_of_a_board_that_is_cut_off() {
    for turns in ALL_TURNS {
        let mut site = Site::new(turns, SLOW_VALVE);
        site.open(0);
        site.world.set_partition(0, 1);
        site.open(1);
    }
}

#[test]
fn next_output_waits_for_a_long_contact_timeout() {
    let mut site = Site::new(Turns::Owner, SLEEPY);
    site.open(0);
    site.world.set_partition(0, 1);
    site.open(1);
}

#[test]
fn lock_passes_quickly_between_fast_boards_beside_a_slow_one() {
    for turns in [Turns::Lock, Turns::RegisterLock] {
        let mut site = Site::new(turns, SLOW_VALVE);
        site.open(1);
        let took = site.open(2);
        assert!(took < 5 * SECOND, "{turns:?}: {took:?}");
    }
}

#[test]
fn pause_outlasts_many_clients_and_snapshots_and_resets() {
    let mut site = Site::new(Turns::Owner, SLOW_VALVE);
    site.open(0);
    // The slow board keeps its lease for a while, and cannot ask for its pause again.
    site.world.set_partition(0, 1);
    for _ in 0..30 {
        site.give(0);
        site.run_for(SECOND / 5);
    }

    site.power_off(0);
    site.boot(1);
    site.boot(2);
    let took = site.open(1);
    assert!(took > 21 * SECOND, "{took:?}");
}

#[test]
fn spare_waits_for_the_board_that_it_has_replaced() {
    let mut site = Site::new(Turns::Owner, SLOW_VALVE);
    site.open(0);
    site.power_off(0);
    site.add(FAST, Membership::Replaces(1));
    site.open(3);
}

#[test]
fn pause_covers_an_update_that_raises_or_lowers_the_travel() {
    for turns in ALL_TURNS {
        let mut site = Site::new(turns, FAST);
        site.open(0);
        site.valves[0].parts = SLOW_VALVE;
        site.boot(0);
        site.open(0);

        site.valves[0].parts = FAST;
        site.boot(0);
        site.open(1);
    }
}

#[test]
fn output_stays_off_until_the_cluster_has_stored_its_pause() {
    let mut world = World::new(Conditions::default(), 1);
    let board = Board {
        config: Config::new(7, 1).insecure(),
        radio: world.antenna(0),
        rng: (),
        watchdog: world.watchdog(0, SECOND),
        flash: (),
        region: Region::<0, 0>,
    };
    let is_on = Rc::new(Cell::new(false));
    let pin = is_on.clone();
    world.spawn(0, async move {
        // The voter does not run, so it stores nothing.
        let voter = Voter::<Valves, 3>::new();
        let valve = ExclusiveOutput::new(&voter, &board, embassy_time::Duration::MIN, |is_on| pin.set(is_on));
        let valve = valve.expect("it is fast");

        let mut valves = Valves::default();
        let entry = EntryMeta::new(quorate::CommandIndex::new(1), Timestamp::default());
        valves.0.set(entry, Some(1));
        valve.show(Some(&valves.0));
        assert!(valve.is_owner());
        valve.run().await;
    });

    assert_eq!(world.run_until(60 * SECOND, || is_on.get()), None);
}
