//! Requests of a board, one at a time, which it repeats until it has a response.
//!
//! Each request has a greater number than all earlier ones of its board, also across boots. It is the number
//! of the command in the board's session (Raft 8), so a command takes effect once, whichever members get it.

use crate::config::{Timing, micros};
use crate::{BoardLink, Config, ConfigError, MessageKind, Phy, Receiver};
use core::fmt;
use quorate::{Application, Index, Instant, NodeId, Rng, codec};
use serde::{Deserialize, Serialize};

/// Attempts that only the leader answers. After them, every other one asks a single member to forward it.
const LEADER_ATTEMPTS: u32 = 8;

/// A request to the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request<C> {
    /// Applies a command.
    Command(C),
    /// Asks whether the application has had something to tell, such as a lock that was passed on. Writes
    /// nothing.
    LastNotification,
    /// Asks whether the sender's ID is greater than that of any member so far. Only a
    /// [`Member`](crate::Member) sends it.
    IsNew,
    /// Makes the sender a member. Only a [`Member`](crate::Member) sends it, and only a refusal answers it.
    Join {
        /// The voter whose place the sender takes; `None` for a learner.
        replaces: Option<NodeId>,
    },
}

/// The response to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response<R> {
    /// The command was applied by this entry of the log, with this reply.
    Applied(Index, R),
    /// No entry after this one has caused a notification, as far as the responding member knows.
    LastNotification(Index),
    /// The answer to [`Request::IsNew`] or [`Request::Join`].
    Joining(Result<(), JoinRefusal>),
    /// The request has no result.
    Failed(CommandError),
}

/// The reason why a board cannot join.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinRefusal {
    /// Its ID is or was that of a member.
    IdUsed,
    /// A member has or had a greater ID.
    IdTooSmall,
    /// The cluster has no place for another member.
    NoRoom,
}

/// The reason why a command has no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "defmt", derive(defmt::Format))]
pub enum CommandError {
    /// No majority has answered in time. The command may still take effect, once, and only before the next
    /// one.
    TimedOut,
    /// The command has had no effect: a member cannot decode or store it.
    Invalid,
    /// This board has stopped. A command that it had begun may take effect.
    Stopped,
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::TimedOut => {
                "no majority has answered, and the command may have taken effect: check the other boards"
            }
            Self::Invalid => {
                "a member cannot decode the command: check its firmware, and the attributes of serde"
            }
            Self::Stopped => "this board has stopped: see the error that its task has returned",
        })
    }
}

impl core::error::Error for CommandError {}

/// The pending request of a board, and when to repeat it.
pub(crate) struct Caller<A: Application> {
    number: u64,
    state: Call<A>,
    /// In microseconds.
    round_trip: u64,
    timeout: u64,
    rng: Rng,
}

enum Call<A: Application> {
    Idle,
    Pending { request: Request<A::Command>, attempts: u32, retry_at: Instant, expires_at: Instant },
    Answered(Response<A::Reply>),
}

impl<A: Application> Caller<A> {
    pub(crate) const fn new(incarnation: u32, timing: &Timing, seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        // Rule radio.client.erased: An erased board does not get the replies of its former self. An
        // incarnation still has more numbers than its flash has writes.
        let number = (incarnation as u64) << 32 | rng.next() >> 33;
        Self {
            number,
            state: Call::Idle,
            round_trip: timing.round_trip,
            timeout: timing.request_timeout,
            rng,
        }
    }

    pub(crate) fn request(&mut self, now: Instant, request: Request<A::Command>) {
        self.number += 1;
        let expires_at = now.after(micros(self.timeout));
        self.state = Call::Pending { request, attempts: 0, retry_at: now, expires_at };
    }

    /// The number, the request and the count of its earlier attempts, if one is due.
    pub(crate) fn poll(&mut self, now: Instant) -> Option<(u64, &Request<A::Command>, u32)> {
        if matches!(self.state, Call::Pending { expires_at, .. } if expires_at <= now) {
            self.state = Call::Answered(Response::Failed(CommandError::TimedOut));
        }
        let Call::Pending { request, attempts, retry_at, .. } = &mut self.state else { return None };
        if now < *retry_at {
            return None;
        }
        // The wait grows slowly, since most attempts fail by chance. Boards that began together do not stay
        // so.
        let wait = self.round_trip * u64::from(2 + *attempts / 4);
        *retry_at = now.after(micros(wait + self.rng.below(wait / 4)));
        *attempts += 1;
        Some((self.number, request, *attempts - 1))
    }

    pub(crate) fn on_response(&mut self, number: u64, response: Response<A::Reply>) {
        // Rule radio.client.number: A response to an earlier request does not answer this one.
        if number == self.number && self.deadline().is_some() {
            self.state = Call::Answered(response);
        }
    }

    pub(crate) fn take_response(&mut self) -> Option<Response<A::Reply>> {
        match core::mem::replace(&mut self.state, Call::Idle) {
            Call::Answered(response) => return Some(response),
            other @ (Call::Idle | Call::Pending { .. }) => self.state = other,
        }
        None
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        if let Call::Pending { retry_at, expires_at, .. } = self.state {
            Some(retry_at.min(expires_at))
        } else {
            None
        }
    }
}

/// A board that sends commands, and has no copy of the state. Run it like a [`Member`](crate::Member).
pub struct Client<'c, A: Application> {
    caller: Caller<A>,
    link: BoardLink,
    members: &'c [u64],
}

impl<'c, A: Application> Client<'c, A> {
    /// A client in its `incarnation`, which [`Flash`](crate::Flash) counts. It finds the leader by itself,
    /// and asks `members` only if it cannot reach that.
    ///
    /// # Errors
    /// The settings contradict each other.
    pub fn new(config: &Config, incarnation: u32, phy: Phy, members: &'c [u64]) -> Result<Self, ConfigError> {
        let ((link, timing), mut rng) =
            (config.link(incarnation, phy, members.len()), config.rng(incarnation));
        Ok(Self {
            caller: Caller::new(incarnation, &timing, rng.next()),
            link: BoardLink::new(link, rng.next())?,
            members,
        })
    }

    /// Starts a request, and gives up the pending one.
    pub fn request(&mut self, now: Instant, request: Request<A::Command>) {
        self.caller.request(now, request);
    }

    /// Takes in a frame.
    pub fn receive(&mut self, now: Instant, frame: &mut [u8]) {
        let reply = self.link.receive(now, frame).filter(|received| received.kind == MessageKind::Reply);
        if let Some(Ok((number, response))) = reply.map(|reply| codec::decode_exact(reply.message)) {
            self.caller.on_response(number, response);
        }
    }

    /// Queues the request if it is due.
    pub fn poll(&mut self, now: Instant) {
        let Some((number, request, attempt)) = self.caller.poll(now) else { return };
        let put = |buffer: &mut crate::MessageBuffer<'_>| codec::encode(&(number, request), buffer);
        let turn = (attempt as usize / 2).checked_rem(self.members.len());
        match turn
            .and_then(|turn| self.members.get(turn))
            .filter(|_| attempt >= LEADER_ATTEMPTS && attempt % 2 == 1)
        {
            Some(&member) => self.link.enqueue(now, NodeId::new(member), MessageKind::Request, put),
            None => self.link.broadcast(now, MessageKind::Request, put),
        };
    }

    /// The response to the last request, once.
    pub fn take_response(&mut self) -> Option<Response<A::Reply>> {
        self.caller.take_response()
    }

    /// The link, whose frames the caller sends.
    pub const fn link(&mut self) -> &mut BoardLink {
        &mut self.link
    }

    /// The time of the next call, and whether to listen until then. A client listens only for a response.
    #[must_use]
    pub fn receiver(&self) -> Receiver {
        let until = self.caller.deadline().into_iter().chain(self.link.deadline()).min();
        Receiver { is_on: self.caller.deadline().is_some(), until }
    }
}
