//! Identifies a directory that is not a database, and suggests the right command for it.

use aidb::env::StdEnv;
use aidb::repository::is_repository;
use std::path::Path;

/// Fails unless `dir` has a database.
pub(crate) fn expect_database(dir: &Path) -> Result<(), String> {
    let has = |name: &str| dir.join(name).exists();
    if has("CURRENT") {
        return Ok(());
    }

    let at = dir.display();
    if dir.is_file() {
        return Err(format!(
            "{at} is a file, but a database is a directory; `aidb dump {at}` decodes one of its files"
        ));
    }

    let entries = std::fs::read_dir(dir).map_err(|error| format!("{at} has no database: {error}"))?;
    let paths: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    let has_any = |wanted: &str| paths.iter().any(|path| path.extension().is_some_and(|extension| extension == wanted));
    Err(if has("cluster/CURRENT") {
        format!(
            "{at} belongs to a cluster node: `aidb verify {at}/cluster` checks its tables, and `aidb export` writes its keys to a file"
        )
    } else if has("node/CURRENT") {
        format!("{at} belongs to a replicated map node: `aidb verify {at}/node` checks its tables")
    } else if has_any("rdb") || has("appendonlydir") || has_any("aof") {
        format!("{at} has the RDB or AOF files of an in-memory server: `aidb import` converts them to a database")
    } else if dir.to_str().is_some_and(|dir| is_repository(&StdEnv, dir))
        || aidb::backup::list(dir).is_ok_and(|list| !list.backups.is_empty())
    {
        format!("{at} has backups: see `aidb backup list {at}`, and `aidb restore`")
    } else if has("manifest") && has_any("log") {
        format!("{at} is a record log: see `aidb aof verify {at}`")
    } else if paths.is_empty() {
        format!("{at} has no database: it is empty")
    } else {
        format!("{at} has no CURRENT file: either it is not a database, or it needs `aidb repair {at}`")
    })
}
