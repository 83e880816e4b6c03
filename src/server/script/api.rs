//! The `redis` table's functions, other than those in [`HostSlot`], and the host functions used by `prelude.lua`.
//!
//! Source: the scripting manual of Redis 7.4, for names and error texts.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mlua::{Lua, Table, Value, Variadic};

use super::host::HostSlot;
use super::sha1;
use super::vm::{Control, Raised, define, number_at, script_line, text_of};
use crate::table::REDIS_VERSION;
use aidb_env::Env;

type Args = Variadic<Value>;

const LEVELS: [&str; 4] = ["LOG_DEBUG", "LOG_VERBOSE", "LOG_NOTICE", "LOG_WARNING"];

/// Fills the table of host functions for the prelude.
pub(super) fn define_host(lua: &Lua, host: &Table, control: &Arc<Control>, slot: &Arc<HostSlot>) -> mlua::Result<()> {
    define(lua, host, "text", |lua, problem: Value| match problem {
        Value::Error(error) => Ok(Value::String(lua.create_string(text_of(&error).0)?)),
        other => Ok(other),
    })?;
    define(lua, host, "reveal", |lua, problem: Value| match &problem {
        Value::Error(error) => match text_of(error) {
            (text, true) => Ok(Value::Table(error_table(lua, &text)?)),
            (text, false) => Ok(Value::String(lua.create_string(text)?)),
        },
        _ => Ok(problem),
    })?;

    define(lua, host, "locate", locate)?;
    define(lua, host, "clock", |_, ()| Ok(Env::current().now().0 as f64 / 1e9))?;
    let chances = control.clone();
    define(lua, host, "random", move |_, args: Args| random(&chances, &args))?;
    let seeds = control.clone();
    define(lua, host, "randomseed", move |_, args: Args| {
        seeds.seed(number_at(&args, 1, "randomseed")? as i64 as u64);
        Ok(())
    })?;
    let state = control.clone();
    define(lua, host, "taint", move |_, ()| {
        state.is_tainted.store(true, Ordering::Relaxed);
        Ok(())
    })?;
    let state = control.clone();
    define(lua, host, "starve", move |_, ()| {
        state.is_starved.store(true, Ordering::Relaxed);
        Ok(())
    })?;
    let redis = redis(lua, control)?;
    slot.define(lua, control, &redis, host)?;
    host.raw_set("redis", redis)?;
    let loading = lua.create_table()?;
    define_log(lua, &loading)?;
    host.raw_set("loading", loading)
}

/// Creates the Lua table for an error reply.
pub(super) fn error_table(lua: &Lua, text: &[u8]) -> mlua::Result<Table> {
    let table = lua.create_table_with_capacity(0, 2)?;
    table.raw_set("err", lua.create_string(text)?)?;
    table.raw_set("ignore_error_stats_update", true)?;
    Ok(table)
}

/// Adds the position in the script to an error. Must run before the script's stack is unwound.
fn locate(lua: &Lua, problem: Value) -> Result<Table, Raised> {
    let mut text = match &problem {
        Value::Error(error) => match text_of(error) {
            (text, true) => text,
            (text, false) => [b"ERR ", &text[..]].concat(),
        },
        Value::Table(table) => match table.raw_get("err")? {
            Value::String(text) => text.as_bytes().to_vec(),
            _ => b"ERR unknown error".to_vec(),
        },
        Value::Nil => b"ERR nil".to_vec(),
        Value::Boolean(value) => format!("ERR {value}").into_bytes(),
        other => match lua.coerce_string(other.clone())? {
            Some(text) => [b"ERR ", &text.as_bytes()[..]].concat(),
            None => format!("ERR {}", other.type_name()).into_bytes(),
        },
    };
    text.truncate(1 << 16);
    let table = lua.create_table()?;
    table.raw_set("err", lua.create_string(text)?)?;
    if let Some((source, line)) = script_line(lua) {
        table.raw_set("source", source)?;
        table.raw_set("line", line)?;
    }
    Ok(table)
}

fn random(control: &Control, args: &Args) -> Result<Value, Raised> {
    let chance = control.chance();
    let bound = |at| number_at(args, at, "random").map(f64::trunc);
    let (low, high) = match args.len() {
        0 => return Ok(Value::Number(chance)),
        1 => (1.0, bound(1)?),
        2 => (bound(1)?, bound(2)?),
        _ => return Err(Raised::here("wrong number of arguments")),
    };
    if low > high {
        return Err(Raised::argument(args.len(), "random", "interval is empty"));
    }
    Ok(Value::Number((chance * (high - low + 1.0)).floor() + low))
}

fn refuse<R>(text: &str) -> Result<R, Raised> {
    Err(Raised::Reply(format!("ERR {text}").into_bytes()))
}

fn define_log(lua: &Lua, redis: &Table) -> mlua::Result<()> {
    for (level, name) in LEVELS.iter().enumerate() {
        redis.raw_set(*name, level)?;
    }
    redis.raw_set("REDIS_VERSION", REDIS_VERSION)?;
    let number = REDIS_VERSION.split('.').fold(0, |all, part| all << 8 | part.parse::<i64>().unwrap_or(0));
    redis.raw_set("REDIS_VERSION_NUM", number)?;
    define(lua, redis, "log", |lua, args: Args| {
        let [level, words @ ..] = &args[..] else {
            return refuse("redis.log() requires two arguments or more.");
        };
        if words.is_empty() {
            return refuse("redis.log() requires two arguments or more.");
        }
        let (Value::Integer(_) | Value::Number(_)) = level else {
            return refuse("First argument must be a number (log level).");
        };
        let mut text = Vec::new();
        for word in words {
            text.extend(lua.coerce_string(word.clone())?.map(|word| word.to_string_lossy()));
        }

        let text = text.join(" ");
        match number_at(&args, 1, "log")? as i64 {
            0 => tracing::trace!("script: {text}"),
            1 => tracing::debug!("script: {text}"),
            2 => tracing::info!("script: {text}"),
            3 => tracing::warn!("script: {text}"),
            _ => return refuse("Invalid debug level."),
        }
        Ok(())
    })
}

fn redis(lua: &Lua, control: &Arc<Control>) -> mlua::Result<Table> {
    let redis = lua.create_table()?;
    define_log(lua, &redis)?;
    for (name, value) in [("REPL_NONE", 0), ("REPL_AOF", 1), ("REPL_REPLICA", 2), ("REPL_SLAVE", 2), ("REPL_ALL", 3)] {
        redis.raw_set(name, value)?;
    }

    define(lua, &redis, "sha1hex", |lua, args: Args| {
        let [value] = &args[..] else { return refuse("wrong number of arguments") };
        let text = lua.coerce_string(value.clone())?;
        Ok(text.map_or_else(|| sha1::hex(b""), |text| sha1::hex(&text.as_bytes())))
    })?;
    define(lua, &redis, "error_reply", |lua, args: Args| {
        let [Value::String(text)] = &args[..] else {
            return Ok(error_table(lua, b"ERR wrong number or type of arguments")?);
        };
        let text = text.as_bytes().to_vec();
        let text = text.strip_prefix(b"-").unwrap_or(&text);
        let coded = text.contains(&b' ');
        Ok(error_table(lua, &if coded { text.to_vec() } else { [b"ERR ", text].concat() })?)
    })?;

    define(lua, &redis, "status_reply", |lua, args: Args| {
        let [Value::String(text)] = &args[..] else {
            return Ok(error_table(lua, b"ERR wrong number or type of arguments")?);
        };
        let table = lua.create_table_with_capacity(0, 1)?;
        table.raw_set("ok", text)?;
        Ok(table)
    })?;

    let protocol = control.clone();
    define(lua, &redis, "setresp", move |_, args: Args| {
        if args.len() != 1 {
            return refuse("redis.setresp() requires one argument.");
        }
        match number_at(&args, 1, "setresp")? as i64 {
            version @ (2 | 3) => protocol.resp3.store(version == 3, Ordering::Relaxed),
            _ => return refuse("RESP version must be 2 or 3."),
        }
        Ok(())
    })?;

    define(lua, &redis, "set_repl", |_, args: Args| {
        if args.len() != 1 {
            return refuse("redis.set_repl() requires two arguments.");
        }
        // All of a script's changes are always stored, so this option has no effect.
        match number_at(&args, 1, "set_repl")? as i64 {
            0..=3 => Ok(()),
            _ => refuse("Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE."),
        }
    })?;

    define(lua, &redis, "replicate_commands", |_, _: Args| Ok(true))?;
    define(lua, &redis, "breakpoint", |_, _: Args| Ok(false))?;
    define(lua, &redis, "debug", |_, _: Args| Ok(()))?;
    Ok(redis)
}
