//! Scripts convert values as those of Redis do, and leave nothing behind for the next one.

use crate::stage::{Played, Scenario};

/// Bodies, and their replies. `KEYS` is `$k`, which does not exist, and `ARGV` is `A` and `7`.
const SCRIPTS: &[(&str, &str)] = &[
    ("return { 1.9, -1.9, 'a', true, false, { 2 }, nil, 3 }", "[:1 :-1 'a :1 nil [:2]]"),
    ("return { #KEYS, #ARGV, KEYS[1], ARGV[1], ARGV[2] }", "[1 2 $k A '7]"),
    ("return { redis.status_reply('FINE'), redis.error_reply('BAD news') }", "[+FINE -BAD]"),
    ("return { redis.call('get', KEYS[1]) == false, redis.call('type', KEYS[1]).ok }", "[1 'none]"),
    ("return { redis.call('echo', 1.5), redis.call('echo', 2^40) }", "['1.5 '1099511627776]"),
    ("return { type(redis.pcall('nothing').err), (pcall(redis.call, 'get')) }", "[string nil]"),
    ("return { redis.pcall('multi'), redis.pcall('lock.list'), redis.pcall('eval', '', 0) }", "[- - -]"),
    ("local seen = rawget(_G, 'left') rawset(_G, 'left', 1) return seen", "nil"),
    (
        "local seen = { string.left or 0, redis.left or 0 } string.left = 1 redis.left = 1 return seen",
        "[0 0]",
    ),
    ("return { (pcall(function() return io end)), (pcall(function() misspelt = 1 end)), 1 }", "[nil nil 1]"),
    ("return redis.sha1hex('')", "da39a3ee5e6b4b0d3255bfef95601890afd80709"),
    (
        "return { bit.band(6, 3), bit.bor(6, 3), bit.bxor(6, 3), bit.lshift(1, 31), bit.rshift(-1, 28) }",
        "[2 7 5 -2147483648 15]",
    ),
    ("return { string.find('a:12:b', '(%d+):') }", "[3 5 '12]"),
    ("return { string.match('a:b:c', '^(.-):(.*)'), string.gsub('abab', 'a(b?)', '%1%1', 1) }", "[a bbab 1]"),
    ("local t = {} for w in string.gmatch('a-c,z9', '[a-c%d]') do t[#t + 1] = w end return t", "[a c 9]"),
    (
        "return { string.find('a.b', '.', 1, true), string.find('abab', 'a', -2), \
         string.match('x(a(b))', '%b()') }",
        "[2 3 (a(b))]",
    ),
    ("local t = { 3, 1, 2 } table.sort(t) return table.concat(t, string.rep('-', 2))", "1--2--3"),
    ("return (", "-ERR"),
    ("return { struct.unpack('>hB<i', struct.pack('>hB<i', -2, 200, 70000)) }", "[-2 200 70000 8]"),
    ("return { struct.pack('>H<H', 16706, 16706), struct.size('>ihb') }", "[ABBA 7]"),
    ("return { cjson.decode('[null]')[1] == cjson.null, (pcall(cjson.decode, '[1')) }", "[1 nil]"),
];

pub(super) async fn values(scenario: Scenario) -> Played {
    let client = scenario.connect();
    for _ in 0..6 {
        let (body, reply) = scenario.choose(SCRIPTS);
        client.call(format!("EVAL \"{body}\" 1 $k A 7"), reply).await?;
    }
    for (encode, decode) in [("cjson.encode", "cjson.decode"), ("cmsgpack.pack", "cmsgpack.unpack")] {
        let near = |bits: &[u32]| (1_i64 << scenario.choose(bits)) + scenario.choose(&[-1, 0, 1]);
        let numbers =
            [1, 1, 1, -1, -1, -1].map(|sign| (sign * near(&[0, 5, 7, 8, 15, 16, 31, 32])).to_string());
        let (length, items) = (near(&[0, 5, 8]), near(&[1, 4]));
        let value = format!(
            "{{ n = {{ {} }}, s = s, l = {{ {} }}, f = 0.5 }}",
            numbers.join(", "),
            "true, ".repeat(items as usize)
        );
        let text =
            format!("string.rep(string.char({}), {length})", scenario.choose(&[1, 10, 34, 47, 65, 92]));
        let body = format!(
            "local s = {text} local v = {decode}({encode}({value})) return {{ v.n, v.s == s, #v.l, v.f * 2 }}"
        );
        client.call(format!("EVAL \"{body}\" 0"), format!("[[{}] 1 {items} 1]", numbers.join(" "))).await?;
    }
    // An error keeps the earlier writes, and a limit undoes them.
    let (end, kept) = scenario.choose(&[
        ("error('no')", "1"),
        ("redis.call('lpop', '$n')", "1"),
        ("pcall(function() while 1 do end end)", "nil"),
    ]);
    let body = format!("redis.call('incr', '$n') {end} redis.call('incr', '$n')");
    client.call(format!("EVAL \"{body}\" 0; GET $n"), format!("-; {kept}")).await?;
    let digest = client.call("SCRIPT LOAD \"return redis.call('incr', '$m')\"", "*").await?.to_string();
    let (upper, unknown) = (digest.to_uppercase(), "0".repeat(40));
    let requests = format!(
        "EVALSHA_RO {digest} 0; EVALSHA {upper} 0; EVALSHA {unknown} 0; SCRIPT EXISTS {unknown} {digest}"
    );
    client.call(requests, "-; 1; -NOSCRIPT; [0 1]").await.map(drop)
}

/// Requests at their limits, and just beyond them.
pub(super) async fn limits(scenario: Scenario) -> Played {
    let (client, session) = (scenario.connect(), super::expiry::open(&scenario).await?.to_string());
    for _ in 0..5 {
        let (request, unit, most) = scenario.choose(&[
            ("GET _", "K", 1_024),
            ("DEL _", "K", 1_024),
            ("HDEL _ a", "K", 1_024),
            ("CLIENT SETNAME _", "K", 1_024),
            ("PUBLISH _ M", "K", 1_024),
            ("KEYS _", "K", 256),
            ("LOCK.OBSERVE _ 0", "K", 64),
            ("LOCK.ACQUIRE SESSION $l VALUE _", "K", 128),
            ("SAGA.GET _", "K", 64),
            ("SAGA.START $s STEP $q _", "K", 1_024),
            ("SAGA.START $t _", "STEP $q P ", 16),
        ]);
        let with = |count| request.replace("SESSION", &session).replace('_', &unit.repeat(count));
        client.call(format!("{}; {}", with(most + 1), with(most)), "-ERR; *").await?;
    }
    let keys = "COMMAND GETKEYS MSET a 1 b 2; COMMAND GETKEYS EVAL s 1 a b; COMMAND GETKEYS BLPOP a b 0";
    client.call(keys, "[a b]; [a]; [a b]").await?;
    let invalid = "SELECT 16; SELECT -1; HELLO 4; LOCK.OPEN 1 0; LOCK.OPEN 1 86400001; LOCK.ACQUIRE SESSION \
        $l LIMIT 0; SAGA.START $u TIMEOUT 0 STEP $q P; SAGA.START $u PIVOT STEP $q P; EVAL return 2 $k; \
        MSET $a 1 $b; SCAN 0 COUNT 0; ACL DELUSER default; XREAD STREAMS $a $b 0";
    client.call(invalid.replace("SESSION", &session), ["-"; 13].join(";")).await.map(drop)
}

/// A script that only reads sees each acknowledged write, even at a node that lags.
pub(super) async fn reads(scenario: Scenario) -> Played {
    for turn in 1..=6 {
        let [writer, reader] = [(); 2].map(|()| scenario.connect());
        writer.call("INCR $n", turn.to_string()).await?;
        reader.call("EVAL \"return tonumber(redis.call('get', KEYS[1]))\" 1 $n", turn.to_string()).await?;
    }
    Ok(())
}
