//! Blocked clients are woken in time and in order, and each element goes to one of them.

use super::expiry::open;
use crate::stage::{Played, Reply, Scenario};
use futures_util::future::{try_join, try_join_all};

/// What clients can wait for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Queue {
    List,
    Moves,
    SortedSet,
    Saga,
}

impl Queue {
    fn take(self, scenario: &Scenario, millis: u64) -> String {
        let (seconds, keys) =
            (millis as f64 / 1e3, scenario.choose(&["$q", "$none $q", "$q $none", "$q $q"]));
        match self {
            Self::List => format!("{} {keys} {seconds}", scenario.choose(&["BLPOP", "BRPOP"])),
            Self::Moves => {
                format!("{} {seconds}", scenario.choose(&["BLMOVE $q $to LEFT RIGHT", "BRPOPLPUSH $q $to"]))
            }
            Self::SortedSet => format!("BZPOPMIN {keys} {seconds}"),
            Self::Saga => format!("SAGA.CLAIM $q w 600000 {}", if millis == 0 { 600_000 } else { millis }),
        }
    }

    /// Adds elements in any way. A queue that `is_empty` may be replaced.
    async fn add(self, scenario: &Scenario, database: u64, elements: &[u64], is_empty: bool) -> Played {
        let each = |text: &dyn Fn(&u64) -> String| elements.iter().map(text).collect::<String>();
        let (command, items) = match self {
            Self::SortedSet => ("ZADD", each(&|element| format!(" 1 {element}"))),
            _ => (scenario.choose(&["LPUSH", "RPUSH"]), each(&|element| format!(" {element}"))),
        };
        let requests = match scenario.below(7) {
            _ if self == Self::Saga => each(&|element| format!("; SAGA.START ${element} STEP $q {element}")),
            0 => format!("; MULTI; SET $other 1; {command} $q{items}; EXEC"),
            1 => format!("; EVAL \"return redis.call(unpack(ARGV))\" 0 {command} $q{items}"),
            2 if is_empty => format!("; {command} $from{items}; RENAME $from $q"),
            3 if self == Self::SortedSet => each(&|element| format!("; ZINCRBY $q 1 {element}")),
            3 => each(&|element| format!("; RPUSH $from {element}; RPOPLPUSH $from $q")),
            _ => format!("; {command} $q{items}"),
        };
        let expected = format!("OK{}", "; *".repeat(requests.matches(';').count()));
        scenario.connect().call(format!("SELECT {database}{requests}"), expected).await.map(drop)
    }

    fn pattern(self, element: impl std::fmt::Display) -> String {
        match self {
            Self::List => format!("[$q {element}]"),
            Self::Moves => element.to_string(),
            Self::SortedSet => format!("[$q {element} 1]"),
            Self::Saga => format!("[* 0 action # {element} nil]"),
        }
    }
}

const QUEUES: [Queue; 4] = [Queue::List, Queue::Moves, Queue::SortedSet, Queue::Saga];

/// The clients of one node get elements in the order of their requests. A client that has left gets none.
pub(super) async fn order(scenario: Scenario) -> Played {
    let (queue, node) = (scenario.choose(&QUEUES[..3]), scenario.choose(&scenario.nodes()));
    let (database, begun_at) = (scenario.choose(&[0, 0, 3]), scenario.now());
    // It waits for the other type, and takes nobody's turn.
    let (bystander, mut waiters) = (scenario.connect_to(node), Vec::new());
    let other = if queue == Queue::SortedSet { Queue::List } else { Queue::SortedSet };
    bystander.call(format!("SELECT {database}; EXISTS $q; {}", other.take(&scenario, 0)), "OK; 0").await?;
    for _ in 0..4 {
        let waiter = scenario.connect_to(node);
        waiter.call(format!("SELECT {database}; {}; PING", queue.take(&scenario, 0)), "OK").await?;
        waiters.push(waiter);
    }
    waiters.remove(scenario.below(4) as usize);
    for (element, waiter) in (1..).zip(waiters) {
        waiter.expect_silence(scenario.slack()).await?;
        queue.add(&scenario, database, &[element], true).await?;
        // After five seconds all waiters look again, in any order.
        if scenario.now() + scenario.slack() > begun_at + 5_000 || !scenario.must_serve() {
            return Ok(());
        }
        let reply = waiter.receive(scenario.slack()).await;
        if !scenario.must_serve() {
            return Ok(());
        }
        scenario.ensure(reply.is_some(), "the first waiter is woken in time", element)?;
        waiter.check(reply.unwrap_or(Reply::Nil), &queue.pattern(element))?;
        waiter.expect("PONG").await?;
    }
    bystander.expect_silence(0).await
}

/// Clients at any nodes begin to wait while as many elements arrive. Each gets one.
pub(super) async fn race(scenario: Scenario) -> Played {
    let (queue, database, count) =
        (scenario.choose(&QUEUES), scenario.choose(&[0, 0, 3]), 1 + scenario.below(4));
    let (spread, elements) = (scenario.choose(&[3, 20, 200]), Vec::from_iter(1..=count));
    let waiters = try_join_all((0..count).map(async |_| {
        scenario.sleep(scenario.below(spread)).await;
        let (waiter, take) = (scenario.connect(), queue.take(&scenario, scenario.choose(&[0, 300_000])));
        waiter.call(format!("SELECT {database}; {take}"), "OK").await.map(|_| waiter)
    }));
    let producer = async {
        for elements in elements.chunks(1 + scenario.below(count) as usize) {
            scenario.sleep(scenario.below(spread)).await;
            queue.add(&scenario, database, elements, elements[0] == 1).await?;
        }
        Ok(())
    };
    let (waiters, ()) = try_join(waiters, producer).await?;
    let time = (count - 1) * (scenario.slack() / 2) + 50;
    let time = time + if queue == Queue::Saga { 0 } else { 1_000 };
    let taken = waiters.iter().map(|waiter| waiter.expect_within(time, queue.pattern("1..4")));
    let taken = try_join_all(taken).await?;
    for element in elements {
        let is_taken = taken.iter().any(|reply| reply.matches(&queue.pattern(element)));
        scenario.ensure(is_taken, "each element goes to one waiter", element)?;
    }
    let moved = if queue == Queue::Moves { count } else { 0 };
    scenario
        .retry(format!("SELECT {database}; EXISTS $q; LLEN $to"), format!("OK; 0; {moved}"))
        .await
        .map(drop)
}

/// A wait ends with its time, also if it was woken in vain, and takes nothing afterwards.
pub(super) async fn timeout(scenario: Scenario) -> Played {
    let (waiter, other, millis) =
        (scenario.connect(), scenario.connect(), scenario.choose(&[1, 250, 900, 1_300]));
    let request = match scenario.below(4) {
        0 => format!("XREAD BLOCK {millis} STREAMS $s $"),
        1 => {
            let (holder, session) = (open(&scenario).await?, open(&scenario).await?);
            let seen =
                other.call(format!("LOCK.ACQUIRE {holder} $l; LOCK.OBSERVE $l 0"), "#; [# [*]]").await?;
            waiter.call(format!("LOCK.ACQUIRE {session} $l 0"), "nil").await?;
            scenario.choose(&[
                format!("LOCK.ACQUIRE {session} $l {millis}"),
                format!("LOCK.ACQUIREALL {session} {millis} $l"),
                format!("LOCK.OBSERVE $l {} {millis}", seen.items()[0]),
            ])
        }
        _ => scenario.choose(&QUEUES).take(&scenario, millis),
    };
    waiter.send(request);
    let in_vain = async {
        scenario.sleep(millis * 2 / 3).await;
        other.call("MULTI; RPUSH $q 1; DEL $q; EXEC", "OK; QUEUED; QUEUED; [1 1]").await
    };
    try_join(waiter.expect_after(millis, "nil"), in_vain).await?;
    waiter.call("RPUSH $q 1; LOCK.LIST $l; LLEN $q", "1; []|[[$l 1 * 0 []]]; 1").await.map(drop)
}

/// All readers of a stream get its next entry.
pub(super) async fn streams(scenario: Scenario) -> Played {
    let (writer, readers) = (scenario.connect(), [(); 3].map(|()| scenario.connect()));
    let select = format!("SELECT {}", scenario.choose(&[0, 5]));
    writer.call(format!("{select}; XADD $s 1-1 f old"), "OK; 1-1").await?;
    let last = if scenario.must_serve() && scenario.one_in(2) { "$" } else { "1-1" };
    for reader in &readers {
        reader.call(format!("{select}; XREAD BLOCK 0 STREAMS $s {last}"), "OK").await?;
    }
    scenario.sleep(if last == "$" { scenario.slack() } else { scenario.below(5) }).await;
    if last == "$" && !scenario.must_serve() {
        return Ok(());
    }
    writer.call("XADD $s 1-* f new", "1-2").await?;
    try_join_all(readers.iter().map(|reader| reader.expect_within(0, "[[$s [[1-2 [f new]]]]]")))
        .await
        .map(drop)
}

/// A node that has missed entries, and may get a snapshot for them, wakes its clients when it has caught up.
pub(super) async fn behind(scenario: Scenario) -> Played {
    let (waiter, queue) = (scenario.connect(), scenario.choose(&[Queue::List, Queue::SortedSet]));
    let Some(other) = scenario.nodes().into_iter().find(|node| *node != waiter.node) else { return Ok(()) };
    if !scenario.are_all_nodes_up() || scenario.nodes().len() < 3 || scenario.slack() > 600 {
        return Ok(());
    }
    waiter.send(queue.take(&scenario, 0));
    waiter.expect_silence(100).await?;
    scenario.cut_off(Some(waiter.node));
    let (writer, add) =
        (scenario.connect_to(other), if queue == Queue::List { "RPUSH $q 1" } else { "ZADD $q 1 1" });
    writer.call(add, "1").await?;
    for _ in 0..scenario.choose(&[0, 6, 6]) {
        writer.call(["PERSIST $q"; 30].join(";"), ["0"; 30].join(";")).await?;
    }
    scenario.cut_off(None);
    scenario.connect_to(waiter.node).call("PERSIST $q", "0").await?;
    scenario.sleep(1_000).await;
    let since = scenario.now();
    let reply = waiter.receive(scenario.slack()).await;
    scenario.ensure(
        reply.is_some() || !scenario.is_healthy_since(since),
        "the first waiter is woken in time",
        "",
    )?;
    reply.map_or(Ok(()), |reply| waiter.check(reply, &queue.pattern(1)).map(drop))
}
