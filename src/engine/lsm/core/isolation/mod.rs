//! Transaction isolation: read sets, locks, and the conflict detection that the commit leader runs.
//!
//! | File | Purpose |
//! |---|---|
//! | `read_set` | the keys and ranges that a transaction has read |
//! | `validation`, `recent_commits` | conflict detection; the newest commits |
//! | `locks`, `held_locks` | the engine's lock table, and the locks held by one transaction |
//! | `reservations` | holding up the writers that starve a transaction |

pub(in crate::lsm) mod held_locks;
pub(in crate::lsm) mod locks;
pub(in crate::lsm) mod read_set;
pub(in crate::lsm) mod recent_commits;
pub(in crate::lsm) mod reservations;
pub(in crate::lsm) mod validation;

use crate::base::Error;
use crate::lsm::data::batch::format::DEFAULT_KEYSPACE;
use crate::lsm::versions::tree::Tree;

/// Maximum number of key bytes shown in an error message.
const SHOWN_BYTES_MAX: usize = 40;

/// Formats a key and its keyspace for an error message, truncating long keys.
fn describe_key(key: &[u8], tree: &Tree) -> String {
    let head = key[..key.len().min(SHOWN_BYTES_MAX)].escape_ascii();
    let suffix = if key.len() > SHOWN_BYTES_MAX { format!("... ({} bytes)", key.len()) } else { String::new() };
    match tree.id {
        DEFAULT_KEYSPACE => format!("key \"{head}\"{suffix}"),
        _ => format!("key \"{head}\"{suffix} of keyspace {:?}", tree.name),
    }
}

pub(in crate::lsm) fn too_large(bytes: usize, bytes_max: usize) -> Error {
    Error::invalid_argument(format_args!(
        "the transaction's reads and writes would take {bytes} bytes, but TransactionOptions::bytes_max is \
         {bytes_max}"
    ))
}
