//! Clients at several nodes change the same keys. No update is lost, and nobody sees half of one.

use crate::stage::{Client, Played, Reply, Scenario};
use futures_util::future::{try_join, try_join_all};

/// Each adds one to two counters, and returns them.
const SCRIPTS: [&str; 3] = [
    "return { redis.call('incr', '$a'), redis.call('incr', '$b') }",
    "local n = (redis.call('get', '$b') or 0) + 1 redis.call('mset', '$a', n, '$b', n) return { n, n }",
    "local n = (redis.call('get', '$a') or 0) + 1 redis.call('set', '$a', n) \
     return { n, redis.call('incr', '$b') }",
];

/// Conflicts may last for the whole time of a request, and an optimistic transaction may lose them all.
async fn compete(client: &Client, requests: &str) -> Played<Reply> {
    client.send(requests);
    for _ in requests.matches(';') {
        client.expect("OK|QUEUED").await?;
    }
    client.expect_within(10_000, "[* *]|nil|-TRYAGAIN").await
}

pub(super) async fn counters(scenario: Scenario) -> Played {
    let declared = || scenario.choose(&["0", "1 $a", "2 $b $a"]);
    let writers = try_join_all((0..3).map(async |_| {
        let (client, mut results) = (scenario.connect(), Vec::new());
        for _ in 0..2 {
            scenario.sleep(scenario.below(10)).await;
            let requests = match scenario.below(4) {
                0 => "MULTI; INCR $a; INCR $b; EXEC".into(),
                1 => {
                    let next = client.call("WATCH $a; GET $a", "OK; *").await?.number() + 1;
                    let add = scenario.choose(&["INCR $b", "EVAL \"return redis.call('incr', '$b')\" 0"]);
                    let reply = compete(&client, &format!("MULTI; INCR $a; {add}; EXEC")).await?;
                    results.push(client.check(reply, &format!("[{next} {next}]|nil|-TRYAGAIN"))?);
                    continue;
                }
                _ => format!("EVAL \"{}\" {}", scenario.choose(&SCRIPTS), declared()),
            };
            results.push(compete(&client, &requests).await?);
        }
        Ok(results)
    }));
    let reader = async {
        let mut last = 0;
        for _ in 0..6 {
            scenario.sleep(scenario.below(10)).await;
            let script = format!(
                "EVAL \"return {{ redis.call('get', '$b'), redis.call('get', '$a') }}\" {}",
                declared()
            );
            let read = scenario.choose(&["MGET $a $b", "MULTI; GET $b; GET $a; EXEC", &script, &script]);
            if let [one, other] = compete(&scenario.connect(), read).await?.items() {
                scenario.ensure(
                    one == other && one.number() >= last,
                    "a read sees one state, and no old one",
                    last,
                )?;
                last = one.number();
            }
        }
        Ok(())
    };
    let mut results = try_join(writers, reader).await?.0.concat();
    let is_refused = results.iter().any(|reply| reply.matches("-TRYAGAIN"));
    scenario.ensure(
        !is_refused || !scenario.must_serve() || scenario.slack() > 600,
        "nothing is refused without need",
        "",
    )?;
    results.retain(|reply| !reply.items().is_empty());
    let count = results.len();
    for number in 1..=count {
        scenario.ensure(
            results.iter().any(|reply| reply.matches(&format!("[{number} {number}]"))),
            "no update is lost",
            number,
        )?;
    }
    scenario.connect().call("INCRBY $a 0; INCRBY $b 0", format!("{count}; {count}")).await.map(drop)
}

/// Each client takes its key only if that of the other one is absent, so one of them does.
pub(super) async fn write_skew(scenario: Scenario) -> Played {
    let kind = scenario.below(3);
    let taken = [("$a", "$b"), ("$b", "$a")].map(async |(own, other)| {
        scenario.sleep(scenario.below(4)).await;
        let client = scenario.connect();
        client.send(match kind {
            0 => format!("MSETNX {own} 1 {other} 1"),
            1 => format!("EVALSHA 96da70f7716f27d278a5218544df37fd8b0a5e4c 2 {own} {other} A 900000"),
            _ => format!(
                "EVAL \"return redis.call('exists', '{other}') == 0 and redis.call('rpush', '{own}', 1)\" 0"
            ),
        });
        client.expect("0..2|nil").await.map(|reply| reply.number().min(1))
    });
    let count: u64 = try_join_all(taken).await?.iter().sum();
    scenario.ensure(count == 1, "one of two conflicting transactions takes effect", count)
}

/// Transactions meet a key in the moment in which it expires.
pub(super) async fn expiring(scenario: Scenario) -> Played {
    let (client, millis) = (scenario.connect(), 1 + scenario.below(scenario.slack() - 140));
    let (sent_at, mut expected) = (scenario.now(), 101);
    client.call(format!("SET $k 100 PX {millis}"), "OK").await?;
    let lifetime = super::expiry::Lifetime::since(&scenario, sent_at, millis);
    for turn in 1..=4 {
        // A transaction that fails leaves the deadline.
        if scenario.one_in(3) {
            client.call("WATCH $w; INCR $w; MULTI; PERSIST $k; EXEC", "OK; #; OK; QUEUED; nil").await?;
        }
        let (add, replies) = (
            scenario.choose(&["INCR $k", "EVAL \"return redis.call('incr', '$k')\" 0"]),
            format!("[{turn} 1|{expected}]"),
        );
        let reply =
            client.call(format!("MULTI; INCR $n; {add}; EXEC"), format!("OK; QUEUED; QUEUED; {replies}"));
        if reply.await?.matches("[* 1]") {
            lifetime.ensure_over(&scenario)?;
            return scenario.retry("GET $k; TTL $k", "1; -1").await.map(drop);
        }
        expected += 1;
    }
    lifetime.await_end(&scenario, "GET $k", "104", "nil").await
}

/// The writes of a pipeline keep their order, also if a transaction writes the key of the first one.
pub(super) async fn order(scenario: Scenario) -> Played {
    let (writer, rival) = (scenario.connect(), scenario.connect());
    for turn in 1..=3 {
        let [first, second] = ['a', 'b'].map(|name| format!("${name}{turn}"));
        rival.send(format!("MULTI; PERSIST {first}; INCR $c; INCR $d; EXEC"));
        scenario.sleep(scenario.below(scenario.slack() / 24)).await;
        let requests = format!("SETNX {first} 1; SETNX {second} 1; FENCE {first}");
        // Tokens are log indexes.
        let token = writer.call(requests, "1; 1; #").await?.number();
        writer.call(format!("FENCE {second}"), format!("{token}..{}", i64::MAX)).await?;
        rival.expect("OK; QUEUED; QUEUED; QUEUED; *").await?;
    }
    Ok(())
}

/// A script gets its turn on a busy key, and holds up the other writes only until it has committed.
pub(super) async fn busy_key(scenario: Scenario) -> Played {
    let (client, writer, is_done) = (scenario.connect(), scenario.connect(), std::cell::Cell::new(false));
    // A slow cluster may need longer than a reservation lasts.
    let time = if scenario.slack() < 400 { 50 } else { 10_000 };
    let script = async {
        scenario.sleep(scenario.below(20)).await;
        client.send("EVAL \"return redis.call('incrby', KEYS[1], redis.call('strlen', KEYS[1]) * 0)\" 1 $k");
        client
            .expect_within(time, if time == 50 { "*" } else { "*|-TRYAGAIN" })
            .await
            .inspect(|_| is_done.set(true))
    };
    let writes = async {
        for count in (1..=200).take_while(|_| !is_done.get()) {
            writer.send("INCR $k");
            writer.expect_within(time, count.to_string()).await?;
        }
        Ok(())
    };
    try_join(script, writes).await.map(drop)
}
