-- The environment of scripts: what Redis offers, without access to the operating system.
--
-- The host ends a script that cannot read its keys, or uses too much time or memory. A script must not catch
-- that error, so each function that catches errors calls `host.check` afterwards, which raises the error
-- again.
--
-- Nothing can interrupt a function of Lua's standard library. A script therefore gets only the functions that
-- take linear time in the size of their arguments. The other functions are replaced or limited here. Code
-- between `host.trust` and the next `host.check` is trusted: it may allocate all of the script's memory at
-- once, and must not run any code of the script.
--
-- Many scripts run after each other, and none can change what the next one sees: each has global variables of
-- its own, with copies of the tables.
local host = ...
local error, pcall, xpcall = error, pcall, xpcall
local tonumber, type, select, unpack = tonumber, type, select, unpack
local getmetatable, pairs, rawget, rawset = getmetatable, pairs, rawget, rawset
local setfenv, setmetatable = setfenv, setmetatable
local byte, char, find = string.byte, string.char, string.find
local format, match, rep = string.format, string.match, string.rep
local concat, getn, insert, remove, sort = table.concat, table.getn, table.insert, table.remove, table.sort
local floor, max, min = math.floor, math.max, math.min

-- Like `pcall`, but a script that the host has aborted stays aborted. The results pass through a table,
-- because Lua's own `pcall` does not grow the stack for them.
local function protect(call, ...)
    local results, count
    local function keep(...) results, count = { ... }, select("#", ...) end
    local succeeded, reason = pcall(function(...) keep(call(...)) end, ...)
    host.check(reason)
    if succeeded then return true, unpack(results, 1, count) end
    return false, reason
end

-- Returns the result of a host function, or raises its error message.
local function checked(result, reason)
    if reason then error(reason, 0) end
    return result
end

local function spread(values) return unpack(values, 1, values.n) end

local function request(...) return checked(host.execute({ ... }, select("#", ...))) end

redis = {
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REPL_NONE = 0, REPL_SLAVE = 1, REPL_REPLICA = 1, REPL_AOF = 2, REPL_ALL = 3,
    REDIS_VERSION = host.redis_version, REDIS_VERSION_NUM = 0,
}
for number in string.gmatch(host.redis_version, "%d+") do
    redis.REDIS_VERSION_NUM = redis.REDIS_VERSION_NUM * 256 + number
end

function redis.sha1hex(text) return checked(host.sha1hex(text)) end

function redis.call(...)
    local reply = redis.pcall(...)
    if type(reply) == "table" and reply.err then error(reply, 0) end
    return reply
end

function redis.pcall(name, ...) return request(name, ...) end

-- The first of several words is the code of the error.
function redis.error_reply(text)
    if type(text) ~= "string" then return { err = "ERR wrong number or type of arguments" } end
    if text:sub(1, 1) == "-" then text = text:sub(2) end
    return { err = find(text, " ", 1, true) and text or "ERR " .. text }
end

function redis.status_reply(text) return { ok = text } end
function redis.log() end
function redis.set_repl() end
function redis.setresp() end
function redis.breakpoint() return false end
function redis.debug() end
function redis.replicate_commands() return true end

cjson = { null = host.null }
function cjson.encode(value) return checked(host.encode_json(value)) end
function cjson.decode(text) return checked(host.decode_json(text)) end

cmsgpack = {}
function cmsgpack.pack(...) return checked(host.pack({ ... }, select("#", ...))) end

-- Returns the next offset, and then the values. Without a limit and an offset, it returns only all values.
local function unpack_values(text, limit, offset)
    local is_whole = limit == 0 and offset == 0
    local values = checked(host.unpack(text, is_whole and 2 ^ 31 or limit, offset))
    if is_whole then return spread(values) end
    return values.offset, spread(values)
end
function cmsgpack.unpack(text) return unpack_values(text, 0, 0) end
function cmsgpack.unpack_one(text, offset) return unpack_values(text, 1, offset or 0) end
function cmsgpack.unpack_limit(text, limit, offset) return unpack_values(text, limit, offset or 0) end

struct = {}
function struct.pack(format, ...) return checked(host.pack_struct(format, { ... })) end
function struct.size(format) return checked(host.size_of_struct(format)) end
function struct.unpack(format, bytes, from)
    return spread(checked(host.unpack_struct(format, bytes, from or 1)))
end

-- Operations on 32 bits, as in LuaBitOp.
bit = {}
for _, name in ipairs({ "band", "bor", "bxor", "lshift", "rshift", "arshift", "rol", "ror" }) do
    bit[name] = function(result, ...)
        result = bit.tobit(result)
        for _, number in ipairs({ ... }) do result = checked(host.operate_on_bits(name, result, number)) end
        return result
    end
end
function bit.tobit(number) return checked(host.operate_on_bits("bor", number, 0)) end
function bit.bswap(number) return checked(host.operate_on_bits("bswap", number, 0)) end
function bit.bnot(number) return -1 - bit.tobit(number) end
function bit.tohex(number, digits)
    digits = digits or 8
    return (digits < 0 and "%08X" or "%08x"):format(number % 2 ^ 32):sub(-math.abs(digits))
end

-- As in Redis, `pcall` returns the message of a failed command, and not the error table.
_G.pcall = function(...)
    local function finish(succeeded, reason, ...)
        if not succeeded and type(reason) == "table" and reason.err then return false, reason.err end
        return succeeded, reason, ...
    end
    return finish(protect(...))
end
_G.xpcall = function(call, handle)
    local function finish(succeeded, ...)
        if succeeded then return true, ... end
        return false, select(2, protect(handle, ...))
    end
    return finish(protect(call))
end

-- Ends trusted code, and returns its result.
local function distrust(result)
    host.check()
    return result
end

-- These functions allocate several times the size of their result, so they run as trusted code.
function string.rep(text, count)
    if text == "" then return "" end
    host.trust()
    return distrust(rep(text, count))
end

function table.concat(list, separator, first, last)
    host.trust()
    return distrust(concat(list, separator, first, last))
end

-- Limits the total size of string arguments. A call can repeat one large string many times, and Lua reads the
-- whole string each time it converts it to a number.
local function check_size(...)
    local values, bytes = { ... }, 0
    for at = 1, select("#", ...) do
        if type(values[at]) == "string" then bytes = bytes + #values[at] end
    end
    if bytes > 2 ^ 25 then error("the arguments are too long", 3) end
end

function string.char(...) if select("#", ...) > 8 then check_size(...) end return char(...) end
function string.format(...) if select("#", ...) > 8 then check_size(...) end return format(...) end
function math.max(...) if select("#", ...) > 8 then check_size(...) end return max(...) end
function math.min(...) if select("#", ...) > 8 then check_size(...) end return min(...) end

-- Sets `list[at] = list[at + step]` for each position from `first` to `last`. The loop is written in Lua so
-- that it can be interrupted: a table with 30 elements can have the length 2^29.
local function shift(list, first, last, step)
    if getmetatable(list) == nil then
        for at = first, last, step do list[at] = list[at + step] end
    else
        for at = first, last, step do rawset(list, at, rawget(list, at + step)) end
    end
end

-- Lua's own functions handle the calls that shift nothing, and those with invalid arguments.
function table.insert(list, ...)
    local position = select("#", ...) == 2 and tonumber((...))
    if not position or type(list) ~= "table" then return insert(list, ...) end
    if not (position >= 1 and position < 2 ^ 31) then
        error("bad argument #2 to 'insert' (position out of bounds)", 2)
    end
    position = floor(position)
    shift(list, #list + 1, position + 1, -1)
    rawset(list, position, (select(2, ...)))
end

function table.remove(list, position)
    if not tonumber(position) or type(list) ~= "table" then return remove(list, position) end
    local first, last = floor(position), #list
    if not (first >= 1 and first <= last) then return end
    local removed = rawget(list, first)
    shift(list, first, last - 1, 1)
    rawset(list, last, nil)
    return removed
end

function table.foreachi(list, visit)
    for at = 1, getn(list) do
        local result = visit(at, rawget(list, at))
        if result ~= nil then return result end
    end
end

-- Written in Lua so that it can be interrupted: each call of `next` walks all keys that collide with the
-- previous key.
function table.foreach(list, visit)
    for key, value in pairs(list) do
        local result = visit(key, value)
        if result ~= nil then return result end
    end
end

function table.maxn(list)
    local greatest = 0
    for key in pairs(list) do
        if type(key) == "number" and key > greatest then greatest = key end
    end
    return greatest
end

_G.unpack = function(list, first, last)
    first, last = first or 1, last or #list
    local distance = last - first
    if distance < 0 then return end
    if not (distance < 8000) then error("too many results to unpack", 2) end
    return unpack(list, first, last)
end

-- The position of a match and its captures. Numbers are valid texts and patterns.
local function search(text, pattern, from)
    local found = checked(host.search(text, pattern, from))
    if found then return unpack(found) end
    return nil
end

function string.find(text, pattern, from, is_plain)
    if is_plain then
        if #(text .. "") * #(pattern .. "") > 1e10 then
            error("the search for this text takes too long", 2)
        end
        return find(text, pattern, from, true)
    end
    return search(text, pattern, from or 1)
end

-- Sorts with a comparison written in Lua, so that the sort can be interrupted. It sorts a copy, which the
-- script's comparison cannot modify. Otherwise the comparison could make `sort` add a key right after the
-- garbage collector has freed memory for a larger table.
function table.sort(list, is_less)
    local copy, length = {}, getn(list)
    for at = 1, length do copy[at] = rawget(list, at) end
    sort(copy, function(one, other)
        if is_less then return is_less(one, other) end
        return one < other
    end)
    for at = 1, length do rawset(list, at, copy[at]) end
end

-- Returns the captures of a match, or the whole match if the pattern has no captures.
local function captures(text, first, last, ...)
    if not first then return nil end
    if select("#", ...) == 0 then return text:sub(first, last) end
    return ...
end

function string.match(text, pattern, from)
    text = text .. ""
    return captures(text, search(text, pattern, from or 1))
end

function string.gmatch(text, pattern)
    text = text .. ""
    local position = 1
    local function step(first, last, ...)
        -- An empty match ends before it begins.
        position = first and max(last, first) + 1 or #text + 2
        return captures(text, first, last, ...)
    end
    return function()
        if position > #text + 1 then return nil end
        return step(search(text, pattern, position))
    end
end
string.gfind = string.gmatch

-- The replacement of a match.
local function substitute(replacement, whole, ...)
    local found = select("#", ...) == 0 and { whole } or { ... }
    local result
    if type(replacement) == "table" then
        result = replacement[found[1]]
    elseif type(replacement) == "function" then
        result = replacement(unpack(found))
    elseif not find(replacement, "%", 1, true) then
        result = replacement
    else
        local parts, from = {}, 1
        while true do
            local at = find(replacement, "%", from, true)
            if not at then break end
            local escaped = replacement:sub(at + 1, at + 1)
            local index = tonumber(escaped)
            local value = index == 0 and whole or index and found[index] or not index and escaped
            if not value then error("invalid capture index", 0) end
            parts[#parts + 1] = replacement:sub(from, at - 1)
            parts[#parts + 1] = value
            from = at + 2
        end
        parts[#parts + 1] = replacement:sub(from)
        result = concat(parts)
    end
    if not result then return whole end
    if type(result) ~= "string" and type(result) ~= "number" then
        error("invalid replacement value (a " .. type(result) .. ")", 0)
    end
    return result
end

function string.gsub(text, pattern, replacement, limit)
    text, pattern, limit = text .. "", pattern .. "", tonumber(limit)
    if type(replacement) == "number" then replacement = tostring(replacement) end
    local parts, position, count = {}, 1, 0
    local function step(first, last, ...)
        if not first then return false end
        count = count + 1
        parts[#parts + 1] = text:sub(position, first - 1)
        parts[#parts + 1] = substitute(replacement, text:sub(first, last), ...)
        position = last + 1
        if last < first then
            parts[#parts + 1] = text:sub(first, first)
            position = first + 1
        end
        -- A pattern that begins with `^` (byte 94) matches only once.
        return position <= #text + 1 and byte(pattern) ~= 94
    end
    while (not limit or count < limit) and step(search(text, pattern, position)) do end
    parts[#parts + 1] = text:sub(position)
    return table.concat(parts), count
end

-- The generator of Lua itself is shared by the whole process. Here the host gives each run a random seed,
-- which the script may replace (Park and Miller, Random number generators: good ones are hard to find, 1988).
local state
local function next_state()
    state = state * 16807 % 2147483647
    return state
end

function math.randomseed(seed)
    state = floor(seed) % 2147483646 + 1
    -- The first numbers of similar seeds are similar.
    for _ = 1, 4 do next_state() end
end

function math.random(low, high)
    local fraction = (next_state() - 1) / 2147483646
    if not low then return fraction end
    if not high then low, high = 1, low end
    if low > high then error("bad argument to 'random' (interval is empty)", 2) end
    return floor(low + fraction * (high - low + 1))
end

for _, name in ipairs({
    "collectgarbage", "coroutine", "dofile", "getfenv", "load", "loadfile", "loadstring", "module",
    "newproxy", "package", "print", "require", "setfenv",
}) do
    _G[name] = nil
end
string.dump = nil
-- The methods of strings are in a table that all scripts share.
getmetatable("").__metatable = false

local shared = _G
shared._G = nil
local inherit = { __metatable = false }

-- As in Redis, a script has only local variables of its own, so that a misspelt name is an error.
local function refuse(action, name)
    local shown = type(name) == "string" and name or "?"
    error("Script attempted to " .. action .. " global variable '" .. shown .. "'", 3)
end

function inherit.__newindex(_, name)
    refuse("create", name)
end

-- Copies a table, such as `string`, when a script first uses it.
function inherit.__index(globals, name)
    local value = shared[name]
    if value == nil then refuse("access nonexistent", name) end
    if type(value) ~= "table" then return value end
    local copy = {}
    for key, field in pairs(value) do copy[key] = field end
    rawset(globals, name, copy)
    return copy
end

-- Gives an error of the library the position of its call in the script, as in Redis.
local function locate(reason)
    local text = type(reason) == "string" and match(reason, "^library:%d+: (.*)")
    if not text then return reason end
    for level = 3, 10 do
        local _, position = pcall(error, "", level)
        if match(position, ": $") and not match(position, "^library:") then return position .. text end
    end
    return text
end

-- Runs a compiled script. Returns whether it ended without an error, and its first result or the error.
return function(script, keys, arguments, seed)
    host.check()
    local globals = { KEYS = keys, ARGV = arguments }
    globals._G = globals
    math.randomseed(seed)
    function globals.loadstring(text, name)
        local loaded, reason = host.compile(text, name or text)
        return loaded and setfenv(loaded, globals), reason
    end
    setfenv(script, setmetatable(globals, inherit))
    local has_ended, result = xpcall(function() return (script()) end, locate)
    host.check(not has_ended and result)
    return has_ended, result
end
