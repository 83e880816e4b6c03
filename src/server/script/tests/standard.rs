//! Tests the replacements for parts of Lua's standard library, and the known ways to crash Lua 5.1.

use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use super::Client;

/// Calls each pattern function with the subject, pattern, template and number in `ARGV`, and describes the results.
const PATTERN_CALLS: &str = "
    local subject, pattern, template, number = ARGV[1], ARGV[2], ARGV[3], tonumber(ARGV[4])
    local results = {}
    local function note(is_ok, ...)
        results[#results + 1] = select('#', ...)
        for at = 1, select('#', ...) do
            local text = tostring((select(at, ...)))
            results[#results + 1] = is_ok and text or text:gsub('^.-:%d+: ', '')
        end
    end
    note(pcall(string.find, subject, pattern, number))
    note(pcall(string.find, subject, pattern, number, true))
    note(pcall(string.match, subject, pattern, number))
    note(pcall(string.gsub, subject, pattern, template))
    note(pcall(string.gsub, subject, pattern, template, number))
    note(pcall(string.gsub, subject, pattern, { a = 'A', b = false, [1] = 2.5, ['('] = {} }))
    note(pcall(string.gsub, subject, pattern, function(first, second) return second or first ~= 'a' and 0 end, number))
    note(pcall(function() for first, second in subject:gmatch(pattern) do note(true, first, second) end end))
    return table.concat(results, '|')";

const PATTERN_PARTS: &[&str] = &[
    "a", "b", "1", " ", ".", "*", "+", "-", "?", "^", "$", "(", ")", "()", "(a)", "(.-)", "[", "]", "[^", "[a-c]",
    "[%]]", "%", "%a", "%d", "%S", "%w", "%p", "%z", "%b()", "%b", "%f[%a]", "%f", "%0", "%1", "%2", "\0",
];

#[tokio::test]
async fn pattern_functions_agree_with_lua() {
    let client = std::cell::RefCell::new(Client::start());
    let lua = mlua::Lua::new();
    let reference = lua.load(PATTERN_CALLS).into_function().unwrap();

    let text = |parts: &'static [&'static str], len: usize| {
        prop::collection::vec(prop::sample::select(parts), 0..len).prop_map(|parts| parts.concat())
    };
    let subject = text(&["a", "a", "b", "1", " ", "(", ")", "]", "-", "^", "\0"], 10);
    let template = text(&["x", "%", "%0", "%1", "%2", "%%"], 3);
    let config = Config { cases: 3000, failure_persistence: None, ..Config::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let cases = (subject, text(PATTERN_PARTS, 6), template, -12..12_i32);
    let result = runner.run(&cases, |(subject, pattern, template, number)| {
        let args = [subject, pattern, template, number.to_string()];
        lua.globals().set("ARGV", args.to_vec()).unwrap();
        let expected: String = reference.call(()).unwrap();

        let request = ["eval", PATTERN_CALLS, "0"].into_iter().chain(args.iter().map(String::as_str));
        let reply = client.borrow_mut().raw(&request.map(str::as_bytes).collect::<Vec<_>>());
        prop_assert_eq!(String::from_utf8_lossy(&reply), format!("${}\r\n{expected}\r\n", expected.len()));
        Ok(())
    });
    result.unwrap();
}

#[tokio::test]
async fn unpack_handles_any_range() {
    let mut client = Client::start();
    for (range, reply) in [
        ("", "*3 :1 :2 :3"),
        (", 2", "*2 :2 :3"),
        (", nil, 2", "*2 :1 :2"),
        (", 3, 1", "*0"),
        (", 2^31 - 1, 2^31 - 1", "*0"),
        (", -2^31, -2^31", "*0"),
    ] {
        assert_eq!(client.eval(&format!("return {{unpack({{1, 2, 3}}{range})}}")), reply, "{range}");
    }

    // CVE-2025-46817
    for range in ["0, 2^31 - 1", "1, 2^31 - 1", "-2^31, 2^31 - 1", "-2^31, 0", "-1, 2^31 - 2", "1, 1e6"] {
        let reply = client.eval(&format!("return {{unpack(ARGV, {range})}}"));
        assert!(reply.contains("too many results to unpack"), "{range}: {reply}");
    }
}

#[tokio::test]
async fn scripts_that_crash_other_servers_get_a_reply() {
    let mut client = Client::start();
    for (advisory, script, part) in [
        (
            "CVE-2025-49844",
            "local left = 9 return load(function() collectgarbage() left = left - 1 \
             return left == 8 and 'return 0' or left > 0 and ' + 1' or nil end, string.rep('name', 9) .. left)()",
            ":7",
        ),
        (
            "CVE-2025-46819",
            "return #loadstring('return [' .. ('='):rep(1e6) .. '[a]' .. ('='):rep(1e6) .. ']')()",
            ":1",
        ),
        ("CVE-2025-46819", "return loadstring(string.rep('=', 2^30))", "not enough memory"),
        ("CVE-2025-46818", "getmetatable('').__index = function() end", "readonly"),
        ("CVE-2024-46981", "return newproxy(true)", "nonexistent global variable"),
        ("CVE-2024-31449", "return bit.tohex(65535, -2^31)", "0000FFFF"),
        ("CVE-2022-24736", "return redis.call('eval', 'return 1', 0)", "not allowed from script"),
        ("CVE-2022-24735", "setmetatable(_G, {})", "-ERR"),
        ("CVE-2022-0543", "return package.loadlib", "nonexistent global variable"),
        ("CVE-2021-32626", "local t = {} t[1] = t return t", "reached lua stack limit"),
        ("CVE-2020-14147", "return struct.pack('>I2147483648', 10)", "-ERR"),
        ("CVE-2018-11219", "return struct.unpack('bc0', '\\255\\255\\255\\255')", "-ERR"),
        ("CVE-2018-11218", "return #cmsgpack.pack(('a'):rep(3000):byte(1, -1))", ":3000"),
        ("CVE-2015-4335", "return {loadstring('\\27LuaQ')}", "*0"),
        (
            "CVE-2014-5461",
            "local names = {} for at = 1, 190 do names[at] = 'p' .. at end \
             local f = loadstring('return function(' .. table.concat(names, ',') .. ', ...) return 7 end')() \
             local function nest(depth) if depth > 0 then return nest(depth - 1) + 0 end return f() end \
             for depth = 0, 300 do coroutine.wrap(nest)(depth) end return f()",
            ":7",
        ),
        ("deep pattern", "return ('a'):rep(1e6):find(('a?'):rep(1e6))", "pattern too complex"),
        ("deep callbacks", "local function f() return ('a'):gsub('a', f) end return f()", "stack overflow"),
        ("deep sort", "local function f() table.sort({1, 2}, f) end f()", "stack overflow"),
        ("deep coroutines", "local function f() coroutine.wrap(f)() end f()", "stack overflow"),
        ("deep source", "return select(2, loadstring('return ' .. ('('):rep(1e6)))", "too many syntax levels"),
        ("wide result", "return ('a'):rep(1e6):byte(-2^31, 2^31 - 1)", "too long"),
    ] {
        let reply = client.eval(script);
        assert!(reply.contains(part), "{advisory}: {reply:.300}");
        assert_eq!(client.eval("return 1"), ":1");
    }
}

#[tokio::test]
async fn insert_agrees_with_lua() {
    let mut client = Client::start();
    let lua = mlua::Lua::new();
    for args in ["'x'", "nil", "1, 'x'", "3, 'x'", "6, 'x'", "0, 'x'", "-2, 'x'", "'2', 'x'", "2.9, nil", "1, 2, 3"] {
        let script = format!(
            "local list, parts = {{1, 2, 3}}, {{}} \
             local is_ok = pcall(table.insert, list, {args}) \
             for at = -3, 7 do parts[#parts + 1] = tostring(list[at]) end \
             return tostring(is_ok) .. table.concat(parts)"
        );
        let expected: String = lua.load(&script).eval().unwrap();
        assert_eq!(client.eval(&script), format!("${} {expected}", expected.len()), "{args}");
    }
}
