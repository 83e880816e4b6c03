//! `aidb import-map`: adds JSON lines to a typed map.
//!
//! All of the input is checked before the database is opened for writing, and its entries take effect together.
//!
//! **Invariant:** malformed input changes nothing. **Checked by** `a_malformed_line_imports_nothing`.

use super::lines::{Entry, Fields, Header, LineFormat, read_header};
use super::{error_text, json};
use crate::inspect::open_view;
use crate::keys::KeyFile;
use crate::output::print_line;
use aidb_engine::DB;
use aidb_engine::typed::transfer::{MapFormats, MapImport};
use aidb_env::Env;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Cursor, Read, Seek};
use std::path::{Path, PathBuf};
use std::string::FromUtf16Error;

pub(crate) const IMPORT_HELP: &str =
    "Entries replace those with the same key, and expired ones are skipped. A new map needs the header line that
export-map writes. An import that fails or is interrupted changes nothing.

Examples:
  aidb import-map /srv/db users users.jsonl
  echo '{\"key\":7,\"value\":{\"name\":\"Ada\"}}' | aidb import-map /srv/db users -";

/// What to import.
#[derive(clap::Args)]
pub(crate) struct Import {
    /// The database's directory; created if missing.
    dir: PathBuf,
    /// The map; created if missing.
    map: String,
    /// The JSON lines, or - for standard input. Pipes and UTF-16 files are held in memory.
    file: PathBuf,
    /// Drops the map's indexes, which the application rebuilds when it next opens the map.
    #[arg(long)]
    rebuild_indexes: bool,
    /// Imports the entries even if there are fewer than the header announces, as after a killed or edited export.
    #[arg(long)]
    allow_incomplete: bool,
    /// Fails if entries are missing, which is the default.
    #[arg(long, conflicts_with = "allow_incomplete")]
    require_complete: bool,
    #[command(flatten)]
    keys: KeyFile,
}

/// Input that can be read twice.
trait Input: BufRead + Seek {}

impl<T: BufRead + Seek> Input for T {}

pub(crate) fn import(options: &Import) -> Result<(), String> {
    let Import { dir, map, file, rebuild_indexes, allow_incomplete, keys, .. } = options;
    let mut input = open_input(file).map_err(|error| format!("{}: {error}", file.display()))?;
    let is_new = !dir.exists() || fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none());
    let stored = if is_new { None } else { MapFormats::read(&open_view(dir, None, keys)?, map).map_err(error_text)? };
    if stored.as_ref().is_some_and(MapFormats::has_indexes) && !rebuild_indexes {
        return Err(format!(
            "map {map:?} has indexes, which only its application can update; with --rebuild-indexes it builds them \
             again when it next opens the map, which fails if a unique index has duplicates"
        ));
    }
    let InputSummary { formats, missing_entries, is_empty } =
        read_entries(&mut *input, map, stored, &mut |_| Ok(()))
            .map_err(|error| format!("{}: {error}; nothing was imported", file.display()))?;
    if is_empty && !allow_incomplete {
        return Err(format!(
            "{}: the input is empty, so its export may have failed; --allow-incomplete accepts that",
            file.display()
        ));
    }
    if missing_entries > 0 && !allow_incomplete {
        return Err(format!(
            "{}: {missing_entries} of the entries that the header announces are missing, so the export was interrupted or \
             edited; nothing was imported, but --allow-incomplete imports the rest",
            file.display()
        ));
    }

    let db =
        if is_new { DB::open(dir, keys.options()?).map_err(error_text)? } else { crate::operate::open(dir, keys)? };
    let mut import = MapImport::begin(&db, map, &formats).map_err(error_text)?;
    let now = Env::current().wall().0;
    let mut imported = 0u64;
    let mut expired = 0u64;
    let written = read_entries(&mut *input, map, Some(formats), &mut |Entry { key, value, expires_at }| {
        if expires_at.is_some_and(|time| time <= now) {
            expired += 1;
            return Ok(());
        }
        imported += 1;
        import.put(&key, &value, expires_at).map_err(error_text)
    });
    written.map_err(|error| format!("{error}; nothing was imported"))?;
    import.commit().and_then(|()| db.close()).map_err(|error| format!("{error}; run the import again"))?;
    print_line(&format!("map {map:?}: {imported} imported, {expired} skipped as expired"))
}

struct InputSummary {
    formats: MapFormats,
    /// How many fewer entries follow the headers than they announce.
    missing_entries: u64,
    is_empty: bool,
}

/// Calls `visit` for each entry. The map's formats are `known`, or else those of the first header.
fn read_entries(
    input: &mut dyn Input,
    map: &str,
    mut known: Option<MapFormats>,
    visit: &mut dyn FnMut(Entry) -> Result<(), String>,
) -> Result<InputSummary, String> {
    let no_header = || {
        let example = r#"{"key_format":"u64","value_format":"json"}"#;
        format!("there is no map {map:?}; to create it, start with a header such as {example}")
    };
    let mut lines = known.as_ref().map(LineFormat::new);
    let mut missing_entries = 0u64;
    let mut expected = 0u64;
    let mut is_empty = true;
    input.rewind().map_err(error_text)?;
    json::read_values(input, &mut |object| {
        is_empty = false;
        let mut fields = Fields::new(object)?;
        let Some(Header { formats: header, entries }) = read_header(&mut fields)? else {
            expected = expected.saturating_sub(1);
            return visit(lines.as_ref().ok_or_else(no_header)?.read(fields)?);
        };
        missing_entries = missing_entries.saturating_add(std::mem::replace(&mut expected, entries.unwrap_or(0)));
        lines.get_or_insert_with(|| LineFormat::new(&header));
        known.get_or_insert_with(|| header.clone()).accept(map, &header).map_err(error_text)
    })?;
    Ok(InputSummary {
        formats: known.ok_or_else(no_header)?,
        missing_entries: missing_entries.saturating_add(expected),
        is_empty,
    })
}

fn open_input(path: &Path) -> io::Result<Box<dyn Input>> {
    let mut bytes = Vec::new();
    if path == Path::new("-") {
        io::stdin().read_to_end(&mut bytes)?;
    } else {
        let mut file = BufReader::new(File::open(path)?);
        if path.is_file() && utf16_decoder(file.fill_buf()?).is_none() {
            return Ok(Box::new(file));
        }
        file.read_to_end(&mut bytes)?;
    }

    // Windows PowerShell redirects output as UTF-16.
    if let Some(decode) = utf16_decoder(&bytes) {
        bytes = decode(&bytes).map_err(|_| io::Error::other("invalid UTF-16; save the file as UTF-8"))?.into_bytes();
    }
    Ok(Box::new(Cursor::new(bytes)))
}

type Utf16Decoder = fn(&[u8]) -> Result<String, FromUtf16Error>;

/// JSON starts with an ASCII character, which shows the byte order even without a mark.
fn utf16_decoder(start: &[u8]) -> Option<Utf16Decoder> {
    match start {
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => Some(String::from_utf16be),
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => Some(String::from_utf16le),
        _ => None,
    }
}
