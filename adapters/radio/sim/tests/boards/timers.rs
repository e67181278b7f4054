//! Timers of a state, while boards are reset one at a time.

use super::*;

/// The boards may be reset for this long before the timer ends. That is less than a `tick_interval`.
const TIMER_SECONDS: u16 = 40;
const DELAY_PER_RESET: Duration = Duration::from_secs(5);

/// A cluster whose timer runs.
struct Timed {
    cluster: Cluster<Ledger, 3>,
    /// A time before the command that has started the timer.
    started_at: quorate::Instant,
    has_ended: Rc<Cell<bool>>,
    resets: u32,
}

impl Timed {
    fn start(loss: f64, seed: u64) -> Self {
        let mut cluster = Cluster::new(Conditions { loss, ..Conditions::default() }, seed, |_| {});
        let has_ended = Rc::new(Cell::new(false));
        let ended = has_ended.clone();
        cluster.on_change = Rc::new(move |_, ledger: &Ledger| {
            ended.set(ended.get() || ledger.count > 0 && ledger.timer.is_none());
        });
        cluster.boot_all();

        let (leader, _) = cluster.wait_for_leader().expect("a leader");
        let started_at = cluster.world.now();
        let (reply, _) = cluster.call(leader, async |board| board.command((1, TIMER_SECONDS)).await).unwrap();
        assert_eq!(reply, Ok(1));
        Self { cluster, started_at, has_ended, resets: 0 }
    }

    fn leader(&mut self) -> usize {
        self.cluster.wait_for_leader().expect("a leader").0
    }

    fn reset(&mut self, at: usize, pause: Duration) {
        self.resets += 1;
        self.cluster.boot(at);
        self.cluster.world.run_for(pause);
    }

    /// Checks that the timer ends no earlier than `outage` after its time, and not much later.
    fn assert_ends_in_time(mut self, outage: Duration, seed: u64) {
        assert!(!self.has_ended.get(), "seed {seed}: the timer has ended early");
        self.cluster.world.run_until(300 * SECOND, || self.has_ended.get()).expect("the timer ends");

        let took = self.cluster.world.now().since(self.started_at);
        let due = SECOND * TIMER_SECONDS.into() + outage;
        let latest = due + self.resets * DELAY_PER_RESET;
        // Clocks run fast by up to 200 parts per million.
        assert!((due - due / 5_000..latest).contains(&took), "seed {seed}: {took:?}");
    }
}

#[test]
fn leader_that_is_reset_and_elected_again_keeps_the_time() {
    let is_elected_again = |seed| {
        let mut timed = Timed::start(0.0, seed);
        timed.cluster.world.run_for(20 * SECOND);
        let leader = timed.leader();
        timed.reset(leader, 2 * SECOND);

        let is_elected_again = timed.leader() == leader;
        timed.assert_ends_in_time(Duration::ZERO, seed);
        is_elected_again
    };
    assert!((0..50).any(is_elected_again));
}

#[test]
fn time_outlives_resets_of_all_boards_in_turn() {
    for seed in 0..3 {
        let mut timed = Timed::start(0.2, seed);
        timed.cluster.world.run_for(25 * SECOND);
        let leader = timed.leader();
        for step in 1..=3 {
            timed.reset((leader + step) % 3, 3 * SECOND);
        }

        timed.assert_ends_in_time(Duration::ZERO, seed);
    }
}

/// The only voter that has run all the time is gone when the other two elect a leader.
#[test]
fn follower_that_is_reset_regains_the_time_for_a_later_leader() {
    for seed in 0..3 {
        let mut timed = Timed::start(0.0, seed);
        timed.cluster.world.run_for(30 * SECOND);
        let leader = timed.leader();
        timed.reset((leader + 1) % 3, 2 * SECOND);

        timed.cluster.power_off((leader + 2) % 3);
        timed.reset(leader, 2 * SECOND);
        timed.assert_ends_in_time(Duration::ZERO, seed);
    }
}

/// The holder of a lease cannot renew it without a leader.
#[test]
fn time_without_a_leader_is_not_passed_on() {
    let mut timed = Timed::start(0.0, 1);
    timed.cluster.world.run_for(20 * SECOND);
    let leader = timed.leader();
    timed.cluster.power_off(leader);
    timed.cluster.power_off((leader + 1) % 3);
    timed.cluster.world.run_for(60 * SECOND);

    timed.reset(leader, 2 * SECOND);
    timed.assert_ends_in_time(60 * SECOND, 1);
}

/// The follower has missed the command that has started the timer again.
#[test]
fn time_since_an_earlier_entry_does_not_shorten_a_timer() {
    for seed in 0..4 {
        let mut timed = Timed::start(0.0, seed);
        let leader = timed.leader();
        let (behind, other) = ((leader + 1) % 3, (leader + 2) % 3);
        timed.cluster.world.run_for(30 * SECOND);

        // With its time lost, the cluster stamps the next command well before the estimate of `behind`.
        timed.cluster.world.set_partition(behind, 1);
        timed.cluster.boot(other);
        timed.reset(leader, 3 * SECOND);
        timed.started_at = timed.cluster.world.now();
        let restart = timed.cluster.call(leader, async |board| board.command((1, TIMER_SECONDS)).await);
        assert_eq!(restart.map(|(reply, _)| reply), Some(Ok(2)));

        timed.cluster.power_off(other);
        timed.cluster.world.set_partition(behind, 0);
        timed.reset(leader, 2 * SECOND);
        timed.assert_ends_in_time(Duration::ZERO, seed);
    }
}
