//! File permissions, log formats and version output of the binaries.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use crate::backups::tool;
use crate::cluster::{refusal, text};
use crate::support::{Process, command, image};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

fn file_mode(path: impl AsRef<Path>) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn data_is_owner_only() {
    let dir = tempfile::tempdir().unwrap();
    let [data, keys, log, export] =
        &["data", "keys", "log", "export"].map(|name| format!("{}/{name}", dir.path().display()));
    fs::write(keys, format!("1 {}", "ab".repeat(32))).unwrap();
    let server = Process::start(
        data.as_ref(),
        &["--key-file", keys, "--logfile", log, "--backup-target", &format!("{data}/backups")],
    );
    for line in &["SET a 1", "BACKUP"] {
        server.connect().ask(line, "+OK\r\n");
    }

    server.terminate();
    for file in image(data.as_ref()).keys() {
        assert_eq!(file_mode(Path::new(data).join(file)), 0o600, "{file:?}");
    }

    assert_eq!(file_mode(log), file_mode(keys), "other programs still read the log");
    tool(&["export", export, "--data-dir", data, "--key-file", keys]).unwrap();
    assert_eq!(file_mode(export), 0o600);

    let plain = dir.path().join("plain");
    for (flags, mode) in [(&[][..], 0o600), (&["--data-umask", "027"], 0o640)] {
        Process::start(&plain, flags).connect().ask("SAVE", "+OK\r\n");
        assert_eq!(file_mode(plain.join("dump.rdb")), mode);
    }
}

/// Returns a command that runs `program` under a umask.
fn under(mask: &str, program: &str, words: &[&str]) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("umask {mask}; exec \"$@\""), "sh", program]).args(words);
    command
}

#[test]
fn the_umask_applies_to_the_library_and_to_a_server_if_it_excludes_others() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| format!("{}/{name}", root.path().display());
    let tool = |mask, words: &[&str]| {
        assert!(under(mask, env!("CARGO_BIN_EXE_aidb"), words).output().unwrap().status.success(), "{words:?}");
    };
    aidb_engine::DB::open(path("library"), aidb_engine::Options::default()).unwrap().put("a", "1").unwrap();
    let flags = ["--port", "0", "--dir", &path("server")];
    Process::run(&mut under("027", env!("CARGO_BIN_EXE_aikv"), &flags)).0.kill();
    assert_eq!(file_mode(path("server/CURRENT")), 0o640);

    for (source, mask, expected) in [("library", "022", 0o644), ("server", "022", 0o600), ("server", "027", 0o640)] {
        let [backups, restored] = ["backups", "restored"].map(|kind| path(&format!("{kind}-{source}-{mask}")));
        tool(mask, &["backup", "create", &path(source), &backups]);
        tool(mask, &["restore", &backups, &restored]);
        for dir in [backups, restored] {
            for file in image(dir.as_ref()).keys() {
                assert_eq!(file_mode(Path::new(&dir).join(file)), expected, "{file:?} in {dir}");
            }
        }
    }
}

#[test]
fn the_log_warns_of_likely_mistakes_in_the_chosen_format() {
    let dir = tempfile::tempdir().unwrap();
    let password = &format!("{}/a \"password\"", dir.path().display());
    fs::write(password, "word \n").unwrap();
    let log = |format| {
        let flags = [
            "--log-format",
            format,
            "--requirepass-file",
            password,
            "--backup-target",
            password,
            "--backup-every",
            "24",
        ];
        refusal(dir.path(), &[&flags[..], &["--aclfile", "missing"]].concat())
    };
    let lines: Vec<serde_json::Value> = log("json").lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    for (level, words) in [("warning", "means seconds"), ("warning", "\"password\": the spaces"), ("error", "aclfile")]
    {
        assert!(
            lines.iter().any(|line| line["level"] == level && line["message"].as_str().unwrap().contains(words)),
            "{lines:?}"
        );
    }
    assert!(log("logfmt").contains(" level=warning message=\"backup-every"));
}

#[test]
fn both_binaries_and_info_report_the_same_version() {
    let dir = tempfile::tempdir().unwrap();
    let info = text(&mut Process::start(dir.path(), &["--engine", "memory"]).connect(), "INFO server");
    let [number, commit] =
        ["aidb_version:", "aidb_commit:"].map(|name| info.lines().find_map(|line| line.strip_prefix(name)).unwrap());
    let server = String::from_utf8(command(dir.path(), &["--version"]).output().unwrap().stdout).unwrap();
    for said in [server, tool(&["--version"]).unwrap()] {
        assert!(
            said.split_whitespace().nth(1) == Some(number) && said.contains(commit.trim_end_matches("-dirty")),
            "{said}"
        );
    }
}
