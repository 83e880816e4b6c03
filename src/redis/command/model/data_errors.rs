//! The errors of kind [`Data`](super::failure::FailureKind::Data): the same request would succeed on other data.
//!
//! [`Failure`] cannot carry a kind, because it is an exhaustive public type and because errors pass through scripts as
//! text. So each error is declared here once, both for the command that returns it and for [`includes`], and rewording
//! it cannot change its kind. The limits of this server are not listed, since skipping a command that exceeds one would
//! lose a write that its source accepted.
//!
//! **Invariant:** if a request succeeds on some data, the errors that other data causes are listed here. **Checked by**
//! `a_request_that_can_succeed_fails_only_with_data_errors`.

use super::failure::Failure;
use aidb_engine::base::template::Template;

/// Redis error codes that always describe the data, whatever text follows.
const CODES: [&str; 5] = ["WRONGTYPE", "BUSYKEY", "BUSYGROUP", "NOGROUP", "INVALIDOBJ"];

/// The placeholder is the JSON type that the command expects.
pub(in crate::command) const JSON_NO_PATH_OF_TYPE: Template = Template("ERR Path does not exist or not {}");

macro_rules! declare {
    ($($name:ident = $text:literal;)*) => {
        $(pub(in crate::command) const $name: Failure = Failure::Text($text);)*

        // Redis returns the same error for a malformed number whether it is a stored value or an argument.
        const ALL: &[Failure] = &[Failure::NO_KEY, Failure::NOT_INTEGER, Failure::NOT_FLOAT, $($name),*];
    };
}

declare! {
    INDEX_OUT_OF_RANGE = "ERR index out of range";
    INTEGER_OVERFLOW = "ERR increment or decrement would overflow";
    FLOAT_OVERFLOW = "ERR increment would produce NaN or Infinity";
    APPLIED_INCREMENT_OVERFLOW = "ERR applied increment would overflow";
    INFINITE_VALUE = "ERR value cannot be Infinity";
    STRING_TOO_LONG = "ERR string exceeds maximum allowed size (proto-max-bulk-len)";
    CONDITION_NEEDS_STRING = "ERR Key should be of string type if conditions are specified";
    LCS_NEEDS_STRINGS = "ERR The specified keys must contain string values";
    FIELD_NOT_INTEGER = "ERR hash value is not an integer";
    FIELD_NOT_FLOAT = "ERR hash value is not a float";
    SCORE_IS_NAN = "ERR resulting score is not a number (NaN)";
    SORT_WEIGHT_NOT_FLOAT = "ERR One or more scores can't be converted into double";
    GEO_NO_MEMBER = "ERR could not decode requested zset member";
    HLL_NO_KEY = "ERR The specified key does not exist";
    HLL_NOT_SPARSE = "ERR HLL encoding is not sparse";
    STREAM_IDS_EXHAUSTED = "ERR The stream has exhausted the last possible ID, unable to add more items";
    XADD_ID_TOO_SMALL = "ERR The ID specified in XADD is equal or smaller than the target stream top item";
    XSETID_BELOW_DELETED = "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id";
    XSETID_BELOW_TOP = "ERR The ID specified in XSETID is smaller than the target stream top item";
    XSETID_BELOW_LENGTH = "ERR The entries_added specified in XSETID is smaller than the target stream length";
    XGROUP_NO_KEY =
        "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the \
         MKSTREAM option to create an empty stream automatically.";
    BLOOM_NO_KEY = "ERR not found";
    BLOOM_EXISTS = "ERR item exists";
    BLOOM_FULL = "ERR non scaling filter is full";
    BLOOM_CHUNK_MISMATCH = "ERR received bad data: pass each iterator and chunk of BF.SCANDUMP, in order";
    JSON_NO_KEY = "ERR could not perform this operation on a key that doesn't exist";
    JSON_NO_PATH = "ERR Path does not exist";
    JSON_NO_ROOT = "ERR new objects must be created at the root";
    JSON_INDEFINITE_PATH = "ERR wrong static path: a new member needs a path of single names and indexes";
    JSON_SET_OUT_OF_RANGE = "ERR array index out of range";
    JSON_INSERT_OUT_OF_RANGE = "ERR index out of bounds";
    JSON_OVERFLOW = "ERR numeric overflow";
    JSON_NOT_A_NUMBER = "ERR result is not a number";
}

/// Returns whether `reply` is one of these errors.
pub(super) fn includes(reply: &str) -> bool {
    let has_data_code = reply.split_once(' ').is_some_and(|(code, _)| CODES.contains(&code));
    has_data_code || ALL.iter().any(|error| error.text() == reply) || JSON_NO_PATH_OF_TYPE.matches(reply)
}
