//! Identifies what a directory holds, and suggests the right command for one that is not a database.

use crate::keys::KeyFile;
use crate::output::print_stderr;
use aidb_engine::DB;
use aidb_env::Env;
use aidb_redis::command::db::has_server_data;
use aidb_redis::repository::is_repository;
use std::path::{Path, PathBuf};

fn has_extension(path: &Path, wanted: &str) -> bool {
    path.extension().is_some_and(|extension| extension == wanted)
}

/// Returns whether `dir` contains RDB or AOF files.
fn has_memory_engine_files(dir: &Path) -> bool {
    let Ok(entries) = std::fs::read_dir(dir) else { return false };
    let mut paths = entries.flatten().map(|entry| entry.path());
    paths.any(|path| has_extension(&path, "rdb") || has_extension(&path, "aof") || path.ends_with("appendonlydir"))
}

#[cfg(target_os = "linux")]
fn find_node(dir: &Path) -> Option<PathBuf> {
    aidb_consensus::cluster::find_node(&Env::current(), dir)
}

#[cfg(not(target_os = "linux"))]
fn find_node(_dir: &Path) -> Option<PathBuf> {
    None
}

/// Returns whether `dir` directly contains keys or functions. An unreadable engine is assumed to.
fn has_standalone_data(dir: &Path, keys: &KeyFile) -> bool {
    let open = || DB::open_read_only(dir, keys.options().ok()?).ok();
    dir.join("CURRENT").is_file() && open().is_none_or(|engine| has_server_data(&engine))
}

/// Returns the cluster node directory at or under `dir`.
///
/// A node that was first started as a standalone server still has that server's engine in `dir`, which takes precedence
/// only if it has data.
pub(crate) fn node_in(dir: &Path, keys: &KeyFile) -> Option<PathBuf> {
    find_node(dir).filter(|node| node == dir || !has_standalone_data(dir, keys))
}

/// Warns if the database in `dir`, which the command is about to use, has a cluster node beside it.
pub(crate) fn warn_of_ignored_node(dir: &Path) {
    if let Some(node) = find_node(dir).filter(|node| node != dir) {
        print_stderr(format_args!(
            "aidb: warning: using the standalone server's data in {}; the cluster node's is in {}",
            dir.display(),
            node.display()
        ));
    }
}

/// Warns if `dir` is a node's own directory, whose engine stores keys by group and may lag behind its Raft log.
pub(crate) fn warn_of_internal_records(dir: &Path) {
    if find_node(dir).is_some_and(|node| node == dir) {
        print_stderr(format_args!(
            "aidb: warning: this uses the internal records of the cluster node in {}, where neither a lookup nor a \
             standalone server finds its keys; `aidb export` writes a server's keys to a file",
            dir.display()
        ));
    }
}

/// Returns an error unless `dir` contains a database.
pub(crate) fn expect_database(dir: &Path, keys: &KeyFile) -> Result<(), String> {
    let has = |name: &str| dir.join(name).exists();
    if has("CURRENT") && node_in(dir, keys).is_none_or(|node| node == dir) {
        warn_of_ignored_node(dir);
        return Ok(());
    }

    let dir_name = dir.display();
    if dir.is_file() {
        return Err(format!(
            "{dir_name} is a file, but a database is a directory; `aidb dump {dir_name}` decodes one of its files"
        ));
    }

    let entries = std::fs::read_dir(dir).map_err(|error| format!("{dir_name} has no database: {error}"))?;
    let paths: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    Err(if has("cluster/CURRENT") {
        format!(
            "{dir_name} belongs to a cluster node: `aidb verify {dir_name}/cluster` checks its tables, and `aidb export` writes its keys to a file"
        )
    } else if has("node/CURRENT") {
        format!("{dir_name} belongs to a replicated map node: `aidb verify {dir_name}/node` checks its tables")
    } else if let Some(node) = ["cluster", "node"].into_iter().find(|node| has(&format!("{node}/raft"))) {
        format!("{dir_name} belongs to a node that has no CURRENT file: it needs `aidb repair {dir_name}/{node}`")
    } else if has_memory_engine_files(dir) {
        format!("{dir_name} has the RDB or AOF files of an in-memory server: `aidb import` converts them to a database")
    } else if dir.to_str().is_some_and(|dir| is_repository(&Env::current(), dir))
        || aidb_engine::backup::list(dir).is_ok_and(|list| !list.backups.is_empty())
    {
        format!("{dir_name} has backups: see `aidb backup list {dir_name}`, and `aidb restore`")
    } else if has("manifest") && paths.iter().any(|path| has_extension(path, "log")) {
        format!("{dir_name} is a record log: see `aidb aof verify {dir_name}`")
    } else if paths.is_empty() {
        format!("{dir_name} has no database: it is empty")
    } else {
        format!("{dir_name} has no CURRENT file: either it is not a database, or it needs `aidb repair {dir_name}`")
    })
}
