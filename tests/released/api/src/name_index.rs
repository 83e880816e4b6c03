//! Checks a server's name index, which `KEYS *` does not read.

use crate::server::{Reply, Server, soon};
use crate::{Entries, Failure};
use std::collections::BTreeMap;
use std::path::Path;

/// Holds the state of the index when the server ended: `ready` or `building`.
pub const FILE: &str = "name-index.txt";
/// The keys to look up are named `indexed:GROUP:NUMBER`, with groups that are small enough for the index to be used.
pub const PREFIX: &str = "indexed:";

/// Fails unless the index is ready.
pub fn check_ready(server: &Server) -> Result<(), Failure> {
    match &*server.client()?.field("INFO disk", "aidb_name_index")? {
        "ready" => Ok(()),
        state => Err(format!("the name index is {state}").into()),
    }
}

/// Compares prefix scans with `entries`, if the fixture has an index. One that was ready must not need a rebuild.
pub fn check(case: &Path, server: &Server, entries: &Entries) -> Result<(), Failure> {
    match std::fs::read_to_string(case.join(FILE)).as_deref() {
        Ok("ready") => check_ready(server)?,
        Ok(_) => soon(|| check_ready(server))?,
        Err(_) => return Ok(()),
    }

    let mut groups = BTreeMap::<(&str, &str), Vec<Reply>>::new();
    for (db, key) in entries.keys().filter(|(_, key)| key.starts_with(PREFIX.as_bytes())) {
        let (group, _) = str::from_utf8(key)?.rsplit_once(':').ok_or("a key has no group")?;
        groups.entry((db, group)).or_default().push(Reply::Text(key.clone()));
    }
    let mut client = server.client()?;
    for ((db, group), keys) in groups {
        client.ask(&["SELECT", db])?;
        if client.ask(&["KEYS", &format!("{group}:*")])?.sorted() != Reply::List(keys) {
            return Err(format!("KEYS {group}:* returns the wrong keys in database {db}").into());
        }
    }
    Ok(())
}
