//! Shared sessions and the limits of a sequencer's locks.

use core::num::NonZeroU32;
use core::time::Duration;

use super::*;
use crate::codec::encode;
use crate::exactly_once::sequencer::{self, Operation, Sequencer};
use crate::lock_service::Ttl;
use crate::{CommandIndex, Timestamp};
use alloc::boxed::Box;
use alloc::vec;

const ANN: u64 = 1 << 32;
const BOB: u64 = 2 << 32;
/// The only holder that is no client.
const NODE: u64 = 9 << 32;

#[derive(Default)]
struct Log {
    sequencer: Sequencer,
    index: u64,
}

impl Log {
    fn with_locks(locks: usize) -> Self {
        let mut log = Self::default();
        let change = CapacityChange { locks: Some(locks), ..CapacityChange::default() };
        log.apply(&Operation::LockCapacity(Box::new(change)));
        log
    }

    /// Applies an entry to a sequencer that is restored from a snapshot.
    fn apply(&mut self, operation: &Operation) -> sequencer::Reply {
        let mut snapshot = Vec::new();
        self.sequencer.write_snapshot(&mut snapshot).expect("a vector is never full");
        self.sequencer = Sequencer::restore(&snapshot).expect("it is whole");

        self.index += 1;
        let entry = EntryMeta::new(CommandIndex::new(self.index), Timestamp::default());
        self.sequencer.tick(entry);
        self.sequencer.apply(entry, operation)
    }

    fn send(&mut self, batch: &LockBatch) -> BatchReply {
        let reply = self.apply(&Operation::Locks(vec![batch.clone()]));
        let sequencer::Reply::Locks(mut replies) = reply else { panic!("it is a batch") };
        replies.remove(0)
    }

    /// The next batch of a holder, which opens its session or renews it.
    fn batch(&self, holder: u64, steps: Vec<LockStep>) -> LockBatch {
        let open = Action::Open(holder, Ttl::new(Duration::from_secs(10)).expect("it is valid"));
        let action = self.sequencer.locks().session(holder).map_or(open, Action::Renew);
        let is_of_client = holder != NODE;
        LockBatch { holder, action, sequence: self.index + 1, seen: 0, steps, cluster: None, is_of_client }
    }

    fn call(&mut self, holder: u64, steps: Vec<LockStep>) -> BatchReply {
        self.send(&self.batch(holder, steps))
    }

    fn close(&mut self, holder: u64) {
        let session = self.sequencer.locks().session(holder).expect("it is open");
        self.send(&LockBatch { action: Action::Close(session), ..self.batch(holder, vec![]) });
    }

    /// Requests these locks, and returns how many are granted.
    fn granted(&mut self, holder: u64, locks: core::ops::Range<u32>) -> usize {
        let reply = self.call(holder, locks.map(acquire).collect());
        reply.steps.iter().filter(|result| matches!(result, Reply::Granted { .. })).count()
    }

    fn held(&self) -> u32 {
        self.sequencer.locks().totals().locks
    }
}

fn name(lock: u32) -> LockName {
    LockName::new(lock.to_be_bytes()).expect("it is short")
}

fn acquire(lock: u32) -> LockStep {
    LockStep::Acquire { name: name(lock), max_holders: NonZeroU32::MIN, waits: true }
}

fn granted(token: u64) -> Reply {
    Reply::Granted { token: Token::new(token) }
}

#[test]
fn first_batch_opens_its_session_and_each_step_has_an_index() {
    let mut log = Log::default();
    assert_eq!(log.sequencer.locks().capacity().locks, FIRST_LIMIT);

    assert_eq!(log.call(ANN, vec![acquire(1), acquire(2)]).steps, [granted(2), granted(3)]);
    assert_eq!(log.call(ANN, vec![acquire(3)]).steps, [granted(5)]);
    assert_eq!(log.sequencer.locks().capacity(), Capacity::DEFAULT);
}

#[test]
fn late_batch_neither_acquires_nor_releases() {
    let mut log = Log::default();
    let first = log.batch(ANN, vec![acquire(1)]);
    log.send(&first);
    let release = log.batch(ANN, vec![LockStep::Release(name(1))]);
    log.send(&release);
    log.call(ANN, vec![acquire(1)]);

    assert_eq!((log.send(&release).steps, log.held()), (vec![], 1));
    log.close(ANN);
    assert_eq!((log.send(&first).steps, log.held()), (vec![], 0));
    assert_eq!(log.granted(ANN + 1, 1..2), 1, "a later session of the owner needs only one entry");
}

#[test]
fn break_is_reported_with_the_next_renewal_and_spares_the_other_locks() {
    let mut log = Log::default();
    log.granted(ANN, 1..3);
    log.granted(BOB, 1..2);
    log.apply(&Operation::BreakLock(Box::new(name(1))));

    let renewal = log.call(ANN, vec![]);
    assert_eq!((renewal.lease, renewal.news.items), (Some(Reply::Renewed), vec![(name(1), Reply::NotHeld)]));
    assert!(log.sequencer.locks.is_held(ANN, &name(2), Token::new(3)));
    assert_eq!(log.call(BOB, vec![]).news.items, [(name(1), granted(7))]);
}

#[test]
fn renewal_is_not_confirmed_before_all_its_news() {
    let mut log = Log::default();
    let count = LockBatch::MAX_STEPS as u32;
    log.granted(ANN, 0..count);
    log.granted(BOB, 0..count + 1);
    log.granted(BOB, count..count + 1);
    log.close(ANN);
    log.apply(&Operation::BreakLock(Box::new(name(count))));

    let behind = log.call(BOB, vec![]);
    assert_eq!((behind.lease, behind.news.items.len()), (None, LockBatch::MAX_STEPS));
    let current = log.send(&LockBatch { seen: count.into(), ..log.batch(BOB, vec![]) });
    assert_eq!(current.lease, Some(Reply::Renewed));
    assert_eq!(current.news, News { first: count.into(), items: vec![(name(count), Reply::NotHeld)] });
}

#[test]
fn client_gets_half_of_the_locks_and_a_node_its_reserve() {
    let mut log = Log::with_locks(200);
    assert_eq!(log.granted(ANN, 0..60), 60);
    assert_eq!(log.granted(ANN + 1, 60..200), 40, "the sessions of a client have one share");
    assert_eq!(log.granted(ANN, 0..1), 1, "a repetition is answered");
    assert_eq!(log.granted(BOB, 200..400), 100);
    assert_eq!(log.call(3 << 32, vec![acquire(400)]).steps, [Reply::Full(Limit::Locks)]);
    assert_eq!(log.granted(NODE, 400..410), 2);

    log.close(ANN);
    assert_eq!(log.granted(ANN + 1, 500..600), 58);
}

#[test]
fn frozen_copy_keeps_the_locks_of_its_time() {
    let mut log = Log::default();
    log.granted(ANN, 0..600);
    log.granted(BOB, 599..601);
    let [mut expected, mut written] = [Vec::new(), Vec::new()];
    log.sequencer.write_snapshot(&mut expected).expect("a vector is never full");
    let frozen = log.sequencer.freeze(1).expect("it is cheap");

    let batch = log.batch(ANN, vec![LockStep::Release(name(599)), LockStep::Release(name(0)), acquire(700)]);
    let entry = EntryMeta::new(CommandIndex::new(3), Timestamp::default());
    log.sequencer.tick(entry);
    log.sequencer.apply(entry, &Operation::Locks(vec![batch]));

    frozen.write(&mut written).expect("a vector is never full");
    assert!(written == expected && log.sequencer.locks().owner(&name(0)).is_none());
}

#[test]
fn calls_that_share_an_entry_have_their_own_sessions_and_tokens() {
    let mut log = Log::default();
    let batches =
        vec![log.batch(ANN, vec![]), log.batch(BOB, vec![acquire(1)]), log.batch(NODE, vec![acquire(1)])];
    let sequencer::Reply::Locks(replies) = log.apply(&Operation::Locks(batches)) else { panic!() };

    let opened = |session| Some(Reply::Opened { session: SessionId::new(session) });
    let results = Vec::from_iter(replies.into_iter().map(|reply| (reply.lease, reply.steps)));
    let queued = Reply::Queued { ahead: 0 };
    assert_eq!(results, [(opened(1), vec![]), (opened(2), vec![granted(3)]), (opened(4), vec![queued])]);
    assert_eq!(log.call(ANN, vec![acquire(2)]).steps, [granted(7)]);
}

#[test]
fn session_of_the_first_release_has_one_lock() {
    let mut log = Log::default();
    let mut call = |action, lock| {
        let call = LockCall {
            holder: ANN,
            action,
            name: name(lock),
            max_holders: NonZeroU32::MIN,
            cluster: None,
            token: None,
            timeout: None,
            is_of_client: true,
        };
        let sequencer::Reply::Lock(reply) = log.apply(&Operation::Lock(Box::new(call))) else { panic!() };
        reply
    };

    let Reply::Opened { session } = call(Action::Open(ANN, Ttl::MAX), 1) else { panic!("there is capacity") };
    assert_eq!(call(Action::Acquire(session), 1), granted(2));
    assert_eq!(call(Action::Acquire(session), 2), Reply::Full(Limit::Locks));
}

#[test]
fn batch_and_snapshot_have_their_golden_bytes() {
    let mut log = Log::with_locks(5);
    let open = Action::Open(7, Ttl::MIN);
    let batch = LockBatch { action: open, ..log.batch(7, vec![acquire(1), LockStep::Release(name(2))]) };
    log.send(&batch);

    let change = CapacityChange { waiters: Some(3), ..CapacityChange::default() };
    let mut bytes = Vec::new();
    let operations = [Operation::Locks(vec![batch]), Operation::LockCapacity(Box::new(change))];
    encode(&operations, &mut bytes).expect("a vector is never full");
    assert_eq!(
        bytes,
        b"\x07\x01\x07\0\x07\xe8\x07\x02\0\x02\0\x04\0\0\0\x01\x01\x01\x01\x04\0\0\0\x02\0\x01\
          \x08\0\0\x01\x03"
    );

    bytes.clear();
    log.sequencer.locks.write_sessions(&mut bytes).expect("a vector is never full");
    log.sequencer.locks().write_snapshot(&mut bytes).expect("a vector is never full");
    let (shared, table) = bytes.split_at(13);
    assert_eq!(shared, [SHARED_TAG, 1, 2, 7, 2, 1, 0, 0, 0, 1, 0, 7, 2]);
    assert!(table.starts_with(&[2, 0xa0, 0x8d, 6, 5, 0xa0, 0x8d, 6]));
}
