//! What scripts can reach: Lua's compiler and standard library, cjson, cmsgpack, `struct`, and the shebang line of a
//! script or library. Any input is handled or rejected, and the server keeps running.

use super::server::ask;

/// Decodes `ARGV[1]` with `decode`. If the value can be encoded again, the result must decode too.
const ROUND_TRIP: &str = "local is_read, value = pcall(decode, ARGV[1]) \
                          if not is_read then return 0 end \
                          local is_written, again = pcall(encode, value) \
                          if is_written then decode(again) end \
                          return 0";

/// Calls the function named by `ARGV[1]`. Each further argument is a number, the name of a special value, or a string.
const LIBRARY_CALL: &str = "
    local library, name = ARGV[1]:match('^(%a*)%.?(%w*)')
    local is_found, run = pcall(function() return name == '' and _G[library] or _G[library][name] end)
    if not is_found or library == 'redis' or library == 'server' or library:find('^load') then
        return 0
    end

    local cycle = {}
    cycle[1] = cycle
    local values = {
        list = { 3, 'a', 2.5, {} }, numbers = { 3, 1, 2, 0 / 0, 5 }, cycle = cycle, yes = true, no = false,
        ['function'] = function(...) return ... end, thread = coroutine.create(function(...) return ... end),
    }
    local args = {}
    for at = 2, #ARGV do
        args[at - 1] = values[ARGV[at]]
        if args[at - 1] == nil and ARGV[at] ~= 'nil' then
            args[at - 1] = tonumber(ARGV[at]) or ARGV[at]
        end
    end
    local _, iterator = pcall(run, unpack(args, 1, #ARGV - 1))
    pcall(iterator)
    return 0";
/// A source without these words has no loops, so it is safe to run.
const LOOP_WORDS: [&[u8]; 5] = [b"while", b"repeat", b"for", b"function", b"load"];

/// Runs `script`, which must return 0.
fn eval(script: &str, args: &[&[u8]]) {
    let reply = ask(&[&[&[b"EVAL", script.as_bytes(), b"0"], args].concat()]);
    assert_eq!(reply.escape_ascii().to_string(), ":0\\r\\n");
}

/// Decodes `input` as JSON.
pub fn json(input: &[u8]) {
    eval(&format!("local decode, encode = cjson.decode, cjson.encode {ROUND_TRIP}"), &[input]);
}

/// Decodes `input` as MessagePack.
pub fn msgpack(input: &[u8]) {
    eval(&format!("local decode, encode = cmsgpack.unpack, cmsgpack.pack {ROUND_TRIP}"), &[input]);
}

/// Uses the first line of `input` as a `struct` format string, and the rest as its data.
pub fn structs(input: &[u8]) {
    let mut parts = input.splitn(2, |byte| *byte == b'\n');
    let script = "local format, data = ARGV[1], ARGV[2] \
                  pcall(struct.size, format) \
                  pcall(struct.pack, format, data, #data, -1.5, data) \
                  pcall(struct.unpack, format, data, data:byte(1) or 0) \
                  pcall(function() struct.pack(format, struct.unpack(format, data)) end) \
                  return 0";
    eval(script, &[parts.next().unwrap_or_default(), parts.next().unwrap_or_default()]);
}

/// Uses the first line of `input` as the header of a script, and of a library.
pub fn header(input: &[u8]) {
    let line = input.split(|byte| b"\r\n".contains(byte)).next().unwrap_or_default();
    let script = [b"#!", line, b"\nreturn 7"].concat();
    let reply = ask(&[&[b"EVAL", &script, b"0"]]);
    assert!(reply == b":7\r\n" || reply.starts_with(b"-"), "{}", reply.escape_ascii());
    let library = [b"#!", line, b"\nredis.register_function('seven', function() return 7 end)"].concat();
    let is_loaded = ask(&[&[b"FUNCTION", b"LOAD", &library]]).starts_with(b"$");
    let replies = ask(&[&[b"FCALL", b"seven", b"0"], &[b"FUNCTION", b"FLUSH"], &[b"SCRIPT", b"FLUSH"]]);
    assert_eq!(replies.starts_with(b":7\r\n"), is_loaded, "{}", replies.escape_ascii());
}

/// Compiles `input` as a script, as a string, and byte by byte between garbage collections. Runs it if it has no loops.
pub fn source(input: &[u8]) {
    let script = "local source, at = ARGV[1], 0 \
                  local function read() \
                      at = at + 1 \
                      if at < 16 then collectgarbage() end \
                      return source:sub(at, at) \
                  end \
                  return (loadstring(source) == nil) == (load(read, 'part ' .. #source) == nil) and 0";
    eval(script, &[input]);

    let may_loop = LOOP_WORDS.iter().any(|word| input.windows(word.len()).any(|found| found == *word));
    let request: &[&[u8]] = if may_loop { &[b"SCRIPT", b"LOAD", input] } else { &[b"EVAL_RO", input, b"0"] };
    assert!(ask(&[request, &[b"SCRIPT", b"FLUSH"]]).ends_with(b"\r\n+OK\r\n"));
}

/// Calls a function of the standard library. The lines of `input` are its name, such as `string.gsub`, and its arguments.
pub fn library(input: &[u8]) {
    eval(LIBRARY_CALL, &input.splitn(8, |byte| *byte == b'\n').collect::<Vec<_>>());
}
