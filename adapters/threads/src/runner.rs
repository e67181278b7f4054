//! Runs a machine with the inputs that it waits for.

use quorate::Instant;
use quorate_driver::storage_thread::Completion;
use quorate_driver::sync::atomic::{AtomicBool, Ordering};
use quorate_driver::sync::{self, Arc};
use quorate_driver::{Budget, Clock, Control, Drained, Driven, Engine, Inputs, Notify, Receiver, StopReason};
use tracing::debug;

use crate::handle::{QueuedRequest, ReplySender};
use crate::transport::dial::Dialers;
use crate::transport::stream::ReceivedFrames;

/// Runs the machine until the node stops.
pub(crate) fn run<M: Driven>(
    mut engine: Engine<M, ReplySender<M>, Dialers>,
    mut inbox: Inbox<M>,
) -> StopReason {
    loop {
        match step(&mut engine, &mut inbox) {
            Ok(Drained::Fully) => inbox.fill(engine.deadline(), engine.budget()),
            // More outputs follow, but new inputs come first.
            Ok(Drained::Partially) => _ = inbox.try_fill(engine.budget()),
            Err(reason) => {
                debug!("the machine stops: {reason}");
                engine.stop(&reason, inbox.close());
                return reason;
            }
        }
    }
}

fn step<M: Driven>(
    engine: &mut Engine<M, ReplySender<M>, Dialers>,
    inbox: &mut Inbox<M>,
) -> Result<Drained, StopReason> {
    if inbox.is_killed() {
        return Err(StopReason::Killed);
    }
    let drained = engine.step(inbox.clock.now(), &mut inbox.inputs)?;
    if inbox.has_storage_stopped() {
        return Err(StopReason::Panicked("the storage thread panicked".into()));
    }
    Ok(drained)
}

/// The inputs of a machine, and the mailboxes that they arrive in. All mailboxes wake the same [`Notify`].
pub(crate) struct Inbox<M: Driven> {
    pub(crate) inputs: Inputs<M, ReplySender<M>, ReceivedFrames>,
    pub(crate) completions: Receiver<Completion>,
    pub(crate) frames: Receiver<ReceivedFrames>,
    pub(crate) control: Receiver<Control<M>>,
    pub(crate) requests: Receiver<QueuedRequest<M>>,
    pub(crate) notify: Arc<Notify>,
    pub(crate) killed: Arc<AtomicBool>,
    pub(crate) clock: Clock,
}

impl<M: Driven> Inbox<M> {
    /// Waits for inputs or the deadline, then collects all inputs that have arrived.
    fn fill(&mut self, deadline: Option<Instant>, budget: Budget) {
        let deadline = deadline.and_then(|deadline| self.clock.timer(deadline));
        // Bounded by the deadline and the inputs. Senders notify after they have added an input, so none is
        // missed.
        while !self.try_fill(budget) && !self.is_killed() && !self.has_storage_stopped() {
            if deadline.is_some_and(|deadline| deadline <= sync::Instant::now()) {
                return;
            }
            self.notify.wait(deadline);
        }
    }

    /// Collects all inputs that have arrived. Returns `true` if there were any.
    fn try_fill(&mut self, budget: Budget) -> bool {
        let Budget { completions, frames, requests } = budget;
        let inputs = &mut self.inputs;
        let taken = self.completions.recv_many(&mut inputs.completions, completions)
            + self.frames.recv_many(&mut inputs.frames, frames)
            + self.control.recv_many(&mut inputs.control, completions)
            + self.requests.recv_many(&mut inputs.requests, requests);
        taken > 0
    }

    /// Returns `true` if the node must stop as in a crash.
    fn is_killed(&self) -> bool {
        self.killed.load(Ordering::Acquire)
    }

    /// Returns `true` if the storage thread has ended and all its results were collected.
    fn has_storage_stopped(&self) -> bool {
        self.completions.is_disconnected()
    }

    /// Rejects further requests, and returns those that the machine has not seen.
    fn close(mut self) -> Vec<QueuedRequest<M>> {
        // Rule node.stop.requests: A node that stops accepts no more requests, so that none is lost.
        self.requests.close();
        let mut unseen = std::mem::take(&mut self.inputs.requests);
        self.requests.recv_many(&mut unseen, usize::MAX);
        unseen
    }
}
