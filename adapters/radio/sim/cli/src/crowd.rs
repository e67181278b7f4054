//! Three voters among more clients than they have sessions, and an attacker who records, jams and replays.
//!
//! A run plays each scenario once, in an order from its seed. The seed also decides the number of clients,
//! and whether frames are authenticated. No command may take effect twice, and each scenario has its own
//! invariants.

mod attacks;
mod journal;
mod load;

use crate::figures::configure_as_template;
use embassy_futures::select::{Either, select};
use embassy_time::Timer;
use journal::{Commands, Journal};
use quorate::Rng;
use quorate_embassy::{Config, Key, Radio, Status};
use quorate_radio_sim::{Cluster, Conditions, Violation, World};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
const KEY: Key = Key::new([8; 32]);

/// The invariant that did not hold, if any.
type Checked<T = ()> = Result<T, String>;
type Scenario = fn(&mut Site) -> Checked;

const SCENARIOS: [(&str, Scenario); 17] = [
    ("all boards are busy", Site::rush),
    ("the leader fails", |site| site.fail_over().map(drop)),
    ("a former leader leads again", Site::lead_again),
    ("all boards lose power", Site::power_cut),
    ("a client cannot reach the leader", Site::relay),
    ("a client returns after a pause", Site::pause),
    ("the key is replaced", Site::replace_key),
    ("clients come and go", Site::churn),
    ("commands are held back", Site::hold_commands),
    ("commands arrive in reverse order", Site::reverse_commands),
    ("commands are cancelled", Site::cancel),
    ("commands are cancelled as they time out", Site::cancel_at_timeout),
    ("an idle cluster hears recordings", Site::replay_to_idle),
    ("a lone voter hears recordings", Site::replay_to_lone),
    ("heartbeats are held back", Site::hold_heartbeats),
    ("the last heartbeats are repeated", Site::repeat_heartbeats),
    ("a request to join is held back", Site::hold_join),
];

/// Plays all scenarios with a share of lost frames, and 16 to 50 clients.
///
/// # Errors
/// The first invariant that did not hold.
pub fn run(loss: f64, seed: u64) -> Result<(), Violation> {
    play_scenarios(loss, seed).map_err(|message| Violation { seed, message, steps: Vec::new() })
}

fn play_scenarios(loss: f64, seed: u64) -> Checked {
    let key = (seed % 2 == 1).then_some(KEY);
    let mut site = Site::new(16 + seed / 2 % 35, loss, seed, |config| config.key = key)?;
    let mut scenarios = SCENARIOS.to_vec();
    while !scenarios.is_empty() {
        let (name, scenario) = scenarios.swap_remove(site.below(scenarios.len()));
        scenario(&mut site)
            .and_then(|()| site.end_scenario())
            .map_err(|violation| format!("{name}: {violation}"))?;
    }
    Ok(())
}

/// The time until a new leader, after the old one has failed among clients that send commands without a
/// pause. The boards have the settings of the templates.
///
/// # Errors
/// An invariant did not hold.
pub fn fail_over(clients: u64, loss: f64, seed: u64) -> Result<Duration, Violation> {
    let took = Site::new(clients, loss, seed, configure_as_template).and_then(|mut site| site.fail_over());
    took.map_err(|message| Violation { seed, message, steps: Vec::new() })
}

/// Between two scenarios, all boards are on and idle.
struct Site {
    cluster: Cluster<Journal, 4, true>,
    voters: Vec<usize>,
    clients: Vec<usize>,
    /// The boards that send one command after the other.
    busy: Rc<RefCell<BTreeSet<usize>>>,
    commands: Rc<RefCell<Commands>>,
    loss: f64,
}

impl Site {
    fn new(clients: u64, loss: f64, seed: u64, adjust: impl FnOnce(&mut Config)) -> Checked<Self> {
        let conditions = Conditions { loss, ..Conditions::default() };
        let mut cluster = Cluster::new(conditions, seed, adjust);
        cluster.world.channel.borrow_mut().recording = Some(Vec::new());
        let commands = Rc::<RefCell<Commands>>::default();
        let observed = commands.clone();
        cluster.on_change = Rc::new(move |_, journal| observed.borrow_mut().on_change(journal));
        let clients = (0..clients).map(|client| cluster.add(31 + client, None)).collect();
        let mut site = Self { cluster, voters: vec![0, 1, 2], clients, busy: Rc::default(), commands, loss };
        site.boot(&site.boards());
        site.serve(&site.voters.clone())?;
        site.end_scenario().map(|()| site)
    }

    fn end_scenario(&mut self) -> Checked {
        self.cluster.world.power_off(World::INTERFERENCE);
        self.busy.borrow_mut().clear();
        self.boot(&self.clients.clone());
        self.wait_until(20 * SECOND, "all voters have applied the same log", |site| {
            let logs = site
                .statuses()
                .map(|status| status.map(|it| (it.raft.leader, it.raft.applied, it.raft.last)));
            matches!(Vec::from_iter(logs)[..], [first @ Some((Some(_), applied, last)), second, third]
                if applied == last && first == second && first == third)
        })?;
        self.commands.borrow().check()
    }

    fn boot(&mut self, boards: &[usize]) {
        for &at in boards {
            self.cluster.boot(at);
            if self.busy.borrow_mut().remove(&at) {
                self.keep_busy(&[at]);
            }
        }
    }

    fn keep_busy(&mut self, boards: &[usize]) {
        for &at in boards {
            if self.busy.borrow_mut().insert(at) {
                self.command(at);
            }
        }
    }

    /// Starts a command on a board, and further ones while that is busy.
    fn command(&mut self, at: usize) {
        let (commands, busy) = (self.commands.clone(), self.busy.clone());
        self.cluster.spawn(at, async move |handle| {
            loop {
                let command = commands.borrow_mut().next(at);
                let result = handle.command(command).await;
                commands.borrow_mut().results.push((command, result));
                if !busy.borrow().contains(&at) {
                    break;
                }
            }
        });
    }

    /// Starts one command after the other on a board, and cancels each after its time in microseconds.
    fn cancel_after(&mut self, at: usize, times: Vec<u64>) {
        let commands = self.commands.clone();
        self.cluster.spawn(at, async move |handle| {
            for micros in times {
                let command = commands.borrow_mut().next(at);
                if let Either::First(result) =
                    select(handle.command(command), Timer::after_micros(micros)).await
                {
                    commands.borrow_mut().results.push((command, result));
                }
            }
        });
    }

    /// Keeps boards busy until each has had a reply.
    fn serve(&mut self, boards: &[usize]) -> Checked {
        let first = self.commands.borrow().results.len();
        self.keep_busy(boards);
        self.wait_until(120 * SECOND, "each board has a reply", |site| {
            boards.iter().all(|&at| site.replies(at, first) > 0)
        })
    }

    /// The replies of a board, from the result `first` on.
    fn replies(&self, at: usize, first: usize) -> usize {
        let results = &self.commands.borrow().results[first..];
        results.iter().filter(|((board, _), result)| usize::from(*board) == at && result.is_ok()).count()
    }

    /// The frames that the boards have sent, from the frame `first` on.
    fn recording(&self, first: usize) -> Vec<Vec<u8>> {
        self.cluster.world.channel.borrow().recording.iter().flatten().skip(first).cloned().collect()
    }

    /// The frames that the boards send during an action.
    fn record(&mut self, action: impl FnOnce(&mut Self)) -> Vec<Vec<u8>> {
        let first = self.cluster.world.channel.borrow().recording.as_ref().map_or(0, Vec::len);
        action(self);
        self.recording(first)
    }

    /// Lets the attacker send these frames in order, about 100 in a second, and then again.
    fn replay(&mut self, frames: Vec<Vec<u8>>) {
        let world = &mut self.cluster.world;
        world.power_off(World::INTERFERENCE);
        let (mut antenna, mut rng) = (world.antenna(World::INTERFERENCE), Rng::new(world.rng.next()));
        world.spawn(World::INTERFERENCE, async move {
            for frame in frames.iter().cycle() {
                Timer::after_micros(rng.below(16_000)).await;
                let _ = antenna.send(frame).await;
            }
        });
    }

    fn wait(&mut self, span: Duration) {
        self.cluster.world.run_for(span);
    }

    fn wait_until(&mut self, limit: Duration, goal: &str, is_reached: impl Fn(&Self) -> bool) -> Checked {
        for _ in 0..limit.as_millis() / 100 {
            self.wait(SECOND / 10);
            if let Some(error) = self.boards().iter().find_map(|&at| self.cluster.boards[at].error.get()) {
                return Err(format!("a board has stopped: {error}"));
            } else if is_reached(self) {
                return Ok(());
            }
        }
        Err(format!("not within {limit:?}: {goal}"))
    }

    /// The leader, and then the other voters.
    fn roles(&mut self) -> Checked<[usize; 3]> {
        let (leader, _) = self.cluster.wait_for_leader().ok_or("there is no leader")?;
        let first = self.voters.iter().position(|&at| at == leader).ok_or("a stranger leads")?;
        Ok([0, 1, 2].map(|next| self.voters[(first + next) % 3]))
    }

    fn statuses(&self) -> impl Iterator<Item = Option<Status>> {
        self.voters.iter().map(|&at| self.cluster.status(at))
    }

    /// The sum of a number over the voters that are on.
    fn total(&self, number: impl Fn(Status) -> u64) -> u64 {
        self.statuses().flatten().map(number).sum()
    }

    fn boards(&self) -> Vec<usize> {
        [&self.voters[..], &self.clients].concat()
    }

    fn any_client(&mut self) -> usize {
        let client = self.below(self.clients.len());
        self.clients[client]
    }

    /// Makes a board deaf to the voters, or lets it hear again.
    fn set_deaf(&mut self, at: usize, is_deaf: bool) {
        self.voters.iter().for_each(|&voter| self.cluster.world.set_cut(voter, at, is_deaf));
    }

    fn below(&mut self, bound: usize) -> usize {
        self.cluster.world.rng.below(bound as u64) as usize
    }
}

fn ensure(holds: bool, violation: impl Into<String>) -> Checked {
    if holds { Ok(()) } else { Err(violation.into()) }
}
