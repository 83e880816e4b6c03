//! [`code_id`]: identifies functions of this process across its runs, by their files and their offsets in them.

use std::fs::File;
use std::hash::{DefaultHasher, Hasher};
use std::io::Read;

/// The linker puts the build ID right after the program headers.
const HEADER_BYTES: u64 = 4096;
/// The end of the header of an ELF note with a build ID, on a little-endian machine.
const BUILD_ID_NOTE: &[u8] = b"\x03\0\0\0GNU\0";
const CHUNK_BYTES: u64 = 1 << 20;

/// Returns `None` without `/proc`, or if one of the files has been replaced since it was loaded.
#[expect(clippy::disallowed_methods, reason = "this is the operating system's `Env`")]
pub(super) fn code_id(functions: &[usize]) -> Option<u64> {
    let mappings = std::fs::read_to_string("/proc/self/maps").ok()?;
    let mut id = DefaultHasher::new();
    let mut last_path = "";
    for function in functions {
        let (path, offset) = mappings.lines().find_map(|mapping| locate(mapping, *function as u64))?;
        if path != last_path {
            hash_build(File::open(path).ok()?, &mut id)?;
            last_path = path;
        }
        id.write_u64(offset);
    }
    Some(id.finish())
}

/// Returns the file and the offset of `address`, if it lies in this line of `/proc/self/maps`.
fn locate(mapping: &str, address: u64) -> Option<(&str, u64)> {
    let [range, _, offset, _, _, path] = Vec::from_iter(mapping.splitn(6, ' '))[..] else { return None };
    let hex = |number: &str| u64::from_str_radix(number, 16).ok();
    let (start, end) = range.split_once('-')?;
    let (start, end) = (hex(start)?, hex(end)?);
    (start..end).contains(&address).then_some((path.trim_start(), hex(offset)? + address.wrapping_sub(start)))
}

/// Hashes the header if it has a build ID, which is a hash of the rest, and otherwise the whole file.
fn hash_build(file: File, hasher: &mut DefaultHasher) -> Option<()> {
    let mut chunk = Vec::new();
    (&file).take(HEADER_BYTES).read_to_end(&mut chunk).ok()?;
    let has_build_id = chunk.windows(BUILD_ID_NOTE.len()).any(|bytes| bytes == BUILD_ID_NOTE);

    hasher.write(&chunk);
    while !has_build_id && !chunk.is_empty() {
        chunk.clear();
        (&file).take(CHUNK_BYTES).read_to_end(&mut chunk).ok()?;
        hasher.write(&chunk);
    }
    Some(())
}
