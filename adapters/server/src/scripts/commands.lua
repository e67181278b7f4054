-- Commands that are composed of others. Clients and scripts can send them.
local host = ...
local byte, error = string.byte, error
local commands = {}

local function fail(text) error({ err = "ERR " .. text }, 0) end

local function checked(reply)
    if type(reply) == "table" and reply.err then error(reply, 0) end
    return reply
end

-- A write after an earlier one of the same command. If it fails, nothing changes.
local function write_or_abort(...)
    local reply = redis.pcall(...)
    if type(reply) == "table" and reply.err then host.abort(reply.err) end
end

local function integer(text)
    local number = text:find("^%-?[1-9]%d*$") and tonumber(text) or text == "0" and 0
    if not number or math.abs(number) > 2 ^ 63 then fail("value is not an integer or out of range") end
    return number
end

-- The number for a text; nil if it has none. `tonumber` also accepts spaces, hexadecimal digits and texts that go on after a zero byte.
local function float(text)
    local number = text:find("^[%w.+-]+$") and not text:find("[xX]") and tonumber(text)
    -- Digits that stand for an infinite number are beyond the range of floats.
    if number and (math.abs(number) < math.huge or number == number and not text:find("%d")) then return number end
end

function commands.getex(key, option, time, more)
    option = option and option:upper()
    local value = redis.call("GET", key)
    if option == "PERSIST" and not time then
        redis.call("PERSIST", key)
    elseif option then
        local expire = ({ EX = "EXPIRE", PX = "PEXPIRE", EXAT = "EXPIREAT", PXAT = "PEXPIREAT" })[option]
        if not expire or not time or more then fail("syntax error") end
        if not value then return false end
        if (tonumber(time) or 1) <= 0 then fail("invalid expire time in 'getex' command") end
        redis.call(expire, key, time)
    end
    return value
end

function commands.msetnx(...)
    local items, keys = { ... }, {}
    if #items % 2 == 1 then fail("wrong number of arguments for 'msetnx' command") end
    for at = 1, #items, 2 do keys[#keys + 1] = items[at] end
    if redis.call("EXISTS", unpack(keys)) > 0 then return 0 end
    redis.call("MSET", ...)
    return 1
end

local function replace(key, value)
    redis.call("SET", key, value, "KEEPTTL")
    return #value
end

function commands.append(key, suffix) return replace(key, (redis.call("GET", key) or "") .. suffix) end

function commands.getrange(key, first, last)
    local value = redis.call("GET", key) or ""
    first, last = integer(first), integer(last)
    if first < 0 and last < 0 and first > last then return "" end
    local function position(index) return math.min(index < 0 and math.max(#value + index, 0) or index, #value) end
    return value:sub(position(first) + 1, position(last) + 1)
end
commands.substr = commands.getrange

function commands.setrange(key, offset, part)
    local value = redis.call("GET", key) or ""
    offset = integer(offset)
    if offset < 0 then fail("offset is out of range") end
    if #part == 0 then return #value end
    if offset + #part > 2 ^ 19 then fail("string exceeds maximum allowed size") end
    return replace(key, value:sub(1, offset) .. ("\0"):rep(offset - #value) .. part .. value:sub(offset + #part + 1))
end

-- The value of a key, the position of the byte with a bit, and the value of the bit in this byte.
local function locate_bit(key, offset)
    offset = offset:find("^%d+$") and tonumber(offset)
    if not offset or offset >= 2 ^ 32 then fail("bit offset is not an integer or out of range") end
    return redis.call("GET", key) or "", math.floor(offset / 8), 2 ^ (7 - offset % 8)
end

local function bit_in(number, weight) return math.floor(number / weight) % 2 end

function commands.getbit(key, offset)
    local value, at, weight = locate_bit(key, offset)
    return bit_in(byte(value, at + 1) or 0, weight)
end

function commands.setbit(key, offset, new)
    local value, at, weight = locate_bit(key, offset)
    if new ~= "0" and new ~= "1" then fail("bit is not an integer or out of range") end
    if at >= 2 ^ 19 then fail("string exceeds maximum allowed size") end
    local number = byte(value, at + 1) or 0
    local old = bit_in(number, weight)
    local changed = string.char(number + (new - old) * weight)
    replace(key, value:sub(1, at) .. ("\0"):rep(at - #value) .. changed .. value:sub(at + 2))
    return old
end

-- The number of ones in each byte.
local ones = { [0] = 0 }
for number = 1, 255 do ones[number] = ones[math.floor(number / 2)] + number % 2 end

function commands.bitcount(key, first, last, unit)
    if first and not last then fail("syntax error") end
    first, last, unit = integer(first or "0"), integer(last or "-1"), (unit or "BYTE"):upper()
    if unit ~= "BYTE" and unit ~= "BIT" then fail("syntax error") end
    local value = redis.call("GET", key) or ""
    local width = unit == "BYTE" and 8 or 1
    local length = #value * 8 / width
    if first < 0 and last < 0 and first > last then return 0 end
    if first < 0 then first = math.max(length + first, 0) end
    last = math.min(last < 0 and math.max(length + last, 0) or last, length - 1)
    if first > last then return 0 end
    -- Counts whole bytes, and then subtracts the bits before and after the range.
    local start, stop, count = first * width, last * width + width - 1, 0
    local first_byte, last_byte = math.floor(start / 8), math.floor(stop / 8)
    for at = first_byte, last_byte do count = count + ones[byte(value, at + 1)] end
    for offset = first_byte * 8, start - 1 do
        count = count - bit_in(byte(value, first_byte + 1), 2 ^ (7 - offset % 8))
    end
    for offset = stop + 1, last_byte * 8 + 7 do
        count = count - bit_in(byte(value, last_byte + 1), 2 ^ (7 - offset % 8))
    end
    return count
end

-- A number in a bit field. Lua computes exactly with 52 bits.
local function parse_field(kind, offset)
    local sign, width = (kind or ""):match("^([iu])(%d+)$")
    width = tonumber(width) or 0
    if width < 1 or width > 52 then fail("Invalid bitfield type. Use something like i16 u8, with up to 52 bits") end
    local unit, first = (offset or ""):match("^(#?)(%d+)$")
    if not first then fail("bit offset is not an integer or out of range") end
    first = first * (unit == "#" and width or 1)
    if first + width > 2 ^ 22 then fail("string exceeds maximum allowed size") end
    local low = sign == "i" and -2 ^ (width - 1) or 0
    return { first = first, last = first + width - 1, low = low, high = low + 2 ^ width - 1 }
end

local function read_field(value, field)
    local number = 0
    for offset = field.first, field.last do
        number = number * 2 + bit_in(byte(value, math.floor(offset / 8) + 1) or 0, 2 ^ (7 - offset % 8))
    end
    return number > field.high and number - 2 * (field.high + 1) or number
end

-- The value with another number, of which it has the lowest bits that fit.
local function write_field(value, field, number)
    local first, last = math.floor(field.first / 8), math.floor(field.last / 8)
    local bytes = { byte(value, first + 1, last + 1) }
    for offset = field.last, field.first, -1 do
        local at, weight = math.floor(offset / 8) - first + 1, 2 ^ (7 - offset % 8)
        bytes[at] = bytes[at] + (number % 2 - bit_in(bytes[at], weight)) * weight
        number = math.floor(number / 2)
    end
    return value:sub(1, first) .. string.char(unpack(bytes)) .. value:sub(last + 2)
end

-- The changes of a `BITFIELD`, and the size in bytes that the value needs for them.
local function parse_changes(parts)
    local changes, size, overflow, at = {}, 0, "WRAP", 1
    while parts[at] do
        local name, operand = parts[at]:upper(), parts[at + 3]
        if name == "OVERFLOW" then
            overflow = (parts[at + 1] or ""):upper()
            if not ({ WRAP = 1, SAT = 1, FAIL = 1 })[overflow] then fail("Invalid OVERFLOW type specified") end
            at = at + 2
        elseif name == "GET" or (name == "SET" or name == "INCRBY") and operand then
            local field = parse_field(parts[at + 1], parts[at + 2])
            local number = name ~= "GET" and integer(operand)
            if number then
                if math.abs(number) > 2 ^ 52 then fail("value is not an integer or out of range") end
                size = math.max(size, math.floor(field.last / 8) + 1)
            end
            changes[#changes + 1] = { name = name, field = field, number = number, overflow = overflow }
            at = at + (number and 4 or 3)
        else
            fail("syntax error")
        end
    end
    return changes, size
end

-- The number that fits in a field. Nil if an overflow shall fail.
local function fit(change, number)
    local low, high = change.field.low, change.field.high
    if change.overflow == "WRAP" or number >= low and number <= high then return number end
    if change.overflow == "FAIL" then return nil end
    -- Redis reads a negative number for an unsigned field as a large one.
    return (number > high or low == 0 and change.name == "SET") and high or low
end

function commands.bitfield(key, ...)
    local changes, size = parse_changes({ ... })
    local value, replies = redis.call("GET", key) or "", {}
    value = value .. ("\0"):rep(size - #value)
    for at, change in ipairs(changes) do
        local old = read_field(value, change.field)
        local new = change.number and fit(change, change.name == "SET" and change.number or old + change.number)
        if new then value = write_field(value, change.field, new) end
        replies[at] = old
        if change.number and not new then replies[at] = false end
        if new and change.name == "INCRBY" then replies[at] = read_field(value, change.field) end
    end
    if size > 0 then replace(key, value) end
    return replies
end

function commands.bitfield_ro(key, ...)
    local _, size = parse_changes({ ... })
    if size > 0 then fail("BITFIELD_RO only supports the GET subcommand") end
    return commands.bitfield(key, ...)
end

function commands.incrbyfloat(key, step)
    local number, summand = float(redis.call("GET", key) or "0"), float(step)
    if not number or not summand then fail("value is not a valid float") end
    local sum = number + summand
    if sum ~= sum or sum == math.huge or sum == -math.huge then fail("increment would produce NaN or Infinity") end
    local text = ("%.15g"):format(sum)
    if tonumber(text) ~= sum then text = ("%.17g"):format(sum) end
    -- As in Redis, there is no exponent.
    if text:find("e", 1, true) then text = ("%.17f"):format(sum):gsub("%.?0+$", "") end
    replace(key, text)
    return text
end

-- Whether `IFEQ value` or `IFNE value` holds for the value of a key.
local function holds(key, condition, value)
    local present = redis.call("GET", key)
    condition = condition:upper()
    if condition == "IFEQ" then return present == value end
    if condition == "IFNE" then return present ~= value end
    fail("syntax error")
end

function commands.delifeq(key, value) return holds(key, "IFEQ", value) and redis.call("DEL", key) or 0 end

function commands.delex(key, condition, value)
    if condition and not value then fail("syntax error") end
    return (not condition or holds(key, condition, value)) and redis.call("DEL", key) or 0
end

function commands.set(key, value, ...)
    local options = { ... }
    for at, option in ipairs(options) do
        if option:upper() == "IFEQ" or option:upper() == "IFNE" then
            if not options[at + 1] then fail("syntax error") end
            local is_met = holds(key, option, options[at + 1])
            table.remove(options, at)
            table.remove(options, at)
            if is_met then return host.request("SET", key, value, unpack(options)) end
            for _, other in ipairs(options) do
                if other:upper() == "GET" then return redis.call("GET", key) end
            end
            return false
        end
    end
    return host.request("SET", key, value, ...)
end

local function deadline(key, unit)
    local millis, now = redis.call("PTTL", key), redis.call("TIME")
    if millis < 0 then return millis end
    return math.floor((now[1] * 1000 + now[2] / 1000 + millis) / unit + 0.5)
end

function commands.expiretime(key) return deadline(key, 1000) end
function commands.pexpiretime(key) return deadline(key, 1) end

-- The elements that `HSCAN`, `SSCAN` or `ZSCAN` returns for a cursor, after the next cursor.
local function read_part(name, key, cursor) return unpack(checked(host.request(name, key, cursor, "PART"))) end

-- The size of a part does not depend on the count.
local function scan(name, step)
    return function(key, cursor, ...)
        if integer(cursor) < 0 then fail("invalid cursor") end
        local options, pattern, parts, at = { ... }, nil, step, 1
        while options[at] do
            local option, value = options[at]:upper(), options[at + 1]
            if option == "NOVALUES" and name == "HSCAN" then
                parts, at = 1, at + 1
            else
                if option == "MATCH" and value then pattern = value
                elseif option ~= "COUNT" or not value or integer(value) < 1 then fail("syntax error") end
                at = at + 2
            end
        end
        local next_cursor, all = read_part(name, key, cursor)
        local found = {}
        for at = 1, #all, step do
            if not pattern or host.matches(all[at], pattern) then
                for part = at, at + parts - 1 do found[#found + 1] = all[part] end
            end
        end
        return { next_cursor, found }
    end
end
commands.hscan, commands.sscan, commands.zscan = scan("HSCAN", 2), scan("SSCAN", 1), scan("ZSCAN", 2)

function commands.lpos(key, element, ...)
    local parts, options = { ... }, { RANK = 1, COUNT = false, MAXLEN = 0 }
    if #parts == 0 then return host.request("LPOS", key, element) end
    for at = 1, #parts, 2 do
        local name = parts[at]:upper()
        if options[name] == nil or not parts[at + 1] then fail("syntax error") end
        options[name] = integer(parts[at + 1])
    end
    local rank, count, compared = options.RANK, options.COUNT or 1, options.MAXLEN
    if rank == 0 then fail("RANK can't be zero: the first match has 1, and the last one -1") end
    if count < 0 or compared < 0 then fail("COUNT and MAXLEN can't be negative") end
    local length, found, step = redis.call("LLEN", key), {}, rank > 0 and 1 or -1
    local first = rank > 0 and 1 or length
    compared = math.min(compared > 0 and compared or length, length)
    -- The elements after a position, which are read when they are needed.
    local before, elements = 0, {}
    for at = first, first + step * (compared - 1), step do
        if not elements[at - before] then
            before = math.floor((at - 1) / 100) * 100
            elements = redis.call("LRANGE", key, before, before + 99)
        end
        if elements[at - before] == element then
            rank = rank - step
            if rank * step <= 0 then
                found[#found + 1] = at - 1
                if #found == count then break end
            end
        end
    end
    return options.COUNT and found or found[1] or false
end

-- A table with the members of a set as its keys.
local function members(key)
    local set, cursor, part = {}, "0", nil
    repeat
        cursor, part = read_part("SSCAN", key, cursor)
        for _, member in ipairs(part) do set[member] = true end
    until cursor == "0"
    return set
end

local function list_keys(set)
    local list = {}
    for member in pairs(set) do list[#list + 1] = member end
    return list
end

function commands.sunion(...)
    local union = {}
    for _, key in ipairs({ ... }) do
        for member in pairs(members(key)) do union[member] = true end
    end
    return list_keys(union)
end

-- Keeps the members of the first set that are in all others, or in none of them.
local function filter(is_common)
    return function(first, ...)
        local result = members(first)
        for _, key in ipairs({ ... }) do
            local other = members(key)
            for member in pairs(result) do
                if (other[member] or false) ~= is_common then result[member] = nil end
            end
        end
        return list_keys(result)
    end
end
commands.sinter, commands.sdiff = filter(true), filter(false)

-- Replaces a collection by another one.
local function store(target, command, list)
    redis.call("DEL", target)
    for at = 1, #list, 1000 do write_or_abort(command, target, unpack(list, at, math.min(at + 999, #list))) end
end

for _, name in ipairs({ "sunion", "sinter", "sdiff" }) do
    local combine = commands[name]
    commands[name .. "store"] = function(target, ...)
        local result = combine(...)
        store(target, "SADD", result)
        return #result
    end
end

-- The members of a set or a sorted set, with their scores. Those of a set have 1.
local function scores(key)
    local result = {}
    if redis.call("TYPE", key).ok == "set" then
        for member in pairs(members(key)) do result[member] = 1 end
        return result
    end
    local all = redis.call("ZRANGE", key, 0, -1, "WITHSCORES")
    for at = 1, #all, 2 do result[all[at]] = tonumber(all[at + 1]) end
    return result
end

-- The sum of two infinities is 0, as in Redis.
local function add(one, other)
    local sum = one + other
    return sum == sum and sum or 0
end
local aggregates = { SUM = add, MIN = math.min, MAX = math.max }

-- The weights of the keys, and how to combine the scores of a member.
local function parse_weights(count, options)
    local weights, aggregate, at = {}, add, 1
    while options[at] do
        local name = options[at]:upper()
        if name == "WEIGHTS" and options[at + count] then
            for key = 1, count do weights[key] = float(options[at + key]) or fail("weight value is not a float") end
            at = at + count + 1
        else
            aggregate = name == "AGGREGATE" and aggregates[(options[at + 1] or ""):upper()] or fail("syntax error")
            at = at + 2
        end
    end
    return weights, aggregate
end

-- Stores the members of any of the keys, or those that are in all of them.
local function store_scores(is_common)
    return function(target, count, ...)
        count = integer(count)
        if count < 1 then fail("at least 1 input key is needed") end
        if count > select("#", ...) then fail("syntax error") end
        local weights, aggregate = parse_weights(count, { select(count + 1, ...) })
        local combined, found = {}, {}
        for at, key in ipairs({ unpack({ ... }, 1, count) }) do
            for member, score in pairs(scores(key)) do
                score = add(score * (weights[at] or 1), 0)
                combined[member] = found[member] and aggregate(combined[member], score) or score
                found[member] = (found[member] or 0) + 1
            end
        end
        local list = {}
        for member, score in pairs(combined) do
            if not is_common or found[member] == count then
                list[#list + 1] = score
                list[#list + 1] = member
            end
        end
        store(target, "ZADD", list)
        return #list / 2
    end
end
commands.zunionstore, commands.zinterstore = store_scores(false), store_scores(true)

-- What a pattern of `SORT` names for an element: the value of a key, or of a field in a hash. `#` is the element itself.
local function look_up(pattern, element)
    if pattern == "#" then return element end
    local before, after = pattern:match("^([^*]*)%*(.*)$")
    if not before then return false end
    local rest, field = after:match("^(.-)%->(.+)$")
    local key = before .. element .. (rest or after)
    if redis.call("TYPE", key).ok ~= (field and "hash" or "string") then return false end
    if field then return redis.call("HGET", key, field) end
    return redis.call("GET", key)
end

local function parse_sort(parts)
    local options, at = { get = {}, first = 0, count = math.huge }, 1
    while parts[at] do
        local name, operand = parts[at]:upper(), parts[at + 1]
        if name == "ALPHA" then
            options.is_text = true
        elseif name == "ASC" or name == "DESC" then
            options.is_reversed = name == "DESC"
        elseif name == "LIMIT" and parts[at + 2] then
            options.first, options.count = math.max(integer(operand), 0), integer(parts[at + 2])
            if options.count < 0 then options.count = math.huge end
            at = at + 2
        elseif (name == "GET" or name == "BY" or name == "STORE") and operand then
            if name == "GET" then table.insert(options.get, operand) else options[name:lower()] = operand end
            at = at + 1
        else
            fail("syntax error")
        end
        at = at + 1
    end
    if #options.get == 0 then options.get = { "#" } end
    return options
end

-- Sorts elements by their weights, and those with the same weight by themselves.
local function sort_by(pattern, elements, is_text)
    local weights = {}
    for _, element in ipairs(elements) do
        local weight = look_up(pattern, element)
        if not is_text then
            weight = tonumber(weight and weight ~= "" and weight or 0)
            if not weight or weight ~= weight then fail("One or more scores can't be converted into double") end
        end
        weights[element] = weight
    end
    table.sort(elements, function(one, other)
        local first, second = weights[one], weights[other]
        if first == second then return one < other end
        return not first or second and first < second
    end)
end

function commands.sort(key, ...)
    local options, kind = parse_sort({ ... }), redis.call("TYPE", key).ok
    local read = ({ list = "LRANGE", zset = "ZRANGE" })[kind]
    local elements = read and redis.call(read, key, 0, -1) or redis.call("SMEMBERS", key)
    if not options.by or options.by:find("*", 1, true) then
        sort_by(options.by or "#", elements, options.is_text)
    elseif not read then
        -- A set has no order that could be kept.
        sort_by("#", elements, true)
    end
    local found, size = {}, #elements
    for at = options.first + 1, math.min(options.first + options.count, size) do
        local element = elements[options.is_reversed and size + 1 - at or at]
        for _, pattern in ipairs(options.get) do found[#found + 1] = look_up(pattern, element) end
    end
    if not options.store then return found end
    for at, value in ipairs(found) do found[at] = value or "" end
    store(options.store, "RPUSH", found)
    return #found
end

function commands.sort_ro(key, ...)
    if parse_sort({ ... }).store then fail("syntax error") end
    return commands.sort(key, ...)
end

function commands.smove(from, to, member)
    if redis.call("EXISTS", from) == 0 then return 0 end
    redis.call("SCARD", to)
    if redis.call("SISMEMBER", from, member) == 0 then return 0 end
    if from ~= to then
        redis.call("SADD", to, member)
        write_or_abort("SREM", from, member)
    end
    return 1
end

-- These do not wait in a script. For a client, the server repeats them until there is an element.
function commands.blmove(from, to, source, target) return redis.call("LMOVE", from, to, source, target) end
function commands.brpoplpush(from, to) return redis.call("RPOPLPUSH", from, to) end

local function pop_first(pop)
    return function(...)
        local keys = { ... }
        for at = 1, #keys - 1 do
            local popped = redis.call(pop, keys[at])
            if type(popped) == "string" then return { keys[at], popped } end
            if popped and #popped > 0 then return { keys[at], unpack(popped) } end
        end
        return false
    end
end
commands.blpop, commands.brpop = pop_first("LPOP"), pop_first("RPOP")
commands.bzpopmin, commands.bzpopmax = pop_first("ZPOPMIN"), pop_first("ZPOPMAX")

function commands.restore(key, millis, value, ...)
    for _, option in ipairs({ ... }) do
        if option:upper() == "REPLACE" then return host.request("RESTORE", key, millis, value, ...) end
    end
    if redis.call("EXISTS", key) == 1 then error({ err = "BUSYKEY Target key name already exists." }, 0) end
    return host.request("RESTORE", key, millis, value, "REPLACE", ...)
end

-- Gives a key the value of another one. Returns whether that exists.
local function copy(from, to)
    local value, millis = redis.pcall("DUMP", from), redis.call("PTTL", from)
    if type(value) == "table" and value.err:find("value is longer", 1, true) then
        -- The collection is too large for DUMP. Both keys must be in one group.
        return checked(host.request("COPY", from, to, "PART")) == 1
    end
    checked(value)
    if value then redis.call("RESTORE", to, millis < 0 and 0 or math.max(millis, 1), value, "REPLACE") end
    return value and true
end

function commands.copy(from, to, ...)
    local replaces = false
    for _, option in ipairs({ ... }) do
        if option:upper() ~= "REPLACE" then fail("only the option REPLACE is supported") end
        replaces = true
    end
    if from == to then fail("source and destination objects are the same") end
    if not replaces and redis.call("EXISTS", to) == 1 then return 0 end
    return copy(from, to) and 1 or 0
end

function commands.rename(from, to)
    if redis.call("EXISTS", from) == 0 then fail("no such key") end
    if from ~= to then
        copy(from, to)
        write_or_abort("DEL", from)
    end
    return { ok = "OK" }
end

function commands.renamenx(from, to)
    if redis.call("EXISTS", from) == 1 and redis.call("EXISTS", to) == 1 then return 0 end
    commands.rename(from, to)
    return 1
end

return commands
