//! Redis snapshots (RDB): point-in-time files of all databases, and `DUMP` payloads.
//!
//! | file | content |
//! |---|---|
//! | `format` | the format |
//! | `input` | reads a file sequentially, tracking its offset and checksum |
//! | `read` | parses RDB files and `DUMP` payloads |
//! | `parallel` | reads a file on a background thread |
//! | `body`, `stream`, `packed`, `lzf` | read values in every encoding that Redis and its forks use |
//! | `module` | reads and writes module values |
//! | `write`, `save` | encode a snapshot, and write the file |
//! | `strings` | string-map snapshots for applications |
//!
//! **Limits:** a string, or a packed part of a collection, is read into memory as a whole. All other data is streamed.

pub mod format;
pub mod module;

mod body;
mod input;
mod lzf;
mod packed;
mod parallel;
mod read;
mod save;
mod stream;
mod strings;
#[cfg(test)]
mod tests;
mod write;

pub use body::Give;
pub use input::{Input, ReadAt};
pub use parallel::read_beside;
pub use read::{is_whole, open, payload_kind, read_file, read_front, read_libraries, read_opened, read_payload};
pub use read::{payload_module, read_module_payload};
pub(crate) use read::{payload_module_or_array, payload_version, read_payload_as};
pub use save::{SaveOptions, Saver, Sink};
pub use strings::{DatabaseData, load_strings, save_strings};
pub use write::{Body, end_payload, put_about, put_database, put_library, put_string};
