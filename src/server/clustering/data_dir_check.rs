//! Checks at startup that the data directory matches the server's mode, standalone or cluster.
//!
//! Both modes can use the same directory, so one wrong flag could start an empty server next to existing data. Startup
//! fails in that case, before anything is modified. If it has both kinds of data, as after `cluster-load`, the
//! [dataset record](crate::storage::dataset) decides.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use aidb_redis::persistence::append_only::locate::list;

use super::NodeDir;
use crate::config::{Config, EngineKind, setting};
use crate::error::{ServerError, failure};
use crate::storage::dataset::has_keys;
use aidb_consensus::membership::node_dir::NodeFile;
use aidb_env::{Env, OpenMode};
use aidb_redis::repository::INCOMPLETE;

fn exists(path: &Path) -> bool {
    let opened = Env::current().disk().open(path, OpenMode::Read);
    !opened.is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory))
}

/// The Raft log directory, relative to the node's data directory.
const LOG_DIR: &str = "raft";

/// Returns the RDB file or AOF directory that the memory engine would load, if one exists.
fn files(config: &Config) -> Option<PathBuf> {
    let files = [config.dump_path(), config.data_dir.join(config.value(setting::APPENDDIRNAME))];
    files.into_iter().find(|path| exists(path))
}

/// Returns whether `dir` directly contains a node's data: an engine, and the log of the cluster.
pub(super) fn is_node(dir: &Path) -> Result<bool, ServerError> {
    Ok(exists(&dir.join("CURRENT"))
        && list(Env::current().disk(), &dir.join(LOG_DIR))?.is_some_and(|files| !files.is_empty()))
}

/// Refuses to start a node on the data of a single server, or the other way round.
///
/// # Errors
/// Fails if starting would hide existing data. The message identifies the data and suggests a fix.
pub(crate) fn check(config: &Config) -> Result<(), ServerError> {
    let dir = config.data_dir.display();
    let has_node = exists(&NodeDir::within(&config.data_dir).path(NodeFile::Engine));
    let is_incomplete =
        aidb_redis::persistence::append_only::locate::exists(Env::current().disk(), &config.data_dir.join(INCOMPLETE));
    if is_incomplete
        .map_err(|error| failure!("{error}: make the data directory accessible, or choose another --dir"))?
    {
        return Err(failure!(
            "an import or a restore into {dir} did not finish (it holds {INCOMPLETE}): restore again, or import \
             into a new directory"
        ));
    }

    if is_node(&config.data_dir)? {
        return Err(failure!("{dir} is inside a cluster node's data directory: set --dir to its parent"));
    }
    if config.is_in_cluster() {
        let keys = has_keys(config).then(|| config.data_dir.clone());
        let files = files(config);
        return match keys.or(files) {
            Some(data) if !has_node && config.value(setting::CLUSTER_LOAD).is_empty() => {
                let data = data.display();
                Err(failure!(
                    "{data} contains standalone server data: use --cluster-load {data} to load it into a cluster"
                ))
            }
            _ => Ok(()),
        };
    }

    let has_own = || match config.engine {
        EngineKind::Aidb => has_keys(config),
        EngineKind::Memory => files(config).is_some(),
    };
    if has_node && !has_own() {
        return Err(failure!(
            "{dir} contains cluster node data: start it with its --cluster-nodes, or choose another --dir; `aidb \
             export dump.rdb --data-dir {dir}` copies the data to a file"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_engine::lsm::{DB, Options, WriteBatch};
    use aidb_redis::command::{Databases, EngineStore};
    use std::sync::Arc;

    fn config(dir: &Path, node: bool) -> Config {
        let mut config = Config::default();
        config.set("dir", dir.to_str().unwrap()).unwrap();
        if node {
            config.set("cluster-nodes", "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003").unwrap();
        }
        config
    }

    /// Creates the data of a single server, with or without a key.
    fn serve(dir: &Path, has_key: bool) {
        let engine = DB::open_in(Env::current(), dir, Options::default()).unwrap();
        Databases::open(Arc::new(EngineStore::new(engine.clone())), 1).unwrap();
        let mut writes = WriteBatch::new();
        writes.put(if has_key { b"\x01key" } else { b"\x00own" }, "value");
        engine.write(writes).unwrap();
        engine.close().unwrap();
    }

    #[test]
    fn data_is_not_hidden_by_a_flag() {
        let dir = tempfile::tempdir().unwrap();
        let check = |node| check(&config(dir.path(), node));
        assert_eq!((check(false), check(true)), (Ok(()), Ok(())));
        serve(dir.path(), false);
        assert_eq!(check(true), Ok(()), "nothing is lost with an empty server");
        serve(dir.path(), true);
        assert!(check(true).unwrap_err().to_string().contains("standalone server data"));
        assert_eq!(check(false), Ok(()));

        let node = tempfile::tempdir().unwrap();
        serve(&NodeDir::within(node.path()).0, true);
        let refused = super::check(&config(node.path(), false)).unwrap_err().to_string();
        assert!(refused.contains("cluster node data") && refused.contains("--cluster-nodes"), "{refused}");
        assert_eq!(super::check(&config(node.path(), true)), Ok(()));
        Env::current().disk().create_dir_all(&NodeDir::within(node.path()).0.join(LOG_DIR)).unwrap();
        aidb_env::write_file_atomic(
            Env::current().disk(),
            &NodeDir::within(node.path()).0.join(LOG_DIR).join("1"),
            b"log",
        )
        .unwrap();
        for is_node in [false, true] {
            let refused = super::check(&config(&NodeDir::within(node.path()).0, is_node)).unwrap_err().to_string();
            assert!(refused.contains("its parent"), "{refused}");
        }

        // Released versions allowed both in one directory.
        serve(&NodeDir::within(dir.path()).0, true);
        assert_eq!((check(false), check(true)), (Ok(()), Ok(())));
    }

    #[test]
    fn files_of_a_server_in_memory_are_its_data() {
        let dir = tempfile::tempdir().unwrap();
        aidb_env::write_file_atomic(Env::current().disk(), &dir.path().join("dump.rdb"), b"REDIS0011").unwrap();
        let refused = check(&config(dir.path(), true)).unwrap_err().to_string();
        assert!(refused.contains("dump.rdb"), "{refused}");
    }
}
