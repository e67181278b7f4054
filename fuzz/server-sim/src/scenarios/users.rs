//! Nobody does what they may not, also while their user is changed or deleted.

use super::expiry::open;
use crate::redis::grammar::{COLLECTIONS, Command, Family, KEYS, KEYSPACE, STRINGS};
use crate::redis::{PATTERNS, Rules};
use crate::stage::{Client, Played, Scenario};

/// Time in which the open connections of other nodes follow a change.
const FOLLOW_MILLIS: u64 = 1_000;

/// Commands whose replies the model of Redis does not know.
const OTHERS: [Family; 7] = [
    (
        "lock",
        "LOCK.ACQUIRE 1 x 0; LOCK.ACQUIREALL 1 0 x _|x|x,x; LOCK.RELEASE|LOCK.UPDATE 1 x 1; LOCK.CANCEL 1 x;
         LOCK.OBSERVE r 0 0",
    ),
    (
        "saga",
        "SAGA.START x _|KEEP,9 STEP w A|STEP _|PIVOT _|STEP,w,A; SAGA.CLAIM r A 1; SAGA.GET r; SAGA.ABORT x;
         SAGA.DONE x 1; SAGA.FAIL x 1 FINAL; SAGA.RENEW|SAGA.TAKE x 1 1",
    ),
    ("pubsub", "PUBLISH h A"),
    ("keyspace", "DUMP r; RESTORE w 0 A; EXPIREAT|PEXPIREAT w 1"),
    ("set", "SPOP x"),
    KEYSPACE,
    STRINGS,
];

/// Changes a user at any node, and waits until that holds for a client.
pub(super) async fn change(scenario: &Scenario, client: &Client, request: &str) -> Played {
    let admin = if scenario.must_serve() && scenario.one_in(4) {
        scenario.connect()
    } else {
        scenario.connect_to(client.node)
    };
    admin.call(request, "OK|1").await?;
    if admin.node != client.node {
        scenario.sleep(FOLLOW_MILLIS + scenario.slack()).await;
        scenario.require_service()?;
    }
    Ok(())
}

/// Random rules against random commands of all kinds. A transaction checks them without executing them.
pub(super) async fn permissions(scenario: Scenario) -> Played {
    let (client, mut rules) = (scenario.user("$u", "+@all").await?, Rules::default());
    rules.add("+@all");
    let random = || Command::random(&scenario, scenario.choose(&[&OTHERS[..], &COLLECTIONS].concat()), &KEYS);
    for _ in 0..4 {
        let commands = [(); 40].map(|()| random());
        let added = [0, 1, 2].map(|at| rules.add_random(&scenario, &commands[at])).join(" ");
        change(&scenario, &client, &format!("ACL SETUSER $u {added}")).await?;
        // A request with an invalid rule changes nothing.
        scenario.connect_to(client.node).call("ACL SETUSER $u resetkeys ~* +@all +@nothing", "-ERR").await?;
        client.call("MULTI", "OK").await?;
        for command in commands {
            client
                .call(command.line(), if rules.allow(&command) { "QUEUED|-ERR" } else { "-NOPERM" })
                .await?;
        }
        client.call("DISCARD", "OK").await?;
    }
    Ok(())
}

/// What a client does when its user changes: its requests with their replies, and rules that forbid it.
const ACTIVITIES: &[(&str, &str, &[&str])] = &[
    ("MULTI; SET $k 1", "OK; QUEUED", &["-set", "-@write", "resetkeys %R~$*", "resetkeys ~$q"]),
    ("MULTI; PUBLISH $c 1", "OK; QUEUED", &["-publish", "resetchannels", "resetchannels &$d"]),
    ("PING; BLPOP $q 0", "PONG", &["-blpop", "-@blocking", "resetkeys %W~$*", "resetkeys %R~*"]),
    ("PING; XREAD BLOCK 0 STREAMS $s 0", "PONG", &["-@read", "resetkeys %W~$*"]),
    ("PING; SAGA.CLAIM $q w 9000 300000", "PONG", &["-@saga", "resetkeys"]),
    ("PING; LOCK.ACQUIRE SESSION $l", "PONG", &["-@lock", "resetkeys %R~$*"]),
    ("SUBSCRIBE $d $c", "*; *", &["resetchannels", "resetchannels &$d"]),
    ("PSUBSCRIBE $*", "*", &["resetchannels", "resetchannels &$?"]),
];

/// A client that loses a permission completes nothing that needs it. One that gains some is not disturbed.
pub(super) async fn revocation(scenario: Scenario) -> Played {
    let client = scenario.user("$u", "~$* &$* +@all -@dangerous").await?;
    let (admin, holder, (requests, replies, reductions)) =
        (scenario.connect(), open(&scenario).await?, scenario.choose(ACTIVITIES));
    let session = client.call("LOCK.OPEN 1 600000", "#").await?.to_string();
    admin.call(format!("LOCK.ACQUIRE {holder} $l"), "#").await?;
    client.call(requests.replace("SESSION", &session), replies).await?;
    let (is_kept, is_queued) = (scenario.one_in(4), requests.starts_with("MULTI"));
    let (request, end) = match scenario.below(3) {
        _ if is_kept => {
            (scenario.choose(&["ACL SETUSER $u ~more &more +keys", "ACL SETUSER $v on"]).into(), "*")
        }
        0 => (
            scenario.choose(&["ACL DELUSER $none $u", "ACL SETUSER $u off", "ACL SETUSER $u reset"]).into(),
            "closed",
        ),
        _ => (
            format!("ACL SETUSER $u {}", scenario.choose(reductions)),
            if is_queued { "-EXECABORT" } else { "closed" },
        ),
    };
    change(&scenario, &client, &request).await?;
    if is_queued {
        client.send("EXEC");
    }
    if is_kept {
        let wake =
            format!("RPUSH $q 1; XADD $s 1 f v; SAGA.START $g STEP $q 1; PUBLISH $c 1; LOCK.CLOSE {holder}");
        admin.call(wake, "1; *; OK; *; OK").await?;
        // A fault can lose a message.
        return if scenario.must_serve() { client.expect(end).await.map(drop) } else { Ok(()) };
    }
    client.expect_within(scenario.slack(), end).await?;
    let locks = admin.call("RPUSH $q 1; EXISTS $k; LLEN $q; LOCK.LIST $l", "1; 0; 1; *").await?;
    if scenario.must_serve() && requests.contains("SESSION") {
        admin.check(locks, "[[$l 1 * 0 []]]")?;
    }
    Ok(())
}

/// A login sees the changes that any node has confirmed.
pub(super) async fn login(scenario: Scenario) -> Played {
    let admin = scenario.connect();
    for _ in 0..3 {
        let (request, replies) = scenario.choose(&[
            ("ACL SETUSER $u reset on nopass ~$a +@all", "*; $u; nil; -NOPERM"),
            ("ACL SETUSER $u reset on nopass ~$b +@all", "*; $u; -NOPERM; nil"),
            ("ACL SETUSER $u reset on nopass +@all -acl +acl|whoami", "*; $u; -NOPERM; -NOPERM"),
            ("ACL SETUSER $u reset on nopass ~* +@all -acl|whoami", "*; -NOPERM; nil; nil"),
            ("ACL SETUSER $u off", "-WRONGPASS; default; nil; nil"),
            ("ACL SETUSER $u resetpass", "-WRONGPASS; default; nil; nil"),
            ("ACL DELUSER $u", "-WRONGPASS; default; nil; nil"),
        ]);
        admin.call(request, "*").await?;
        // A login waits only a moment for the majority.
        let client = if scenario.must_serve() && scenario.slack() < 700 {
            scenario.connect()
        } else {
            scenario.connect_to(admin.node)
        };
        let login = scenario.choose(&["AUTH $u any", "HELLO 3 AUTH $u any"]);
        match client.call(format!("{login}; ACL WHOAMI; GET $a; GET $b"), replies).await {
            Err(_) if client.node != admin.node && !scenario.must_serve() => return Ok(()),
            result => result?,
        };
        client.call("RESET; ACL WHOAMI", "RESET; default").await?;
    }
    Ok(())
}

/// A user neither sees nor uses what belongs to others.
pub(super) async fn isolation(scenario: Scenario) -> Played {
    let ((pattern, letters), session) = (scenario.choose(PATTERNS), open(&scenario).await?);
    let client = scenario.user("$u", &format!("~{pattern} ~$own &$c* +@all -@admin")).await?;
    let (admin, other) = (scenario.connect(), scenario.user("$v", "~$* +@all -@admin").await?);
    let visible = |form: &str| {
        crate::model::list(letters.chars().map(|letter| form.replace('_', &format!("${letter}"))))
    };
    if scenario.one_in(2) {
        admin.call(format!("LOCK.ACQUIREALL {session} 0 $a $b $c $d"), "[# # # #]").await?;
        client.call("LOCK.LIST", visible("[_ 1 ...]")).await?;
    } else {
        admin
            .call(KEYS.map(|name| format!("SAGA.START {name} STEP $q 1")).join(";"), "OK; OK; OK; OK")
            .await?;
        client.call("SAGA.LIST", visible("[_ ...]")).await?;
    }
    // Both users choose the same number.
    let foreign = other.call("LOCK.OPEN 7 600000", "#").await?.number();
    let own = client.call("LOCK.OPEN 7 600000", "#").await?.number();
    let token = other.call(format!("LOCK.ACQUIRE {foreign} $own"), "#").await?;
    let thefts = [
        "RENEW _",
        "CLOSE _",
        "ACQUIRE _ $own 0",
        "ACQUIREALL _ 0 $own",
        "CANCEL _ $own",
        "RELEASE _ $own #",
        "UPDATE _ $own # SHARED",
    ];
    for theft in thefts {
        let theft = theft.replace('_', &scenario.choose(&[foreign, session]).to_string());
        client.call(format!("LOCK.{}", theft.replace('#', &token.to_string())), "-NOSESSION").await?;
    }
    client.call(format!("LOCK.RENEW {own}; LOCK.ACQUIRE {own} $own 0 SHARED"), "OK; nil").await?;
    let forbidden = "FLUSHDB; FLUSHALL; ACL LIST; ACL SETUSER $u ~*; ACL DELUSER $v; ACL GETUSER $v; ACL \
        LOG; CLIENT LIST; QUORATE.BACKUP; QUORATE.REMOVE 9; SUBSCRIBE $c $d; PSUBSCRIBE $c?; PSUBSCRIBE *";
    client.call(forbidden, ["-NOPERM"; 13].join(";")).await?;
    // The keys of other databases have reserved names.
    change(&scenario, &client, "ACL SETUSER $u ~*a -multi").await?;
    client
        .call("GET quorate:db1:$a; MULTI; SET $a 1; EXEC; GET $a", "-; -NOPERM; -; -EXECABORT; nil")
        .await?;
    let script = "EVAL \"return redis.call(unpack(ARGV))\" 0";
    let requests =
        format!("SET quorate:db1:$a 1; {script} DEL quorate:$a; {script} ACL DELUSER $v; {script} FLUSHALL");
    admin.call(requests, "-; -; -; -").await.map(drop)
}

/// A password counts for its user, and only until it is removed. Each hash takes a large part of a seed.
pub(super) async fn passwords(scenario: Scenario) -> Played {
    let client = scenario.user("$admin", "~* +@all").await?;
    client.call("ACL SETUSER $u on nopass >old +@all; ACL SETUSER $v on +@all", "OK; OK").await?;
    client.call("AUTH $u old; AUTH $v old; ACL WHOAMI", "OK; -WRONGPASS; $u").await?;
    let (rules, old) =
        scenario.choose(&[("resetpass >new", "-WRONGPASS"), ("<old >new", "-WRONGPASS"), (">new", "OK")]);
    let requests = format!("AUTH $u new; ACL SETUSER $u {rules}; AUTH $u old; AUTH $u new");
    client.call(requests, format!("-WRONGPASS; OK; {old}; OK")).await.map(drop)
}

/// A client that is not logged in can do nothing, and not for long.
pub(super) async fn guest(scenario: Scenario) -> Played {
    let admin = scenario.user("$u", "~* +@all").await?;
    admin.call(format!("ACL SETUSER default {}", scenario.choose(&["off", "resetpass"])), "OK").await?;
    let [guest, silent] = [(); 2].map(|()| scenario.connect_to(admin.node));
    silent.call("HELLO 3; INFO; PING; SUBSCRIBE $c; LOCK.LIST; ACL WHOAMI", ["-NOAUTH"; 6].join(";")).await?;
    guest
        .call(
            "MULTI; SET $k 1; AUTH $u any; INCR $k; RESET; GET $k",
            "-NOAUTH; -NOAUTH; OK; 1; RESET; -NOAUTH",
        )
        .await?;
    admin
        .call(
            "ACL LOG RESET; PUBLISH $c 1; PUBLISH $c 1; ACL LOG",
            "OK; -NOPERM; -NOPERM; [[count 2 reason channel ...]]",
        )
        .await?;
    silent.expect_after(10_000, "closed").await?;
    admin.call("PING", "PONG").await.map(drop)
}

/// Changes of one user at several nodes all take effect.
pub(super) async fn concurrent_changes(scenario: Scenario) -> Played {
    let changes = ["on nopass", "%R~$a &$c", "+@read -keys"];
    let changes =
        changes.map(async |rules| scenario.connect().call(format!("ACL SETUSER $u {rules}"), "OK").await);
    futures_util::future::try_join_all(changes).await?;
    let (client, user) =
        (scenario.connect(), "[flags [on nopass] passwords [] commands * keys %R~$a channels &$c ...]");
    client.call("ACL SETUSER $u; ACL GETUSER $u", format!("OK; {user}")).await?;
    client.call("AUTH $u any; GET $a; KEYS *", "OK; nil; -NOPERM").await.map(drop)
}
