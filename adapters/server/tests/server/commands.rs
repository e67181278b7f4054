//! Replies to each command and each script.

use crate::support::{TestClient, TestServer, serve};
use quorate::NodeId;
use quorate_kv::keyspace::limits::{KEYS, OPERATIONS};
use quorate_server::{MemoryStore, Store};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

async fn start_memory_server() -> (TestServer, Arc<MemoryStore>, TestClient) {
    let store = Arc::new(MemoryStore::with_groups(4).with_frozen_clock());
    let served = serve(Arc::clone(&store), 100).await;
    let client = TestClient::connect(&served).await;
    (served, store, client)
}

#[tokio::test]
async fn string_commands_match_redis() {
    let (_served, _, mut client) = start_memory_server().await;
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
    client.assert_replies(&conversation).await;
}

#[tokio::test]
async fn integer_commands_match_redis() {
    let (_served, _, mut client) = start_memory_server().await;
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
    client.assert_replies(&conversation).await;
}

#[tokio::test]
async fn expiry_commands_match_redis() {
    let (_served, store, mut client) = start_memory_server().await;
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
        ("EXPIRE k 50 NX GT", "ERR unsupported options: NX, XX, GT, LT or XX GT is possible"),
        ("EXPIRE k 50 SOON", "ERR unsupported options: NX, XX, GT, LT or XX GT is possible"),
        ("PEXPIRE k 60000", "1"),
        ("SETEX e 70 v", "OK"),
        ("PSETEX p 70000 v", "OK"),
        ("SET s v EX 30", "OK"),
        ("TTL s", "30"),
    ];
    client.assert_replies(&conversation).await;
    store.advance_clock(Duration::from_secs(61));
    client
        .assert_replies(&[("MGET k e p s", "[nil \"v\" \"v\" nil]"), ("EXPIRE e 0", "1"), ("GET e", "nil")])
        .await;
    store.advance_clock(Duration::from_secs(10));
    client.assert_replies(&[("EXISTS k e p s", "0")]).await;
}

#[tokio::test]
async fn absolute_expiry_uses_the_clock_of_the_node() {
    let (_served, store, mut client) = start_memory_server().await;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs();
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
        assert_eq!(client.request(&request).await, reply, "{request}");
    }
    store.advance_clock(Duration::from_secs(101));
    client.assert_replies(&[("EXISTS k l m", "0")]).await;
}

#[tokio::test]
async fn fencing_tokens_increase_with_each_grant() {
    let (_served, store, mut client) = start_memory_server().await;
    client
        .assert_replies(&[("SET k one NX PX 1000", "OK"), ("SET plain v", "OK"), ("FENCE plain", "nil")])
        .await;
    let first: u64 = client.request("FENCE k").await.parse().expect("a token");
    client.assert_replies(&[("SET k two NX PX 1000", "nil")]).await;
    store.advance_clock(Duration::from_secs(2));
    client.assert_replies(&[("FENCE k", "nil"), ("SET k two NX PX 1000", "OK")]).await;
    let second: u64 = client.request("FENCE k").await.parse().expect("a token");
    assert!(first < second);
}

#[tokio::test]
async fn expired_holder_does_not_get_the_next_token() {
    let (_served, store, mut client) = start_memory_server().await;
    client.assert_replies(&[("SET k one NX PX 1000", "OK")]).await;
    let first = client.request("FENCE k one").await;
    assert_eq!(client.request("FENCE k").await, first);
    store.advance_clock(Duration::from_secs(2));
    client
        .assert_replies(&[("FENCE k one", "nil"), ("SET k two NX PX 1000", "OK"), ("FENCE k one", "nil")])
        .await;
    let second = client.request("FENCE k two").await;
    assert_eq!(client.request("FENCE k").await, second);
    assert!(first.parse::<u64>().expect("a token") < second.parse().expect("a token"));
    let long = format!("FENCE k {}", "v".repeat((512 << 10) + 1));
    assert!(client.request(&long).await.starts_with("ERR "));
    client
        .assert_replies(&[
            ("SET plain v", "OK"),
            ("FENCE plain v", "nil"),
            ("FENCE k two more", "ERR wrong number of arguments for 'fence' command"),
        ])
        .await;
}

#[tokio::test]
async fn fence_with_value_sees_earlier_commands_of_its_transaction() {
    let (_served, _, mut client) = start_memory_server().await;
    client.assert_replies(&[("SET k mine NX PX 100000", "OK")]).await;
    let token = client.request("FENCE k mine").await;
    let transaction = [
        ("MULTI", "OK"),
        ("FENCE k mine", "QUEUED"),
        ("FENCE k other", "QUEUED"),
        ("GET k", "QUEUED"),
        ("DEL k", "QUEUED"),
        ("FENCE k mine", "QUEUED"),
        ("PING", "QUEUED"),
    ];
    client.assert_replies(&transaction).await;
    assert_eq!(client.request("EXEC").await, format!("[{token} nil \"mine\" 1 nil PONG]"));
    // `FENCE` with a value counts as two commands.
    client.assert_replies(&[("MULTI", "OK")]).await;
    for _ in 0..OPERATIONS / 2 {
        assert_eq!(client.request("FENCE k mine").await, "QUEUED");
    }
    assert!(client.request("FENCE k mine").await.starts_with("ERR "));
    assert!(client.request("EXEC").await.starts_with("EXECABORT "));
}

#[tokio::test]
async fn exec_is_atomic_and_respects_watch() {
    let (served, _, mut client) = start_memory_server().await;
    let mut other = TestClient::connect(&served).await;
    let conversation = [
        ("MULTI", "OK"),
        ("SET k 1", "QUEUED"),
        ("PING", "QUEUED"),
        ("INCR k", "QUEUED"),
        ("GET k", "QUEUED"),
        ("EXEC", "[OK PONG 2 \"2\"]"),
        ("WATCH k none", "OK"),
        ("MULTI", "OK"),
        ("EXISTS k", "QUEUED"),
        ("EXEC", "[1]"),
        ("MULTI", "OK"),
        ("EXEC", "[]"),
    ];
    client.assert_replies(&conversation).await;
    client.assert_replies(&[("WATCH k none", "OK")]).await;
    other.assert_replies(&[("SET none v", "OK")]).await;
    client
        .assert_replies(&[("MULTI", "OK"), ("SET k 9", "QUEUED"), ("EXEC", "nil"), ("GET k", "\"2\"")])
        .await;
    client.assert_replies(&[("WATCH k", "OK"), ("UNWATCH", "OK")]).await;
    other.assert_replies(&[("INCR k", "3")]).await;
    client.assert_replies(&[("MULTI", "OK"), ("SET k 9", "QUEUED"), ("EXEC", "[OK]")]).await;
}

#[tokio::test]
async fn watch_lasts_until_exec() {
    let (served, _, mut client) = start_memory_server().await;
    let mut other = TestClient::connect(&served).await;
    client.assert_replies(&[("WATCH k", "OK"), ("EXEC", "ERR EXEC without MULTI"), ("MULTI", "OK")]).await;
    other.assert_replies(&[("SET k 1", "OK")]).await;
    client.assert_replies(&[("UNWATCH", "QUEUED"), ("SET k 9", "QUEUED"), ("EXEC", "nil")]).await;
    client
        .assert_replies(&[("MULTI", "OK"), ("UNWATCH", "QUEUED"), ("INCR k", "QUEUED"), ("EXEC", "[OK 2]")])
        .await;
}

#[tokio::test]
async fn invalid_command_inside_multi_aborts_exec() {
    let (_served, _, mut client) = start_memory_server().await;
    let aborted = "EXECABORT Transaction discarded because of previous errors.";
    let conversation = [
        ("EXEC", "ERR EXEC without MULTI"),
        ("DISCARD", "ERR DISCARD without MULTI"),
        ("MULTI", "OK"),
        ("MULTI", "ERR MULTI calls can not be nested"),
        ("WATCH k", "ERR WATCH inside MULTI is not allowed"),
        ("SET k v", "QUEUED"),
        ("DISCARD", "OK"),
        ("GET k", "nil"),
        ("MULTI", "OK"),
        ("SET k v", "QUEUED"),
        ("GET", "ERR wrong number of arguments for 'get' command"),
        ("EXEC", aborted),
        ("GET k", "nil"),
        ("MULTI", "OK"),
        ("SET k v", "QUEUED"),
        ("INCR k", "QUEUED"),
        ("EXEC", "[OK ERR value is not an integer or out of range]"),
        ("MULTI", "OK"),
        ("SET k 2", "QUEUED"),
        ("XGROUP NONE k g", "ERR unknown subcommand 'NONE' of 'XGROUP'"),
        ("EXEC", aborted),
        ("GET k", "\"v\""),
    ];
    client.assert_replies(&conversation).await;
    client.assert_replies(&[("MULTI", "OK")]).await;
    for _ in 0..OPERATIONS {
        client.assert_replies(&[("INCR n", "QUEUED")]).await;
    }
    client
        .assert_replies(&[("INCR n", "ERR more than 4096 commands in one transaction"), ("EXEC", aborted)])
        .await;
}

#[tokio::test]
async fn wrong_argument_inside_multi_fails_only_its_command() {
    let (_served, _, mut client) = start_memory_server().await;
    let conversation = [
        ("MULTI", "OK"),
        ("SET a 1", "QUEUED"),
        ("SETEX b 0 x", "QUEUED"),
        ("EVALSHA 0 0", "QUEUED"),
        ("XREAD BLOCK -1 STREAMS s 0", "QUEUED"),
        ("LPOP l 1 2", "QUEUED"),
        ("EVAL return( 0", "QUEUED"),
        ("INCR a", "QUEUED"),
    ];
    client.assert_replies(&conversation).await;
    let replies = client.request("EXEC").await;
    let errors = [
        "[OK ERR invalid expire time in 'setex' command NOSCRIPT No matching script. Please use EVAL. ERR ",
        " ERR wrong number of arguments for 'lpop' command ERR syntax error: ",
        " 2]",
    ];
    assert!(
        replies.starts_with(errors[0]) && replies.contains(errors[1]) && replies.ends_with(errors[2]),
        "{replies}"
    );
    client.assert_replies(&[("MGET a b", "[\"2\" nil]")]).await;
}

#[tokio::test]
async fn queued_replies_count_towards_the_size_limit() {
    let (_served, _, mut client) = start_memory_server().await;
    client.assert_replies(&[("MULTI", "OK")]).await;
    let exist = format!("SCRIPT EXISTS{}", " x".repeat(1_000));
    let mut queued = 0;
    while client.request(&exist).await == "QUEUED" {
        queued += 1;
    }
    assert!((20..100).contains(&queued), "{queued}");
    client.assert_replies(&[("EXEC", "EXECABORT Transaction discarded because of previous errors.")]).await;
}

#[tokio::test]
async fn evalsha_of_known_scripts_matches_their_lua() {
    let (_served, _, mut client) = start_memory_server().await;
    let conversation = [
        // redis-py: extend, reacquire, release.
        ("SET k mine NX PX 100000", "OK"),
        ("EVALSHA a4e8783852e6b949f9ef3a97212805108459a890 1 k mine 100000 0", "1"),
        ("TTL k", "200"),
        ("EVALSHA a4e8783852e6b949f9ef3a97212805108459a890 1 k mine 50000 1", "1"),
        ("TTL k", "50"),
        ("EVALSHA a4e8783852e6b949f9ef3a97212805108459a890 1 k other 50000 1", "0"),
        ("EVALSHA 1cac51482acf5858da00f6d685d68f886cd6b6b2 1 k mine 70000", "1"),
        ("TTL k", "70"),
        ("EVALSHA c3f8721cbb97f72bc19e972846bd7aaf91901658 1 k other", "0"),
        ("EVALSHA C3F8721CBB97F72BC19E972846BD7AAF91901658 1 k mine", "1"),
        ("EVALSHA c3f8721cbb97f72bc19e972846bd7aaf91901658 1 k mine", "0"),
        ("SET k mine", "OK"),
        ("EVALSHA a4e8783852e6b949f9ef3a97212805108459a890 1 k mine 50000 0", "0"),
        ("EVALSHA f5f7bd3a3aa4a63c507c1155c5ea1219b350d992 1 k mine", "0"),
        // pottery: extend, acquired, release.
        ("EVALSHA ba015a80261b616e7a62d35df0b8e3edbe6c9414 1 k mine 10", "1"),
        ("EVALSHA f5f7bd3a3aa4a63c507c1155c5ea1219b350d992 1 k other", "0"),
        ("EVALSHA a4aada0b36710970eedaaaeec4a6b7d8c78c4f80 1 k mine", "1"),
        // redsync: touch or set, touch, delete.
        ("EVALSHA b6b55c439e02c6f52ffb8be7ec8c0d0ac816ea79 1 k mine 100000", "1"),
        ("EVALSHA b6b55c439e02c6f52ffb8be7ec8c0d0ac816ea79 1 k other 100000", "0"),
        ("EVALSHA d75bb8b5bd13532ddedd17762e772346e39b321e 1 k mine 30000", "1"),
        ("TTL k", "30"),
        ("EVALSHA e950836ed1e694540c503ef9972b8de518044d3b 1 k other", "0"),
        ("EVALSHA e950836ed1e694540c503ef9972b8de518044d3b 1 k mine", "1"),
        ("EVALSHA e950836ed1e694540c503ef9972b8de518044d3b 1 k mine", "-1"),
        // node-redlock: acquire, extend, release.
        ("EVALSHA 96da70f7716f27d278a5218544df37fd8b0a5e4c 2 a b mine 100000", "2"),
        ("EVALSHA 96da70f7716f27d278a5218544df37fd8b0a5e4c 2 b c mine 100000", "0"),
        ("EXISTS c", "0"),
        ("EVALSHA aed6f382e410db8ba7926d4e5e9aab410bf2a78a 2 a b mine 40000", "2"),
        ("TTL b", "40"),
        ("EVALSHA aed6f382e410db8ba7926d4e5e9aab410bf2a78a 2 a c mine 90000", "0"),
        ("EVALSHA e4612211c9f8f51c257e26e056b0a654b3187242 3 a b c mine", "2"),
        // redlock-py and rslock: unlock, extend, unlock.
        ("SET k mine NX PX 100000", "OK"),
        ("EVALSHA 4e92fdc63815b3a0a2dd1c1df3694de73607c88d 1 k other", "0"),
        ("EVALSHA 17a49af0c4b1a9034503fa84f3570f5ca76c4cbf 1 k mine 60000", "1"),
        ("TTL k", "60"),
        ("EVALSHA daf86bbf8740dd3ca86733367a016364b2110627 1 k mine", "1"),
    ];
    client.assert_replies(&conversation).await;
}

#[tokio::test]
async fn the_lock_scripts_of_redis_py_8_2_extend_and_reacquire() {
    let (extend, reacquire) =
        ("f335028e570b0f7f958d558097d9857b8dd9b09b", "86adac77e1e4eac7090cbbe12386ad98a2b4124c");
    let (_served, _, mut client) = start_memory_server().await;
    client.assert_replies(&[("SET k mine NX PX 100000", "OK"), ("SET endless mine", "OK")]).await;
    for (script, arguments, reply, seconds) in [
        (extend, "k mine 50000 0", "1", "150"),
        (extend, "k mine 50000 1", "1", "50"),
        (extend, "k other 90000 1", "0", "50"),
        (reacquire, "k mine 70000", "1", "70"),
        (reacquire, "k other 90000", "0", "70"),
        // Since redis-py 8.2, a time that is not positive changes nothing. Before, it deleted the lock.
        (extend, "k mine 0 1", "1", "70"),
        (extend, "k mine -5 1", "1", "70"),
        (extend, "k mine 0 0", "1", "70"),
        (extend, "k other 0 1", "0", "70"),
        (reacquire, "k mine 0", "1", "70"),
        (reacquire, "k other 0", "0", "70"),
        (extend, "endless mine 5000 1", "0", "-1"),
        (extend, "endless mine 0 1", "0", "-1"),
        (reacquire, "endless mine 0", "1", "-1"),
        (extend, "absent mine 5000 1", "0", "-2"),
        (reacquire, "absent mine 0", "0", "-2"),
    ] {
        assert_eq!(client.request(&format!("EVALSHA {script} 1 {arguments}")).await, reply, "{arguments}");
        let key = arguments.split(' ').next().expect("a key");
        assert_eq!(client.request(&format!("TTL {key}")).await, seconds, "{arguments}");
    }
}

#[tokio::test]
async fn lock_scripts_add_to_or_replace_the_remaining_time() {
    let script = |time: &str| {
        format!(
            "-- one lock
            local holder = redis.call('get', KEYS[1])
            if not holder or holder ~= ARGV[1] then return 0 end
            local left = redis.call('pttl', KEYS[1])
            if not left then left = 0 end
            if left < 0 then return 0 end
            redis.call('pexpire', KEYS[1], {time})
            return 1"
        )
    };
    let (_served, _, mut client) = start_memory_server().await;
    client.assert_replies(&[("SET k mine NX PX 100000", "OK")]).await;
    for (time, value, reply, seconds) in [
        ("left + ARGV[2]", "mine", "1", "150"),
        ("ARGV[2]", "mine", "1", "50"),
        ("ARGV[2]", "other", "0", "50"), //
    ] {
        client.send_parts(&["EVAL", &script(time), "1", "k", value, "50000"]).await;
        assert_eq!(client.next_reply().await, reply, "{time}");
        assert_eq!(client.request("TTL k").await, seconds, "{time}");
    }
}

#[tokio::test]
async fn script_of_a_lock_library_is_loaded_and_checked() {
    let (_served, _, mut client) = start_memory_server().await;
    let own =
        "if  redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";
    let digest = "36e13b07cf647f09986268663be2c981878ef3e0";
    let no_script = "NOSCRIPT No matching script. Please use EVAL.";
    client.assert_replies(&[("SET k mine", "OK"), ("SCRIPT EXISTS @", "[0]")]).await;
    assert_eq!(client.request(&format!("EVALSHA {digest} 1 k mine")).await, no_script);
    client.send_parts(&["SCRIPT", "LOAD", own]).await;
    assert_eq!(client.next_reply().await, format!("{digest:?}"));
    let known = "c3f8721cbb97f72bc19e972846bd7aaf91901658";
    assert_eq!(client.request(&format!("SCRIPT EXISTS {digest} {known}")).await, "[1 1]");
    assert_eq!(client.request(&format!("EVALSHA {digest} 1 k mine")).await, "1");
    client.send_parts(&["EVAL", own, "1", "k", "mine"]).await;
    assert_eq!(client.next_reply().await, "0");
    for (arguments, reply) in [
        ("1 k", "0"),
        ("2 k k mine", "0"),
        ("-1 k mine", "ERR Number of keys can't be negative"),
        ("9 k mine", "ERR Number of keys can't be greater than number of args"),
        ("x k mine", "ERR value is not an integer or out of range"),
    ] {
        assert_eq!(client.request(&format!("EVALSHA {known} {arguments}")).await, reply);
    }
    let touch = "d75bb8b5bd13532ddedd17762e772346e39b321e";
    let error = "ERR value is not an integer or out of range";
    assert_eq!(client.request(&format!("EVALSHA {touch} 1 k mine soon")).await, error);
}

#[tokio::test]
async fn invalid_requests_get_redis_errors() {
    let (_served, _, mut client) = start_memory_server().await;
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
        ("CLIENT KILL", "ERR unknown subcommand 'KILL' of 'CLIENT'"),
        ("CONFIG SET save x", "ERR 'config SET' is not supported"),
        ("HELLO 4", "NOPROTO unsupported protocol version"),
        ("EXISTS k", "0"),
    ];
    client.assert_replies(&conversation).await;
    // A password for the only user is accepted, so that clients with one in their settings can connect.
    client.assert_replies(&[("AUTH default secret", "OK")]).await;
    assert!(client.request("AUTH other secret").await.starts_with("WRONGPASS "));
    assert!(client.request("HELLO 2 AUTH default secret SETNAME me").await.contains("\"proto\" 2"));
    assert!(client.request("HELLO 2 AUTH other secret").await.starts_with("WRONGPASS "));
    assert!(
        client.request("AUTH secret").await.starts_with("ERR AUTH <password> called without any password")
    );
}

#[tokio::test]
async fn oversized_argument_error_states_the_limit() {
    let (_served, _, mut client) = start_memory_server().await;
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
        assert_eq!(client.request(&request).await, reply, "{shown}");
    }
}

#[tokio::test]
async fn connection_commands_match_redis() {
    let (_served, _, mut client) = start_memory_server().await;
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
    client.assert_replies(&conversation).await;
    assert!(client.request("INFO").await.contains("redis_version:7.0.0"));
    assert!(client.request("COMMAND COUNT").await.parse::<u64>().is_ok());
    client.assert_replies(&[("QUIT", "OK")]).await;
    assert_eq!(client.next_reply().await, "closed");
}

#[tokio::test]
async fn hello_3_switches_to_resp3() {
    let (_served, _, mut client) = start_memory_server().await;
    for request in ["HELLO 3 SETNAME me", "GET none", "CONFIG GET save", "HELLO 2", "GET none", "QUIT"] {
        client.send_words(request).await;
    }
    let replies = String::from_utf8(client.read_to_end().await).expect("text");
    assert!(replies.starts_with("%7\r\n$6\r\nserver\r\n$7\r\nquorate\r\n"), "{replies}");
    assert!(replies.contains("_\r\n%1\r\n$4\r\nsave\r\n$0\r\n\r\n*14\r\n"), "{replies}");
    assert!(replies.ends_with("$-1\r\n+OK\r\n"), "{replies}");
}

#[tokio::test]
async fn almost_full_disk_refuses_only_writes_that_add_data() {
    let (_served, store, mut client) = start_memory_server().await;
    client.assert_replies(&[("SET k v", "OK"), ("SET lock mine PX 1000000", "OK")]).await;
    store.set_refuses_data(true);
    for refused in ["SET k v", "INCR n", "MSET a 1 b 2 c 3 d 4", "SET other mine NX PX 1000"] {
        let reply = client.request(refused).await;
        assert!(reply.contains("OOM disks are almost full"), "{refused}: {reply}");
    }
    client.assert_replies(&[("MULTI", "OK"), ("DEL k", "QUEUED"), ("SET k w", "QUEUED")]).await;
    assert!(client.request("EXEC").await.contains("OOM disks"));
    let accepted = [
        ("GET k", "\"v\""),
        ("DEL k", "1"),
        // redis-py extends, reacquires and releases a lock.
        ("EVALSHA a4e8783852e6b949f9ef3a97212805108459a890 1 lock mine 100000 0", "1"),
        ("EVALSHA 1cac51482acf5858da00f6d685d68f886cd6b6b2 1 lock mine 70000", "1"),
        ("EVALSHA c3f8721cbb97f72bc19e972846bd7aaf91901658 1 lock mine", "1"),
    ];
    client.assert_replies(&accepted).await;
    store.set_refuses_data(false);
    client.assert_replies(&[("SET k v", "OK")]).await;
}

#[tokio::test]
async fn status_members_and_info_describe_the_cluster() {
    let (served, store, mut client) = start_memory_server().await;
    let own = served.address.to_string();
    store.list_node(NodeId::new(1), &own);
    store.list_node(NodeId::new(2), "");
    assert_eq!(client.request("QUORATE.MEMBERS").await, format!("[[1 {own:?}] [2 nil]]"));
    let reserved = "ERR keys that begin with 'quorate:' belong to the cluster";
    client
        .assert_replies(&[
            ("SET quorate:address:2 elsewhere:1", reserved),
            ("XREADGROUP GROUP g c STREAMS quorate:db1:jobs >", reserved),
        ])
        .await;
    client.assert_replies(&[("SET k v", "OK"), ("DBSIZE", "1")]).await;
    let shown = client.request("QUORATE.STATUS").await;
    let groups: Vec<_> = store.status().await.expect("it runs").into_iter().map(|(group, status)| {
        let applied = status.applied.get();
        let group = group.get();
        format!(
            "[\"group\" {group} \"role\" \"leader\" \"term\" 1 \"leader\" 1 \"commit\" {applied} \"applied\" {applied}]"
        )
    }).collect();
    assert_eq!(groups.len(), 4);
    let status = format!(
        "[\"id\" 1 \"cluster\" \"0000000000000000\" \"groups\" [{}] \"data-lost\" [] \"state-differs\" [] \"diverged\" [] \
         \"other-clusters\" [] \"disk\" nil]",
        groups.join(" ")
    );
    assert_eq!(shown, status);
    let info = client.request("INFO").await;
    assert!(info.contains("groups:4\\r\\ngroups_led:4") && info.contains("db0:keys=1"), "{info}");
}

#[tokio::test]
async fn each_database_has_its_own_keys() {
    let (_served, _, mut client) = start_memory_server().await;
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
    client.assert_replies(&conversation).await;
}

#[tokio::test]
async fn scan_returns_all_keys_and_flushdb_deletes_them() {
    let (_served, _, mut client) = start_memory_server().await;
    for number in 0..3_000 {
        client.send_words(&format!("SET key:{number} v")).await;
        assert_eq!(client.next_reply().await, "OK");
    }
    let (mut cursor, mut found) = ("0".to_owned(), 0);
    loop {
        let reply = client.request(&format!("SCAN {cursor} COUNT 100")).await;
        let mut parts = reply.split('"').skip(1).step_by(2);
        cursor = parts.next().expect("a cursor").to_owned();
        found += parts.count();
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(found, 3_000);
    client.assert_replies(&[("FLUSHDB ASYNC", "OK"), ("KEYS *", "[]")]).await;
}

#[tokio::test]
async fn scan_finds_a_key_at_once_behind_those_of_another_database() {
    let (_served, _, mut client) = start_memory_server().await;
    client.assert_replies(&[("SELECT 1", "OK")]).await;
    for number in 0..200 {
        client.assert_replies(&[(&format!("SET key:{number} v"), "OK")]).await;
    }
    client.assert_replies(&[("SELECT 0", "OK")]).await;
    for name in ["a", "b", "c", "d", "e"] {
        assert_eq!(client.request(&format!("SET {name} v")).await, "OK");
        let reply = client.request("SCAN 0 COUNT 1").await;
        assert!(reply.contains(&format!("\"{name}\"")), "{name}: {reply}");
        assert_eq!(client.request(&format!("DEL {name}")).await, "1");
    }
}

#[tokio::test]
async fn restore_without_replace_keeps_a_key_that_exists() {
    let (_server, _, mut client) = start_memory_server().await;
    let restore = ["RESTORE", "key", "0"];
    for (parts, reply) in [
        ([&restore[..], &["\0old"]].concat(), "OK"),
        ([&restore[..], &["\0new"]].concat(), "BUSYKEY Target key name already exists."),
        (vec!["GET", "key"], "\"old\""),
        ([&restore[..], &["\0new", "ABSTTL", "REPLACE"]].concat(), "OK"),
        (vec!["GET", "key"], "\"new\""),
    ] {
        client.send_parts(&parts).await;
        assert_eq!(client.next_reply().await, reply, "{parts:?}");
    }
}

#[tokio::test]
async fn bit_field_wraps_saturates_or_fails() {
    let (_served, _, mut client) = start_memory_server().await;
    let conversation = [
        ("BITFIELD b INCRBY u8 #1 257 OVERFLOW SAT INCRBY u8 #1 300 GET i8 #1", "[1 255 -1]"),
        ("BITFIELD b OVERFLOW FAIL INCRBY u8 #1 1 SET u4 0 15", "[nil 0]"),
        ("BITFIELD_RO b GET u16 0", "[61695]"),
        ("BITFIELD_RO b SET u8 0 1", "ERR BITFIELD_RO only supports the GET subcommand"),
    ];
    client.assert_replies(&conversation).await;
}

#[tokio::test]
async fn transaction_lists_keys_after_its_own_writes() {
    let (_served, _, mut client) = start_memory_server().await;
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
    client.assert_replies(&conversation).await;
}

#[tokio::test]
async fn connected_clients_are_listed_with_their_names() {
    let (served, _, mut client) = start_memory_server().await;
    let mut worker = TestClient::connect(&served).await;
    worker.assert_replies(&[("CLIENT SETNAME worker:1", "OK")]).await;
    let list = client.request("CLIENT LIST").await;
    assert!(list.contains("name=worker:1") && list.matches("addr=127.0.0.1:").count() == 2, "{list}");
    worker.assert_replies(&[("QUIT", "OK")]).await;
    assert_eq!(worker.next_reply().await, "closed");
    while client.request("CLIENT LIST").await.contains("worker:1") {}
}

#[tokio::test]
async fn cluster_commands_give_all_slots_to_nodes_with_an_address() {
    let (served, store, mut client) = start_memory_server().await;
    store.list_node(quorate::NodeId::new(1), &served.address.to_string());
    let (id, port) = (format!("{:040x}", 1), served.address.port());
    let conversation = [
        ("CLUSTER SLOTS", &*format!("[[0 16383 [\"127.0.0.1\" {port} {id:?} []]]]")),
        ("CLUSTER MYID", &format!("{id:?}")),
        ("CLUSTER RESET", "ERR unknown subcommand 'RESET' of 'CLUSTER'"),
        ("READONLY", "OK"),
        ("COMMAND GETKEYS EVAL script 2 a b c", "[\"a\" \"b\"]"),
        ("COMMAND GETKEYS EVAL script 9 a", "ERR Invalid arguments specified for command"),
    ];
    client.assert_replies(&conversation).await;
    let line = format!("{id} 127.0.0.1:{port}@{port} myself,master - 0 0 1 connected 0-16383");
    assert!(client.request("CLUSTER NODES").await.contains(&line));
}
