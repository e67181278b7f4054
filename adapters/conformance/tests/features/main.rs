//! The features of a replica work together in a crate that has only public items.
//!
//! Each scenario is written once. It runs on tokio and on threads, with a state in memory and one in redb,
//! and makes its requests through the handle of a node and through a `Client`.

mod states;

use std::panic::resume_unwind;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

/// Only a defect makes a scenario last this long.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(300);

#[path = "."]
mod on_tokio {
    use quorate_tokio as library;
    use quorate_tokio::Tokio as Runtime;
    use std::sync::LazyLock;

    mod scenarios;

    fn wait<F: Future>(call: F) -> F::Output {
        static RUNTIME: LazyLock<tokio::runtime::Runtime> =
            LazyLock::new(|| tokio::runtime::Runtime::new().expect("threads start"));
        RUNTIME.block_on(call)
    }

    fn events(mut watch: library::Watch<u64>) -> impl Iterator<Item = crate::states::Event> {
        std::iter::repeat_with(move || wait(watch.next()))
    }
}

#[path = "."]
mod on_threads {
    use quorate_threads as library;
    use quorate_threads::Threads as Runtime;
    // These calls block, and a watch is an iterator.
    use std::convert::{identity as wait, identity as events};

    #[allow(clippy::duplicate_mod, reason = "the same code has to compile for both runtimes")]
    mod scenarios;
}

/// Fails instead of hanging if a call never returns.
fn run(scenario: fn()) {
    let (running, ended) = mpsc::channel::<()>();
    let thread = thread::spawn(move || {
        let _running = running;
        scenario();
    });

    assert_ne!(ended.recv_timeout(SCENARIO_TIMEOUT), Err(RecvTimeoutError::Timeout), "a call hangs");
    if let Err(panic) = thread.join() {
        resume_unwind(panic);
    }
}
