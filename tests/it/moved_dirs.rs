//! An operator moves or deletes the data directory of a running server.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::fs;

use crate::http::{get, open_port};
use crate::support::{Process, eventually, image};

const SETUPS: [&[&str]; 3] = [
    &["--engine", "aidb", "--appendfsync", "always"],
    &["--engine", "memory", "--appendonly", "yes", "--appendfsync", "no"],
    &["--engine", "memory", "--save", "3600 1000"],
];

#[test]
fn server_keeps_to_its_directory_when_another_takes_its_place() {
    for flags in SETUPS {
        let root = tempfile::tempdir().unwrap();
        let [dir, aside] = ["data", "aside"].map(|name| root.path().join(name));
        fs::create_dir(&dir).unwrap();
        let server = Process::start(&dir, flags);
        let mut client = server.connect();
        client.ask("SET before 1", "+OK\r\n");

        fs::rename(&dir, &aside).unwrap();
        fs::create_dir(&dir).unwrap();
        client.ask("SET after 1", "+OK\r\n");
        client.ask("SAVE", "+OK\r\n");
        assert_eq!(server.terminate(), Some(0), "{flags:?}");

        assert!(image(&dir).is_empty(), "{flags:?}");
        Process::start(&aside, flags).connect().ask("DBSIZE", ":2\r\n");
    }
}

#[test]
fn idle_server_reports_a_deleted_directory_and_serves_only_reads() {
    for flags in SETUPS {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("data");
        fs::create_dir(&dir).unwrap();
        let server = Process::start(&dir, flags);
        let mut client = server.connect();
        let http = open_port(&mut client);
        client.ask("SET key 1", "+OK\r\n");

        eventually("the directory is deleted", || fs::remove_dir_all(&dir).is_ok());
        eventually("the probe says so", || get(http, "/healthz").1.contains("was deleted"));
        assert_eq!(get(http, "/readyz").0, 503, "{flags:?}");
        client.send("INFO everything\r\n");
        assert!(String::from_utf8(client.bulk().unwrap()).unwrap().contains("aidb_health:damaged"), "{flags:?}");

        assert!(client.line_after("SET key 2").starts_with("-MISCONF"), "{flags:?}");
        client.ask("GET key", "$1\r\n1\r\n");
        assert!(!dir.exists(), "{flags:?}");
    }
}

#[test]
fn a_stop_right_after_an_aof_file_is_deleted_keeps_the_data() {
    for victim in ["manifest", "incr", "base"] {
        let root = tempfile::tempdir().unwrap();
        let flags = ["--engine", "memory"];
        let server = Process::start(root.path(), &flags);
        server.connect().ask("SET key 1", "+OK\r\n");

        let mut files = fs::read_dir(root.path().join("appendonlydir")).unwrap().map(Result::unwrap);
        let file = files.find(|file| file.file_name().to_str().unwrap().contains(victim)).unwrap();
        fs::remove_file(file.path()).unwrap();
        assert_eq!(server.terminate(), Some(0), "{victim}");
        Process::start(root.path(), &flags).connect().ask("DBSIZE", ":1\r\n");
    }
}
