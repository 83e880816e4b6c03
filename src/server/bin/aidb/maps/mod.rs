//! The commands for typed maps: `aidb maps`, `export-map`, `import-map`, and `get` and `scan` with `--map`.
//!
//! | File | Purpose |
//! |---|---|
//! | `read`, `import` | the commands |
//! | `lines` | entries and headers as JSON lines |
//! | `key_type`, `timestamp` | typed keys and `Plain` values as JSON |
//! | `json` | splitting JSON text without changing its numbers |

mod import;
mod json;
mod key_type;
mod lines;
mod read;
mod timestamp;

pub(crate) use import::{IMPORT_HELP, Import, import};
pub(crate) use read::{EXPORT_HELP, LIST_HELP, MapReader, export, list};

fn error_text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
