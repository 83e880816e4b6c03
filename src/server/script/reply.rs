//! Converts replies to Lua values, and Lua values to replies.
//!
//! | reply | in Lua | in Lua after `redis.setresp(3)` |
//! |---|---|---|
//! | integer, string | number, string | the same |
//! | status, error | `{ok=..}`, `{err=..}` | the same |
//! | null | `false` | `nil` |
//! | array | table | the same |
//! | map, set, double | a table, as RESP2 has them; a string | `{map={..}}`, `{set={..}}`, `{double=..}` |
//! | boolean, big number, verbatim string | a number; strings | `true`; `{big_number=..}`, `{verbatim_string={format=.., string=..}}` |
//!
//! Source: "Data type conversion" in the Lua manual of Redis.
//!
//! These functions keep the invariant of [`Stack`]: they own no value with a destructor while they change the stack.

use std::ffi::c_int;

use super::host::Host;
use super::stack::{Item, Stack, TOP};
use aidb_redis::command::number::parse_integer;
use aidb_redis::command::request_memory::SMALL_BYTES_MAX;
use aidb_redis::resp::Encoder;

/// Maximum table nesting depth in a reply.
const DEPTH_MAX: usize = 200;

/// Consumes the first reply in `replies` and pushes it as a Lua value. The input must come from this server.
pub(super) fn push(stack: &mut Stack, replies: &mut &[u8]) {
    let kind = replies[0];
    let end = replies.iter().position(|&byte| byte == b'\r').expect("a reply has whole lines");
    let line = &take(replies, end)[1..];
    let number = parse_integer(line).unwrap_or(-1);
    match (kind, usize::try_from(number)) {
        (b':', _) => stack.push_number(number as f64),
        (b'$', Ok(len)) => stack.push_text(take(replies, len)),
        (b'=', Ok(len)) => push_named(stack, "verbatim_string", |stack| {
            let body = take(replies, len);
            push_named(stack, "format", |stack| stack.push_text(&body[..3]));
            set_field(stack, "string", |stack| stack.push_text(&body[4..]));
        }),
        (b'+', _) => push_named(stack, "ok", |stack| stack.push_text(line)),
        (b'-', _) => {
            push_named(stack, "err", |stack| stack.push_text(line));
            set_field(stack, "ignore_error_stats_update", |stack| stack.push_boolean(true));
        }
        (b'_', _) => stack.push_nil(),
        (b'#', _) => stack.push_boolean(line == b"t"),
        (b',', _) => push_named(stack, "double", |stack| stack.push_number(parse_double(line))),
        (b'(', _) => push_named(stack, "big_number", |stack| stack.push_text(line)),
        (b'%', Ok(len)) => push_named(stack, "map", |stack| push_entries(stack, replies, len, push)),
        (b'~', Ok(len)) => {
            push_named(stack, "set", |stack| push_entries(stack, replies, len, |stack, _| stack.push_boolean(true)));
        }
        (_, Ok(len)) => {
            stack.reserve();
            stack.push_array(len, |stack, _| push(stack, replies));
        }
        (_, Err(_)) => stack.push_boolean(false),
    }
}

/// Consumes and returns the next `len` bytes, skipping the CR LF after them.
fn take<'b>(replies: &mut &'b [u8], len: usize) -> &'b [u8] {
    let taken = &replies[..len];
    *replies = &replies[len + 2..];
    taken
}

/// Pushes a table with one field.
fn push_named(stack: &mut Stack, name: &str, push_value: impl FnOnce(&mut Stack)) {
    stack.push_table(1);
    set_field(stack, name, push_value);
}

fn set_field(stack: &mut Stack, name: &str, push_value: impl FnOnce(&mut Stack)) {
    stack.push_text(name.as_bytes());
    push_value(stack);
    stack.set();
}

/// Pushes a table with `len` entries, reading each key from `replies`.
fn push_entries(stack: &mut Stack, replies: &mut &[u8], len: usize, push_value: fn(&mut Stack, &mut &[u8])) {
    stack.reserve();
    stack.push_table(0);
    let table = stack.len();
    for _ in 0..len {
        push(stack, replies);
        push_value(stack, replies);
        if matches!(stack.get(table + 1), Item::Nil) { stack.truncate(table) } else { stack.set() }
    }
}

fn parse_double(text: &[u8]) -> f64 {
    std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).unwrap_or(f64::NAN)
}

/// Encodes a script's return value as a reply.
pub(super) struct ReplyWriter<'o> {
    pub(super) out: &'o mut Encoder,
    /// Where the reply begins in `out`.
    pub(super) start: usize,
    pub(super) host: &'o mut dyn Host,
    /// Whether the script has selected RESP3 with `redis.setresp`.
    pub(super) resp3: bool,
}

impl ReplyWriter<'_> {
    /// Writes the value at a positive `index`, nested `depth` tables deep.
    pub(super) fn write(&mut self, stack: &mut Stack, index: c_int, depth: usize) {
        // Tables can share values, so the reply can be far larger than the Lua state.
        let item = stack.get(index);
        let bytes = self.out.len() - self.start + if let Item::Text(text) = &item { text.len() } else { 0 };
        if bytes > SMALL_BYTES_MAX && !self.host.reserve_reply(bytes) {
            return;
        }

        match item {
            Item::Text(text) => self.out.bulk(text),
            Item::Number(number) => self.out.integer(number as i64),
            Item::Boolean(value) if self.resp3 => self.out.boolean(value),
            Item::Boolean(true) => self.out.integer(1),
            Item::Table if depth == DEPTH_MAX => self.out.error("ERR reached lua stack limit"),
            Item::Table => {
                let len = stack.len();
                stack.reserve();
                self.write_table(stack, index, depth + 1);
                stack.truncate(len);
            }
            Item::Boolean(false) | Item::Nil | Item::Other => self.out.null(),
        }
    }

    /// Writes a table as the reply type selected by a field such as `err` or `map`, or otherwise as an array. The
    /// inspected fields are left on the stack.
    fn write_table(&mut self, stack: &mut Stack, table: c_int, depth: usize) {
        if let Item::Text(text) = stack.field(table, "err") {
            self.out.error(text.strip_prefix(b"-").unwrap_or(text));
        } else if let Item::Text(text) = stack.field(table, "ok") {
            self.out.simple(&String::from_utf8_lossy(text));
        } else if let Item::Number(number) = stack.field(table, "double") {
            self.out.double(number);
        } else if let Item::Table = stack.field(table, "map") {
            self.out.map(count_entries(stack));
            stack.visit_keys(|stack, key| {
                for index in key..=key + 1 {
                    self.write(stack, index, depth);
                }
            });
        } else if let Item::Table = stack.field(table, "set") {
            self.out.set(count_entries(stack));
            stack.visit_keys(|stack, key| self.write(stack, key, depth));
        } else if let Item::Text(digits) = stack.field(table, "big_number") {
            self.out.big_number(&String::from_utf8_lossy(digits));
        } else if let Some((format, text)) = verbatim(stack, table) {
            self.out.verbatim(format, text);
        } else {
            self.write_array(stack, table, depth);
        }
    }

    /// Writes the elements up to the first nil.
    fn write_array(&mut self, stack: &mut Stack, table: c_int, depth: usize) {
        let mut len = 0;
        while !matches!(stack.element(table, len + 1), Item::Nil) {
            stack.pop();
            len += 1;
        }
        self.out.array(len as usize);
        let element = stack.len() + 1;
        for number in 1..=len {
            stack.element(table, number);
            self.write(stack, element, depth);
            stack.pop();
        }
    }
}

fn count_entries(stack: &mut Stack) -> usize {
    let mut count = 0;
    stack.visit_keys(|_, _| count += 1);
    count
}

/// Returns the format and text if the table represents a verbatim string.
fn verbatim(stack: &mut Stack, table: c_int) -> Option<(&str, &[u8])> {
    let Item::Table = stack.field(table, "verbatim_string") else { return None };
    let fields = stack.len();
    stack.field(fields, "format");
    stack.field(fields, "string");
    let (Item::Text(format), Item::Text(text)) = (stack.get(fields + 1), stack.get(TOP)) else { return None };
    Some((std::str::from_utf8(format).ok().filter(|format| format.len() == 3)?, text))
}
