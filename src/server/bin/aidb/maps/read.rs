//! Lists, reads and exports typed maps. These commands can run alongside a writer.

use super::error_text;
use super::lines::{LineFormat, write_header};
use crate::inspect::{Scan, open_view};
use crate::keys::KeyFile;
use crate::output::Output;
use aidb_engine::typed::transfer::MapFormats;
use aidb_engine::{Entry, ReadOnly};
use std::path::Path;

pub(crate) const LIST_HELP: &str = "Examples:
  aidb maps /srv/db
  aidb scan /srv/db --map users --limit 10     then look at the entries of one";

pub(crate) const EXPORT_HELP: &str =
    "The first line has the map's formats, and in a long export its number of entries. Each further line has a key, a
value, and expires_at if the entry expires.
Data without a JSON form, such as a Postcard value, is written as key_hex or value_hex. The output is not encrypted.

Examples:
  aidb export-map /srv/db users > users.jsonl";

/// Prints each map with its formats.
pub(crate) fn list(dir: &Path, keys: &KeyFile) -> Result<(), String> {
    let db = open_view(dir, None, keys)?;
    let mut rows = vec![["map", "keys", "values"].map(String::from)];
    for name in db.keyspaces() {
        let (keys, values) = match MapFormats::read(&db, &name).map_err(error_text)? {
            Some(formats) => (formats.keys, formats.values),
            None => ("(untyped)".into(), "(untyped)".into()),
        };
        rows.push([name.escape_debug().to_string(), keys, values]);
    }

    let [name_width, keys_width] = [0, 1].map(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
    let mut out = Output::new();
    for [name, keys, values] in rows {
        out.line(&format!("{name:name_width$}  {keys:keys_width$}  {values}"))?;
    }
    out.flush()
}

/// Prints a map's header and all its entries.
pub(crate) fn export(dir: &Path, name: &str, keys: &KeyFile) -> Result<(), String> {
    let map = MapReader::open(&open_view(dir, None, keys)?, name)?;

    let mut out = Output::new();
    // Entries only expire, so a count that starts later is never too high.
    let mut entries = map.rows.iter();
    let count = || map.rows.iter().without_caching().keys().try_fold(0, |count, key| key.map(|_| count + 1));
    let has_count = !map.is_short_export().map_err(error_text)?;
    let announced = has_count.then(count).transpose().map_err(error_text)?;
    out.line(&write_header(&map.formats, announced))?;
    map.print(&mut entries, false, out)
}

/// A typed map in a read-only database.
pub(crate) struct MapReader {
    rows: ReadOnly,
    formats: MapFormats,
    lines: LineFormat,
}

impl MapReader {
    pub(crate) fn open(db: &ReadOnly, name: &str) -> Result<MapReader, String> {
        let dir = db.path().display();
        let rows = db.keyspace(name).map_err(|_| format!("there is no map {name:?}; `aidb maps {dir}` lists them"))?;
        let formats = MapFormats::read(db, name).map_err(error_text)?;
        let formats = formats.ok_or_else(|| format!("{name:?} is not a typed map; use `aidb scan --keyspace`"))?;
        formats.check_ready(name).map_err(error_text)?;
        Ok(MapReader { rows, lines: LineFormat::new(&formats), formats })
    }

    pub(crate) fn encode_key(&self, text: &str) -> Result<Vec<u8>, String> {
        self.lines.key.argument(text, false)
    }

    /// Returns the value of a typed key as text.
    pub(crate) fn get(&self, key: &str) -> Result<Option<Vec<u8>>, String> {
        let value = self.rows.get(self.encode_key(key)?).map_err(error_text)?;
        Ok(value.map(|value| self.lines.value.display(&value).into_bytes()))
    }

    pub(crate) fn scan(&self, options: &Scan) -> Result<(), String> {
        let key = &self.lines.key;
        let bound = |text: &Option<String>| text.as_deref().map(|text| key.argument(text, true)).transpose();
        let from = bound(&options.from)?.unwrap_or_default();
        let mut entries = match (&options.prefix, bound(&options.to)?) {
            (Some(prefix), _) => self.rows.prefix(key.prefix_argument(prefix)?),
            (None, Some(to)) => self.rows.range(from..to),
            (None, None) => self.rows.range(from..),
        };
        let ordered = std::iter::from_fn(|| if options.reverse { entries.next_back() } else { entries.next() });
        self.print(&mut ordered.take(options.limit.unwrap_or(usize::MAX)), options.keys, Output::new())
    }

    /// Returns true if the export takes a single atomic write, so that a kill cannot cut it short. It then needs no
    /// count.
    fn is_short_export(&self) -> aidb_engine::Result<bool> {
        /// `PIPE_BUF` on Linux.
        const ATOMIC_WRITE_BYTES: usize = 4096;
        let mut bytes = write_header(&self.formats, None).len() + 1;
        for entry in self.rows.iter() {
            let Entry { key, value } = entry?;
            bytes += self.lines.write(&key, Some(&value), Some(0)).len() + ".000000\n".len();
            if bytes > ATOMIC_WRITE_BYTES {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn print(
        &self,
        entries: &mut dyn Iterator<Item = aidb_engine::Result<Entry>>,
        keys_only: bool,
        mut out: Output,
    ) -> Result<(), String> {
        let clock_skew = if keys_only { None } else { self.rows.clock_skew() };
        while out.is_open()
            && let Some(entry) = entries.next()
        {
            let Entry { key, value } = entry.map_err(error_text)?;
            let expires_at = match clock_skew {
                Some(skew) => self.rows.expiry(&key).map_err(error_text)?.map(|time| time.saturating_add_signed(skew)),
                None => None,
            };
            out.line(&self.lines.write(&key, (!keys_only).then_some(&value), expires_at))?;
        }
        out.flush()
    }
}
