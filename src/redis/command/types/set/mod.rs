//! Set commands.
//!
//! | file | content |
//! |---|---|
//! | `data` | a set as commands see it |
//! | `members` | add, remove and test members |
//! | `random` | random members |
//! | `combine` | intersections, unions, differences |
//! | `transfer` | sets in dumps and files |

mod combine;
mod data;
mod members;
mod random;
mod transfer;

use super::ValueType;
use super::member_table;
use super::transfer::{FileFormat, Parts};
use crate::command::Command;
use crate::command::db::Upkeep;
use crate::command::model::format::Kind;
use crate::command::registry::{DENYOOM, FAST, Keys, READONLY, SET, SETS_EXPIRY, WRITE};
use crate::persistence::value;
pub(super) use combine::SetOperation;

pub(super) const TYPE: ValueType = ValueType {
    kind: Kind::Set,
    file_form: FileFormat::Pieces(value::Kind::Set),
    commands: &[COMMANDS],
    upkeep: Upkeep { check: member_table::check, ..super::packed::UPKEEP },
    encoding: |object| data::encoding(object.header()),
    element_bytes: super::collection_bytes,
    export: transfer::export,
    importer: || Parts::importer(transfer::import),
};

const FIRST_TWO: Keys = Keys::Range { first: 1, last: 2, step: 1 };

#[rustfmt::skip]
const COMMANDS: &[Command] = &[
    Command::new("sadd", members::sadd, "key (member)+", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(SET, "1.0.0", "O(members)", "Adds members to a set.").key_flags(&["RW insert"]),
    Command::new("scard", members::scard, "key", Keys::FIRST, READONLY | FAST)
        .docs(SET, "1.0.0", "O(1)", "Counts the members of a set.").key_flags(&["RO"]),
    Command::new("sdiff", |ctx, args, out| combine::answer(ctx, SetOperation::Difference, args, out), "(key)+", Keys::ALL, READONLY)
        .docs(SET, "1.0.0", "O(members of all sets)", "Returns the members that only the first set contains.")
        .tips(&["nondeterministic_output_order"]),
    Command::new("sdiffstore", |ctx, args, out| combine::store(ctx, SetOperation::Difference, args, out), "destination (key)+", Keys::ALL, WRITE | DENYOOM)
        .docs(SET, "1.0.0", "O(members of all sets)", "Stores the members that only the first set contains.")
        .key_flags(&["OW update", "RO access"]),
    Command::new("sinter", |ctx, args, out| combine::answer(ctx, SetOperation::Intersection, args, out), "(key)+", Keys::ALL, READONLY)
        .docs(SET, "1.0.0", "O(members of the smallest set * sets)", "Returns the members common to all given sets.")
        .tips(&["nondeterministic_output_order"]),
    Command::new("sintercard", combine::sintercard, "numkeys (key)+ [LIMIT limit]", Keys::Counted(1), READONLY)
        .docs(SET, "7.0.0", "O(members of the smallest set * sets)", "Counts the members common to all given sets."),
    Command::new("sinterstore", |ctx, args, out| combine::store(ctx, SetOperation::Intersection, args, out), "destination (key)+", Keys::ALL, WRITE | DENYOOM | SETS_EXPIRY)
        .docs(SET, "1.0.0", "O(members of the smallest set * sets)", "Stores the members common to all given sets.")
        .key_flags(&["RW update", "RO access"]),
    Command::new("sismember", members::sismember, "key member", Keys::FIRST, READONLY | FAST)
        .docs(SET, "1.0.0", "O(1)", "Checks whether a set contains a member.").key_flags(&["RO"]),
    Command::new("smembers", members::smembers, "key", Keys::FIRST, READONLY)
        .docs(SET, "1.0.0", "O(members of the set)",
            "Returns every member of a set.").tips(&["nondeterministic_output_order"]),
    Command::new("smismember", members::smismember, "key (member)+", Keys::FIRST, READONLY | FAST)
        .docs(SET, "6.2.0", "O(members)", "Checks which of the given members a set contains."),
    Command::new("smove", members::smove, "source destination member", FIRST_TWO, WRITE | FAST)
        .docs(SET, "1.0.0", "O(1)",
            "Transfers a member between two sets.").key_flags(&["RW access delete", "RW insert"]),
    Command::new("spop", random::spop, "key [count]", Keys::FIRST, WRITE | FAST)
        .docs(SET, "1.0.0", "O(members returned)", "Pops random members from a set.")
        .key_flags(&["RW access delete"]).tips(&["nondeterministic_output"]),
    Command::new("srandmember", random::srandmember, "key [count]", Keys::FIRST, READONLY)
        .docs(SET, "1.0.0", "O(members returned)",
            "Returns random members of a set.").tips(&["nondeterministic_output"]),
    Command::new("srem", members::srem, "key (member)+", Keys::FIRST, WRITE | FAST)
        .docs(SET, "1.0.0", "O(members)", "Removes members from a set.").key_flags(&["RW delete"]),
    Command::new("sscan", |ctx, args, out| member_table::scan(ctx, args, out, data::open_table), "key cursor [MATCH pattern] [COUNT count]", Keys::FIRST, READONLY)
        .docs(SET, "2.8.0", "O(1) per call",
            "Returns the next page of a set's members.").tips(&["nondeterministic_output"]),
    Command::new("sunion", |ctx, args, out| combine::answer(ctx, SetOperation::Union, args, out), "(key)+", Keys::ALL, READONLY)
        .docs(SET, "1.0.0", "O(members of all sets)", "Returns the members found in any of the given sets.")
        .tips(&["nondeterministic_output_order"]),
    Command::new("sunionstore", |ctx, args, out| combine::store(ctx, SetOperation::Union, args, out), "destination (key)+", Keys::ALL, WRITE | DENYOOM)
        .docs(SET, "1.0.0", "O(members of all sets)", "Stores the members found in any of the given sets.")
        .key_flags(&["OW update", "RO access"]),
];
