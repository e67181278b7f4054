//! Voters and two clients that work while their boards fail, and the invariants that must hold.
//!
//! With an even seed they take turns at a lock. With an odd one they count in a [`Ledger`]. The seed also
//! decides whether followers sleep, whether frames are authenticated, and whether the flash has error
//! correction. In two of three runs, a byte wears out in the flash of each voter.

mod lease;
pub mod register;

use embassy_futures::select::select;
use embassy_time::Timer;
use quorate::raft::Role;
use quorate::{Bounded, NodeId, Rng, Term};
use quorate_embassy::{CommandError, Error, FlashError, Handle, Key, Lock, Locks, Membership, Radio};
use quorate_radio_sim::{Chip, Cluster, Conditions, Ledger, NorError, World};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

const FAULTS: usize = 12;
const CLIENT_IDS: [u64; 2] = [31, 32];
const MAX_REPLACEMENTS: usize = 2;

/// What the boards of a run have done.
#[derive(Debug, Default)]
pub struct History {
    /// The faults, each with its time.
    pub faults: Vec<(Duration, String)>,
    /// The tokens that were granted, or the replies to commands.
    pub results: BTreeSet<u64>,
    /// The leader of each term.
    pub leaders: BTreeMap<Term, NodeId>,
    /// The first invariant that did not hold.
    pub violation: Option<String>,
    boards: u64,
    holders: Vec<usize>,
    commands: u32,
    /// The count that each board has shown last, in any boot.
    shown: BTreeMap<usize, u32>,
    digests: BTreeMap<u32, u32>,
    /// The boards that have had a result since the faults have ended.
    served: BTreeSet<usize>,
}

impl History {
    fn ensure(&mut self, holds: bool, invariant: impl FnOnce() -> String) {
        if !holds {
            self.violation.get_or_insert_with(invariant);
        }
    }
}

type Shared = Rc<RefCell<History>>;

/// The time for which a board uses the lock.
struct Holding(usize, Shared);

impl Holding {
    fn new(board: usize, token: u64, shared: &Shared) -> Self {
        let history = &mut *shared.borrow_mut();
        let (others, last) = (history.holders.clone(), history.results.last().copied());
        history.ensure(others.is_empty(), || format!("boards {board} and {others:?} hold the lock"));
        history.ensure(Some(token) > last, || format!("token {token} came after {last:?}"));
        history.holders.push(board);
        history.results.insert(token);
        history.served.insert(board);
        Self(board, shared.clone())
    }
}

impl Drop for Holding {
    fn drop(&mut self) {
        self.1.borrow_mut().holders.retain(|holder| *holder != self.0);
    }
}

/// What the boards do with a state.
trait Workload: Bounded {
    async fn work(board: usize, handle: &Handle<Self>, history: Shared, rng: Rng);
    fn on_change(&self, _board: usize, _history: &mut History) {}
}

impl Workload for Locks {
    async fn work(board: usize, handle: &Handle<Self>, history: Shared, mut rng: Rng) {
        let lock = Lock::new(handle, "pump", Duration::from_secs(6));
        let turns = async {
            loop {
                // The more boards there are, the less each asks of the channel.
                let boards = history.borrow().boards;
                Timer::after_millis(rng.below(boards * boards * 200)).await;
                let timeout = embassy_time::Duration::from_millis(rng.below(60_000) >> rng.below(3).pow(3));
                let Ok(guard) = embassy_time::with_timeout(timeout, lock.acquire()).await else { continue };
                let _holding = Holding::new(board, guard.token().get(), &history);
                let millis = if rng.below(4) == 0 { 8_000 } else { rng.below(500) };
                select(Timer::after_millis(millis), guard.lost()).await;
            }
        };
        select(lock.run(), turns).await;
    }
}

impl Workload for Ledger {
    async fn work(board: usize, handle: &Handle<Self>, history: Shared, mut rng: Rng) {
        loop {
            Timer::after_millis(rng.below(600)).await;
            let before = history.borrow().results.last().copied();
            if rng.below(4) == 0 {
                let Ok(ledger) = handle.read(&mut [0; Self::STATE_BYTES]).await else { continue };
                let is_current = Some(ledger.count.into()) >= before;
                history
                    .borrow_mut()
                    .ensure(is_current, || format!("a read after {before:?} returns {ledger:?}"));
                continue;
            }

            history.borrow_mut().commands += 1;
            let Ok(count) = handle.command((rng.next() as u16, rng.below(4) as u16)).await else { continue };
            let history = &mut *history.borrow_mut();
            let is_new = history.results.insert(count.into()) && Some(count.into()) > before;
            history.ensure(is_new, || format!("count {count} came after {before:?}: a command was lost"));
            history.served.insert(board);
        }
    }

    fn on_change(&self, board: usize, history: &mut History) {
        let before = history.shown.insert(board, self.count).unwrap_or(0);
        history.ensure(before <= self.count, || format!("board {board} shows {} after {before}", self.count));

        let digest = *history.digests.entry(self.count).or_insert(self.digest);
        history.ensure(digest == self.digest, || format!("two boards differ after {} commands", self.count));
        history.ensure(self.count <= history.commands, || "a command was applied twice".into());
    }
}

/// Runs `NODES - 1` voters with a share of lost frames.
#[must_use]
pub fn run<const NODES: usize>(loss: f64, seed: u64) -> History {
    if seed.is_multiple_of(2) {
        let mut history = Run::<Locks, NODES>::new(loss, seed).run();
        history.violation = history.violation.or_else(|| lease::run::<NODES>(seed).err().map(Into::into));
        history
    } else {
        Run::<Ledger, NODES>::new(loss, seed).run()
    }
}

struct Run<A: Bounded, const NODES: usize> {
    cluster: Cluster<A, NODES, true>,
    history: Shared,
    /// The boards that were erased, and must never take part again.
    erased: Vec<usize>,
    /// The boards whose removal has begun. No other board may believe that it is removed.
    leaving: Vec<usize>,
    has_ecc: bool,
    has_wear: bool,
}

impl<A: Workload, const NODES: usize> Run<A, NODES> {
    fn new(loss: f64, seed: u64) -> Self {
        let conditions = Conditions { corruption: 0.02, ..Conditions::drawn(loss, seed) };
        let mut cluster = Cluster::new(conditions, seed, |config| {
            config.sleep_interval = (seed & 2 != 0).then_some(Duration::from_millis(100));
            config.key = (seed & 4 != 0).then(|| Key::new([7; 32]));
        });
        CLIENT_IDS.iter().for_each(|&id| _ = cluster.add(id, None));
        let history =
            Shared::new(RefCell::new(History { boards: cluster.boards.len() as u64, ..History::default() }));
        let observed = history.clone();
        cluster.on_change = Rc::new(move |at, state: &A| state.on_change(at, &mut observed.borrow_mut()));
        Self {
            cluster,
            history,
            erased: Vec::new(),
            leaving: Vec::new(),
            has_ecc: seed & 8 != 0,
            has_wear: !seed.is_multiple_of(3),
        }
    }

    fn run(mut self) -> History {
        (0..self.cluster.boards.len()).for_each(|at| self.boot(at));
        self.wait(Duration::from_secs(5));
        for _ in 0..FAULTS {
            self.fault();
            let pause = self.span(2_000);
            self.wait(pause);
        }
        self.history.borrow_mut().served.clear();
        self.wait_until("each board is served after the faults", |run| {
            run.working().iter().all(|at| run.history.borrow().served.contains(at))
        });
        self.history.take()
    }

    fn fault(&mut self) {
        let (working, span) = (self.working(), self.span(6_000));
        let at = working[self.cluster.world.rng.below(working.len() as u64) as usize];
        let id = self.cluster.boards[at].config.id.get();
        let is_replaceable =
            self.cluster.boards[at].membership.is_some() && self.replacements() < MAX_REPLACEMENTS;
        match self.cluster.world.rng.below(8) {
            0 => {
                self.note(format!("board {id} is off for {span:.1?}"));
                self.cluster.power_off(at);
                self.wait(span);
                self.boot(at);
            }
            1 => {
                self.note(format!("board {id} will lose power while it writes"));
                self.cluster.boards[at].flash.0.borrow_mut().power_cut_after =
                    Some(self.cluster.world.rng.below(200));
            }
            2 => {
                self.note(format!("board {id} is jammed for {span:.1?}"));
                self.cluster.world.set_jammed(at, true);
                self.wait(span);
                self.cluster.world.set_jammed(at, false);
            }
            3 => {
                self.note(format!("the boards are in two partitions for {span:.1?}"));
                let sides = self.cluster.world.rng.next();
                working.iter().for_each(|&at| self.cluster.world.set_partition(at, (sides >> at & 1) as u8));
                self.wait(span);
                working.iter().for_each(|&at| self.cluster.world.set_partition(at, 0));
            }
            4 => {
                self.note("all boards are reset".into());
                working.iter().for_each(|&at| self.boot(at));
            }
            5 if is_replaceable => self.replace(at),
            6 if is_replaceable => self.retire(at),
            _ => {
                self.note(format!("frames are replayed, cut and made up for {span:.1?}"));
                interfere(&mut self.cluster.world);
                self.wait(span);
                self.cluster.world.power_off(World::INTERFERENCE);
            }
        }
    }

    /// Erases a voter, starts it under its old ID, and adds its replacement.
    fn replace(&mut self, at: usize) {
        let old = self.cluster.boards[at].config.id.get();
        let new = (NODES + self.replacements()) as u64;
        self.note(format!("board {old} is erased, and board {new} replaces it"));
        self.cluster.erase(at);
        self.erased.push(at);
        self.cluster.boot(at);
        let replacement = self.cluster.add(new, Some(Membership::Replaces(old)));
        self.boot(replacement);
        // Until then, the cluster tolerates no other loss.
        self.wait_until("a replacement becomes a voter", |run| {
            run.cluster.status(replacement).is_some_and(|status| status.is_voter)
        });
        self.wait(Duration::from_secs(5));
        self.cluster.power_off(at);
    }

    /// Removes a voter that keeps its flash, and lets a new board take its vote. The old one is off
    /// meanwhile in half of the cases.
    fn retire(&mut self, at: usize) {
        let old = self.cluster.boards[at].config.id.get();
        let new = (NODES + self.replacements()) as u64;
        let is_away = self.cluster.world.rng.below(2) == 0;
        let has_spare = is_away && self.cluster.world.rng.below(2) == 0;
        self.note(format!("board {new} takes the vote of {old} (away: {is_away}, as a spare: {has_spare})"));
        self.leaving.push(at);
        if is_away {
            self.cluster.power_off(at);
        }

        if !has_spare {
            self.insist("a member is removed", async move |handle| handle.remove_member(old).await);
        }
        let membership = if has_spare { Membership::Replaces(old) } else { Membership::Learner };
        let successor = self.cluster.add(new, Some(membership));
        self.boot(successor);
        if !has_spare {
            self.insist("a voter is added", async move |handle| handle.add_voter(new).await);
        }
        self.wait_until("a new board becomes a voter", |run| {
            run.cluster.status(successor).is_some_and(|status| status.is_voter)
        });

        let has_stopped = |run: &Self| run.cluster.boards[at].error.get() == Some(Error::Removed);
        if is_away {
            self.boot(at);
        }
        self.wait_until("a removed board that can reach a member learns it", has_stopped);
        self.cluster.world.set_partition(at, 1);
        self.boot(at);
        self.wait_until("a removed board stays removed", has_stopped);
    }

    /// Repeats a change of the members on a client, until it succeeds.
    fn insist(
        &mut self,
        invariant: &str,
        change: impl AsyncFn(&Handle<A>) -> Result<(), CommandError> + 'static,
    ) {
        let is_done = Rc::new(Cell::new(false));
        let reported = is_done.clone();
        let first_client = NODES - 1;
        self.cluster.spawn(first_client, async move |handle| {
            while change(handle).await.is_err() {
                Timer::after_millis(200).await;
            }
            reported.set(true);
        });
        self.wait_until(invariant, |_| is_done.get());
    }

    const fn replacements(&self) -> usize {
        self.erased.len() + self.leaving.len()
    }

    fn boot(&mut self, at: usize) {
        if self.has_wear && self.cluster.boards[at].membership.is_some() {
            wear_out(&self.cluster.boards[at].flash, &mut self.cluster.world.rng);
        }

        self.cluster.boot(at);
        self.cluster.boards[at].flash.0.borrow_mut().has_ecc = self.has_ecc;
        let (history, rng) = (self.history.clone(), Rng::new(self.cluster.world.rng.next()));
        self.cluster.spawn(at, async move |handle| A::work(at, handle, history, rng).await);
    }

    fn wait_until(&mut self, invariant: &str, condition: impl Fn(&Self) -> bool) {
        let holds = (0..600).any(|_| {
            self.wait(Duration::from_millis(500));
            condition(self) || self.history.borrow().violation.is_some()
        });
        self.history.borrow_mut().ensure(holds, || format!("not within five minutes: {invariant}"));
    }

    /// Lets time pass, checks the voters, and restarts boards that have lost power.
    fn wait(&mut self, span: Duration) {
        for _ in 0..span.as_millis() / 20 {
            self.cluster.world.run_for(Duration::from_millis(20));
            for at in 0..self.cluster.boards.len() {
                let (id, is_erased) = (self.cluster.boards[at].config.id, self.erased.contains(&at));
                match self.cluster.boards[at].error.get() {
                    Some(Error::Flash(FlashError::Device(NorError::PowerOff))) => self.boot(at),
                    Some(Error::DataLost) if is_erased => {}
                    Some(Error::Removed) if self.leaving.contains(&at) => {}
                    Some(error) => {
                        self.history.borrow_mut().ensure(false, || format!("{id} has stopped: {error}"))
                    }
                    None => {}
                }
                let Some(status) = self.cluster.status(at).map(|status| status.raft) else { continue };
                let history = &mut *self.history.borrow_mut();
                history.ensure(!is_erased || status.term == Term::default(), || {
                    format!("{id} takes part after it was erased")
                });
                if status.role == Role::Leader {
                    let first = *history.leaders.entry(status.term).or_insert(id);
                    history.ensure(first == id, || format!("{first} and {id} lead in {}", status.term));
                }
            }
        }
    }

    fn working(&self) -> Vec<usize> {
        let has_left = |at: &usize| self.erased.contains(at) || self.leaving.contains(at);
        (0..self.cluster.boards.len()).filter(|at| !has_left(at)).collect()
    }

    fn span(&mut self, max_millis: u64) -> Duration {
        Duration::from_millis(self.cluster.world.rng.below(max_millis))
    }

    fn note(&mut self, fault: String) {
        self.history.borrow_mut().faults.push((self.cluster.world.now().since(Default::default()), fault));
    }
}

/// Wears out one of the first four pages, which even a short run reaches, unless a page is worn already.
fn wear_out(flash: &Chip, rng: &mut Rng) {
    let mut flash = flash.0.borrow_mut();
    if flash.wear.is_empty() {
        flash.wear_out(rng.below(4) as usize);
    }
}

/// Replays, cuts and makes up frames, until [`World::INTERFERENCE`] is switched off.
fn interfere(world: &mut World) {
    let (mut antenna, channel, mut rng) =
        (world.antenna(World::INTERFERENCE), world.channel.clone(), Rng::new(world.rng.next()));
    world.spawn(World::INTERFERENCE, async move {
        let mut recorded = Vec::new();
        loop {
            Timer::after_millis(rng.below(30)).await;
            recorded.push(channel.borrow().last_frame.clone());
            let mut frame = recorded[rng.below(recorded.len() as u64) as usize].clone();
            if rng.below(2) == 0 {
                frame.truncate(rng.below(frame.len() as u64) as usize);
                frame.extend((0..rng.below(60)).map(|_| rng.next() as u8));
            }
            let _ = antenna.send(&frame).await;
        }
    });
}
