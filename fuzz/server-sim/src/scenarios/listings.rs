//! Listings of several pages have each item once, and large collections keep their order.

use super::expiry::open;
use crate::redis::grammar::{COLLECTIONS, Command};
use crate::redis::{PATTERNS, Redis};
use crate::stage::{Client, Played, Reply, Scenario};

fn each(numbers: std::ops::Range<u64>, template: &str) -> String {
    numbers.map(|number| template.replace('_', &format!("{number:03}"))).collect()
}

/// Compares items in any order with words.
fn ensure_items(scenario: &Scenario, items: &[Reply], expected: &str) -> Played {
    let mut found: Vec<_> = items.iter().map(Reply::to_string).collect();
    let mut expected: Vec<_> = expected.split_whitespace().collect();
    found.sort();
    expected.sort_unstable();
    let detail = format_args!("{} items for {}", found.len(), expected.len());
    scenario.ensure(found == expected, "a listing has each item once", detail)
}

/// Follows a cursor, for which `_` stands, to its end.
async fn scan(client: &Client, request: &str) -> Played<Vec<Reply>> {
    let (mut cursor, mut found) = (0, Vec::new());
    loop {
        let page = client.call(request.replace('_', &cursor.to_string()), "[* [...]]").await?;
        found.extend_from_slice(page.items()[1].items());
        cursor = page.items()[0].number();
        if cursor == 0 {
            return Ok(found);
        }
    }
}

/// `SCAN` and `KEYS` show the keys of one database that match, and that the user may see.
pub(super) async fn keys(scenario: Scenario) -> Played {
    let ((allowed, visible), (pattern, letters)) =
        (scenario.choose(&PATTERNS[..9]), scenario.choose(PATTERNS));
    let (admin, client) =
        (scenario.connect(), scenario.user("$u", &format!("%R~{allowed} +@all -@admin")).await?);
    let select = format!("SELECT {}", scenario.choose(&[0, 1]));
    let requests = format!("SELECT 10; SET $a 1; {select}; RPUSH $d 1; MSET $a 1 $b 1 $c 1");
    admin.call(requests, "OK; OK; OK; 1; OK").await?;
    let names = |kinds: &str| -> String {
        kinds
            .chars()
            .filter(|one| visible.contains(*one) && letters.contains(*one))
            .map(|one| format!("${one} "))
            .collect()
    };
    let script = "EVAL \"return redis.call(unpack(ARGV))\" 0";
    let start = scenario.choose(&["", script]);
    let found = client.call(format!("{select}; {start} KEYS {pattern}"), "OK; *").await?;
    ensure_items(&scenario, found.items(), &names("abcd"))?;
    let (option, kinds) =
        scenario.choose(&[("", "abcd"), ("TYPE string", "abc"), ("TYPE list", "d"), ("TYPE set", "")]);
    ensure_items(
        &scenario,
        &scan(&client, &format!("{start} SCAN _ MATCH {pattern} {option}")).await?,
        &names(kinds),
    )?;
    let found =
        admin.call("MULTI; DEL $a; SET $e 1; KEYS $?; EXEC", "OK; QUEUED; QUEUED; QUEUED; [1 OK *]").await?;
    ensure_items(&scenario, found.items()[2].items(), "$b $c $d $e")
}

/// Many keys are scanned, counted and flushed.
pub(super) async fn databases(scenario: Scenario) -> Played {
    let (client, count, session) =
        (scenario.connect(), scenario.choose(&[65, 250, 450, 450, 1_100]), open(&scenario).await?);
    let user = scenario.user("$u", "~$* +@all").await?;
    user.call("SET $k 1; SELECT 12; SET $k 1", "OK; OK; OK").await?;
    client
        .call(format!("SELECT 2; MSET{}; DBSIZE", each(0..count, " $_ 1")), format!("OK; OK; {count}"))
        .await?;
    let request = format!("SCAN _ COUNT {}", scenario.choose(&[1, 100, 150]));
    ensure_items(&scenario, &scan(&client, &request).await?, &each(0..count, " $_"))?;
    ensure_items(&scenario, client.call("KEYS *", "*").await?.items(), &each(0..count, " $_"))?;
    let (flush, left) = scenario.choose(&[("FLUSHDB", 1), ("FLUSHALL", 0)]);
    client.call(format!("{flush}; DBSIZE; LOCK.RENEW {session}"), "OK; 0; OK").await?;
    user.call("AUTH $u any; EXISTS $k; SELECT 0; EXISTS $k", format!("OK; {left}; OK; {left}"))
        .await
        .map(drop)
}

/// Sagas are listed by name, and claimed in their order.
pub(super) async fn sagas(scenario: Scenario) -> Played {
    let (client, count) = (scenario.connect(), scenario.choose(&[15, 16, 17, 33]));
    client.call(each(0..count, "SAGA.START $t_ STEP $q P;") + "PING", each(0..count, "OK;") + "PONG").await?;
    let listed = scenario.retry(scenario.choose(&["SAGA.LIST", "SAGA.LIST running"]), "*").await?;
    let own = listed.items().iter().filter(|row| row.to_string().starts_with("[$"));
    client.check(
        Reply::List('*', own.cloned().collect()),
        &format!("[{}]", each(0..count, "[$t_ running 0 nil] ")),
    )?;
    client
        .call("SAGA.CLAIM $q W 600000 9000; SAGA.CLAIM $q W 600000 9000", "[$t000 ...]; [$t001 ...]")
        .await
        .map(drop)
}

/// Random members are different ones, and leave the set if they are popped.
pub(super) async fn random_members(scenario: Scenario) -> Played {
    let (client, count, taken) = (scenario.connect(), 2 + scenario.below(6), scenario.below(8));
    let one = client.call(format!("SADD $s{}; SPOP $s", each(0..count, " _")), "#; 0..9").await?;
    let some =
        client.call(format!("SPOP $s {taken}"), format!("[{}]", each(0..taken.min(count - 1), "* "))).await?;
    let rest = scenario.retry("SMEMBERS $s", "*").await?;
    ensure_items(&scenario, &[&[one], some.items(), rest.items()].concat(), &each(0..count, " _"))
}

/// Random commands on a collection of many blocks.
pub(super) async fn large_collection(scenario: Scenario) -> Played {
    let (client, mut model, kind) = (scenario.connect(), Redis::default(), scenario.below(5) as usize);
    let padding = "Z".repeat(scenario.choose(&[1, 40, 90]));
    let mut items = Vec::new();
    for number in 0..scenario.choose(&[60, 320]) {
        let name = format!("{}{padding}{number}", scenario.choose(&['A', 'B', 'C']));
        items.extend(match kind {
            0 if scenario.one_in(4) => vec![name[..1].into()],
            0 | 2 => vec![name],
            1 => vec![name, "A".into()],
            3 => vec![scenario.below(4).to_string(), name],
            _ => vec![format!("{}-*", number / 110 + 1), name, "A".into()],
        });
    }
    let (name, items) =
        (["RPUSH", "HSET", "SADD", "ZADD", "XADD"][kind], Vec::from_iter(items.iter().map(|item| &**item)));
    let fill = items
        .chunks(if kind == 4 { 3 } else { 100 })
        .take(120)
        .map(|items| Command::on_key(name, "$a", items));
    let commands: Vec<_> =
        fill.chain((0..20).map(|_| Command::random(&scenario, COLLECTIONS[kind], &["$a"]))).collect();
    let lines: String = commands.iter().map(|command| command.line() + ";").collect();
    let replies = crate::model::list(
        commands.iter().map(|command| model.execute(command).unwrap_or_else(String::from)),
    );
    client
        .call(format!("MULTI; {lines} EXEC"), format!("OK; {} {replies}", "QUEUED;".repeat(commands.len())))
        .await?;
    let (reads, replies) = model.audit("$a");
    scenario.connect().call(reads + "; DEL $a", replies + "; *").await.map(drop)
}

/// Values, replies and collections near their limits.
pub(super) async fn large_values(scenario: Scenario) -> Played {
    let (client, value) = (scenario.connect(), "V".repeat(70_000));
    match scenario.below(3) {
        0 => {
            let value = "V".repeat(512 << 10);
            client.call(format!("SET $k {value}; SET $k V{value}; APPEND $k V"), "OK; -ERR; -ERR").await?;
            client.call("MGET $k $k $k; STRLEN $k", "-ERR; 524288").await.map(drop)
        }
        1 => {
            let requests =
                format!("RPUSH $l {value} B {value}; LLEN $l; LINDEX $l 0; LRANGE $l 0 -1; LINDEX $l 1");
            let replies = format!("3; 3; {value}; [{value} B {value}]; B; PONG");
            client.submit(|id| crate::node::Request::Pause(id, true));
            client.send(requests + "; PING");
            scenario.sleep(scenario.below(100)).await;
            client.submit(|id| crate::node::Request::Pause(id, false));
            client.expect(replies).await.map(drop)
        }
        _ => {
            let pairs = each(0..60, &format!(" _ {}", &value[..9_000]));
            client.call(format!("HSET $h{pairs}; EXPIRE $h 900"), "60; 1").await?;
            client.call("RENAME $h $i; TTL $i; EXISTS $h", "OK; 800..900; 0").await?;
            ensure_items(&scenario, &scan(&client, "HSCAN $i _ NOVALUES").await?, &each(0..60, " _"))
        }
    }
}
