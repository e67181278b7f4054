//! Sessions and a real sequencer, over a network that loses, repeats and delays their calls.

use quorate::exactly_once::sequencer::{self, Operation, Sequencer};
use quorate::lock_service::Ttl;
use quorate::{Application, CommandIndex, EntryMeta, Rng, Timestamp};

use super::*;

/// No lease expires by itself within a test.
const TTL: Duration = Duration::from_secs(1000);
const NOW: Instant = Instant::from_micros(0);

#[derive(Default)]
struct Log {
    sequencer: Sequencer,
    index: u64,
}

impl Log {
    fn apply(&mut self, operation: &Operation) -> sequencer::Reply {
        self.index += 1;
        let entry = EntryMeta::new(CommandIndex::new(self.index), Timestamp::default());
        self.sequencer.tick(entry);
        self.sequencer.apply(entry, operation)
    }

    fn call(&mut self, batch: &LockBatch) -> BatchReply {
        let reply = self.apply(&Operation::Locks(vec![batch.clone()]));
        let sequencer::Reply::Locks(mut replies) = reply else { panic!("it is a batch") };
        replies.remove(0)
    }

    fn restart(&mut self) {
        let mut snapshot = Vec::new();
        self.sequencer.write_snapshot(&mut snapshot).expect("a vector is never full");
        self.sequencer = Sequencer::restore(&snapshot).expect("it is whole");
    }
}

enum Answer {
    Reply(BatchReply),
    Failed,
    Closed(lease_holder::Call, BatchReply),
    Polled(News),
}

struct Session {
    guards: Guards,
    requests: Vec<(Name, Slot)>,
    calls: Vec<Output>,
    answers: Vec<Answer>,
}

#[derive(Default)]
struct World {
    log: Log,
    now: Instant,
    sessions: Vec<Session>,
    /// Copies of batches that may still reach the log.
    copies: Vec<LockBatch>,
    /// The grants that an operator has taken.
    broken: Vec<(LockName, Token)>,
}

fn new_guards(holder: u64) -> Guards {
    let lease = LeaseHolder::new(NOW, holder, Ttl::new(TTL).expect("it is valid"), TTL);
    Guards::new(holder, lease, true)
}

fn take_any<T>(rng: &mut Rng, items: &mut Vec<T>) -> Option<T> {
    (!items.is_empty()).then(|| items.swap_remove(rng.below(items.len() as u64) as usize))
}

impl World {
    fn acquire(&mut self, name: &Name, mode: Mode) {
        if !self.sessions.iter().any(|session| session.guards.accepts(self.now, name)) {
            let guards = new_guards(self.sessions.len() as u64);
            self.sessions.push(Session { guards, requests: vec![], calls: vec![], answers: vec![] });
        }
        let session =
            self.sessions.iter_mut().find(|it| it.guards.accepts(self.now, name)).expect("one does");
        session.requests.push((Arc::clone(name), session.guards.acquire(name, mode)));
    }

    fn break_lock(&mut self, name: LockName) {
        let grants = self.log.sequencer.locks().holders(&name);
        self.broken.extend(grants.iter().map(|grant| (name.clone(), grant.token)));
        self.log.apply(&Operation::BreakLock(Box::new(name)));
    }

    /// Executes one call of a session, and delivers one answer.
    fn step(&mut self, rng: &mut Rng, at: usize, has_faults: bool) {
        let Session { guards, calls, answers, .. } = &mut self.sessions[at];
        calls.extend(std::iter::from_fn(|| guards.poll(self.now)));

        answers.extend(take_any(rng, calls).map(|call| match call {
            Output::Batch(batch) => {
                let fault = if has_faults { rng.below(8) } else { 8 };
                self.copies.extend((fault < 3).then(|| batch.clone()));
                let reply = (fault != 0).then(|| self.log.call(&batch));
                reply.filter(|_| fault != 1).map_or(Answer::Failed, Answer::Reply)
            }
            Output::Close(call, batch) => Answer::Closed(call, self.log.call(&batch)),
            Output::Poll { session, seen } => {
                Answer::Polled(self.log.sequencer.lock_news(at as u64, session, seen).unwrap_or_default())
            }
        }));

        match take_any(rng, answers) {
            Some(answer) if has_faults && rng.below(2) == 0 => answers.push(answer),
            Some(Answer::Reply(reply)) => guards.on_reply(self.now, reply),
            Some(Answer::Failed) => guards.on_failed(self.now, true),
            Some(Answer::Closed(call, reply)) => guards.on_closed(self.now, call, Some(reply)),
            Some(Answer::Polled(news)) => guards.on_polled(news),
            None => {}
        }
        for (slot, new) in guards.changes.drain(..) {
            slot.update(|status| *status = new);
        }
    }

    fn settle(&mut self, rng: &mut Rng) {
        for _ in 0..60 {
            self.now = self.now.after(Duration::from_secs(1));
            for at in 0..self.sessions.len() {
                self.step(rng, at, false);
            }
        }
    }

    /// Checks each guard against the table. Returns the numbers of the guards that hold and that wait.
    fn check(&self, is_settled: bool) -> (u32, u32) {
        let table = self.log.sequencer.locks();
        let mut counts = (0, 0);
        for (holder, session) in (0..).zip(&self.sessions) {
            for (name, slot) in &session.requests {
                let id = table.session(holder).unwrap_or(SessionId::NONE);
                let grant = table.grant(id, &lock_name(name)).map(|grant| grant.token);
                match slot.read(|status| *status) {
                    Status::Held(token) => {
                        let was_broken = self.broken.contains(&(lock_name(name), token));
                        assert!(grant == Some(token) || was_broken, "a guard has lost its lock silently");
                        counts.0 += u32::from(grant == Some(token));
                    }
                    Status::Waiting => counts.1 += 1,
                    Status::Asked => assert!(!is_settled, "a request has no answer"),
                    Status::Broken => assert!(grant.is_none(), "a guard was told of another's break"),
                    Status::Denied => {}
                    other => panic!("{other:?}"),
                }
            }
        }
        counts
    }
}

#[test]
fn guards_agree_with_the_table_although_calls_are_lost_repeated_and_late() {
    for seed in 0..300 {
        let mut rng = Rng::new(seed);
        let mut world = World::default();
        let random_name = |rng: &mut Rng| Name::from([rng.below(1 + seed % 4) as u8]);

        for _ in 0..300 {
            let max_holders = NonZeroU32::new(1 + rng.below(2) as u32).expect("it is not zero");
            let at = world.sessions.len().saturating_sub(1 + rng.below(6) as usize);
            world.now = world.now.after(Duration::from_millis(200));
            match rng.below(40) {
                0..4 => world.acquire(&random_name(&mut rng), Mode { max_holders, waits: rng.below(3) > 0 }),
                _ if world.sessions.is_empty() => {}
                4..9 => {
                    let Session { guards, requests, .. } = &mut world.sessions[at];
                    take_any(&mut rng, requests).map(|(name, slot)| guards.release(&name, &slot));
                }
                9 => drop(take_any(&mut rng, &mut world.copies).map(|batch| world.log.call(&batch))),
                10 | 11 => world.break_lock(lock_name(&random_name(&mut rng))),
                12 => world.log.restart(),
                _ => world.step(&mut rng, at, true),
            }
            world.check(false);
        }

        world.settle(&mut rng);
        for batch in std::mem::take(&mut world.copies) {
            world.log.call(&batch);
        }
        let totals = world.log.sequencer.locks().totals();
        assert_eq!(world.check(true), (totals.locks, totals.waiters), "seed {seed}");
    }
}

#[test]
fn many_guards_need_one_renewal_and_close_their_session_last() {
    let mut log = Log::default();
    let mut guards = new_guards(7);
    let mut serve = |guards: &mut Guards, now| {
        let mut calls = 0;
        while let Some(output) = guards.poll(now) {
            match output {
                Output::Batch(batch) => guards.on_reply(now, log.call(&batch)),
                Output::Close(_, batch) => drop(log.call(&batch)),
                Output::Poll { .. } => panic!("no guard waits"),
            }
            calls += 1;
        }
        let totals = log.sequencer.locks().totals();
        (calls, totals.sessions, totals.locks)
    };

    let names = Vec::from_iter((0..3000_u16).map(|number| Name::from(number.to_be_bytes())));
    let mode = Mode { max_holders: NonZeroU32::MIN, waits: true };
    let slots = Vec::from_iter(names.iter().map(|name| guards.acquire(name, mode)));
    assert_eq!(serve(&mut guards, NOW), (3, 1, 3000));

    let later = NOW.after(TTL / 2);
    assert_eq!(serve(&mut guards, later), (1, 1, 3000));
    assert_eq!(guards.remaining(later, &names[2999], &slots[2999]), TTL - TTL / 100);

    for (name, slot) in names.iter().zip(&slots) {
        assert!(guards.release(name, slot));
    }
    assert_eq!(serve(&mut guards, later), (3, 0, 0));
}

#[test]
fn release_reports_a_break_that_no_renewal_has_reported() {
    let mut log = Log::default();
    let mut guards = new_guards(7);
    let names = [b"a", b"b"].map(|name| Name::from(*name));
    let slots =
        names.each_ref().map(|name| guards.acquire(name, Mode { max_holders: NonZeroU32::MIN, waits: true }));
    let serve = |guards: &mut Guards, log: &mut Log| {
        match guards.poll(NOW).expect("a call is due") {
            Output::Batch(batch) => guards.on_reply(NOW, log.call(&batch)),
            Output::Close(call, batch) => {
                guards.on_closed(NOW, call, Some(log.call(&batch)));
                guards.finish();
            }
            Output::Poll { .. } => panic!("no guard waits"),
        }
        guards.changes.pop().map(|(_, status)| status)
    };
    serve(&mut guards, &mut log);

    // The second release closes the session.
    for (name, slot) in names.iter().zip(&slots) {
        log.apply(&Operation::BreakLock(Box::new(lock_name(name))));
        guards.release(name, slot);
        assert_eq!(serve(&mut guards, &mut log), Some(Status::Broken));
    }
}

#[test]
fn grant_that_overtakes_the_answer_to_its_request_is_not_lost() {
    let mut log = Log::default();
    let [first, second] = [b"a", b"b"].map(|name| Name::from(*name));
    let mode = Mode { max_holders: NonZeroU32::MIN, waits: true };
    let send_batch = |guards: &mut Guards, log: &mut Log| {
        let Some(Output::Batch(batch)) = guards.poll(NOW) else { panic!("a batch is due") };
        log.call(&batch)
    };
    let send_poll = |guards: &mut Guards| {
        let Some(Output::Poll { session, seen }) = guards.poll(NOW) else { panic!("a guard waits") };
        move |log: &Log| log.sequencer.lock_news(2, session, seen).expect("there are news")
    };

    let mut holder = new_guards(1);
    holder.acquire(&first, mode);
    holder.acquire(&second, mode);
    send_batch(&mut holder, &mut log);

    let mut waiter = new_guards(2);
    waiter.acquire(&first, mode);
    let queued = send_batch(&mut waiter, &mut log);
    waiter.on_reply(NOW, queued);
    let early_poll = send_poll(&mut waiter);

    // The second request is queued and granted while its answer is on the way.
    waiter.acquire(&second, mode);
    let queued = send_batch(&mut waiter, &mut log);
    log.apply(&Operation::BreakLock(Box::new(lock_name(&second))));
    waiter.on_polled(early_poll(&log));
    waiter.on_reply(NOW, queued);

    let next_poll = send_poll(&mut waiter);
    waiter.on_polled(next_poll(&log));
    assert!(matches!(waiter.changes.last(), Some((_, Status::Held(_)))));
}
