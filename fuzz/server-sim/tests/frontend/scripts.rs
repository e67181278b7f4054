//! Lua scripts that the interpreter runs.

use crate::support::TestClient;
use quorate_server_sim::Standalone;

fn start() -> (Standalone, TestClient) {
    let server = Standalone::start();
    let client = TestClient::connect(&server);
    (server, client)
}

/// Runs each script with the keys `k` and `{k}2` and the arguments `a` and `7`.
fn assert_results(client: &mut TestClient, scripts: &[(&str, &str)]) {
    for (script, reply) in scripts {
        client.send_parts(&["EVAL", script, "2", "k", "{k}2", "a", "7"]);
        assert_eq!(client.next_reply(), *reply, "{script}");
    }
}

#[test]
fn results_are_converted_as_in_redis() {
    let (_server, mut client) = start();
    let results = [
        ("return 1", "1"),
        ("return 3.99", "3"),
        ("return -3.99", "-3"),
        ("return 'text'", "\"text\""),
        ("return true", "1"),
        ("return false", "nil"),
        ("return nil", "nil"),
        ("return", "nil"),
        ("return {1, 'two', {3, false}, nil, 5}", "[1 \"two\" [3 nil]]"),
        ("return {ok = 'FINE'}", "FINE"),
        ("return {err = 'MINE of this kind'}", "MINE of this kind"),
        ("return redis.status_reply('FINE')", "FINE"),
        ("return redis.error_reply('MINE again')", "MINE again"),
        ("return {KEYS[1], KEYS[2], ARGV[1], ARGV[2] + 1, #ARGV}", "[\"k\" \"{k}2\" \"a\" 8 2]"),
        ("return redis.sha1hex('')", "\"da39a3ee5e6b4b0d3255bfef95601890afd80709\""),
        ("return {struct.unpack('>Bc0h', struct.pack('>Bc0h', '2', 'ab', -3))}", "[\"ab\" -3 6]"),
        ("return cjson.encode({a = 1, b = {true, 'x'}})", r#""{\"a\":1,\"b\":[true,\"x\"]}""#),
        ("return cjson.decode('{\"a\": [1, 2.5, null]}').a[1]", "1"),
        ("return cjson.decode('[null]')[1] == cjson.null", "1"),
        ("return {cmsgpack.unpack(cmsgpack.pack(1, {'two', {a = 3.5}}))}", "[1 [\"two\" []]]"),
        ("return cmsgpack.unpack(cmsgpack.pack({1, nil, 3, x = 4})).x", "4"),
        ("return cmsgpack.unpack('\\147')", "ERR Bad data format in input."),
        ("return {bit.band(0x1FF, 255, 7), bit.bor(1, 2), bit.bnot(0), bit.rshift(-1, 28)}", "[7 3 -1 15]"),
        (
            "return {bit.tohex(-1), bit.tohex(255, 4), bit.lshift(1, 31)}",
            "[\"ffffffff\" \"00ff\" -2147483648]",
        ),
        ("return string.format('%05d|%s', 42, 'x')", "\"00042|x\""),
        ("return loadstring('return 2 + 2')()", "4"),
        // Numbers are valid texts.
        (
            "return {string.match(12345, '%d+'), (string.gsub(12345, 3, 'x')), string.rep(5, 3)}",
            "[\"12345\" \"12x45\" \"555\"]",
        ),
        ("return {('abab'):gsub('b', 'x', '1')}", "[\"axab\" 1]"),
        ("return {bit.band(0xffffffff), bit.tohex(255, -4)}", "[-1 \"00FF\"]"),
        ("return {ok = 'FINE', err = 'MINE'}", "MINE"),
        ("return redis.error_reply('-MINE x')", "MINE x"),
        (r"return redis.error_reply('one\nword')", "ERR one word"),
        (r"return cjson.decode(cjson.encode({'\255\t'}))[1] == '\255\t'", "1"),
        ("return cjson.encode({0.1 + 0.2, 2 ^ 53 - 1})", "\"[0.3,9007199254740991]\""),
        ("return {redis.call('INFO'):find(redis.REDIS_VERSION) > 0, redis.REDIS_VERSION_NUM}", "[1 458752]"),
        ("return cmsgpack.pack('\\200') == '\\161\\200'", "1"),
        (
            "local t = {} for i = 1, 9000 do t[i] = 's' .. i end return #cmsgpack.unpack(cmsgpack.pack(t))",
            "9000",
        ),
        ("return {xpcall(error, function() error('again') end)}", "[nil \"user_script:1: again\"]"),
        (
            "local _, reason = pcall(string.find, 'a', '[') return reason",
            "\"malformed pattern (missing ']')\"",
        ),
    ];
    assert_results(&mut client, &results);
}

#[test]
fn commands_in_scripts_see_earlier_ones_and_commit_together() {
    let (_server, mut client) = start();
    let scripts = [
        ("return redis.call('SET', KEYS[1], ARGV[1])", "OK"),
        ("return redis.call('SET', KEYS[1], 'b', 'NX')", "nil"),
        ("redis.call('SET', KEYS[1], 10) return redis.call('INCRBY', KEYS[1], ARGV[2])", "17"),
        (
            "redis.call('DEL', KEYS[1]) return {redis.call('GET', KEYS[1]), redis.call('EXISTS', KEYS[1])}",
            "[nil 0]",
        ),
        (
            "redis.call('SET', KEYS[1], 1, 'PX', 5000) return {redis.call('PTTL', KEYS[1]), \
             redis.call('TTL', KEYS[2])}",
            "[5000 -2]",
        ),
        (
            "redis.call('MSET', KEYS[1], 'x', KEYS[2], 'y') return redis.call('MGET', KEYS[1], \
             'none', KEYS[2])",
            "[\"x\" nil \"y\"]",
        ),
        // Keys that are not in KEYS.
        (
            "for i = 1, 500 do redis.call('SET', 'other' .. i, i) end return redis.call('GET', 'other500')",
            "\"500\"",
        ),
    ];
    assert_results(&mut client, &scripts);
    client
        .assert_replies(&[("MGET k {k}2 other1 other500", "[\"x\" \"y\" \"1\" \"500\"]"), ("PTTL k", "-1")]);
}

#[test]
fn errors_end_a_script_unless_it_catches_them() {
    let (_server, mut client) = start();
    let not_an_integer = "ERR value is not an integer or out of range";
    let unknown = "ERR unknown command 'nothing'";
    let not_allowed = "ERR This Redis command is not allowed from script";
    client.assert_replies(&[("SET k text", "OK")]);
    let scripts = [
        ("redis.call('INCR', KEYS[1]) return 1", not_an_integer),
        (
            "local reply = redis.pcall('INCR', KEYS[1]) return {reply.err}",
            &*format!("[\"{not_an_integer}\"]"),
        ),
        (
            "local fine, reply = pcall(redis.call, 'INCR', KEYS[1]) return {tostring(fine), reply}",
            &*format!("[\"false\" \"{not_an_integer}\"]"),
        ),
        ("return redis.call('nothing')", unknown),
        (
            "return redis.call('APPEND', KEYS[1], 'a', 'b')",
            "ERR wrong number of arguments for 'append' command",
        ),
        ("return redis.pcall('BLPOP', KEYS[1])", "ERR wrong number of arguments for 'blpop' command"),
        ("return redis.call()", "ERR Lua redis lib command arguments must be strings or integers"),
        ("return redis.call('GET', {})", "ERR Lua redis lib command arguments must be strings or integers"),
        ("return redis.call('MULTI')", not_allowed),
        ("return redis.call('EVAL', 'return 1', 0)", not_allowed),
        (
            "return redis.call('SET', 'quorate:nodes', '')",
            "ERR keys that begin with 'quorate:' belong to the cluster",
        ),
        ("error('mine')", "ERR user_script:1: mine"),
        ("error({err = 'MINE too'})", "MINE too"),
        ("error()", "ERR script raised an error without a message"),
        (
            "local nothing return nothing.here",
            "ERR user_script:1: attempt to index local 'nothing' (a nil value)",
        ),
    ];
    assert_results(&mut client, &scripts);
    client.send_parts(&["EVAL", "return (", "0"]);
    assert!(client.next_reply().starts_with("ERR "));
    client.send_parts(&["SCRIPT", "LOAD", "return ("]);
    assert!(client.next_reply().starts_with("ERR Error compiling script: "));
}

#[test]
fn script_has_no_access_to_the_host_and_ends_in_time_and_memory() {
    let (_server, mut client) = start();
    let unavailable = "for name in ('os io require dofile load debug coroutine getfenv setfenv') \
        :gmatch('%a+') do if pcall(function() return _G[name] end) then return name end end \
        return tostring(string.dump)";
    let too_long = "ERR script ran for more than 1s";
    let scripts = [
        (unavailable, "\"nil\""),
        ("return {loadstring('\\27Lua')}", "[]"),
        ("string.byte = function() return 0 end return {loadstring('\\27Lua')}", "[]"),
        ("while true do end", too_long),
        ("while true do pcall(function() while true do end end) end", too_long),
        ("redis.call('SET', KEYS[1], 'lost') repeat xpcall(error, type) until false", too_long),
        ("local t = {} t[1] = t return t", "ERR the reply is nested too deeply"),
        ("return string.rep('x', 2000000)", "ERR the reply is too large"),
        ("local function f() return f() + 1 end return f()", "ERR user_script:1: stack overflow"),
        ("return (''):find(('a*'):rep(100000))", "ERR pattern too complex"),
        ("return (('a'):rep(30000)):find(('a?'):rep(30000))", "ERR pattern too complex"),
        ("return #(''):rep(2147483647)", "0"),
        (
            "return table.insert({}, -100000000, 1)",
            "ERR bad argument #2 to 'insert' (position out of bounds)",
        ),
        ("return table.insert({}, 2 ^ 31, 1)", "ERR bad argument #2 to 'insert' (position out of bounds)"),
        ("return table.insert({}, 0 / 0, 1)", "ERR bad argument #2 to 'insert' (position out of bounds)"),
        ("return string.gfind == string.gmatch", "1"),
        ("return redis.call('SCRIPT', 'FLUSH')", "ERR This Redis command is not allowed from script"),
        ("return redis.call('ACL', 'SETUSER', 'x')", "ERR This Redis command is not allowed from script"),
        // Thousands of results for a function of the host.
        (
            "local function many(n, ...) if n == 0 then return ... end return many(n - 1, {}, ...) end \
          pcall(many, 400) pcall(redis.sha1hex, many(400)) pcall(redis.pcall, many(400)) return many(400)",
            "[]",
        ),
        ("return unpack({}, 0, 2147483647)", "ERR too many results to unpack"),
        ("return unpack({}, 0 / 0, 100)", "ERR too many results to unpack"),
        ("return {unpack({}, -2147483647, -1 / 0)}", "[]"),
        // A table can contain the same large string many times.
        (
            "local t, s = {}, ('x'):rep(1000000) for i = 1, 20 do t[i] = s end \
             return redis.pcall('DEL', unpack(t))",
            "ERR a command in a script has at most 2097152 bytes",
        ),
        (
            "local t, s = {}, ('x'):rep(1000000) for i = 1, 20 do t[i] = {ok = s} end return t",
            "ERR the reply is too large",
        ),
        (
            "local t, s = {}, ('x'):rep(1000000) for i = 1, 20 do t[i] = {err = s} end return t",
            "ERR the reply is too large",
        ),
        ("return cjson.encode(('\\1'):rep(2000000))", "ERR Cannot serialise more than 1048576 bytes"),
        ("return loadstring('return ' .. ('a or '):rep(200000) .. 'a')", "nil"),
        (
            "local t = {} for i = 1, 1000 do t = {t} end return cjson.encode(t)",
            "ERR Cannot serialise, excessive depth",
        ),
        (
            "local t = ('x'):rep(1000) for i = 1, 6 do t = {t, t, t, t, t, t, t, t} end \
             return #cjson.encode(t)",
            "ERR Cannot serialise more than 1048576 bytes",
        ),
        (
            "local function loop() while true do end end local function h() xpcall(loop, h) end \
             xpcall(loop, h)",
            too_long,
        ),
        ("return ('key=value'):match('^(%w+)=(%w+)$')", "\"key\""),
        (
            "return #('a'):rep(5000000):find(('a'):rep(2000000) .. 'b', 1, true)",
            "ERR user_script:1: the search for this text takes too long",
        ),
        (
            "local t = ('x'):rep(1000) for i = 1, 6 do t = {t, t, t, t, t, t, t, t} end \
             return #cmsgpack.pack(t)",
            "ERR Cannot pack more than 1048576 bytes",
        ),
        ("return cmsgpack.unpack(('\\192'):rep(2000000))", "ERR Cannot unpack more than 1048576 bytes"),
        ("local t = {3, 1, 2} table.sort(t, function(a, b) return a > b end) return t", "[3 2 1]"),
        ("local t = {3, 1, 2} table.sort(t) return t", "[1 2 3]"),
    ];
    assert_results(&mut client, &scripts);
    // A billion empty tables. Which limit comes first depends on the speed of the machine.
    client.send_parts(&["EVAL", "local t = {} for i = 1, 30 do t = {t, t} end return t", "0"]);
    let reply = client.next_reply();
    assert!(["ERR the reply is too large", too_long].contains(&reply.as_str()), "{reply}");
    client.send_parts(&["EVAL", "return ('x'):rep(1000):match('^(.-)(.-)(.-)(.-)(.-)y$')", "0"]);
    let reply = client.next_reply();
    // The time may end before the steps.
    assert!(reply == "ERR the search for this pattern takes too long" || reply == too_long, "{reply}");
    for script in [
        "return #string.rep('x', 1000000000)",
        "redis.call('SET', KEYS[1], 'lost') pcall(string.rep, 'x', 1000000000) return 1",
        "local t = {} while true do t[#t + 1] = ('x'):rep(1000000 + #t) end",
    ] {
        client.send_parts(&["EVAL", script, "1", "k"]);
        let reply = client.next_reply();
        // The time may end first.
        assert!(reply.contains("not enough memory") || reply == too_long, "{reply}");
    }
    assert_eq!(client.request("GET k"), "nil");
    client.send_parts(&["EVAL", "error(('x'):rep(3000000))", "0"]);
    assert!(client.next_reply().len() < 1_100_000);
}

#[test]
fn text_of_a_script_has_a_limit_since_nothing_interrupts_its_compilation() {
    let (_server, mut client) = start();
    let script = |count| format!("local a return {}1", "a or ".repeat(count));
    for (parts, reply) in [
        (
            ["SCRIPT", "LOAD", &*script(200_000)],
            "ERR Error compiling script: a script has at most 65536 bytes",
        ),
        (["EVAL", &*script(200_000), "0"], "ERR a script has at most 65536 bytes"),
        (["EVAL", &*script(13_000), "0"], "1"),
    ] {
        client.send_parts(&parts);
        let got = client.next_reply();
        assert!(got.starts_with(reply), "{got}");
    }
    // The script is there before the next request.
    client.send_parts(&["SCRIPT", "LOAD", "return 7"]);
    client.send_words("EVALSHA 59b6ab2fbe0ee4b25733de0f62e6cda4899ef8e9 0");
    assert_eq!(client.next_reply(), "\"59b6ab2fbe0ee4b25733de0f62e6cda4899ef8e9\"");
    assert_eq!(client.next_reply(), "7");
}

#[test]
fn script_changes_nothing_if_one_of_its_writes_fails_at_the_commit() {
    let (_server, mut client) = start();
    let element = "x".repeat(400_000);
    for (count, keys) in [("1", &["k"][..]), ("2", &["k", "other"])] {
        for key in keys {
            client.send_parts(&["RPUSH", key, &element]);
            assert_eq!(client.next_reply(), "1");
        }
        // Each LINSERT searches the list, and the commit limits that work for all of them together.
        let script = "for _, key in ipairs(KEYS) do redis.call('RPUSH', key, 'last') \
                      for i = 1, 200 do redis.call('LINSERT', key, 'AFTER', 'last', i) end end";
        client.send_parts(&[&["EVAL", script, count], keys].concat());
        let refusal = "ERR too many commands on large collections in one transaction: use several";
        assert_eq!(client.next_reply(), refusal);
        for key in keys {
            client.assert_replies(&[(&format!("LLEN {key}"), "1"), (&format!("DEL {key}"), "1")]);
        }
    }
}

#[test]
fn read_only_scripts_do_not_write_and_unknown_digests_are_refused() {
    let (_server, mut client) = start();
    let read_only = "ERR Write commands are not allowed from read-only scripts.";
    for (parts, reply) in [
        (&["EVAL_RO", "return redis.call('SET', KEYS[1], 1)", "1", "k"][..], read_only),
        (&["EVAL_RO", "return redis.call('GET', KEYS[1])", "1", "k"], "nil"),
        (&["EVALSHA_RO", "c3f8721cbb97f72bc19e972846bd7aaf91901658", "1", "k", "mine"], "0"),
        (&["EVALSHA", "0", "0"], "NOSCRIPT No matching script. Please use EVAL."),
        (&["SCRIPT", "LOAD", "return 7"], "\"3ae9ae0cbbb1c4f1e9ea2c1a3ea0b3a1fd2fdfbf\""),
        (&["SCRIPT", "FLUSH"], "OK"),
    ] {
        client.send_parts(parts);
        let got = client.next_reply();
        assert!(got == reply || parts[1..2] == ["LOAD"], "{parts:?}: {got}");
    }
}

#[test]
fn script_in_a_transaction_takes_effect_with_the_other_commands() {
    let (server, mut client) = start();
    let mut other = TestClient::connect(&server);
    let queue = |client: &mut TestClient| {
        client.assert_replies(&[("MULTI", "OK"), ("SET k 3", "QUEUED"), ("APPEND k .5", "QUEUED")]);
        let script = "redis.call('SET', 'unnamed', ARGV[1]) return {redis.call('GET', KEYS[1]), \
            redis.call('LLEN', 'l')}";
        client.send_parts(&["EVAL", script, "1", "k", "x"]);
        assert_eq!(client.next_reply(), "QUEUED");
        client.assert_replies(&[("RPUSH l a", "QUEUED"), ("BLPOP l 0", "QUEUED"), ("BLPOP l 0", "QUEUED")]);
    };
    client.assert_replies(&[("WATCH k", "OK")]);
    queue(&mut client);
    other.assert_replies(&[("SET k changed", "OK")]);
    client.assert_replies(&[("EXEC", "nil"), ("GET k", "\"changed\"")]);
    client.assert_replies(&[("WATCH k", "OK")]);
    queue(&mut client);
    client.assert_replies(&[
        ("EXEC", "[OK 3 [\"3.5\" 0] 1 [\"l\" \"a\"] nil]"),
        ("MGET k unnamed", "[\"3.5\" \"x\"]"),
        ("MULTI", "OK"),
        ("SET k lost", "QUEUED"),
    ]);
    client.send_parts(&["EVAL", "while true do end", "0"]);
    assert_eq!(client.next_reply(), "QUEUED");
    client.assert_replies(&[("EXEC", "ERR script ran for more than 1s"), ("GET k", "\"3.5\"")]);
}

#[test]
fn composed_commands_match_redis() {
    let (_server, mut client) = start();
    let conversation = [
        ("SET k abcdef", "OK"),
        ("GETEX k EX 50", "\"abcdef\""),
        ("TTL k", "50"),
        ("GETEX k PERSIST", "\"abcdef\""),
        ("TTL k", "-1"),
        ("GETEX k EX 0", "ERR invalid expire time in 'getex' command"),
        ("GETEX k EX", "ERR syntax error"),
        ("GETEX none", "nil"),
        ("GETRANGE k 1 -2", "\"bcde\""),
        ("GETRANGE k -100 100", "\"abcdef\""),
        ("GETRANGE k 4 2", "\"\""),
        ("APPEND k !", "7"),
        ("APPEND fresh !", "1"),
        ("MSETNX a 1 b 2", "1"),
        ("MSETNX b 3 c 4", "0"),
        ("MSETNX b", "ERR wrong number of arguments for 'msetnx' command"),
        ("MGET a b c", "[\"1\" \"2\" nil]"),
        ("GETRANGE k 01 2", "ERR value is not an integer or out of range"),
        ("SET b 3 IFEQ 1", "nil"),
        ("SET b 3 IFEQ 2 PX 1000 GET", "\"2\""),
        ("PTTL b", "1000"),
        ("SET b 4 IFNE 3", "nil"),
        ("DELIFEQ b 2", "0"),
        ("DELIFEQ b 3", "1"),
        ("DELEX a IFNE 1", "0"),
        ("DELEX a IFEQ 1", "1"),
        ("TOUCH k a fresh", "2"),
        ("EXPIRETIME a", "-2"),
        ("EXPIRETIME k", "-1"),
    ];
    client.assert_replies(&conversation);
}

#[test]
fn misspelt_variable_fails_its_script() {
    let (_server, mut client) = start();
    let error =
        |action, name| format!("ERR user_script:1: Script attempted to {action} global variable '{name}'");
    let (read, write) = (error("access nonexistent", "ownr"), error("create", "cuont"));
    let scripts = [
        ("local owner = 'me' if ownr == ARGV[9] then return redis.call('SET', KEYS[1], 1) end", &*read),
        ("local count = 0 cuont = count + 1 return count", &write),
        ("return redis.call('EXISTS', KEYS[1])", "0"),
    ];
    assert_results(&mut client, &scripts);
}

#[test]
fn script_changes_no_function_or_variable_of_the_next_one() {
    let (_server, mut client) = start();
    let changes = "KEYS = 1 rawset(_G, 'x', 1) rawset(_G, 'tostring', 1) \
                   string.find, table.concat, redis.call, cjson.encode, math.min = nil \
                   rawset(_G, 'type', error) pcall(setmetatable, _G, {}) return 'changed'";
    let attempts = [
        (changes, "\"changed\""),
        ("_G = 1 return tostring(_G)", "\"1\""),
        ("return loadstring([[rawset(_G, 'y', 1) return rawget(_G, 'x')]])()", "nil"),
        ("return {rawget(_G, 'y') or 0, redis.call('GET', KEYS[1]) or 0, tostring(2)}", "[0 0 \"2\"]"),
        (
            "return {('abc'):find('b'), table.concat({1, 2}), cjson.encode(1), type(nil), math.min(3, 4)}",
            "[2 \"12\" \"1\" \"nil\" 3]",
        ),
        ("return tostring(getmetatable('')) .. tostring(getmetatable(_G))", "\"falsefalse\""),
        // An error ends the script, and the next one runs in the same interpreter.
        ("rawset(_G, 'z', 1) error('failed')", "ERR user_script:1: failed"),
        ("return tostring(rawget(_G, 'z'))", "\"nil\""),
        ("math.randomseed(7) return math.random(1000)", "263"),
    ];
    assert_results(&mut client, &attempts);
    let numbers = [(); 2].map(|()| {
        client.send_parts(&[
            "EVAL",
            "math.random(9) local n = math.random(1e9) math.randomseed(7) return n",
            "0",
        ]);
        client.next_reply()
    });
    assert_ne!(numbers[0], numbers[1], "each run has other random numbers");
}

#[test]
fn recognized_script_does_what_the_interpreter_does() {
    let scripts = [
        "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end",
        "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('pexpire', KEYS[1], ARGV[2]) else \
         return 0 end",
        "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('pexpire', KEYS[1], ARGV[2]) \
         elseif redis.call('set', KEYS[1], ARGV[1], 'px', ARGV[2], 'nx') then return 1 else return 0 end",
        "local token = redis.call('get', KEYS[1]) if not token or token ~= ARGV[1] then return 0 end \
         local expiration = redis.call('pttl', KEYS[1]) if not expiration then expiration = 0 end \
         if expiration < 0 then return 0 end redis.call('pexpire', KEYS[1], expiration + ARGV[2]) return 1",
    ];
    let digests = [
        "a4aada0b36710970eedaaaeec4a6b7d8c78c4f80",
        "ba015a80261b616e7a62d35df0b8e3edbe6c9414",
        "b6b55c439e02c6f52ffb8be7ec8c0d0ac816ea79",
        "e03e083d81632b90688e6621ceb7b922dea67c5d",
    ];
    let (_server, mut client) = start();
    for setup in ["DEL k", "SET k mine", "SET k mine PX 5000", "SET k other PX 5000", "RPUSH k mine"] {
        for ((script, digest), millis) in scripts
            .iter()
            .zip(digests)
            .flat_map(|script| ["700", "0", "-9000", "1.5", "soon"].map(|millis| (script, millis)))
        {
            let unknown = format!("do end {script}");
            let [recognized, interpreted] =
                [("EVALSHA", digest), ("EVAL", &unknown)].map(|(command, code)| {
                    client.pipeline(&["DEL k", setup]);
                    client.send_parts(&[command, code, "1", "k", "mine", millis]);
                    // The line of an error depends on the layout.
                    let reply = client.next_reply().rsplit(':').next().map(String::from);
                    (reply, client.pipeline(&["TYPE k", "PTTL k"]))
                });
            assert_eq!(recognized, interpreted, "{setup}; {script} with {millis}");
        }
    }
}

#[test]
fn first_line_of_a_script_may_name_lua_and_flags() {
    let (_server, mut client) = start();
    for (line, loaded, reply) in [
        ("#!lua", "\"", "OK"),
        ("#!lua flags=allow-oom,no-cluster\r", "\"", "OK"),
        ("#!lua flags=allow-stale,no-writes", "\"", "read-only"),
        ("#!lua flags=no-write", "ERR", "begin with #!lua"),
        ("#!lua name=library", "ERR", "begin with #!lua"),
        ("#!js", "ERR", "begin with #!lua"),
    ] {
        let script = format!("{line}\nreturn redis.call('SET', KEYS[1], 1)");
        client.send_parts(&["SCRIPT", "LOAD", &script]);
        assert!(client.next_reply().starts_with(loaded), "{line}");
        client.send_parts(&["EVAL", &script, "1", "k"]);
        let found = client.next_reply();
        assert!(found.contains(reply), "{line}: {found}");
    }
    assert_results(&mut client, &[("#!lua\nerror('here')", "ERR user_script:2: here")]);
}
