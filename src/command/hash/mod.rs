//! The commands on hashes.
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

pub(super) use data::{encoding, remove_due_fields, value_of};
pub(super) use transfer::{log_fields, take, tell};

use super::expire::When;
use super::registry::{DENYOOM, FAST, HASH, Keys, READONLY, WRITE};
use super::{Command, member_table};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("hdel", fields::hdel, "key (field)+", Keys::FIRST, WRITE | FAST)
        .docs(HASH, "2.0.0", "O(fields)", "Removes fields.").key_flags(&["RW delete"]),
    Command::new("hexists", fields::hexists, "key field", Keys::FIRST, READONLY | FAST)
        .docs(HASH, "2.0.0", "O(1)", "Tells whether a field exists.").key_flags(&["RO"]),
    Command::new("hexpire", |ctx, args, out| expire::expire(ctx, When::InSeconds, args, out), "key seconds [NX|XX|GT|LT] (FIELDS numfields:integer (field)+)", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "7.4.0", "O(fields)", "Lets fields expire after some seconds."),
    Command::new("hexpireat", |ctx, args, out| expire::expire(ctx, When::AtSeconds, args, out), "key unix-time-seconds [NX|XX|GT|LT] (FIELDS numfields:integer (field)+)", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "7.4.0", "O(fields)", "Lets fields expire at a time in seconds."),
    Command::new("hexpiretime", |ctx, args, out| expire::tell(ctx, When::AtSeconds, args, out), "key (FIELDS numfields:integer (field)+)", Keys::FIRST, READONLY | FAST)
        .docs(HASH, "7.4.0", "O(fields)", "Tells the times, in seconds, when fields expire."),
    Command::new("hget", fields::hget, "key field", Keys::FIRST, READONLY | FAST)
        .docs(HASH, "2.0.0", "O(1)", "Tells the value of a field."),
    Command::new("hgetall", |ctx, args, out| fields::tell_all(ctx, args, (true, true), out), "key", Keys::FIRST, READONLY)
        .docs(HASH, "2.0.0", "O(fields of the hash)", "Tells all fields with their values.").tips(&["nondeterministic_output_order"]),
    Command::new("hgetdel", with_expiry::hgetdel, "key (FIELDS numfields:integer (field)+)", Keys::FIRST, WRITE | FAST)
        .docs(HASH, "8.0.0", "O(fields)", "Tells the values of fields and removes them.").key_flags(&["RW access delete"]),
    Command::new("hgetex", with_expiry::hgetex, "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] \
        (FIELDS numfields:integer (field)+)", Keys::FIRST, WRITE | FAST)
        .docs(HASH, "8.0.0", "O(fields)", "Tells the values of fields and changes when they expire.").key_flags(&["RW access update"]),
    Command::new("hincrby", numbers::hincrby, "key field increment", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "2.0.0", "O(1)", "Adds to the number in a field.").key_flags(&["RW access update"]),
    Command::new("hincrbyfloat", numbers::hincrbyfloat, "key field increment:double", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "2.6.0", "O(1)", "Adds to the number in a field, with a fraction.").key_flags(&["RW access update"]),
    Command::new("hkeys", |ctx, args, out| fields::tell_all(ctx, args, (true, false), out), "key", Keys::FIRST, READONLY)
        .docs(HASH, "2.0.0", "O(fields of the hash)", "Names all fields.").tips(&["nondeterministic_output_order"]),
    Command::new("hlen", fields::hlen, "key", Keys::FIRST, READONLY | FAST)
        .docs(HASH, "2.0.0", "O(1)", "Counts the fields.").key_flags(&["RO"]),
    Command::new("hmget", fields::hmget, "key (field)+", Keys::FIRST, READONLY | FAST)
        .docs(HASH, "2.0.0", "O(fields)", "Tells the values of several fields."),
    Command::new("hmset", |ctx, args, out| { fields::set_all(ctx, args)?; out.ok(); Ok(()) }, "key (field value)+", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "2.0.0", "O(fields)", "Sets fields.").deprecated("4.0.0", "HSET with several fields"),
    Command::new("hpersist", expire::hpersist, "key (FIELDS numfields:integer (field)+)", Keys::FIRST, WRITE | FAST)
        .docs(HASH, "7.4.0", "O(fields)", "Keeps fields from expiring."),
    Command::new("hpexpire", |ctx, args, out| expire::expire(ctx, When::InMillis, args, out), "key milliseconds [NX|XX|GT|LT] (FIELDS numfields:integer (field)+)", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "7.4.0", "O(fields)", "Lets fields expire after some milliseconds."),
    Command::new("hpexpireat", |ctx, args, out| expire::expire(ctx, When::AtMillis, args, out), "key unix-time-milliseconds [NX|XX|GT|LT] (FIELDS numfields:integer (field)+)", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "7.4.0", "O(fields)", "Lets fields expire at a time in milliseconds."),
    Command::new("hpexpiretime", |ctx, args, out| expire::tell(ctx, When::AtMillis, args, out), "key (FIELDS numfields:integer (field)+)", Keys::FIRST, READONLY | FAST)
        .docs(HASH, "7.4.0", "O(fields)", "Tells the times, in milliseconds, when fields expire."),
    Command::new("hpttl", |ctx, args, out| expire::tell(ctx, When::InMillis, args, out), "key (FIELDS numfields:integer (field)+)", Keys::FIRST, READONLY | FAST)
        .docs(HASH, "7.4.0", "O(fields)", "Tells how many milliseconds fields have left.").tips(&["nondeterministic_output"]),
    Command::new("hrandfield", random::hrandfield, "key [count [WITHVALUES]]", Keys::FIRST, READONLY)
        .docs(HASH, "6.2.0", "O(fields told)", "Tells fields picked by chance.").tips(&["nondeterministic_output"]),
    Command::new("hscan", |ctx, args, out| member_table::scan(ctx, args, out, data::read_table), "key cursor [MATCH pattern] [COUNT count] [NOVALUES]", Keys::FIRST, READONLY)
        .docs(HASH, "2.8.0", "O(1) a call", "Lists fields with their values, some with each call.").tips(&["nondeterministic_output"]),
    Command::new("hset", |ctx, args, out| { out.integer(fields::set_all(ctx, args)?); Ok(()) }, "key (field value)+", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "2.0.0", "O(fields)", "Sets fields."),
    Command::new("hsetex", with_expiry::hsetex, "key [NX|XX] [FNX|FXX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | \
        KEEPTTL] (FIELDS numfields:integer (field value)+)", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "8.0.0", "O(fields)", "Sets fields; options say when, and for how long."),
    Command::new("hsetnx", fields::hsetnx, "key field value", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "2.0.0", "O(1)", "Sets a field unless it exists.").key_flags(&["RW insert"]),
    Command::new("hstrlen", fields::hstrlen, "key field", Keys::FIRST, READONLY | FAST)
        .docs(HASH, "3.2.0", "O(1)", "Tells how many bytes the value of a field has.").key_flags(&["RO"]),
    Command::new("httl", |ctx, args, out| expire::tell(ctx, When::InSeconds, args, out), "key (FIELDS numfields:integer (field)+)", Keys::FIRST, READONLY | FAST)
        .docs(HASH, "7.4.0", "O(fields)", "Tells how many seconds fields have left.").tips(&["nondeterministic_output"]),
    Command::new("hvals", |ctx, args, out| fields::tell_all(ctx, args, (false, true), out), "key", Keys::FIRST, READONLY)
        .docs(HASH, "2.0.0", "O(fields of the hash)", "Tells the values of all fields.").tips(&["nondeterministic_output_order"]),
];
