-- The Lua environment of scripts. Runs once in each state, with the host's functions as its argument, and returns the functions
-- that the host calls.
--
-- A script must leave no trace for the next one. Globals and libraries are therefore empty tables ("guards") in front of the
-- real ones, which only this file accesses. A script that changes the state all the same taints it, and it is not reused.
local host = ...

local error, loadstring, next, pcall, rawget, rawset, setfenv = error, loadstring, next, pcall, rawget, rawset, setfenv
local setmetatable, tostring, type, xpcall, collect = setmetatable, tostring, type, xpcall, collectgarbage
local byte, concat, resume, sub = string.byte, table.concat, coroutine.resume, string.sub
local getfenv, real = getfenv, getfenv(0)

local READONLY = 'Attempt to modify a readonly table'

-- Passes on the results of a protected call, and tells the host if it ran out of memory.
local function note_starvation(fine, ...)
    if not fine and (...) == 'not enough memory' then
        host.starve()
    end
    return fine, ...
end

-- Maps each guard to its real table.
local behind = {}

local function refuse()
    error(READONLY, 2)
end

-- The result of getmetatable for a guard.
local shield = setmetatable({}, { __newindex = refuse, __metatable = false })
behind[shield] = {}

local function guard(table)
    local front = {}
    behind[front] = table
    return setmetatable(front, { __index = table, __newindex = refuse, __metatable = shield })
end

local function strict(table)
    return setmetatable(table, {
        __index = function(_, name)
            error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
        end,
    })
end

-- The globals of scripts and functions.
local known = {}
for _, name in ipairs({
    'assert', 'error', 'gcinfo', 'getmetatable', 'ipairs', 'rawequal', 'select', 'tonumber', 'tostring', 'type', '_VERSION',
}) do
    known[name] = _G[name]
end

-- Converts an error for scripts: a host error becomes its text, and a table with the text `err` becomes that text.
local function plain(problem)
    if type(problem) == 'userdata' then
        return host.text(problem)
    end
    if type(problem) == 'table' and type(rawget(problem, 'err')) == 'string' then
        return rawget(problem, 'err')
    end
    return problem
end

local function settle(fine, ...)
    if fine then
        return fine, ...
    end
    return note_starvation(false, plain((...)))
end

-- These replace functions that could crash or stall the server. See standard.rs.
local standard = host.standard
local check_gmatch, gsub, scan = standard.gmatch, standard.gsub, standard.scan
known.unpack, string.find, string.match, table.insert = standard.unpack, standard.find, standard.match, standard.insert

function string.gmatch(...)
    local subject, pattern = check_gmatch(...)
    local from = 1
    local function advance(first, last, ...)
        if first then
            from = (last < first and first or last) + 1
            return ...
        end
    end
    return function()
        return advance(scan(subject, pattern, from, false))
    end
end
string.gfind = string.gmatch

function string.gsub(...)
    local text, count_max = gsub(...)
    if text then
        return text, count_max
    end

    local subject, pattern, replacement = ...
    local is_table, is_anchored = type(replacement) == 'table', byte(pattern) == 94
    local parts, kept_from, from = {}, 1, 1
    local function replace(first, last, ...)
        if not first then
            return false
        end
        from = (last < first and first or last) + 1

        local value
        if is_table then
            value = replacement[(...)]
        else
            value = replacement(...)
        end
        if value then
            if type(value) ~= 'string' and type(value) ~= 'number' then
                error('invalid replacement value (a ' .. type(value) .. ')', 3)
            end
            parts[#parts + 1] = sub(subject, kept_from, first - 1)
            parts[#parts + 1] = value
            kept_from = last + 1
        end
        return true
    end

    if is_anchored and count_max > 1 then
        count_max = 1
    end
    local count = 0
    while count < count_max and replace(scan(subject, pattern, from, true, is_table)) do
        count = count + 1
    end
    parts[#parts + 1] = sub(subject, kept_from)
    return concat(parts), count
end

math.random, math.randomseed = host.random, host.randomseed
local libraries = {
    bit = host.bit, cjson = host.cjson, cmsgpack = host.cmsgpack, struct = host.struct,
    coroutine = coroutine, math = math, redis = host.redis, string = string, table = table,
    os = { clock = host.clock },
}
for name, library in next, libraries do
    known[name] = guard(library)
end
-- Valkey's name of the same library.
known.server = known.redis
local globals = guard(known)
known._G = globals
rawset(getmetatable(''), '__metatable', shield)

function known.pcall(...)
    return settle(pcall(...))
end

local function check_table(table, name, at)
    if type(table) ~= 'table' then
        error('bad argument #' .. (at or 1) .. " to '" .. name .. "' (table expected, got " .. type(table) .. ')', 3)
    end
end

function known.next(table, key)
    check_table(table, 'next')
    return next(behind[table] or table, key)
end

function known.pairs(table)
    check_table(table, 'pairs')
    return behind[table] and known.next or next, table, nil
end

-- Applies getfenv or setfenv to a function, or to a stack level counted from the script.
local function environment_of(name, ask, at, ...)
    local fine, found = pcall(ask, type(at) == 'number' and at > 0 and at + 3 or at, ...)
    if not fine then
        error("bad argument #1 to '" .. name .. "' (invalid level)", 3)
    end
    return found
end

function known.getfenv(at)
    local found = environment_of('getfenv', getfenv, at == nil and 1 or at)
    return found == real and globals or found
end

function known.setfenv(at, environment)
    check_table(environment, 'setfenv', 2)
    if environment_of('setfenv', getfenv, at) == real then
        error("'setfenv' cannot change environment of given object", 2)
    end
    -- The function may outlive the script.
    host.taint()
    local changed = environment_of('setfenv', setfenv, at, environment)
    return changed
end

function known.xpcall(fun, handler)
    return note_starvation(xpcall(fun, function(problem)
        -- The error that ends a script is raised inside the hook, where no hook could end the handler.
        if standard.is_interrupted() then
            return problem
        end
        return handler(host.reveal(problem))
    end))
end

function libraries.coroutine.resume(...)
    return settle(resume(...))
end

function known.setmetatable(table, meta)
    if behind[table] then
        error(READONLY, 0)
    end
    return setmetatable(table, meta)
end

function known.rawget(table, key)
    return rawget(behind[table] or table, key)
end

function known.rawset(table, key, value)
    if behind[table] then
        error(READONLY, 0)
    end
    return rawset(table, key, value)
end

function known.loadstring(code, name)
    -- Bytecode could bypass the restrictions on scripts.
    if type(code) == 'string' and byte(code, 1) == 27 then
        return nil, 'compiled code is not accepted'
    end
    local chunk, problem = loadstring(code, name)
    if chunk then
        setfenv(chunk, globals)
    end
    return chunk, problem
end

-- Reads the whole source first. Lua's parser frees the chunk's name if a reader collects garbage (CVE-2025-49844).
function known.load(reader, name)
    local parts = {}
    while true do
        local part = reader()
        if part == nil or part == '' then
            break
        end
        parts[#parts + 1] = part
    end
    return known.loadstring(concat(parts), name or '=(load)')
end

function known.collectgarbage(what, argument)
    -- Scripts may not configure the garbage collector.
    if what == nil or what == 'collect' or what == 'count' or what == 'step' then
        return collect(what, argument)
    end
    return 0
end

strict(known)

-- The globals while a library of functions is loaded.
local loading = guard(strict(host.loading))
local at_load = strict({ redis = loading, server = loading })

local lists, locate, reply = host.lists, host.locate, host.reply

return {
    globals = globals,

    -- Runs a script or a function, and writes its reply. Returns its error, if it fails.
    run = function(task, named)
        local fine, value
        if named then
            local keys, arguments = lists()
            known.KEYS, known.ARGV = nil, nil
            fine, value = xpcall(function()
                return task(keys, arguments)
            end, locate)
        else
            known.KEYS, known.ARGV = lists()
            fine, value = xpcall(task, locate)
        end
        if not fine then
            return value or false
        end
        reply(value)
    end,

    -- Runs a library, which registers its functions.
    load = function(library, register)
        host.loading.register_function = register
        local meta = { __index = at_load, __newindex = refuse, __metatable = shield }
        local own = setmetatable({}, meta)
        behind[own] = known
        setfenv(library, own)
        local fine, problem = xpcall(library, host.locate)
        -- The registered functions run with all globals.
        meta.__index = known
        return fine, problem
    end,
}
