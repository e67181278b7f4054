//! A driver that runs its jobs on the caller's thread.

use super::{Driver, Error, MemoryStore, Store};
use crate::{DurableMachine, Instant, NodeId, OwnedEvents};
use core::ops::{Deref, DerefMut};

/// A [`Driver`] with its store. [`step`](Self::step) takes the place of `poll` and `finish`.
///
/// The node handles no message and sees no time pass while the store blocks. So a leader does not notice
/// that its disk is slow, and loses its leadership only when a sync outlasts the election timeout.
#[derive(Debug)]
pub struct BlockingDriver<M, S = MemoryStore> {
    driver: Driver<M>,
    store: S,
}

impl<M: DurableMachine, S: Store> BlockingDriver<M, S> {
    /// Loads the store, and [starts](Driver::start) a node from its contents.
    ///
    /// # Errors
    /// The store cannot be read, its contents are damaged, or the settings are invalid.
    pub fn start(
        settings: &M::Settings,
        mut store: S,
        seed: u64,
        now: Instant,
    ) -> Result<Self, Error<S::Error>> {
        let contents = store.load().map_err(Error::Store)?;
        let driver = Driver::start(settings, contents, seed, now).map_err(Error::widen)?;
        Ok(Self { driver, store })
    }

    /// [Polls](Driver::poll) the node and runs its jobs, until none is left. Receive all waiting messages
    /// first, so that they share one sync.
    ///
    /// # Errors
    /// Those of [`Driver::poll`] and [`Driver::finish`]. The node stays stopped. After an error of
    /// [`Store::check`], the node is only paused: repeat the step after a while.
    pub fn step(
        &mut self,
        now: Instant,
        mut send: impl FnMut(NodeId, &[u8]),
        mut on_event: impl FnMut(M::Event<'_>),
    ) -> Result<(), Error<S::Error>> {
        self.store.check().map_err(Error::Store)?;
        while let Some(job) = self.driver.poll(now, &mut send, &mut on_event).map_err(Error::widen)? {
            self.driver.finish(now, job.run(&mut self.store))?;
            self.store.check().map_err(Error::Store)?;
        }
        Ok(())
    }

    /// As [`step`](Self::step), but returns at the first event. The loop can then read the machine or make a
    /// request at once. Call this until it returns `None`.
    ///
    /// # Errors
    /// As [`step`](Self::step).
    pub fn next_event(
        &mut self,
        now: Instant,
        mut send: impl FnMut(NodeId, &[u8]),
    ) -> Result<Option<M::OwnedEvent>, Error<S::Error>>
    where
        M: OwnedEvents,
    {
        // The loop ends as that of `step` does: only the result of a job causes further writes.
        loop {
            self.store.check().map_err(Error::Store)?;
            if let Some(event) = self.driver.next_event(now, &mut send).map_err(Error::widen)? {
                return Ok(Some(event));
            }

            let Some(job) = self.driver.next_job() else { return Ok(None) };
            self.driver.finish(now, job.run(&mut self.store))?;
        }
    }

    /// The store. A test restarts the node from a clone of a [`MemoryStore`].
    pub const fn store(&self) -> &S {
        &self.store
    }
}

impl<M, S> Deref for BlockingDriver<M, S> {
    type Target = Driver<M>;

    fn deref(&self) -> &Driver<M> {
        &self.driver
    }
}

impl<M, S> DerefMut for BlockingDriver<M, S> {
    fn deref_mut(&mut self) -> &mut Driver<M> {
        &mut self.driver
    }
}
