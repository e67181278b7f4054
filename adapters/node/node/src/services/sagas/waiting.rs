//! The idle workers of one node, and its callers that wait for the end of a saga.
//!
//! One look at this node's copy of the table serves them all. If each of them read the table after each batch
//! of entries, thousands of them would delay the workers, so that still more callers wait. For
//! the same reason, one look checks only some of the awaited sagas, and further looks follow between
//! commands.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::join;

use super::{NodeHandle, Table, retry};
use crate::error::Error;
use crate::replica::ReplicaHandle;
use crate::sync::Monitor;

/// The most awaited sagas that one look checks.
const SAGAS_PER_LOOK: usize = 256;

/// The waiters of one node. Clones share them.
#[derive(Clone, derive_more::Debug)]
#[debug("Waiters({})", self.node.id())]
pub(super) struct Waiters {
    node: NodeHandle,
    state: Arc<Monitor<State>>,
}

/// Has one sender for each future of a caller. A look removes the senders of dropped futures.
#[derive(Default)]
struct State {
    /// The queues that have had workers. Their names are constants of the program.
    queues: BTreeMap<Bytes, Workers>,
    /// The callers that wait for the end of a saga, by its name.
    callers: BTreeMap<Bytes, Vec<oneshot::Sender<()>>>,
    /// The looks go round the names of `callers`. This is the last one that they have checked.
    checked_saga: Bytes,
    /// The number of names that are left of the round which began with the last change.
    unchecked_count: usize,
    /// A waiter may be able to continue, although the table has not changed.
    is_look_due: bool,
    has_stopped: bool,
}

/// The workers of one queue.
#[derive(Default)]
struct Workers {
    idle: VecDeque<oneshot::Sender<Reservation>>,
    reservations: usize,
    /// The ready steps at the last look, less those that this node may have claimed since.
    ready_steps: usize,
}

/// The right to claim one step. Drop it when the claim is answered.
///
/// A node has at most as many reservations as their queue has ready steps. Otherwise each idle worker would
/// answer each new step with a claim, and these would fill the log.
pub(super) struct Reservation {
    state: Arc<Monitor<State>>,
    queue: Bytes,
}

/// Ends all waits when the node drops the task that serves them.
struct Serving(Waiters);

impl Waiters {
    /// Spawns the task that serves the waiters. It ends with the node.
    pub(super) fn start(table: ReplicaHandle<Table>, node: NodeHandle) -> Self {
        let waiters = Self { node, state: Arc::default() };
        let serving = Serving(waiters.clone());
        waiters.node.tasks().spawn(Box::pin(serving.run(table)));
        waiters
    }

    /// Waits until the table has a step that no other worker of this node is claiming. Workers are served in
    /// the order of their arrival. Fails if the node has stopped.
    pub(super) async fn reserve(&self, queue: &Bytes) -> Result<Reservation, Error> {
        // A worker that does not wait for a look sends its claim in the same entry as its last result.
        let is_reserved = self.state.update(|state| state.workers(queue).try_reserve());
        if is_reserved {
            return Ok(Reservation { state: Arc::clone(&self.state), queue: queue.clone() });
        }

        self.wait(|state, worker| state.workers(queue).idle.push_back(worker)).await
    }

    /// Returns once the saga has ended or is missing. The copy may be behind. Fails if the node has stopped.
    pub(super) async fn until_not_running(&self, saga: &Bytes) -> Result<(), Error> {
        self.wait(|state, caller| {
            state.callers.entry(saga.clone()).or_default().push(caller);
            state.begin_round();
        })
        .await
    }

    async fn wait<T>(&self, register: impl FnOnce(&mut State, oneshot::Sender<T>)) -> Result<T, Error> {
        let (sender, receiver) = oneshot::channel();
        self.state.update(move |state| {
            if !state.has_stopped {
                register(state, sender);
                state.is_look_due = true;
            }
        });

        match receiver.await {
            Ok(value) => Ok(value),
            Err(oneshot::Canceled) => Err(self.node.stopped().await.into()),
        }
    }

    /// Lets the waiters continue whose steps are ready, or whose sagas are not running.
    fn look(&self, table: &Table) {
        let mut workers = Vec::new();
        let mut callers = Vec::new();
        let mut is_round_open = false;
        self.state.update_quietly(|state| {
            workers = state.take_workers(table);
            callers = state.take_callers(|saga| table.is_running(saga));
            is_round_open = state.unchecked_count > 0;
        });
        if is_round_open {
            self.state.update(|state| state.is_look_due = true);
        }

        // The lock is free by now, because the reservation of a worker that has just left is dropped here.
        for (queue, worker) in workers {
            let _ = worker.send(Reservation { state: Arc::clone(&self.state), queue });
        }
        for caller in callers {
            let _ = caller.send(());
        }
    }
}

impl Serving {
    async fn run(self, table: ReplicaHandle<Table>) {
        let Waiters { node, state } = &self.0;
        let waiters = self.0.clone();
        let on_change = move |table: &Table| {
            waiters.state.update_quietly(State::begin_round);
            waiters.look(table);
            // Returning `None` makes `wait_for` call this closure again after the next change.
            None::<()>
        };
        let waiters = self.0.clone();
        let look = move |table: &Table| waiters.look(table);

        let follow_table = retry(node, || table.wait_for(on_change.clone()));
        let follow_waiters = async {
            // The loop ends with the node.
            loop {
                state.until(|state| std::mem::take(&mut state.is_look_due).then_some(())).await;
                let _ = retry(node, || table.read_stale(look.clone())).await;
            }
        };
        let _ = join(follow_table, follow_waiters).await;
    }
}

impl State {
    fn workers(&mut self, queue: &Bytes) -> &mut Workers {
        self.queues.entry(queue.clone()).or_default()
    }

    /// Takes the idle workers for which a step is ready, and counts a reservation for each.
    fn take_workers(&mut self, table: &Table) -> Vec<(Bytes, oneshot::Sender<Reservation>)> {
        let mut taken = Vec::new();
        for (queue, workers) in &mut self.queues {
            workers.idle.retain(|worker| !worker.is_canceled());

            workers.ready_steps = table.ready_steps(queue);
            let unreserved_steps = workers.ready_steps.saturating_sub(workers.reservations);
            let count = unreserved_steps.min(workers.idle.len());
            workers.reservations += count;
            taken.extend(workers.idle.drain(..count).map(|worker| (queue.clone(), worker)));
        }
        taken
    }

    /// Makes the next looks check each awaited saga once more.
    fn begin_round(&mut self) {
        self.unchecked_count = self.callers.len();
    }

    /// Checks the next sagas of the round, and takes the callers of those that are not running.
    fn take_callers(&mut self, is_running: impl Fn(&Bytes) -> bool) -> Vec<oneshot::Sender<()>> {
        let count = self.unchecked_count.min(SAGAS_PER_LOOK);
        self.unchecked_count -= count;

        let later = self.callers.range::<Bytes, _>((Bound::Excluded(&self.checked_saga), Bound::Unbounded));
        let earlier = self.callers.range::<Bytes, _>(..=&self.checked_saga);
        let sagas = Vec::from_iter(later.chain(earlier).take(count).map(|(saga, _)| saga.clone()));

        let mut taken = Vec::new();
        for saga in sagas {
            let Some(callers) = self.callers.get_mut(&saga) else { continue };
            callers.retain(|caller| !caller.is_canceled());
            if !is_running(&saga) {
                taken.append(callers);
            }
            if callers.is_empty() {
                self.callers.remove(&saga);
            }
            self.checked_saga = saga;
        }
        taken
    }
}

impl Workers {
    /// Counts a reservation, if a step is ready for it and no other worker has waited longer.
    fn try_reserve(&mut self) -> bool {
        let has_step = self.idle.is_empty() && self.reservations < self.ready_steps;
        if has_step {
            self.reservations += 1;
        }
        has_step
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.state.update(|state| {
            if state.has_stopped {
                return;
            }

            let workers = state.workers(&self.queue);
            workers.reservations -= 1;
            workers.ready_steps = workers.ready_steps.saturating_sub(1);
            // A worker may give up its claim without any entry, and then its step is still ready.
            let has_idle_workers = !workers.idle.is_empty();
            state.is_look_due |= has_idle_workers;
        });
    }
}

impl Drop for Serving {
    fn drop(&mut self) {
        let stopped = State { has_stopped: true, ..State::default() };
        drop(self.0.state.update(|state| std::mem::replace(state, stopped)));
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn round_checks_each_saga_once_in_looks_of_bounded_size() {
        let mut state = State { checked_saga: "5".into(), ..State::default() };
        let mut receivers = Vec::new();
        for number in 0..600 {
            let (caller, receiver) = oneshot::channel();
            state.callers.insert(number.to_string().into(), vec![caller]);
            receivers.push(receiver);
        }

        state.begin_round();
        let checks = Cell::new(0);
        let is_running = |saga: &Bytes| {
            checks.update(|count| count + 1);
            !saga.ends_with(b"7")
        };
        let looks = [(); 4].map(|()| (state.take_callers(is_running).len(), checks.take()));
        assert_eq!(looks.map(|(_, checks)| checks), [256, 256, 88, 0]);
        assert_eq!((looks.iter().map(|(taken, _)| taken).sum::<usize>(), state.callers.len()), (60, 540));
    }
}
