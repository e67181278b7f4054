//! Lets a follower learn of commits at once, for as long as somebody waits on that follower.
//!
//! A leader delays the notice of a commit, unless it knows that a follower waits. Only the host of the
//! follower knows its watches and other waiters. So the follower sends a `Forward` without operations, which
//! asks for a notice of each of the next commits. The request ends by itself, and a follower without waiters
//! costs no message. A lost request only leaves the usual delay in place until the next request.

use super::Replicated;
use super::output::ReplicatedPlan;
use crate::application::Application;
use crate::space::HeapOnly;
use crate::{Index, Space};

/// A request covers this many entries after the end of the leader's log. The follower renews the request
/// after half of them.
pub(super) const AWAITED_ENTRIES: u64 = 64;

/// The requests of a follower to its present leader.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NoticeRequests {
    /// No further request is needed until the follower's log has reached this index.
    renew_at: Index,
    /// The host has reported a waiter since the last poll.
    pub(super) is_awaited: bool,
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// On a follower with a waiter, asks for commit notices, unless its last request covers the next entries.
    pub(super) fn plan_notice_request(&mut self) -> Option<ReplicatedPlan<A>> {
        let is_leader = self.is_leader();
        let requests = self.notice_requests.get_mut().filter(|requests| requests.is_awaited)?;
        requests.is_awaited = false;

        let last = self.raft.last_entry().index;
        if is_leader || last < requests.renew_at {
            return None;
        }
        let to = self.leader_route.leader?;
        requests.renew_at = last.forward(AWAITED_ENTRIES / 2);
        Some(ReplicatedPlan::Forward { to, from: 0, until: 0 })
    }
}
