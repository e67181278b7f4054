//! Hashes, lists, sets and sorted sets. The end-to-end tests compare all commands with Redis.

use crate::support::TestClient;
use quorate_server_sim::Standalone;

#[test]
fn collections_work_in_transactions_and_scripts() {
    let server = Standalone::start();
    let mut client = TestClient::connect(&server);
    client.assert_replies(&[
        ("MULTI", "OK"),
        ("HSET h f 1 g 2", "QUEUED"),
        ("HINCRBY h f 41", "QUEUED"),
        ("ZADD z 2 b 1 a", "QUEUED"),
        ("RPUSH l x y", "QUEUED"),
        ("GET h", "QUEUED"),
        ("EXEC", "[2 42 2 2 WRONGTYPE Operation against a key holding the wrong kind of value]"),
        ("MULTI", "OK"),
        ("RPOPLPUSH l l", "QUEUED"),
        ("EXEC", "[\"y\"]"),
        ("LPOS l x", "1"),
        ("EXPIRE h 100", "1"),
        ("RENAME h h2", "OK"),
        ("TTL h2", "100"),
        ("HGETALL h2", "[\"f\" \"42\" \"g\" \"2\"]"),
    ]);
    let semaphore = "redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', ARGV[1] - 10)
        if redis.call('ZCARD', KEYS[1]) >= 2 then return 0 end
        return redis.call('ZADD', KEYS[1], ARGV[1], ARGV[2])";
    for (time, holder, reply) in [("5", "a", "1"), ("6", "b", "1"), ("7", "c", "0"), ("15", "c", "1")] {
        client.send_parts(&["EVAL", semaphore, "1", "semaphore", time, holder]);
        assert_eq!(client.next_reply(), reply, "{holder}");
    }
}

#[test]
fn scores_sets_and_maps_have_their_types_in_resp3() {
    let server = Standalone::start();
    let mut client = TestClient::connect(&server);
    client.send_bytes(
        b"HELLO 3\r\nZADD z 1.5 a\r\nZSCORE z a\r\nZRANGE z 0 -1 WITHSCORES\r\nZPOPMIN z\r\nSADD s a\r\n\
          SMEMBERS s\r\nHSET h f v\r\nHGETALL h\r\nSMEMBERS s\r\nZADD z 2 b 3 c\r\nBZPOPMIN z 1\r\n\
          MULTI\r\n\
          BZPOPMIN z 1\r\nSMEMBERS s\r\nEXEC\r\nQUIT\r\n",
    );
    let received = String::from_utf8(client.read_to_end()).expect("text");
    let expected = ":1\r\n,1.5\r\n*1\r\n*2\r\n$1\r\na\r\n,1.5\r\n*2\r\n$1\r\na\r\n,1.5\r\n:1\r\n~1\r\n$1\r\n\
        a\r\n\
        :1\r\n%1\r\n$1\r\nf\r\n$1\r\nv\r\n~1\r\n$1\r\na\r\n:2\r\n*3\r\n$1\r\nz\r\n$1\r\nb\r\n,2\r\n\
        +OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n*3\r\n$1\r\nz\r\n$1\r\nc\r\n,3\r\n~1\r\n$1\r\na\r\n+OK\r\n";
    assert!(received.ends_with(expected), "{received}");
}

#[test]
fn waiting_clients_get_elements_in_order_or_time_out() {
    let server = Standalone::start();
    let mut pushing = TestClient::connect(&server);
    let mut waiting = Vec::new();
    for number in 0..3 {
        let mut client = TestClient::connect(&server);
        client.send_words("BLPOP other l 60");
        waiting.push((number, client));
    }
    pushing.assert_replies(&[("RPUSH l 0 1 2", "3")]);
    for (number, client) in &mut waiting {
        assert_eq!(client.next_reply(), format!("[\"l\" \"{number}\"]"));
    }
    pushing.assert_replies(&[
        ("BRPOP l 0.01", "nil"),
        ("BLPOP l x", "ERR timeout is not a float or out of range"),
        ("ZADD z 1 a", "1"),
        ("BZPOPMIN l z 1", "[\"z\" \"a\" \"1\"]"),
        ("RPUSH l a", "1"),
        ("BLMOVE l l2 LEFT RIGHT 1", "\"a\""),
        ("LRANGE l2 0 -1", "[\"a\"]"),
    ]);
}

#[test]
fn client_keeps_its_place_while_others_get_elements() {
    let server = Standalone::start();
    let mut pushing = TestClient::connect(&server);
    let mut waiting = Vec::new();
    for command in ["BLPOP l 60", "BRPOP other l 60", "BLMOVE l done LEFT LEFT 60", "BLPOP l l 60"] {
        let mut client = TestClient::connect(&server);
        client.send_words(command);
        waiting.push(client);
    }
    // Those who wait for a list pass a key of another type.
    pushing.assert_replies(&[("SET other text", "OK")]);
    for (client, reply) in
        waiting.iter_mut().zip(["[\"l\" \"a\"]", "[\"l\" \"a\"]", "\"a\"", "[\"l\" \"a\"]"])
    {
        pushing.assert_replies(&[("RPUSH l a", "1")]);
        assert_eq!(client.next_reply(), reply);
    }
}

#[test]
fn waiting_client_pops_from_the_key_of_the_first_push() {
    for order in [["a", "b", "c"], ["c", "b", "a"], ["b", "c", "a"]] {
        let server = Standalone::start();
        let [mut waiting, mut pushing] = [(); 2].map(|()| TestClient::connect(&server));
        waiting.send_words("BLPOP a b c 0");

        let [first, second, third] = order.map(|key| format!("RPUSH {key} x"));
        pushing.pipeline(&["MULTI", &first, &second, &third, "EXEC"]);
        assert_eq!(waiting.next_reply(), format!("[\"{}\" \"x\"]", order[0]));
    }
}

/// Both wait for the same key, which becomes a list.
#[test]
fn element_is_not_announced_to_who_waits_for_another_type() {
    let server = Standalone::start();
    let mut clients = Vec::new();
    for request in ["BZPOPMIN k 0", "BLPOP k 0"] {
        let mut client = TestClient::connect(&server);
        client.send_words(request);
        clients.push(client);
    }
    let mut adding = TestClient::connect(&server);
    adding.assert_replies(&[("RPUSH k x", "1")]);
    assert!(!clients[1].is_waiting(), "it is woken at once");
    assert_eq!(clients[1].next_reply(), "[\"k\" \"x\"]");
}

#[test]
fn scan_goes_through_a_collection_that_no_reply_could_hold() {
    let mut client = TestClient::connect(&Standalone::start());
    let value = "v".repeat(10_000);
    (0..1_000).for_each(|field| client.assert_replies(&[(&format!("HSET h {field} {value}"), "1")]));
    let (mut cursor, mut fields) = ("0".to_owned(), 0);
    for _ in 0..1_000 {
        let page = client.request(&format!("HSCAN h {cursor}"));
        fields += page.matches(&value).count();
        cursor = page.split('"').nth(1).unwrap_or_else(|| panic!("{page}")).to_owned();
        if cursor == "0" {
            break;
        }
    }
    assert_eq!((&*cursor, fields), ("0", 1_000));
}

#[test]
fn count_limits_the_page_of_a_large_collection() {
    let mut client = TestClient::connect(&Standalone::start());
    let members = String::from_iter((0..500).map(|member| format!(" m{member}")));
    client.assert_replies(&[(&format!("SADD s{members}"), "500")]);
    let pages = ["SSCAN s 0 COUNT 200", "SSCAN s 0 COUNT 1", "SSCAN s 0"].map(|scan| client.request(scan));
    assert_eq!(pages.map(|page| page.matches('m').count()), [200, 128, 500]);
}
