//! The commands of a board, from any of its tasks.

use crate::mailbox::Mailbox;
use quorate::lock_service::Limited;
use quorate::{Application, Bounded, NodeId};
use quorate_radio::{CommandError, Members, Reader, Request, Response, StateOrLock, Subject, WithLocks};

/// Sends requests to a running [`Voter`](crate::Voter) or [`Client`](crate::Client). Both dereference to it.
pub struct Handle<A: Application> {
    pub(crate) mailbox: Mailbox<Request<A::Command>, Response<A::Reply>>,
}

impl<A: Application> Handle<A> {
    pub(crate) const fn new() -> Self {
        Self { mailbox: Mailbox::new() }
    }

    /// Applies a command on all members, once, and returns its reply.
    ///
    /// A board sends its commands one at a time, in order. Commands wait until the board runs. If the future
    /// is dropped, the command may still be sent until it times out. It never takes effect after a later
    /// command of this board, and with one exception not after it has
    /// [expired](crate::Timeouts::command_lifetime).
    ///
    /// A command first waits until the leader has capacity, and then for its reply. Each of the two waits
    /// times out after 28 heartbeats or 5 s, whichever is longer.
    ///
    /// # Errors
    /// No majority has answered in time, the leader was busy with other boards until the timeout, the command
    /// is invalid, or the board has stopped.
    pub async fn command(&self, command: A::Command) -> Result<A::Reply, CommandError> {
        match self.call(Request::Command(command)).await {
            Response::Applied(_, reply) => Ok(reply),
            other => Err(other.error()),
        }
    }

    /// Reads the state from the leader. The read is linearizable, and writes no flash.
    ///
    /// It waits for a heartbeat, and then takes a round trip for every 56 bytes. `buffer` needs the
    /// [`STATE_BYTES`](Bounded::STATE_BYTES) of the state, or the call does not compile.
    ///
    /// # Errors
    /// As [`command`](Self::command). [`Busy`](CommandError::Busy) also if a long state changes faster than
    /// it can be read, and [`Unreadable`](CommandError::Unreadable) if a later version is active.
    pub async fn read<const BYTES: usize>(&self, buffer: &mut [u8; BYTES]) -> Result<A, CommandError>
    where
        A: Bounded,
    {
        const { assert!(BYTES >= A::STATE_BYTES, "the buffer needs the `STATE_BYTES` of the state") };
        self.complete(Reader::new(Subject::State, buffer)).await?.into_state()
    }

    /// Reads the members from the leader, as [`read`](Self::read) does the state.
    ///
    /// # Errors
    /// As [`command`](Self::command).
    pub async fn members(&self) -> Result<Members, CommandError> {
        self.complete(Reader::new(Subject::Members, &mut [0; Reader::MEMBERS_BYTES])).await?.into_members()
    }

    /// Makes the [learner](crate::Membership::Learner) `id` a voter, and returns when that is committed. It
    /// is safe to repeat the call.
    ///
    /// # Errors
    /// [`NoMember`](CommandError::NoMember) if that board has not joined, and
    /// [`TooFewVoters`](CommandError::TooFewVoters) if it is off or has not caught up.
    /// [`FixedMembers`](CommandError::FixedMembers) without `CHANGES`. Or as [`command`](Self::command).
    pub async fn add_voter(&self, id: u64) -> Result<(), CommandError> {
        self.call(Request::AddVoter(NodeId::new(id))).await.members_changed()
    }

    /// Removes the voter or learner `id` for good, and returns when that is committed. It is safe to repeat
    /// the call. The `run` of that board returns [`Error::Removed`](crate::Error::Removed), so a board that
    /// removes itself may get [`Stopped`](CommandError::Stopped) here.
    ///
    /// A leader steps down first, so its removal pauses all commands for an election.
    ///
    /// # Errors
    /// [`NoMember`](CommandError::NoMember) if no member has had such a great ID,
    /// [`TooFewVoters`](CommandError::TooFewVoters) if no majority of the other voters answers, and
    /// [`Replacing`](CommandError::Replacing) during a replacement.
    /// [`FixedMembers`](CommandError::FixedMembers) without `CHANGES`. Or as [`command`](Self::command).
    pub async fn remove_member(&self, id: u64) -> Result<(), CommandError> {
        self.call(Request::RemoveMember(NodeId::new(id))).await.members_changed()
    }

    /// Activates the [version](quorate::State::VERSION) of this firmware, and returns when the leader has run
    /// its [migrations](quorate::State::migrate). From then on, no voter runs with older firmware. It is safe
    /// to repeat the call.
    ///
    /// The call first waits for half the timeout of a command, so that the leader notices a member that is
    /// off. Other calls of this board continue meanwhile.
    ///
    /// # Errors
    /// [`Outdated`](CommandError::Outdated) if a member is off or runs other firmware.
    /// [`NoUpgrade`](CommandError::NoUpgrade) if this board runs version 1, or a version that is active but
    /// not the latest. Or as [`command`](Self::command).
    pub async fn finish_upgrade(&self) -> Result<(), CommandError> {
        if A::VERSION > 1 {
            self.mailbox.delay_upgrade().await;
        }

        match self.call(Request::FinishUpgradeNow).await {
            Response::Upgraded => Ok(()),
            other => Err(other.error()),
        }
    }

    async fn complete<'b>(&self, mut reader: Reader<'b>) -> Result<Reader<'b>, CommandError> {
        while let Some(request) = reader.request() {
            reader.on_response(self.call(request).await)?;
        }
        Ok(reader)
    }

    pub(crate) async fn call(&self, request: Request<A::Command>) -> Response<A::Reply> {
        self.mailbox.call(request).await.unwrap_or(Response::Failed(CommandError::Stopped))
    }
}

impl<A: Application, L: Limited> Handle<WithLocks<A, L>> {
    /// Sends a [`command`](Self::command) to the state beside the locks.
    ///
    /// # Errors
    /// As [`command`](Self::command).
    pub async fn command_state(&self, command: A::Command) -> Result<A::Reply, CommandError> {
        self.command(StateOrLock::State(command)).await?.state().ok_or(CommandError::Invalid)
    }
}
