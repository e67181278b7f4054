//! Updates of simulated boards, boards that catch up, and the mistakes that `Firmware` finds in a state.

use embassy_time::Timer;
use postcard::experimental::max_size::MaxSize;
use quorate::Rng;
use quorate_embassy::{Board, EntryMeta, Error, Key, Membership, Region, State, Timestamp, Voter};
use quorate_radio_sim::{Cluster, Conditions, Entropy, Firmware, Ledger};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::time::Duration;

/// Lets a board send a command after each pause of 0.2 to 1.6 s. A reply adds the board to `served`.
fn tap(cluster: &mut Cluster<Ledger, 7>, at: usize, served: Rc<RefCell<BTreeSet<usize>>>) {
    let mut rng = Rng::new(cluster.world.rng.next());
    cluster.spawn(at, async move |handle| {
        loop {
            Timer::after_micros(200_000 + rng.below(1_400_000)).await;
            let result = handle.command((1, 0)).await;
            if result.is_ok() {
                served.borrow_mut().insert(at);
            }
        }
    });
}

/// Restarts six of seven boards, with the taps and the loss of the emulated update. Returns the time from
/// the last restart until each board has a reply.
fn rolling_restart(seed: u64, key: Option<Key>) -> Duration {
    let conditions = Conditions { loss: 0.2, ..Conditions::default() };
    let mut cluster = Cluster::<Ledger, 7>::new(conditions, seed, |config| config.key = key);
    let served = Rc::<RefCell<BTreeSet<usize>>>::default();
    cluster.boot_all();
    for at in 0..7 {
        tap(&mut cluster, at, served.clone());
    }
    cluster.wait_for_leader().expect("a leader");

    for at in 0..6 {
        cluster.world.run_for(Duration::from_millis(400));
        cluster.boot(at);
        tap(&mut cluster, at, served.clone());
    }
    served.borrow_mut().clear();

    let took = cluster.world.run_until(Duration::from_secs(30), || served.borrow().len() == 7);
    took.expect("each board has a reply")
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn seven_boards_serve_within_three_seconds_of_a_rolling_restart() {
    for seed in 0..5 {
        let took = rolling_restart(seed, None);
        assert!(took <= Duration::from_secs(3), "seed {seed}: {took:?}");
    }
}

/// A key makes each claim longer, so more claims collide.
#[test]
#[ignore = "slow: .ci/deep runs it"]
fn boards_with_a_key_are_seldom_slow_after_a_rolling_restart() {
    let times = (0..100).map(|seed| rolling_restart(seed, Some(Key::new([8; 32]))));
    let slow: Vec<_> = times.filter(|&took| took > Duration::from_secs(4)).collect();
    assert!(slow.len() <= 3, "{slow:?}");
}

#[test]
fn commands_continue_while_a_board_waits_to_finish_an_upgrade() {
    let mut cluster = Cluster::<Careless<2>, 3>::new(Conditions::default(), 1, |_| {});
    cluster.boot_all();
    cluster.wait_for_leader().expect("a leader");
    let replies = Rc::<RefCell<Vec<&str>>>::default();

    let noted = Rc::clone(&replies);
    cluster.spawn(0, async move |handle| {
        handle.finish_upgrade().await.expect("all boards run the version");
        noted.borrow_mut().push("upgrade");
    });
    cluster.world.run_for(Duration::from_millis(100));
    let noted = Rc::clone(&replies);
    cluster.spawn(0, async move |handle| {
        handle.command(Mistake::None).await.expect("the cluster is healthy");
        noted.borrow_mut().push("command");
    });

    let delay = cluster.timeouts().upgrade_delay();
    cluster.world.run_for(delay - Duration::from_millis(200));
    assert_eq!(*replies.borrow(), ["command"]);
    cluster.world.run_for(delay);
    assert_eq!(*replies.borrow(), ["command", "upgrade"]);
}

/// `None` does not decode again.
#[derive(Clone, Debug, MaxSize, Serialize, Deserialize)]
struct Fragile {
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<u8>,
}

const BROKEN: Fragile = Fragile { value: None };

#[derive(Clone, Debug, MaxSize, Serialize, Deserialize)]
enum Mistake {
    None,
    Command(Fragile),
    Reply,
    State,
    Invariant,
    SkippedField,
    EarlyChange,
    EarlyReply,
    StaticReply,
    Panic,
    Timer(Tick),
}

/// The behaviour of the timer, an hour after the last command.
#[derive(Clone, Copy, Debug, MaxSize, Serialize, Deserialize)]
enum Tick {
    Repeats,
    CountsDown,
    StaysDue,
    ChangesEarly,
}

const HOUR: Duration = Duration::from_secs(3_600);
static SENSOR: AtomicU8 = AtomicU8::new(0);

/// A state that makes the mistake which a command names.
#[derive(Debug, Default, MaxSize, Serialize, Deserialize)]
struct Careless<const VERSION: u8> {
    sum: i32,
    timer: Option<(Timestamp, Tick)>,
    fragile: Option<Fragile>,
    #[serde(skip)]
    commands: i32,
}

impl<const VERSION: u8> State for Careless<VERSION> {
    const VERSION: u8 = VERSION;
    type Command = Mistake;
    type Reply = Fragile;

    fn apply(&mut self, entry: EntryMeta, mistake: &Mistake) -> Fragile {
        self.commands += 1;
        match mistake {
            Mistake::None | Mistake::Command(_) => {}
            Mistake::Reply => return BROKEN,
            Mistake::State => self.fragile = Some(BROKEN),
            Mistake::Invariant => self.sum = -1,
            Mistake::SkippedField => self.sum = self.commands,
            Mistake::EarlyChange => self.sum += i32::from(VERSION),
            Mistake::EarlyReply => return Fragile { value: Some(VERSION) },
            Mistake::StaticReply => return Fragile { value: Some(SENSOR.fetch_add(1, Relaxed)) },
            Mistake::Panic => panic!("out of range"),
            Mistake::Timer(tick) => (self.sum, self.timer) = (50, Some((entry.time.after(HOUR), *tick))),
        }
        Fragile { value: Some(entry.version) }
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.timer.map(|(end, _)| end)
    }

    fn tick(&mut self, entry: EntryMeta) {
        let Some((end, tick)) = self.timer.as_mut().filter(|(end, _)| *end <= entry.time) else { return };
        match tick {
            Tick::Repeats => {}
            Tick::CountsDown => self.sum -= 1,
            Tick::StaysDue => return,
            Tick::ChangesEarly => self.sum += i32::from(VERSION),
        }
        *end = end.after(HOUR);
    }
}

/// A release after `Careless<1>` with another layout and further commands, which declares neither.
#[derive(Debug, Default, MaxSize, Serialize, Deserialize)]
struct Forgetful(Careless<1>, u8);

impl State for Forgetful {
    const VERSION: u8 = 2;
    type Command = u8;
    type Reply = Fragile;

    fn apply(&mut self, entry: EntryMeta, _: &u8) -> Fragile {
        self.0.apply(entry, &Mistake::None)
    }
}

fn careless<const VERSION: u8>(mistake: &'static Mistake) -> Firmware {
    let voter = Voter::<Careless<VERSION>, 4, true>::new();
    Firmware::new(&voter, Region::<0, 0x8000>, |_| mistake.clone(), |state| state.sum >= 0)
}

#[test]
fn check_names_the_mistake_of_a_state() {
    for (mistake, text) in [
        (&Mistake::Command(BROKEN), "the command Command(Fragile { value: None }) does not decode"),
        (&Mistake::Reply, "a reply does not decode"),
        (&Mistake::State, "does not decode"),
        (&Mistake::Invariant, "breaks the invariant"),
        (&Mistake::SkippedField, "differs from Careless"),
        (&Mistake::StaticReply, "differs from Fragile { value: Some(0) } of board"),
        (&Mistake::Panic, "panics: out of range"),
        (&Mistake::Timer(Tick::CountsDown), "breaks the invariant"),
        (&Mistake::Timer(Tick::StaysDue), "stays due"),
    ] {
        let violation = careless::<1>(mistake).check(0..3).expect_err("it is noticed");
        assert!(violation.message.contains(text), "{mistake:?}: {violation}");
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn check_notices_a_release_that_changes_too_early() {
    let update = |mistake| careless::<2>(mistake).check_update_from(&careless::<1>(mistake), 0..1);
    assert_eq!(update(&Mistake::Timer(Tick::Repeats)), Ok(()));
    for (mistake, text) in [
        (&Mistake::EarlyChange, "(EarlyChange), the state"),
        (&Mistake::EarlyReply, "(EarlyReply), the reply"),
        (&Mistake::Timer(Tick::ChangesEarly), "after the `tick`"),
    ] {
        let message = update(mistake).expect_err("it is noticed").message;
        assert!(message.contains(text) && message.contains("their releases differ"), "{message}");
    }
}

#[test]
fn check_names_what_a_release_has_forgotten() {
    for (variant, text) in [(0, "`encode` or `decode` forgotten"), (99, "`version_of` forgotten")] {
        let new = Firmware::new(
            &Voter::<Forgetful, 4, true>::new(),
            Region::<0, 0x8000>,
            move |_| variant,
            |_| true,
        );
        // Where all frames are lost, a command comes before any state.
        let old = careless::<1>(&Mistake::None).loss(if variant == 0 { 0.0 } else { 1.0 });
        let violation = new.check_update_from(&old, 0..1).expect_err("it is noticed");
        assert!(violation.message.contains(text), "{violation}");
    }
}

#[test]
fn new_cluster_and_its_replacement_have_the_version_of_their_firmware() {
    let mut cluster = Cluster::<Careless<2>, 4, true>::new(Conditions::default(), 1, |_| {});
    cluster.boot_all();
    let (reply, _) = cluster.call(0, async |handle| handle.command(Mistake::None).await).expect("it ends");
    assert_eq!(reply.map(|reply| reply.value), Ok(Some(2)));
    cluster.power_off(2);
    let new = cluster.add(4, Some(Membership::Replaces(3)));
    cluster.boot(new);
    cluster.world.run_for(crate::REPLACEMENT);
    assert_eq!(cluster.status(new).map(|status| (status.is_voter, status.version)), Some((true, 2)));
}

#[test]
fn spare_with_old_firmware_takes_no_place() {
    let mut cluster = Cluster::<Careless<2>, 4, true>::new(Conditions::default(), 1, |_| {});
    cluster.boot_all();
    cluster.call(0, async |handle| handle.command(Mistake::None).await).expect("it ends").0.expect("a reply");
    cluster.power_off(2);
    let [old, new] = [4, 5].map(|id| cluster.add(id, Some(Membership::Replaces(3))));
    let (spare, radio) = (&cluster.boards[old], cluster.world.antenna(old));
    let board = Board {
        rng: Entropy::new(1),
        watchdog: quorate_embassy::NoWatchdog,
        config: spare.config.clone(),
        radio,
        flash: spare.flash.clone(),
        region: Region::<0, 0x8000>,
    };
    let error = spare.error.clone();
    cluster.world.spawn(old, async move {
        error.set(Some(
            Voter::<Careless<1>, 4, true>::new().run(board, Membership::Replaces(3), |_| {}).await,
        ));
    });
    cluster.world.run_for(Duration::from_secs(4));
    assert_eq!(cluster.boards[old].error.get(), Some(Error::Outdated));
    cluster.boot(new);
    cluster.world.run_for(crate::REPLACEMENT);
    assert_eq!(cluster.status(new).map(|status| status.is_voter), Some(true));
}

/// The release before a key change, and those of its three steps.
fn key_change() -> [Firmware; 4] {
    const OLD: [u8; 32] = [1; 32];
    const NEW: [u8; 32] = [2; 32];
    [(OLD, None), (OLD, Some(NEW)), (NEW, Some(OLD)), (NEW, None)].map(|(key, second_key)| {
        Firmware::new(&Voter::<Ledger, 3>::new(), Region::<0, 0x8000>, |rng| (rng.next() as u16, 0), |_| true)
            .configure(move |config| *config = config.clone().with_keys(key, second_key))
    })
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn steps_of_a_key_change_can_be_checked() {
    for pair in key_change().windows(2) {
        assert_eq!(pair[1].check_update_from(&pair[0], 0..1), Ok(()));
    }
}

#[test]
fn skipped_step_of_a_key_change_is_explained() {
    let releases = key_change();
    for (from, to, deaf) in [(0, 3, "old"), (0, 2, "old"), (1, 3, "new")] {
        let violation = releases[to].check_update_from(&releases[from], 0..1).expect_err("a step is missing");
        assert!(violation.message.starts_with(&format!("the {deaf} firmware drops")), "{violation}");
        assert!(violation.message.contains("three releases"), "{violation}");
    }
}
