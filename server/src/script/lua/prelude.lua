-- Turns Luau's globals into those of a Redis script, freezes them, and returns the functions that run scripts.

local native = ...
local call, translate = native.call, native.translate
local error, rawget, rawlen, select, tonumber, type = error, rawget, rawlen, select, tonumber, type
local floor, find, format, freeze, isfrozen = math.floor, string.find, string.format, table.freeze, table.isfrozen
local luau = { gsub = string.gsub, resume = coroutine.resume, tostring = tostring, unpack = unpack, xpcall = xpcall }
local pack = table.pack

-- The line at which the running script has failed.
local error_line

-- Only listed names remain, so that an update of Luau exposes nothing new.
local function keep(library, names)
    for name in pairs(library) do
        if not find(names, "%f[%w_]" .. name .. "%f[^%w_]") then
            library[name] = nil
        end
    end
end

keep(_G, [[_G assert bit cjson cmsgpack coroutine error gcinfo getmetatable ipairs math next os pairs rawequal rawget
    rawset select setmetatable string struct table tonumber type]])
keep(coroutine, "create running status yield")
keep(math, [[abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log log10 max min modf pi pow
    rad sin sinh sqrt tan tanh]])
keep(os, "clock")
keep(string, "byte char find format gmatch len lower match rep reverse sub upper")
keep(table, "concat foreach foreachi getn insert maxn remove sort")

-- Protected calls. Each caught error passes `translate` after unwinding too, because a message handler can fail.

local function catch(handler, succeeded, ...)
    if succeeded then
        return true, ...
    end
    return false, (handler(translate((...))))
end

local function identity(value)
    return value
end

local function error_text(value)
    local text = type(value) == "table" and rawget(value, "err")
    return type(text) == "string" and text or value
end

function pcall(body, ...)
    return catch(error_text, luau.xpcall(body, translate, ...))
end

function xpcall(body, handler, ...)
    return catch(function(value)
        return select(2, pcall(handler, value))
    end, luau.xpcall(body, translate, ...))
end

function coroutine.resume(...)
    return catch(identity, luau.resume(...))
end

local function rethrow(succeeded, ...)
    if not succeeded then
        error((...), 0)
    end
    return ...
end

function coroutine.wrap(body)
    local thread = coroutine.create(body)
    return function(...)
        return rethrow(coroutine.resume(thread, ...))
    end
end

-- The behaviour of Lua 5.1, where Luau differs.

_VERSION, math.mod, string.gfind = "Lua 5.1", math.fmod, string.gmatch

-- Builds the implicit `arg` table; see dialect.rs.
__skink_pack = pack

function tostring(value)
    -- Short integers look the same either way, and Luau prints them faster.
    if type(value) == "number" and not (value % 1 == 0 and -1e14 < value and value < 1e14) then
        return format("%.14g", value)
    end
    return value == cjson.null and "userdata: (nil)" or luau.tostring(value)
end

function unpack(list, first, last)
    if type(list) == "table" and not ((last or rawlen(list)) - (first or 1) + 1 < 8000) then
        error("too many results to unpack", 2)
    end
    return luau.unpack(list, first, last)
end

local function drop_needless_escape(character)
    return not find(character, "[%d%%]") and character
end

function string.gsub(text, pattern, replacement, limit)
    if type(replacement) == "string" and find(replacement, "%%[^%d%%]") then
        replacement = luau.gsub(replacement, "%%(.)", drop_needless_escape)
    end
    return luau.gsub(text, pattern, replacement, limit)
end

function collectgarbage(option)
    return option == "count" and gcinfo() or option == "step" or 0
end

math.randomseed = native.seed

function math.random(first, second)
    if first == nil then
        return native.random()
    end
    local low, high = math.modf(second and first or 1), math.modf(second or first)
    if low > high then
        error(format("bad argument #%d to 'random' (interval is empty)", second and 2 or 1), 2)
    end
    return floor(native.random() * (high - low + 1)) + low
end

-- The Redis API.

redis = {
    REDIS_VERSION = native.version, REDIS_VERSION_NUM = native.version_number,
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
}
server = redis

local function expect(condition, message)
    if not condition then
        error({ err = "ERR " .. message })
    end
end

local function as_text(value)
    return (type(value) == "string" or type(value) == "number") and tostring(value) or ""
end

redis.call = native.with_direct_path(function(...)
    local result, failed = call(...)
    return failed and error(result) or result
end)

redis.pcall = native.with_direct_path(function(...)
    return (call(...))
end)

function redis.acl_check_cmd(...)
    local result, failed = native.is_allowed(...)
    return failed and error(result) or result
end

local function reply_constructor(field, convert)
    return function(...)
        if select("#", ...) ~= 1 or type((...)) ~= "string" then
            return { err = "ERR wrong number or type of arguments" }
        end
        return { [field] = convert(...) }
    end
end

redis.status_reply = reply_constructor("ok", identity)
redis.error_reply = reply_constructor("err", function(text)
    return (find(text, " ", 1, true) and "" or "ERR ") .. luau.gsub(text, "^%-", "")
end)

function redis.sha1hex(...)
    expect(select("#", ...) == 1, "wrong number of arguments")
    return native.sha1hex(as_text(...))
end

function redis.log(level, ...)
    local words, count = { ... }, select("#", ...)
    expect(count > 0, "redis.log() requires two arguments or more.")
    level = tonumber(level)
    expect(level, "First argument must be a number (log level).")
    expect(0 <= level and level < 4, "Invalid debug level.")
    for index = 1, count do
        words[index] = as_text(words[index])
    end
    native.log(floor(level), table.concat(words, " "))
end

function redis.setresp(...)
    expect(select("#", ...) == 1, "redis.setresp() requires one argument.")
    expect(tonumber(...) == 2 or tonumber(...) == 3, "RESP version must be 2 or 3.")
    native.set_version(tonumber(...) == 3)
end

-- Every write is replicated, whatever the flags.
function redis.set_repl(...)
    expect(select("#", ...) == 1, "redis.set_repl() requires one argument.")
    local flags = tonumber(...) or 0
    expect(0 <= flags and flags < 4, "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")
end

function redis.replicate_commands()
    return true
end

function redis.breakpoint()
    return false
end

function redis.debug() end

-- Function libraries.

-- The functions of the library that is being loaded, both in order and by their names in lower case.
local registered
-- The bytes of their names and descriptions.
local registered_len

local function argument_error(name, kind)
    return name .. " argument given to redis.register_function must be a " .. kind
end

local function named_arguments(arguments)
    expect(type(arguments) == "table", "calling redis.register_function with a single argument is only applicable to "
        .. "Lua table (representing named arguments).")
    local flags = {}
    for key, value in next, arguments do
        if key == "function_name" or key == "description" then
            expect(type(value) == "string", argument_error(key, "string"))
        elseif key == "callback" then
            expect(type(value) == "function", argument_error(key, "function"))
        else
            expect(key == "flags", "unknown argument given to redis.register_function")
            expect(type(value) == "table",
                "flags argument to redis.register_function must be a table representing function flags")
            for _, flag in ipairs(value) do
                expect(native.flags[flag], "unknown flag given")
                flags[flag] = true
            end
        end
    end
    local name, callback = rawget(arguments, "function_name"), rawget(arguments, "callback")
    expect(name, "redis.register_function must get a function name argument")
    expect(callback, "redis.register_function must get a callback argument")
    return name, callback, flags, rawget(arguments, "description")
end

local no_flags = {}

function redis.register_function(...)
    expect(registered, "redis.register_function can only be called on FUNCTION LOAD command")
    local count, name, callback, flags, description = select("#", ...), ...
    if count == 1 then
        name, callback, flags, description = named_arguments(name)
    else
        expect(count == 2, "wrong number of arguments to redis.register_function")
        expect(type(name) == "string", "first argument to redis.register_function must be a string")
        expect(type(callback) == "function", "second argument to redis.register_function must be a function")
        flags = no_flags
    end
    expect(#name <= 1024, "a function's name may have at most 1024 bytes")
    expect(find(name, "^[%w_]+$"),
        "Library names can only contain letters, numbers, or underscores(_) and must be at least one character long")
    local key = string.lower(name)
    expect(not registered[key], "Function already exists in the library")
    registered_len += #name + #(description or "")
    expect(registered_len <= 131072, "the names and descriptions of a library's functions exceed 128 KiB")
    local entry = { name = name, callback = callback, flags = flags, description = description }
    registered[key], registered[#registered + 1] = entry, entry
end

-- The sandbox.

setmetatable(_G, {
    __index = function(_, name)
        error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end,
})

local seen = {}
local function freeze_all(value)
    if type(value) == "table" and not seen[value] then
        seen[value] = isfrozen(value) or freeze(value)
        freeze_all(getmetatable(value))
        for _, field in pairs(value) do
            freeze_all(field)
        end
    end
end

freeze_all(_G)
freeze_all(getmetatable(""))

-- Returns the error and notes its line. `translate` is not the handler here, so it cannot tell the position itself.
local function locate(value)
    error_line = native.current_line()
    if type(value) == "userdata" and error_line then
        return "user_script:" .. error_line .. ": " .. tostring(translate(value))
    end
    return translate(value)
end

-- Returns whether the script or function succeeded, its result or error text, and the line of the error.
local function run(script, ...)
    -- The loading of a library may have been aborted.
    error_line, registered = nil, nil
    local succeeded, result = luau.xpcall(script, locate, ...)
    if not succeeded then
        result = type(result) == "table" and error_text(result) or "ERR " .. tostring(translate(result))
    end
    return succeeded, result, error_line
end

-- Runs the top level of a library. Returns whether it succeeded, and its functions or its error text.
local function load(library)
    local functions = {}
    local succeeded, result = run(function()
        registered, registered_len = functions, 0
        library()
    end)
    registered = nil
    return succeeded, succeeded and functions or result
end

return run, load
