//! Real clients, which outlive the processes of their hosts.

use super::{Simulated, Site, runtime};
use quorate::Instant;
use quorate_node::Clock;
use quorate_node::replica::{ClientBuilder, ClientHandle, Error, StateMachine};
use std::rc::Rc;

impl Site {
    /// Starts a client that shares the network of a host, and waits until a node serves it.
    ///
    /// # Errors
    /// Those of [`ClientBuilder::connect`].
    pub async fn connect<S: StateMachine>(
        self: &Rc<Self>,
        at: usize,
        builder: ClientBuilder<S, Simulated>,
    ) -> Result<ClientHandle<S>, Error> {
        let client = self.start_client(at, builder.connect()).await?;
        Ok(ClientHandle::clone(&client))
    }

    /// The same for the future with which any kind of client connects.
    pub async fn start_client<T>(&self, at: usize, connect: impl Future<Output = T>) -> T {
        let time = self.tasks.clock();
        let clock = Clock::new(move || Instant::from_micros(time()));
        let seed = self.rng.borrow_mut().next_u64();
        runtime::start_client(at, clock, seed, connect).await
    }
}
