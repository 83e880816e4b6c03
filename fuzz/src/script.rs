//! The parsers exposed to scripts: cjson, cmsgpack, `struct`, and the shebang line of a script or library. Any input is
//! parsed or rejected, and the server keeps running.

use super::server::ask;

/// Decodes `ARGV[1]` with `decode`. If the value can be encoded again, the result must decode too.
const ROUND_TRIP: &str = "local is_read, value = pcall(decode, ARGV[1]) \
                          if not is_read then return 0 end \
                          local is_written, again = pcall(encode, value) \
                          if is_written then decode(again) end \
                          return 0";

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
