//! The storage engine that `aikv` uses when none is configured.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use crate::support::Process;

const COMMENTS: &str = "# Our settings\n#[server]\n#timeout = 300\n";
const TOML: &str = "[server]\ntimeout = 300\n";
const REDIS: &str = "timeout 300\n";

/// A working directory, in which each server gets a new `aikv.toml`.
struct WorkDir(tempfile::TempDir);

impl WorkDir {
    fn new() -> WorkDir {
        WorkDir(tempfile::tempdir().unwrap())
    }

    fn command(&self, settings: &str, flags: &str) -> Command {
        std::fs::write(self.0.path().join("aikv.toml"), settings).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_aikv"));
        command.args(["aikv.toml", "--bind", "127.0.0.1", "--port", "0", "--loglevel", "warning"]);
        command.args(flags.split_whitespace()).current_dir(&self.0);
        command
    }

    /// Starts a server, sends the requests and kills it. Returns the replies.
    fn run(&self, settings: &str, flags: &str, requests: &str) -> String {
        let (server, _output) = Process::run(&mut self.command(settings, flags));
        let mut client = server.connect();
        let replies: Vec<_> = requests.split(';').map(|line| client.line_after(line).trim_end().to_owned()).collect();
        server.kill();
        replies.join(" ")
    }

    fn refusal(&self, settings: &str, flags: &str) -> String {
        let mut child = self.command(settings, flags).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        if BufReader::new(child.stdout.take().unwrap()).lines().any(|line| line.unwrap().contains("listens on")) {
            child.kill().unwrap();
        }
        let output = child.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{settings} {flags}");
        String::from_utf8(output.stderr).unwrap()
    }
}

#[test]
fn writes_survive_while_a_toml_file_is_emptied_filled_and_rewritten() {
    for flags in ["--dir data", "--dir ."] {
        let dir = WorkDir::new();
        assert_eq!(dir.run(COMMENTS, flags, "SAVE;INCR n"), "+OK :1");
        assert_eq!(dir.run(TOML, flags, "INCR n"), ":2");
        assert_eq!(dir.run("", flags, "INCR n;CONFIG REWRITE"), ":3 +OK");
        let rewritten = std::fs::read_to_string(dir.0.path().join("aikv.toml")).unwrap();
        assert!(rewritten.contains("[server]"), "{rewritten}");
        assert_eq!(dir.run(&rewritten, "", "INCR n"), ":4");
    }
}

#[test]
fn an_emptied_file_does_not_start_a_server_in_another_directory() {
    let dir = WorkDir::new();
    for settings in ["[storage]\ndata_dir = 'mine'\n", "dir other\n"] {
        assert_eq!(dir.run(settings, "", "INCR n"), ":1");
        for emptied in ["", COMMENTS] {
            assert!(dir.refusal(emptied, "").contains("contains no settings: restore it"));
        }
    }
    assert!(!dir.0.path().join("data").exists());
}

#[test]
fn a_server_that_has_run_in_memory_keeps_its_keys() {
    let dir = WorkDir::new();
    assert_eq!(dir.run(TOML, "--dir .", "SET n 100"), "+OK");
    assert_eq!(dir.run(COMMENTS, "--dir . --engine memory --confirm storage", "INCR n"), ":1");
    assert!(dir.refusal(COMMENTS, "--dir .").contains("--engine memory"));
    assert_eq!(dir.run(COMMENTS, "--dir . --engine memory", "INCR n"), ":2");
}

#[test]
fn a_default_engine_never_starts_empty_next_to_the_other_engines_data() {
    for (persistence, requests) in [("--appendonly no", "INCR n;SAVE"), ("", "INCR n")] {
        let dir = WorkDir::new();
        dir.run(REDIS, persistence, requests);
        for flags in ["", "--dir .", "--dir . --engine aidb"] {
            assert!(dir.refusal(TOML, flags).contains("has RDB or AOF files"));
        }
        assert_eq!(dir.run(TOML, "--dir . --confirm storage", "DBSIZE"), ":0");
        assert_eq!(dir.run(TOML, "--dir .", "DBSIZE"), ":0");
    }

    let dir = WorkDir::new();
    dir.run(TOML, "--dir .", "INCR n");
    assert!(dir.refusal(TOML, "").contains("use it with --engine aidb --dir ."));
    assert!(dir.refusal(REDIS, "").contains("has disk engine data"));
    assert!(dir.refusal(REDIS, "--engine memory").contains("has disk engine data"));
}

#[test]
fn an_import_is_not_hidden_by_older_memory_engine_files() {
    let dir = WorkDir::new();
    dir.run(REDIS, "--appendonly no --dbfilename backup", "SET n 100;SAVE");
    dir.run(REDIS, "--appendonly no --confirm storage", "SET n 0;SAVE");

    let mut import = Command::new(env!("CARGO_BIN_EXE_aidb"));
    let output = import.args(["import", "backup", "--data-dir", "."]).current_dir(&dir.0).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    assert!(dir.refusal(REDIS, "--appendonly no").contains("has disk engine data"));
    assert_eq!(dir.run(REDIS, "--engine aidb", "INCR n"), ":101");
}
