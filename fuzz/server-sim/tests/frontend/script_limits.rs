//! Scripts that aim at the limits of the interpreter. They are limited in steps, so the speed of the machine
//! does not matter.

use quorate_frontend::{ScriptLimits, Value, Worker, dry_run_script};
use std::cell::RefCell;
use std::time::Duration;

const UNLIMITED: u64 = u64::MAX;
const NO_MEMORY: &str = "ERR not enough memory";

/// The reply as a text.
fn run(script: &str, steps: u64) -> String {
    thread_local!(static WORKER: RefCell<Worker> = RefCell::new(Worker::new(Duration::default)));
    let limits = ScriptLimits { time: Duration::MAX, steps };
    match WORKER.with_borrow_mut(|worker| dry_run_script(worker, script.as_bytes(), &["k"], limits)) {
        Value::Error(text) => text.into_owned(),
        Value::Bulk(text) => String::from_utf8_lossy(&text).into_owned(),
        Value::Integer(number) => number.to_string(),
        other => format!("{other:?}"),
    }
}

fn assert_replies(scripts: &[(&str, &str)]) {
    for (script, start) in scripts {
        let reply = run(script, UNLIMITED);
        assert!(reply.starts_with(start), "{script}: {reply:.200}");
    }
}

#[test]
fn host_functions_survive_the_end_of_the_memory() {
    for call in [
        "redis.call('EXISTS', unpack(names))",
        "redis.call('MGET', unpack(names))",
        "('x'):match(('()'):rep(150))",
        "#cjson.decode(('['):rep(1000) .. (']'):rep(1000))",
        "loadstring('return ' .. ('{'):rep(150) .. ('}'):rep(150))",
        "cjson.encode(nested)",
        "nested",
    ] {
        let replies = [0, 2, 8, 70, 140, 200, 270, 400, 2000].map(|free| {
            let script = format!(
                "local limit, names, kept, nested = gcinfo() + 32 * 1024 - {free}, {{}}, {{}}, {{}}
                for n = 1, 4000 do names[n] = 'k' end
                for n = 1, 30 do nested = {{nested}} end
                local text = ('x'):rep(2 ^ 18)
                for _, size in ipairs({{256, 16, 1}}) do
                    while gcinfo() < limit - size do kept[#kept + 1] = text:sub(#kept + 1, size * 1024) end
                end
                return {call}"
            );
            run(&script, UNLIMITED)
        });
        assert!(replies[0].starts_with(NO_MEMORY), "{call}: {:.200}", replies[0]);
        assert!(!replies[8].starts_with("ERR"), "{call}: {:.200}", replies[8]);
    }
}

#[test]
fn loops_of_the_library_count_as_steps() {
    let sparse: Vec<_> = (0..20).map(|exponent| format!("[{}] = 1", 1 << exponent)).collect();
    let values = format!("local sparse, dense = {{{}}}, {{('x'):rep(7000):byte(1, -1)}}", sparse.join(", "));
    assert_eq!(run(&format!("{values} return #sparse + #dense"), 500), ((1 << 19) + 7000).to_string());
    for call in [
        "table.insert(sparse, 1, 1)",
        "table.insert(setmetatable(sparse, {}), '1', 1)",
        "table.remove(sparse, 1)",
        "table.foreachi(sparse, getmetatable)",
        "table.foreach(dense, getmetatable)",
        "table.maxn(dense)",
        "table.sort(sparse, rawequal)",
        "cjson.encode(dense)",
        "cjson.decode('[' .. ('0,'):rep(7000) .. '0]')",
        "cmsgpack.pack(dense)",
        "cmsgpack.unpack(('0'):rep(7000))",
        "struct.pack(('x'):rep(7000))",
        "struct.unpack(('x'):rep(7000), ('x'):rep(7000))",
        "('x'):rep(7000):gsub('', getmetatable)",
        "redis.call('RPUSH', 'k', unpack(dense, 1, 4000)) redis.call('LRANGE', 'k', 0, -1)",
    ] {
        for script in [call.to_owned(), format!("xpcall(function() pcall(function() {call} end) end, type)")]
        {
            let reply = run(&format!("{values} {script}"), 500);
            assert_eq!(reply, "ERR script ran for more than 500 steps", "{script}");
        }
    }
}

#[test]
fn large_interpreter_is_checked_after_each_instruction() {
    let script = |bytes| format!("local text = ('x'):rep({bytes}) for _ = 1, 5000 do end return 1");
    assert_eq!(run(&script(1000), 2000), "1");
    assert_eq!(run(&script(3_000_000), 2000), "ERR script ran for more than 2000 steps");
}

#[test]
fn table_is_too_small_for_a_rehash_of_minutes() {
    let fill = |keys| format!("local t = {{}} for n = 1, {keys} do t[n + 0.5] = n end return 1");
    let object = "local t = {} for n = 1, 65537 do t[n] = n end \
                  return cjson.decode('{\"' .. table.concat(t, '\":0,\"') .. '\":0}')";
    assert_replies(&[
        (&fill(65_536), "1"),
        (&fill(65_537), NO_MEMORY),
        // Trusted code has ended, with and without an error.
        (&format!("pcall(table.concat) {}", fill(65_537)), NO_MEMORY),
        (&format!("redis.call('APPEND', 'k', '') {}", fill(65_537)), NO_MEMORY),
        (object, "ERR Cannot parse an object of more than 65536 keys"),
        (r"return cmsgpack.unpack('\223\0\1\0\1')", "ERR Cannot unpack a table of more than 65536 keys"),
        (r"return cmsgpack.unpack('\221\0\1\0\1\192')", "ERR Cannot unpack a table of more than 65536 keys"),
    ]);
}

#[test]
fn limit_of_a_step_allows_the_largest_values() {
    assert_replies(&[
        (
            "local s = ('x'):rep(2 ^ 19) return #(s:upper() .. s:reverse() .. ('%s%s'):format(s, s))",
            "2097152",
        ),
        ("local s = ('x'):rep(2 ^ 20) return #table.concat({s, s, s, s, s})", "5242880"),
        ("return #('x'):rep(6000000)", "6000000"),
    ]);
}

#[test]
fn same_large_argument_is_not_converted_thousands_of_times() {
    let many = "local t, s = {}, (' '):rep(100000) .. 1 for n = 1, 1000 do t[n] = s end";
    for call in ["math.max(", "math.min(", "string.char(", "('%d'):rep(1000):format("] {
        let reply = run(&format!("{many} return ({call}unpack(t)))"), UNLIMITED);
        assert_eq!(reply, "ERR user_script:1: the arguments are too long", "{call}");
    }
}

#[test]
fn deep_recursion_overflows_no_stack_of_the_host() {
    let at_the_end_of_the_stack = "local t = {} for n = 1, 999 do t = {key = t} end \
        local function f() if not pcall(f) then cjson.decode(cjson.encode(t)) end end f() return 1";
    assert_replies(&[
        (at_the_end_of_the_stack, "1"),
        ("return tostring(setmetatable({}, {__tostring = tostring}))", "ERR C stack overflow"),
        (
            "return setmetatable({}, {__index = function(t) return t[1] end})[1]",
            "ERR user_script:1: C stack overflow",
        ),
        ("local function f() table.sort({1, 2}, f) end f()", "ERR C stack overflow"),
        (&format!("return {}", "(".repeat(10_000)), "ERR syntax error: user_script:1: chunk has too many"),
        ("return cjson.decode(('['):rep(100000))", "ERR Found too many nested data structures"),
        (r"return cmsgpack.unpack(('\145'):rep(100000))", "ERR too many nested tables"),
        ("error(setmetatable({}, {__tostring = error, __index = error}))", "ERR script raised an error"),
    ]);
}

/// An error of Rust would hold a stack trace, outside of the memory of the script.
#[test]
fn errors_of_the_host_are_strings() {
    for function in
        ["redis.sha1hex", "cjson.decode", "cmsgpack.unpack", "struct.size", "bit.band", "string.find"]
    {
        assert_eq!(run(&format!("return type(select(2, pcall({function}, {{}})))"), UNLIMITED), "string");
    }
}

/// The replies are those of Redis 7.0.
#[test]
fn replaced_functions_of_lua_behave_like_it() {
    for table in ["{1, 2, 3}", "setmetatable({1, 2, 3}, {__index = error, __newindex = error})"] {
        for (call, reply) in [
            ("table.insert(t, 9)", "[[],[1,2,3,9]]"),
            ("table.insert(t, 1, 9)", "[[],[9,1,2,3]]"),
            ("table.insert(t, '2.7', 9)", "[[],[1,9,2,3]]"),
            ("table.insert(t, 5, 9)", "[[],[1,2,3,null,9]]"),
            ("table.remove(t)", "[[3],[1,2]]"),
            ("table.remove(t, 1)", "[[1],[2,3]]"),
            ("table.remove(t, 3)", "[[3],[1,2]]"),
            ("table.remove(t, 0)", "[[],[1,2,3]]"),
            ("table.remove(t, 4)", "[[],[1,2,3]]"),
            ("table.sort(t, function(a, b) return a > b end)", "[[],[3,2,1]]"),
            ("table.maxn(t)", "[[3],[1,2,3]]"),
            ("table.foreach(t, function(k, v) if k > 1 then return v end end)", "[[2],[1,2,3]]"),
            ("table.foreachi(t, function() return false end)", "[[false],[1,2,3]]"),
            ("table.concat(t, '-', 2)", "[[\"2-3\"],[1,2,3]]"),
        ] {
            let got = run(&format!("local t = {table} return cjson.encode({{{{{call}}}, t}})"), UNLIMITED);
            assert_eq!(got.replace("{}", "[]"), reply, "{call}");
        }
    }
    assert_replies(&[
        ("\nmath.max(1, {})", "ERR user_script:2: bad argument #2 to 'max' (number expected, got table)"),
        ("table.remove(nil, 1)", "ERR user_script:1: bad argument #1 to 'remove' (table expected, got nil)"),
        ("return select('#', ('a'):find('b'))", "1"),
    ]);
}
