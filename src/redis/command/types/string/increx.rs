//! `INCREX`: increments a number within bounds and sets its expiry.
//!
//! An out-of-bounds result leaves the value unchanged, or is clamped with `SATURATE`. The reply contains the value and
//! the increment applied.
//!
//! Source: the replies of Redis 8.8.

use super::body::Body;
use super::whole::{NewExpiry, log_set};
use crate::command::db::{Class, Ctx};
use crate::command::model::arguments::Arguments;
use crate::command::model::data_errors;
use crate::command::model::expiry::{self, When};
use crate::command::model::format::Encoding;
use crate::command::model::long_double::LongDouble;
use crate::command::model::number::{integer, parse_integer};
use crate::command::registry::{DENYOOM, FAST, Keys, SETS_EXPIRY, STRING, WRITE};
use crate::command::{Command, Failure, Outcome};
use crate::resp::{Encoder, Protocol};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("increx", increx, "key [BYFLOAT increment:double | BYINT increment] [SATURATE] [LBOUND bound] [UBOUND bound] [EX seconds | \
        PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] [ENX]", Keys::FIRST, WRITE | DENYOOM | FAST | SETS_EXPIRY)
        .docs(STRING, "8.8.0", "O(1)",
            "Adds to a key's number, with optional bounds and expiry.").key_flags(&["RW access update"]),
];

/// Integer or floating-point arithmetic.
trait Number: Copy {
    /// Error message suffix for an argument that does not parse as this type.
    const INVALID: &str;
    const EVENT: &str;
    const ENCODING: Encoding;

    fn parse(text: &[u8]) -> Option<Self>;
    /// Parses a key's stored value.
    fn parse_stored(text: &[u8]) -> Result<Self, Failure>;
    /// Returns the type's minimum and maximum.
    fn limits() -> (Self, Self);
    fn is_below(self, other: Self) -> bool;
    fn checked_add(self, other: Self) -> Option<Self>;
    fn checked_sub(self, other: Self) -> Option<Self>;
    fn text(self) -> String;
    fn reply(self, out: &mut Encoder);
}

impl Number for i64 {
    const INVALID: &str = "is not an integer or out of range";
    const EVENT: &str = "incrby";
    const ENCODING: Encoding = Encoding::ByValue;

    fn parse(text: &[u8]) -> Option<i64> {
        parse_integer(text)
    }

    fn parse_stored(text: &[u8]) -> Result<i64, Failure> {
        integer(text)
    }

    fn limits() -> (i64, i64) {
        (i64::MIN, i64::MAX)
    }

    fn is_below(self, other: i64) -> bool {
        self < other
    }

    fn checked_add(self, other: i64) -> Option<i64> {
        self.checked_add(other)
    }

    fn checked_sub(self, other: i64) -> Option<i64> {
        self.checked_sub(other)
    }

    fn text(self) -> String {
        self.to_string()
    }

    fn reply(self, out: &mut Encoder) {
        out.integer(self);
    }
}

impl Number for LongDouble {
    const INVALID: &str = "is not a valid float";
    const EVENT: &str = "incrbyfloat";
    const ENCODING: Encoding = Encoding::Text;

    fn parse(text: &[u8]) -> Option<LongDouble> {
        LongDouble::parse(text)
    }

    fn parse_stored(text: &[u8]) -> Result<LongDouble, Failure> {
        let value = LongDouble::parse(text).ok_or(Failure::NOT_FLOAT)?;
        if value.is_infinite() { Err(data_errors::INFINITE_VALUE) } else { Ok(value) }
    }

    fn limits() -> (LongDouble, LongDouble) {
        (LongDouble::greatest().negated(), LongDouble::greatest())
    }

    fn is_below(self, other: LongDouble) -> bool {
        self.is_below(other)
    }

    fn checked_add(self, other: LongDouble) -> Option<LongDouble> {
        self.checked_add(other)
    }

    fn checked_sub(self, other: LongDouble) -> Option<LongDouble> {
        self.checked_add(other.negated())
    }

    fn text(self) -> String {
        self.format()
    }

    fn reply(self, out: &mut Encoder) {
        match out.protocol {
            Protocol::Resp2 => out.bulk(self.format().as_bytes()),
            Protocol::Resp3 => out.raw(format!(",{}\r\n", self.format()).as_bytes()),
        }
    }
}

/// Parsed `INCREX` options. None may be repeated.
#[derive(Default)]
struct Options<'a> {
    increment: Option<&'a [u8]>,
    is_float: bool,
    saturates: bool,
    low: Option<&'a [u8]>,
    high: Option<&'a [u8]>,
    expiry: Option<(When, &'a [u8])>,
    persists: bool,
    /// `ENX`: keep the key's expiry if it already has one.
    keep_existing_expiry: bool,
}

impl<'a> Options<'a> {
    fn parse(mut rest: Arguments<'_, 'a>) -> Result<Options<'a>, Failure> {
        let mut options = Options::default();
        let set = |flag: &mut bool| std::mem::replace(flag, true);
        while let Some(name) = rest.word() {
            let is_repeated = match name.to_ascii_lowercase().as_slice() {
                b"saturate" => set(&mut options.saturates),
                b"persist" => set(&mut options.persists),
                b"enx" => set(&mut options.keep_existing_expiry),
                b"lbound" => options.low.replace(rest.value()?).is_some(),
                b"ubound" => options.high.replace(rest.value()?).is_some(),
                by @ (b"byint" | b"byfloat") => {
                    options.is_float = by == b"byfloat";
                    options.increment.replace(rest.value()?).is_some()
                }
                _ => options.expiry.replace((When::from_option(name).ok_or(Failure::SYNTAX)?, rest.value()?)).is_some(),
            };
            if is_repeated || options.persists && (options.expiry.is_some() || options.keep_existing_expiry) {
                return Err(Failure::SYNTAX);
            }
        }

        if options.keep_existing_expiry && options.expiry.is_none() {
            return Err(Failure::Text("ERR ENX flag requires an expiration"));
        }
        Ok(options)
    }
}

fn increx(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let options = Options::parse(Arguments(&args[2..]))?;
    if !options.is_float {
        return add::<i64>(ctx, args[1], &options, out);
    }
    if options.increment.and_then(LongDouble::parse).is_some_and(LongDouble::is_infinite) {
        return Err(Failure::Text("ERR BYFLOAT increment cannot be Infinity"));
    }
    add::<LongDouble>(ctx, args[1], &options, out)
}

fn add<N: Number>(ctx: &mut Ctx<'_>, key: &[u8], options: &Options<'_>, out: &mut Encoder) -> Outcome {
    let parse = |name: &str, text| N::parse(text).ok_or_else(|| Failure::Message(format!("ERR {name} {}", N::INVALID)));
    let increment = parse("Increment", options.increment.unwrap_or(b"1"))?;
    let zero = N::parse_stored(b"0")?;
    let (min, max) = N::limits();
    let low = options.low.map_or(Ok(min), |text| parse("LBOUND", text))?;
    let high = options.high.map_or(Ok(max), |text| parse("UBOUND", text))?;
    if high.is_below(low) {
        return Err(Failure::Text("ERR LBOUND can't be greater than UBOUND"));
    }

    let at =
        options.expiry.map(|(when, text)| expiry::parse_option(when, text, ctx.now_ms, ctx.command)).transpose()?;
    let (value, expiry) = match Body::open(ctx, key)? {
        Some(body) => (N::parse_stored(&body.digits(ctx)?)?, body.expiry()),
        None => (zero, None),
    };
    out.array(2);
    let sum = match value.checked_add(increment) {
        Some(sum) if !sum.is_below(low) && !high.is_below(sum) => sum,
        _ if !options.saturates => {
            ctx.propagate_nothing();
            for number in [value, zero] {
                number.reply(out);
            }
            return Ok(());
        }
        Some(sum) if sum.is_below(low) => low,
        None if increment.is_below(zero) => low,
        _ => high,
    };
    let applied = sum.checked_sub(value).ok_or(data_errors::APPLIED_INCREMENT_OVERFLOW)?;
    for number in [sum, applied] {
        number.reply(out);
    }

    let new_expiry = match at {
        Some(at) if expiry.is_none() || !options.keep_existing_expiry => NewExpiry::At(at),
        _ if options.persists => NewExpiry::None,
        _ => NewExpiry::Keep,
    };
    store(ctx, key, sum, expiry, new_expiry)
}

/// Stores `number` at `key`. `old` is the key's current expiry.
fn store<N: Number>(ctx: &mut Ctx<'_>, key: &[u8], number: N, old: Option<u64>, new: NewExpiry) -> Outcome {
    let (expiry, event) = match new {
        NewExpiry::At(at) if at <= ctx.now_ms => {
            ctx.propagate_nothing();
            return if ctx.header(key)?.is_some() { ctx.expiry().expire_at(key, 0) } else { Ok(()) };
        }
        NewExpiry::At(at) => (Some(at), Some("expire")),
        NewExpiry::None => (None, old.map(|_| "persist")),
        NewExpiry::Keep => (old, None),
    };

    let text = number.text();
    ctx.put_string(key, N::ENCODING, expiry, &[text.as_bytes()])?;
    ctx.notify(key, Class::String, N::EVENT);
    if let Some(event) = event {
        ctx.notify(key, Class::Generic, event);
    }
    log_set(ctx, key, text.as_bytes(), new);
    Ok(())
}
