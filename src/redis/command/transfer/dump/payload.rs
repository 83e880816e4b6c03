//! `DUMP` and `RESTORE`: serializes values in the Redis-compatible payload format.
//!
//! Source: `cluster.c` of Redis 7.0, for the order of checks and the error texts.

use super::{Receiver, ValueBuilder, export};
use crate::command::db::{Class, Ctx, Use, damaged};
use crate::command::model::arguments::Arguments;
use crate::command::model::module_settings::ForeignType;
use crate::command::model::number::{integer, unsigned};
use crate::command::model::propagation::words;
use crate::command::registry::tags::{COLLECTS, tagged};
use crate::command::registry::{DENYOOM, GENERIC, Keys, READONLY, SETS_EXPIRY, WRITE, acl};
use crate::command::types::hash;
use crate::command::types::transfer::import_bytes_max;
use crate::command::{Command, Failure, Outcome};
use crate::persistence::rdb::module::Field;
use crate::persistence::rdb::{self, format::VERSION_CHECKED};
use crate::persistence::value::{Piece, PieceError, Shape};
use crate::resp::Encoder;
use aidb_engine::base::{ErrorKind, Result};

#[rustfmt::skip]
pub(in crate::command) const COMMANDS: &[Command] = &[
    tagged(COLLECTS, Command::new("dump", dump, "key", Keys::FIRST, READONLY))
        .docs(GENERIC, "2.6.0", "O(bytes of the value)", "Serializes a key's value for RESTORE.")
        .key_flags(&["RO access"]).tips(&["nondeterministic_output"]),
    Command::new("restore", restore, "key ttl:integer serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds:integer] [FREQ frequency:integer]", Keys::FIRST, WRITE | DENYOOM | SETS_EXPIRY)
        .docs(GENERIC, "2.6.0", "O(bytes of the value)", "Creates a key from the output of DUMP.")
        .categories(acl::DANGEROUS | acl::KEYSPACE).key_flags(&["OW update"]),
];

/// Serializes a value into a `DUMP` payload.
struct Payload {
    out: Vec<u8>,
    compresses: bool,
    body: Option<rdb::Body>,
}

impl Receiver for Payload {
    fn begin(&mut self, shape: Shape) {
        self.body = Some(rdb::Body::of_payload(&mut self.out, shape, self.compresses));
    }

    fn field(&mut self, field: Field<'_>) -> Result<()> {
        field.put(&mut self.out, None, self.compresses);
        Ok(())
    }

    fn piece(&mut self, piece: Piece<'_>) -> Result<()> {
        if let Some(body) = &mut self.body {
            body.piece(&mut self.out, piece);
        }
        Ok(())
    }
}

/// Returns a key's `DUMP` payload, or `None` if it does not exist. The simulator reads all data this way, with
/// compression disabled.
///
/// # Errors
/// Fails on a storage error.
pub fn payload_of(ctx: &mut Ctx<'_>, key: &[u8], compresses: bool) -> Result<Option<Vec<u8>>, Failure> {
    let Some(header) = ctx.header(key)? else { return Ok(None) };
    let mut payload = Payload { out: Vec::new(), compresses, body: None };
    export(ctx, key, header.kind, &mut payload)?;
    if payload.out.is_empty() {
        // The last fields of the hash have just expired.
        return Ok(None);
    }
    if payload.body.is_some_and(|body| !body.end(&mut payload.out)) {
        return Err(damaged("a value's element count does not match its elements").into());
    }
    rdb::end_payload(&mut payload.out);
    Ok(Some(payload.out))
}

fn dump(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    match payload_of(ctx, args[1], true)? {
        Some(payload) => {
            ctx.reserve(Use::Reply, payload.len())?.keep();
            out.bulk(&payload);
        }
        None => out.null(),
    }
    Ok(())
}

/// Options of `RESTORE`.
#[derive(Default)]
struct Options {
    replace: bool,
    absolute: bool,
    idle_seconds: Option<u32>,
    frequency: Option<u8>,
}

impl Options {
    fn parse(args: &[&[u8]]) -> Result<Options, Failure> {
        let mut options = Options::default();
        let mut rest = Arguments(args);
        while let Some(name) = rest.word() {
            match name.to_ascii_lowercase().as_slice() {
                b"replace" => options.replace = true,
                b"absttl" => options.absolute = true,
                b"idletime" if options.frequency.is_none() => {
                    let seconds = unsigned(rest.value()?, "ERR Invalid IDLETIME value, must be >= 0")?;
                    options.idle_seconds = Some(u32::try_from(seconds).unwrap_or(u32::MAX));
                }
                b"freq" if options.idle_seconds.is_none() => {
                    let invalid = Failure::Text("ERR Invalid FREQ value, must be >= 0 and <= 255");
                    options.frequency = Some(u8::try_from(integer(rest.value()?)?).map_err(|_| invalid)?);
                }
                _ => return Err(Failure::SYNTAX),
            }
        }
        Ok(options)
    }
}

fn restore(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let key = args[1];
    let payload = args[3];
    let options = Options::parse(&args[4..])?;
    let exists = ctx.header(key)?.is_some();
    if exists && !options.replace {
        return Err(Failure::Text("BUSYKEY Target key name already exists."));
    }

    let ttl = unsigned(args[2], "ERR Invalid TTL value, must be >= 0")?;
    if !rdb::is_whole(payload) {
        return Err(Failure::Text("ERR DUMP payload version or checksum are wrong"));
    }

    let expiry = match ttl {
        0 => None,
        ttl if options.absolute => Some(ttl),
        ttl => Some(ctx.now_ms.saturating_add(ttl)),
    };
    if exists {
        ctx.remove(key)?;
    }

    if ctx.source().is_replayed() && is_left_out(ctx, payload)? {
        if exists {
            ctx.notify(key, Class::Generic, "del");
        }
        ctx.propagate_as(&[b"DEL", key]);
        out.ok();
        return Ok(());
    }

    let is_expired = expiry.is_some_and(|expiry| expiry <= ctx.now_ms);
    let expiry = if is_expired { None } else { expiry };
    if !restore_value(ctx, key, payload, expiry)? {
        return Err(BAD_DATA);
    }

    if is_expired {
        ctx.remove(key)?;
        if exists {
            ctx.notify(key, Class::Generic, "del");
        }
        ctx.propagate_as(&[b"DEL", key]);
    } else {
        if ctx.is_logged() {
            log_restored(ctx, key, payload, expiry, &options)?;
        }
        ctx.usage().set(key, options.idle_seconds, options.frequency)?;
        ctx.notify(key, Class::Generic, "restore");
    }
    out.ok();
    Ok(())
}

/// Returns whether a replayed payload is skipped by `leave-out-types`, and counts it if so.
fn is_left_out(ctx: &Ctx<'_>, payload: &[u8]) -> Result<bool, Failure> {
    let Some(foreign) = rdb::payload_module_or_array(payload).and_then(ForeignType::of_id) else { return Ok(false) };
    if !ctx.tuning().module_settings().leaves_out(foreign) {
        return Err(Failure::Message(format!("ERR this server lacks the type of the payload; {}", foreign.advice())));
    }
    ctx.tuning().module_settings().count_left_out(foreign, 1);
    Ok(true)
}

/// Logs a restored key in a form that any replica can read, because not all servers accept each other's payloads.
fn log_restored(ctx: &mut Ctx<'_>, key: &[u8], payload: &[u8], expiry: Option<u64>, options: &Options) -> Outcome {
    let at = expiry.unwrap_or(0).to_string();
    let log = |ctx: &mut Ctx<'_>, payload: &[u8]| {
        let idle = options.idle_seconds.map(|seconds| ("IDLETIME", seconds.to_string()));
        let access_option = idle.or(options.frequency.map(|count| ("FREQ", count.to_string())));
        let access_option = access_option.iter().flat_map(|(name, number)| [name.as_bytes(), number.as_bytes()]);
        ctx.propagate_as(&words(
            b"RESTORE",
            key,
            [at.as_bytes(), payload, b"REPLACE", b"ABSTTL"].into_iter().chain(access_option),
        ));
    };

    if rdb::payload_version(payload) == Some(VERSION_CHECKED) {
        log(ctx, payload);
        return Ok(());
    }

    if ctx.header(key)?.is_none_or(|header| header.fields.is_none()) {
        if let Some(payload) = payload_of(ctx, key, true)? {
            log(ctx, &payload);
        }
        return Ok(());
    }

    // Redis and Valkey encode expiring fields differently, so log commands instead of a payload.
    ctx.propagate_as(&[b"DEL", key]);
    hash::log_fields(ctx, key)?;
    if expiry.is_some() {
        ctx.propagate_as(&[b"PEXPIREAT", key, at.as_bytes()]);
    }
    Ok(())
}

const BAD_DATA: Failure = Failure::Text("ERR Bad data format");

/// Creates a key from a payload. Returns whether the value has any content.
fn restore_value(ctx: &mut Ctx<'_>, key: &[u8], payload: &[u8], expiry: Option<u64>) -> Result<bool, Failure> {
    if let Some(id) = rdb::payload_module(payload) {
        let unknown = || Failure::Message(format!("ERR Bad data format: this server does not read the {id}"));
        return restore_module_value(ctx, key, payload, ValueBuilder::of_module(id, expiry).ok_or_else(unknown)?);
    }

    let bytes_max = import_bytes_max();
    let mut builder = ValueBuilder::new(rdb::payload_kind(payload).ok_or(BAD_DATA)?, expiry).flushing_after(bytes_max);
    let mut stepped = Ok(());
    let read = rdb::read_payload_as(payload, true, &mut |piece| {
        if builder.gather(piece) {
            builder.put(ctx, key).map_err(refusal)?;
            stepped = step(ctx, key);
            stepped.clone().map_err(refusal)?;
        }
        Ok(())
    });

    stepped?;
    match read {
        Err(error) if matches!(error.kind(), ErrorKind::Persistence { .. }) => Err(BAD_DATA),
        read => read.map_err(Failure::from),
    }?;
    builder.end(ctx, key).map_err(|failure| match failure {
        Failure::Text(_) => BAD_DATA,
        failure => failure,
    })
}

/// Takes a step in a value that is being restored.
fn step(ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
    let split = ctx.header(key)?.and_then(|header| header.split);
    split.map_or(Ok(()), |(id, _)| ctx.builder().step(key, id))
}

/// Like [`restore_value`], but for a module type. Type-specific errors are returned to the client.
fn restore_module_value(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    payload: &[u8],
    mut builder: ValueBuilder,
) -> Result<bool, Failure> {
    let mut outcome = Ok(());
    let read = rdb::read_module_payload(payload, &mut |field| {
        outcome = builder.gather_field(field).and_then(|should_flush| {
            if should_flush { builder.put(ctx, key).and_then(|()| step(ctx, key)) } else { Ok(()) }
        });
        outcome.clone().map_err(refusal)
    });
    outcome?;
    read.map_err(|_| BAD_DATA)?;
    builder.end(ctx, key)
}

/// Converts a command failure into an RDB reader error.
pub(super) fn refusal(failure: Failure) -> PieceError {
    match failure {
        Failure::Store(error) => PieceError::Failed(error),
        failure => PieceError::Wrong(failure.text().into_owned()),
    }
}
