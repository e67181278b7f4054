//! Voters and clients in a world.

use crate::{Chip, Conditions, Nor, NorError, World};
use postcard::experimental::max_size::MaxSize;
use quorate::raft::Role;
use quorate::{Bounded, EntryMeta, State, Timestamp};
use quorate_embassy::{
    Board, Client, Config, Error, Handle, Membership, NoWatchdog, Region, Status, Timeouts, Voter,
};
use serde::{Deserialize, Serialize};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

/// Pages of 4 kB on each board.
const PAGES: usize = 8;
const REGION: Region<0, { PAGES as u32 * 4096 }> = Region;
const FOUNDERS: [u64; 7] = [1, 2, 3, 4, 5, 6, 7];

/// A state that shows which commands were applied, and in which order. It has a timer, too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, MaxSize, Serialize, Deserialize)]
pub struct Ledger {
    /// Number of commands.
    pub count: u32,
    /// A digest of all of them.
    pub digest: u32,
    /// The cluster time in microseconds at which the timer ends, while it runs.
    pub timer: Option<u64>,
}

impl State for Ledger {
    /// A number, and the seconds for which to start the timer if not 0.
    type Command = (u16, u16);
    /// The count.
    type Reply = u32;

    fn apply(&mut self, entry: EntryMeta, &(number, seconds): &(u16, u16)) -> u32 {
        (self.count, self.digest) =
            (self.count + 1, self.digest.wrapping_mul(31).wrapping_add(number.into()));
        if seconds > 0 {
            self.timer = Some(entry.time.after(Duration::from_secs(seconds.into())).as_micros());
        }
        self.count
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.timer.map(Timestamp::from_micros)
    }

    fn tick(&mut self, entry: EntryMeta) {
        self.timer.take_if(|end| *end <= entry.time.as_micros());
    }
}

enum Program<A: Bounded, const NODES: usize, const CHANGES: bool> {
    Off,
    Voter(Rc<Voter<A, NODES, CHANGES>>),
    Client(Rc<Client<A>>),
}

/// A simulated board.
pub struct SimulatedBoard<A: Bounded, const NODES: usize, const CHANGES: bool> {
    /// Its settings, for its next boot.
    pub config: Config,
    /// Its place in the cluster; `None` for a client.
    pub membership: Option<Membership<'static>>,
    /// Its 32 kB of flash, which outlast a boot.
    pub flash: Chip,
    /// Why it has stopped since its last boot.
    pub error: Rc<Cell<Option<Error<NorError>>>>,
    /// True while the voter shows a state.
    pub has_contact: Rc<Cell<bool>>,
    program: Program<A, NODES, CHANGES>,
}

/// Boards with the state `A`. The founders come first, and have the IDs from 1 on.
pub struct Cluster<A: Bounded, const NODES: usize, const CHANGES: bool = false> {
    /// Lets time pass, and jams or partitions boards.
    pub world: World,
    /// In the order in which they were added. The parameter `at` of a method is an index into this.
    pub boards: Vec<SimulatedBoard<A, NODES, CHANGES>>,
    /// Gets the number and the state of a voter after each change. Set it before the voter boots.
    pub on_change: Rc<OnChange<A>>,
    founders: &'static [u64],
    config: Config,
}

/// The function in [`Cluster::on_change`].
pub type OnChange<A> = dyn Fn(usize, &A);

impl<A: Bounded, const NODES: usize, const CHANGES: bool> Cluster<A, NODES, CHANGES> {
    /// A cluster with the greatest odd number of founders that it has capacity for, which are switched off.
    pub fn new(conditions: Conditions, seed: u64, adjust: impl FnOnce(&mut Config)) -> Self {
        crate::overflow::warn_unless_checked::<A>();

        let founders = &FOUNDERS[..(NODES - usize::from(CHANGES) - 1) | 1];
        let mut config = Config::new(7, 0).insecure();
        adjust(&mut config);
        let mut cluster = Self {
            world: World::new(conditions, seed),
            boards: Vec::new(),
            on_change: Rc::new(|_, _| {}),
            founders,
            config,
        };
        founders.iter().for_each(|&id| _ = cluster.add(id, Some(Membership::Founder(founders))));
        cluster
    }

    /// Adds a board with blank flash that is switched off, and returns its number.
    pub fn add(&mut self, id: u64, membership: Option<Membership<'static>>) -> usize {
        let mut config = self.config.clone();
        config.id = quorate::NodeId::new(id);
        let flash = Chip(Rc::new(RefCell::new(Nor::new(PAGES, self.world.rng.next()))));
        self.boards.push(SimulatedBoard {
            config,
            membership,
            flash,
            error: Rc::default(),
            has_contact: Rc::default(),
            program: Program::Off,
        });
        self.boards.len() - 1
    }

    /// Switches all boards on, within 20 ms.
    pub fn boot_all(&mut self) {
        for at in 0..self.boards.len() {
            self.boot(at);
            let pause = self.world.rng.below(20_000 / self.boards.len() as u64);
            self.world.run_for(Duration::from_micros(pause));
        }
    }

    /// Switches a board off and on.
    pub fn boot(&mut self, at: usize) {
        self.power_off(at);
        let SimulatedBoard { config, membership, flash, error, has_contact, program } = &mut self.boards[at];
        flash.0.borrow_mut().power_on();
        let board = Board {
            config: config.clone(),
            radio: self.world.antenna(at),
            rng: self.world.entropy(),
            watchdog: NoWatchdog,
            flash: flash.clone(),
            region: REGION,
        };
        let (error, on_change, founders) = (error.clone(), self.on_change.clone(), self.founders);
        error.set(None);
        if let Some(membership) = *membership {
            let voter = Rc::new(Voter::new());
            *program = Program::Voter(voter.clone());
            let has_contact = has_contact.clone();
            let show = move |state: Option<&A>| {
                has_contact.set(state.is_some());
                if let Some(state) = state {
                    on_change(at, state);
                }
            };
            self.world.spawn(at, async move {
                error.set(Some(voter.run(board, membership, show).await));
            });
        } else {
            let client = Rc::new(Client::new());
            *program = Program::Client(client.clone());
            self.world.spawn(at, async move {
                let stopped = client.run(&board.config, board.radio, board.rng, board.watchdog, founders);
                error.set(Some(stopped.await.into()));
            });
        }
    }

    /// Switches a board off.
    pub fn power_off(&mut self, at: usize) {
        self.world.power_off(at);
        self.boards[at].program = Program::Off;
        self.boards[at].has_contact.set(false);
    }

    /// Switches a board off, and erases its flash.
    pub fn erase(&mut self, at: usize) {
        self.power_off(at);
        *self.boards[at].flash.0.borrow_mut() = Nor::new(PAGES, self.world.rng.next());
    }

    /// Starts a task of the application on a board, if that is on.
    pub fn spawn(&mut self, at: usize, task: impl AsyncFnOnce(&Handle<A>) + 'static) {
        match &self.boards[at].program {
            Program::Off => {}
            Program::Voter(voter) => {
                let voter = voter.clone();
                self.world.spawn(at, async move { task(voter.handle()).await });
            }
            Program::Client(client) => {
                let client = client.clone();
                self.world.spawn(at, async move { task(client.handle()).await });
            }
        }
    }

    /// Runs a task on a board to its end. Returns its result and its duration, or `None` after two minutes
    /// or 240 heartbeats, whichever is longer.
    pub fn call<T: 'static>(
        &mut self,
        at: usize,
        task: impl AsyncFnOnce(&Handle<A>) -> T + 'static,
    ) -> Option<(T, Duration)> {
        let result = Rc::new(RefCell::new(None));
        let place = result.clone();
        self.spawn(at, async move |handle| _ = place.replace(Some(task(handle).await)));
        let took = self.world.run_until(2 * self.timeout(), || result.borrow().is_some())?;
        Some((result.take()?, took))
    }

    /// The status of a voter that runs.
    #[must_use]
    pub fn status(&self, at: usize) -> Option<Status> {
        status(&self.boards[at])
    }

    /// Waits for a leader that a majority follows. Returns it with the time that took, or `None` after a
    /// minute or 120 heartbeats, whichever is longer.
    pub fn wait_for_leader(&mut self) -> Option<(usize, Duration)> {
        let mut leader = None;
        let took = self.world.run_until(self.timeout(), || {
            let all = || self.boards.iter().map(|board| status(board).map(|status| status.raft));
            leader = all().position(|own| {
                own.is_some_and(|own| {
                    let following = all()
                        .flatten()
                        .filter(|other| (other.term, other.leader) == (own.term, Some(own.id)));
                    own.role == Role::Leader && following.count() > self.founders.len() / 2
                })
            });
            leader.is_some()
        })?;
        Some((leader?, took))
    }

    /// The times of this cluster, which follow from the conditions and the settings.
    #[must_use]
    pub fn timeouts(&self) -> Timeouts {
        self.config.timeouts(self.world.channel.borrow().medium.conditions().phy(), NODES)
    }

    fn timeout(&self) -> Duration {
        Duration::from_secs(60).max(120 * self.timeouts().heartbeat())
    }
}

fn status<A: Bounded, const NODES: usize, const CHANGES: bool>(
    board: &SimulatedBoard<A, NODES, CHANGES>,
) -> Option<Status> {
    if let (Program::Voter(voter), None) = (&board.program, board.error.get()) {
        voter.status()
    } else {
        None
    }
}
