//! Listens on a Unix socket (`unixsocket`) for clients on the same machine.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{FileType, Gid, Mode};
use tokio::net::UnixListener;

use super::listener;
use crate::Server;
use crate::config::value::FileMode;
use crate::config::{Config, setting};
use crate::error::{ServerError, failure};
use crate::os::umask;
use aidb_consensus::runtime::takes_reserved;
use aidb_env::{Env, read_file};

/// A listening Unix socket.
pub(crate) struct Local {
    listener: UnixListener,
    path: PathBuf,
    /// Whether the server created the socket file and must remove it on shutdown.
    owns_file: bool,
}

impl Drop for Local {
    fn drop(&mut self) {
        if self.owns_file {
            // Ignore the result: the file may already have been removed.
            let _ = Env::current().disk().remove(&self.path);
        }
    }
}

impl Local {
    /// Wraps a socket inherited from systemd.
    pub(crate) fn passed(listener: UnixListener) -> Local {
        let address = listener.local_addr().ok();
        let path = address.and_then(|address| address.as_pathname().map(Path::to_owned)).unwrap_or_default();
        Local { listener, path, owns_file: false }
    }
}

/// Listens on the configured Unix socket, if there is one.
///
/// # Errors
/// Fails if the path is in use or the socket cannot be created.
pub(crate) fn bind(config: &Config) -> Result<Option<Local>, ServerError> {
    let name = config.value(setting::UNIXSOCKET);
    if name.is_empty() {
        return Ok(None);
    }

    let path = Env::current().disk().absolute(Path::new(&name));
    remove_stale_socket(&path)?;
    let failed = |error: std::io::Error| format!("cannot listen on {name}: {error}; see unixsocket");
    let listener = UnixListener::bind(&path).map_err(failed)?;
    let local = Local { listener, path, owns_file: true };
    let group = config.value(setting::UNIXSOCKETGROUP);
    if !group.is_empty() {
        let chown_error = |error| format!("cannot change the group of {name} to {group}: {error}; see unixsocketgroup");
        rustix::fs::chown(&local.path, None, Some(group_id(&group)?)).map_err(chown_error)?;
    }

    let FileMode(mode) = config.value(setting::UNIXSOCKETPERM);
    if mode != 0 {
        rustix::fs::chmod(&local.path, Mode::from_raw_mode(mode as rustix::fs::RawMode))
            .map_err(|error| failed(error.into()))?;
    } else {
        umask::exempt(&local.path, 0o777);
    }
    Ok(Some(local))
}

/// Resolves a group name or numeric group ID.
fn group_id(group: &str) -> Result<Gid, ServerError> {
    const GROUPS: &str = "/etc/group";
    let groups = read_file(Env::current().disk(), Path::new(GROUPS)).unwrap_or_default();
    let groups = String::from_utf8_lossy(&groups);
    // Each line has the form `name:password:gid:members`.
    let listed = groups.lines().find_map(|line| line.strip_prefix(group)?.strip_prefix(':')?.split(':').nth(1));
    let id = listed.unwrap_or(group).parse().ok().filter(|id| *id != u32::MAX);
    id.map(Gid::from_raw).ok_or_else(|| failure!("unixsocketgroup: {GROUPS} has no group {group}; use its numeric ID"))
}

/// Removes a socket that a killed server has left behind.
fn remove_stale_socket(path: &Path) -> Result<(), ServerError> {
    let Ok(found) = rustix::fs::stat(path) else { return Ok(()) };
    let name = path.display();
    if FileType::from_raw_mode(found.st_mode) != FileType::Socket {
        return Err(failure!("cannot listen on {name}: the file exists and is not a socket; see unixsocket"));
    }
    if UnixStream::connect(path).is_ok() {
        return Err(failure!(
            "{name} is already in use: another server listens there; stop it or choose another unixsocket"
        ));
    }
    Env::current().disk().remove(path).map_err(|error| failure!("cannot remove the socket {name}: {error}"))
}

/// Accepts connections until the server stops.
pub(crate) async fn accept(server: Arc<Server>, local: Local) {
    let name = format!("{}:0", local.path.display());
    let refuse = |stream: tokio::net::UnixStream, why: &[u8]| {
        server.stats.rejected.add(1);
        let _ = stream.try_write(why);
    };
    let welcome = |(stream, _)| match takes_reserved(&stream) {
        true => refuse(stream, listener::TOO_MANY),
        false => listener::begin(&server, stream, name.clone(), name.clone(), listener::Login::Any, refuse),
    };
    listener::accept_for(&server, || local.listener.accept(), welcome).await;
}
