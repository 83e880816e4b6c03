//! The `cjson` library, compatible with lua-cjson 2.1, including its settings and error messages.
//!
//! A table is an array if all its keys are positive integers, and an object otherwise. An empty table is `{}`. Gaps in
//! an array are null, unless there are far more gaps than items. Numbers have 14 digits. `cjson.null` stands for null.
//! Changed settings apply until the end of the script.
//!
//! Source: the manual of lua-cjson 2.1.0.

mod read;
mod write;

use std::ffi::{CStr, c_int};
use std::sync::Arc;

use mlua::{Lua, Table, Value, Variadic};

use super::native::{Call, Natives, Outcome, bad_argument};
use super::vm::{Raised, define, number_at, type_name};
use aidb_env::Mutex;

type Args = Variadic<Value>;

/// The metatable field that makes a table encode as an array even if it is empty, as in Redis 8.
const ARRAY_FLAG: &CStr = c"__is_cjson_array";

/// Selects a numeric setting.
type Field = fn(&mut Settings) -> &mut usize;

/// The settings that scripts can change.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    /// Whether an array with more gaps than `sparse_ratio` times its items becomes an object, instead of an error. A
    /// ratio of 0 allows any gaps.
    sparse_converts: bool,
    sparse_ratio: i64,
    /// Arrays up to this length may be arbitrarily sparse.
    sparse_safe: i64,
    write_depth: usize,
    read_depth: usize,
    digits: usize,
    keep_buffer: bool,
    /// How infinity and NaN are encoded: as an error, literally, or as null.
    write_invalid: Invalid,
    read_invalid: bool,
    /// Whether decoded arrays get a metatable with [`ARRAY_FLAG`].
    flags_arrays: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Invalid {
    Refused,
    Written,
    Null,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            sparse_converts: false,
            sparse_ratio: 2,
            sparse_safe: 10,
            write_depth: 1000,
            read_depth: 1000,
            digits: 14,
            keep_buffer: true,
            write_invalid: Invalid::Refused,
            read_invalid: true,
            flags_arrays: false,
        }
    }
}

/// The `cjson` settings for one Lua state.
#[derive(Clone, Default)]
pub(super) struct Shared(Arc<Mutex<Settings>>);

impl Shared {
    /// Restores the default settings.
    pub(super) fn reset(&self) {
        *self.0.lock() = Settings::default();
    }
}

/// A partially encoded or decoded table on the Lua stack. An object's current key sits just above it.
#[derive(Clone, Copy)]
enum Open {
    Array { done: c_int, len: c_int },
    Object,
}

/// The library's working memory in one Lua state.
#[derive(Default)]
pub(super) struct State {
    pub(super) settings: Shared,
    /// The open tables. This replaces recursion, which could overflow the thread's small stack.
    open: Vec<Open>,
}

/// Prepares for an `encode` or `decode` call, and returns the current settings.
fn begin(call: &mut Call<'_>) -> Outcome<Settings> {
    call.json.open.clear();
    if call.arguments == 1 {
        Ok(*call.json.settings.0.lock())
    } else {
        Err(bad_argument(1, call.name, "expected 1 argument"))
    }
}

/// Creates the library.
pub(super) fn library(natives: &Natives<'_>, settings: &Shared) -> mlua::Result<Table> {
    let cjson = natives.library(&[("encode", write::encode), ("decode", read::decode)])?;
    cjson.raw_set("_NAME", "cjson")?;
    cjson.raw_set("_VERSION", "2.1.0")?;
    cjson.raw_set("null", Value::NULL)?;
    define_settings(natives.lua, &cjson, settings)?;
    Ok(cjson)
}

fn define_settings(lua: &Lua, cjson: &Table, settings: &Shared) -> mlua::Result<()> {
    let shared = settings.clone();
    define(lua, cjson, "encode_sparse_array", move |_, args: Args| {
        let mut settings = shared.0.lock();
        if let Some(converts) = bool_arg(&args, 1, "encode_sparse_array")? {
            settings.sparse_converts = converts;
        }
        settings.sparse_ratio = int_arg(&args, 2, "encode_sparse_array", 0, settings.sparse_ratio)?;
        settings.sparse_safe = int_arg(&args, 3, "encode_sparse_array", 0, settings.sparse_safe)?;
        Ok((settings.sparse_converts, settings.sparse_ratio, settings.sparse_safe))
    })?;

    let numbers: [(&str, Field, i64); 3] = [
        ("encode_max_depth", |settings| &mut settings.write_depth, 1000),
        ("decode_max_depth", |settings| &mut settings.read_depth, 1000),
        ("encode_number_precision", |settings| &mut settings.digits, 16),
    ];
    for (name, field, max) in numbers {
        let shared = settings.clone();
        define(lua, cjson, name, move |_, args: Args| {
            let mut settings = shared.0.lock();
            let field = field(&mut settings);
            *field = int_arg(&args, 1, name, 1, *field as i64)?.min(max) as usize;
            Ok(*field)
        })?;
    }

    let shared = settings.clone();
    define(lua, cjson, "encode_keep_buffer", move |_, args: Args| {
        let mut settings = shared.0.lock();
        settings.keep_buffer = bool_arg(&args, 1, "encode_keep_buffer")?.unwrap_or(settings.keep_buffer);
        Ok(settings.keep_buffer)
    })?;
    let shared = settings.clone();
    define(lua, cjson, "decode_invalid_numbers", move |_, args: Args| {
        let mut settings = shared.0.lock();
        settings.read_invalid = bool_arg(&args, 1, "decode_invalid_numbers")?.unwrap_or(settings.read_invalid);
        Ok(settings.read_invalid)
    })?;
    let shared = settings.clone();
    define(lua, cjson, "decode_array_with_array_mt", move |_, args: Args| {
        let mut settings = shared.0.lock();
        settings.flags_arrays = bool_arg(&args, 1, "decode_array_with_array_mt")?.unwrap_or(settings.flags_arrays);
        Ok(settings.flags_arrays)
    })?;
    let shared = settings.clone();
    define(lua, cjson, "encode_invalid_numbers", move |lua, args: Args| {
        let mut settings = shared.0.lock();
        let is_null = matches!(args.first(), Some(Value::String(word)) if *word == "null");
        if is_null {
            settings.write_invalid = Invalid::Null;
        } else if let Some(written) = bool_arg(&args, 1, "encode_invalid_numbers")? {
            settings.write_invalid = if written { Invalid::Written } else { Invalid::Refused };
        }
        Ok(match settings.write_invalid {
            Invalid::Null => Value::String(lua.create_string("null")?),
            other => Value::Boolean(other == Invalid::Written),
        })
    })
}

/// Parses a boolean argument, also accepting `on` and `off`.
fn bool_arg(args: &Args, at: usize, name: &str) -> Result<Option<bool>, Raised> {
    match args.get(at - 1) {
        None | Some(Value::Nil) => Ok(None),
        Some(Value::Boolean(value)) => Ok(Some(*value)),
        Some(Value::String(word)) if *word == "on" || *word == "off" => Ok(Some(*word == "on")),
        other => Err(Raised::argument(at, name, &format!("boolean expected, got {}", type_name(other)))),
    }
}

fn int_arg(args: &Args, at: usize, name: &str, min: i64, current: i64) -> Result<i64, Raised> {
    if matches!(args.get(at - 1), None | Some(Value::Nil)) {
        return Ok(current);
    }
    let value = number_at(args, at, name)? as i64;
    let bound = i64::from(i32::MAX);
    if (min..=bound).contains(&value) {
        return Ok(value);
    }
    Err(Raised::argument(at, name, &format!("expected integer between {min} and {bound}")))
}
