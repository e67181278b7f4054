//! Lock manager: one test for each guarantee, and a comparison with a simple model.

use quickcheck::{Arbitrary, Gen, TestResult};
use quorate::codec::Malformed;
use quorate::space::{Fixed, Heap};
use quorate::two_phase::key_locks::{CapacityExceeded, LockManager, Mode, RequestStatus};
use quorate::{NodeId, Space, TxId, TxTimestamp};
use quorate_support::key_locks_model::{CheckedLocks, KEY_RANGE};
use quorate_support::quickcheck;

use Mode::{Exclusive, Shared};
use RequestStatus::{Granted, Waiting};

const KEYS: usize = 24;
const TXS: usize = 8;
type OnHeap = Heap<3, 8>;
type Manager<S = OnHeap> = LockManager<u8, S, KEYS, TXS>;

const fn tx(number: u64) -> TxId {
    TxId { coordinator: NodeId::new(1), number }
}

/// Requests locks for a transaction whose timestamp is its number. Transaction 1 is the oldest.
fn request_locks<S: Space>(locks: &mut Manager<S>, number: u64, keys: &[(u8, Mode)]) -> RequestStatus {
    locks.acquire(tx(number), TxTimestamp::new(number), keys.iter().copied()).expect("there is capacity")
}

fn granted<S: Space>(locks: &mut Manager<S>) -> Vec<u64> {
    std::iter::from_fn(|| locks.next_granted()).map(|tx| tx.number).collect()
}

fn wounded<S: Space>(locks: &mut Manager<S>) -> Vec<u64> {
    std::iter::from_fn(|| locks.next_wounded()).map(|tx| tx.number).collect()
}

fn snapshot<S: Space>(locks: &Manager<S>) -> Vec<u8> {
    let mut bytes = Vec::new();
    locks.write_snapshot(&mut bytes).expect("a vector takes it all");
    bytes
}

#[test]
fn shared_locks_are_compatible_and_exclusive_ones_are_not() {
    let mut locks = Manager::<OnHeap>::default();
    assert_eq!(request_locks(&mut locks, 1, &[(b'a', Shared)]), Granted);
    assert_eq!(request_locks(&mut locks, 2, &[(b'a', Shared)]), Granted);
    assert_eq!(request_locks(&mut locks, 3, &[(b'a', Exclusive)]), Waiting);
    assert_eq!(request_locks(&mut locks, 4, &[(b'b', Exclusive)]), Granted);
    assert_eq!(request_locks(&mut locks, 5, &[(b'b', Exclusive)]), Waiting);
    assert_eq!(request_locks(&mut locks, 6, &[(b'b', Shared)]), Waiting);
    locks.release(tx(1));
    assert_eq!(granted(&mut locks), []);
    locks.release(tx(2));
    assert_eq!(granted(&mut locks), [3]);
}

#[test]
fn duplicate_key_counts_once_in_its_strictest_mode() {
    let mut locks = Manager::<OnHeap>::default();
    let all: Vec<_> = (2..KEYS as u8).map(|key| (key, Shared)).collect();
    assert_eq!(request_locks(&mut locks, 1, &all), Granted);
    let twice = [(1, Shared), (1, Exclusive), (0, Exclusive), (1, Shared), (0, Shared)];
    for third in [KEYS as u8, 2] {
        let keys = twice.into_iter().chain([(third, Shared)]);
        assert_eq!(locks.acquire(tx(2), TxTimestamp::new(2), keys), Err(CapacityExceeded::Keys));
        assert!(!locks.conflicts(&0, Shared) && !locks.conflicts(&1, Shared));
    }
    assert_eq!(request_locks(&mut locks, 3, &twice), Granted);
    assert!(locks.conflicts(&0, Shared) && locks.conflicts(&1, Shared));
}

#[test]
fn all_requested_keys_are_locked() {
    let mut locks = LockManager::<u64, OnHeap, 4096, 8>::default();
    let spread =
        |number: u64| (0..500).map(move |key: u64| (key * 7919 % 4001 + number % 2 * 4001, Exclusive));
    for number in 1..=6 {
        let granted =
            locks.acquire(tx(number), TxTimestamp::new(number), spread(number)).expect("there is capacity");
        assert_eq!(granted, if number > 2 { Waiting } else { Granted });
        assert!(spread(number).all(|(key, _)| locks.conflicts(&key, Shared)));
    }
    (1..=4).for_each(|number| locks.release(tx(number)));
    let next = std::iter::from_fn(|| locks.next_granted()).map(|tx| tx.number);
    assert_eq!(next.collect::<Vec<_>>(), [5, 6]);
}

#[test]
fn transaction_is_granted_all_its_keys_or_none() {
    let mut locks = Manager::<OnHeap>::default();
    request_locks(&mut locks, 1, &[(b'b', Exclusive)]);
    assert_eq!(
        request_locks(&mut locks, 2, &[(b'a', Exclusive), (b'b', Exclusive), (b'c', Exclusive)]),
        Waiting
    );
    assert!(!locks.conflicts(&b'a', Shared), "it holds nothing while it waits");
    locks.release(tx(1));
    assert_eq!(granted(&mut locks), [2]);
    assert!(locks.conflicts(&b'a', Shared) && locks.conflicts(&b'c', Shared));
}

#[test]
fn shared_and_exclusive_request_is_exclusive() {
    for keys in [[(b'a', Shared), (b'a', Exclusive)], [(b'a', Exclusive), (b'a', Shared)]] {
        let mut locks = Manager::<OnHeap>::default();
        assert_eq!(request_locks(&mut locks, 1, &keys), Granted);
        assert!(locks.conflicts(&b'a', Shared));
        assert_eq!(request_locks(&mut locks, 2, &[(b'a', Shared)]), Waiting);

        let mut locks = Manager::<OnHeap>::default();
        request_locks(&mut locks, 1, &[(b'a', Shared)]);
        assert_eq!(request_locks(&mut locks, 2, &keys), Waiting, "the other one shares it");
    }
}

#[test]
fn repeated_acquire_returns_the_same_status() {
    let mut locks = Manager::<OnHeap>::default();
    request_locks(&mut locks, 1, &[(b'a', Exclusive)]);
    request_locks(&mut locks, 2, &[(b'a', Exclusive)]);
    let before = snapshot(&locks);
    assert_eq!(request_locks(&mut locks, 1, &[(b'b', Exclusive)]), Granted);
    assert_eq!(request_locks(&mut locks, 2, &[]), Waiting);
    assert_eq!(snapshot(&locks), before, "and nothing is added");
    locks.release(tx(1));
    assert_eq!((request_locks(&mut locks, 2, &[]), granted(&mut locks)), (Granted, vec![2]));
    locks.release(tx(1));
    assert_eq!((locks.status(tx(1)), locks.status(tx(2))), (None, Some(Granted)));
}

#[test]
fn older_transaction_wounds_younger_holder() {
    let mut locks = Manager::<OnHeap>::default();
    request_locks(&mut locks, 5, &[(b'a', Exclusive), (b'b', Exclusive)]);
    assert_eq!(request_locks(&mut locks, 6, &[(b'a', Exclusive)]), Waiting);
    assert_eq!(wounded(&mut locks), []);
    assert_eq!(request_locks(&mut locks, 2, &[(b'a', Shared), (b'b', Shared)]), Waiting);
    assert_eq!((wounded(&mut locks), wounded(&mut locks)), (vec![5], vec![]), "once, for two keys");
    request_locks(&mut locks, 2, &[(b'a', Shared)]);
    assert_eq!(wounded(&mut locks), [], "asking again is no new reason");
    request_locks(&mut locks, 3, &[(b'b', Exclusive)]);
    assert_eq!(wounded(&mut locks), [5], "another older one is");
}

#[test]
fn exclusive_request_wounds_all_younger_readers() {
    let mut locks = Manager::<OnHeap>::default();
    for reader in [2, 4, 6] {
        request_locks(&mut locks, reader, &[(b'a', Shared)]);
    }
    request_locks(&mut locks, 3, &[(b'a', Exclusive)]);
    assert_eq!(wounded(&mut locks), [4, 6]);
}

#[test]
fn waiting_transaction_is_not_wounded() {
    let mut locks = Manager::<OnHeap>::default();
    request_locks(&mut locks, 1, &[(b'a', Exclusive)]);
    request_locks(&mut locks, 5, &[(b'a', Exclusive), (b'b', Exclusive)]);
    request_locks(&mut locks, 3, &[(b'a', Exclusive)]);
    assert_eq!(
        request_locks(&mut locks, 4, &[(b'b', Exclusive)]),
        Granted,
        "older than the waiting transaction"
    );
    assert_eq!(wounded(&mut locks), []);
}

#[test]
fn wound_is_dropped_when_the_older_one_leaves() {
    let mut locks = Manager::<OnHeap>::default();
    request_locks(&mut locks, 5, &[(b'a', Exclusive)]);
    request_locks(&mut locks, 2, &[(b'a', Exclusive)]);
    locks.release(tx(2));
    assert_eq!(wounded(&mut locks), []);
}

#[test]
fn oldest_waiter_is_granted_first() {
    let mut locks = Manager::<OnHeap>::default();
    request_locks(&mut locks, 1, &[(b'a', Exclusive)]);
    for late in [7, 3, 5] {
        request_locks(&mut locks, late, &[(b'a', Exclusive)]);
    }
    for next in [3, 5, 7] {
        let holder =
            locks.transactions().find(|(_, _, acquired)| *acquired == Granted).expect("one holds it");
        locks.release(holder.0);
        assert_eq!(granted(&mut locks), [next]);
    }
}

#[test]
fn equal_timestamps_are_ordered_by_transaction_id() {
    let mut locks = Manager::<OnHeap>::default();
    let mut ask = |number| locks.acquire(tx(number), TxTimestamp::new(1), [(b'a', Exclusive)]);
    assert_eq!((ask(2), ask(3), ask(1)), (Ok(Granted), Ok(Waiting), Ok(Waiting)));
    assert_eq!(wounded(&mut locks), [2]);
    locks.release(tx(2));
    assert_eq!(granted(&mut locks), [1]);
}

#[test]
fn younger_reader_does_not_overtake_older_writer() {
    let mut locks = Manager::<OnHeap>::default();
    request_locks(&mut locks, 1, &[(b'a', Shared)]);
    request_locks(&mut locks, 2, &[(b'a', Exclusive)]);
    assert_eq!(
        request_locks(&mut locks, 3, &[(b'a', Shared)]),
        Waiting,
        "or readers would keep a writer out for ever"
    );
    assert_eq!(
        request_locks(&mut locks, 4, &[(b'b', Exclusive)]),
        Granted,
        "a request without a conflict is granted"
    );
    locks.release(tx(2));
    assert_eq!(granted(&mut locks), [3], "a cancelled request does not block others");
}

#[test]
fn older_transaction_passes_younger_waiters() {
    let mut locks = Manager::<OnHeap>::default();
    request_locks(&mut locks, 3, &[(b'a', Shared)]);
    request_locks(&mut locks, 5, &[(b'a', Exclusive)]);
    assert_eq!(request_locks(&mut locks, 4, &[(b'a', Shared)]), Granted);
}

#[test]
fn release_grants_several_once_each_oldest_first() {
    let mut locks = Manager::<OnHeap>::default();
    request_locks(&mut locks, 1, &[(b'a', Exclusive), (b'b', Exclusive)]);
    request_locks(&mut locks, 4, &[(b'a', Shared)]);
    request_locks(&mut locks, 3, &[(b'a', Shared)]);
    request_locks(&mut locks, 5, &[(b'a', Exclusive)]);
    request_locks(&mut locks, 2, &[(b'b', Exclusive)]);
    locks.release(tx(1));
    assert_eq!((granted(&mut locks), granted(&mut locks)), (vec![2, 3, 4], vec![]));
}

#[test]
fn request_beyond_capacity_changes_nothing() {
    let mut locks = Manager::<OnHeap>::default();
    let keys = |from: u8, count: u8| (from..from + count).map(|key| (key, Exclusive));
    assert_eq!(locks.acquire(tx(1), TxTimestamp::new(1), keys(0, 20)), Ok(Granted));
    let before = snapshot(&locks);
    assert_eq!(locks.acquire(tx(2), TxTimestamp::new(0), keys(16, 5)), Err(CapacityExceeded::Keys));
    assert_eq!((snapshot(&locks), wounded(&mut locks)), (before, vec![]));
    assert_eq!(
        locks.acquire(tx(2), TxTimestamp::new(2), keys(20, 4).chain(keys(20, 4))),
        Ok(Granted),
        "twice is once"
    );
    for number in 3..=TXS as u64 {
        assert_eq!(locks.acquire(tx(number), TxTimestamp::new(3), []), Ok(Granted));
    }
    let before = snapshot(&locks);
    assert_eq!(locks.acquire(tx(99), TxTimestamp::new(99), []), Err(CapacityExceeded::Transactions));
    assert_eq!(
        (snapshot(&locks), request_locks(&mut locks, 1, &[])),
        (before, Granted),
        "a known transaction gets its status"
    );
}

/// A lock manager with a wounded holder, a waiting transaction, and an unreported grant.
fn with_holder_waiter_and_grant() -> Manager {
    let mut locks = Manager::default();
    request_locks(&mut locks, 1, &[(b'b', Exclusive)]);
    request_locks(&mut locks, 4, &[(b'b', Shared)]);
    request_locks(&mut locks, 3, &[(b'a', Exclusive)]);
    request_locks(&mut locks, 2, &[(b'a', Shared)]);
    locks.release(tx(1));
    locks
}

#[test]
fn snapshot_bytes_are_stable() {
    let golden = [
        1, // version
        3, 1, 2, 2, 0, 0, 1, 3, 3, 2, 1, 1, 4, 4, 1, 0, // transactions: ID, timestamp, state, wounded
        3, b'a', 1, 2, 0, b'a', 1, 3, 1, b'b', 1, 4, 0, // requests: key, ID, mode
    ];
    assert_eq!(snapshot(&with_holder_waiter_and_grant()), golden);
}

#[test]
fn pending_notifications_survive_a_restart() {
    let bytes = [&snapshot(&with_holder_waiter_and_grant())[..], b"rest"].concat();
    let mut input = &bytes[..];
    let mut locks = Manager::<OnHeap>::restore(&mut input).expect("the snapshot is valid");
    assert_eq!(input, b"rest");
    assert_eq!((granted(&mut locks), wounded(&mut locks)), (vec![4], vec![3]));
}

#[test]
fn restored_copy_has_the_same_notifications() {
    let mut locks = with_holder_waiter_and_grant();
    for is_read in [false, true] {
        if is_read {
            granted(&mut locks);
            wounded(&mut locks);
        }
        let copy = Manager::<OnHeap>::restore(&mut &snapshot(&locks)[..]).expect("the snapshot is valid");
        assert_eq!((locks.has_notifications(), copy.has_notifications()), (!is_read, !is_read));
    }
}

#[test]
fn snapshot_that_violates_an_invariant_is_malformed() {
    let transaction = |number, state, wounded| [1, number, number, state, wounded];
    let request = |key, number, mode| [key, 1, number, mode];
    let locks = |transactions: &[[u8; 5]], requests: &[[u8; 4]]| {
        let counts = [1, transactions.len() as u8, requests.len() as u8];
        let bytes = [&counts[..2], &transactions.concat(), &counts[2..], &requests.concat()].concat();
        Manager::<OnHeap>::restore(&mut &bytes[..]).map(|_| ())
    };
    let (first, second) = (transaction(1, 2, 0), transaction(2, 2, 0));
    assert_eq!(locks(&[first, second], &[request(7, 1, 0), request(7, 2, 0)]), Ok(()));
    let broken = [
        locks(&[second, first], &[]),
        locks(&[first, first], &[]),
        locks(&[first], &[request(7, 2, 0)]),
        locks(&[first], &[request(7, 1, 0), request(7, 1, 1)]),
        locks(&[first], &[request(7, 1, 0), request(6, 1, 1)]),
        locks(&[first, second], &[request(7, 1, 1), request(7, 2, 0)]),
        locks(&[transaction(1, 0, 0)], &[request(7, 1, 1)]),
        locks(&[first, transaction(2, 0, 1)], &[request(7, 1, 1), request(7, 2, 0)]),
        locks(&[transaction(1, 3, 0)], &[request(7, 1, 1)]),
        locks(&[transaction(1, 4, 0)], &[request(7, 1, 1)]),
        locks(&[first; TXS + 1], &[]),
    ];
    for (at, broken) in broken.into_iter().enumerate() {
        assert_eq!(broken, Err(Malformed::Content), "{at}");
    }
    assert_eq!(Manager::<OnHeap>::restore(&mut &[2, 0, 0][..]).map(|_| ()), Err(Malformed::Version(2)));
}

/// Call of a lock manager.
#[derive(Clone, Debug)]
enum ManagerCall {
    Acquire { number: u64, timestamp: u64, keys: Vec<(u8, Mode)> },
    Release { number: u64 },
    Restart,
}

impl Arbitrary for ManagerCall {
    fn arbitrary(g: &mut Gen) -> Self {
        let number = u64::arbitrary(g) % 12;
        match u8::arbitrary(g) % 8 {
            0..=4 => {
                let key = |g: &mut Gen| (u8::arbitrary(g) % 6, *g.choose(&[Shared, Exclusive]).expect("two"));
                let keys = (0..u8::arbitrary(g) % 6).map(|_| key(g)).collect();
                Self::Acquire { number, timestamp: u64::arbitrary(g) % 6, keys }
            }
            5 | 6 => Self::Release { number },
            _ => Self::Restart,
        }
    }
}

/// Panics unless a lock manager returns the same results as the model.
fn assert_matches_model<S: Space>(calls: &[ManagerCall]) {
    let restored = |locks: &Manager<S>| {
        let copy = Manager::<S>::restore(&mut &snapshot(locks)[..]).expect("the snapshot is valid");
        assert_eq!(snapshot(&copy), snapshot(locks));
        assert_eq!(copy.has_notifications(), locks.has_notifications(), "a restored replica says the same");
        copy
    };
    let mut locks = CheckedLocks::<S, KEYS, TXS>::default();
    for call in calls {
        match call {
            ManagerCall::Acquire { number, timestamp, keys } => {
                let _ = locks.acquire(tx(*number), TxTimestamp::new(*timestamp), keys);
            }
            ManagerCall::Release { number } => locks.release(tx(*number)),
            ManagerCall::Restart => locks.manager = restored(&locks.manager),
        }
        let has_notifications = restored(&locks.manager).has_notifications();
        let grants = std::iter::from_fn(|| locks.next_granted()).count();
        let wounded = Vec::from_iter(std::iter::from_fn(|| locks.next_wounded()));
        assert!(wounded.is_sorted());
        assert_eq!(has_notifications, grants + wounded.len() > 0);
        assert!(!restored(&locks.manager).has_notifications());
        locks.compare();
        (0..KEY_RANGE).for_each(|key| locks.compare_conflicts(key));
    }
}

/// Returns whether the lock manager in these bytes works, or `None` if they are malformed.
fn works_if_restored(bytes: &[u8]) -> Option<bool> {
    let mut locks = Manager::<OnHeap>::restore(&mut &bytes[..]).ok()?;
    let (_, _) = (granted(&mut locks), wounded(&mut locks));
    let all: Vec<_> = locks.transactions().map(|(tx, _, _)| tx).collect();
    all.into_iter().for_each(|tx| locks.release(tx));
    Some(snapshot(&locks) == [1, 0, 0])
}

quickcheck! {
    fn lock_manager_matches_its_model(calls: Vec<ManagerCall>) -> () {
        assert_matches_model::<OnHeap>(&calls);
        assert_matches_model::<Fixed<3, 8>>(&calls);
    }

    fn arbitrary_bytes_restore_or_are_malformed(bytes: Vec<u8>) -> bool {
        [[&[1], &bytes[..]].concat(), bytes].iter().all(|bytes| works_if_restored(bytes) != Some(false))
    }

    fn corrupt_snapshot_restores_or_is_malformed(
        calls: Vec<ManagerCall>,
        place: usize,
        bit: u8
    ) -> TestResult {
        let mut locks = Manager::<OnHeap>::default();
        for call in calls {
            match call {
                ManagerCall::Acquire { number, timestamp, keys } => {
                    let _ = locks.acquire(tx(number), TxTimestamp::new(timestamp), keys);
                }
                ManagerCall::Release { number } => locks.release(tx(number)),
                ManagerCall::Restart => (),
            }
        }
        let mut bytes = snapshot(&locks);
        let place = place % bytes.len();
        bytes[place] ^= 1 << (bit % 8);
        // Only a snapshot that is restored counts as a case.
        works_if_restored(&bytes).map_or(TestResult::discard(), TestResult::from_bool)
    }

    fn several_lock_managers_never_deadlock(plans: Vec<LockPlan>, chance: Vec<u8>) -> bool {
        ManyManagers::new(plans).all_complete(&chance)
    }
}

/// Lock managers that a transaction uses, in this order, and the keys that it requests from each.
#[derive(Clone, Debug)]
struct LockPlan(Vec<(usize, Vec<(u8, Mode)>)>);

const MANAGERS: usize = 3;

impl Arbitrary for LockPlan {
    fn arbitrary(g: &mut Gen) -> Self {
        let mut managers: Vec<_> = (0..MANAGERS).collect();
        managers.swap(0, usize::arbitrary(g) % MANAGERS);
        managers.swap(1, 1 + usize::arbitrary(g) % (MANAGERS - 1));
        let key = |g: &mut Gen| (u8::arbitrary(g) % 3, *g.choose(&[Shared, Exclusive]).expect("two"));
        let some = 1 + usize::arbitrary(g) % MANAGERS;
        Self(managers.into_iter().take(some).map(|at| (at, vec![key(g), key(g)])).collect())
    }
}

/// Transaction that uses several lock managers in turn. When it is wounded, it restarts with a new ID and its
/// old timestamp.
#[derive(Clone, Debug)]
struct RunningTransaction {
    plan: LockPlan,
    timestamp: u64,
    number: u64,
    managers_asked: usize,
    wounded: bool,
    done: bool,
}

struct ManyManagers {
    managers: Vec<CheckedLocks<OnHeap, KEYS, TXS>>,
    runners: Vec<RunningTransaction>,
    next: u64,
}

impl ManyManagers {
    fn new(plans: Vec<LockPlan>) -> Self {
        let runner = |(timestamp, plan)| RunningTransaction {
            plan,
            timestamp,
            number: timestamp,
            managers_asked: 0,
            wounded: false,
            done: false,
        };
        let runners: Vec<_> = (1..).zip(plans.into_iter().take(TXS)).map(runner).collect();
        let managers = (0..MANAGERS).map(|_| CheckedLocks::default()).collect();
        Self { managers, next: 1 + runners.len() as u64, runners }
    }

    /// Returns whether all transactions end in this order of steps, and each cycle of waiting transactions
    /// has a wounded member.
    fn all_complete(mut self, chance: &[u8]) -> bool {
        // Enough steps even if the youngest transaction always goes first, and all others restart whenever
        // one ends.
        let enough = 8 * (self.runners.len() + 1).pow(3);
        let mut chance = chance.iter().chain(std::iter::repeat(&7)).zip(1_usize..);
        for _ in 0..enough {
            let able: Vec<_> = (0..self.runners.len()).filter(|&at| self.can_proceed(at)).collect();
            let (byte, salt) = chance.next().expect("it never ends");
            let Some(&at) = able.get((usize::from(*byte) + salt) % able.len().max(1)) else {
                return self.runners.iter().all(|runner| runner.done);
            };
            self.step(at);
            if !self.wait_cycles_contain_a_wounded() {
                return false;
            }
        }
        false
    }

    /// Returns whether a transaction can take a step: it is wounded, or does not wait.
    fn can_proceed(&self, at: usize) -> bool {
        let runner = &self.runners[at];
        let waits = self.managers.iter().any(|locks| locks.status(tx(runner.number)) == Some(Waiting));
        !runner.done && (runner.wounded || !waits)
    }

    fn step(&mut self, at: usize) {
        let runner = &mut self.runners[at];
        let number = runner.number;
        if runner.wounded {
            (runner.wounded, runner.managers_asked, runner.number) = (false, 0, self.next);
            self.next += 1;
            self.release(number);
        } else if let Some((manager, keys)) = runner.plan.0.get(runner.managers_asked) {
            runner.managers_asked += 1;
            let _ = self.managers[*manager].acquire(tx(number), TxTimestamp::new(runner.timestamp), keys);
        } else {
            runner.done = true;
            self.release(number);
        }
        for locks in &mut self.managers {
            let wounded = Vec::from_iter(std::iter::from_fn(|| locks.next_wounded()));
            self.runners.iter_mut().for_each(|runner| runner.wounded |= wounded.contains(&tx(runner.number)));
        }
    }

    fn release(&mut self, number: u64) {
        for locks in &mut self.managers {
            locks.release(tx(number));
        }
    }

    /// Returns whether the waits between transactions that are not wounded have no cycle.
    fn wait_cycles_contain_a_wounded(&self) -> bool {
        let unhurt = |runner: &&RunningTransaction| !runner.done && !runner.wounded;
        let mut left: Vec<_> = self.runners.iter().filter(unhurt).map(|runner| runner.number).collect();
        loop {
            let waits = |number: &u64| {
                self.managers.iter().any(|CheckedLocks { model, .. }| {
                    let mine = model.iter().find(|transaction| transaction.priority.1.number == *number);
                    let mut others = model.iter().filter(|other| left.contains(&other.priority.1.number));
                    mine.is_some_and(|mine| {
                        others.any(|other| other.priority != mine.priority && mine.waits_for(other))
                    })
                })
            };
            let still: Vec<_> = left.iter().copied().filter(waits).collect();
            if still.len() == left.len() {
                return left.is_empty();
            }
            left = still;
        }
    }
}
