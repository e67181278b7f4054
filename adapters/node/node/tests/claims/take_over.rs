//! Jobs that end at about the time at which the watchdog takes their node over. `loom-tests` explores that
//! race without a runtime. Here it meets the real threads, tokio's scheduler and the eventfd that wakes it.

use std::convert::Infallible;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::Duration;

use pollster::block_on;
use quorate::Instant;
use quorate::cluster::{Cluster, Settings};
use quorate_node::{Builder, Event, MemoryDisk, Order, Service, Setup, StopReason, Work};
use quorate_tokio::Tokio;

use crate::adder::Adder;
use crate::{CLUSTER, ONE, TIMEOUT, limits_without_timeouts, run_with_timeout, settings};

/// A job that always claims to be short, unlike those of a replica, which measures them.
struct Command(Box<dyn FnOnce() + Send>);

impl Work for Command {
    /// True if the job has run in place.
    type Done = bool;

    fn run(self) -> bool {
        (self.0)();
        thread::current().name() != Some("quorate-apply")
    }

    fn is_short(&self) -> bool {
        true
    }
}

/// Runs each command as a job, and reports its result.
struct Executor {
    commands: Receiver<Command>,
    results: Sender<bool>,
}

impl Service for Executor {
    type Machine = Adder;
    type Request = Infallible;
    type Job = Command;

    fn poll(&mut self) -> Option<Order<Command>> {
        self.commands.try_recv().ok().map(Order::Run)
    }

    fn on_done(&mut self, _: Instant, was_in_place: bool) -> Result<(), StopReason> {
        self.results.send(was_in_place).expect("the test waits");
        Ok(())
    }

    fn on_request(&mut self, _: Instant, _: Infallible, _: &mut Cluster<Adder>) {}
    fn refuse(_: Infallible, _: &StopReason) {}
    fn on_event(&mut self, _: Event<'_, Adder>) {}
    fn on_stop(&mut self, _: &StopReason, _: bool) {}
}

/// The adder sets no timer that would make up for a lost wake-up.
#[test]
fn take_overs_lose_no_result_and_no_wake_up() {
    let (send_command, commands) = channel();
    let (results, reported) = channel();
    let setup = Setup::new(Settings::fixed(CLUSTER, ONE, [].into(), settings(ONE, &[])));
    let builder = Builder::<_, Tokio>::with_service(setup, Executor { commands, results })
        .limits(limits_without_timeouts());

    run_with_timeout("the commands", move || {
        let tokio = tokio::runtime::Builder::new_multi_thread().worker_threads(4).enable_all().build();
        let tokio = tokio.expect("the runtime starts");
        let node = tokio.block_on(builder.start(MemoryDisk::default().open())).expect("the node starts");

        // This thread is outside the runtime, so it wakes the node through the eventfd.
        let run = |command| {
            send_command.send(Command(command)).expect("the node runs");
            node.handle().wake();
            for _ in 0..3 {
                block_on(node.handle().inspect(|_| ())).expect("the node runs");
            }
            reported.recv().expect("the node runs")
        };

        let mut has_forced_take_over = false;
        for _ in 0..8 {
            for millis in 5..=25 {
                run(Box::new(move || thread::sleep(Duration::from_millis(millis))));
            }

            // This job waits for its own node, so in place it needs a take-over on a machine of any speed.
            let handle = node.handle().clone();
            let call_node = move || block_on(handle.inspect(|_| ())).expect("the node runs");
            has_forced_take_over |= run(Box::new(call_node));
        }

        assert!(has_forced_take_over);
        assert!(matches!(block_on(node.shutdown()), StopReason::Shutdown));
    });
}

#[test]
fn two_short_jobs_of_one_turn_both_run_in_place() {
    assert_eq!(run_in_one_turn([Command(Box::new(|| ())), Command(Box::new(|| ()))]), [true; 2]);
}

#[test]
fn job_that_hangs_in_place_does_not_hold_up_the_next_one() {
    let (resume, resumed) = channel();
    let first = Command(Box::new(move || resumed.recv_timeout(2 * TIMEOUT).expect("the second job runs")));
    let second = Command(Box::new(move || resume.send(()).expect("the first job waits")));
    assert!(run_in_one_turn([first, second]).contains(&true));
}

/// Returns whether each job has run in place, in the order of their ends.
fn run_in_one_turn(jobs: [Command; 2]) -> [bool; 2] {
    let (send_command, commands) = channel();
    let (results, reported) = channel();
    for job in jobs {
        send_command.send(job).expect("the receiver exists");
    }
    let setup = Setup::new(Settings::fixed(CLUSTER, ONE, [].into(), settings(ONE, &[])));
    let builder = Builder::<_, Tokio>::with_service(setup, Executor { commands, results });

    // The jobs of other tests count against the limit of half the workers.
    let tokio = tokio::runtime::Builder::new_multi_thread().worker_threads(16).enable_all().build();
    let tokio = tokio.expect("the runtime starts");
    let _node = tokio.block_on(builder.start(MemoryDisk::default().open())).expect("the node starts");
    [(); 2].map(|()| reported.recv_timeout(TIMEOUT).expect("the job ends"))
}
