//! Sessions, which execute each command once and in order (Raft 8, thesis 6.3).

use super::{Call, CallStatus, LogOperation};
use crate::codec::{
    self, BufferFull, EncodingError, Malformed, Sink, decode, decode_numbers, encode, encode_numbers,
};
use crate::id::name;
use crate::space::{List, Window};
use crate::{EntryMeta, Index, Space, Timestamp};
use core::fmt::Debug;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

name! {
    /// Identifies a session: the index of the entry that opened it, so it is never reused.
    SessionId, "s"
}
name! {
    /// The number of a command in its session, from 1.
    Sequence, "#"
}

/// Two [`Call`]s of a client are ordered by their numbers only if the numbers differ by at most this much. A
/// client that restarts continues at a random number, so a more distant number may belong to an earlier run.
const MAX_CALL_GAP: u64 = 256;

/// The reply to a command, kept until the client acknowledges it.
#[derive(Clone, Debug)]
pub(super) struct CachedReply<R> {
    /// `None` if the command was skipped.
    pub(super) reply: Option<R>,
    pub(super) index: Index,
    pub(super) time: Timestamp,
}

/// The session of a node, or the stored form of a [`LastCall`].
#[derive(Debug)]
struct Session<R: Debug, S: Space, const REPLIES: usize> {
    id: SessionId,
    /// A random number chosen by the client. A repeated request with the same number returns this session
    /// instead of opening another.
    client_id: u64,
    /// The last entry that used this session. The least recently used session is removed when a new one needs
    /// space.
    last_used: Index,
    /// The client has received all replies up to this number.
    acknowledged: Sequence,
    /// The replies after `acknowledged`, without gaps.
    replies: S::Queue<CachedReply<R>, REPLIES>,
}

impl<R: Debug, S: Space, const REPLIES: usize> Session<R, S, REPLIES> {
    fn cached_replies(&self) -> impl Iterator<Item = &CachedReply<R>> {
        (0..self.replies.len()).filter_map(|at| self.replies.get(at))
    }
}

/// The last applied [`Call`] of a client.
///
/// It is stored as a [`Session`], so that both profiles have one list and one format of snapshots. Only
/// [`read`](Self::read) and [`store`](Self::store) know which field of the session holds what.
struct LastCall {
    call: Call,
    applied_at: Index,
}

impl LastCall {
    fn read<R: Debug, S: Space, const REPLIES: usize>(session: &Session<R, S, REPLIES>) -> Self {
        let number = session.acknowledged.0.wrapping_add(1);
        let call = Call { client: session.client_id, number, since: Index::new(session.id.0) };
        Self { call, applied_at: session.last_used }
    }

    fn store<R: Debug, S: Space, const REPLIES: usize>(self, reply: Option<R>) -> Session<R, S, REPLIES> {
        let mut session = Session::<R, S, REPLIES> {
            id: SessionId(self.call.since.get()),
            client_id: self.call.client,
            last_used: self.applied_at,
            acknowledged: Sequence(self.call.number - 1),
            replies: Default::default(),
        };
        let cached = CachedReply { reply, index: self.applied_at, time: Timestamp::default() };
        let fits = session.replies.push_back(cached).is_ok();
        assert!(fits, "a session holds a reply");
        session
    }
}

/// All sessions, oldest first. Part of the replicated state.
#[derive(Debug)]
pub(super) struct Sessions<R: Debug, S: Space, const SESSIONS: usize, const REPLIES: usize> {
    list: S::Items<Session<R, S, REPLIES>, SESSIONS>,
}

impl<R: Debug, S: Space, const SESSIONS: usize, const REPLIES: usize> Default
    for Sessions<R, S, SESSIONS, REPLIES>
{
    fn default() -> Self {
        Self { list: Default::default() }
    }
}

/// The relation of a command to the earlier ones of its session.
pub(super) enum Dedup<R> {
    /// The next command, which has to be executed.
    New,
    /// An executed command, with its cached reply.
    Executed(CachedReply<R>),
    /// An earlier command of the session is missing.
    Gap,
    /// The command is not executed: either its reply was acknowledged already, or the cache has no space for
    /// that reply.
    OutOfRange,
    /// The session was evicted, or never opened.
    SessionExpired,
}

impl<R, S, const SESSIONS: usize, const REPLIES: usize> Sessions<R, S, SESSIONS, REPLIES>
where
    R: Clone + Debug + Serialize + DeserializeOwned + 'static,
    S: Space,
{
    /// Opens a session, or returns the one that this client has opened before. If there are too many, the
    /// least recently used one is removed.
    pub(super) fn open(&mut self, client_id: u64, index: Index) -> SessionId {
        if let Some(session) = self.list.iter_mut().find(|session| session.client_id == client_id) {
            session.last_used = index;
            return session.id;
        }

        if self.list.len() == SESSIONS {
            let oldest = self.list.iter().enumerate().min_by_key(|(_, session)| session.last_used);
            let oldest_position = oldest.map_or(0, |(position, _)| position);
            self.list.remove(oldest_position);
        }

        let id = SessionId(index.get());
        let session = Session {
            id,
            client_id,
            last_used: index,
            acknowledged: Sequence(0),
            replies: Default::default(),
        };
        let fits = self.list.push(session).is_ok();
        assert!(fits, "the oldest session was removed");
        id
    }

    /// Releases unused memory.
    #[cfg(feature = "alloc")]
    pub(super) fn shrink_to_fit(&mut self) {
        self.list.shrink_to_fit();
        for session in self.list.iter_mut() {
            session.replies.shrink_to_fit();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    pub(super) fn contains(&self, id: SessionId) -> bool {
        self.list.iter().any(|session| session.id == id)
    }

    pub(super) fn find_by_client(&self, client_id: u64) -> Option<SessionId> {
        self.list.iter().find(|session| session.client_id == client_id).map(|session| session.id)
    }

    /// Classifies a command by its sequence number: as the next one of its session, as already executed, or
    /// as one that must not be executed now. Operations other than `Apply` count as new.
    pub(super) fn deduplicate<C>(&self, operation: &LogOperation<C>) -> Dedup<R> {
        let &LogOperation::Apply { session: id, sequence, acknowledged: acknowledged_by_sender, .. } =
            operation
        else {
            return Dedup::New;
        };

        // The replies of an evicted session are gone, so its commands cannot be told from repeated ones.
        // Rule session.expired: A command of an expired session is rejected.
        let Some(session) = self.list.iter().find(|session| session.id == id) else {
            return Dedup::SessionExpired;
        };

        let acknowledged = session.acknowledged.max(acknowledged_by_sender);
        let last_executed = Sequence(session.acknowledged.0 + session.replies.len() as u64).max(acknowledged);
        // Rule session.acknowledged: A command whose reply was acknowledged is not executed again.
        if sequence <= acknowledged || sequence.0 - acknowledged.0 > REPLIES as u64 {
            return Dedup::OutOfRange;
        }

        // The cache starts with the reply after `session.acknowledged`.
        let offset = usize::try_from(sequence.0 - session.acknowledged.0 - 1).unwrap_or(usize::MAX);
        match session.replies.get(offset) {
            Some(cached) => Dedup::Executed(cached.clone()),
            // Rule session.order: The commands of a session are executed in order.
            None if sequence == last_executed.next() => Dedup::New,
            None => Dedup::Gap,
        }
    }

    /// Records that a session was used, and deletes the replies that its client has received.
    pub(super) fn record_use(&mut self, id: SessionId, acknowledged: Sequence, index: Index) {
        let Some(session) = self.list.iter_mut().find(|session| session.id == id) else { return };
        session.last_used = index;

        while session.acknowledged < acknowledged && !session.replies.is_empty() {
            session.replies.pop_front();
            session.acknowledged = session.acknowledged.next();
        }
        session.acknowledged = session.acknowledged.max(acknowledged);
    }

    pub(super) fn cache_reply(&mut self, id: SessionId, cached: CachedReply<R>) {
        let Some(session) = self.list.iter_mut().find(|session| session.id == id) else { return };
        let fits = session.replies.push_back(cached).is_ok();
        assert!(fits, "a command beyond the cache of its session is not executed");
    }

    /// Decides whether a call is new, applied or stale, by comparing it with the last call of its client.
    ///
    /// The list of sessions is ordered by last use.
    pub(super) fn call_status(&self, call: &Call) -> CallStatus<'_, R> {
        let session = self.list.iter().find(|session| session.client_id == call.client);
        let is_new = if let Some(session) = session {
            let LastCall { call: last, applied_at } = LastCall::read(session);
            if let Some(cached) = session.replies.get(0)
                && call.number == last.number
            {
                return CallStatus::Applied(cached.index, cached.reply.as_ref());
            }

            // Rule call.gap: Only numbers that are close show the order of two calls.
            let is_number_just_ahead = call.number > last.number && call.number - last.number <= MAX_CALL_GAP;
            // Rule call.later: A call follows one that its client had given up only if both its number and
            // its index `since` are later.
            let is_later = is_number_just_ahead && call.since >= last.since;

            // The call is also new if `since` covers the last call, which it would have replaced.
            is_later || call.since >= applied_at
        } else {
            // Sessions are evicted only from a full list. Each evicted session was last used before the
            // oldest remaining session.
            let oldest = if self.list.len() == SESSIONS { self.list.first() } else { None };
            // Rule call.floor: A call without a session is refused if a removed session may have applied it.
            oldest.is_none_or(|oldest| call.since >= oldest.last_used)
        };

        if is_new && call.number > 0 { CallStatus::New } else { CallStatus::Stale }
    }

    /// See [`Replicated::last_call`](super::Replicated::last_call).
    pub(super) fn last_call(&self, client: u64) -> Option<(u64, usize)> {
        let (older, session) =
            self.list.iter().enumerate().find(|(_, session)| session.client_id == client)?;
        let free = SESSIONS - self.list.len();
        Some((LastCall::read(session).call.number, free + older))
    }

    /// Records an applied call in a new session. The new session replaces the client's previous session, or
    /// else the least recently used one if the list is full.
    pub(super) fn record_call(&mut self, call: &Call, reply: Option<R>, entry: EntryMeta) {
        let previous = self.list.iter().position(|session| session.client_id == call.client);
        if previous.is_some() || self.list.len() == SESSIONS {
            self.list.remove(previous.unwrap_or(0));
        }

        let last = LastCall { call: *call, applied_at: entry.index.to_log() };
        let fits = self.list.push(last.store(reply)).is_ok();
        assert!(fits, "a session was removed");
    }

    /// Checks that each cached reply can be decoded from a snapshot.
    pub(super) fn check_replies(&self) -> Result<(), EncodingError> {
        for session in self.list.iter() {
            for cached in session.cached_replies() {
                if let Some(reply) = &cached.reply {
                    codec::round_trip_as_stored(codec::Plain, reply)?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        encode(&(self.list.len() as u64), sink)?;

        for session in self.list.iter() {
            let Session { id, client_id, last_used, acknowledged, replies } = session;
            encode_numbers(&[id.0, *client_id, last_used.get(), acknowledged.0, replies.len() as u64], sink)?;

            for cached in session.cached_replies() {
                encode(&cached.reply, sink)?;
                encode_numbers(&[cached.index.get(), cached.time.as_micros()], sink)?;
            }
        }
        Ok(())
    }

    /// Replaces all sessions with those that [`write_snapshot`](Self::write_snapshot) encoded.
    pub(super) fn load_snapshot(&mut self, input: &mut &[u8]) -> Result<(), Malformed> {
        self.list.clear();

        for _ in 0..decode::<u64>(input)? {
            let [id, client_id, last_used, acknowledged, reply_count] = decode_numbers(input)?;
            // `deduplicate` adds these two numbers, so a snapshot in which their sum overflows is rejected.
            acknowledged.checked_add(reply_count).ok_or(Malformed::Content)?;

            let session = Session {
                id: SessionId(id),
                client_id,
                last_used: Index::new(last_used),
                acknowledged: Sequence(acknowledged),
                replies: Default::default(),
            };
            self.list.push(session).map_err(|_| Malformed::Content)?;
            let Some(session) = self.list.last_mut() else { return Err(Malformed::Content) };

            for _ in 0..reply_count {
                let reply = decode(input)?;
                let [index, time] = decode_numbers(input)?;
                let cached =
                    CachedReply { reply, index: Index::new(index), time: Timestamp::from_micros(time) };
                // Rule session.snapshot: A snapshot holds the cached replies, so a later retry is not
                // executed.
                session.replies.push_back(cached).map_err(|_| Malformed::Content)?;
            }
        }
        Ok(())
    }
}
