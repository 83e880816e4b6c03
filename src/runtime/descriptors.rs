//! Divides the file descriptors of the process between connections and the storage.

/// File descriptors reserved for files, if the system grants enough.
const FILES_RESERVED: u64 = 512;
/// Otherwise, this fraction of all descriptors is reserved.
const FILES_RESERVED_PART: u64 = 4;
/// Each table keeps its file open, and a large dataset on a small memory budget has many tables.
const TABLES_MAX: u64 = 1 << 18;

/// Returns true if a new connection uses one of the last file descriptors, which are reserved for the storage. The
/// system assigns the lowest free descriptor, so all lower ones are in use.
pub fn takes_reserved(connection: &impl std::os::fd::AsRawFd) -> bool {
    use rustix::process::{Resource, getrlimit};
    let number = u64::try_from(connection.as_raw_fd()).unwrap_or_default();
    getrlimit(Resource::Nofile).current.is_some_and(|limit| is_reserved(number, limit))
}

fn is_reserved(number: u64, limit: u64) -> bool {
    number >= limit - FILES_RESERVED.min(limit / FILES_RESERVED_PART)
}

/// Raises the limit for open files to the number that clients and tables need, as far as the system permits.
pub(super) fn raise_file_limit(clients_max: usize) {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let wanted = clients_max as u64 + FILES_RESERVED;
    let limit = getrlimit(Resource::Nofile);
    let roomy = wanted + TABLES_MAX;
    if limit.current.is_none_or(|current| current >= roomy) {
        return;
    }

    let granted = limit.maximum.map_or(roomy, |maximum| maximum.min(roomy));
    if setrlimit(Resource::Nofile, Rlimit { current: Some(granted), maximum: limit.maximum }).is_err()
        || granted < wanted
    {
        tracing::warn!(granted, wanted, "the limit on open files is too low for maxclients; raise it with ulimit -n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_descriptors_are_reserved_for_storage() {
        assert_eq!([149, 150, 199].map(|number| is_reserved(number, 200)), [false, true, true]);
        assert_eq!([10_000, 10_511].map(|number| is_reserved(number, 10_512)), [true, true]);
        assert!(!is_reserved(9_999, 10_512), "as many clients as ever");
    }
}
