//! `MULTI`, `EXEC` and `WATCH`.

use crate::commands::start;
use crate::support::TestClient;
use quorate_kv::keyspace::limits::OPERATIONS;

#[test]
fn exec_is_atomic_and_respects_watch() {
    let (server, mut client) = start();
    let mut other = TestClient::connect(&server);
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
    client.assert_replies(&conversation);
    client.assert_replies(&[("WATCH k none", "OK")]);
    other.assert_replies(&[("SET none v", "OK")]);
    client.assert_replies(&[("MULTI", "OK"), ("SET k 9", "QUEUED"), ("EXEC", "nil"), ("GET k", "\"2\"")]);
    client.assert_replies(&[("WATCH k", "OK"), ("UNWATCH", "OK")]);
    other.assert_replies(&[("INCR k", "3")]);
    client.assert_replies(&[("MULTI", "OK"), ("SET k 9", "QUEUED"), ("EXEC", "[OK]")]);
}

#[test]
fn watch_lasts_until_exec() {
    let (server, mut client) = start();
    let mut other = TestClient::connect(&server);
    client.assert_replies(&[("WATCH k", "OK"), ("EXEC", "ERR EXEC without MULTI"), ("MULTI", "OK")]);
    other.assert_replies(&[("SET k 1", "OK")]);
    client.assert_replies(&[("UNWATCH", "QUEUED"), ("SET k 9", "QUEUED"), ("EXEC", "nil")]);
    client.assert_replies(&[
        ("MULTI", "OK"),
        ("UNWATCH", "QUEUED"),
        ("INCR k", "QUEUED"),
        ("EXEC", "[OK 2]"),
    ]);
}

#[test]
fn invalid_command_inside_multi_aborts_exec() {
    let (_server, mut client) = start();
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
        ("PUBSUB NONE", "ERR unknown subcommand 'NONE' of 'PUBSUB'"),
        ("EXEC", aborted),
        ("GET k", "\"v\""),
    ];
    client.assert_replies(&conversation);
    client.assert_replies(&[("MULTI", "OK")]);
    for _ in 0..OPERATIONS {
        client.assert_replies(&[("INCR n", "QUEUED")]);
    }
    client.assert_replies(&[("INCR n", "ERR more than 4096 commands in one transaction"), ("EXEC", aborted)]);
}

#[test]
fn wrong_argument_inside_multi_fails_only_its_command() {
    let (_server, mut client) = start();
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
    client.assert_replies(&conversation);
    let replies = client.request("EXEC");
    let errors = [
        "[OK ERR invalid expire time in 'setex' command NOSCRIPT No matching script. Please use EVAL. ERR ",
        " ERR wrong number of arguments for 'lpop' command ERR syntax error: ",
        " 2]",
    ];
    assert!(
        replies.starts_with(errors[0]) && replies.contains(errors[1]) && replies.ends_with(errors[2]),
        "{replies}"
    );
    client.assert_replies(&[("MGET a b", "[\"2\" nil]")]);
}

#[test]
fn queued_replies_count_towards_the_size_limit() {
    let (_server, mut client) = start();
    client.assert_replies(&[("MULTI", "OK")]);
    let exist = format!("SCRIPT EXISTS{}", " x".repeat(1_000));
    let mut queued = 0;
    while client.request(&exist) == "QUEUED" {
        queued += 1;
    }
    assert!((20..100).contains(&queued), "{queued}");
    client.assert_replies(&[("EXEC", "EXECABORT Transaction discarded because of previous errors.")]);
}
