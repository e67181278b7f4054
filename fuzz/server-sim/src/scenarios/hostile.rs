//! Tenants and strangers try to take what belongs to all.

use crate::stage::{Played, Scenario, Stop};
use futures_util::future::{try_join, try_join_all};
use std::cell::Cell;
use std::time::Duration;

const TENANT: &str = "~$* &* +@all -@admin";
/// The work that a node does for one user at once, and in each millisecond, as
/// `docs/server/reference/limits.md` has them.
const BURST_MICROS: u64 = 5_000;
const SHARE_MICROS: u64 = 167;

/// A tenant's connections send much at one moment. At no time has its node done more than one burst, one
/// request of each kind of work, and its share of the time. So the work of each step is bounded, too.
pub(super) async fn flood(scenario: Scenario) -> Played {
    let (first, honest) = (scenario.user("$evil", TENANT).await?, scenario.user("$good", TENANT).await?);
    let session = honest.call(format!("LOCK.OPEN {} 600000", scenario.unique()), "#").await?;
    let (nodes, long) = (scenario.nodes().len() as u64, "v".repeat(1_000));
    // The preparation, the request, its number for each connection, and the least microseconds for it.
    let (preparation, request, count, micros) = match scenario.below(8) {
        0 => ("PING".into(), "PING".into(), 1_500, 1),
        1 => ("PING".into(), format!("DEL{}", " $k".repeat(400)), 4, 800 * nodes),
        2 => ("PING".into(), format!("SET $k {}", long.repeat(30)), 4, 480 * nodes),
        3 => ("PING".into(), format!("PUBLISH {long} m"), 20, 60 * nodes),
        4 => (format!("RPUSH $k {}", long.repeat(400)), "LREM $k 0 x".into(), 3, 800 * nodes),
        5 => (format!("SET $k {}", long.repeat(60)), "GET $k".into(), 30, 40),
        6 => (
            (0..2_000).fold("ZADD $k".to_owned(), |all, member| all + &format!(" 0 {member:0>80}")),
            "ZREMRANGEBYRANK $k 0 49".into(),
            2,
            300 * nodes,
        ),
        _ => (format!("RPUSH $k{}", " 12345".repeat(8_000)), "LRANGE $k 0 -1".into(), 2, 1_600),
    };
    first.call(preparation, "*").await?;
    let clients = [(); 8].map(|()| scenario.connect_to(first.node));
    try_join_all(clients.iter().map(|client| client.call("AUTH $evil any; EXISTS $k", "OK; *"))).await?;
    scenario.sleep(100).await;
    let (begun_at, done) = (scenario.now(), Cell::new(0));
    let attack = try_join_all(clients.iter().map(async |client| {
        client.send(vec![&*request; count].join(";"));
        for _ in 0..count {
            // The tenant may overload its own share.
            let reply = client.expect_within(10_000, "*|-TRYAGAIN|-CLUSTERDOWN").await?;
            done.set(done.get() + micros * u64::from(reply.matches("*")));
            let limit = BURST_MICROS + 2 * micros + (scenario.now() + 2 - begun_at) * (SHARE_MICROS + 1);
            let detail = format_args!("{} us of work since {begun_at}", done.get());
            scenario.ensure(
                done.get() <= limit || !scenario.is_healthy(),
                "a tenant's work is bounded",
                detail,
            )?;
        }
        Ok::<_, Stop>(())
    }));
    let work = async {
        for number in 1..=3 {
            honest.call(format!("LOCK.RENEW {session}; INCR $n"), format!("OK; {number}")).await?;
        }
        Ok(())
    };
    try_join(attack, work).await.map(drop)
}

/// A tenant displaces no script of another one, and cannot send a request of any size.
pub(super) async fn limits(scenario: Scenario) -> Played {
    let evil = scenario.user("$evil", TENANT).await?;
    let [good, admin] = [(); 2].map(|()| scenario.connect_to(evil.node));
    good.call(format!("ACL SETUSER $good on nopass {TENANT}; AUTH $good any"), "OK; OK").await?;
    let call = format!("EVALSHA {} 0", good.call("SCRIPT LOAD return(77)", "*").await?);
    evil.call(format!("SCRIPT FLUSH; {call}"), "OK; 77").await?;
    admin.call(format!("{call}; SCRIPT FLUSH; {call}"), "77; OK; -NOSCRIPT").await?;
    let large = format!("SREM $s{}", " x".repeat(10_000));
    evil.call(&large, "-ERR").await?;
    evil.call(format!("RPUSH $l {}", "v".repeat(100_000)), "1").await?;
    let (searches, queued) = (format!("MULTI; {}EXEC", "LREM $l 0 x; ".repeat(90)), "QUEUED; ".repeat(90));
    evil.call(&searches, format!("OK; {queued}-")).await?;
    admin.call(&searches, format!("OK; {queued}[0 ...]")).await?;
    admin.call("ACL SETUSER $evil ~* +@all", "OK").await?;
    evil.call(&large, "0").await.map(drop)
}

/// A tenant pays for a transaction that is undone, and cannot pop any number of members.
pub(super) async fn debts(scenario: Scenario) -> Played {
    let evil = scenario.user("$evil", TENANT).await?;
    let (good, members) =
        (scenario.connect_to(evil.node), (0..3_000).map(|member| format!(" {member:0>60}")));
    evil.call(format!("SADD $s{}", String::from_iter(members)), "3000").await?;
    evil.call("SPOP $s 10001", "-ERR").await?;
    let session = super::expiry::open(&scenario).await?;
    good.call(format!("LOCK.ACQUIRE {session} $v"), "#").await?;
    let begun_at = scenario.now();
    for _ in 0..4 {
        evil.call("MULTI; SMEMBERS $s; SET $v x; EXEC", "OK; QUEUED; QUEUED; -LOCKED").await?;
    }
    scenario.ensure_elapsed(begun_at, 40, scenario.now())
}

/// A tenant gets half of the connections, and can replace one that it has closed.
pub(super) async fn connections(scenario: Scenario) -> Played {
    let first = scenario.user("$evil", TENANT).await?;
    let (node, [second, third, fourth]) = (first.node, [(); 3].map(|()| scenario.connect_to(first.node)));
    scenario.act(move |context| context.call(node, |server, _| server.frontend.set_max_connections(4)));
    scenario.sleep(10).await;
    second.call("AUTH $evil any; PING", "OK; PONG").await?;
    third.call("AUTH $evil any; SET $k 1", "OK; -OOM; closed").await?;
    first.call("RESET; GET $k", "RESET; nil").await?;
    fourth.call("AUTH $evil any; PING", "OK; PONG").await.map(drop)
}

/// Strangers guess a password from the address of a client that knows it.
pub(super) async fn guesses(scenario: Scenario) -> Played {
    let client = scenario.connect();
    client.call("ACL SETUSER $u on >secret +@all; AUTH $u secret", "OK; OK").await?;
    let guessers = [(); 20].map(|()| scenario.connect_to(client.node));
    for guesser in &guessers {
        guesser.send(format!("AUTH {} {}", scenario.choose(&["$u", "$u", "$nobody"]), scenario.unique()));
    }
    client.send("AUTH $u secret");
    client.expect_within(200, "OK").await?;
    try_join_all(guessers.iter().map(|guesser| guesser.expect_after(1_000, "-WRONGPASS"))).await.map(drop)
}

/// A node restarts alone. It shows its state to an operator, and nothing to a stranger.
pub(super) async fn lone_node(scenario: Scenario) -> Played {
    let admin = scenario.user("$admin", "~* +@all").await?;
    admin.call("ACL SETUSER default off", "OK").await?;
    // The users are in the log, or in a snapshot.
    let writes = scenario.choose(&[1, 150]);
    admin
        .call(
            (0..writes).map(|key| format!("SET k{key} v;")).collect::<String>(),
            vec!["OK"; writes].join(";"),
        )
        .await?;
    scenario.sleep(scenario.slack()).await;
    scenario.require_service()?;
    for node in scenario.nodes() {
        let delay = Duration::from_millis(if node == admin.node { 1 } else { 1_000 });
        scenario.act(move |context| context.restart(node, delay));
    }
    scenario.sleep(100).await;
    let (stranger, request) =
        (scenario.connect_to(admin.node), scenario.choose(&["INFO", "QUORATE.STATUS", "QUORATE.MEMBERS"]));
    stranger.call(format!("{request}; AUTH $admin any; {request}"), "-NOAUTH; OK; *").await.map(drop)
}
