//! Real clients, which outlive the processes of their hosts.

use super::runtime::{self, SimulatedIo};
use super::{Simulated, Site};
use quorate::Instant;
use quorate_driver::Clock;
use quorate_driver::replica::{ClientBuilder, ClientHandle, Error, StateMachine};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;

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
        let time = self.tasks.clock();
        let clock = Clock::new(move || Instant::from_micros(time()));
        let seed = self.rng.borrow_mut().next_u64();

        let mut connect = pin!(builder.connect());
        let (connected, launched) = runtime::start(clock, seed, connect.as_mut());
        if let Some(launched) = launched {
            let mut driver = launched(SimulatedIo::of_client(self, at));
            self.tasks.spawn(None, poll_fn(move |context| driver.poll(context)));
        }

        let client = match connected {
            Poll::Ready(client) => client?,
            Poll::Pending => connect.await?,
        };
        Ok(ClientHandle::clone(&client))
    }
}
