//! Fuzzes the interpreter of scripts, with any text and with programs that aim at its limits. No script may
//! end the process, take more memory than its limit explains, run on after its limit, or change what the next
//! one sees.

use crate::tape::Tape;
use quorate_frontend::{ScriptLimits, Value, Worker, dry_run_script};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// Few steps keep the runs short. A step that takes long shows however few there are.
const LIMITS: ScriptLimits = ScriptLimits { time: Duration::from_secs(1), steps: 20_000 };
/// The limit of the time, and the longest step. A replay does not check it, since it depends on the machine.
const MAX_TIME: Duration = Duration::from_secs(10);
/// The memory of a script, and a table or a stack of that size while it is copied.
const MAX_BYTES: u64 = 72 << 20;
/// An interpreter that waits for the next script.
const MAX_RETAINED_BYTES: i64 = 4 << 20;
const MAX_STATEMENTS: usize = 12;
const MAX_DEPTH: usize = 3;

/// Functions that build costly values in few steps. `fill` leaves this many kilobytes of the memory.
const PRELUDE: &str = "
local limit, kept, a, b, c = gcinfo() + 32 * 1024, {}, 'text', 2, {3, 1, 2}
local function fill(free)
    local text = ('x'):rep(2 ^ 18)
    for _, size in ipairs({256, 16, 1}) do
        while gcinfo() < limit - free - size do kept[#kept + 1] = text:sub(#kept + 1, size * 1024) end
    end
end
local function nest(depth, width)
    local t = {}
    for _ = 1, depth do t = {t, width > 1 and t or nil} end
    return t
end
local function many(value, count)
    local t = {}
    for at = 1, count do t[at] = value end
    return unpack(t)
end
local function colliding(count, size)
    local t = {}
    for at = 1, count do t[2 ^ 52 + at * (size - 1)] = at end
    return t
end
local sparse = {}
for n = 0, 29 do sparse[n + 1] = '[' .. 2 ^ n .. '] = 1' end
sparse = loadstring('return {' .. table.concat(sparse, ',') .. '}')
local function endless() while true do end end
local function deep(...) return deep(...) + 1 end
";
const VARIABLES: &str = "a b c";
/// All functions that a script can reach, and some that it must not.
const FUNCTIONS: &str = "assert error gcinfo getmetatable ipairs loadstring next pairs pcall rawequal rawget \
    rawset select setmetatable tonumber tostring type unpack xpcall collectgarbage newproxy string.byte \
    string.char string.find string.format string.gmatch string.gsub string.len string.lower string.match \
    string.rep string.reverse string.sub string.upper table.concat table.foreach table.foreachi table.getn \
    table.insert table.maxn table.remove table.setn table.sort math.floor math.fmod math.ldexp math.max \
    math.min math.random math.randomseed bit.band bit.bnot bit.lshift bit.tohex cjson.decode cjson.encode \
    cmsgpack.pack cmsgpack.unpack struct.pack struct.size struct.unpack redis.call redis.pcall redis.sha1hex \
    redis.error_reply endless deep";
const VALUES: &str = r"nil true 0 1 -1 2 0.5 4000 2^20 2^29 2^31 -2^31 2^53 2^64-2048 1/0 0/0 1e308 {} _G
    cjson.null KEYS[1] KEYS[2] sparse() nest(20,2) nest(300,1) colliding(8192,16384) colliding(2000,1)
    many(a,7000) many(b,30) many(c,4000) {many(a,7000)} {err=a} {ok=a} {a,b,c} ('\0'):rep(2^20)
    ('1'):rep(2^22) ('a'):rep(2^16) ('['):rep(2^10) ('\145'):rep(2^10) ('\221\255\255\255\255'):rep(99)
    ('('):rep(300) ('%d'):rep(7000) ('%99.99f'):rep(7000) ('x'):rep(2^20) ('{'):rep(300) ('(.*)'):rep(40)
    ('a?'):rep(100) ('b'):rep(2^16) '' '.' '.-b' '(a*)%1b' '%b()' '%f[%w]' '%1%0' '#' '%q' '%s' 'c0' 'Bc0s'
    '!8d' '[[1],{}]' '\27Lua'";
const COMMANDS: &str = "GET SET APPEND GETRANGE GETEX MSETNX DELEX RPUSH LPOS SADD SPOP LMOVE HSET HSCAN \
    ZADD ZRANGE EXISTS DEL RENAME DUMP RESTORE XADD XREAD";
const OPERATORS: &str = ".. + % ^ < <= == or";
const METAMETHODS: &str = "index newindex call concat add lt eq tostring mode metatable gc";
/// Uses each library, and a variable that programs may have set.
const NEXT_SCRIPT: &str = "return table.concat({('a'):rep(2), cjson.encode({math.max(1, 2)}), \
    tostring(rawget(_G, 'global')), redis.call('APPEND', KEYS[1], 'abc')})";

/// The first byte selects whether the others are the text of a script, or the decisions for a program.
pub fn run(bytes: &[u8]) {
    let mut tape = Tape::new(bytes);
    let script = if tape.byte() == b' ' { tape.rest().to_vec() } else { program(&mut tape).into_bytes() };
    let shown = String::from_utf8_lossy(script.strip_prefix(PRELUDE.as_bytes()).unwrap_or(&script));
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    let (started, mut worker) = (Instant::now(), Worker::new(|| ORIGIN.elapsed()));
    let memory = allocation_counter::measure(|| {
        let reply = dry_run_script(&mut worker, &script, &["one", "other"], LIMITS);
        if std::env::var_os("TRACE").is_some() {
            eprintln!("{shown}\n{:.200} after {:?}", format!("{reply:?}"), started.elapsed());
        }
    });
    assert!(!cfg!(fuzzing) || started.elapsed() < MAX_TIME, "{:?} for {shown}", started.elapsed());
    assert!(memory.bytes_max <= MAX_BYTES, "{} bytes for {shown}", memory.bytes_max);
    assert!(memory.bytes_current <= MAX_RETAINED_BYTES, "{} bytes remain of {shown}", memory.bytes_current);
    let next = dry_run_script(
        &mut worker,
        NEXT_SCRIPT.as_bytes(),
        &["one"],
        ScriptLimits { time: Duration::MAX, ..LIMITS },
    );
    assert_eq!(next, Value::text("aa[2]nil3"), "after {shown}");
}

fn program(tape: &mut Tape<'_>) -> String {
    let statements: Vec<_> = (0..=tape.below(MAX_STATEMENTS)).map(|_| statement(tape, MAX_DEPTH)).collect();
    // Each catches its errors, so that the later ones run too.
    let statements = statements.iter().map(|statement| format!("pcall(function() {statement} end)\n"));
    format!("{PRELUDE}{}return {}", statements.collect::<String>(), word(tape, VARIABLES))
}

fn statement(tape: &mut Tape<'_>, depth: usize) -> String {
    let variable = word(tape, VARIABLES);
    let Some(depth) = depth.checked_sub(1) else { return format!("{variable} = {}", word(tape, VALUES)) };
    match tape.below(16) {
        0 => format!("fill({})", tape.choose(&[0, 1, 4, 30, 100, 300, 3000])),
        1 => format!("for _ = 1, {} do {} end", tape.choose(&[2, 300, 1 << 30]), statement(tape, depth)),
        2 => format!("{variable}[ {} ] = {}", value(tape), expression(tape, depth)),
        3 => {
            let (name, method) = (word(tape, METAMETHODS), expression(tape, depth));
            format!("{variable} = setmetatable({{}}, {{__{name} = {method}}})")
        }
        // Runs a statement at the end of the stack of C.
        4 => format!("local function f() if not pcall(f) then {} end end f()", statement(tape, depth)),
        5 => format!("rawset(_G, 'global', 1) {} = {}", word(tape, FUNCTIONS), value(tape)),
        6..=8 => format!("{variable} = {}", word(tape, VALUES)),
        _ => format!("{variable} = {}", expression(tape, depth)),
    }
}

fn expression(tape: &mut Tape<'_>, depth: usize) -> String {
    let arguments =
        |tape: &mut Tape<'_>| (0..=tape.below(4)).map(|_| value(tape)).collect::<Vec<_>>().join(", ");
    match tape.below(8) {
        0 => format!("({}) {} ({})", value(tape), word(tape, OPERATORS), value(tape)),
        1 => format!("function(...) {} return ... end", statement(tape, depth)),
        2 => word(tape, FUNCTIONS).to_owned(),
        3 => format!("redis.call('{}', KEYS[1], {})", word(tape, COMMANDS), arguments(tape)),
        _ => format!("{}({})", word(tape, FUNCTIONS), arguments(tape)),
    }
}

fn value(tape: &mut Tape<'_>) -> &'static str {
    let words = tape.choose(&[VARIABLES, VARIABLES, VARIABLES, VALUES, VALUES, VALUES, VALUES, FUNCTIONS]);
    word(tape, words)
}

fn word(tape: &mut Tape<'_>, words: &'static str) -> &'static str {
    tape.choose(&words.split_whitespace().collect::<Vec<_>>())
}
