//! Random commands, compared with the model, with both kinds of storage, and across snapshots.

use super::deadlocks::{can_request, would_wait_forever};
use super::rare_cases;
use core::num::NonZeroU32;
use core::sync::atomic::{AtomicU32, Ordering};
use core::time::Duration;
use quickcheck::{Arbitrary, Gen, TestResult, Testable};
use quorate::lock_service::{
    Command, LockOptions, LockTable, Name, Notification, Reply, SessionId, Token, Ttl, Value, Wait,
};
use quorate::space::{Fixed, Heap};
use quorate::{Application, CommandIndex, EntryMeta, Space, Timestamp};
use quorate_support::lock_table_model::Model;
use quorate_support::properties::runner_with_size;
use std::collections::BTreeMap;

/// Limits for the sessions, the holders and the waiters.
const LIMITS: [usize; 3] = [3, 3, 3];

type SmallTable<S> = LockTable<S, { LIMITS[0] }, { LIMITS[1] }, { LIMITS[2] }, 64, LockOptions>;
type OnHeap = SmallTable<Heap<4, 64>>;
type Inline = SmallTable<Fixed<4, 64>>;

/// Random numbers, which the current state turns into a command.
#[derive(Clone, Copy, Debug)]
struct RandomCommand {
    kind: u8,
    client: u8,
    lock: u8,
    variant: u8,
    seconds: u8,
}

impl Arbitrary for RandomCommand {
    fn arbitrary(g: &mut Gen) -> Self {
        let mut below = |bound: u8| u8::arbitrary(g) % bound;
        // Time advances rarely enough for queues to form, and far enough for requests to expire.
        let seconds = if below(6) == 0 { below(5) } else { 0 };
        // One client and one lock more than fit. Most commands name the first lock.
        let lock = below(6).saturating_sub(3);
        Self { kind: below(24), client: below(4), lock, variant: below(4), seconds }
    }
}

/// Options of requests that detect deadlocks, or not. They share a lock without a limit, or not at all.
fn detecting_options(number: u8) -> LockOptions {
    let max_holders = if number.is_multiple_of(3) { NonZeroU32::MAX } else { NonZeroU32::MIN };
    LockOptions { max_holders, detect_deadlock: !number.is_multiple_of(4), ..LockOptions::default() }
}

/// Options that differ in all other fields.
fn random_options(number: u8) -> LockOptions {
    let max_holders = [1, 2, u32::MAX][usize::from(number % 3)].try_into().expect("not zero");
    let delay = Ttl::new(Duration::from_secs(2)).filter(|_| number.is_multiple_of(4));
    LockOptions { max_holders, value: Value::new([number]), delay, ..LockOptions::default() }
}

/// Entries and their results.
struct ModelLog {
    model: Model,
    entry: u64,
    time: Timestamp,
    opened: [SessionId; 4],
    /// Options of some requests, made from a random number.
    options: Option<fn(u8) -> LockOptions>,
}

impl ModelLog {
    fn new() -> Self {
        Self {
            model: Model::new(LIMITS, would_wait_forever),
            entry: 0,
            time: Timestamp::default(),
            opened: [SessionId::new(0); 4],
            options: Some(random_options),
        }
    }

    /// Turns random numbers into the next entry.
    fn next(&mut self, step: RandomCommand) -> (EntryMeta, Option<Command<64, LockOptions>>) {
        self.entry += 1 + u64::from(step.variant == 3);
        self.time = self.time.after(Duration::from_secs(step.seconds.into()));
        let index = CommandIndex::new(self.entry);
        let session = self.opened[usize::from(step.client)];
        let name = Name::new([b'a' + step.lock]).expect("short enough");
        let holder = self.model.holders(&name).last().cloned();
        let command = match step.kind {
            0..=3 => {
                let ttl = Ttl::new(Duration::from_secs(6 + 2 * u64::from(step.variant)))
                    .expect("within the limits");
                Some(Command::Open { client: step.client.into(), ttl })
            }
            4..=8 => Some(Command::Renew { session }),
            9 => Some(Command::Close { session }),
            10..=17 => {
                let wait = match step.variant {
                    0 => Wait::No,
                    1 => Wait::AtMost(Duration::from_secs(2)),
                    _ => Wait::Unlimited,
                };
                match self.options.filter(|_| step.kind > 12) {
                    Some(options) => {
                        Some(Command::AcquireWith { options: options(step.kind), session, name, wait })
                    }
                    None => Some(Command::Acquire { session, name, wait }),
                }
            }
            18..=20 => {
                // The right token, the token of this entry, which no client can know yet, or the last one.
                let guess = Token::new(index.get());
                let token = holder.as_ref().and_then(|holder| holder.token).unwrap_or(guess);
                let whose = holder.map_or(session, |holder| holder.session);
                Some(match (step.variant, self.options) {
                    (3, Some(options)) => {
                        Command::Update { options: options(step.kind), session: whose, name, token }
                    }
                    (0, _) => Command::Release { session, name, token },
                    (1, _) => Command::Release { session, name, token: guess },
                    _ => Command::Release { session: whose, name, token },
                })
            }
            21 => Some(Command::Cancel { session, name }),
            _ => None,
        };
        (EntryMeta::new(index, self.time), command)
    }

    /// Expected reply and notifications.
    fn expect(
        &mut self,
        now: EntryMeta,
        command: Option<&Command<64, LockOptions>>,
    ) -> (Option<Reply>, Vec<Notification>) {
        let (reply, notifications) = self.model.step(now, command);
        if let (Some(Command::Open { client, .. }), Some(Reply::Opened { session })) = (command, &reply) {
            self.opened[usize::try_from(*client).expect("few clients")] = *session;
        }
        (reply, notifications)
    }
}

fn carry_out<S: Space>(
    table: &mut SmallTable<S>,
    now: EntryMeta,
    command: Option<&Command<64, LockOptions>>,
) -> (Option<Reply>, Vec<Notification>) {
    table.tick(now);
    let reply = command.map(|command| table.apply(now, command));
    assert_eq!(table.check_invariants(), Ok(()));

    let notifications = core::iter::from_fn(|| table.next_notification());
    (reply, notifications.filter(|notice| !matches!(notice, Notification::Changed { .. })).collect())
}

fn snapshot<S: Space>(table: &SmallTable<S>) -> Vec<u8> {
    let mut bytes = Vec::new();
    table.write_snapshot(&mut bytes).expect("a vector takes all");
    bytes
}

fn sorted(mut notifications: Vec<Notification>) -> Vec<Notification> {
    notifications.sort_by_key(|notification| format!("{notification:?}"));
    notifications
}

fn check(tests: u64, property: impl Testable) {
    runner_with_size(200).tests(tests).min_tests_passed(tests).quickcheck(property);
}

#[test]
fn lock_table_matches_the_naive_model() {
    fn property(commands: Vec<RandomCommand>) {
        let (mut log, mut table) = (ModelLog::new(), OnHeap::default());
        for step in commands {
            let (now, command) = log.next(step);
            let before = log.model.clone();
            let (reply, notifications) = carry_out(&mut table, now, command.as_ref());
            rare_cases::record_cases(&before, now, command.as_ref(), reply.as_ref(), &notifications);
            let (expected, reported) = log.expect(now, command.as_ref());
            assert_eq!(
                (reply, sorted(notifications)),
                (expected, sorted(reported)),
                "{command:?} at {now:?}"
            );
            for name in log.model.locks.keys() {
                let held = table.holders(name).iter();
                let held = held
                    .map(|held| (held.session, Some(held.token), held.options.clone().unwrap_or_default()));
                let expected = log.model.holders(name).cloned();
                assert!(held.eq(expected.map(|held| (held.session, held.token, held.options))));
                let waiting = table.waiters(name).iter().map(|waiter| waiter.session);
                assert!(waiting.eq(log.model.waiters(name).map(|waiter| waiter.session)));
            }
            let totals = table.totals();
            let held = log.model.locks.keys().map(|name| log.model.holders(name).count()).sum();
            assert_eq!((totals.locks as usize, totals.sessions as usize), (held, log.model.sessions.len()));
            // The table may tick too early, but never late, and not twice at the same time.
            match (table.deadline(), log.model.deadline()) {
                (Some(due), Some(first)) => assert!(due <= first),
                (None, Some(first)) => panic!("{first:?} would be missed"),
                (Some(_) | None, None) => {}
            }
            let closing = matches!(command, Some(Command::Close { .. }));
            assert!(closing || table.deadline().is_none_or(|due| due > now.time));
        }
    }
    // Some cases are so rare that one round can miss them.
    for _ in 0..10 {
        check(1_200, property as fn(Vec<RandomCommand>));
        if rare_cases::unseen_case().is_none() {
            break;
        }
    }
    assert_eq!(rare_cases::unseen_case(), None, "it never came up");
}

/// The model lets all sessions release their locks, except those that wait and cannot.
#[test]
#[ignore = "slow: .ci/deep runs it"]
fn exactly_the_waits_that_would_never_end_are_refused() {
    static REFUSALS: AtomicU32 = AtomicU32::new(0);
    fn property(commands: Vec<RandomCommand>) {
        let (mut log, mut table) = (ModelLog::new(), OnHeap::default());
        log.options = Some(detecting_options);
        for step in commands {
            let (now, command) = log.next(step);
            let command = command.filter(|command| can_request(&log.model, command));
            let (reply, _) = carry_out(&mut table, now, command.as_ref());
            REFUSALS.fetch_add((reply == Some(Reply::Deadlock)).into(), Ordering::Relaxed);
            assert_eq!(reply, log.expect(now, command.as_ref()).0, "{command:?} at {now:?}");
        }
    }
    check(1_200, property as fn(Vec<RandomCommand>));
    assert!(REFUSALS.load(Ordering::Relaxed) > 10, "{REFUSALS:?}");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn heap_and_inline_tables_behave_alike() {
    fn property(commands: Vec<RandomCommand>) {
        let (mut log, mut heap, mut inline) = (ModelLog::new(), OnHeap::default(), Inline::default());
        for step in commands {
            let (now, command) = log.next(step);
            log.expect(now, command.as_ref());
            assert_eq!(
                carry_out(&mut heap, now, command.as_ref()),
                carry_out(&mut inline, now, command.as_ref())
            );
            assert_eq!(heap.deadline(), inline.deadline());
            assert_eq!(snapshot(&heap), snapshot(&inline));
        }
    }
    check(500, property as fn(Vec<RandomCommand>));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn restored_table_behaves_alike() {
    fn property(commands: Vec<(RandomCommand, bool)>) {
        let (mut log, mut stays, mut restarts) = (ModelLog::new(), OnHeap::default(), OnHeap::default());
        for (step, restart) in commands {
            let (now, command) = log.next(step);
            log.expect(now, command.as_ref());
            assert_eq!(
                carry_out(&mut stays, now, command.as_ref()),
                carry_out(&mut restarts, now, command.as_ref())
            );
            if restart {
                restarts = OnHeap::restore(&snapshot(&restarts)).expect("our own snapshot");
            }
            assert_eq!(stays.deadline(), restarts.deadline());
            assert_eq!(snapshot(&stays), snapshot(&restarts));
        }
    }
    check(500, property as fn(Vec<(RandomCommand, bool)>));
}

/// Checks notifications of ended waits and grants, as clients see them.
#[test]
fn tokens_increase_and_waits_end_once_in_fifo_order() {
    fn property(commands: Vec<RandomCommand>) {
        let (mut log, mut table) = (ModelLog::new(), Inline::default());
        log.options = None;
        let mut highest = BTreeMap::<Name, Token>::new();
        let mut queues = BTreeMap::<Name, Vec<SessionId>>::new();
        let mut grant = |name: &Name, token| {
            let before = highest.insert(name.clone(), token);
            assert!(before.is_none_or(|before| before < token), "{name}: {token:?} after {before:?}");
        };
        for step in commands {
            let (now, command) = log.next(step);
            log.expect(now, command.as_ref());
            let held = |table: &Inline, name: &Name, session| {
                table.owner(name).is_some_and(|owner| owner.session == session)
            };
            let mine = match &command {
                Some(Command::Acquire { session, name, .. }) => held(&table, name, *session),
                _ => false,
            };
            let (reply, notifications) = carry_out(&mut table, now, command.as_ref());
            let ended: Vec<_> = notifications
                .iter()
                .filter_map(|notification| match notification {
                    Notification::Expired { session } | Notification::Closed { session } => Some(*session),
                    _ => None,
                })
                .collect();
            queues.values_mut().for_each(|queue| queue.retain(|session| !ended.contains(session)));
            for notice in &notifications {
                match notice {
                    // The end of the session was already reported.
                    Notification::TimedOut { session, .. } if ended.contains(session) => {}
                    Notification::TimedOut { session, name } | Notification::Cancelled { session, name } => {
                        let queue = queues.get_mut(name).expect("the lock has a queue");
                        let before = queue.len();
                        queue.retain(|waiter| waiter != session);
                        assert_eq!(queue.len() + 1, before);
                    }
                    Notification::Granted { session, name, token } => {
                        assert_eq!(queues.get_mut(name).expect("the lock has a queue").remove(0), *session);
                        grant(name, *token);
                    }
                    Notification::Expired { .. }
                    | Notification::Closed { .. }
                    | Notification::Changed { .. } => {}
                    _ => unreachable!("this check does not know that notification"),
                }
            }
            let reported = notifications.iter().any(|notice| matches!(notice, Notification::Granted { .. }));
            match (&command, reply) {
                (Some(Command::Acquire { name, .. }), Some(Reply::Granted { token }))
                    if !mine && !reported =>
                {
                    grant(name, token);
                }
                (Some(Command::Acquire { session, name, .. }), Some(Reply::Queued { .. })) => {
                    let queue = queues.entry(name.clone()).or_default();
                    if !queue.contains(session) {
                        queue.push(*session);
                    }
                }
                _ => {}
            }
        }
    }
    check(500, property as fn(Vec<RandomCommand>));
}

#[test]
fn corrupt_snapshot_restores_or_is_malformed() {
    fn property(commands: Vec<RandomCommand>, more: Vec<RandomCommand>, at: usize, bit: u8) -> TestResult {
        let (mut log, mut table) = (ModelLog::new(), OnHeap::default());
        for step in commands {
            let (now, command) = log.next(step);
            log.expect(now, command.as_ref());
            carry_out(&mut table, now, command.as_ref());
        }
        let mut damaged = snapshot(&table);
        let at = at % damaged.len();
        damaged[at] ^= 1 << (bit % 8);
        let Ok(mut other) = OnHeap::restore(&damaged) else { return TestResult::discard() };
        assert_eq!(other.check_invariants(), Ok(()));
        // Entries must come after all those that a snapshot mentions.
        log.entry = u64::MAX / 2;
        for step in more {
            let (now, command) = log.next(step);
            carry_out(&mut other, now, command.as_ref());
        }
        TestResult::passed()
    }
    // This bit turns the ID of a session into zero.
    let step = |kind, client, lock, variant| RandomCommand { kind, client, lock, variant, seconds: 0 };
    let (before, after) = (vec![step(1, 1, 0, 3), step(0, 2, 2, 3)], vec![step(15, 3, 0, 2)]);
    assert!(!property(before, after, 2_160_649_129_224_000_757, 1).is_failure());
    // So many damaged snapshots are restored; malformed ones do not count.
    check(200, property as fn(Vec<RandomCommand>, Vec<RandomCommand>, usize, u8) -> TestResult);
}

#[test]
fn random_bytes_do_not_panic() {
    fn property(noise: Vec<u8>) {
        let _ = OnHeap::restore(&noise);
        let _ = OnHeap::restore(&[&[quorate::codec::VERSION][..], &noise].concat());
    }
    check(500, property as fn(Vec<u8>));
}
