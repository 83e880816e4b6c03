//! Runs programs under a memory limit, on cgroup v1 or v2. Existing cgroups are never reconfigured.
//!
//! On v1, a new cgroup is a child of the test's own. On v2, a cgroup that contains processes cannot pass the memory
//! controller on to children, so the parent is the nearest ancestor that does.
#![allow(clippy::disallowed_methods, reason = "tests use the real OS")]

use std::ffi::OsStr;
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

const REMEDY: &str = "run as root on Linux, and start a container with `--privileged --cgroupns=host`";

#[derive(Debug, PartialEq)]
enum Version {
    V1,
    V2,
}

/// A memory cgroup, which is removed when it is dropped.
pub(crate) struct Cgroup(PathBuf);

impl Cgroup {
    pub(crate) fn new(limit_bytes: usize) -> Cgroup {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let membership = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let (version, parent) = find_parent(Path::new("/sys/fs/cgroup"), &membership)
            .unwrap_or_else(|| panic!("no cgroup delegates the memory controller: {REMEDY}"));

        let path = parent.join(format!("aidb-test-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed)));
        fs::create_dir(&path).unwrap_or_else(|error| panic!("cannot create {}: {error}: {REMEDY}", path.display()));
        let group = Cgroup(path);

        let (limit, swap) = match version {
            Version::V1 => ("memory.limit_in_bytes", "memory.swappiness"),
            Version::V2 => ("memory.max", "memory.swap.max"),
        };
        fs::write(group.0.join(limit), limit_bytes.to_string()).expect("failed to set the memory limit");
        // Swap would let a process outgrow the limit and survive. A kernel without swap support lacks the file.
        if group.0.join(swap).exists() {
            fs::write(group.0.join(swap), "0").expect("failed to disable swap");
        }
        group
    }

    /// Returns a command that runs `program` in this cgroup.
    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", r#"echo $$ >"$0/cgroup.procs" && exec "$@""#]).arg(&self.0).arg(program);
        shell
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

/// Returns the directory below `mount` in which to create cgroups. `membership` is the text of `/proc/self/cgroup`.
fn find_parent(mount: &Path, membership: &str) -> Option<(Version, PathBuf)> {
    if let Some((_, own)) = membership.lines().find_map(|line| line.split_once(":memory:/")) {
        let parent = mount.join("memory").join(own);
        return parent.join("memory.limit_in_bytes").exists().then_some((Version::V1, parent));
    }

    let own = membership.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let parent = Path::new(own).ancestors().map(|path| mount.join(path)).find(|path| {
        let delegated = fs::read_to_string(path.join("cgroup.subtree_control")).unwrap_or_default();
        delegated.split_whitespace().any(|controller| controller == "memory")
    })?;
    Some((Version::V2, parent))
}

#[test]
fn the_parent_is_the_nearest_cgroup_that_delegates_memory() {
    let dir = tempfile::tempdir().unwrap();
    let mount = dir.path();
    for (group, file, text) in [
        ("", "cgroup.subtree_control", "cpu memory\n"),
        ("slice", "cgroup.subtree_control", "memory pids\n"),
        ("slice/service", "cgroup.subtree_control", "pids\n"),
        ("slice/service/job", "cgroup.subtree_control", ""),
        ("memory/job", "memory.limit_in_bytes", "4096\n"),
    ] {
        fs::create_dir_all(mount.join(group)).unwrap();
        fs::write(mount.join(group).join(file), text).unwrap();
    }

    assert_eq!(find_parent(mount, "0::/slice/service/job\n"), Some((Version::V2, mount.join("slice"))));
    assert_eq!(find_parent(mount, "0::/\n"), Some((Version::V2, mount.to_owned())));
    assert_eq!(find_parent(mount, "4:memory:/job\n0::/\n"), Some((Version::V1, mount.join("memory/job"))));
    // A private cgroup namespace hides the ancestors.
    assert_eq!(find_parent(&mount.join("slice/service/job"), "0::/\n"), None);
}

#[test]
#[ignore = "needs permission to create memory cgroups"]
fn a_process_is_killed_only_above_the_limit() {
    let group = Cgroup::new(16 << 20);
    let fill = |size| group.command("dd").args(["if=/dev/zero", "of=/dev/null", "count=1", size]).output().unwrap();

    assert!(fill("bs=4M").status.success());
    assert_eq!(fill("bs=32M").status.signal(), Some(9));
}
