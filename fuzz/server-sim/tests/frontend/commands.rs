//! Replies to each command.

use crate::support::TestClient;
use quorate_kv::keyspace::limits::{KEYS, OPERATIONS};
use quorate_server_sim::Standalone;
use std::time::Duration;

pub(crate) fn start() -> (Standalone, TestClient) {
    let server = Standalone::start();
    let client = TestClient::connect(&server);
    (server, client)
}

#[test]
fn string_commands_match_redis() {
    let (_server, mut client) = start();
    let conversation = [
        ("GET k", "nil"),
        ("SET k v", "OK"),
        ("get k", "\"v\""),
        ("SET k w NX", "nil"),
        ("SET k w XX", "OK"),
        ("SET none w XX", "nil"),
        ("SET k x GET", "\"w\""),
        ("SET k y NX GET", "\"x\""),
        ("GETSET k ''", "\"x\""),
        ("STRLEN k", "0"),
        ("STRLEN none", "0"),
        ("SETNX k v", "0"),
        ("SETNX other v", "1"),
        ("MGET k none other", "[\"\" nil \"v\"]"),
        ("MSET k '' a 1 b 2 c 3 d 4 a 5", "OK"),
        ("MGET d c b a k", "[\"4\" \"3\" \"2\" \"5\" \"\"]"),
        ("MSET a 1 b", "ERR wrong number of arguments for 'mset' command"),
        ("DEL a b c d", "4"),
        ("EXISTS k k none", "2"),
        ("TYPE k", "string"),
        ("TYPE none", "none"),
        ("GETDEL k", "\"\""),
        ("GETDEL k", "nil"),
        ("SET k v", "OK"),
        ("DEL k none k", "1"),
        ("UNLINK other", "1"),
        ("EXISTS other", "0"),
    ];
    client.assert_replies(&conversation);
}

#[test]
fn integer_commands_match_redis() {
    let (_server, mut client) = start();
    let overflow = "ERR increment or decrement would overflow";
    let conversation = [
        ("INCR n", "1"),
        ("INCRBY n 41", "42"),
        ("DECR n", "41"),
        ("DECRBY n 42", "-1"),
        ("GET n", "\"-1\""),
        ("INCRBY n -9223372036854775808", overflow),
        ("SET n 999999999999998", "OK"),
        ("INCR n", "999999999999999"),
        ("SET n v", "OK"),
        ("INCR n", "ERR value is not an integer or out of range"),
        ("INCRBY n +1", "ERR value is not an integer or out of range"),
        ("DECRBY n -9223372036854775808", "ERR value is not an integer or out of range"),
    ];
    client.assert_replies(&conversation);
}

#[test]
fn expiry_commands_match_redis() {
    let (server, mut client) = start();
    let conversation = [
        ("SET k v PX 100000", "OK"),
        ("TTL k", "100"),
        ("SET k w KEEPTTL", "OK"),
        ("TTL k", "100"),
        ("PERSIST k", "1"),
        ("PERSIST k", "0"),
        ("PTTL k", "-1"),
        ("TTL none", "-2"),
        ("EXPIRE k 50", "1"),
        ("TTL k", "50"),
        ("PEXPIRE none 50", "0"),
        ("EXPIRE k 70 nx", "0"),
        ("EXPIRE k 40 GT", "0"),
        ("EXPIRE k 60 LT", "0"),
        ("EXPIRE k 60 XX", "1"),
        ("EXPIRE k 50 LT", "1"),
        ("EXPIRE k 50 XX GT", "0"),
        ("EXPIRE k 50 NX GT", "ERR NX and XX, GT or LT options at the same time are not compatible"),
        ("EXPIRE k 50 SOON", "ERR Unsupported option SOON"),
        ("PEXPIRE k 60000", "1"),
        ("SETEX e 70 v", "OK"),
        ("PSETEX p 70000 v", "OK"),
        ("SET s v EX 30", "OK"),
        ("TTL s", "30"),
    ];
    client.assert_replies(&conversation);
    server.advance(Duration::from_secs(61));
    client.assert_replies(&[
        ("MGET k e p s", "[nil \"v\" \"v\" nil]"),
        ("EXPIRE e 0", "1"),
        ("GET e", "nil"),
    ]);
    server.advance(Duration::from_secs(10));
    client.assert_replies(&[("EXISTS k e p s", "0")]);
}

#[test]
fn absolute_expiry_uses_the_clock_of_the_node() {
    let (server, mut client) = start();
    let now = server.time_of_day().as_secs();
    for (request, reply) in [
        (format!("SET k v EXAT {}", now + 100), "OK"),
        (format!("SET l v PXAT {}", (now + 100) * 1_000), "OK"),
        (format!("SET past v EXAT {}", now - 100), "OK"),
        ("SET m v".to_owned(), "OK"),
        (format!("EXPIREAT m {}", now + 100), "1"),
        ("SET n v".to_owned(), "OK"),
        (format!("PEXPIREAT n {}", (now - 100) * 1_000), "1"),
        ("EXISTS k l m".to_owned(), "3"),
        ("EXISTS past n".to_owned(), "0"),
    ] {
        assert_eq!(client.request(&request), reply, "{request}");
    }
    server.advance(Duration::from_secs(101));
    client.assert_replies(&[("EXISTS k l m", "0")]);
}

#[test]
fn fencing_tokens_increase_with_each_grant() {
    let (server, mut client) = start();
    client.assert_replies(&[("SET k one NX PX 1000", "OK"), ("SET plain v", "OK"), ("FENCE plain", "nil")]);
    let first: u64 = client.request("FENCE k").parse().expect("a token");
    client.assert_replies(&[("SET k two NX PX 1000", "nil")]);
    server.advance(Duration::from_secs(2));
    client.assert_replies(&[("FENCE k", "nil"), ("SET k two NX PX 1000", "OK")]);
    let second: u64 = client.request("FENCE k").parse().expect("a token");
    assert!(first < second);
}

#[test]
fn expired_holder_does_not_get_the_next_token() {
    let (server, mut client) = start();
    client.assert_replies(&[("SET k one NX PX 1000", "OK")]);
    let first = client.request("FENCE k one");
    assert_eq!(client.request("FENCE k"), first);
    server.advance(Duration::from_secs(2));
    client.assert_replies(&[("FENCE k one", "nil"), ("SET k two NX PX 1000", "OK"), ("FENCE k one", "nil")]);
    let second = client.request("FENCE k two");
    assert_eq!(client.request("FENCE k"), second);
    assert!(first.parse::<u64>().expect("a token") < second.parse().expect("a token"));
    let long = format!("FENCE k {}", "v".repeat((512 << 10) + 1));
    assert!(client.request(&long).starts_with("ERR "));
    client.assert_replies(&[
        ("SET plain v", "OK"),
        ("FENCE plain v", "nil"),
        ("FENCE k two more", "ERR wrong number of arguments for 'fence' command"),
    ]);
}

#[test]
fn fence_with_value_sees_earlier_commands_of_its_transaction() {
    let (_server, mut client) = start();
    client.assert_replies(&[("SET k mine NX PX 100000", "OK")]);
    let token = client.request("FENCE k mine");
    let transaction = [
        ("MULTI", "OK"),
        ("FENCE k mine", "QUEUED"),
        ("FENCE k other", "QUEUED"),
        ("GET k", "QUEUED"),
        ("DEL k", "QUEUED"),
        ("FENCE k mine", "QUEUED"),
        ("PING", "QUEUED"),
    ];
    client.assert_replies(&transaction);
    assert_eq!(client.request("EXEC"), format!("[{token} nil \"mine\" 1 nil PONG]"));
    // `FENCE` with a value counts as two commands.
    client.assert_replies(&[("MULTI", "OK")]);
    for _ in 0..OPERATIONS / 2 {
        assert_eq!(client.request("FENCE k mine"), "QUEUED");
    }
    assert!(client.request("FENCE k mine").starts_with("ERR "));
    assert!(client.request("EXEC").starts_with("EXECABORT "));
}

#[test]
fn invalid_requests_get_redis_errors() {
    let (_server, mut client) = start();
    let syntax = "ERR syntax error";
    let not_an_integer = "ERR value is not an integer or out of range";
    let conversation = [
        ("NONE", "ERR unknown command 'NONE'"),
        ("GE\tT k", "ERR unknown command 'GE\\tT'"),
        ("''", "ERR unknown command ''"),
        ("GET", "ERR wrong number of arguments for 'get' command"),
        ("GET a b", "ERR wrong number of arguments for 'get' command"),
        ("SET k", "ERR wrong number of arguments for 'set' command"),
        ("SET k v NX XX", syntax),
        ("SET k v PX", syntax),
        ("SET k v PX 1 EX 1", syntax),
        ("SET k v KEEPTTL PX 1", syntax),
        ("SET k v SOON", syntax),
        ("SET k v PX soon", not_an_integer),
        ("SET k v PX 99999999999999999999", not_an_integer),
        ("SET k v EX 9223372036854775807", "ERR invalid expire time in 'set' command"),
        ("SET k v PX 0", "ERR invalid expire time in 'set' command"),
        ("SETEX k -1 v", "ERR invalid expire time in 'setex' command"),
        ("EXPIRE k soon", not_an_integer),
        ("SELECT 99", "ERR DB index is out of range"),
        ("CLIENT PAUSE", "ERR unknown subcommand 'PAUSE' of 'CLIENT'"),
        (
            "CONFIG SET save x",
            "ERR 'config SET' is not supported, except for max-locks, max-waiters, max-sessions, \
             max-key-bytes",
        ),
        ("HELLO 4", "NOPROTO unsupported protocol version"),
        ("EXISTS k", "0"),
    ];
    client.assert_replies(&conversation);
    // A password for the only user is accepted, so that clients with one in their settings can connect.
    client.assert_replies(&[("AUTH default secret", "OK")]);
    assert!(client.request("AUTH other secret").starts_with("WRONGPASS "));
    assert!(client.request("HELLO 2 AUTH default secret SETNAME me").contains("\"proto\" 2"));
    assert!(client.request("HELLO 2 AUTH other secret").starts_with("WRONGPASS "));
    assert!(client.request("AUTH secret").starts_with("ERR AUTH <password> called without any password"));
}

#[test]
fn oversized_argument_error_states_the_limit() {
    let (_server, mut client) = start();
    let long = |length| "x".repeat(length);
    for (request, reply) in [
        (format!("SET {} v", long(1024)), "OK"),
        (format!("SET {} v", long(1025)), "ERR key is longer than 1024 bytes"),
        (format!("GET {}", long(1025)), "ERR key is longer than 1024 bytes"),
        (format!("WATCH {}", long(1025)), "ERR key is longer than 1024 bytes"),
        (format!("SET k {}", long(512 * 1024)), "OK"),
        (format!("SET k {}", long(512 * 1024 + 1)), "ERR value is longer than 524288 bytes"),
        (format!("DEL{}", " k".repeat(KEYS + 1)), "ERR more than 4096 keys in one command"),
        (format!("WATCH{}", " k".repeat(KEYS + 1)), "ERR more than 4096 keys in one command"),
        (format!("CLIENT SETNAME {}", long(1024)), "OK"),
        (format!("CLIENT SETNAME {}", long(1025)), "ERR client name is longer than 1024 bytes"),
        (format!("HELLO 2 SETNAME {}", long(1025)), "ERR client name is longer than 1024 bytes"),
        (format!("MGET{}", " k".repeat(3)), "ERR reply is larger than 1048576 bytes"),
    ] {
        let shown = &request[..request.len().min(20)];
        assert_eq!(client.request(&request), reply, "{shown}");
    }
}

#[test]
fn connection_commands_match_redis() {
    let (_server, mut client) = start();
    let conversation = [
        ("PING", "PONG"),
        ("PING me", "\"me\""),
        ("ECHO me", "\"me\""),
        ("SELECT 0", "OK"),
        ("CLIENT ID", "1"),
        ("CLIENT GETNAME", "nil"),
        ("CLIENT SETNAME me", "OK"),
        ("CLIENT GETNAME", "\"me\""),
        ("CLIENT SETNAME \u{1}", "ERR Client names cannot contain spaces, newlines or special characters."),
        ("CLIENT SETINFO LIB-NAME me", "OK"),
        ("COMMAND DOCS", "[]"),
        ("CONFIG GET save", "[\"save\" \"\"]"),
        ("CONFIG GET appendonly", "[\"appendonly\" \"yes\"]"),
        ("CONFIG GET none", "[]"),
        ("RESET", "RESET"),
        ("CLIENT GETNAME", "nil"),
    ];
    client.assert_replies(&conversation);
    assert!(client.request("INFO").contains("redis_version:7.0.0"));
    assert!(client.request("COMMAND COUNT").parse::<u64>().is_ok());
    client.assert_replies(&[("QUIT", "OK")]);
    assert_eq!(client.next_reply(), "closed");
}

#[test]
fn hello_3_switches_to_resp3() {
    let (_server, mut client) = start();
    for request in ["HELLO 3 SETNAME me", "GET none", "CONFIG GET save", "HELLO 2", "GET none", "QUIT"] {
        client.send_words(request);
    }
    let replies = String::from_utf8(client.read_to_end()).expect("text");
    assert!(replies.starts_with("%7\r\n$6\r\nserver\r\n$7\r\nquorate\r\n"), "{replies}");
    assert!(replies.contains("_\r\n%1\r\n$4\r\nsave\r\n$0\r\n\r\n*14\r\n"), "{replies}");
    assert!(replies.ends_with("$-1\r\n+OK\r\n"), "{replies}");
}

#[test]
fn almost_full_disk_refuses_only_writes_that_add_data() {
    let (server, mut client) = start();
    client.assert_replies(&[("SET k v", "OK"), ("SET lock mine PX 1000000", "OK")]);
    server.set_disk_full(true);
    for refused in ["SET k v", "INCR n", "MSET a 1 b 2 c 3 d 4", "SET other mine NX PX 1000"] {
        let reply = client.request(refused);
        assert!(reply.contains("OOM disks are almost full"), "{refused}: {reply}");
    }
    client.assert_replies(&[("MULTI", "OK"), ("DEL k", "QUEUED"), ("SET k w", "QUEUED")]);
    assert!(client.request("EXEC").contains("OOM disks"));
    let accepted = [
        ("GET k", "\"v\""),
        ("DEL k", "1"),
        // redis-py extends, reacquires and releases a lock.
        ("EVALSHA a4e8783852e6b949f9ef3a97212805108459a890 1 lock mine 100000 0", "1"),
        ("EVALSHA 1cac51482acf5858da00f6d685d68f886cd6b6b2 1 lock mine 70000", "1"),
        ("EVALSHA c3f8721cbb97f72bc19e972846bd7aaf91901658 1 lock mine", "1"),
    ];
    client.assert_replies(&accepted);
    server.set_disk_full(false);
    client.assert_replies(&[("SET k v", "OK")]);
}

#[test]
fn status_members_and_info_describe_the_cluster() {
    let (server, mut client) = start();
    assert_eq!(client.request("QUORATE.MEMBERS"), "[[1 \"localhost:6379\"]]");
    let reserved = "ERR keys that begin with 'quorate:' belong to the cluster";
    client.assert_replies(&[("SET quorate:address:2 elsewhere:1", reserved)]);
    client.assert_replies(&[("SET k v", "OK"), ("DBSIZE", "1")]);
    server.advance(Duration::from_secs(1));
    let shown = client.request("QUORATE.STATUS");
    let applied = server.raft_status().applied.get();
    let log = format!(r#"["role" "leader" "term" 1 "leader" 1 "commit" {applied} "applied" {applied}]"#);
    let status = format!(r#"["id" 1 "cluster" "0000000000000007" "log" {log} "problems" []]"#);
    assert_eq!(shown, status);
    let info = client.request("INFO");
    assert!(info.contains("node:1\\r\\ncluster:0000000000000007") && info.contains("db0:keys=1"), "{info}");
}

#[test]
fn each_database_has_its_own_keys() {
    let (_server, mut client) = start();
    let conversation = [
        ("SET k zero", "OK"),
        ("SELECT 15", "OK"),
        ("GET k", "nil"),
        ("SET k fifteen NX", "OK"),
        ("WATCH k", "OK"),
        ("MULTI", "OK"),
        ("GET k", "QUEUED"),
        ("EXEC", "[\"fifteen\"]"),
        ("GETRANGE k 0 2", "\"fif\""),
        ("KEYS *", "[\"k\"]"),
        ("SCAN 0 COUNT 1000 MATCH k*", "[\"0\" [\"k\"]]"),
        ("SCAN 0 COUNT 1000 TYPE hash", "[\"0\" []]"),
        ("SCAN 0 COUNT 1000 TYPE unknown MATCH *", "[\"0\" []]"),
        ("FLUSHDB", "OK"),
        ("EXISTS k", "0"),
        ("RESET", "RESET"),
        ("GET k", "\"zero\""),
        ("KEYS k", "[\"k\"]"),
        ("SELECT 14", "OK"),
        ("SET k fourteen", "OK"),
        ("FLUSHALL SYNC", "OK"),
        ("EXISTS k", "0"),
        ("SELECT 0", "OK"),
        ("EXISTS k", "0"),
        ("SELECT 16", "ERR DB index is out of range"),
        ("SELECT one", "ERR value is not an integer or out of range"),
        ("SCAN x", "ERR invalid cursor"),
        ("SCAN 0 COUNT 0", "ERR syntax error"),
    ];
    client.assert_replies(&conversation);
}

#[test]
fn scan_returns_all_keys_and_flushdb_deletes_them() {
    let (_server, mut client) = start();
    for number in 0..3_000 {
        client.send_words(&format!("SET key:{number} v"));
        assert_eq!(client.next_reply(), "OK");
    }
    let (mut cursor, mut found) = ("0".to_owned(), 0);
    loop {
        let reply = client.request(&format!("SCAN {cursor} COUNT 100"));
        let mut parts = reply.split('"').skip(1).step_by(2);
        cursor = parts.next().expect("a cursor").to_owned();
        found += parts.count();
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(found, 3_000);
    client.assert_replies(&[("FLUSHDB ASYNC", "OK"), ("KEYS *", "[]")]);
}

#[test]
fn scan_finds_a_key_at_once_behind_those_of_another_database() {
    let (_server, mut client) = start();
    client.assert_replies(&[("SELECT 1", "OK")]);
    for number in 0..200 {
        client.assert_replies(&[(&format!("SET key:{number} v"), "OK")]);
    }
    client.assert_replies(&[("SELECT 0", "OK")]);
    for name in ["a", "b", "c", "d", "e"] {
        assert_eq!(client.request(&format!("SET {name} v")), "OK");
        let reply = client.request("SCAN 0 COUNT 1");
        assert!(reply.contains(&format!("\"{name}\"")), "{name}: {reply}");
        assert_eq!(client.request(&format!("DEL {name}")), "1");
    }
}

#[test]
fn restore_without_replace_keeps_a_key_that_exists() {
    let (_server, mut client) = start();
    let restore = ["RESTORE", "key", "0"];
    for (parts, reply) in [
        ([&restore[..], &["\0old"]].concat(), "OK"),
        ([&restore[..], &["\0new"]].concat(), "BUSYKEY Target key name already exists."),
        (vec!["GET", "key"], "\"old\""),
        ([&restore[..], &["\0new", "ABSTTL", "REPLACE"]].concat(), "OK"),
        (vec!["GET", "key"], "\"new\""),
    ] {
        client.send_parts(&parts);
        assert_eq!(client.next_reply(), reply, "{parts:?}");
    }
}

#[test]
fn transaction_lists_keys_after_its_own_writes() {
    let (_server, mut client) = start();
    let conversation = [
        ("SELECT 1", "OK"),
        ("SET job:1 v", "OK"),
        ("MULTI", "OK"),
        ("DEL job:1", "QUEUED"),
        ("SET job:2 v", "QUEUED"),
        ("KEYS job:*", "QUEUED"),
        ("SCAN 0 MATCH none:*", "QUEUED"),
        ("EXEC", "[1 OK [\"job:2\"] [\"0\" []]]"),
        ("MULTI", "OK"),
        ("FLUSHDB", "ERR Command not allowed inside a transaction"),
    ];
    client.assert_replies(&conversation);
}

#[test]
fn connected_clients_are_listed_with_their_names() {
    let (server, mut client) = start();
    let mut worker = TestClient::connect(&server);
    worker.assert_replies(&[("CLIENT SETNAME worker:1", "OK")]);
    let list = client.request("CLIENT LIST");
    assert!(list.contains("name=worker:1") && list.matches("addr=127.0.0.1:").count() == 2, "{list}");
    worker.assert_replies(&[("QUIT", "OK")]);
    assert_eq!(worker.next_reply(), "closed");
    while client.request("CLIENT LIST").contains("worker:1") {}
}

#[test]
fn cluster_commands_give_all_slots_to_nodes_with_an_address() {
    let (_server, mut client) = start();

    let (id, port) = (format!("{:040x}", 1), 6379);
    let conversation = [
        ("CLUSTER SLOTS", &*format!("[[0 16383 [\"localhost\" {port} {id:?} []]]]")),
        ("CLUSTER MYID", &format!("{id:?}")),
        ("CLUSTER RESET", "ERR unknown subcommand 'RESET' of 'CLUSTER'"),
        ("READONLY", "OK"),
        ("COMMAND GETKEYS EVAL script 2 a b c", "[\"a\" \"b\"]"),
        ("COMMAND GETKEYS EVAL script", "ERR Invalid arguments specified for command"),
    ];
    client.assert_replies(&conversation);
    let line = format!("{id} localhost:{port}@{port} myself,master - 0 0 1 connected 0-16383");
    assert!(client.request("CLUSTER NODES").contains(&line));
}

#[test]
fn documentation_has_the_table_of_commands() {
    let (page, table) = (
        include_str!("../../../../docs/server/reference/redis-protocol.md"),
        quorate_frontend::command_table(),
    );
    assert!(
        page.contains(&format!("\n\n{table}\n")),
        "put this into docs/server/reference/redis-protocol.md:\n\n{table}"
    );
}

#[test]
fn deadline_as_a_time_of_day_is_returned_as_it_was_given() {
    let (server, mut client) = start();
    let millis = server.time_of_day().as_millis() + 100_123;
    client.assert_replies(&[(&format!("SET k v PXAT {millis}"), "OK"), ("RENAME k other", "OK")]);
    server.advance(Duration::from_micros(1_000_400));
    client.assert_replies(&[("PEXPIRETIME other", &millis.to_string()), ("TTL other", "99")]);
}

#[test]
fn earlier_deadline_is_set_only_if_there_is_one() {
    let (_server, mut client) = start();
    client.assert_replies(&[
        ("SET k v", "OK"),
        ("EXPIRE k 50 XX LT", "0"),
        ("EXPIRE k 60 LT", "1"),
        ("EXPIRE k 50 XX LT", "1"),
        ("TTL k", "50"),
    ]);
}
