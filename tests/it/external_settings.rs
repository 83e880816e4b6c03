//! Settings from environment variables, and passwords from files.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use crate::cluster::refusal;
use crate::support::{Process, command};
use std::fs;

#[test]
fn environment_variables_rank_between_file_and_flags_and_are_not_saved() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("aikv.toml");
    let log = dir.path().join("log");
    fs::write(&file, "[server]\ntimeout = 100\nrequirepass = \"kept\"\n").unwrap();
    let mut start = command(&dir.path().join("data"), &["--config", file.to_str().unwrap(), "--maxclients", "7"]);
    start.envs([
        ("AIKV_TIMEOUT", "200"),
        ("AIKV_MAXCLIENTS", "many"),
        ("AIKV_MASTERAUTH", "hidden"),
        ("AIKV_HTTP_PORT", "tcp://10.0.0.1:80"),
        ("AIKV_SERVICE_HOST", "10.0.0.1"),
        ("AIKV_ENV_PATH", "/bin"),
    ]);
    let (server, _output) = Process::run(start.env("AIKV_LOGFILE", &log));
    let mut client = server.connect();
    client.ask("AUTH kept", "+OK\r\n");
    client.ask("CONFIG GET timeout", "*2\r\n$7\r\ntimeout\r\n$3\r\n200\r\n");
    client.ask("CONFIG REWRITE", "+OK\r\n");
    let [file, log] = [file, log].map(|path| fs::read_to_string(path).unwrap());
    assert!(file.contains("timeout = 100") && file.contains("maxclients = 7") && !file.contains("hidden"), "{file}");
    assert!(!log.contains("hidden"), "{log}");
    let refused = start.env("AIKV_TIMEOUT", "soon").output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("AIKV_TIMEOUT: argument"));
}

#[test]
fn a_first_password_applies_after_users_were_saved() {
    for (settings, save) in [("save ''\n", "CONFIG REWRITE"), ("save ''\naclfile users\n", "ACL SAVE")] {
        let dir = tempfile::tempdir().unwrap();
        let [file, users] = ["redis.conf", "users"].map(|name| dir.path().join(name));
        fs::write(&file, settings).and_then(|()| fs::write(users, "")).unwrap();
        let flags = ["--bind", "127.0.0.1", "--config", file.to_str().unwrap()];

        let server = Process::start(dir.path(), &flags);
        let mut client = server.connect();
        client.ask("ACL SETUSER app on >own", "+OK\r\n");
        client.ask(save, "+OK\r\n");
        server.kill();

        let server = Process::start(dir.path(), &[&flags[..], &["--requirepass", "first"]].concat());
        let mut client = server.connect();
        assert!(client.line_after("PING").starts_with("-NOAUTH"), "{save}");
        client.ask("AUTH first", "+OK\r\n");
        client.ask("AUTH app own", "+OK\r\n");
    }
}

#[test]
fn a_new_password_in_its_file_replaces_the_old_one_after_users_were_saved() {
    for (settings, save) in [("save ''\n", "CONFIG REWRITE"), ("save ''\naclfile users\n", "ACL SAVE")] {
        let dir = tempfile::tempdir().unwrap();
        let [file, password, users] = ["redis.conf", "password", "users"].map(|name| dir.path().join(name));
        fs::write(&file, settings).and_then(|()| fs::write(users, "")).unwrap();
        let flags = [
            "--bind",
            "127.0.0.1",
            "--config",
            file.to_str().unwrap(),
            "--requirepass-file",
            password.to_str().unwrap(),
        ];

        for (saved, word) in [("\u{feff}first\r\n\r\n", "first"), ("second", "second")] {
            fs::write(&password, saved).unwrap();
            let server = Process::start(dir.path(), &flags);
            let mut client = server.connect();
            assert!(client.line_after("PING").starts_with("-NOAUTH"));
            for line in &[&format!("AUTH {word}"), "ACL SETUSER app on", save] {
                client.ask(line, "+OK\r\n");
            }
            assert!(!fs::read_to_string(&file).unwrap().contains(word));
            client.ask("CONFIG SET requirepass third", "+OK\r\n");
            assert!(client.line_after(save).contains("change it there"));
        }

        assert!(refusal(dir.path(), &[&flags[..], &["--requirepass", "x"]].concat()).contains("both set"));
        for saved in ["\n", "one\ntwo\n"] {
            fs::write(&password, saved).unwrap();
            assert!(refusal(dir.path(), &flags).contains("expected one line"));
        }
    }
}

#[test]
fn packaged_settings_are_valid_as_shipped_and_uncommented() {
    let packaged = include_str!("../../dist/aikv.toml");
    for text in [packaged, &packaged.replace("\n# ", "\n## ").replace("\n#", "\n")] {
        let mut config = aikv::config::Config::default();
        config.apply_toml(text, "aikv.toml").and_then(|()| config.validate()).unwrap();
    }
}
