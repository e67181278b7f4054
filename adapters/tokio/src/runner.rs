//! Runs a machine with the inputs that it waits for.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use quorate::Instant;
use quorate_driver::storage_thread::Completion;
use quorate_driver::{Budget, Drained, Engine, Inputs, StopReason};
use tokio::sync::mpsc;
use tokio::time::{Sleep, sleep};
use tracing::debug;

use crate::handle::{Control, Driven, QueuedRequest, ReplySender};
use crate::transport::dial::Dialers;
use crate::transport::stream::ReceivedFrames;

/// Real time for which a paused clock waits for the threads of a node. A sync on a busy disk takes seconds.
const MAX_HOLD: Duration = Duration::from_secs(5);

/// The clock of tokio, which a test may pause.
#[derive(Clone, Copy)]
pub(crate) struct Clock(tokio::time::Instant);

impl Clock {
    pub(crate) fn start() -> Self {
        Self(tokio::time::Instant::now())
    }

    pub(crate) fn now(self) -> Instant {
        Instant::default().after(self.0.elapsed())
    }
}

/// Runs the machine until the node stops.
pub(crate) async fn run<M: Driven>(
    mut engine: Engine<M, ReplySender<M>, Dialers>,
    mut inbox: Inbox<M>,
) -> StopReason {
    loop {
        let began_at = tokio::time::Instant::now();
        match step(&mut engine, &mut inbox) {
            Ok(Drained::Fully) => {
                // A paused clock jumps to the next timer when all tasks wait, though a thread or a socket has
                // work for them.
                let held_since = began_at.elapsed().is_zero().then(std::time::Instant::now);
                while held_since.is_some_and(|since| since.elapsed() < MAX_HOLD) {
                    let is_busy = engine.is_busy();
                    tokio::task::yield_now().await;
                    if is_busy { std::thread::yield_now() } else { break }
                }
                inbox.fill(engine.deadline(), engine.budget()).await;
            }
            // More outputs follow, but other tasks of the runtime and new inputs come first.
            Ok(Drained::Partially) => {
                tokio::task::yield_now().await;
                let budget = engine.budget();
                _ = poll_fn(|context| Poll::Ready(inbox.poll_fill(context, budget))).await;
            }
            Err(reason) => {
                debug!("the machine stops: {reason}");
                engine.stop(&reason, inbox.close(reason.clone()));
                return reason;
            }
        }
    }
}

fn step<M: Driven>(
    engine: &mut Engine<M, ReplySender<M>, Dialers>,
    inbox: &mut Inbox<M>,
) -> Result<Drained, StopReason> {
    let drained = engine.step(inbox.clock.now(), &mut inbox.inputs)?;
    if inbox.has_storage_stopped() {
        return Err(StopReason::Panicked("the storage thread panicked".into()));
    }
    Ok(drained)
}

/// The inputs of a machine, and the channels that they arrive on.
pub(crate) struct Inbox<M: Driven> {
    inputs: Inputs<M, ReplySender<M>, ReceivedFrames>,
    receivers: InboxReceivers<M>,
    clock: Clock,
    timer: Pin<Box<Sleep>>,
    /// Time of the timer. `None` if it has fired or was never set.
    wake_at: Option<Instant>,
}

/// Receivers of all inputs.
pub(crate) struct InboxReceivers<M: Driven> {
    pub(crate) completions: mpsc::Receiver<Completion>,
    pub(crate) frames: mpsc::Receiver<ReceivedFrames>,
    pub(crate) control: mpsc::Receiver<Control<M>>,
    pub(crate) requests: mpsc::Receiver<QueuedRequest<M>>,
}

impl<M: Driven> Inbox<M> {
    pub(crate) fn new(clock: Clock, receivers: InboxReceivers<M>) -> Self {
        let timer = Box::pin(sleep(Duration::ZERO));
        Self { inputs: Inputs::default(), receivers, clock, timer, wake_at: None }
    }

    /// Waits for inputs or the deadline, then collects all inputs that have arrived.
    async fn fill(&mut self, deadline: Option<Instant>, budget: Budget) {
        self.set_timer(deadline);
        poll_fn(|context| self.poll_fill(context, budget)).await;
    }

    /// Returns `true` if the storage thread has ended and all its results were collected.
    fn has_storage_stopped(&self) -> bool {
        self.receivers.completions.is_closed() && self.receivers.completions.is_empty()
    }

    /// Rejects further requests, and returns those that the machine has not seen.
    fn close(self, reason: StopReason) -> Vec<QueuedRequest<M>> {
        let InboxReceivers { mut control, mut requests, .. } = self.receivers;
        let mut unseen = self.inputs.requests;
        requests.close();
        control.close();
        while let Ok(request) = requests.try_recv() {
            unseen.push(request);
        }
        // `recv` also waits for senders that have a place already. Without a receiver, they would wait for an answer for
        // ever. The node does not wait for them: they keep their places for as long as nobody polls them.
        tokio::spawn(async move {
            while let Some(request) = requests.recv().await {
                request.reject(reason.clone());
            }
        });
        tokio::spawn(async move { while control.recv().await.is_some() {} });
        unseen
    }

    fn poll_fill(&mut self, context: &mut Context<'_>, budget: Budget) -> Poll<()> {
        let Budget { completions, frames, requests } = budget;
        let (receivers, inputs) = (&mut self.receivers, &mut self.inputs);
        let mut any = false;
        if self.wake_at.is_some() && self.timer.as_mut().poll(context).is_ready() {
            self.wake_at = None;
            any = true;
        }
        any |= fill(context, &mut receivers.completions, &mut inputs.completions, completions);
        any |= fill(context, &mut receivers.control, &mut inputs.control, completions);
        if frames > 0 {
            any |= fill(context, &mut receivers.frames, &mut inputs.frames, frames);
        }
        any |= fill(context, &mut receivers.requests, &mut inputs.requests, requests);
        any |= self.has_storage_stopped();
        if any { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Sets the timer, unless it fires before the deadline anyway. Most deadlines are postponed before they
    /// are reached, and an early wake-up is harmless.
    fn set_timer(&mut self, deadline: Option<Instant>) {
        let Some(deadline) = deadline else { return };
        if self.wake_at.is_some_and(|wake_at| wake_at <= deadline) {
            return;
        }
        if let Some(at) = self.clock.0.checked_add(Duration::from_micros(deadline.as_micros())) {
            self.timer.as_mut().reset(at);
            self.wake_at = Some(deadline);
        }
    }
}

/// Moves up to `limit` inputs to `into`. Returns `true` if there were any.
fn fill<T>(context: &mut Context<'_>, from: &mut mpsc::Receiver<T>, into: &mut Vec<T>, limit: usize) -> bool {
    matches!(from.poll_recv_many(context, into, limit), Poll::Ready(count) if count > 0)
}
