//! Random requests of three sessions for three locks get the replies of a model, at any node.

use super::expiry::open;
use crate::model::list;
use crate::stage::{Client, Played, Reply, Scenario};
use futures_util::future::try_join_all;

const NAMES: [&str; 3] = ["$a", "$ab", "$c"];
const SHARED: usize = usize::MAX;

/// A session that holds a lock, or waits for it with the token 0.
#[derive(Clone, Copy, PartialEq)]
struct Claim {
    session: u64,
    token: u64,
    limit: usize,
    value: &'static str,
}

impl Claim {
    fn options(self) -> String {
        let value = if self.value.is_empty() { String::new() } else { format!("VALUE {}", self.value) };
        match self.limit {
            1 => value,
            SHARED => format!("SHARED {value}"),
            limit => format!("{value} LIMIT {limit}"),
        }
    }

    fn pattern(self) -> String {
        let or_nil = |number: u64, none| if number == none { "nil".into() } else { number.to_string() };
        let (token, limit) = (or_nil(self.token, 0), or_nil(self.limit as u64, SHARED as u64));
        format!("[{} {token} {limit} '{} *]", self.session, self.value)
    }
}

#[derive(Default)]
struct Lock {
    name: &'static str,
    holders: Vec<Claim>,
    waiters: Vec<(Claim, Client)>,
    /// The highest token before the present step.
    last_token: u64,
}

impl Lock {
    fn held(&self, session: u64) -> Option<Claim> {
        self.holders.iter().find(|holder| holder.session == session).copied()
    }

    fn place(&self, session: u64) -> Option<usize> {
        self.waiters.iter().position(|(waiter, _)| waiter.session == session)
    }

    fn admits(&self, claim: Claim) -> bool {
        let others = || self.holders.iter().filter(|holder| holder.session != claim.session);
        others().chain([&claim]).all(|one| others().count() < one.limit)
    }

    fn new_token(&self) -> String {
        format!("{}..{}", self.last_token + 1, i64::MAX)
    }

    fn grant(&mut self, claim: Claim, token: &Reply) {
        self.holders.retain(|holder| holder.session != claim.session);
        self.holders.push(Claim { token: token.number(), ..claim });
    }

    fn holders(&self) -> String {
        list(self.holders.iter().map(|holder| holder.pattern()))
    }

    /// Its item in `LOCK.LIST`.
    fn row(&self) -> Option<String> {
        let (held, waiters) =
            (self.holders.len(), list(self.waiters.iter().map(|(waiter, _)| waiter.pattern())));
        (held > 0)
            .then(|| format!("[{} {held} {} {} {waiters}]", self.name, self.holders(), self.waiters.len()))
    }

    async fn acquire(&mut self, scenario: &Scenario, claim: Claim) -> Played {
        let (client, held) = (scenario.connect(), self.held(claim.session));
        let request =
            |wait| format!("LOCK.ACQUIRE {} {} {wait} {}", claim.session, self.name, claim.options());
        let any_wait = request(scenario.choose(&["", "0", "300000"]));
        if let Some(held) = held.filter(|held| held.limit <= claim.limit) {
            client.call(any_wait, held.token.to_string()).await?;
        } else if (self.waiters.is_empty() || held.is_some()) && self.admits(claim) {
            let token = client.call(any_wait, self.new_token()).await?;
            self.grant(claim, &token);
        } else if scenario.one_in(4) {
            client.call(request("0"), "nil").await?;
        } else if held.is_some() && self.waiters.iter().any(|(first, _)| self.held(first.session).is_some()) {
            client.call(request(""), "-DEADLOCK").await?;
        } else {
            client.send(request(scenario.choose(&["", "300000"])));
            await_waiters(scenario, self.name, self.waiters.len() + 1, Some(&client)).await?;
            self.waiters.insert(if held.is_some() { 0 } else { self.waiters.len() }, (claim, client));
        }
        Ok(())
    }

    /// A session that waits cancels, disconnects, or repeats its request at another node.
    async fn change_wait(&mut self, scenario: &Scenario, place: usize) -> Played {
        let ((claim, waiter), client) = (self.waiters.remove(place), scenario.connect());
        match scenario.below(3) {
            0 if scenario.must_serve() => {
                drop(waiter);
                scenario.sleep(scenario.slack()).await;
                scenario.require_service()
            }
            1 if scenario.must_serve() => {
                client.send(format!("LOCK.ACQUIRE {} {} {}", claim.session, self.name, claim.options()));
                client.expect_silence(scenario.slack()).await?;
                self.waiters.insert(place, (claim, client));
                scenario.require_service()
            }
            _ => {
                let token = self.held(claim.session).map_or("nil".into(), |held| held.token.to_string());
                client.call(format!("LOCK.CANCEL {} {}", claim.session, self.name), token).await?;
                waiter.expect_within(0, "nil").await.map(drop)
            }
        }
    }

    /// Releases or updates, sometimes with a token that the session does not have.
    async fn change_grant(&mut self, scenario: &Scenario, claim: Claim) -> Played {
        let token = self.held(claim.session).filter(|_| !scenario.one_in(5));
        let token = token.map_or(self.last_token + scenario.below(2), |held| held.token);
        let at = self.holders.iter().position(|held| (held.session, held.token) == (claim.session, token));
        let (grant, found) = (format!("{} {} {token}", claim.session, self.name), u8::from(at.is_some()));
        let (requests, replies) = if scenario.one_in(3) {
            if let Some(held) = at.map(|at| &mut self.holders[at]) {
                held.limit = held.limit.max(claim.limit);
                held.value = if claim.value.is_empty() { held.value } else { claim.value };
            }
            (format!("LOCK.UPDATE {grant} {}", claim.options()), found.to_string())
        } else {
            at.map(|at| self.holders.remove(at));
            (format!("LOCK.RELEASE {grant}; LOCK.RELEASE {grant}"), format!("{found}; 0"))
        };
        scenario.connect().call(requests, replies).await.map(drop)
    }

    /// The first waiters get the lock in time, and the others nothing.
    async fn pass_on(&mut self) -> Played {
        while self.waiters.first().is_some_and(|(first, _)| self.admits(*first)) {
            let (claim, client) = self.waiters.remove(0);
            let token = client.expect_within(0, self.new_token()).await?;
            self.grant(claim, &token);
        }
        self.last_token = self.holders.iter().map(|holder| holder.token).fold(self.last_token, u64::max);
        try_join_all(self.waiters.iter().map(|(_, client)| client.expect_silence(0))).await.map(drop)
    }
}

/// Waits until a lock has so many waiters, of which this client is one.
async fn await_waiters(scenario: &Scenario, name: &str, count: usize, client: Option<&Client>) -> Played {
    for pause in (0..10).map(|doublings| 20 << doublings) {
        scenario.sleep(pause).await;
        try_join_all(client.map(|client| client.expect_silence(0))).await?;
        if scenario
            .retry(format!("LOCK.LIST {name}"), "*")
            .await?
            .matches(&format!("[[{name} * * {count} *] ...]"))
        {
            return Ok(());
        }
    }
    scenario.require_service()?;
    scenario.ensure(false, "the queue of a lock has its waiters", count)
}

pub(super) async fn model(scenario: Scenario) -> Played {
    let mut sessions = try_join_all([(); 3].map(|()| open(&scenario))).await?;
    let mut locks = NAMES.map(|name| Lock { name, ..Lock::default() });
    let limits = scenario.choose(&[[1, 1, 1], [1, SHARED, SHARED], [1, 2, SHARED], [2, 2, 3]]);
    for _ in 0..14 {
        let (who, lock) = (scenario.below(3) as usize, &mut locks[scenario.choose(&[0, 0, 0, 1, 2])]);
        let (session, client) = (sessions[who], scenario.connect());
        let claim = Claim {
            session,
            token: 0,
            limit: scenario.choose(&limits),
            value: scenario.choose(&["", "A", "B"]),
        };
        match (scenario.below(12), lock.place(session)) {
            (0, _) => {
                let requests = format!("LOCK.CLOSE {session}; LOCK.CLOSE {session}; LOCK.RENEW {session}");
                client.call(requests, "OK; OK; -NOSESSION").await?;
                scenario
                    .connect()
                    .call(format!("LOCK.ACQUIRE {session} {}", lock.name), "-NOSESSION")
                    .await?;
                for lock in &mut locks {
                    lock.holders.retain(|holder| holder.session != session);
                    if let Some(place) = lock.place(session) {
                        lock.waiters.remove(place).1.expect_within(0, "-NOSESSION").await?;
                    }
                }
                sessions[who] = open(&scenario).await?;
            }
            (1 | 2, _) => acquire_all(&scenario, &mut locks, session).await?,
            (_, Some(place)) => lock.change_wait(&scenario, place).await?,
            (3..=7, None) => lock.acquire(&scenario, claim).await?,
            (_, None) => lock.change_grant(&scenario, claim).await?,
        }
        try_join_all(locks.iter_mut().map(Lock::pass_on)).await?;
        let (prefix, listed) = scenario.choose(&[("$a", 0..2), ("$a", 0..2), ("$ab", 1..2), ("$c", 2..3)]);
        let rows = client.call(format!("LOCK.LIST {prefix}"), "*").await?;
        client.check(rows, &list(locks[listed].iter().filter_map(Lock::row)))?;
    }
    scenario.outlast_faults().await;
    scenario.retry("LOCK.OBSERVE $a 0", format!("[# {}]", locks[0].holders())).await.map(drop)
}

/// A session gets all locks, or keeps those that it had.
async fn acquire_all(scenario: &Scenario, locks: &mut [Lock], session: u64) -> Played {
    let (wanted, claim) =
        ([(); 3].map(|()| scenario.below(3) as usize), Claim { session, token: 0, limit: 1, value: "" });
    if locks
        .iter()
        .any(|lock| lock.place(session).is_some() || lock.held(session).is_some_and(|held| held.limit > 1))
    {
        return Ok(());
    }
    let token =
        |lock: &Lock| lock.held(session).map_or_else(|| lock.new_token(), |held| held.token.to_string());
    let is_free = wanted.iter().all(|at| locks[*at].admits(claim));
    let expected = if is_free { list(wanted.iter().map(|at| token(&locks[*at]))) } else { "nil".into() };
    let request = format!(
        "LOCK.ACQUIREALL {session} {} {}",
        scenario.choose(&[0, 30]),
        wanted.map(|at| NAMES[at]).join(" ")
    );
    for (at, token) in wanted.into_iter().zip(scenario.connect().call(request, expected).await?.items()) {
        locks[at].grant(locks[at].held(session).unwrap_or(claim), token);
    }
    Ok(())
}

/// Observers learn of each change of the holders in time.
pub(super) async fn observers(scenario: Scenario) -> Played {
    let (client, observers, session) =
        (scenario.connect(), [scenario.connect(), scenario.connect()], open(&scenario).await?);
    let (mut seen, mut token) = (client.call("LOCK.OBSERVE $l 0", "[# []]").await?, String::new());
    let end = scenario.choose(&["LOCK.RELEASE _ $l #", "LOCK.CLOSE _"]);
    for (request, holders) in [
        ("LOCK.ACQUIREALL _ 0 $k $l $m", "[[_ # 1 ' *]]"),
        ("LOCK.UPDATE _ $l # VALUE B", "[[_ # 1 B *]]"),
        (end, "[]"),
    ] {
        client.send(request.replace('_', &session.to_string()).replace('#', &token));
        let revision = seen.items()[0].number();
        for observer in &observers {
            observer.send(format!("LOCK.OBSERVE $l {revision} {}", scenario.choose(&["", "300000"])));
            scenario.sleep(scenario.below(8)).await;
        }
        token.extend(client.expect("*").await?.items().get(1).map(Reply::to_string));
        let holders = holders.replace('_', &session.to_string()).replace('#', &token);
        for observer in &observers {
            seen = observer.expect_within(0, format!("[{}..{} {holders}]", revision + 1, i64::MAX)).await?;
        }
    }
    Ok(())
}

/// Requests that wait while they hold locks, and several requests of one session.
pub(super) async fn attempts(scenario: Scenario) -> Played {
    let (holder, session) = (open(&scenario).await?, open(&scenario).await?);
    let [client, first, second] = [(); 3].map(|()| scenario.connect());
    let token = client.call(format!("LOCK.ACQUIRE {holder} $b"), "#").await?;
    let (release, acquire) =
        (format!("LOCK.RELEASE {holder} $b {token}"), format!("LOCK.ACQUIRE {session} $b"));
    // The second request may give up just when the first one looks at the table again, after five seconds.
    let racing = 4_000_u64.saturating_sub(scenario.slack() + scenario.below(scenario.slack() / 4));
    let (kind, short) = (scenario.below(5), scenario.choose(&[0, racing]).max(2 * scenario.slack()));
    first.send(match kind {
        0 => format!("LOCK.ACQUIREALL {session} 300000 $b $a"),
        1 => format!("{acquire} {short}"),
        _ => format!("{acquire} DETECT"),
    });
    first.expect_silence(scenario.slack()).await?;
    scenario.require_service()?;
    match kind {
        // A client that leaves gives back what it has got so far.
        0 => {
            await_waiters(&scenario, "$b", 1, Some(&first)).await?;
            client.call(format!("LOCK.ACQUIRE {holder} $a 0"), "nil").await?;
            drop(first);
            client.call(format!("LOCK.ACQUIRE {holder} $a"), "#").await?;
            await_waiters(&scenario, "$b", 0, None).await
        }
        // The request with more time keeps waiting.
        1 | 2 => {
            second.send(if kind == 1 { acquire } else { format!("{acquire} {short}") });
            let (brief, longer) = if kind == 1 { (first, second) } else { (second, first) };
            brief.expect_within(short + 1_000, "nil").await?;
            longer.expect_silence(scenario.below(20)).await?;
            client.call(release, "1").await?;
            longer.expect_within(0, "#").await.map(drop)
        }
        // Both get the same grant.
        3 => {
            second.send(acquire);
            client.call(release, "1").await?;
            second.expect(first.expect_within(0, "#").await?.to_string()).await.map(drop)
        }
        _ => {
            await_waiters(&scenario, "$b", 1, Some(&first)).await?;
            let requests = format!("LOCK.ACQUIRE {session} $a; LOCK.ACQUIRE {holder} $a DETECT");
            let cycle = client.call(requests, "#; -DEADLOCK").await?.to_string();
            scenario.ensure(cycle.contains(&session.to_string()), "a deadlock names its sessions", cycle)
        }
    }
}

/// A client repeats its request for several locks at another node, and then closes the first connection. The
/// cleanup of the first attempt releases no lock whose token the client has.
pub(super) async fn repeated(scenario: Scenario) -> Played {
    let holder = open(&scenario).await?;
    let session = open(&scenario).await?;
    let [client, first, second] = [(); 3].map(|()| scenario.connect());
    let token = client.call(format!("LOCK.ACQUIRE {holder} $b"), "#").await?;

    let acquire_all = format!("LOCK.ACQUIREALL {session} 300000 $a $b $c");
    first.send(&acquire_all);
    await_waiters(&scenario, "$b", 1, Some(&first)).await?;
    second.send(&acquire_all);
    client.send(format!("LOCK.RELEASE {holder} $b {token}"));
    scenario.sleep(scenario.below(scenario.slack() / 4)).await;
    drop(first);

    let tokens = second.expect_within(12 * scenario.slack(), "[# # #]").await?;
    scenario.sleep(scenario.slack()).await;
    for (name, token) in ["$a", "$b", "$c"].into_iter().zip(tokens.items()) {
        second.call(format!("LOCK.RELEASE {session} {name} {token}"), "1").await?;
    }
    Ok(())
}

/// A name is never a key and the lock of a session, and its tokens rise across both.
pub(super) async fn names(scenario: Scenario) -> Played {
    let (session, client, mut last) = (open(&scenario).await?, scenario.connect(), 0);
    client.call("RPUSH $list 1", "1").await?;
    for _ in 0..2 {
        let higher = |last: u64| format!("{}..{}", last + 1, i64::MAX);
        let mode = scenario.choose(&["", "SHARED"]);
        last = client.call(format!("LOCK.ACQUIRE {session} $k {mode}"), higher(last)).await?.number();
        for _ in 0..3 {
            let (requests, replies) = scenario.choose(&[
                ("SET $k 1; SET $k 1 NX; SET $k 1 XX; SETNX $k 1", "-LOCKED; nil; nil; 0"),
                ("MSET $other 1 $k 1; MSETNX $other 1 $k 1; MSETNX $a 1 $k 1", "-LOCKED; 0; 0"),
                ("INCR $k; APPEND $k 1; HSET $k a 1; XADD $k 1 a 1", "-LOCKED; -LOCKED; -LOCKED; -LOCKED"),
                ("RENAME $list $k; RPOPLPUSH $list $k", "-LOCKED; -LOCKED"),
                ("MULTI; SET $other 1; SADD $k 1; EXEC", "OK; QUEUED; QUEUED; -LOCKED"),
                ("EVAL \"redis.call('set', '$other', 1) redis.call('set', '$k', 1)\" 0", "-LOCKED"),
                ("EVAL \"return redis.call('setnx', KEYS[1], 1)\" 1 $k", "0"),
                ("EVALSHA 96da70f7716f27d278a5218544df37fd8b0a5e4c 2 $other $k A 900000", "0"),
                ("SELECT 1; SET $k 1", "OK; OK"),
            ]);
            scenario.connect().call(requests, replies).await?;
        }
        client
            .call(format!("EXISTS $k $a $other; LLEN $list; LOCK.RELEASE {session} $k {last}"), "0; 1; 1")
            .await?;
        let take = scenario.choose(&["SETNX $k A", "EVAL \"return redis.call('setnx', KEYS[1], 'A')\" 1 $k"]);
        last = scenario
            .connect()
            .call(format!("{take}; FENCE $k A"), format!("1; {}", higher(last)))
            .await?
            .number();
        let requests =
            format!("LOCK.ACQUIRE {session} $k 0 {mode}; SET $k A EX 900; EXPIRE $k 800; FENCE $k; DEL $k");
        client.call(requests, format!("nil; OK; 1; {last}; 1")).await?;
    }
    Ok(())
}

/// Sessions that want the same locks in any order never wait for each other, and a key races with them.
pub(super) async fn race(scenario: Scenario) -> Played {
    let sessions = [open(&scenario).await?, open(&scenario).await?];
    let turns = sessions.map(async |session| {
        let (client, names) = (scenario.connect(), scenario.choose(&[["$a", "$b"], ["$b", "$a"]]));
        client.send(format!("LOCK.ACQUIREALL {session} 300000 {}", names.join(" ")));
        let tokens = client.expect_within(6 * scenario.slack(), "[# #]").await?;
        let release = |at: usize| format!("LOCK.RELEASE {session} {} {}", names[at], tokens.items()[at]);
        client.call(format!("{}; {}", release(0), release(1)), "1; 1").await
    });
    try_join_all(turns).await?;
    let ([writer, locker], session) = ([scenario.connect(), scenario.connect()], sessions[0]);
    writer.send(scenario.choose(&["MSET $a 1 $c 1 $d 1", "MSETNX $a 1 $c 1", "APPEND $a 1"]));
    scenario.sleep(scenario.below(scenario.slack() / 16)).await;
    let is_key = locker.call(format!("LOCK.ACQUIRE {session} $a 0"), "#|nil").await?.matches("nil");
    writer.expect(if is_key { "OK|1" } else { "-LOCKED|0" }).await?;
    locker
        .call(format!("LOCK.CLOSE {session}; LOCK.ACQUIRE {session} $a 0"), "OK; -NOSESSION")
        .await
        .map(drop)
}

/// Any node finds a session, and releases all its locks.
pub(super) async fn many(scenario: Scenario) -> Played {
    let (client, opening) = (scenario.connect(), format!("LOCK.OPEN {}", scenario.unique()));
    let session = client.call(format!("{opening} 600000"), "#").await?;
    let names: String = (0..3 + scenario.below(7)).map(|number| format!(" $l{number}")).collect();
    client.send(format!("LOCK.ACQUIREALL {session} 0{names}"));
    client.expect_within(12 * scenario.slack(), "[# ...]").await?;
    scenario
        .connect()
        .call(format!("{opening} 600000; LOCK.CLOSE {session}"), format!("{session}; OK"))
        .await?;
    scenario.retry("LOCK.LIST $l", "[]").await.map(drop)
}
