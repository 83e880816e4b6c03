//! [`CommandFile`]: writes a snapshot as commands, which any server can load as the base of a log.
//!
//! Like the RDB writer, it streams each value. It buffers at most one command: 64 elements, 64 KiB of elements, or 1
//! MiB of a string. A key's expiry is written after its value.
//!
//! **Limits:** no command can recreate a pending entry for a deleted stream message, so such entries are lost on load.
//! RDB files preserve them.

use super::append::AppendFile;
use super::format::{put_argument, put_checksum, put_command, put_count};
use crate::persistence::value::{Kind, Piece, Shape, StreamId, StreamState};
use aidb_engine::base::Result;
use aidb_engine::base::export_guard::ExportGuard;
use aidb_env::Env;
use std::path::{Path, PathBuf};

/// Maximum number of elements per command, and the total element size at which a command is emitted.
const ELEMENTS_MAX: usize = 64;
const ELEMENTS_BYTES_MAX: usize = 64 << 10;
/// The size at which a buffered string becomes a command, and at which buffered commands are written out.
const CHUNK_BYTES: usize = 1 << 20;

/// Writes a snapshot as commands, for use as an AOF base file.
pub struct CommandFile {
    file: AppendFile,
    dir: PathBuf,
    guard: ExportGuard,
    out: Vec<u8>,
    key: Vec<u8>,
    expiry: Option<u64>,
    /// The current key's type, or `None` between keys.
    kind: Option<Kind>,
    /// The buffered command's encoded arguments, excluding its name and key.
    arguments: Vec<u8>,
    arg_count: usize,
    element_count: usize,
    /// The buffered part of the current string.
    text: Vec<u8>,
    key_created: bool,
    /// Expiry times for the hash fields in the buffered command.
    field_expiries: Vec<(u64, Vec<u8>)>,
    group: Vec<u8>,
    consumer: Option<Vec<u8>>,
}

impl std::fmt::Debug for CommandFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CommandFile").field("bytes", &self.file.bytes()).finish_non_exhaustive()
    }
}

fn put(out: &mut Vec<u8>, args: &[&[u8]]) {
    put_command(out, args);
}

fn id(id: StreamId) -> Vec<u8> {
    format!("{}-{}", id.ms, id.seq).into_bytes()
}

impl CommandFile {
    /// Creates the file at `path`.
    ///
    /// # Errors
    /// Fails on an I/O error or a full disk.
    pub fn create(env: &Env, path: &Path) -> Result<CommandFile> {
        CommandFile::create_guarded(env, path, ExportGuard::default())
    }

    /// Like [`create`](Self::create), but asks `guard` before each write.
    pub(crate) fn create_guarded(env: &Env, path: &Path, guard: ExportGuard) -> Result<CommandFile> {
        Ok(CommandFile {
            file: AppendFile::open(env, path, 0)?,
            dir: path.parent().unwrap_or(path).to_path_buf(),
            guard,
            out: Vec::new(),
            key: Vec::new(),
            expiry: None,
            kind: None,
            arguments: Vec::new(),
            arg_count: 0,
            element_count: 0,
            text: Vec::new(),
            key_created: false,
            field_expiries: Vec::new(),
            group: Vec::new(),
            consumer: None,
        })
    }

    /// Adds a single command.
    ///
    /// # Errors
    /// Same as [`create`](Self::create).
    pub fn command(&mut self, args: &[&[u8]]) -> Result<()> {
        put(&mut self.out, args);
        self.flush_if_over(CHUNK_BYTES)
    }

    /// Starts a key.
    pub fn begin_key(&mut self, key: &[u8], expiry: Option<u64>, shape: Shape) {
        self.key.clear();
        self.key.extend_from_slice(key);
        self.expiry = expiry;
        self.kind = Some(shape.kind);
        self.key_created = false;
    }

    /// Adds the next piece (an element or string chunk) of the current key's value.
    ///
    /// # Errors
    /// Same as [`create`](Self::create).
    pub fn piece(&mut self, piece: Piece<'_>) -> Result<()> {
        match piece {
            Piece::Text(text) => {
                self.text.extend_from_slice(text);
                if self.text.len() >= CHUNK_BYTES { self.flush_string() } else { Ok(()) }
            }
            Piece::Item(item) => self.push_element(&[item]),
            // Debug formatting prints enough digits for the score to round-trip.
            Piece::Scored(score, member) => self.push_element(&[format!("{score:?}").as_bytes(), member]),
            Piece::Field { name, value, expiry } => {
                self.field_expiries.extend(expiry.map(|expiry| (expiry, name.to_vec())));
                self.push_element(&[name, value])
            }
            Piece::Entry(entry_id, fields) => {
                self.key_created = true;
                let entry_id = id(entry_id);
                put(&mut self.out, &[&[b"XADD", &self.key[..], &entry_id], fields].concat());
                self.flush_if_over(CHUNK_BYTES)
            }
            Piece::Stream(state) => self.stream(state),
            Piece::Group { name, last, read } => {
                self.group = name.to_vec();
                self.consumer = None;
                let last = id(last);
                let read = read.map_or("-1".to_owned(), |read| read.to_string());
                let key = &self.key;
                put(&mut self.out, &[b"XGROUP", b"CREATE", key, name, &last, b"ENTRIESREAD", read.as_bytes()]);
                self.flush_if_over(CHUNK_BYTES)
            }
            Piece::Consumer { name, .. } => {
                self.consumer = Some(name.to_vec());
                put(&mut self.out, &[b"XGROUP", b"CREATECONSUMER", &self.key, &self.group, name]);
                self.flush_if_over(CHUNK_BYTES)
            }
            Piece::Pending { id: entry_id, delivered_ms, count } => {
                let time = delivered_ms.to_string();
                let count = count.to_string();
                let time = time.as_bytes();
                let count = count.as_bytes();
                let key = &self.key;
                let group = &self.group;
                let entry_id = id(entry_id);
                let prefix: &[&[u8]] = match &self.consumer {
                    Some(consumer) => &[b"XCLAIM", key, group, consumer, b"0", &entry_id, b"TIME", time, b"JUSTID"],
                    None => &[b"XNACK", key, group, b"FAIL", b"IDS", b"1", &entry_id],
                };
                put(&mut self.out, &[prefix, &[b"RETRYCOUNT", count, b"FORCE"]].concat());
                self.flush_if_over(CHUNK_BYTES)
            }
        }
    }

    /// Finishes the current key, if any. No key is started for a hash whose fields have all expired.
    ///
    /// # Errors
    /// Same as [`create`](Self::create).
    pub fn end_key(&mut self) -> Result<()> {
        if self.kind == Some(Kind::String) && (!self.key_created || !self.text.is_empty()) {
            self.flush_string()?;
        }
        self.flush_elements()?;
        self.kind = None;
        if let Some(expiry) = self.expiry.take() {
            put(&mut self.out, &[b"PEXPIREAT", &self.key, expiry.to_string().as_bytes()]);
        }
        self.flush_if_over(CHUNK_BYTES)
    }

    /// Flushes and syncs the file, and returns its length.
    ///
    /// # Durability
    /// The file survives a power loss once this returns.
    ///
    /// # Errors
    /// Same as [`create`](Self::create).
    pub fn finish(mut self) -> Result<u64> {
        self.flush_if_over(0)?;
        self.file.sync()()?;
        Ok(self.file.bytes())
    }

    /// Writes out the buffered commands if they exceed `bytes_max`.
    fn flush_if_over(&mut self, bytes_max: usize) -> Result<()> {
        if self.out.len() <= bytes_max {
            return Ok(());
        }
        put_checksum(&mut self.out, self.file.bytes() == 0);
        self.guard.admit(&self.dir, self.out.len())?;
        self.file.append(&self.out)?;
        self.out.clear();
        Ok(())
    }

    fn flush_string(&mut self) -> Result<()> {
        let name = if std::mem::replace(&mut self.key_created, true) { b"APPEND".as_slice() } else { b"SET" };
        put(&mut self.out, &[name, &self.key, &self.text]);
        self.text.clear();
        self.flush_if_over(CHUNK_BYTES)
    }

    fn push_element(&mut self, args: &[&[u8]]) -> Result<()> {
        for arg in args {
            put_argument(&mut self.arguments, arg);
        }
        self.arg_count += args.len();
        self.element_count += 1;
        if self.element_count < ELEMENTS_MAX && self.arguments.len() < ELEMENTS_BYTES_MAX {
            Ok(())
        } else {
            self.flush_elements()
        }
    }

    fn flush_elements(&mut self) -> Result<()> {
        if self.arg_count == 0 {
            return Ok(());
        }
        let name: &[u8] = match self.kind.expect("elements belong to a key") {
            Kind::List => b"RPUSH",
            Kind::Set => b"SADD",
            Kind::Zset => b"ZADD",
            Kind::Hash => b"HSET",
            Kind::String | Kind::Stream => unreachable!("strings and streams have no elements"),
        };

        put_count(&mut self.out, self.arg_count + 2);
        put_argument(&mut self.out, name);
        put_argument(&mut self.out, &self.key);
        self.out.extend_from_slice(&self.arguments);
        self.arguments.clear();
        self.arg_count = 0;
        self.element_count = 0;
        for (expiry, field) in std::mem::take(&mut self.field_expiries) {
            let expiry = expiry.to_string();
            put(&mut self.out, &[b"HPEXPIREAT", &self.key, expiry.as_bytes(), b"FIELDS", b"1", &field]);
        }
        self.flush_if_over(CHUNK_BYTES)
    }

    fn stream(&mut self, state: StreamState) -> Result<()> {
        let last = id(state.last);
        if !self.key_created {
            // `XADD` with `MAXLEN 0` creates an empty stream.
            let first = id(state.last.max(StreamId { ms: 0, seq: 1 }));
            put(&mut self.out, &[b"XADD", &self.key, b"MAXLEN", b"0", &first, b"x", b"y"]);
        }
        let added = state.added.to_string();
        let deleted = id(state.max_deleted);
        let key = &self.key;
        put(&mut self.out, &[b"XSETID", key, &last, b"ENTRIESADDED", added.as_bytes(), b"MAXDELETEDID", &deleted]);
        self.flush_if_over(CHUNK_BYTES)
    }
}
