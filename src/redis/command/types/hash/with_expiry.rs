//! Commands that set or read fields, and change their expiry or remove them in the same step: `HSETEX`, `HGETEX`,
//! `HGETDEL`.
//!
//! Options may appear before or after the fields.
//!
//! Source: the replies of Redis 8.8, and of Valkey 9.1 for `NX` and `XX`.

use super::data::Hash;
use super::expire::{NOT_POSITIVE, fields, log_expiry, save_expiry, time};
use crate::command::db::{Class, Ctx};
use crate::command::model::arguments::Arguments;
use crate::command::model::expiry::When;
use crate::command::model::number::parse_integer;
use crate::command::model::propagation::words;
use crate::command::types::member_table::MemberChange;
use crate::command::types::member_table::format::Cell;
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;
use std::collections::BTreeMap;

/// How a command changes its fields' expiry.
#[derive(Clone, Copy)]
enum FieldExpiry {
    Keep,
    Persist,
    At(u64),
}

/// Parsed `HSETEX` or `HGETEX` arguments.
struct Request<'r, 'a> {
    /// Field names for `HGETEX`, or alternating names and values for `HSETEX`.
    items: &'r [&'a [u8]],
    expiry: Option<FieldExpiry>,
    /// The `XX`/`NX` condition on the key, and the `FXX`/`FNX` condition on the fields.
    key_exists: Option<bool>,
    fields_exist: Option<bool>,
}

impl<'r, 'a> Request<'r, 'a> {
    /// Parses the arguments after the key, for `HSETEX` if `is_hsetex` is true and otherwise for `HGETEX`.
    fn parse(ctx: &Ctx<'_>, args: &'r [&'a [u8]], is_hsetex: bool) -> Result<Request<'r, 'a>, Failure> {
        let mut request = Request { items: &[], expiry: None, key_exists: None, fields_exist: None };
        let ttl_flag = if is_hsetex { "KEEPTTL" } else { "PERSIST" };
        let reject_repeat = |is_repeated: bool, names: &str| match is_repeated {
            // Valkey applies the last of any repeated options, but replicates all of them.
            true if !ctx.source().is_replayed() => {
                Err(Failure::Message(format!("ERR Only one of {names} arguments can be specified")))
            }
            _ => Ok(()),
        };

        let mut rest = Arguments(args);
        while let Some(name) = rest.word() {
            let is = |wanted: &str| name.eq_ignore_ascii_case(wanted.as_bytes());
            let when = When::from_option(name);
            if is("fields") {
                if !request.items.is_empty() {
                    return Err(Failure::Text("ERR FIELDS keyword specified multiple times"));
                }
                let count = parse_integer(rest.word().ok_or_else(|| Failure::arity(ctx.command))?);
                let count = count.filter(|count| (1..=i32::MAX.into()).contains(count));
                let count = count.ok_or(Failure::Text("ERR invalid number of fields"))? as u64;
                let items = rest.take(if is_hsetex { 2 * count } else { count });
                request.items = items.ok_or(Failure::Text("ERR wrong number of arguments"))?;
            } else if when.is_some() || is(ttl_flag) {
                if request.expiry.is_some() {
                    reject_repeat(true, &format!("EX, PX, EXAT, PXAT or {ttl_flag}"))?;
                }
                request.expiry = Some(match when {
                    None if is_hsetex => FieldExpiry::Keep,
                    None => FieldExpiry::Persist,
                    Some(when) => {
                        FieldExpiry::At(time(ctx, when, rest.word().ok_or(Failure::Text("ERR missing expire time"))?)?)
                    }
                });
            } else if is_hsetex && (is("fnx") || is("fxx")) {
                reject_repeat(request.fields_exist.replace(is("fxx")).is_some(), "FXX or FNX")?;
            } else if is_hsetex && (is("nx") || is("xx")) {
                reject_repeat(request.key_exists.replace(is("xx")).is_some(), "XX or NX")?;
            } else {
                return Err(Failure::Message(format!("ERR unknown argument: {}", String::from_utf8_lossy(name))));
            }
        }
        if request.items.is_empty() { Err(Failure::Text("ERR missing FIELDS argument")) } else { Ok(request) }
    }

    /// Returns whether the hash satisfies the `NX`/`XX` and `FNX`/`FXX` conditions.
    fn conditions_hold(&self, ctx: &Ctx<'_>, hash: Option<&Hash<'_>>) -> Result<bool, Failure> {
        if let Some(wanted) = self.fields_exist {
            for field in self.items.iter().step_by(2) {
                if hash.map_or(Ok(None), |hash| hash.find(ctx, field, |_| ()))?.is_some() != wanted {
                    return Ok(false);
                }
            }
        }
        Ok(self.key_exists.is_none_or(|wanted| wanted == hash.is_some()))
    }
}

pub(super) fn hsetex(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let key = args[1];
    let request = Request::parse(ctx, &args[2..], true)?;
    let hash = Hash::open(ctx, key)?;
    let is_allowed = request.conditions_hold(ctx, hash.as_ref())?;
    out.integer(i64::from(is_allowed));
    ctx.propagate_nothing();
    if !is_allowed {
        return Ok(());
    }

    let mut hash = hash.unwrap_or_else(|| Hash::new(key));
    let pairs = request.items.as_chunks::<2>().0;
    let mut expiring = BTreeMap::<u64, Vec<&[u8]>>::new();
    let is_past = matches!(request.expiry, Some(FieldExpiry::At(at)) if at <= ctx.now_ms);
    for [field, value] in pairs {
        hash.update(ctx, field, |old| {
            let expiry = match request.expiry {
                Some(FieldExpiry::Keep) => old.and_then(|old| old.expiry),
                Some(FieldExpiry::At(at)) => Some(at),
                Some(FieldExpiry::Persist) | None => None,
            };
            if let Some(at) = expiry {
                expiring.entry(at).or_default().push(field);
            }
            Ok(if is_past { MemberChange::Remove } else { MemberChange::Put(Cell { value, expiry }) })
        })?;
    }

    ctx.count_changes(pairs.len() as u64);
    ctx.notify(key, Class::Hash, "hset");
    if !is_past {
        ctx.propagate_as(&words(b"HSET", key, request.items.iter().copied()));
    }
    if let Some(FieldExpiry::At(at)) = request.expiry {
        return save_expiry(ctx, Some(hash), key, Some(at), &expiring[&at]);
    }

    for (at, fields) in &expiring {
        log_expiry(ctx, key, Some(*at), fields);
    }
    hash.save(ctx)
}

pub(super) fn hgetex(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let hash = Hash::open(ctx, args[1])?;
    let request = Request::parse(ctx, &args[2..], false)?;
    get_and_update_expiry(ctx, hash, args[1], request.items, request.expiry.unwrap_or(FieldExpiry::Keep), out)
}

pub(super) fn hgetdel(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let hash = Hash::open(ctx, args[1])?;
    let fields = fields(ctx, &args[2..], NOT_POSITIVE)?;
    get_and_update_expiry(ctx, hash, args[1], fields, FieldExpiry::At(0), out)
}

/// Replies with each field's value and updates its expiry. An expiry in the past deletes the field.
fn get_and_update_expiry(
    ctx: &mut Ctx<'_>,
    mut hash: Option<Hash<'_>>,
    key: &[u8],
    fields: &[&[u8]],
    expiry: FieldExpiry,
    out: &mut Encoder,
) -> Outcome {
    let now_ms = ctx.now_ms;
    let mut changed = Vec::new();
    out.array(fields.len());
    for field in fields {
        let Some(hash) = &mut hash else {
            out.null();
            continue;
        };
        hash.update(ctx, field, |old| {
            let Some(old) = old else {
                out.null();
                return Ok(MemberChange::Keep);
            };
            out.bulk(old.value);
            let change = match expiry {
                FieldExpiry::At(at) if at <= now_ms => MemberChange::Remove,
                FieldExpiry::At(at) => MemberChange::Expire(Some(at)),
                FieldExpiry::Persist if old.expiry.is_some() => MemberChange::Expire(None),
                _ => return Ok(MemberChange::Keep),
            };
            changed.push(*field);
            Ok(change)
        })?;
    }
    let at = if let FieldExpiry::At(at) = expiry { Some(at) } else { None };
    ctx.count_changes(changed.len() as u64);
    save_expiry(ctx, hash, key, at, &changed)
}
