//! Reads system and process memory information on Linux. It is unavailable on other platforms.
//!
//! A container or a service with `MemoryMax=` is killed when it exceeds its cgroup limit, which may be less than the
//! machine's memory. `/proc/self/cgroup` names the process's cgroup, and each ancestor may have its own limit. Inside a
//! container, that name may refer to the host's hierarchy, which is not visible; the limit is then found at the root.

use std::path::Path;

use crate::env::{Disk, DiskFile, Env, OpenMode};
use crate::server::host::HostEnv;

/// Read size for `/proc` and `/sys` files, which do not report their length.
const READ_BYTES: usize = 4096;

/// Reads the beginning of a file.
pub(crate) fn text(env: &HostEnv, path: &Path) -> Option<String> {
    let file = env.disk().open(path, OpenMode::Read).ok()?;
    let mut bytes = [0; READ_BYTES];
    let read = file.read_at(&mut bytes, 0).ok()?;
    String::from_utf8(bytes[..read].to_vec()).ok()
}

/// Returns the memory of the machine in bytes.
pub(crate) fn memory_bytes(env: &HostEnv) -> Option<u64> {
    let text = text(env, Path::new("/proc/meminfo"))?;
    let kilobytes: u64 = text.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse().ok()?;
    Some(kilobytes * 1024)
}

/// Returns the memory that this process may use in bytes: the machine's memory, or the lowest limit of its groups.
pub(crate) fn allowed_bytes(env: &HostEnv) -> Option<u64> {
    let groups = text(env, Path::new("/proc/self/cgroup")).unwrap_or_default();
    groups.lines().filter_map(|group| limit_of(env, group)).chain(memory_bytes(env)).min()
}

/// Returns the lowest memory limit of a cgroup and its ancestors. `group` is a line from `/proc/self/cgroup`.
fn limit_of(env: &HostEnv, group: &str) -> Option<u64> {
    let mut parts = group.splitn(3, ':').skip(1);
    let about = parts.next()?;
    let name = parts.next()?;
    let (root, file) = match about {
        "" => ("/sys/fs/cgroup", "memory.max"),
        _ if about.split(',').any(|one| one == "memory") => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
        _ => return None,
    };
    // Without a limit, the file has "max" or a number larger than any memory.
    let limit = |dir: &Path| text(env, &Path::new(root).join(dir).join(file))?.trim().parse::<u64>().ok();
    Path::new(name.trim_start_matches('/')).ancestors().filter_map(limit).min()
}
