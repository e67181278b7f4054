//! Nodes and clients that compete for locks, and send commands under them.

use super::clients::is_passing;
use super::programs::Handle;
use super::{Cluster, Path, SECOND};
use crate::checks::application::Checkable;
use crate::{Check, ensure};
use quorate_node::replica::{ErrorKind, LockGuard};
use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

/// Short enough to end during a fault.
const TTL: Duration = Duration::from_millis(800);
const PERMITS: usize = 2;

/// A guard, while it exists.
pub(super) struct Grant {
    name: &'static str,
    max_holders: usize,
    guard: Weak<LockGuard>,
}

impl<S: Checkable> Cluster<S> {
    pub(super) async fn use_lock(&self, handle: &Handle<S>) -> Check {
        let (name, max_holders) =
            self.choose(&[("fence", 1), ("fence", 1), ("pool", 1), ("pool", PERMITS), ("pool", usize::MAX)]);
        let request = async {
            match max_holders {
                1 => handle.lock_with_ttl(name, TTL).await,
                PERMITS => handle.semaphore(name, PERMITS as u32).await,
                _ => handle.lock_shared(name).await,
            }
        };
        let guard = match self.tasks.within(self.choose(&[100, 5_000, 3 * SECOND]), request).await {
            Some(Ok(guard)) => Arc::new(guard),
            Some(Err(error)) => {
                let is_fine = is_passing(&error) || error.kind() == ErrorKind::LockLost;
                return ensure(is_fine, "a valid request is not refused", || error.to_string());
            }
            None => return Ok(()),
        };
        self.on_granted(name, max_holders, &guard)?;
        self.tasks.sleep(self.below(self.choose(&[10_000, 300_000, 2 * SECOND]))).await;
        for _ in 0..if name == "fence" { 1 + self.below(4) } else { 0 } {
            let (command, seen) = (self.new_command(), self.history.borrow().acknowledged);
            self.history.borrow_mut().fences.insert(command.0, guard.token());
            let result = handle.command_under(&guard, command.clone()).await;
            if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::LockLost) {
                self.reach(Path::Fenced);
            }
            drop(self.check_answer(&command, seen, result)?);
        }
        Ok(())
    }

    pub(super) fn on_granted(&self, name: &'static str, max_holders: usize, guard: &Arc<LockGuard>) -> Check {
        self.reach(Path::Granted);
        let history = &mut *self.history.borrow_mut();
        history.grants.retain(|grant| grant.guard.upgrade().is_some_and(|it| !it.remaining().is_zero()));
        if !guard.remaining().is_zero() {
            history.grants.push(Grant { name, max_holders, guard: Arc::downgrade(guard) });
        }
        let holders = history.grants.iter().filter(|grant| grant.name == name);
        let fits = holders.clone().all(|grant| holders.clone().count() <= grant.max_holders);
        ensure(fits, "a lock has no more holders than each tolerates", || {
            format!("{name} has {}", holders.count())
        })?;
        let is_new = name != "fence" || history.tokens.insert(guard.token());
        ensure(is_new, "each grant has its own token", || guard.token().to_string())
    }

    /// A token is the index of its grant, so no later grant may precede a command under it.
    pub(super) fn check_fences(&self) -> Check {
        let history = self.history.borrow();
        history.fences.iter().try_for_each(|(number, token)| {
            let (applied, next) = (history.indexes.get(number), history.tokens.range(token + 1..).next());
            let is_late = applied.zip(next).is_some_and(|(applied, next)| applied.get() >= *next);
            ensure(!is_late, "no command is applied after its lock has passed on", || {
                format!("command {number} under {token} is applied at {applied:?}, after the grant {next:?}")
            })
        })
    }

    /// A task runs in one place. It moves on when that node is paused, and does not continue there.
    pub(super) async fn try_singleton(&self) -> Check {
        if self.hosts.len() < 3 {
            return Ok(());
        }
        let first = self.any_host();
        let (second, runs) = ((first + 1) % self.hosts.len(), std::cell::RefCell::new(Vec::new()));
        let run = async |at: usize| {
            let (node, runs) = (self.running(at)?, &runs);
            self.tasks.sleep(if at == first { 0 } else { SECOND }).await;
            let task = |_| {
                poll_fn(move |context| {
                    runs.borrow_mut().push(at);
                    self.tasks.wake_at(self.now() + SECOND, context.waker());
                    Poll::<()>::Pending
                })
            };
            let mut singleton = std::pin::pin!(node.singleton("task", task));
            let paused = poll_fn(|context| {
                let (mut armed, until) = (0, self.host(at).paused_until);
                std::task::ready!(self.tasks.poll_time(until, &mut armed, context));
                singleton.as_mut().poll(context)
            });
            self.tasks.within(20 * SECOND, paused).await;
            Check::Ok(())
        };
        let pause = async {
            self.tasks.sleep(2 * SECOND).await;
            self.host(first).paused_until = self.now() + 15 * SECOND;
        };
        let (one, other, ()) = futures_util::future::join3(run(first), run(second), pause).await;
        let mut runs = one.and(other).map(|()| runs.take())?;
        runs.dedup();
        ensure(runs == [first, second], "a singleton runs in one place, and moves on", || format!("{runs:?}"))
    }

    /// All locks are free once their guards are dropped and the leases of lost ones have expired.
    pub(super) async fn try_locks(&self) -> Check {
        let handle =
            self.any_handle().map_or_else(|| self.running(0).map(|node| Handle::clone(&node)), Ok)?;
        for name in ["fence", "pool"] {
            let guard = self.tasks.within(25 * SECOND, handle.lock(name)).await;
            ensure(matches!(guard, Some(Ok(_))), "a lock becomes free", || format!("{name}: {guard:?}"))?;
            let (other, began) = (self.running(self.any_host())?, self.now());
            let release = async {
                self.tasks.sleep(100_000).await;
                drop(guard);
            };
            let (next, ()) = futures_util::future::join(other.lock(name), release).await;
            let took = self.now() - began;
            ensure(next.is_ok() && took < 300_000, "a waiter gets a lock at once", || {
                format!("{next:?} after {took} us")
            })?;
        }
        Ok(())
    }
}
