//! Hash commands.
//!
//! | file | content |
//! |---|---|
//! | `data` | a hash as commands see it |
//! | `expire` | expiry of fields |
//! | `fields` | fields and values |
//! | `numbers` | add to a value |
//! | `random` | random fields |
//! | `transfer` | hashes in dumps and files |
//! | `with_expiry` | set or read fields, and change their expiry in the same step |

mod data;
mod expire;
mod fields;
mod numbers;
mod random;
mod transfer;
mod with_expiry;

pub(in crate::command) use data::value_of;
pub(in crate::command) use transfer::log_fields;

use super::ValueType;
use super::member_table;
use super::transfer::{FileFormat, Parts};
use crate::command::Command;
use crate::command::db::Upkeep;
use crate::command::model::expiry::When;
use crate::command::model::format::Kind;
use crate::command::registry::{DENYOOM, FAST, HASH, Keys, READONLY, WRITE};
use crate::persistence::value;

pub(super) const TYPE: ValueType = ValueType {
    kind: Kind::Hash,
    file_form: FileFormat::Pieces(value::Kind::Hash),
    commands: &[COMMANDS],
    upkeep: Upkeep { remove_due_fields: data::remove_due_fields, check: member_table::check, ..super::packed::UPKEEP },
    encoding: |object| data::encoding(object.header()),
    element_bytes: super::collection_bytes,
    export: transfer::export,
    importer: || Parts::importer(transfer::import),
};

#[rustfmt::skip]
const COMMANDS: &[Command] = &[
    Command::new("hdel", fields::hdel, "key (field)+", Keys::FIRST, WRITE | FAST)
        .docs(HASH, "2.0.0", "O(fields)", "Deletes fields from a hash.").key_flags(&["RW delete"]),
    Command::new("hexists", fields::hexists, "key field", Keys::FIRST, READONLY | FAST)
        .docs(HASH, "2.0.0", "O(1)", "Checks whether a hash has a field.").key_flags(&["RO"]),
    Command::new("hexpire", |ctx, args, out| expire::expire(ctx, When::InSeconds, args, out), "key seconds [NX|XX|GT|LT] (FIELDS numfields:integer (field)+)", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "7.4.0", "O(fields)", "Sets the time to live of hash fields in seconds."),
    Command::new("hexpireat", |ctx, args, out| expire::expire(ctx, When::AtSeconds, args, out), "key unix-time-seconds [NX|XX|GT|LT] (FIELDS numfields:integer (field)+)", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "7.4.0", "O(fields)", "Makes hash fields expire at a Unix time in seconds."),
    Command::new("hexpiretime", |ctx, args, out| expire::answer(ctx, When::AtSeconds, args, out), "key (FIELDS numfields:integer (field)+)", Keys::FIRST, READONLY | FAST)
        .docs(HASH, "7.4.0", "O(fields)", "Returns the Unix times in seconds at which hash fields expire."),
    Command::new("hget", fields::hget, "key field", Keys::FIRST, READONLY | FAST)
        .docs(HASH, "2.0.0", "O(1)", "Returns the value of one hash field."),
    Command::new("hgetall", |ctx, args, out| fields::reply_all(ctx, args,true, true, out), "key", Keys::FIRST, READONLY)
        .docs(HASH, "2.0.0", "O(fields of the hash)",
            "Returns every field of a hash with its value.").tips(&["nondeterministic_output_order"]),
    Command::new("hgetdel", with_expiry::hgetdel, "key (FIELDS numfields:integer (field)+)", Keys::FIRST, WRITE | FAST)
        .docs(HASH, "8.0.0", "O(fields)",
            "Deletes hash fields and returns their values.").key_flags(&["RW access delete"]),
    Command::new("hgetex", with_expiry::hgetex, "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] \
        (FIELDS numfields:integer (field)+)", Keys::FIRST, WRITE | FAST)
        .docs(HASH, "8.0.0", "O(fields)",
            "Returns the values of hash fields and can change their expiry.").key_flags(&["RW access update"]),
    Command::new("hincrby", numbers::hincrby, "key field increment", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "2.0.0", "O(1)", "Adds an integer to a hash field.").key_flags(&["RW access update"]),
    Command::new("hincrbyfloat", numbers::hincrbyfloat, "key field increment:double", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "2.6.0", "O(1)", "Adds a floating-point number to a hash field.").key_flags(&["RW access update"]),
    Command::new("hkeys", |ctx, args, out| fields::reply_all(ctx, args,true, false, out), "key", Keys::FIRST, READONLY)
        .docs(HASH, "2.0.0", "O(fields of the hash)",
            "Returns the field names of a hash.").tips(&["nondeterministic_output_order"]),
    Command::new("hlen", fields::hlen, "key", Keys::FIRST, READONLY | FAST)
        .docs(HASH, "2.0.0", "O(1)", "Counts the fields of a hash.").key_flags(&["RO"]),
    Command::new("hmget", fields::hmget, "key (field)+", Keys::FIRST, READONLY | FAST)
        .docs(HASH, "2.0.0", "O(fields)", "Returns the values of several hash fields."),
    Command::new("hmset", |ctx, args, out| { fields::set_all(ctx, args)?; out.ok(); Ok(()) }, "key (field value)+", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "2.0.0", "O(fields)",
            "Sets fields of a hash and returns OK.").deprecated("4.0.0", "HSET with several fields"),
    Command::new("hpersist", expire::hpersist, "key (FIELDS numfields:integer (field)+)", Keys::FIRST, WRITE | FAST)
        .docs(HASH, "7.4.0", "O(fields)", "Clears the time to live of hash fields."),
    Command::new("hpexpire", |ctx, args, out| expire::expire(ctx, When::InMillis, args, out), "key milliseconds [NX|XX|GT|LT] (FIELDS numfields:integer (field)+)", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "7.4.0", "O(fields)", "Sets the time to live of hash fields in milliseconds."),
    Command::new("hpexpireat", |ctx, args, out| expire::expire(ctx, When::AtMillis, args, out), "key unix-time-milliseconds [NX|XX|GT|LT] (FIELDS numfields:integer (field)+)", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "7.4.0", "O(fields)", "Makes hash fields expire at a Unix time in milliseconds."),
    Command::new("hpexpiretime", |ctx, args, out| expire::answer(ctx, When::AtMillis, args, out), "key (FIELDS numfields:integer (field)+)", Keys::FIRST, READONLY | FAST)
        .docs(HASH, "7.4.0", "O(fields)", "Returns the Unix times in milliseconds at which hash fields expire."),
    Command::new("hpttl", |ctx, args, out| expire::answer(ctx, When::InMillis, args, out), "key (FIELDS numfields:integer (field)+)", Keys::FIRST, READONLY | FAST)
        .docs(HASH, "7.4.0", "O(fields)",
            "Returns the remaining time to live of hash fields in milliseconds.").tips(&["nondeterministic_output"]),
    Command::new("hrandfield", random::hrandfield, "key [count [WITHVALUES]]", Keys::FIRST, READONLY)
        .docs(HASH, "6.2.0", "O(fields returned)",
            "Returns random fields of a hash.").tips(&["nondeterministic_output"]),
    Command::new("hscan", |ctx, args, out| member_table::scan(ctx, args, out, data::read_table), "key cursor [MATCH pattern] [COUNT count] [NOVALUES]", Keys::FIRST, READONLY)
        .docs(HASH, "2.8.0", "O(1) per call",
            "Returns the next page of a hash's fields and values.").tips(&["nondeterministic_output"]),
    Command::new("hset", |ctx, args, out| { out.integer(fields::set_all(ctx, args)?); Ok(()) }, "key (field value)+", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "2.0.0", "O(fields)", "Sets fields of a hash and returns how many are new."),
    Command::new("hsetex", with_expiry::hsetex, "key [NX|XX] [FNX|FXX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | \
        KEEPTTL] (FIELDS numfields:integer (field value)+)", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "8.0.0", "O(fields)", "Sets fields of a hash, with an optional condition and expiry."),
    Command::new("hsetnx", fields::hsetnx, "key field value", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "2.0.0", "O(1)", "Sets a hash field unless it exists.").key_flags(&["RW insert"]),
    Command::new("hstrlen", fields::hstrlen, "key field", Keys::FIRST, READONLY | FAST)
        .docs(HASH, "3.2.0", "O(1)", "Returns the size of a hash field's value in bytes.").key_flags(&["RO"]),
    Command::new("httl", |ctx, args, out| expire::answer(ctx, When::InSeconds, args, out), "key (FIELDS numfields:integer (field)+)", Keys::FIRST, READONLY | FAST)
        .docs(HASH, "7.4.0", "O(fields)",
            "Returns the remaining time to live of hash fields in seconds.").tips(&["nondeterministic_output"]),
    Command::new("hvals", |ctx, args, out| fields::reply_all(ctx, args,false, true, out), "key", Keys::FIRST, READONLY)
        .docs(HASH, "2.0.0", "O(fields of the hash)",
            "Returns the value of every field of a hash.").tips(&["nondeterministic_output_order"]),
];
