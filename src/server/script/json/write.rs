//! Writes Lua values as JSON.

use std::ffi::c_int;
use std::io::Write as _;

use super::{ARRAY_FLAG, Invalid, Open, Settings, begin};
use crate::script::native::{Call, Outcome};
use crate::script::stack::{Item, Stack, TOP};

/// Implements `cjson.encode`.
pub(super) fn encode(call: &mut Call<'_>) -> Outcome {
    let settings = &begin(call)?;
    let stack = &mut call.stack;
    let open = &mut call.json.open;
    let out = &mut *call.buffer;
    stack.push_copy(1);
    write_value(settings, stack, open, out)?;

    while let Some(last) = open.last_mut() {
        call.limit.check(out)?;
        let has_next = match last {
            Open::Array { done, len } => done < len,
            Open::Object => stack.next_entry(),
        };
        if !has_next {
            out.push(if matches!(open.pop(), Some(Open::Object)) { b'}' } else { b']' });
            stack.pop();
            continue;
        }

        // Add a comma unless this is the first element. No value ends in an opening bracket, so this test is exact.
        if !matches!(out.last(), Some(b'[' | b'{')) {
            out.push(b',');
        }

        if let Open::Array { done, .. } = last {
            *done += 1;
            stack.element(TOP, *done);
        } else {
            write_key(settings, stack, TOP - 1, out)?;
        }
        write_value(settings, stack, open, out)?;
    }
    call.push_buffer();
    Ok(())
}

/// Encodes and pops the top value. A table is only opened, and stays on the stack for the caller to traverse.
fn write_value(settings: &Settings, stack: &mut Stack, open: &mut Vec<Open>, out: &mut Vec<u8>) -> Outcome {
    match stack.get(TOP) {
        Item::Other if !stack.is_null(TOP) => {
            return Err(format!("Cannot serialise {}: type not supported", stack.type_name(TOP)));
        }
        Item::Nil | Item::Other => out.extend_from_slice(b"null"),
        Item::Boolean(value) => out.extend_from_slice(if value { b"true" } else { b"false" }),
        Item::Number(number) => write_number(settings, number, out)?,
        Item::Text(text) => write_text(text, out),
        Item::Table if open.len() >= settings.write_depth => {
            return Err(format!("Cannot serialise, excessive nesting ({})", open.len() + 1));
        }
        Item::Table => {
            stack.reserve();
            let len = array_len(settings, stack)?;
            if len.is_none() {
                stack.push_nil();
            }
            out.push(if len.is_some() { b'[' } else { b'{' });
            open.push(len.map_or(Open::Object, |len| Open::Array { done: 0, len }));
            return Ok(());
        }
    }
    stack.pop();
    Ok(())
}

/// Returns the length of the topmost table if it is an array.
fn array_len(settings: &Settings, stack: &mut Stack) -> Outcome<Option<c_int>> {
    const SPARSE: &str = "Cannot serialise table: excessively sparse array";
    if stack.has_meta_flag(ARRAY_FLAG) {
        return Ok(Some(c_int::try_from(stack.table_len()).map_err(|_| SPARSE)?));
    }

    let mut max = 0;
    let mut items = 0;
    stack.push_nil();
    while stack.next_entry() {
        stack.pop();
        let Some(key @ 1..) = stack.get(TOP).integer() else {
            stack.pop();
            return Ok(None);
        };
        max = key.max(max);
        items += 1;
    }

    let ratio = settings.sparse_ratio;
    if ratio > 0 && max > settings.sparse_safe && max > items * ratio {
        if settings.sparse_converts {
            return Ok(None);
        }
        return Err(SPARSE.into());
    }
    Ok((max > 0).then_some(c_int::try_from(max).map_err(|_| SPARSE)?))
}

fn write_key(settings: &Settings, stack: &Stack, key: c_int, out: &mut Vec<u8>) -> Outcome {
    match stack.get(key) {
        Item::Text(text) => write_text(text, out),
        Item::Number(number) => {
            out.push(b'"');
            write_number(settings, number, out)?;
            out.push(b'"');
        }
        _ => {
            let name = stack.type_name(key);
            return Err(format!("Cannot serialise {name}: table key must be a number or string"));
        }
    }
    out.push(b':');
    Ok(())
}

fn write_number(settings: &Settings, number: f64, out: &mut Vec<u8>) -> Outcome {
    if !number.is_finite() {
        match settings.write_invalid {
            Invalid::Refused => return Err("Cannot serialise number: must not be NaN or Inf".into()),
            Invalid::Null => out.extend_from_slice(b"null"),
            Invalid::Written if number.is_nan() => out.extend_from_slice(b"nan"),
            Invalid::Written => out.extend_from_slice(if number > 0.0 { b"inf" } else { b"-inf" }),
        }
        return Ok(());
    }

    // Try Rust's shortest representation first. It matches `%g` unless it has too many digits or C would use an
    // exponent.
    let start = out.len();
    let digits = settings.digits.min(f64::DIGITS as usize);
    let written = match Item::Number(number).integer() {
        Some(integer) if integer != 0 => write!(out, "{integer}"),
        _ => write!(out, "{number}"),
    };
    if written.is_err() || out.len() - start > digits || number.abs() < 1e-4 {
        out.truncate(start);
        out.extend_from_slice(format_general(number, settings.digits).as_bytes());
    }
    Ok(())
}

/// Formats a number with at most `digits` digits, like C's `%g`.
fn format_general(number: f64, digits: usize) -> String {
    if number == 0.0 {
        return if number.is_sign_negative() { "-0" } else { "0" }.to_owned();
    }
    let scientific = format!("{number:.*e}", digits - 1);
    let (mantissa, exponent) = scientific.split_once('e').expect("the format has an exponent");
    let exponent: i32 = exponent.parse().expect("the format has an exponent");
    let trim = |text: &str| match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text.to_owned(),
    };
    if exponent < -4 || exponent >= digits as i32 {
        let sign = if exponent < 0 { '-' } else { '+' };
        return format!("{}e{sign}{:02}", trim(mantissa), exponent.abs());
    }
    trim(&format!("{number:.*}", (digits as i32 - 1 - exponent) as usize))
}

fn write_text(text: &[u8], out: &mut Vec<u8>) {
    out.push(b'"');
    for &byte in text {
        match byte {
            b'"' | b'\\' | b'/' => out.extend_from_slice(&[b'\\', byte]),
            8 => out.extend_from_slice(b"\\b"),
            9 => out.extend_from_slice(b"\\t"),
            10 => out.extend_from_slice(b"\\n"),
            12 => out.extend_from_slice(b"\\f"),
            13 => out.extend_from_slice(b"\\r"),
            0..32 | 127 => out.extend_from_slice(format!("\\u{byte:04x}").as_bytes()),
            _ => out.push(byte),
        }
    }
    out.push(b'"');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_numbers_like_printf() {
        let cases = [
            (1.5, "1.5"),
            (0.1, "0.1"),
            (1e100, "1e+100"),
            (123456789012345678.0, "1.2345678901235e+17"),
            (1.0 / 3.0, "0.33333333333333"),
            (-0.00001, "-1e-05"),
            (0.0001, "0.0001"),
            (99999999999999.0, "99999999999999"),
            (100000000000000.0, "1e+14"),
        ];
        for (number, text) in cases {
            assert_eq!(format_general(number, 14), text);
        }
        assert_eq!(format_general(0.1, 16), "0.1");
    }
}
