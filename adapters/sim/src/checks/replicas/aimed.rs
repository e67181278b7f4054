//! Scenarios with a fault at the moment at which it matters, which random faults seldom hit.

use super::scenarios::RESIGNATION_MICROS;
use super::{Cluster, SECOND};
use crate::checks::application::Checkable;
use crate::nodes::{Delay, Program};
use crate::{Check, ensure};
use futures_util::future::{join, join_all};
use quorate_node::replica::ErrorKind;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

impl<S: Checkable> Cluster<S> {
    pub(super) async fn try_aimed_fault(self: &Rc<Self>) -> Check {
        self.tasks.sleep(RESIGNATION_MICROS).await;
        let Some(leader) = self.leader().filter(|_| self.hosts.len() >= 3) else { return Ok(()) };
        let follower = (leader + 1) % self.hosts.len();
        match self.below(if self.settings.leases.drift_percent.is_some() { 9 } else { 5 }) {
            0 => self.try_silence_in_handshake(follower).await,
            1 => self.try_slow_renewals(follower, leader).await,
            2 => self.try_lock_request_in_doubt(follower).await,
            3 => self.try_expired_share(follower, leader).await,
            4 => self.try_repeated_attempts().await,
            5 | 6 => self.try_late_promises(leader).await,
            _ => self.try_unnoticed_transfer(leader, follower).await,
        }
    }

    /// A host accepts the connections of its peers, and loses power before it answers them.
    async fn try_silence_in_handshake(&self, at: usize) -> Check {
        self.crash(at, false, None);
        self.host(at).paused_until = self.now() + SECOND;
        self.tasks.sleep(SECOND - 1).await;
        self.crash(at, true, Some(self.now() + SECOND));
        Ok(())
    }

    /// The replies to the renewals of a lock are slow, and then end.
    async fn try_slow_renewals(&self, at: usize, other: usize) -> Check {
        let (holder, waiter) = (self.running(at)?, self.running(other)?);
        let Ok(guard) = holder.lock_with_ttl("slow", Duration::from_secs(3)).await.map(Arc::new) else {
            return Ok(());
        };
        self.on_granted("slow", 1, &guard)?;
        self.host(at).slow_disk = Delay { micros: SECOND * 2 / 5, until: self.now() + 4 * SECOND };
        self.tasks.sleep(2 * SECOND + self.below(SECOND)).await;
        self.isolate(at, self.now() + 5 * SECOND);
        waiter.lock("slow").await.map_or(Ok(()), |next| self.on_granted("slow", 1, &Arc::new(next)))
    }

    /// Some call for a lock times out, and the lease outlasts that.
    async fn try_lock_request_in_doubt(&self, at: usize) -> Check {
        let node = self.running(at)?;
        let cut = async {
            self.tasks.sleep(self.below(3_000)).await;
            self.isolate(at, self.now() + 5 * SECOND);
        };
        let request = self.tasks.within(30 * SECOND, node.lock_with_ttl("doubt", Duration::from_secs(20)));
        let (guard, ()) = join(request, cut).await;
        ensure(guard.is_some(), "a request for a free lock ends", || format!("n{}", at + 1))
    }

    /// One holder of a shared lock loses its lease, while an earlier and a later one keep theirs.
    async fn try_expired_share(&self, at: usize, other: usize) -> Check {
        let (node, other) = (self.running(at)?, self.running(other)?);
        let guards = [
            other.lock_shared("share").await,
            node.lock_shared("share").await,
            other.lock_shared("share").await,
        ];
        let [Ok(_), Ok(lost), Ok(_)] = &guards else { return Ok(()) };
        self.host(at).paused_until = self.now() + 13 * SECOND;
        self.tasks.sleep(13 * SECOND - 1).await;
        let result = other.command_under(lost, self.new_command()).await;
        let is_refused = result.as_ref().is_err_and(|error| error.kind() == ErrorKind::LockLost);
        ensure(is_refused, "no command is applied after its lock has passed on", || format!("{result:?}"))
    }

    /// Several attempts of the commands of a client are committed, and none is answered.
    async fn try_repeated_attempts(&self) -> Check {
        let Some(client) = self.long_timeout_client() else { return Ok(()) };
        self.lost_answers.set(3);
        let answers = join_all((0..8).map(|_| self.send_command(&client))).await;
        self.lost_answers.set(0);
        let failure = answers.into_iter().collect::<Result<Vec<_>, _>>()?.into_iter().find(Result::is_err);
        ensure(failure.is_none(), "a client repeats its commands", || format!("{failure:?}"))
    }

    /// The last promises for the lease of a leader reach it shortly before they end.
    async fn try_late_promises(self: &Rc<Self>, at: usize) -> Check {
        let timeout = self.settings.election_micros;
        self.cut(&|_, to| to == at, self.now() + timeout + self.below(timeout));
        self.tasks.sleep(timeout / 4).await;
        self.isolate(at, self.now() + 2 * SECOND);
        Rc::clone(self).read_after_successor(at).await
    }

    /// A leader hears nothing of the election that it has asked for.
    async fn try_unnoticed_transfer(self: &Rc<Self>, at: usize, successor: usize) -> Check {
        self.cut(&|_, to| to == at, self.now() + 2 * SECOND);
        self.running(at)?.node().transfer_leadership(self.running(successor)?.node().id());
        self.tasks.sleep(10_000).await;
        Rc::clone(self).read_after_successor(at).await
    }
}
