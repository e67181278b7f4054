//! Keys and leases expire neither early nor late, also across elections, restarts and snapshots.

use crate::stage::{Played, Scenario};

/// A duration that began between two times.
#[derive(Clone, Copy)]
pub(super) struct Lifetime {
    pub(super) sent_at: u64,
    pub(super) replied_at: u64,
    pub(super) millis: u64,
}

impl Lifetime {
    /// It began with a request that has just got its reply.
    pub(super) fn since(scenario: &Scenario, sent_at: u64, millis: u64) -> Self {
        Self { sent_at, replied_at: scenario.now(), millis }
    }

    /// The time until its latest end.
    pub(super) fn left(self, scenario: &Scenario) -> u64 {
        (self.replied_at + self.millis).saturating_sub(scenario.now())
    }

    pub(super) fn ensure_over(self, scenario: &Scenario) -> Played {
        scenario.ensure_elapsed(self.sent_at, self.millis, scenario.now())
    }

    /// Repeats a read at any nodes until its reply changes from `before` to `after`.
    pub(super) async fn await_end(
        self,
        scenario: &Scenario,
        read: &str,
        before: &str,
        after: &str,
    ) -> Played {
        loop {
            let is_due = scenario.now() > self.replied_at + self.millis + scenario.slack();
            if scenario.retry(read, format!("{before}|{after}")).await?.matches(after) {
                self.ensure_over(scenario)?;
                return scenario.retry(read, after).await.map(drop);
            }
            scenario.ensure(!is_due || !scenario.must_serve(), "nothing ends late", read)?;
            scenario
                .sleep(if is_due { 400 } else { (self.left(scenario) * 7 / 8).max(scenario.slack() / 3) })
                .await;
        }
    }
}

/// A key expires at its last deadline, and its neighbor, whose deadline was removed, stays.
pub(super) async fn key(scenario: Scenario) -> Played {
    let (client, millis) = (scenario.connect(), scenario.choose(&[60, 300, 1_000, 1_000, 2_000]));
    let removal =
        scenario.choose(&["PERSIST $n", "SET $n 1", "GETSET $n 1", "MSET $n 1", "PEXPIRE $n 900000"]);
    client
        .call(format!("MULTI; SET $n 1 PX {millis}; {removal}; EXEC"), "OK; QUEUED; QUEUED; [OK *]")
        .await?;
    let old = scenario.choose(&[millis / 3, millis * 5]);
    let mut ways = vec![
        format!("SET $k 1 NX PX {millis}"),
        format!("PSETEX $k {millis} 1"),
        format!("RPUSH $k 1; PEXPIRE $k {millis}"),
        format!("MULTI; SET $k 1 PX {old}; PEXPIRE $k {millis}; SET $other 1; EXEC"),
        format!("MULTI; SET $k 1 PX {old}; DEL $k; SET $k 2 PX {millis}; INCR $k; EXEC"),
        format!("MULTI; HSET $k a 1; PEXPIRE $k {millis}; HSET $k b 1; EXEC"),
        format!("MULTI; SET $from 1 PX {millis}; RENAME $from $k; EXEC"),
        format!("SET $k 1 PX {millis}; SET $k 2 XX KEEPTTL"),
        format!("SET $k 1; GETEX $k PX {millis}"),
        format!("EVAL \"return redis.call('set', KEYS[1], 1, 'px', {millis})\" 1 $k"),
    ];
    // The clocks of the nodes drift apart.
    let drift = 1 + (scenario.now() + millis) / 400;
    if let Some(end) = scenario.time_of_day().map(|now| now + millis + drift).filter(|_| drift < 40) {
        ways.extend([format!("SET $k 1 PXAT {end}"), format!("SADD $k 1; PEXPIREAT $k {end}")]);
    }
    let (way, sent_at) = (scenario.choose(&ways), scenario.now());
    client.call(&way, vec!["*"; way.split(';').count()].join(";")).await?;
    let lifetime = Lifetime::since(&scenario, sent_at, millis);
    let is_watched = scenario.one_in(3) && client.call("WATCH $k; EXISTS $k", "OK; 0|1").await?.matches("1");
    let (read, before, after) = scenario.choose(&[
        ("EXISTS $k", "1", "0"),
        ("EXISTS $k $n", "2", "1"),
        ("PTTL $k", "#|0", "-2"),
        ("KEYS $k*", "[$k]", "[]"),
        ("EVAL \"return redis.call('exists', KEYS[1])\" 1 $k", "1", "0"),
    ]);
    lifetime.await_end(&scenario, read, before, after).await?;
    if is_watched {
        client.call("MULTI; DEL $n; EXEC", "OK; QUEUED; nil").await?;
    }
    scenario.outlast_faults().await;
    scenario.connect().call("GET $n; INCR $k; TTL $k", "1; 1; -1").await.map(drop)
}

/// More keys expire at once than some entries remove. None of them is seen afterwards, in any way.
pub(super) async fn crowd(scenario: Scenario) -> Played {
    let (client, sent_at) = (scenario.connect(), scenario.now());
    let sets: String = (0..1_500).map(|key| format!("SET {{$}}{key} 5 PX 200; ")).collect();
    let last = "SET {$}x 5 PX 200; SET {$}y 5 PX 200";
    client.call(format!("MULTI; {sets}{last}; EXEC"), format!("OK; {}*", "QUEUED; ".repeat(1_502))).await?;
    let lifetime = Lifetime::since(&scenario, sent_at, 200);
    scenario.sleep((sent_at + 200).saturating_sub(scenario.now())).await;
    while client.call("EXISTS {$}0", "0|1").await?.matches("1") {
        scenario.sleep(1 + (scenario.now() - sent_at) / 100).await;
    }
    lifetime.ensure_over(&scenario)?;
    let (read, absent) = scenario.choose(&[
        ("GET {$}y", "nil"),
        ("DEL {$}y", "0"),
        ("KEYS {$}y", "[]"),
        ("PERSIST {$}y", "0"),
        ("STRLEN {$}y", "0"),
        ("MGET {$}y a b", "[nil nil nil]"),
    ]);
    let (write, written) = scenario.choose(&[
        ("INCR {$}x", "1"),
        ("SET {$}x 1 NX", "OK"),
        ("APPEND {$}x 1", "1"),
        ("MULTI; INCR {$}x; DEL a b; EXEC", "OK; QUEUED; QUEUED; [1 0]"),
    ]);
    client.call(format!("{read}; {write}"), format!("{absent}; {written}")).await?;
    scenario.sleep(3 * scenario.slack()).await;
    scenario.retry("KEYS {$}*; GET {$}x; TTL {$}x", "[{$}x]; 1; -1").await.map(drop)
}

/// Opens a session that outlasts the scenario.
pub(super) async fn open(scenario: &Scenario) -> Played<u64> {
    Ok(scenario.retry(format!("LOCK.OPEN {} 600000", scenario.unique()), "#").await?.number())
}

/// The locks of a session pass on when its last renewal and their delay have run out.
pub(super) async fn lease(scenario: Scenario) -> Played {
    let (heir, ttl, delay) =
        (open(&scenario).await?, 400 + scenario.below(1_200), scenario.choose(&[0, 0, 600]));
    let holder =
        if scenario.one_in(3) { scenario.user("$u", "~$* +@all").await? } else { scenario.connect() };
    let (opening, mut sent_at) = (format!("LOCK.OPEN {} {ttl}", scenario.unique()), scenario.now());
    let session = holder.call(&opening, "#|-NOSESSION").await?.number();
    let options = if delay > 0 { format!("DELAY {delay}") } else { String::new() };
    let mut tokens = Vec::new();
    for name in ["$a", "$b"].into_iter().filter(|_| session > 0) {
        let token = holder.call(format!("LOCK.ACQUIRE {session} {name} 0 {options}"), "#|-NOSESSION").await?;
        tokens.extend(token.matches("#").then(|| (name, token.number())));
    }
    if tokens.len() < 2 {
        return scenario.ensure_elapsed(sent_at, ttl, scenario.now());
    }
    let renewal = format!("LOCK.RENEW {session}");
    for _ in 0..scenario.below(4) {
        scenario.sleep(scenario.below(ttl * 3 / 4)).await;
        let renewed_at = scenario.now();
        let reply = holder.call(scenario.choose(&[&renewal, &renewal, &opening]), "OK|#|-NOSESSION").await?;
        if !reply.matches(&format!("OK|{session}")) {
            return scenario.ensure_elapsed(sent_at, ttl, scenario.now());
        }
        sent_at = renewed_at;
    }
    let (lifetime, waiter) = (Lifetime::since(&scenario, sent_at, ttl + delay), scenario.connect());
    let (name, token) = scenario.choose(&tokens);
    if scenario.one_in(2) {
        lifetime.await_end(&scenario, &format!("LOCK.LIST {name}"), "[*]", "[]").await?;
    } else if scenario.one_in(2) {
        // The end of a session also ends its wait.
        waiter.call(format!("LOCK.ACQUIRE {heir} $c"), "#").await?;
        holder.send(format!("LOCK.ACQUIRE {session} $c"));
        holder.expect_within(ttl + scenario.slack(), "-NOSESSION").await?;
        scenario.ensure_elapsed(sent_at, ttl, scenario.now())?;
    }
    waiter.send(format!("LOCK.ACQUIRE {heir} {name}"));
    waiter
        .expect_within(lifetime.left(&scenario) + scenario.slack(), format!("{}..{}", token + 1, i64::MAX))
        .await?;
    lifetime.ensure_over(&scenario)?;
    scenario
        .retry(format!("{renewal}; LOCK.RELEASE {session} {name} {token}"), "-NOSESSION; 0")
        .await
        .map(drop)
}

/// A session waits for a name that is a key. The time of its request runs meanwhile.
pub(super) async fn key_before_lock(scenario: Scenario) -> Played {
    let (sessions, clients) =
        ([open(&scenario).await?, open(&scenario).await?], [scenario.connect(), scenario.connect()]);
    let (millis, sent_at) = (300 + scenario.below(1_200), scenario.now());
    let fence = clients[0].call(format!("SET $k v NX PX {millis}; FENCE $k v"), "OK; #|nil").await?.number();
    let (lifetime, wait) =
        (Lifetime::since(&scenario, sent_at, millis), scenario.choose(&[100, millis + 600]));
    let acquire = async |at: usize| {
        let (client, session) = (&clients[at], sessions[at]);
        client.send(match scenario.one_in(3) {
            true => format!("LOCK.ACQUIREALL {session} {wait} $k"),
            false => format!("LOCK.ACQUIRE {session} $k {wait}"),
        });
        let higher = format!("{}..{}", fence + 1, i64::MAX);
        if client
            .expect_within(wait + scenario.slack(), format!("nil|{higher}|[{higher}]"))
            .await?
            .matches("nil")
        {
            return scenario.ensure_elapsed(lifetime.replied_at, wait, scenario.now()).map(|()| 0);
        }
        lifetime.ensure_over(&scenario).map(|()| 1)
    };
    let (first, second) = futures_util::future::try_join(acquire(0), acquire(1)).await?;
    let least = u64::from(scenario.must_serve() && wait > millis + scenario.slack());
    scenario.ensure((least..=1).contains(&(first + second)), "one waiter gets a free lock", first + second)
}

/// Deadlines in all units, and what keeps them.
pub(super) async fn units(scenario: Scenario) -> Played {
    const AT: u64 = 1_900_000_000;
    let (client, later) = (scenario.connect(), AT + 1);
    let set = scenario.choose(&["SET $k A EXAT _", "SET $k A PXAT _000", "EXPIREAT $k _", "GETEX $k EXAT _"]);
    client
        .call(format!("SET $k A; EXPIRETIME $k; {}", set.replace('_', &AT.to_string())), "OK; -1; *")
        .await?;
    let requests = format!(
        "APPEND $k B; RENAME $k $l; EXPIREAT $l {AT} GT; EXPIREAT $l {AT} LT; EXPIREAT $l {later} GT"
    );
    scenario.connect().call(requests, "2; OK; 0; 0; 1").await?;
    scenario
        .retry("EXPIRETIME $l; PEXPIRETIME $l; EXPIRETIME $k", format!("{later}; {later}000; -2"))
        .await?;
    let rounding =
        "MULTI; SET $k A PX 90700; TTL $k; PEXPIRE $k 90300; TTL $k; PTTL $k; SET $k B PXAT 1; GET $k; EXEC";
    client.call(rounding, format!("OK; {} [OK 91 1 90 90300 OK nil]", "QUEUED;".repeat(7))).await?;
    let restore = |arguments| format!("EVAL \"return redis.pcall('restore', '$k', {arguments})\" 0");
    let [first, second] =
        ["900000, redis.call('dump', '$l')", "0, redis.call('dump', '$l'), 'replace'"].map(restore);
    client
        .call(
            format!("{first}; {first}; TTL $k; {second}; TTL $k; GET $k"),
            "OK; -BUSYKEY; 600..900; OK; -1; AB",
        )
        .await?;
    // A key has changed although it has its old value.
    let change = scenario.choose(&["SET $k AB; PING", "DEL $k; SET $k AB", "EXPIRE $k 900; PERSIST $k"]);
    client.call(format!("WATCH $k; {change}; MULTI; DEL $l; EXEC"), "OK; *; *; OK; QUEUED; nil").await?;
    let ids = format!("XADD $s * a 1; XADD $s 9 a 1; XADD $s {AT}000 a 1; XADD $s * a 1");
    client.call(ids, format!("*; -ERR; *; {AT}000-1")).await.map(drop)
}

/// While all nodes are off, the time of day advances, and durations do not.
pub(super) async fn power_cut(scenario: Scenario) -> Played {
    let Some(end) = scenario.time_of_day().map(|now| now + 30_000) else { return Ok(()) };
    let (client, writes) = (scenario.connect(), scenario.choose(&[0, 50]));
    client
        .call(format!("SET $a 1 PXAT {end}; SET $b 1 PX 30000; SET $c 1 PXAT {end}0"), "OK; OK; OK")
        .await?;
    client.call("INCR $a;".repeat(writes) + "PING", "#;".repeat(writes) + "PONG").await?;
    scenario.require_service()?;
    for node in scenario.nodes() {
        scenario.act(move |context| context.restart(node, std::time::Duration::from_secs(32)));
    }
    scenario.sleep(32_001).await;
    scenario.retry("EXISTS $b $c", "2").await?;
    Lifetime::since(&scenario, 0, 0).await_end(&scenario, "EXISTS $a", "1", "0").await?;
    scenario.retry("PTTL $b", "5000..30000").await.map(drop)
}
