//! The scripts of lock libraries, which the frontend replaces by single operations.

use crate::commands::start;

#[test]
fn evalsha_of_known_scripts_matches_their_lua() {
    let (_server, mut client) = start();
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
    client.assert_replies(&conversation);
}

#[test]
fn the_lock_scripts_of_redis_py_8_2_extend_and_reacquire() {
    let (extend, reacquire) =
        ("f335028e570b0f7f958d558097d9857b8dd9b09b", "86adac77e1e4eac7090cbbe12386ad98a2b4124c");
    let (_server, mut client) = start();
    client.assert_replies(&[("SET k mine NX PX 100000", "OK"), ("SET endless mine", "OK")]);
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
        assert_eq!(client.request(&format!("EVALSHA {script} 1 {arguments}")), reply, "{arguments}");
        let key = arguments.split(' ').next().expect("a key");
        assert_eq!(client.request(&format!("TTL {key}")), seconds, "{arguments}");
    }
}

#[test]
fn lock_scripts_add_to_or_replace_the_remaining_time() {
    let (coredis, redbeat) =
        ("e03e083d81632b90688e6621ceb7b922dea67c5d", "411b7c153e0ab3ba59d6d1e36cc7858ebd76f2c5");
    let (_server, mut client) = start();
    client.assert_replies(&[("SET k mine NX PX 100000", "OK")]);
    for (digest, value, reply, seconds) in [
        (coredis, "mine", "1", "150"),
        (redbeat, "mine", "1", "50"),
        (redbeat, "other", "0", "50"), //
    ] {
        client.send_parts(&["EVALSHA", digest, "1", "k", value, "50000"]);
        assert_eq!(client.next_reply(), reply, "{digest}");
        assert_eq!(client.request("TTL k"), seconds, "{digest}");
    }
}

#[test]
fn script_of_a_lock_library_is_loaded_and_checked() {
    let (_server, mut client) = start();
    let own =
        "if  redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";
    let digest = "36e13b07cf647f09986268663be2c981878ef3e0";
    let no_script = "NOSCRIPT No matching script. Please use EVAL.";
    client.assert_replies(&[("SET k mine", "OK"), ("SCRIPT EXISTS @", "[0]")]);
    assert_eq!(client.request(&format!("EVALSHA {digest} 1 k mine")), no_script);
    client.send_parts(&["SCRIPT", "LOAD", own]);
    assert_eq!(client.next_reply(), format!("{digest:?}"));
    let known = "c3f8721cbb97f72bc19e972846bd7aaf91901658";
    assert_eq!(client.request(&format!("SCRIPT EXISTS {digest} {known}")), "[1 1]");
    assert_eq!(client.request(&format!("EVALSHA {digest} 1 k mine")), "1");
    client.send_parts(&["EVAL", own, "1", "k", "mine"]);
    assert_eq!(client.next_reply(), "0");
    for (arguments, reply) in [
        ("1 k", "0"),
        ("2 k k mine", "0"),
        ("-1 k mine", "ERR Number of keys can't be negative"),
        ("9 k mine", "ERR Number of keys can't be greater than number of args"),
        ("x k mine", "ERR value is not an integer or out of range"),
    ] {
        assert_eq!(client.request(&format!("EVALSHA {known} {arguments}")), reply);
    }
    let touch = "d75bb8b5bd13532ddedd17762e772346e39b321e";
    let error = "ERR value is not an integer or out of range";
    client.assert_replies(&[(&format!("EVALSHA {touch} 1 k mine soon"), "0"), ("SET k mine", "OK")]);
    assert_eq!(client.request(&format!("EVALSHA {touch} 1 k mine soon")), error);
}
