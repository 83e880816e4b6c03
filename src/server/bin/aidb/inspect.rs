//! `aidb get`, `scan`, `levels`, `stats` and `verify`: read-only commands that can run alongside a writer.

use crate::keys::KeyFile;
use crate::maps::MapReader;
use crate::output::{Output, escape, print_stderr, unescape};
use crate::server_keys::{ServerKeys, ServerView};
use aidb_engine::{DB, ReadOnly};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

pub(crate) const STATS_HELP: &str = "Examples:
  aidb stats /srv/db
  aidb stats /srv/db --prometheus          for node_exporter's textfile collector";

pub(crate) const LEVELS_HELP: &str = "Examples:
  aidb levels /srv/db
  aidb levels /var/lib/aikv --key-file keys     a server's encrypted data";

pub(crate) const VERIFY_HELP: &str = "Examples:
  aidb verify /srv/db
  aidb verify /var/lib/aikv/cluster        a cluster node's tables";

pub(crate) const GET_HELP: &str = "Examples:
  aidb get /srv/db user:7                  print the raw value
  aidb get /srv/db --map users 7           an entry of a typed map; Postcard values print in hexadecimal
  aidb get /var/lib/aikv queue --db 2      a server key; collections print one element per line
  aidb get /srv/db --keyspace events '\\x00\\x07'
                                           a binary key in a keyspace";

pub(crate) const SCAN_HELP: &str =
    "Each line is a key, a tab and a value, both escaped as `\\x00`. Keys in arguments take the same escapes.
In a server's data directory, values other than strings are shown as their type. With --map, each line is a JSON object.

Examples:
  aidb scan /srv/db                        every key
  aidb scan /srv/db --prefix user: --limit 10 --keys
  aidb scan /srv/db --map orders --prefix '[\"ada\"]'
  aidb scan /srv/db --from a --to b --reverse --keyspace events";

/// Which key to print.
#[derive(clap::Args)]
pub(crate) struct Get {
    /// The database's directory.
    dir: PathBuf,
    /// The key.
    #[arg(allow_negative_numbers = true)]
    key: String,
    /// The keyspace to read instead of the default one.
    #[arg(long)]
    keyspace: Option<String>,
    /// The typed map to read. Keys are then text, numbers, or JSON arrays for tuples.
    #[arg(long, conflicts_with_all = ["keyspace", "db", "raw"])]
    map: Option<String>,
    #[command(flatten)]
    server: ServerView,
    #[command(flatten)]
    key_file: KeyFile,
}

/// Which keys to print.
#[derive(clap::Args)]
pub(crate) struct Scan {
    /// The database's directory.
    dir: PathBuf,
    /// Keys at or after this one.
    #[arg(long, conflicts_with = "prefix", allow_negative_numbers = true)]
    pub(crate) from: Option<String>,
    /// Keys before this one.
    #[arg(long, conflicts_with = "prefix", allow_negative_numbers = true)]
    pub(crate) to: Option<String>,
    /// Keys with this prefix.
    #[arg(long)]
    pub(crate) prefix: Option<String>,
    /// Maximum number of keys to print.
    #[arg(long)]
    pub(crate) limit: Option<usize>,
    /// Scans in descending order.
    #[arg(long)]
    pub(crate) reverse: bool,
    /// Prints keys without their values.
    #[arg(long)]
    pub(crate) keys: bool,
    /// The keyspace to read instead of the default one.
    #[arg(long)]
    keyspace: Option<String>,
    /// The typed map to read. Keys are then text, numbers, or JSON arrays for tuples.
    #[arg(long, conflicts_with_all = ["keyspace", "db", "raw"])]
    map: Option<String>,
    #[command(flatten)]
    server: ServerView,
    #[command(flatten)]
    key_file: KeyFile,
}

/// Opens the database in `dir` read-only.
pub(crate) fn open_view(dir: &Path, keyspace: Option<&str>, keys: &KeyFile) -> Result<ReadOnly, String> {
    crate::directory::expect_database(dir, keys)?;
    let view = DB::open_read_only(dir, keys.options()?).map_err(|error| error.to_string())?;
    match keyspace {
        Some(name) => view.keyspace(name).map_err(|error| error.to_string()),
        None => Ok(view),
    }
}

/// Prints a key's value. Returns an error if the key does not exist.
pub(crate) fn get(options: &Get) -> Result<(), String> {
    let view = open_view(&options.dir, options.keyspace.as_deref(), &options.key_file)?;
    crate::directory::warn_of_internal_records(&options.dir);
    let value = match &options.map {
        Some(name) => MapReader::open(&view, name)?.get(&options.key)?,
        None => get_from_keyspace(&view, options)?,
    };
    let value = value.ok_or_else(|| format!("there is no key {:?}", options.key))?;
    let mut out = Output::new();
    out.bytes(&value)?;
    out.bytes(b"\n")?;
    out.flush()
}

/// Looks the key up as bytes. If a typed map does not have those, it is taken as a typed key.
fn get_from_keyspace(view: &ReadOnly, options: &Get) -> Result<Option<Vec<u8>>, String> {
    let key = unescape(&options.key)?;
    if let Some(server) = ServerKeys::open(view, &options.server)?
        && let Some(value) = server.get(&key)?
    {
        return Ok(Some(value));
    }

    let map = typed_map(view, options.keyspace.as_deref());
    let Some(value) = view.get(&key).map_err(|error| error.to_string())? else {
        if map.is_none() {
            options.server.check_layout(view)?;
        }
        let missing = |error| format!("there is no key {:?} as bytes, and {error}", options.key);
        return map
            .map_or(Ok(None), |map| map.encode_key(&options.key).map_err(missing).and_then(|_| map.get(&options.key)));
    };
    let has_escapes = key != options.key.as_bytes();
    if !has_escapes && map.is_some_and(|map| map.encode_key(&options.key).is_ok_and(|typed| typed != key)) {
        print_stderr(format_args!("aidb: warning: the key was taken as bytes; use --map for a typed key"));
    }
    Ok(Some(value.to_vec()))
}

/// Ignores errors, because the bytes of a keyspace must stay readable even if the catalog is not.
fn typed_map(view: &ReadOnly, keyspace: Option<&str>) -> Option<MapReader> {
    MapReader::open(view, keyspace?).ok()
}

/// Prints keys and values.
pub(crate) fn scan(options: &Scan) -> Result<(), String> {
    let view = open_view(&options.dir, options.keyspace.as_deref(), &options.key_file)?;
    crate::directory::warn_of_internal_records(&options.dir);
    if let Some(name) = &options.map {
        return MapReader::open(&view, name)?.scan(options);
    }
    if typed_map(&view, options.keyspace.as_deref()).is_some() {
        print_stderr(format_args!("aidb: this is a typed map, shown as bytes; --map takes and prints typed keys"));
    }

    let key = |key: &Option<String>| key.as_deref().map(unescape).transpose();
    let from = key(&options.from)?;
    let to = key(&options.to)?;
    let prefix = key(&options.prefix)?;
    let mut out = Output::new();
    let limit = options.limit.unwrap_or(usize::MAX);

    if let Some(server) = ServerKeys::open(&view, &options.server)? {
        let in_range = |key: &[u8]| {
            key.starts_with(prefix.as_deref().unwrap_or_default())
                && from.as_deref() <= Some(key)
                && to.as_deref().is_none_or(|to| key < to)
        };
        for (key, kind) in server.list(in_range, limit, options.reverse)? {
            match options.keys || !out.is_open() {
                true => out.line(&escape(&key))?,
                false => out.line(&format!("{}\t{}", escape(&key), escape(&server.summary(&key, kind)?)))?,
            }
        }
        return out.flush();
    }

    let mut entries = match (prefix, from, to) {
        (Some(prefix), ..) => view.prefix(prefix),
        (None, None, None) => view.iter(),
        (None, Some(from), None) => view.range(from..),
        (None, None, Some(to)) => view.range(..to),
        (None, Some(from), Some(to)) => view.range(from..to),
    };

    for _ in 0..limit {
        let Some(entry) = (if options.reverse { entries.next_back() } else { entries.next() }) else { break };
        let entry = entry.map_err(|error| error.to_string())?;
        match options.keys {
            true => out.line(&escape(&entry.key))?,
            false => out.line(&format!("{}\t{}", escape(&entry.key), escape(&entry.value)))?,
        }
        if !out.is_open() {
            break;
        }
    }
    out.flush()
}

/// Prints the database's tables, grouped by level.
pub(crate) fn levels(dir: &Path, keys: &KeyFile) -> Result<(), String> {
    let view = open_view(dir, None, keys)?;
    let mut out = Output::new();
    for name in std::iter::once(None).chain(view.keyspaces().into_iter().map(Some)) {
        let tables = match &name {
            None => view.tables(),
            Some(name) => view.keyspace(name).and_then(|view| view.tables()),
        };
        if let Some(name) = name {
            out.line(&format!("\nkeyspace {}", escape(name.as_bytes())))?;
        }

        out.line("level  table         bytes      entries  tombstones  encrypted  sequence numbers  keys")?;
        let mut blob_files: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
        for (level, table) in tables.map_err(|error| error.to_string())? {
            for blob_ref in &table.values {
                let sum = blob_files.entry(blob_ref.file_no).or_default();
                *sum = (sum.0 + blob_ref.records, sum.1 + blob_ref.bytes);
            }

            out.line(&format!(
                "{level:>5}  {:06}  {:>11}  {:>11}  {:>10}  {:>9}  {}..={}  {}..={}{}",
                table.file_no,
                table.file_bytes,
                table.entries,
                table.tombstones,
                if table.key_id == 0 { "no".to_owned() } else { format!("key {}", table.key_id) },
                table.seq_min,
                table.seq_max,
                escape(&table.smallest.0),
                escape(&table.largest.0),
                if table.is_cold { "  in the cold directory" } else { "" },
            ))?;
        }

        for (number, (records, bytes)) in blob_files {
            out.line(&format!("values {number:06}  {bytes:>11}  {records:>11}  alive"))?;
        }
    }
    out.line(&format!("\nsequence number {}", view.visible_seq()))?;
    out.flush()
}

/// Prints the database statistics as a table or in Prometheus text format.
pub(crate) fn stats(dir: &Path, prometheus: bool, keys: &KeyFile) -> Result<(), String> {
    let statistics = open_view(dir, None, keys)?.statistics();
    let mut out = Output::new();
    out.line(&if prometheus { statistics.to_prometheus() } else { statistics.to_string() })?;
    out.flush()
}

/// Verifies the database in `dir`. Returns an error if it is corrupt.
pub(crate) fn verify(dir: &Path, keys: &KeyFile) -> Result<(), String> {
    let report = open_view(dir, None, keys)?.verify();
    let mut out = Output::new();
    out.line(&report.to_string())?;
    out.flush()?;
    match report.is_sound() {
        true => Ok(()),
        false => Err(format!("{} is damaged", dir.display())),
    }
}
