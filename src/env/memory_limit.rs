//! Finds out how much memory the process may use on Linux. Other platforms report no limit.
//!
//! A container or service is killed when it exceeds its cgroup's `memory.max`, and throttled almost to a halt while it
//! exceeds `memory.high`, so the lower of the two counts. `/proc/self/cgroup` names the process's cgroup, and each
//! ancestor may have its own limits. Inside a container, that name may refer to the host's hierarchy, which is not
//! visible; the container's own limits are then found at the root. With cgroup v1, `memory.stat` also reports the limit
//! inherited from invisible ancestors, such as an ECS task. Cgroup v2 has no equivalent.

use super::{Env, OpenMode};
use std::path::Path;

/// Read size for `/proc` and `/sys` files, which do not report their length.
const READ_BYTES: usize = 4096;

/// Reads the beginning of a `/proc` or `/sys` file.
pub fn text(env: &Env, path: &Path) -> Option<String> {
    let file = env.disk().open(path, OpenMode::Read).ok()?;
    let mut bytes = [0; READ_BYTES];
    let read = file.read_at(&mut bytes, 0).ok()?;
    String::from_utf8(bytes[..read].to_vec()).ok()
}

/// Returns the machine's memory in bytes.
pub fn memory_bytes(env: &Env) -> Option<u64> {
    let text = text(env, Path::new("/proc/meminfo"))?;
    let kilobytes: u64 = text.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse().ok()?;
    Some(kilobytes * 1024)
}

/// Returns the container or service memory limit in bytes, if it is below the machine's memory.
pub fn container_bytes(env: &Env) -> Option<u64> {
    let limit = cgroup_limit(&|path| text(env, path))?;
    memory_bytes(env).is_none_or(|machine| limit < machine).then_some(limit)
}

/// Returns the memory that this process may use in bytes: the container limit, or else the machine's memory.
pub fn allowed_bytes(env: &Env) -> Option<u64> {
    container_bytes(env).or_else(|| memory_bytes(env))
}

/// Returns the lowest limit among the process's cgroups and their ancestors.
fn cgroup_limit(read: &dyn Fn(&Path) -> Option<String>) -> Option<u64> {
    let limit_of = |line: &str| {
        let (controllers, name) = line.split_once(':')?.1.split_once(':')?;
        let (root, files): (&str, &[&str]) = match controllers {
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|one| one == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes", "memory.stat"])
            }
            _ => return None,
        };

        let dirs = Path::new(name.trim_start_matches('/')).ancestors();
        let paths = dirs.flat_map(|dir| files.iter().map(move |file| Path::new(root).join(dir).join(file)));
        paths.filter_map(|path| parse_limit(&read(&path)?)).min()
    };
    read(Path::new("/proc/self/cgroup"))?.lines().filter_map(limit_of).min()
}

/// Parses a file that contains only a limit, or finds the inherited limit in `memory.stat`.
fn parse_limit(text: &str) -> Option<u64> {
    let inherited = text.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit "));
    // Without a limit, the value is "max", or a number close to `i64::MAX` in cgroup v1.
    inherited.unwrap_or(text).trim().parse().ok().filter(|bytes| *bytes < 1 << 62)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(groups: &str, files: &[(&str, &str)]) -> Option<u64> {
        cgroup_limit(&|path| match path.strip_prefix("/sys/fs/cgroup") {
            Ok(path) => files.iter().find(|(name, _)| path == Path::new(name)).map(|(_, text)| format!("{text}\n")),
            Err(_) => Some(groups.to_owned()),
        })
    }

    #[test]
    fn a_limit_inherited_from_an_invisible_ancestor_counts() {
        const UNLIMITED: &str = "9223372036854771712";
        for (own, inherited, expected) in
            [(UNLIMITED, "500", Some(500)), ("900", "500", Some(500)), (UNLIMITED, UNLIMITED, None)]
        {
            let stat = format!("cache 1\nhierarchical_memory_limit {inherited}\nhierarchical_memsw_limit 2000");
            let files = [("memory/memory.limit_in_bytes", own), ("memory/memory.stat", &stat)];
            for groups in ["4:memory:/ecs/task/container", "4:memory:/\n0::/"] {
                assert_eq!(limit(groups, &files), expected, "{groups}");
            }
        }
    }

    #[test]
    fn the_lowest_hard_or_soft_limit_of_any_ancestor_counts() {
        assert_eq!(limit("0::/a/b", &[("a/b/memory.max", "max"), ("a/b/memory.high", "max")]), None);
        assert_eq!(limit("0::/a/b", &[("a/b/memory.max", "900"), ("a/memory.high", "500")]), Some(500));
        assert_eq!(limit("0::/hidden", &[("memory.max", "300"), ("memory.high", "500")]), Some(300));
        assert_eq!(limit("3:cpu:/\n2:memory:/a", &[("memory/a/memory.limit_in_bytes", "700")]), Some(700));
        assert_eq!(limit("2:memory:/", &[("memory/memory.limit_in_bytes", "9223372036854771712")]), None);
    }
}
