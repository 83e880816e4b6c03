//! Redis module values: a type ID, then tagged fields terminated by 0. Only the module knows what the fields mean.
//!
//! The ID and tags use the RDB length encoding. Tags 1 and 2 precede a length-encoded integer, 3 a float, 4 a double
//! and 5 a string.

use super::format;
use super::input::Input;
use super::write::put_string_as;
use crate::persistence::value::{PieceError, PieceResult};
use aidb_engine::base::Result;
use aidb_engine::base::coding::{get_u32, put_u64};

const END: u64 = 0;
const SIGNED: u64 = 1;
const UNSIGNED: u64 = 2;
const FLOAT: u64 = 3;
const DOUBLE: u64 = 4;
const STRING: u64 = 5;
const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
const VERSION_BITS: u64 = 10;

/// A module type ID: a name of nine six-bit characters, followed by the encoding version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModuleId(pub(super) u64);

impl ModuleId {
    /// Placeholder for Redis 8 arrays. They are not a module type, but are passed to readers as module keys with no
    /// fields.
    pub(crate) const ARRAY: ModuleId = ModuleId::new(b"array----", 0);

    pub(crate) fn without_version(self) -> ModuleId {
        ModuleId(self.0 >> VERSION_BITS << VERSION_BITS)
    }

    /// Creates a type ID. Panics unless `name` consists only of letters, digits, `-` and `_`.
    pub const fn new(name: &[u8; 9], version: u64) -> ModuleId {
        let mut id = 0;
        let mut at = 0;
        while at < name.len() {
            let mut letter = 0;
            while ALPHABET[letter] != name[at] {
                letter += 1;
            }
            id = id << 6 | letter as u64;
            at = at + 1;
        }
        ModuleId(id << VERSION_BITS | version)
    }
}

impl std::fmt::Display for ModuleId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name: String =
            (0..9).rev().map(|at| char::from(ALPHABET[(self.0 >> (VERSION_BITS + 6 * at) & 63) as usize])).collect();
        write!(f, "module type {name} (version {})", self.0 % (1 << VERSION_BITS))
    }
}

/// A key in a snapshot whose value belongs to a module.
#[expect(missing_docs, reason = "as in `Head`")]
#[derive(Clone, Copy, Debug)]
pub struct ModuleHead<'h> {
    pub db: u64,
    pub key: &'h [u8],
    pub expiry: Option<u64>,
    pub id: ModuleId,
}

impl ModuleHead<'_> {
    /// Returns the error for an unsupported module type.
    pub(crate) fn refusal(&self) -> PieceError {
        PieceError::Wrong(self.unreadable())
    }

    /// Returns the message for an unsupported module type.
    pub(crate) fn unreadable(&self) -> String {
        let what = match self.id {
            ModuleId::ARRAY => "a Redis 8 array".to_owned(),
            id => format!("a value of the {id}"),
        };
        super::read::unreadable(self.key, &what)
    }
}

/// One field in a module value.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Field<'f> {
    /// Starts the value.
    Begin(ModuleId),
    /// An integer. Signed values are stored with the same bit pattern.
    Integer(u64),
    /// A floating-point value. Single precision is widened.
    Double(f64),
    /// A string, or the next chunk of a long string.
    Bytes {
        /// The length of the whole string.
        len: u64,
        /// This chunk's offset within the string.
        at: u64,
        /// The chunk's contents.
        part: &'f [u8],
    },
    /// Ends the value.
    End,
}

impl Field<'_> {
    /// Appends the encoded field to `out`. Pass `key` when writing a file, and `None` for a `DUMP` payload. Strings
    /// that are split into chunks are never compressed.
    pub fn put(self, out: &mut Vec<u8>, key: Option<&[u8]>, compresses: bool) {
        match self {
            Field::Begin(id) => {
                out.push(format::types::MODULE);
                if let Some(key) = key {
                    put_string_as(out, key, compresses);
                }
                format::put_len(out, id.0);
            }
            Field::Integer(number) => {
                for len in [UNSIGNED, number] {
                    format::put_len(out, len);
                }
            }
            Field::Double(number) => {
                format::put_len(out, DOUBLE);
                put_u64(out, number.to_bits());
            }
            Field::Bytes { len, at: 0, part } => {
                format::put_len(out, STRING);
                if part.len() as u64 == len {
                    return put_string_as(out, part, compresses);
                }
                format::put_len(out, len);
                out.extend_from_slice(part);
            }
            Field::Bytes { part, .. } => out.extend_from_slice(part),
            Field::End => format::put_len(out, END),
        }
    }
}

/// Reads the fields that follow the type ID.
pub(super) fn read(input: &mut Input<'_>, emit: &mut dyn FnMut(Field<'_>) -> PieceResult) -> Result<()> {
    loop {
        let offset = input.offset();
        let field = match input.len()? {
            END => return input.explain(offset, emit(Field::End)),
            SIGNED | UNSIGNED => Field::Integer(input.len()?),
            FLOAT => Field::Double(f32::from_bits(get_u32(&input.array::<4>()?, 0).expect("four bytes")).into()),
            DOUBLE => Field::Double(f64::from_bits(input.u64()?)),
            STRING => {
                input.string_in_parts(&mut |len, at, part| emit(Field::Bytes { len, at, part }))?;
                continue;
            }
            other => return Err(input.wrong(offset, format_args!("unknown module data opcode {other}"))),
        };
        input.explain(offset, emit(field))?;
    }
}
