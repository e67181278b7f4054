//! The loop that runs a client on a port.

use crate::clock::Clock;
use crate::connection::{Connection, Received};
use crate::error::Heard;
use crate::{CommandError, Config, Error, Members, Port, WithLocks};
use getrandom::{SysRng, rand_core::UnwrapErr};
use quorate::lock_service::Limited;
use quorate::{Bounded, Instant};
use quorate_radio::{Client, FRAME_BYTES, FrameSource, Reader, Request, Response, StateOrLock, Subject};
use std::io;
use std::time::Duration;

/// A client of the boards that run the state `A`.
///
/// If the port fails, the gateway opens it again for each attempt of a request. A command that continues in
/// this way still takes effect once.
pub struct Gateway<'v, A: Bounded> {
    client: Client<'v, A>,
    config: Config,
    port: Port,
    /// The open port, or the reason why it is closed.
    connection: io::Result<Connection>,
    counters: Counters,
    pub(crate) clock: Clock,
}

/// The events of a gateway since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counters {
    /// Dropped runs of bytes that were damaged, or were no frame.
    pub noise: u64,
    /// Dropped frames that arrived between two requests.
    pub stale: u64,
    /// Dropped frames that name another cluster.
    pub other_cluster: u64,
    /// Dropped frames of this cluster with another key.
    pub other_key: u64,
    /// Times that the port was opened again after a failure.
    pub reconnects: u64,
    /// The frames that were sent, and the replies of the cluster.
    pub link: quorate_radio::Counters,
}

impl<'v, A: Bounded> Gateway<'v, A> {
    /// Opens the port, and sends nothing yet. `config` has the settings of the boards, and an ID that no
    /// board or other gateway uses.
    ///
    /// The gateway finds the leader by broadcast. If the leader does not answer, the `voters` relay.
    ///
    /// # Errors
    /// The settings are invalid, or the port cannot be opened.
    pub fn open(config: Config, port: Port, voters: &'v [u64]) -> Result<Self, Error> {
        // The generator of the operating system does not fail once it has worked.
        getrandom::u64().map_err(|error| Error::Random(error.into()))?;
        let client =
            Client::new(&config, port.phy(), &mut UnwrapErr(SysRng), voters).map_err(Error::InvalidConfig)?;

        let connection = Connection::open(&port);
        if let Err(cause) = connection {
            return Err(Error::Disconnected { port, cause });
        }
        Ok(Self { client, config, port, connection, counters: Counters::default(), clock: Clock::system() })
    }

    /// Applies a command on all members, once, and returns its reply.
    ///
    /// The call waits for the leader's invitation and then for the reply, each up to the
    /// [timeout of a request](Port::phy). The time for which the host is suspended counts.
    ///
    /// # Errors
    /// The [`Error`] tells whether the command may have taken effect.
    pub fn command(&mut self, command: A::Command) -> Result<A::Reply, Error> {
        match self.call(Request::Command(command))? {
            Response::Applied(_, reply) => Ok(reply),
            other => Err(other.error().into()),
        }
    }

    /// Reads the state from the leader. The read is linearizable, and writes no flash.
    ///
    /// # Errors
    /// As [`command`](Self::command). [`Busy`](CommandError::Busy) also if a long state changes faster than
    /// it can be read, and [`Unreadable`](CommandError::Unreadable) if it does not decode as an `A`.
    pub fn read(&mut self) -> Result<A, Error> {
        let mut buffer = vec![0; A::STATE_BYTES];
        Ok(self.complete(Reader::new(Subject::State, &mut buffer))?.into_state()?)
    }

    /// Reads the members from the leader, as [`read`](Self::read) does the state.
    ///
    /// # Errors
    /// As [`command`](Self::command).
    pub fn members(&mut self) -> Result<Members, Error> {
        let mut buffer = [0; Reader::MEMBERS_BYTES];
        Ok(self.complete(Reader::new(Subject::Members, &mut buffer))?.into_members()?)
    }

    /// Makes the learner `id` a voter, and returns when that is committed. It is safe to repeat the call.
    ///
    /// # Errors
    /// The [`CommandError`] with which the leader refuses the change. Or as [`command`](Self::command).
    pub fn add_voter(&mut self, id: u64) -> Result<(), Error> {
        Ok(self.call(Request::AddVoter(quorate::NodeId::new(id)))?.members_changed()?)
    }

    /// Removes the voter or learner `id` for good, and returns when that is committed. It is safe to repeat
    /// the call.
    ///
    /// # Errors
    /// As [`add_voter`](Self::add_voter).
    pub fn remove_member(&mut self, id: u64) -> Result<(), Error> {
        Ok(self.call(Request::RemoveMember(quorate::NodeId::new(id)))?.members_changed()?)
    }

    /// Activates the [version](quorate::State::VERSION) of `A`. From then on, no voter runs with older
    /// firmware. The call first waits for half a timeout, and is safe to repeat.
    ///
    /// # Errors
    /// [`Outdated`](CommandError::Outdated) if a member is off or runs older firmware.
    /// [`NoUpgrade`](CommandError::NoUpgrade) if `A` has version 1, or is older than the firmware of a
    /// member. Or as [`command`](Self::command).
    pub fn finish_upgrade(&mut self) -> Result<(), Error> {
        match self.call(Request::FinishUpgrade)? {
            Response::Upgraded => Ok(()),
            other => Err(other.error().into()),
        }
    }

    /// The counters at the end of the last call.
    #[must_use]
    pub const fn counters(&self) -> Counters {
        self.counters
    }

    fn complete<'b>(&mut self, mut reader: Reader<'b>) -> Result<Reader<'b>, Error> {
        while let Some(request) = reader.request() {
            reader.on_response(self.call(request)?)?;
        }
        Ok(reader)
    }

    fn call(&mut self, request: Request<A::Command>) -> Result<Response<A::Reply>, Error> {
        // The client would ignore old replies. But old frames would delay it, and hide why it times out.
        let stale = self.receive(Duration::ZERO);
        self.counters.stale += stale.len() as u64;

        let mut heard = Heard::default();
        let response = self.exchange(request, &mut heard);
        self.counters.link = *self.client.link().counters();

        let Response::Failed(timeout @ (CommandError::TimedOut | CommandError::Busy)) = response else {
            return Ok(response);
        };
        match &self.connection {
            Ok(_) => Err(heard.explain(timeout)),
            Err(cause) => {
                let cause = io::Error::new(cause.kind(), cause.to_string());
                Err(Error::Disconnected { port: self.port.clone(), cause })
            }
        }
    }

    /// Runs the client until the request has a response, which may be its timeout.
    fn exchange(&mut self, request: Request<A::Command>, heard: &mut Heard) -> Response<A::Reply> {
        let mut now = (self.clock.now)();
        self.client.request(now, request);

        loop {
            self.client.poll(now);
            if let Some(response) = self.client.take_response() {
                return response;
            }
            self.transmit(now);

            let wait = self.client.receiver().until.map_or(Duration::MAX, |until| until.since(now));
            let frames = self.receive(wait.min(self.clock.longest_wait));
            now = (self.clock.now)();

            for frame in frames {
                let source = self.on_frame(now, frame);
                heard.on_frame(source);
            }
        }
    }

    fn on_frame(&mut self, now: Instant, frame: Received) -> FrameSource {
        // An empty frame counts as noise too. `of` gets a copy, because it decrypts in place.
        let mut frame = frame.unwrap_or_default();
        let source = FrameSource::of(&mut frame.clone(), &self.config);
        match source {
            FrameSource::Cluster => self.client.receive(now, &mut frame),
            FrameSource::OtherKey => self.counters.other_key += 1,
            FrameSource::OtherCluster(_) => self.counters.other_cluster += 1,
            FrameSource::Noise => self.counters.noise += 1,
            // A socket receives its own broadcasts.
            FrameSource::Own => {}
        }
        source
    }

    /// Sends a frame if one is due, and opens the port for it if necessary.
    fn transmit(&mut self, now: Instant) {
        let Some(transmission) = self.client.link().transmit(now, FRAME_BYTES) else { return };

        if self.connection.is_err() {
            self.connection = Connection::open(&self.port);
            self.counters.reconnects += u64::from(self.connection.is_ok());
        }
        if let Ok(connection) = &self.connection {
            let sent = connection.send(transmission.frame());
            if let Err(cause) = sent {
                self.connection = Err(cause);
            }
        }

        // A failure counts as a lost frame. So the retries of the client pace those of the port, and no frame
        // stays queued for the next connection.
        transmission.sent(now);
    }

    /// Waits up to `timeout` for frames. Closes a port that has failed.
    fn receive(&mut self, timeout: Duration) -> Vec<Received> {
        if let Ok(connection) = &mut self.connection {
            match connection.receive(timeout) {
                Ok(frames) => return frames,
                Err(cause) => self.connection = Err(cause),
            }
        }

        std::thread::sleep(timeout);
        Vec::new()
    }
}

impl<A: Bounded, L: Bounded + Limited> Gateway<'_, WithLocks<A, L>> {
    /// Sends a [`command`](Self::command) to the state beside the locks.
    ///
    /// # Errors
    /// As [`command`](Self::command).
    pub fn command_state(&mut self, command: A::Command) -> Result<A::Reply, Error> {
        let reply = self.command(StateOrLock::State(command))?;
        Ok(reply.state().ok_or(CommandError::Invalid)?)
    }
}
