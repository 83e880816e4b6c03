//! Restores and the `aidb` CLI in a container that is much smaller than the data.
#![allow(clippy::disallowed_methods, reason = "tests use the real OS")]

use crate::budget::digits;
use crate::cgroup::Cgroup;
use crate::support::{Process, request};

#[test]
#[ignore = "long: run with --ignored"]
fn the_cli_handles_more_data_than_its_container_has_memory() {
    let container = Cgroup::new(64 << 20);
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
        let mut command = container.command(env!("CARGO_BIN_EXE_aidb"));
        let output = command.args(arguments.split(' ')).current_dir(&dir).output().unwrap();
        assert!(output.status.success(), "aidb {arguments}: {output:?}");
    }
    Process::start(&dir.path().join("copy"), &[])
        .connect()
        .ask("DBSIZE\r\nHLEN hash\r\nSTRLEN 0", ":9001\r\n:9000\r\n:80000000\r\n");
}
