//! Reads a whole snapshot, section by section. [`format`](mod@super::format) describes the sections.

use super::body::{self, Give};
use super::format::{self, VALKEY_VERSION, VERSION_WITH_CHECKSUM};
use super::input::Input;
use super::module::{self, Field, ModuleHead, ModuleId};
use crate::persistence::value::{Content, Head, KeyUse, Kind, PieceResult};
use aidb_engine::base::{Error, Result};
use aidb_env::{Env, File, OpenMode};
use std::path::Path;

/// The database and expiry that apply to the next key.
#[derive(Default)]
struct NextKey {
    db: u64,
    expiry: Option<u64>,
}

/// Reads the file at `path` into `content`, periodically calling `progress` with the bytes read so far and the file
/// length.
///
/// # Errors
/// [`ErrorKind::Persistence`](aidb_engine::ErrorKind::Persistence) with the offset if the file is corrupt or contains
/// unsupported data, or an I/O error. `content` will have received only part of the snapshot.
pub fn read_file(env: &Env, path: &Path, content: &mut dyn Content, progress: &mut dyn FnMut(u64, u64)) -> Result<()> {
    let (file, end) = open(env, path)?;
    read_opened(&file, path, end, content, progress)
}

/// Opens a snapshot and returns the file and its length.
///
/// # Errors
/// Any I/O error.
pub fn open(env: &Env, path: &Path) -> Result<(File, u64)> {
    let io_error = |error| Error::read(path, error);
    let file = env.disk().open(path, OpenMode::Read).map_err(io_error)?;
    let end = file.len().map_err(io_error)?;
    Ok((file, end))
}

/// Like [`read_file`], but reads an open file of length `end`.
///
/// # Errors
/// Same as [`read_file`].
pub fn read_opened(
    file: &File,
    path: &Path,
    end: u64,
    content: &mut dyn Content,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<()> {
    let read_at = |bytes: &mut [u8], at: u64| file.read_at(bytes, at);
    let mut input = Input::new(path, 0, end, &read_at);
    read_whole(&mut input, content, progress)?;
    reject_commands(&mut input)
}

/// Fails if the rest of the input has commands. Redis ignores whatever follows the checksum, but commands there are the
/// newest writes of an AOF.
fn reject_commands(input: &mut Input<'_>) -> Result<()> {
    let end = input.offset();
    let mut recent = [0; 4];
    while input.left() > 0 {
        recent = [recent[1], recent[2], recent[3], input.byte()?];
        match recent {
            [.., b'*', b'1'..=b'9'] | [.., b'#', b'T'] if input.offset() == end + 2 => {
                let what = "commands follow the snapshot: load this file as an AOF, named appendonly.aof";
                return Err(input.wrong(end, what));
            }
            // Zeros may have replaced the start of a command, so look for any argument.
            [b'\r', b'\n', b'$', b'0'..=b'9'] => {
                let what = format_args!(
                    "zeros or corrupt bytes follow the snapshot, and then commands; restore a backup, or give up the \
                     commands: copy the file, then truncate it to {end} bytes"
                );
                return Err(input.wrong(end, what));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Reads a snapshot that makes up the entire input.
pub(super) fn read_whole(
    input: &mut Input<'_>,
    content: &mut dyn Content,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<()> {
    let version = read_content(input, content, progress)?;
    // The checksum is optional before version 5.
    match input.left() {
        0 if version < VERSION_WITH_CHECKSUM => Ok(()),
        left if version < VERSION_WITH_CHECKSUM && left != 8 => {
            Err(input.wrong(input.offset(), "trailing data after the EOF marker"))
        }
        _ => read_checksum(input),
    }
}

/// Reads a snapshot that is followed by other data, leaving `input` positioned at that data.
///
/// # Errors
/// Same as [`read_file`].
pub fn read_front(input: &mut Input<'_>, content: &mut dyn Content) -> Result<()> {
    let version = read_content(input, content, &mut |_, _| ())?;
    if version >= VERSION_WITH_CHECKSUM { read_checksum(input) } else { Ok(()) }
}

/// Reads everything up to the checksum. Returns the version.
fn read_content(input: &mut Input<'_>, content: &mut dyn Content, progress: &mut dyn FnMut(u64, u64)) -> Result<u16> {
    const PROGRESS_KEYS: u64 = 1024;
    let end = input.offset() + input.left();
    let version = read_version(input)?;
    input.streams_strings = content.streams_strings();
    let mut next = NextKey::default();
    let mut keys = 0u64;
    loop {
        let offset = input.offset();
        match input.byte()? {
            format::END => {
                progress(end, end);
                return Ok(version);
            }
            format::DATABASE => {
                next.db = input.len()?;
                input.explain(offset, content.database(next.db))?;
            }
            format::EXPIRY_MILLIS => next.expiry = Some(clamp_timestamp(input.u64()? as i64)),
            format::EXPIRY_SECONDS => {
                let seconds: [u8; 4] = input.array()?;
                let seconds = aidb_engine::base::coding::get_u32(&seconds, 0).expect("four bytes") as i32;
                next.expiry = Some(clamp_timestamp(i64::from(seconds) * 1000));
            }
            format::SIZES => {
                let keys = input.len()?;
                let _expiring_keys = input.len()?;
                content.size(next.db, keys.min(input.left()));
            }
            format::SLOT => skip_lens(input, 3)?,
            format::AUX => {
                let name = input.string()?;
                let value = input.string()?;
                input.explain(offset, content.about(&name, &value))?;
            }
            format::IDLE => content
                .key_use(KeyUse { idle_seconds: Some(input.len()?.try_into().unwrap_or(u32::MAX)), frequency: None }),
            format::FREQUENCY => content.key_use(KeyUse { idle_seconds: None, frequency: Some(input.byte()?) }),
            format::LIBRARY => {
                let code = input.string()?;
                input.explain(offset, content.library(&code))?;
            }
            format::LIBRARY_DRAFT => {
                return Err(input.wrong(offset, "unsupported function format from a Redis 7.0 release candidate"));
            }
            format::MODULE_DATA => {
                let module = skip_module_data(input)?;
                input.explain(offset, content.omitted(&format!("the data that the {module} keeps beside the keys")))?;
            }
            format::KEY_DATA if input.is_valkey => {
                return Err(
                    input.wrong(offset, "Valkey was importing slots: take a new snapshot after the import finishes")
                );
            }
            format::KEY_DATA => {
                skip_key_data(input)?;
                input.explain(offset, content.omitted("the data that a module has attached to a key"))?;
            }
            encoding => {
                read_key(input, encoding, &mut next, content)?;
                keys += 1;
                if keys.is_multiple_of(PROGRESS_KEYS) {
                    progress(input.offset(), end);
                }
            }
        }
    }
}

fn skip_lens(input: &mut Input<'_>, count: usize) -> Result<()> {
    for _ in 0..count {
        input.len()?;
    }
    Ok(())
}

fn skip_bytes(input: &mut Input<'_>, count: u64) -> Result<()> {
    input.bytes(count).map(drop)
}

/// Clamps timestamps before 1970 to 0.
fn clamp_timestamp(ms: i64) -> u64 {
    u64::try_from(ms).unwrap_or(0)
}

fn read_version(input: &mut Input<'_>) -> Result<u16> {
    let offset = input.offset();
    let header: [u8; 9] = if input.left() < 9 { [0; 9] } else { input.array()? };
    input.is_valkey = header.starts_with(format::VALKEY);
    let magic = if input.is_valkey { format::VALKEY } else { format::MAGIC };
    let digits = header.strip_prefix(magic).filter(|digits| digits.iter().all(u8::is_ascii_digit));
    let digits = digits.ok_or_else(|| input.wrong(offset, "not an RDB file: the REDIS or VALKEY header is missing"))?;
    let version = digits.iter().fold(0, |number, digit| number * 10 + u16::from(digit - b'0'));
    if version < if input.is_valkey { VALKEY_VERSION } else { format::VERSION } {
        return Err(input.wrong(offset, format_args!("unknown RDB version {version}")));
    }
    Ok(version)
}

fn read_checksum(input: &mut Input<'_>) -> Result<()> {
    let crc = input.checksum();
    let offset = input.offset();
    let stored = input.u64()?;
    if stored == 0 || stored == crc {
        return Ok(());
    }
    Err(input.wrong(offset, format_args!("the file is corrupt: its checksum is {crc:016x}, not {stored:016x}")))
}

fn read_key(input: &mut Input<'_>, encoding: u8, next: &mut NextKey, content: &mut dyn Content) -> Result<()> {
    let offset = input.offset() - 1;
    if encoding == format::types::MODULE {
        let key = input.string()?;
        let id = ModuleId(input.len()?);
        content.offset(offset);
        input.explain(
            offset,
            content.module_key(ModuleHead { db: next.db, key: &key, expiry: next.expiry.take(), id }),
        )?;
        module::read(input, &mut |field| content.module_field(field))?;
        return input.explain(offset, content.end_key());
    }

    if encoding == format::types::ARRAY && !input.is_valkey {
        let key = input.string()?;
        content.offset(offset);
        let head = ModuleHead { db: next.db, key: &key, expiry: next.expiry.take(), id: ModuleId::ARRAY };
        input.explain(offset, content.module_key(head))?;
        skip_array(input)?;
        return input.explain(offset, content.end_key());
    }

    let Some(kind) = known_kind(input, encoding) else { return Err(unknown_type(input, encoding, offset)) };
    let key = input.string()?;
    content.offset(offset);
    let head = Head { db: next.db, key: &key, expiry: next.expiry.take(), kind };
    input.explain(offset, content.key(head))?;
    body::read(input, encoding, &mut |piece| content.piece(piece))?;
    input.explain(offset, content.end_key())
}

/// Returns the value type that `encoding` represents, if it is supported.
fn known_kind(input: &Input<'_>, encoding: u8) -> Option<Kind> {
    if input.is_valkey && encoding > format::types::HASH_TIMED_DRAFT {
        return None;
    }
    body::kind(encoding)
}

/// Builds the error for an unknown `encoding`, reading the key so that the message can include it.
fn unknown_type(input: &mut Input<'_>, encoding: u8, offset: u64) -> Error {
    let Ok(key) = input.string() else {
        return input.wrong(offset, format_args!("section of unknown type {encoding}"));
    };
    let what = match encoding {
        format::types::MODULE_OLD => match input.len() {
            Ok(id) => format!("a value of the {}", ModuleId(id)),
            Err(error) => return error,
        },
        _ => format!("a value of unknown type {encoding}"),
    };
    input.wrong(offset, unreadable(&key, &what))
}

/// Formats the error message for an unsupported value, which `what` describes.
pub(super) fn unreadable(key: &[u8], what: &str) -> String {
    const SHOWN_BYTES_MAX: usize = 256;
    let key = String::from_utf8_lossy(&key[..key.len().min(SHOWN_BYTES_MAX)]);
    format!("key {key:?} has {what}: remove such keys before creating the dump")
}

/// Skips a module's auxiliary data: the module ID, two lengths that say whether it loads before or after the keys, and
/// tagged values terminated by 0.
fn skip_module_data(input: &mut Input<'_>) -> Result<ModuleId> {
    let module = ModuleId(input.len()?);
    skip_lens(input, 2)?;
    skip_module_values(input)?;
    Ok(module)
}

/// Skips the data that modules have attached to the next key.
fn skip_key_data(input: &mut Input<'_>) -> Result<()> {
    for _ in 0..input.count()? {
        skip_bytes(input, 4).and_then(|()| skip_module_values(input))?;
    }
    Ok(())
}

/// Skips a Redis 8 array: the element count, a flag with an optional cursor, and each element's index, tag and value.
fn skip_array(input: &mut Input<'_>) -> Result<()> {
    const STRING: u64 = 0;
    const INTEGER: u64 = 1;
    const DOUBLE: u64 = 2;
    const SHORT_STRING: u64 = 3;

    let count = input.count()?;
    let has_cursor = input.len()? != 0;
    skip_lens(input, usize::from(has_cursor))?;
    for _ in 0..count {
        skip_lens(input, 1)?;
        let offset = input.offset();
        match input.len()? {
            STRING | SHORT_STRING => input.string_in_parts(&mut |_, _, _| Ok(()))?,
            INTEGER | DOUBLE => skip_bytes(input, 8)?,
            tag => return Err(input.wrong(offset, format_args!("array element has unknown tag {tag}"))),
        }
    }
    Ok(())
}

/// Skips tagged values, including the terminating 0.
fn skip_module_values(input: &mut Input<'_>) -> Result<()> {
    module::read(input, &mut |_| Ok(()))
}

/// Returns the module type ID if the payload holds a module value.
pub fn payload_module(payload: &[u8]) -> Option<ModuleId> {
    with_payload_input(payload, read_module_id).ok()
}

/// Like [`payload_module`], but also returns [`ModuleId::ARRAY`] for a Redis 8 array.
pub(crate) fn payload_module_or_array(payload: &[u8]) -> Option<ModuleId> {
    let is_array =
        with_payload_input(payload, |input| Ok(read_encoding(input)? == format::types::ARRAY && !input.is_valkey));
    if is_array.ok()? { Some(ModuleId::ARRAY) } else { payload_module(payload) }
}

fn read_module_id(input: &mut Input<'_>) -> Result<ModuleId> {
    match read_encoding(input)? {
        format::types::MODULE => input.len().map(ModuleId),
        _ => Err(input.wrong(0, "not a module value")),
    }
}

/// Like [`read_payload`], but reads a module value.
///
/// # Errors
/// Same as [`read_payload`].
pub fn read_module_payload(payload: &[u8], emit: &mut dyn FnMut(Field<'_>) -> PieceResult) -> Result<()> {
    with_payload_input(payload, |input| {
        read_module_id(input)?;
        module::read(input, emit)?;
        expect_end(input)
    })
}

fn expect_end(input: &Input<'_>) -> Result<()> {
    if input.left() == 0 { Ok(()) } else { Err(input.wrong(input.offset(), "trailing data after the value")) }
}

/// Reads a payload's encoding byte, skipping any key metadata before it.
fn read_encoding(input: &mut Input<'_>) -> Result<u8> {
    match input.byte()? {
        format::KEY_DATA if !input.is_valkey => skip_key_data(input).and_then(|()| input.byte()),
        encoding => Ok(encoding),
    }
}

/// Returns the type of the value in a payload, if it is known.
pub fn payload_kind(payload: &[u8]) -> Option<Kind> {
    with_payload_input(payload, read_type).ok().map(|(_, kind)| kind)
}

/// Reads a payload's encoding byte and returns it with the corresponding value type.
fn read_type(input: &mut Input<'_>) -> Result<(u8, Kind)> {
    let encoding = read_encoding(input)?;
    let kind = known_kind(input, encoding)
        .ok_or_else(|| input.wrong(0, format_args!("a value of unknown type {encoding}")))?;
    Ok((encoding, kind))
}

/// Reads the value in a `DUMP` payload, which must have a known type. Use [`is_whole`] to check the version and
/// checksum in its footer.
///
/// # Errors
/// [`ErrorKind::Persistence`](aidb_engine::ErrorKind::Persistence) if the payload is corrupt or part of the value is
/// rejected.
pub fn read_payload(payload: &[u8], emit: &mut Give<'_>) -> Result<()> {
    read_payload_as(payload, false, emit)
}

/// Like [`read_payload`], but emits a long string in several pieces if `streams_strings` is set.
pub(crate) fn read_payload_as(payload: &[u8], streams_strings: bool, emit: &mut Give<'_>) -> Result<()> {
    with_payload_input(payload, |input| {
        input.streams_strings = streams_strings;
        let (encoding, _) = read_type(input)?;
        body::read(input, encoding, emit)?;
        expect_end(input)
    })
}

/// Reads the function libraries from a `FUNCTION DUMP` payload. Use [`is_whole`] to check its footer.
///
/// # Errors
/// [`ErrorKind::Persistence`](aidb_engine::ErrorKind::Persistence) if the payload is corrupt or contains anything else.
pub fn read_libraries(payload: &[u8]) -> Result<Vec<Vec<u8>>> {
    with_payload_input(payload, |input| {
        let mut libraries = Vec::new();
        while input.left() > 0 {
            let offset = input.offset();
            if input.byte()? != format::LIBRARY {
                return Err(input.wrong(offset, "expected a function library"));
            }
            libraries.push(input.string()?.to_vec());
        }
        Ok(libraries)
    })
}

/// Calls `read` on the payload, excluding its footer.
fn with_payload_input<R>(payload: &[u8], read: impl FnOnce(&mut Input<'_>) -> Result<R>) -> Result<R> {
    let read_at = |bytes: &mut [u8], at: u64| {
        let rest = &payload[at as usize..];
        let count = rest.len().min(bytes.len());
        bytes[..count].copy_from_slice(&rest[..count]);
        Ok(count)
    };
    let end = payload.len().saturating_sub(FOOTER_BYTES) as u64;
    let mut input = Input::new(Path::new("payload"), 0, end, &read_at);
    input.is_valkey = payload_version(payload) >= Some(VALKEY_VERSION);
    read(&mut input)
}

/// Size of the payload footer: a `u16` version and a `u64` checksum.
const FOOTER_BYTES: usize = 10;

/// Returns the payload's version, or `None` if it is too short to have a footer.
pub(crate) fn payload_version(payload: &[u8]) -> Option<u16> {
    aidb_engine::base::coding::Decoder::new(payload.last_chunk::<FOOTER_BYTES>()?).u16()
}

/// Returns whether a payload has a version and a valid checksum.
pub fn is_whole(payload: &[u8]) -> bool {
    let Some((value, footer)) = payload.split_last_chunk::<FOOTER_BYTES>() else { return false };
    let stored = aidb_engine::base::coding::get_u64(footer, 2);
    let mut crc = aidb_engine::base::checksum::Crc64::redis();
    crc.update(&payload[..value.len() + 2]);
    stored == Some(0) || stored == Some(crc.value())
}
