//! Outputs that exclude each other, and the mistakes that their check has to find.

use super::*;
use postcard::experimental::max_size::MaxSize;
use quorate::{CommandIndex, State};
use quorate_embassy::{Board, ExclusiveOutput, OutputOwner, Region, Voter, WatchdogTooSlow};
use quorate_radio_sim::{Firmware, Hardware, NorError, Outputs, Pins};

const TRAVEL: embassy_time::Duration = embassy_time::Duration::from_millis(500);
const FOUNDERS: Membership<'static> = Membership::Founder(&[1, 2, 3]);

#[derive(Debug, Default, MaxSize, serde::Serialize, serde::Deserialize)]
pub struct Valves(pub OutputOwner);

impl State for Valves {
    /// The ID of the next owner, or 0 to reset the state.
    type Command = u32;
    type Reply = ();

    fn apply(&mut self, entry: EntryMeta, &board: &u32) {
        if board == 0 { *self = Self::default() } else { self.0.set(entry, Some(board)) }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Mistake {
    None,
    IgnoresLostContact,
    /// The actuator takes 2.5 s longer than the program says.
    UnderstatesTravel,
}

async fn with_exclusive_output(board: Hardware, pins: Pins, mistake: Mistake) -> Error<NorError> {
    let voter = Voter::<Valves, 3>::new();
    let travel = if mistake == Mistake::UnderstatesTravel { TRAVEL } else { pins.travel() };
    let valve = ExclusiveOutput::new(&voter, &board, travel, |is_on| pins.set(is_on)).expect("it is fast");
    let show = |valves: Option<&Valves>| {
        if valves.is_some() || mistake != Mistake::IgnoresLostContact {
            valve.show(valves.map(|valves| &valves.0));
        }
    };
    let Either::First(error) = select(voter.run(board, FOUNDERS, show), valve.run()).await;
    error
}

/// Waits for the whole pause after it has seen its turn come, but does not notice a turn that it has skipped.
async fn with_own_pause(board: Hardware, pins: Pins) -> Error<NorError> {
    let me = board.config.id.get() as u32;
    let opens_at = Cell::new(None);
    let show = |valves: Option<&Valves>| {
        if valves.is_some_and(|valves| valves.0.get() == Some(me)) {
            let end_of_pause = embassy_time::Instant::now() + embassy_time::Duration::from_millis(7_735);
            opens_at.set(opens_at.get().or(Some(end_of_pause)));
        } else {
            opens_at.set(None);
            pins.set(false);
        }
    };
    let open = async {
        loop {
            Timer::after_millis(100).await;
            pins.set(opens_at.get().is_some_and(|time| time <= embassy_time::Instant::now()));
        }
    };

    let (Either::First(error) | Either::Second(error)) =
        select(Voter::<Valves, 3>::new().run(board, FOUNDERS, show), open).await;
    error
}

/// Notices each turn, and waits for the pause that its own board needs. That suffices among equal boards.
async fn with_pause_of_own_board(board: Hardware, pins: Pins) -> Error<NorError> {
    let me = board.config.id.get() as u32;
    let own = board.config.timeouts(board.radio.phy(), 3).contact() + board.config.watchdog_limit;
    let pause = (embassy_time::Duration::try_from(own).expect("it is short") + pins.travel()) * 33 / 32;

    let (turn, opens_at, is_owner) =
        (Cell::new(None), Cell::new(embassy_time::Instant::MAX), Cell::new(false));
    let update = || pins.set(is_owner.get() && opens_at.get() <= embassy_time::Instant::now());
    let show = |valves: Option<&Valves>| {
        if let Some(Valves(owner)) = valves {
            let latest = Some(format!("{owner:?}"));
            if turn.replace(latest.clone()) != latest {
                opens_at.set(embassy_time::Instant::now() + pause);
            }
        }
        is_owner.set(valves.is_some_and(|valves| valves.0.get() == Some(me)));
        update();
    };
    let open = async {
        loop {
            Timer::after_millis(100).await;
            update();
        }
    };

    let (Either::First(error) | Either::Second(error)) =
        select(Voter::<Valves, 3>::new().run(board, FOUNDERS, show), open).await;
    error
}

fn firmware(
    program: impl AsyncFnOnce(Hardware, Pins) -> Error<NorError> + Clone + 'static,
    travel: Duration,
) -> Firmware {
    let outputs = Outputs::new(program, |valves| valves.iter().sum::<u32>() <= 1);
    Firmware::new(&Voter::<Valves, 3>::new(), Region::<0, 0x8000>, |rng| rng.below(4) as u32, |_| true)
        .outputs(outputs.travel(travel).longest_fault(16 * SECOND))
}

fn firmware_with(mistake: Mistake) -> Firmware {
    let travel = if mistake == Mistake::UnderstatesTravel { 3 * SECOND } else { TRAVEL.into() };
    firmware(async move |board, pins| with_exclusive_output(board, pins, mistake).await, travel)
}

fn assert_found(firmware: &Firmware, seeds: u64) {
    let violation = firmware.check(0..seeds).expect_err("two valves are open");
    println!("{violation}");
    assert!(violation.message.contains("break the invariant"));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn exclusive_outputs_stay_apart_while_the_state_is_reset() {
    assert_eq!(firmware_with(Mistake::None).check(0..5), Ok(()));
}

#[test]
fn output_that_stays_on_without_contact_is_found() {
    assert_found(&firmware_with(Mistake::IgnoresLostContact), 10);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn pause_that_is_too_short_is_found() {
    assert_found(&firmware_with(Mistake::UnderstatesTravel), 100);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn pause_that_misses_a_skipped_state_is_found() {
    assert_found(&firmware(with_own_pause, TRAVEL.into()), 100);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn pause_that_covers_only_the_next_owner_is_found() {
    assert_found(&firmware(with_pause_of_own_board, 6 * SECOND), 20);
    // Only the watchdogs differ.
    assert_found(&firmware(with_pause_of_own_board, Duration::ZERO), 30);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn exclusive_outputs_stay_apart_among_unequal_boards() {
    let program = async |board, pins| with_exclusive_output(board, pins, Mistake::None).await;
    let outputs = Outputs::new(program, |valves| valves.iter().sum::<u32>() <= 1);
    let firmware = firmware_with(Mistake::None)
        .configure(|config| config.watchdog_limit = 4 * SECOND)
        .outputs(outputs.watchdog(4 * SECOND).travel(6 * SECOND).longest_fault(36 * SECOND));
    assert_eq!(firmware.check(0..3), Ok(()));
}

/// Board 1, which has a watchdog with this timeout, and is the only voter.
fn lone_board(world: &mut World, watchdog: Duration) -> Hardware {
    Board {
        config: Config::new(7, 1).insecure(),
        radio: world.antenna(0),
        rng: world.entropy(),
        watchdog: world.watchdog(0, watchdog),
        flash: Chip(Rc::new(Nor::new(32, 1).into())),
        region: Region,
    }
}

#[test]
fn board_with_a_slow_watchdog_gets_no_output() {
    let board = lone_board(&mut World::new(Conditions::default(), 1), 5 * SECOND);
    let refusal = ExclusiveOutput::new(&Voter::<Valves, 3>::new(), &board, TRAVEL, |_| {}).err();
    assert_eq!(refusal, Some(WatchdogTooSlow { timeout_millis: 5_000 }));
}

/// Board 1 has a fast watchdog, and has its output on. It then skips the states of all commands but the last.
#[test]
fn output_pauses_for_the_watchdog_limit_after_skipped_states() {
    for commands in [[2, 1, 1], [2, 0, 1], [0, 2, 1]] {
        let mut world = World::new(Conditions::default(), 1);
        let is_on = Rc::new(Cell::new(false));
        let pin = is_on.clone();
        let board = lone_board(&mut world, SECOND);

        let script = async move |show: &dyn Fn(&Valves)| {
            let entry =
                |index| EntryMeta::new(CommandIndex::from_log(Index::new(index)), Timestamp::default());
            let mut valves = Valves::default();
            State::apply(&mut valves, entry(1), &1);
            show(&valves);

            Timer::after_secs(10).await;
            for (index, board) in (2..).zip(commands) {
                State::apply(&mut valves, entry(index), &board);
            }
            show(&valves);
        };
        world.spawn(0, async move {
            let voter = Voter::<Valves, 3>::new();
            let valve =
                ExclusiveOutput::new(&voter, &board, TRAVEL, |is_on| pin.set(is_on)).expect("it is fast");
            // The voter only stores the pause.
            let vote = voter.run(board, Membership::Founder(&[1]), |_| {});
            embassy_futures::join::join3(script(&|valves| valve.show(Some(&valves.0))), valve.run(), vote)
                .await;
        });

        for (is_awaited, millis) in [(true, 7_734), (false, 2_266), (true, 7_734)] {
            let took = world.run_until(20 * SECOND, || is_on.get() == is_awaited).expect("it changes");
            assert!(took.abs_diff(Duration::from_millis(millis)) < SECOND / 100, "{commands:?}: {took:?}");
        }
    }
}
