//! The state of a connection, the forms of requests, and the end of a connection.

use super::expiry::open;
use crate::node::Request;
use crate::stage::{Played, Scenario};
use quorate::cluster::{DiskSpace, Fact};
use std::collections::BTreeSet;

/// What the requests of a connection have set.
#[derive(Default)]
struct State {
    is_resp3: bool,
    is_user: bool,
    database: usize,
    name: Option<&'static str>,
    /// Channels, and patterns.
    subscriptions: [BTreeSet<&'static str>; 2],
    /// The increments since `MULTI`, and whether a request was refused.
    queued: Option<(u64, bool)>,
    /// Databases, each with its counter then.
    watched: Vec<(usize, u64)>,
}

impl State {
    /// The replies to a request. Each database has a counter.
    fn execute(&mut self, request: &'static str, counters: &mut [u64; 2]) -> String {
        let (name, argument) = request.split_once(' ').unwrap_or((request, ""));
        let only_listens = !self.is_resp3 && self.subscriptions.iter().any(|names| !names.is_empty());
        let mut reply = "OK".to_owned();
        match (name, &mut self.queued) {
            ("RESET", _) => (*self, reply) = (Self::default(), name.into()),
            (_, None) if name.ends_with("SUBSCRIBE") => reply = self.subscribe(name, argument),
            ("PING", _) if only_listens => reply = "[pong ']".into(),
            _ if only_listens => reply = "-ERR".into(),
            ("MULTI" | "WATCH", Some(_)) | ("EXEC" | "DISCARD" | "NOTHING", None) => reply = "-ERR".into(),
            ("EXEC" | "DISCARD", &mut Some((count, is_refused))) => {
                let is_changed = self.watched.drain(..).any(|(database, seen)| counters[database] != seen);
                self.queued = None;
                reply = match name {
                    "DISCARD" => reply,
                    _ if is_refused => "-EXECABORT".into(),
                    _ if is_changed => "nil".into(),
                    _ => {
                        counters[self.database] += count;
                        "[...]".into()
                    }
                };
            }
            ("INCR" | "PING" | "UNWATCH" | "HGETALL", Some((count, _))) => {
                (*count, reply) = (*count + u64::from(name == "INCR"), "QUEUED".into());
            }
            (_, Some((_, is_refused))) => (*is_refused, reply) = (true, "-ERR".into()),
            ("MULTI", _) => self.queued = Some((0, false)),
            ("WATCH", _) => self.watched.push((self.database, counters[self.database])),
            ("UNWATCH", _) => self.watched.clear(),
            ("INCR", _) => {
                counters[self.database] += 1;
                reply = counters[self.database].to_string();
            }
            ("PING", _) => reply = "PONG".into(),
            ("HGETALL", _) => reply = if self.is_resp3 { "%[]" } else { "*[]" }.into(),
            ("SELECT", _) => self.database = usize::from(argument == "1"),
            ("AUTH", _) => self.is_user = true,
            ("ACL", _) => reply = if self.is_user { "$u" } else { "default" }.into(),
            ("CLIENT", _) if argument == "GETNAME" => reply = self.name.unwrap_or("nil").into(),
            ("CLIENT", _) => self.name = Some("A"),
            _ => {
                self.is_resp3 = argument.starts_with('3') || argument.is_empty() && self.is_resp3;
                self.is_user |= argument.contains("AUTH");
                self.name = argument.contains("SETNAME").then_some("B").or(self.name);
                reply =
                    if self.is_resp3 { "%[* * * * proto 3 ...]" } else { "*[* * * * proto 2 ...]" }.into();
            }
        }
        reply
    }

    fn subscribe(&mut self, command: &str, argument: &'static str) -> String {
        let kind = usize::from(command.starts_with('P'));
        let mut names =
            if argument.is_empty() { self.subscriptions[kind].clone() } else { [argument].into() };
        names.extend(names.is_empty().then_some("nil"));
        let confirm = |name| {
            let own = &mut self.subscriptions[kind];
            let _ = if command.contains("UN") { own.remove(name) } else { own.insert(name) };
            let (start, count) =
                (if self.is_resp3 { '>' } else { '*' }, self.subscriptions.iter().flatten().count());
            format!("{start}[{} {name} {count}]", command.to_lowercase())
        };
        names.into_iter().map(confirm).collect::<Vec<_>>().join(";")
    }
}

/// Random requests that change the state of a connection.
pub(super) async fn state(scenario: Scenario) -> Played {
    const THEMES: [&str; 3] = [
        "MULTI;MULTI;EXEC;EXEC;DISCARD;WATCH $n;WATCH $n;UNWATCH;INCR $n;INCR $n",
        "SUBSCRIBE $a;SUBSCRIBE $b;PSUBSCRIBE $*;UNSUBSCRIBE;UNSUBSCRIBE;UNSUBSCRIBE \
         $a;PUNSUBSCRIBE;PUNSUBSCRIBE $*;INCR $n",
        "RESET;PING;NOTHING;SELECT 0;SELECT 1;HELLO;HELLO 2;HELLO 3;HELLO 3 AUTH $u any;HELLO 2 SETNAME \
         B;AUTH $u any;ACL WHOAMI;CLIENT SETNAME A;CLIENT GETNAME;HGETALL $h;INCR $n",
    ];
    let client = scenario.user("$u", "~$* &$* +@all").await?;
    let (mut state, mut counters) = (State { is_user: true, ..State::default() }, [0; 2]);
    for _ in 0..16 {
        let theme: Vec<_> = scenario.choose(&THEMES).split(';').collect();
        let requests: Vec<_> = (0..=scenario.below(8)).map(|_| scenario.choose(&theme)).collect();
        let replies: Vec<_> = requests.iter().map(|request| state.execute(request, &mut counters)).collect();
        client.call(requests.join(";"), replies.join(";")).await?;
        let messages = [(0, "$a", "[message $a M]"), (1, "$*", "[pmessage $* $a M]")].into_iter();
        let due: Vec<_> =
            messages.filter(|(kind, name, _)| state.subscriptions[*kind].contains(name)).collect();
        if scenario.must_serve() && scenario.one_in(3) {
            scenario.connect_to(client.node).call("PUBLISH $a M", due.len().to_string()).await?;
            for (.., message) in due {
                client.expect(message).await?;
            }
        }
    }
    Ok(())
}

/// A client gets the replies to all that it has sent before its end, and nothing after that takes effect.
pub(super) async fn end(scenario: Scenario) -> Played {
    let (client, count) = (scenario.connect(), scenario.choose(&[1, 3, 3, 140]));
    client.send("INCR $n;".repeat(count));
    client.send_bytes(b"\r\necho  \"aA\"\r\nPING 'b'\n".into());
    let (bytes, last) = scenario.choose(&[
        ("", "closed"),
        ("*2\r\n$4\r\nECHO\r\n$1", "closed"),
        ("QUIT\r\n", "OK; closed"),
        ("*1\r\n:4\r\n", "-ERR; closed"),
        ("*1\r\n$4\r\nPINGxx", "-ERR; closed"),
        ("*99999999\r\n", "-ERR; closed"),
        ("*1\r\n$99999999\r\n", "-ERR; closed"),
    ]);
    client.send_bytes(bytes.into());
    if last == "closed" {
        client.submit(Request::Close)
    } else {
        client.send("INCR $n")
    }
    client
        .expect((1..=count).map(|number| format!("{number};")).collect::<String>() + "aA; b;" + last)
        .await?;
    scenario.retry("GET $n", count.to_string()).await.map(drop)
}

/// A node that stops ends its waits, and leaves their sessions in the queues.
pub(super) async fn stop(scenario: Scenario) -> Played {
    let (holder, session, node) =
        (open(&scenario).await?, open(&scenario).await?, scenario.choose(&scenario.nodes()));
    let [idle, writer, popper, waiter] = [(); 4].map(|()| scenario.connect_to(node));
    idle.call(format!("LOCK.ACQUIRE {holder} $l; LOCK.ACQUIRE {session} $l 0"), "#; nil").await?;
    popper.send(scenario.choose(&["BLPOP $q 0", "SAGA.CLAIM $q W 9 300000"]));
    waiter.send(format!("LOCK.ACQUIRE {session} $l"));
    scenario.sleep(scenario.slack()).await;
    scenario.require_service()?;
    let write = scenario.choose(&["DEL $a $b", "BLPOP $a 0"]);
    writer.call(format!("RPUSH $a 1; LLEN $a; PING; {write}"), "1; 1; PONG").await?;
    scenario.sleep(scenario.below(8)).await;
    scenario.act(move |context| context.call(node, |server, _| server.frontend.close()));
    for (client, last) in [(idle, ""), (popper, "-CLUSTERDOWN;"), (waiter, "-CLUSTERDOWN;")] {
        client.expect(format!("{last} closed")).await?;
    }
    // A write that has begun gets its reply.
    let left = u8::from(!writer.expect("*|closed|-CLUSTERDOWN").await?.matches("*"));
    scenario.sleep(scenario.slack()).await;
    let Some(other) = scenario.nodes().into_iter().find(|other| *other != node) else { return Ok(()) };
    scenario
        .connect_to(other)
        .call("LOCK.LIST $l; EXISTS $a $b", format!("[[$l 1 * 1 *]]; {left}"))
        .await
        .map(drop)
}

/// While the disks are full, only requests that add data are refused.
pub(super) async fn full_disks(scenario: Scenario) -> Played {
    let (client, session) = (scenario.connect(), open(&scenario).await?);
    client.call("SET $k 1; RPUSH $l 1 2 3; HSET $h a 1; ZADD $z 1 a; SADD $s a", "OK; 3; 1; 1; 1").await?;
    for node in scenario.nodes() {
        let space = DiskSpace { total_bytes: 1 << 40, ..DiskSpace::default() };
        scenario.connect_to(node).submit(|_| Request::Report(Fact::DiskSpace(space)));
    }
    while client.call("SET $k 1", "OK|-OOM").await?.matches("OK") {
        scenario.sleep(300).await;
    }
    let adding = "MSET $a 1 $b 1; APPEND $k 1; INCR $n; LPUSH $l 1; LINSERT $l AFTER 1 2; LSET $l 0 11; \
        HSETNX $h b 1; HINCRBY $h c 1; SADD $s b; ZINCRBY $z 1 b; XADD $x 1 a 1; RPOPLPUSH $l $m; \
        SAGA.START $g STEP $q P";
    client.call(adding, ["-OOM"; 13].join(";")).await?;
    client.call("MULTI; DEL $k; SET $a 1; EXEC", "OK; QUEUED; QUEUED; -OOM").await?;
    let others = "GET $k; EXPIRE $k 900; LPOP $l; LREM $l 0 2; HDEL $h a; ZREM $z a; SREM $s a; \
        DELIFEQ $k 1; EVAL \"return redis.call('del', '$l', '$a')\" 0";
    client.call(format!("{others}; LOCK.RENEW {session}"), "1;".repeat(9) + "OK").await.map(drop)
}

/// A client that stalls or idles is disconnected in time. One that waits or listens is not.
pub(super) async fn timeouts(scenario: Scenario) -> Played {
    let [partial, deaf, idle, active, waiter, subscriber] = [(); 6].map(|()| scenario.connect());
    let idle_millis = crate::node::IDLE_TIMEOUT.as_millis() as u64;
    waiter.send("BLPOP $q 0");
    subscriber.call("SUBSCRIBE $c", "*").await?;
    deaf.submit(|id| Request::Pause(id, true));
    deaf.send("PING");
    partial.send_bytes(b"*1\r\n$4".into());
    idle.call("PING", "PONG").await?;
    for (client, millis) in [(partial, 30_000), (deaf, 30_000), (idle, idle_millis)] {
        client.expect_after(millis, "closed").await?;
        active.call("PING", "PONG").await?;
    }
    active.call("RPUSH $q 1", "1").await?;
    waiter.call("PING", "[$q 1]; PONG").await?;
    subscriber.call("PING", "[pong *]").await.map(drop)
}
