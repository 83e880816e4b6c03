//! Divides the process's file descriptors between connections and storage.

use aidb_engine::base::logging;

/// Number of file descriptors reserved for storage.
const FILES_RESERVED: u64 = 512;
/// Caps the reservation at a quarter of the descriptor limit.
const RESERVE_DIVISOR: u64 = 4;
/// Extra descriptors to request for tables. Each table keeps its file open, and a large dataset on a small memory
/// budget has many tables.
const TABLES_MAX: u64 = 1 << 18;

/// Returns true if a new connection uses one of the last file descriptors, which are reserved for the storage. The
/// system assigns the lowest free descriptor, so all lower ones are in use.
pub fn takes_reserved(connection: &impl std::os::fd::AsRawFd) -> bool {
    use rustix::process::{Resource, getrlimit};
    let fd = u64::try_from(connection.as_raw_fd()).unwrap_or_default();
    getrlimit(Resource::Nofile).current.is_some_and(|limit| is_reserved(fd, limit))
}

fn is_reserved(fd: u64, limit: u64) -> bool {
    fd >= limit - FILES_RESERVED.min(limit / RESERVE_DIVISOR)
}

/// Raises the open file limit to cover clients and tables, up to the hard limit.
pub(super) fn raise_file_limit(clients_max: usize) {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let wanted = clients_max as u64 + FILES_RESERVED;
    let limit = getrlimit(Resource::Nofile);
    let with_tables = wanted + TABLES_MAX;
    if limit.current.is_none_or(|current| current >= with_tables) {
        return;
    }

    let granted = limit.maximum.map_or(with_tables, |maximum| maximum.min(with_tables));
    if setrlimit(Resource::Nofile, Rlimit { current: Some(granted), maximum: limit.maximum }).is_err()
        || granted < wanted
    {
        logging::warn!(granted, wanted, "the limit on open files is too low for maxclients; raise it with ulimit -n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_descriptors_are_reserved_for_storage() {
        assert_eq!([149, 150, 199].map(|fd| is_reserved(fd, 200)), [false, true, true]);
        assert_eq!([10_000, 10_511].map(|fd| is_reserved(fd, 10_512)), [true, true]);
        assert!(!is_reserved(9_999, 10_512), "the reserve must not reduce maxclients");
    }
}
