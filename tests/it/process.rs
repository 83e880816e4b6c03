//! `aikv` as a process: invalid flags, an occupied directory or port, a clean shutdown.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::io::Write;
use std::path::Path;
use std::process::Output;

use crate::support::{Process, Raw, command, image};

fn refused(flags: &[&str]) -> String {
    refused_in(tempfile::tempdir().expect("a directory").path(), flags)
}

fn refused_in(dir: &Path, flags: &[&str]) -> String {
    let Output { status, stderr, .. } = command(dir, flags).output().expect("aikv runs");
    let text = String::from_utf8(stderr).expect("text");
    assert_eq!(status.code(), Some(1), "{text}");
    assert!(text.contains("aikv: ") && text.lines().count() == 1, "{text}");
    text
}

#[test]
fn a_failed_start_is_logged() {
    let dir = tempfile::tempdir().expect("a directory");
    let log = dir.path().join("log");
    let flags = ["--aclfile", "/no/such/file", "--logfile", log.to_str().expect("text")];
    let data = dir.path().join("data");
    assert!(refused_in(&data, &flags[..2]).contains("ERROR aikv: cannot read the aclfile"));

    assert!(refused_in(&data, &flags).starts_with("aikv: cannot read the aclfile"));
    let logged = std::fs::read_to_string(&log).expect("the log");
    assert!(logged.contains("ERROR aikv: cannot read the aclfile"), "{logged}");
}

#[test]
fn wrong_flags_and_files_are_reported() {
    assert!(refused(&["--prot", "7000"]).contains("--prot; did you mean --port?"));
    assert!(refused(&["--port", "99999"]).contains("--port: argument must be between 0 and 65535"));
    assert!(refused(&["--appendfsync", "often"]).contains("everysec, always, no"));
    assert!(refused(&["--config", "/no/such/file.toml"]).contains("/no/such/file.toml"));
    assert!(refused(&["--bind", "not-an-address"]).contains("not-an-address"));
    #[cfg(target_os = "linux")]
    assert!(refused(&["--cluster-enabled", "yes", "--cluster-port", "17000"]).contains("use --cluster-nodes"));
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), "[server]\nprot = 1\n").expect("written");
    let text = refused(&["--config", file.path().to_str().expect("text")]);
    assert!(text.contains("unknown key \"prot\" in [server]; did you mean \"port\"?"), "{text}");
}

#[test]
fn settings_in_a_pipe_are_read_or_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    let piped = |flags: &[&str], text: &str| {
        let (reader, mut writer) = std::io::pipe().expect("a pipe");
        writer.write_all(text.as_bytes()).expect("written");
        let mut command = command(dir.path(), &[&["--bind", "127.0.0.1", "--engine", "memory"], flags].concat());
        command.stdin(reader);
        command
    };

    for flags in [&["-"][..], &["--config", "/dev/stdin"]] {
        let (server, _output) = Process::run(&mut piped(flags, "requirepass secret\n"));
        assert!(server.connect().line_after("GET key").starts_with("-NOAUTH"), "{flags:?}");
    }

    for (flags, text, why) in [
        (&["-"][..], "", "no settings were read"),
        (&["-"], "daemonize yes\n", "cannot read settings from a pipe"),
        (&["--include", "/dev/stdin"], "requirepass secret\n", "it is a pipe"),
        (&["--aclfile", "/dev/stdin"], "user default off\n", "it is a pipe"),
    ] {
        let Output { status, stderr, .. } = piped(flags, text).output().expect("aikv runs");
        assert!(status.code() == Some(1) && String::from_utf8_lossy(&stderr).contains(why), "{flags:?}: {stderr:?}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn sigterm_ends_a_server_that_waits_to_join() {
    let dir = tempfile::tempdir().expect("a directory");
    // This node accepts the connection but never replies.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let contact = format!("127.0.0.1:1@{}", silent.local_addr().expect("an address").port());
    let port = crate::cluster::free_addresses()[0].port().to_string();
    let mut joiner = command(dir.path(), &["--port", &port, "--cluster-join", &contact])
        .stderr(std::process::Stdio::null())
        .spawn()
        .expect("aikv starts");
    let _connection = silent.accept().expect("it connects");
    assert!(std::process::Command::new("kill").arg(joiner.id().to_string()).status().expect("kill runs").success());
    assert_eq!(joiner.wait().expect("it ends").code(), Some(0), "a join timeout would exit with 1");
}

#[test]
fn an_occupied_directory_or_port_is_reported() {
    let dir = tempfile::tempdir().expect("a directory");
    let first = Process::start(dir.path(), &[]);
    let output = command(dir.path(), &[]).output().expect("aikv runs");
    let text = String::from_utf8(output.stderr).expect("text");
    assert_eq!(output.status.code(), Some(1));
    assert!(text.contains(dir.path().to_str().expect("text")) && text.contains("in use"), "{text}");
    let port = first.address.port().to_string();
    let text = refused(&["--port", &port]);
    assert!(text.contains(&format!("127.0.0.1:{port} is already in use")), "{text}");
}

#[test]
fn the_server_keeps_serving_after_its_output_is_closed() {
    let dir = tempfile::tempdir().expect("a directory");
    let (server, output) = Process::start_printing(dir.path(), &["--loglevel", "debug"]);
    // Like `aikv | head -1`.
    drop(output);
    for number in 0..3 {
        let mut client = server.connect();
        client.ask("CONFIG SET loglevel debug", "+OK\r\n");
        client.ask(&format!("SET kept {number}"), "+OK\r\n");
    }
    assert_eq!(server.terminate(), Some(0));
    Process::start(dir.path(), &[]).connect().ask("GET kept", "$1\r\n2\r\n");
}

#[test]
fn sigterm_shuts_down_cleanly_and_keeps_the_data() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = Process::start(dir.path(), &["--appendfsync", "no"]);
    let mut client = server.connect();
    client.ask("SET kept 1", "+OK\r\n");
    server.signal("HUP");
    client.ask("PING", "+PONG\r\n");
    assert_eq!(server.terminate(), Some(0));
    assert_eq!(client.rest(), "");
    let server = Process::start(dir.path(), &[]);
    server.connect().ask("GET kept", "$1\r\n1\r\n");
    let mut client = server.connect();
    client.send("SHUTDOWN NOSAVE\r\n");
    assert_eq!(client.rest(), "");
    assert_eq!(server.wait(), Some(0));
}

#[cfg(target_os = "linux")]
#[test]
fn a_shutdown_that_cannot_close_the_data_exits_with_an_error() {
    use rustix::process::{Pid, Resource, Rlimit, prlimit};
    use std::process::Command;

    // With SIGXFSZ ignored, a write beyond the file size limit fails instead of killing the process.
    let dir = tempfile::tempdir().expect("a directory");
    let aikv = command(dir.path(), &["--appendfsync", "no"]);
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"trap '' XFSZ; exec "$0" "$@""#]).arg(aikv.get_program()).args(aikv.get_args());
    let (server, _output) = Process::run(&mut shell);
    server.connect().ask("SET unsynced 1", "+OK\r\n");

    let pid = Pid::from_raw(server.id().cast_signed()).expect("a process ID");
    prlimit(Some(pid), Resource::Fsize, Rlimit { current: Some(0), maximum: Some(0) }).expect("our own child");
    assert_eq!(server.terminate(), Some(1));
}

/// By then the server's successor has copied its data, and would miss the write.
#[test]
fn shutdown_executes_no_suspended_write() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = Process::start(dir.path(), &[]);
    let mut client = server.connect();
    let mut writer = server.connect();
    client.ask("SET key old", "+OK\r\n");
    client.ask("CLIENT PAUSE 1000000 WRITE", "+OK\r\n");
    writer.send("GET key\r\nSET key new\r\n");
    writer.expect("$3\r\nold\r\n");
    client.send("SHUTDOWN NOSAVE\r\n");
    assert_eq!(writer.rest(), "");
    assert_eq!(server.wait(), Some(0));
    Process::start(dir.path(), &[]).connect().ask("GET key", "$3\r\nold\r\n");
}

#[test]
fn encrypted_data_is_served_with_its_key_file_and_left_alone_without() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path().join("data");
    let files = ["first", "another", "both"].map(|name| scratch.path().join(name));
    let [first, another, both] = files.each_ref().map(|file| file.to_str().expect("text"));
    let key = |number: u8, byte: &str| format!("{number} {}\n", byte.repeat(32));
    std::fs::write(first, key(1, "5e")).expect("written");
    std::fs::write(another, key(1, "5f")).expect("written");
    std::fs::write(both, key(1, "5e") + &key(2, "60")).expect("written");

    let server = Process::start(&dir, &["--key-file", first]);
    server.connect().ask("SET account very-secret-value", "+OK\r\n");
    assert_eq!(server.terminate(), Some(0));
    let before = image(&dir);
    let shown = |bytes: &Vec<u8>| bytes.windows(6).any(|word| word == b"secret" || word == b"accoun");
    assert!(!before.is_empty() && !before.values().any(shown), "a file contains plaintext");

    let text = refused_in(&dir, &[]);
    assert!(text.contains("encryption key 1 is needed") && text.contains("key-file"), "{text}");
    let text = refused_in(&dir, &["--key-file", another]);
    assert!(text.contains("encryption key 1 is not the key") && text.contains("key-file"), "{text}");
    assert!(refused_in(&dir, &["--key-file", "/no/such/file"]).contains("cannot read key-file /no/such/file"));
    let text = refused_in(&dir, &["--key-file", dir.join("CURRENT").to_str().expect("text")]);
    assert!(
        text.contains("CURRENT: ") && text.contains("line 1 must be a key ID followed by 64 hexadecimal digits"),
        "{text}"
    );
    assert_eq!(image(&dir), before, "starting without the key modified the directory");

    for file in [first, both, both] {
        let server = Process::start(&dir, &["--key-file", file]);
        server.connect().ask("GET account", "$17\r\nvery-secret-value\r\n");
        assert_eq!(server.terminate(), Some(0));
    }
}

#[test]
fn a_systemd_socket_refuses_no_connection_during_a_restart() {
    use std::os::fd::AsRawFd;
    let dir = tempfile::tempdir().expect("a directory");
    let socket = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = socket.local_addr().expect("an address");
    rustix::io::fcntl_setfd(&socket, rustix::io::FdFlags::empty()).expect("the server inherits it");
    let number = socket.as_raw_fd().to_string();
    let start = || {
        let mut server = command(dir.path(), &[]);
        server.env("LISTEN_FDS", "1").env("LISTEN_FDS_FIRST_FD", &number).spawn().expect("aikv starts")
    };
    let mut first = start();
    Raw::connect(address).ask("SET key value", "+OK\r\n");
    Raw::connect(address).send("SHUTDOWN\r\n");
    assert!(first.wait().expect("it ends").success());
    let mut client = Raw::connect(address);
    client.send("GET key\r\n");
    let mut second = start();
    client.expect("$5\r\nvalue\r\n");
    client.send("SHUTDOWN\r\n");
    assert!(second.wait().expect("it ends").success());
}
