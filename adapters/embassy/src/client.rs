//! The task of a board without a copy of the state.

use crate::board::{Wake, exchange};
use crate::{Board, Handle, Radio, now};
use core::convert::Infallible;
use embedded_storage::nor_flash::NorFlash;
use quorate::Bounded;
use quorate_radio::{CommandError, Error, FRAME_BYTES, Flash, Sizes};

/// A board that sends commands to the voters of the state `A`. Its receiver is on only while it waits for a
/// reply.
///
/// A client uses flash only to count its boots. Two pages of 1 kB are enough.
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

    /// Runs the client, in one task. It returns only if it cannot start.
    ///
    /// The client finds the leader by broadcast, even if the leader is not among the `voters`. If the leader
    /// does not answer, the client asks the `voters` to relay its request.
    pub async fn run<R: Radio, F: NorFlash, const START: u32, const END: u32>(
        &self,
        board: Board<R, F, START, END>,
        voters: &[u64],
    ) -> Error<F::Error> {
        const { Board::<R, F, START, END>::check(Sizes::CLIENT) };
        let _running = self.handle.mailbox.start();
        let Err(error) = self.try_run(board, voters).await;
        error
    }

    /// See [`Handle::command`].
    ///
    /// # Errors
    /// As [`Handle::command`].
    pub fn command(&self, command: A::Command) -> impl Future<Output = Result<A::Reply, CommandError>> {
        self.handle.command(command)
    }

    /// See [`Handle::finish_upgrade`].
    ///
    /// # Errors
    /// As [`Handle::finish_upgrade`].
    pub fn finish_upgrade(&self) -> impl Future<Output = Result<(), CommandError>> {
        self.handle.finish_upgrade()
    }

    /// The handle, for a [`Lock`](crate::Lock).
    pub const fn handle(&self) -> &Handle<A> {
        &self.handle
    }

    /// Counts this boot in flash, and then runs the main loop of the client. Returns only if the start fails.
    async fn try_run<R: Radio, F: NorFlash, const START: u32, const END: u32>(
        &self,
        mut board: Board<R, F, START, END>,
        voters: &[u64],
    ) -> Result<Infallible, Error<F::Error>> {
        let options = Sizes::CLIENT.flash_options::<F>(board.config.cluster, board.config.id, START..END);
        let incarnation = Flash::open(board.flash, options)?.incarnation();
        let mut client =
            quorate_radio::Client::<A>::new(&board.config, incarnation, board.radio.phy(), voters)?;
        self.handle.mailbox.on_started(board.config.rng(incarnation));

        let mut frame = [0; FRAME_BYTES];
        loop {
            client.poll(now());
            self.handle.mailbox.respond(client.take_response());

            let receiver = client.receiver();
            match exchange(&mut board.radio, client.link(), receiver, &self.handle.mailbox, &mut frame).await
            {
                Wake::Frame(len) => client.receive(now(), frame.get_mut(..len).unwrap_or_default()),
                Wake::Request(request) => client.request(now(), request),
                Wake::Time => {}
            }
        }
    }
}
