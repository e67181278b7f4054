//! Requests of boards, their responses, and the bytes of both.

use crate::frame::{put_numbers, take_numbers};
use crate::{Chunk, MAX_COMMAND_BYTES, Subject};
use core::fmt;
use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::replicated::Call;
use quorate::{Application, Index, Instant, NodeId};
use serde::{Deserialize, Serialize};

/// A request to the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Request<C> {
    /// Applies a command.
    Command(C),
    /// Asks for the last entry that has caused a notification, such as the grant of a lock. Writes nothing.
    LastNotification,
    /// Asks whether the sender's ID is greater than that of any member so far. Only a
    /// [`Member`](crate::Member) sends it.
    IsNew,
    /// Makes the sender a member. Only a [`Member`](crate::Member) sends this request. The leader answers
    /// only if it refuses, or if a spare has its final role.
    Join {
        /// The member that the sender replaces; `None` for a learner.
        replaces: Option<NodeId>,
        /// The version of the sender's firmware.
        firmware: u8,
    },
    /// Activates the version of the sender's firmware, if all members run that version.
    FinishUpgrade,
    /// Asks for a chunk. Only a [`Reader`](crate::Reader) makes this request.
    Read {
        /// What is read.
        subject: Subject,
        /// The number of earlier requests of the same read.
        number: u32,
    },
    /// Logs the call without a command, which writes a value of the cluster. Only a
    /// [`Member`](crate::Member) sends this request.
    WriteValue,
    /// Makes a learner a voter.
    AddVoter(NodeId),
    /// Removes a voter or a learner for good.
    RemoveMember(NodeId),
    /// [`FinishUpgrade`](Self::FinishUpgrade) from a host that has waited for
    /// [`Timeouts::upgrade_delay`](crate::Timeouts::upgrade_delay) itself. It is sent as that request.
    #[doc(hidden)]
    #[serde(skip)]
    FinishUpgradeNow,
}

/// The response to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Response<R> {
    /// The command was applied by this entry of the log, with this reply.
    Applied(Index, R),
    /// No entry after this one has caused a notification, as far as the responding member knows.
    LastNotification(Index),
    /// The answer to [`Request::IsNew`] or [`Request::Join`].
    Joining(Result<(), JoinRefusal>),
    /// The request has no result.
    Failed(CommandError),
    /// The version of the sender of [`Request::FinishUpgrade`] is active, and is the latest one.
    Upgraded,
    /// The answer to [`Request::Read`].
    Chunk(Chunk),
    /// The change of [`Request::AddVoter`] or [`Request::RemoveMember`] is committed.
    MembersChanged,
}

impl<R> Response<R> {
    /// The error for a caller that has expected another response.
    pub const fn error(&self) -> CommandError {
        if let Self::Failed(error) = self { *error } else { CommandError::Invalid }
    }

    /// The result of [`Request::AddVoter`] or [`Request::RemoveMember`].
    ///
    /// # Errors
    /// The [error](Self::error) of any other response than [`MembersChanged`](Self::MembersChanged).
    pub const fn members_changed(&self) -> Result<(), CommandError> {
        if let Self::MembersChanged = self { Ok(()) } else { Err(self.error()) }
    }
}

/// The reason why a board cannot join.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum JoinRefusal {
    /// Its ID is or was that of a member.
    IdUsed,
    /// A member has or had a greater ID.
    IdTooSmall,
    /// The cluster has no capacity for another member.
    ClusterFull,
    /// Its firmware is older than the active version.
    Outdated,
    /// The member that it shall replace has answered since the request.
    MemberRuns,
    /// The board that it shall replace is no member.
    NoMember,
    /// It shall replace a learner, and the replacement of a voter is unfinished.
    VoterMissing,
}

/// The reason why a command or a read has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "defmt", derive(defmt::Format))]
#[non_exhaustive]
pub enum CommandError {
    /// No majority has answered in time. The command may still take effect, once: before the next command of
    /// this board, and with one exception before it [expires](crate::Timeouts::command_lifetime).
    TimedOut,
    /// The command has had no effect: a member cannot decode or store it.
    Invalid,
    /// This board has stopped. A command that it had begun may take effect.
    Stopped,
    /// The command has had no effect: the leader has served other boards until the timeout. A read also fails
    /// in this way if the state changes faster than it can be read.
    Busy,
    /// The command has had no effect: the log has used all of its 2³² indexes or terms.
    Exhausted,
    /// The request has had no effect. A command needs a version that is not active, or an upgrade cannot be
    /// finished, because a member is off or runs other firmware.
    Outdated,
    /// The state or the reply does not decode as the caller's type. A command has taken effect, as whatever
    /// the members have decoded from its bytes.
    Unreadable,
    /// The caller of an upgrade runs the first release, or an older one than a member. Nothing was finished.
    NoUpgrade,
    /// The members were not changed: the voters have no `CHANGES`.
    FixedMembers,
    /// The members were not changed: the named board is no member.
    NoMember,
    /// The members were not changed: no majority of the new voters answers, the new voter has not caught up,
    /// or no voter would remain.
    TooFewVoters,
    /// The member was not removed: a spare has begun to replace a member, and has not finished.
    Replacing,
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::TimedOut => {
                "no majority has answered, and a command may have taken effect: check the other boards"
            }
            Self::Invalid => {
                "a member cannot decode the command: check its firmware, and the attributes of serde"
            }
            Self::Busy => {
                "the leader was busy with other boards, and the command has had no effect: repeat it"
            }
            Self::Exhausted => "the log has reached its last index or term: set up a new cluster",
            Self::Outdated => {
                "the version is not active: run its firmware on all members, and finish the upgrade"
            }
            Self::Unreadable => {
                "the answer does not decode: use the type of the release that the members run"
            }
            Self::NoUpgrade => "this firmware has no upgrade to finish: call from the latest release",
            Self::FixedMembers => "the members are fixed: set `CHANGES` on all voters",
            Self::NoMember => "the board is no member: check its ID, and let a new one join as a learner",
            Self::TooFewVoters => "too few of the new voters answer: switch them on, and let them catch up",
            Self::Replacing => "a replacement is unfinished: start a spare, and wait until it has joined",
            Self::Stopped => "this board has stopped: see the error that its task has returned",
        })
    }
}

impl core::error::Error for CommandError {}

/// A [`Head`], and then a [`Request`] or a [`Response`].
///
/// A head alone is a *hello*, which asks the leader for an index and a stamp. As a response, it is an
/// *invitation* to send the request with the index and the stamp that it names.
pub(crate) type Packet = heapless::Vec<u8, { 48 + MAX_COMMAND_BYTES }>;

/// The start of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) call: Call,
    /// The time of the invitation, on the clock of the leader that has applied the entry `call.since`.
    pub(crate) stamp: Instant,
}

impl Head {
    /// A stamp is sent in steps of about a millisecond, rounded down.
    const STAMP_SHIFT: u32 = 10;

    /// Returns true if the invitation was made before `time`, however its stamp was rounded.
    pub(crate) const fn is_stamped_before(&self, time: Instant) -> bool {
        self.stamp.as_micros() >> Self::STAMP_SHIFT < time.as_micros() >> Self::STAMP_SHIFT
    }

    #[inline(never)]
    pub(crate) fn packet(&self) -> Packet {
        let Call { client, number, since } = self.call;
        let stamp = self.stamp.as_micros() >> Self::STAMP_SHIFT;

        let mut packet = Packet::new();
        // Encoding cannot fail, because a packet always has space for four numbers.
        let _ = put_numbers(&[client, number, since.get(), stamp], &mut packet);
        packet
    }

    /// Decodes the head, and advances `packet` past it.
    pub(crate) fn take(packet: &mut &[u8]) -> Result<Self, Malformed> {
        let mut numbers = [0; 4];
        take_numbers(&mut numbers, packet)?;

        let [client, number, since, stamp] = numbers;
        let call = Call { client, number, since: Index::new(since) };
        Ok(Self { call, stamp: Instant::from_micros(stamp << Self::STAMP_SHIFT) })
    }
}

/// Encodes the version that a request needs, and then the request. Older firmware can read the version even
/// if it cannot decode the request.
pub(crate) fn put_request<A: Application>(
    request: &Request<A::Command>,
    sink: &mut impl Sink,
) -> Result<(), BufferFull> {
    let version = match request {
        Request::Command(command) => A::version_of(command),
        Request::FinishUpgrade | Request::FinishUpgradeNow => A::VERSION,
        Request::LastNotification
        | Request::IsNew
        | Request::Join { .. }
        | Request::Read { .. }
        | Request::WriteValue
        | Request::AddVoter(_)
        | Request::RemoveMember(_) => 1,
    };
    sink.put(&[version])?;
    codec::encode(request, sink)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn head_has_golden_bytes() {
        let call = Call { client: 31, number: 300, since: Index::new(5) };
        let head = Head { call, stamp: Instant::from_micros(9 * 1_024) };
        assert_eq!(head.packet(), [31, 0xAC, 2, 5, 9]);
        assert_eq!(Head::take(&mut &head.packet()[..]), Ok(head));
    }
}
