//! Dumps MANIFEST edits, the small metadata files, and a backup's parts and logged commits.

use super::{number, read};
use crate::aof::dump::operations;
use crate::output::{Output, escape};
use aidb_engine::KeyRing;
use aidb_engine::backup::format as backup;
use aidb_engine::lsm::cold::format::Mark;
use aidb_engine::lsm::crypt::{FileKey, FileKind, KEY_HEADER_BYTES, KeyHeader};
use aidb_engine::lsm::identity::format::{Identity, Owner, decode_owners};
use aidb_engine::lsm::manifest::format::{TreeEdit, VersionEdit, decode_current, parts, salvaged_key_header};
use std::path::Path;

/// Prints the CURRENT file. Returns false if it is corrupt.
pub(super) fn current(out: &mut Output, bytes: &[u8]) -> Result<bool, String> {
    match decode_current(bytes) {
        Ok(number) => out.line(&format!("MANIFEST-{number:06}"))?,
        Err(reason) => out.line(&format!("# offset 0: {reason}: {}", escape(bytes)))?,
    }
    Ok(decode_current(bytes).is_ok())
}

/// Prints a COLD file. Returns false if it is corrupt.
pub(super) fn cold(out: &mut Output, bytes: &[u8]) -> Result<bool, String> {
    match Mark::decode(bytes) {
        Ok(Mark { pair, levels, other }) => {
            out.line(&format!("pair {pair:016x}, {levels} cold levels, the other directory is {}", other.display()))?;
            Ok(true)
        }
        Err(reason) => out.line(&format!("# offset 0: {reason}: {}", escape(bytes))).map(|()| false),
    }
}

/// Prints the IDENTITY file. Returns false if it is corrupt.
pub(super) fn identity(out: &mut Output, bytes: &[u8]) -> Result<bool, String> {
    let Some(Identity { id, parent, rollback }) = Identity::decode(bytes) else { return corrupt_text(out, bytes) };
    out.line(&format!("# database {id:016x}, copied from {parent:016x}, rollback {rollback:016x}")).map(|()| true)
}

/// Prints the OWNERS file of a backup directory. Returns false if it is corrupt.
pub(super) fn owners(out: &mut Output, bytes: &[u8]) -> Result<bool, String> {
    let Some(owners) = decode_owners(bytes) else { return corrupt_text(out, bytes) };
    for Owner { first_backup, id, dir } in owners {
        out.line(&format!("# from backup {first_backup}: database {id:016x} in {}", escape(dir.as_bytes())))?;
    }
    Ok(true)
}

fn corrupt_text(out: &mut Output, bytes: &[u8]) -> Result<bool, String> {
    out.line(&format!("# offset 0: the file is corrupt: {}", escape(bytes))).map(|()| false)
}

/// Returns the file's encryption key, or `None` if it has no key header.
fn open_file_key(
    kind: FileKind,
    file: &Path,
    number: u64,
    header: Option<KeyHeader>,
    keys: Option<&KeyRing>,
) -> Result<Option<FileKey>, String> {
    let open = |header| FileKey::open(keys, kind, number, header, file).map_err(|error| error.to_string());
    header.map(open).transpose()
}

/// Prints up to `limit` edits from the MANIFEST `file`. Returns false if it is corrupt. A torn tail does not count as
/// corruption.
pub(super) fn edits(out: &mut Output, file: &Path, keys: Option<&KeyRing>, limit: usize) -> Result<bool, String> {
    let bytes = &read(file)?;
    let number = number(file)?;
    let key = open_file_key(FileKind::Manifest, file, number, salvaged_key_header(bytes, number), keys)?;
    out.line(&format!("# MANIFEST {number}, {} bytes", bytes.len()))?;
    if let Some(key) = &key {
        out.line(&format!("# encrypted with key {}", key.header().key_id))?;
    }

    let parts = parts(bytes, number, key.as_ref());
    let last_valid = parts.iter().rposition(|part| part.content.is_ok());
    let mut is_intact = last_valid.is_some();
    for (at, part) in parts.iter().enumerate().take(limit) {
        match &part.content {
            Ok(edit) => {
                out.line(&format!("# offset {}: edit of {} bytes", part.offset, part.bytes))?;
                print_edit(out, edit)?;
            }
            Err(reason) => out.line(&format!("# offset {}: {} bytes: {reason}", part.offset, part.bytes))?,
        }
        is_intact &= part.content.is_ok() || last_valid.is_some_and(|last| at > last);
    }
    Ok(is_intact)
}

fn print_edit(out: &mut Output, edit: &VersionEdit) -> Result<(), String> {
    let numbers = [
        ("next file", edit.next_file),
        ("last sequence number", edit.last_seq.map(|seq| seq.0)),
        ("written by 0.6.0 or newer after", edit.inherited_seq.map(|seq| seq.0)),
        ("log from", edit.wal_lsn.map(|lsn| lsn.0)),
        ("log durable to", edit.wal_end.map(|lsn| lsn.0)),
        ("next keyspace", edit.next_keyspace.map(u64::from)),
        ("clock", edit.clock),
        ("ingests settled up to", edit.settled.map(|seq| seq.0)),
    ];

    for (name, number) in numbers {
        if let Some(number) = number {
            out.line(&format!("{name} {number}"))?;
        }
    }

    if let Some(marker) = &edit.mark {
        let [release, feature] = [&marker.release, &marker.feature].map(|text| escape(text.as_bytes()));
        out.line(&format!("needs release {release}, for the feature {feature}"))?;
    }

    for tree in &edit.trees {
        print_tree(out, tree)?;
    }
    Ok(())
}

fn print_tree(out: &mut Output, tree: &TreeEdit) -> Result<(), String> {
    let keyspace = tree.keyspace;
    if let Some(name) = &tree.created {
        out.line(&format!("keyspace {keyspace}: created as {}", escape(name.as_bytes())))?;
    }
    if let Some(seq) = tree.flushed {
        out.line(&format!("keyspace {keyspace}: flushed up to {seq}"))?;
    }

    for (level, number) in &tree.removed {
        out.line(&format!("keyspace {keyspace}: level {level} removes table {number:06}"))?;
    }
    for file in &tree.values {
        let number = file.file_no;
        let bytes = file.file_bytes;
        let records = file.records;
        out.line(&format!("keyspace {keyspace}: blob file {number:06}: {bytes} bytes, {records} values"))?;
    }

    for (level, info) in &tree.added {
        out.line(&format!(
            "keyspace {keyspace}: level {level} adds table {:06}: {} bytes, {} entries, {} tombstones, {}..={}, {}..={}",
            info.file_no,
            info.file_bytes,
            info.entries,
            info.tombstones,
            info.seq_min,
            info.seq_max,
            escape(&info.smallest.0),
            escape(&info.largest.0),
        ))?;

        if info.is_cold {
            out.line(&format!("keyspace {keyspace}:   in the cold directory"))?;
        }
        if let Some(ranges) = &info.ranges {
            let end = if ranges.end.is_empty() { "the end".to_owned() } else { escape(&ranges.end) };
            let count = ranges.count;
            let begin = escape(&ranges.begin);
            out.line(&format!("keyspace {keyspace}:   with {count} range tombstones, from {begin} to below {end}"))?;
        }

        for blob_ref in &info.values {
            let number = blob_ref.file_no;
            let bytes = blob_ref.bytes;
            let records = blob_ref.records;
            out.line(&format!("keyspace {keyspace}:   refers to {records} values, {bytes} bytes, in {number:06}"))?;
        }
    }

    if let Some(name) = &tree.merge_operator {
        out.line(&format!("keyspace {keyspace}: merge operator {name:?}"))?;
    }
    if tree.dropped {
        out.line(&format!("keyspace {keyspace}: dropped"))?;
    }
    Ok(())
}

/// Prints the parts listed in the backup manifest `file`. Returns false if the manifest is corrupt.
pub(super) fn backup(out: &mut Output, file: &Path, keys: Option<&KeyRing>, limit: usize) -> Result<bool, String> {
    let bytes = &read(file)?;
    let number = number(file)?;
    out.line(&format!("# backup {number}, {} bytes", bytes.len()))?;
    let outline = backup::Outline::decode(bytes, number);
    let opened = match outline.and_then(|outline| Ok((outline.key_header()?, outline))) {
        Ok((header, outline)) => {
            let key = open_file_key(FileKind::Manifest, file, outline.manifest_no, header, keys)?;
            outline.open(key.as_ref())
        }
        Err(corruption) => Err(corruption),
    };

    let manifest = match opened {
        Ok(manifest) => manifest,
        Err((offset, reason)) => {
            out.line(&format!("# offset {offset}: {reason}"))?;
            return Ok(false);
        }
    };
    out.line(&format!("made {}", crate::aof::time(manifest.created)))?;
    out.line(&format!("sequence number {}", manifest.seq))?;
    if let Some(log) = &manifest.log {
        out.line(&format!("log: {} bytes, {} records, checksum {:016x}", log.bytes, log.records, log.crc))?;
    }

    for table in manifest.tables.iter().take(limit) {
        out.line(&format!("table {:06}: {} bytes, checksum {:016x}", table.file_no, table.bytes, table.crc))?;
    }
    for file in manifest.values.iter().take(limit) {
        out.line(&format!("blob file {:06}: {} bytes, checksum {:016x}", file.file_no, file.bytes, file.crc))?;
    }

    out.line(&format!("# MANIFEST-{:06} of a restore", manifest.manifest_no))?;
    print_edit(out, &manifest.state)?;
    Ok(true)
}

/// Prints up to `limit` records from the backup log `file`. Stops and returns false at the first corruption.
pub(super) fn backup_log(out: &mut Output, file: &Path, keys: Option<&KeyRing>, limit: usize) -> Result<bool, String> {
    let bytes = &read(file)?;
    let number = number(file)?;
    out.line(&format!("# log of backup {number}, {} bytes", bytes.len()))?;
    let header = match backup::log_key_header(bytes, number) {
        Ok(header) => header,
        Err((offset, reason)) => {
            out.line(&format!("# offset {offset}: {reason}"))?;
            return Ok(false);
        }
    };
    let mut at = backup::LOG_HEADER_BYTES + if header.is_some() { KEY_HEADER_BYTES } else { 0 };
    let key = open_file_key(FileKind::BackupLog, file, number, header, keys)?;

    for _ in 0..limit {
        let Some(rest) = bytes.get(at..).filter(|rest| !rest.is_empty()) else { break };
        let record = rest.split_first_chunk().and_then(|(header, rest)| {
            let len = usize::try_from(backup::log_payload_bytes(*header)).ok()?;
            let mut payload = rest.get(..len)?.to_vec();
            backup::check_log_record(*header, number, at as u64, &payload).ok()?;
            if let Some(key) = &key {
                backup::unseal_log_record(&mut payload, at as u64, key).ok()?;
            }
            Some((len, payload))
        });

        let Some((len, payload)) = record else {
            out.line(&format!("# offset {at}: damaged record; cannot locate the next one"))?;
            return Ok(false);
        };
        out.line(&format!("# offset {at}: record of {} bytes", payload.len()))?;
        operations(out, &payload)?;
        at += backup::LOG_RECORD_BYTES + len;
    }
    Ok(true)
}
