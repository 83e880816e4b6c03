//! Restores and the `aidb` CLI in a container that is much smaller than the data.
#![allow(clippy::disallowed_methods, reason = "a test is the outside world")]

use std::path::PathBuf;
use std::process::Command;

use crate::budget::digits;
use crate::support::{Process, request, skip};

/// A memory cgroup below the test's own.
struct Container(PathBuf);

impl Container {
    fn new(bytes: u64) -> Option<Container> {
        let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
        let own = |marker| groups.lines().find_map(|line| Some(line.split_once(marker)?.1));
        let (parent, file) = match own(":memory:") {
            Some(name) => (format!("memory{name}"), "memory.limit_in_bytes"),
            None => (own("0::")?.to_owned(), "memory.max"),
        };

        let container = Container(format!("/sys/fs/cgroup/{parent}/aidb-offline-{}", std::process::id()).into());
        std::fs::create_dir(&container.0).ok()?;
        std::fs::write(container.0.join(file), bytes.to_string()).ok()?;
        Some(container)
    }

    fn command(&self, program: &str, arguments: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", r#"echo $$ >"$0/cgroup.procs" && exec "$@""#]).arg(&self.0);
        command.arg(program).args(arguments.split(' '));
        command
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.0);
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn the_cli_handles_more_data_than_its_container_has_memory() {
    let Some(container) = Container::new(64 << 20) else { return skip("a memory cgroup cannot be created") };
    let dir = tempfile::tempdir().unwrap();
    let backups = dir.path().join("backups");
    let flags = ["--maxmemory", "30mb", "--backup-target", backups.to_str().unwrap()];
    let server = Process::start(&dir.path().join("data"), &flags);

    // The short strings, the long one and the hash each exceed the container's memory.
    let mut client = server.connect();
    let value = digits(1, 8000);
    for number in 0..9000 {
        client.send(request(&["SET", &number.to_string(), &value]));
        client.send(request(&["HSET", "hash", &number.to_string(), &value]));
        client.expect("+OK\r\n:1\r\n");
    }
    client.ask("SETRANGE 0 79999999 x", ":80000000\r\n");
    client.ask("BACKUP", "+OK\r\n");
    assert_eq!(server.terminate(), Some(0));

    for arguments in [
        "backup verify backups",
        "restore backups restored",
        "export dump.rdb --data-dir restored",
        "import dump.rdb --data-dir imported",
        "compact imported",
        "verify imported",
        "repair imported",
        "backup create imported copies",
        "restore copies copy",
    ] {
        let output = container.command(env!("CARGO_BIN_EXE_aidb"), arguments).current_dir(&dir).output().unwrap();
        assert!(output.status.success(), "aidb {arguments}: {output:?}");
    }
    Process::start(&dir.path().join("copy"), &[])
        .connect()
        .ask("DBSIZE\r\nHLEN hash\r\nSTRLEN 0", ":9001\r\n:9000\r\n:80000000\r\n");
}
