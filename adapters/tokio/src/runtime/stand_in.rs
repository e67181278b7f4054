//! Keeps a node running while the application's tasks block its runtime.
//!
//! One blocking call can stop a node although other workers are idle: its worker may be the one that polled
//! the sockets and the timers, or may have the node's task as its next one. A thread for each node would
//! prevent that, but each call would cross threads twice. So the node is a task for as long as its timer is
//! punctual.
//!
//! One *watchdog* thread looks at all nodes of the process. It moves an overdue node to a *stand-in*: a
//! thread with a private runtime. The node returns once the application's runtime is punctual again.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{io, thread};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use quorate_node::Drivable;
use tokio::runtime::{Builder, Handle};
use tokio::time::{Instant, sleep};

use super::turns::{self, Owner, Slot, TokioEventLoop};

/// The time between two looks of the watchdog.
const PERIOD: Duration = Duration::from_millis(25);
/// A runtime is punctual while its timers are late by less than this.
const TOLERANCE: Duration = Duration::from_millis(50);
/// The number of punctual periods in a row after which a node returns to its runtime.
const RECOVERY_PERIODS: u32 = 10;

/// Moves its node if that is overdue. Returns true while there is a node to watch.
type Watch = Box<dyn FnMut() -> bool + Send>;

struct Watchdog {
    watches: Vec<Watch>,
    /// The thread ends with the last watch.
    is_running: bool,
}

static WATCHDOG: Mutex<Watchdog> = Mutex::new(Watchdog { watches: Vec::new(), is_running: false });

/// Returns the task of a node on the current runtime. A runtime with one thread gets no stand-in, because its
/// clock may be paused.
pub(super) fn run_watched<N: Drivable>(mut event_loop: TokioEventLoop<N>) -> BoxFuture<'static, ()> {
    let is_multi_thread = event_loop.io_mut().is_multi_thread();
    let slot = Slot::new(event_loop);
    if is_multi_thread {
        let watched = Arc::clone(&slot);
        let application = Handle::current();
        add_watch(Box::new(move || look_at(&watched, &application)));
    }
    turns::run(Owner(slot)).boxed()
}

fn add_watch(watch: Watch) {
    let mut watchdog = watchdog();
    watchdog.watches.push(watch);
    // After a failure, the next node tries again.
    if !watchdog.is_running {
        watchdog.is_running =
            thread::Builder::new().name("quorate-watchdog".into()).spawn(keep_watch).is_ok();
    }
}

fn keep_watch() {
    // Bounded by the lives of the nodes.
    loop {
        thread::sleep(PERIOD);
        let mut watchdog = watchdog();
        watchdog.watches.retain_mut(|watch| watch());
        if watchdog.watches.is_empty() {
            watchdog.is_running = false;
            return;
        }
    }
}

fn watchdog() -> MutexGuard<'static, Watchdog> {
    WATCHDOG.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The [`Watch`] of a node. If no stand-in can be started, the next look tries again.
fn look_at<N: Drivable>(slot: &Arc<Slot<N>>, application: &Handle) -> bool {
    let is_overdue = match slot.try_lock().as_deref_mut() {
        Some(Some(event_loop)) => event_loop.io_mut().was_due_before(Instant::now() - TOLERANCE),
        Some(None) => return false,
        None => false,
    };
    !is_overdue || start_stand_in(Arc::clone(slot), application.clone()).is_err()
}

fn start_stand_in<N: Drivable>(slot: Arc<Slot<N>>, application: Handle) -> io::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let stand_in = move || runtime.block_on(stand_in(&slot, &application));
    thread::Builder::new().name("quorate-stand-in".into()).spawn(stand_in).map(drop)
}

async fn stand_in<N: Drivable>(overdue: &Slot<N>, application: &Handle) {
    let Some(mut event_loop) = overdue.take() else { return };
    event_loop.io_mut().move_here();
    let slot = Slot::new(event_loop);
    application.spawn(return_when_punctual(Owner(Arc::clone(&slot))));

    // The calls that the node spawns belong to the application, and have to outlive this runtime.
    let _application = application.enter();
    turns::run(Owner(slot)).await;
}

/// The task of a node that is away. So the node still stops when the application's runtime is dropped.
async fn return_when_punctual<N: Drivable>(owner: Owner<N>) {
    let mut punctual_periods = 0;
    while punctual_periods < RECOVERY_PERIODS {
        let began = Instant::now();
        sleep(PERIOD).await;
        punctual_periods = if began.elapsed() < PERIOD + TOLERANCE { punctual_periods + 1 } else { 0 };
    }

    if let Some(mut event_loop) = owner.0.take() {
        event_loop.io_mut().move_here();
        run_watched(event_loop).await;
    }
}
