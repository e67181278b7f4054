//! The task of a board without a copy of the state.

use crate::board::{Wake, check_radio, exchange};
use crate::lease::LockLimits;
use crate::{Config, CryptoRng, Handle, Radio, Watchdog, now};
use core::ops::Deref;
use quorate::Bounded;
use quorate_radio::{ConfigError, FRAME_BYTES, Sizes};

/// A board that sends commands to the voters of the state `A`. Its receiver is on only while it waits for a
/// reply.
///
/// A client needs no flash, so it may sleep by switching its power off, however often.
pub struct Client<A: Bounded> {
    handle: Handle<A>,
}

impl<A: Bounded> Client<A> {
    /// A client that does not run yet.
    #[must_use]
    #[expect(clippy::new_without_default, reason = "it is made for a `static`")]
    pub const fn new() -> Self {
        const { _ = Sizes::of::<A, 1>() };
        Self { handle: Handle::new() }
    }

    /// Runs the client, in one task. It returns only if its settings are invalid. The fields of
    /// [`Board`](crate::Board) describe the hardware.
    ///
    /// The client finds the leader by broadcast, even if the leader is not among the `voters`. If the leader
    /// does not answer, the client asks the `voters` to relay its request.
    pub async fn run<R: Radio>(
        &self,
        config: &Config,
        mut radio: R,
        mut rng: impl CryptoRng,
        mut watchdog: impl Watchdog,
        voters: &[u64],
    ) -> ConfigError {
        const { check_radio::<R>() };
        let mailbox = &self.handle.mailbox;
        let _running = mailbox.start();
        if A::VERSION > 1 {
            mailbox.set_upgrade_delay(&config.timeouts(radio.phy(), voters.len()));
        }

        let mut client = match quorate_radio::Client::<A>::new(config, radio.phy(), &mut rng, voters) {
            Ok(client) => client,
            Err(error) => return error,
        };
        let limits = LockLimits::new(config, radio.phy(), voters.len(), &watchdog);
        mailbox.on_started(config.id, rng.next_u64(), limits);

        let mut frame = [0; FRAME_BYTES];
        loop {
            client.poll(now());
            mailbox.respond(client.take_response());

            let receiver = client.receiver();
            match exchange(&mut radio, &mut watchdog, client.link(), receiver, mailbox, &mut frame).await {
                Wake::Frame(len) => client.receive(now(), frame.get_mut(..len).unwrap_or_default()),
                Wake::Request(request) => client.request(now(), request),
                Wake::Time => {}
            }
        }
    }

    /// The handle, for a [`Lock`](crate::Lock).
    pub const fn handle(&self) -> &Handle<A> {
        &self.handle
    }
}

impl<A: Bounded> Deref for Client<A> {
    type Target = Handle<A>;

    fn deref(&self) -> &Handle<A> {
        &self.handle
    }
}
