//! The operations of boards on their register and its lock, and the checks of each result.

use super::super::{Holding, Shared};
use embassy_futures::select::select;
use embassy_time::{Duration, Timer, with_timeout};
use postcard::experimental::max_size::MaxSize;
use quorate::Rng;
use quorate_embassy::{Register, RegisterLock, WithLock};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

pub(super) const TTL_MILLIS: u64 = 6_000;

/// Each change raises the version by one, which is thus its place in the order of all changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, MaxSize, Serialize, Deserialize)]
pub(super) struct Value {
    pub(super) version: u32,
    /// Differs between any two attempts at a version.
    pub(super) tag: u64,
}

impl Value {
    pub(super) fn next(&self) -> Option<Self> {
        Some(Self { version: self.version + 1, tag: Rng::new(self.tag).next() })
    }
}

/// The observations of the value by all boards.
#[derive(Default)]
pub(super) struct Versions {
    tags: BTreeMap<u32, u64>,
    /// The versions that a change has returned as its own.
    applied: BTreeSet<u32>,
    /// The tags of the changes that were refused.
    refused: BTreeSet<u64>,
    /// The number of changes that may have taken effect.
    possible: u32,
    /// The boards whose changes have succeeded.
    pub(super) served: BTreeSet<usize>,
}

impl Versions {
    pub(super) fn latest(&self) -> Value {
        self.tags.last_key_value().map_or_else(Value::default, |(&version, &tag)| Value { version, tag })
    }

    /// Checks that the result of a call is linearizable. `before` was the latest value when the call began.
    fn check(&mut self, before: Value, result: Result<Value, Value>) -> Option<&'static str> {
        let (Ok(Value { version, tag }) | Err(Value { version, tag })) = result;
        let problems = [
            (version < before.version + u32::from(result.is_ok()), "it is older than an earlier result"),
            (*self.tags.entry(version).or_insert(tag) != tag, "its version has two values"),
            (result.is_ok() && !self.applied.insert(version), "two changes have made its version"),
            (version > self.possible, "a change was applied twice"),
            (self.refused.contains(&tag), "a refused change has taken effect"),
        ];
        problems.into_iter().find_map(|(occurs, problem)| occurs.then_some(problem))
    }
}

/// Reads and changes the value. Some calls are dropped, and followed by the next at once.
pub(super) async fn use_value<const NODES: usize>(
    board: usize,
    register: &Register<Value, NODES, WithLock>,
    versions: &RefCell<Versions>,
    history: &Shared,
    mut rng: Rng,
) {
    loop {
        let (kind, before) = (rng.below(3), versions.borrow().latest());
        let new = Value { version: before.version + 1, tag: rng.next() };
        versions.borrow_mut().possible += u32::from(kind > 0);
        let call = async {
            match kind {
                0 => register.get().await.map(Err),
                1 => register.update(Value::next).await,
                _ => register.compare_and_set(before, new).await,
            }
        };
        let timeout = Duration::from_millis(if rng.below(6) == 0 { rng.below(20) } else { 60_000 });
        let Ok(result) = with_timeout(timeout, call).await else { continue };
        if let Ok(result) = result {
            let (versions, history) = (&mut *versions.borrow_mut(), &mut *history.borrow_mut());
            let is_own = match (kind, result) {
                (0, _) => true,
                (1, _) => result.is_ok(),
                (_, Ok(value)) => value == new,
                (_, Err(value)) => {
                    versions.possible -= 1;
                    versions.refused.insert(new.tag);
                    value != before
                }
            };
            let problem = versions.check(before, result).or((!is_own).then_some("it answers another call"));
            history.ensure(problem.is_none(), || {
                format!("board {} got {result:?}: {}", board + 1, problem.unwrap_or_default())
            });
            versions.served.extend(result.is_ok().then_some(board));
        }
        Timer::after_millis(rng.below(NODES as u64 * 300)).await;
    }
}

/// Takes the lock, for a moment or for several leases. Some attempts are given up.
pub(super) async fn use_lock<const NODES: usize>(
    board: usize,
    lock: &RegisterLock<'_, Value, NODES>,
    history: &Shared,
    mut rng: Rng,
) {
    loop {
        Timer::after_millis(rng.below(NODES as u64 * 600) >> rng.below(12)).await;
        let timeout = Duration::from_millis(if rng.below(4) == 0 { rng.below(200) } else { 60_000 });
        let Ok(guard) = with_timeout(timeout, lock.acquire()).await else { continue };
        let holding = Holding::new(board, guard.token().get(), history);
        let millis = if rng.below(4) == 0 { 3 * TTL_MILLIS } else { rng.below(500) };
        if select(guard.lost(), Timer::after_millis(millis)).await.is_first() {
            drop(holding);
            Timer::after_millis(rng.below(TTL_MILLIS)).await;
            history.borrow_mut().ensure(!guard.is_held(), || "a lost guard holds the lock again".into());
        }
    }
}
