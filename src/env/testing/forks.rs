//! Runs parts of a test in forked processes.

/// Reruns the calling test in a separate process, because other tests' threads could be holding locks when it
/// forks. Returns true in that process.
pub fn is_alone(test: &str) -> bool {
    const ALONE: &str = "AIDB_TEST_ALONE";
    if std::env::var_os(ALONE).is_some() {
        return true;
    }
    let mut command = std::process::Command::new(std::env::current_exe().unwrap());
    let output = command.args(["--exact", test]).env(ALONE, "").output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && stdout.contains("1 passed"), "{stdout}");
    false
}

/// Runs `child` in a forked process and returns its PID without waiting for it.
pub fn fork_off(child: impl FnOnce() -> u8) -> i32 {
    // SAFETY: `child` only performs operations that are safe after forking a multithreaded process, and the child
    // process exits without returning.
    #[expect(unsafe_code, reason = "no safe function forks")]
    unsafe {
        let pid = libc::fork();
        if pid == 0 {
            libc::_exit(child().into());
        }
        pid
    }
}

/// Runs `child` in a forked child and returns its result.
pub fn in_child(child: impl FnOnce() -> u8) -> u8 {
    let pid = fork_off(child);
    // SAFETY: `status` is valid for writes, and `pid` is a child of this process.
    #[expect(unsafe_code, reason = "no safe function waits for a child without its handle")]
    unsafe {
        let mut status = 0;
        assert_eq!(libc::waitpid(pid, &mut status, 0), pid);
        libc::WEXITSTATUS(status) as u8
    }
}
