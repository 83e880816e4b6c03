//! Test helpers: an in-process server, `aikv` as a child process, and a raw-bytes client.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use aikv::Server;
use aikv::config::Config;

/// A timeout that only a failing test reaches.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Polls until `is_true`, sleeping in between to leave the CPU to the servers.
#[track_caller]
pub(crate) fn eventually(what: &str, mut is_true: impl FnMut() -> bool) {
    let began = Instant::now();
    while !is_true() {
        assert!(began.elapsed() < TIMEOUT, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Returns the major and minor version of `redis-server` or `redis-cli`. Panics unless 7.0 or later is installed.
pub(crate) fn require_redis(program: &str) -> (u32, u32) {
    let output = Command::new(program).arg("--version").output();
    let output = output.unwrap_or_else(|error| panic!("cannot run {program}: {error}: install Redis 7.0 or later"));
    let text = String::from_utf8_lossy(&output.stdout);
    let number = text.strip_prefix("Redis server v=").or_else(|| text.strip_prefix("redis-cli "));
    let version = number.and_then(parse_version).filter(|version| *version >= (7, 0));
    version.unwrap_or_else(|| panic!("this test needs Redis 7.0 or later, but {program} is {text}"))
}

/// Parses the major and minor version at the start of `text`.
pub(crate) fn parse_version(text: &str) -> Option<(u32, u32)> {
    let mut parts = text.split(['.', ' ']);
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

/// An in-process server, which uses the memory engine unless the settings say otherwise.
pub(crate) struct InProcess {
    runtime: Option<tokio::runtime::Runtime>,
    pub(crate) server: Arc<Server>,
}

impl InProcess {
    /// Starts a server on a free port with `settings`, pairs of name and value.
    pub(crate) fn start(settings: &[(&str, &str)]) -> InProcess {
        let mut config = Config::default();
        for (name, value) in [("port", "0"), ("engine", "memory"), ("save", "")].iter().chain(settings) {
            config.set(name, value).expect("a setting that exists");
        }
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let server = runtime.block_on(async { Server::start(config) }).expect("the server starts");
        InProcess { runtime: Some(runtime), server }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.server.addresses()[0]
    }

    pub(crate) fn connect(&self) -> Raw {
        Raw::connect(self.address())
    }
}

impl Drop for InProcess {
    fn drop(&mut self) {
        self.server.stop();
        if let Some(runtime) = self.runtime.take() {
            runtime.block_on(self.server.stopped());
            runtime.shutdown_background();
        }
    }
}

/// A client for raw bytes.
pub(crate) struct Raw {
    stream: TcpStream,
}

impl Raw {
    pub(crate) fn connect(address: SocketAddr) -> Raw {
        Raw::of(TcpStream::connect(address).expect("the server accepts"))
    }

    pub(crate) fn of(stream: TcpStream) -> Raw {
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        stream.set_write_timeout(Some(TIMEOUT)).expect("a timeout");
        stream.set_nodelay(true).expect("no delay");
        Raw { stream }
    }

    pub(crate) fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.stream.write_all(bytes.as_ref()).expect("the server reads");
    }

    /// Sends bytes that the server may not read completely.
    pub(crate) fn try_send(&mut self, bytes: impl AsRef<[u8]>) -> std::io::Result<()> {
        self.stream.write_all(bytes.as_ref())
    }

    /// Reads exactly as many bytes as `expected` has, and compares.
    #[track_caller]
    pub(crate) fn expect(&mut self, expected: impl AsRef<[u8]>) {
        let expected = expected.as_ref();
        let got = self.read(expected.len());
        assert_eq!(String::from_utf8_lossy(&got), String::from_utf8_lossy(expected));
    }

    /// Sends a line and compares the reply.
    #[track_caller]
    pub(crate) fn ask(&mut self, line: &str, expected: &str) {
        self.send(format!("{line}\r\n"));
        self.expect(expected);
    }

    #[track_caller]
    pub(crate) fn read(&mut self, len: usize) -> Vec<u8> {
        let mut got = vec![0; len];
        let mut filled = 0;
        while filled < len {
            match self.stream.read(&mut got[filled..]) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) => panic!("{error} after {:?}", String::from_utf8_lossy(&got[..filled])),
            }
        }
        got.truncate(filled);
        got
    }

    /// Reads one line, including its terminator.
    pub(crate) fn line(&mut self) -> String {
        let mut line = Vec::new();
        while !line.ends_with(b"\n") {
            let byte = self.read(1);
            if byte.is_empty() {
                break;
            }
            line.extend(byte);
        }
        String::from_utf8(line).expect("text")
    }

    /// Reads the rest of a reply to `HELLO`, which ends with the modules.
    pub(crate) fn end_hello(&mut self) {
        while self.line() != "bf\r\n" {}
        while self.line() != "*0\r\n" {}
    }

    /// Sends a line and reads one; empty when the server closed the connection.
    pub(crate) fn line_after(&mut self, line: &str) -> String {
        let _ = self.try_send(format!("{line}\r\n"));
        self.line()
    }

    /// Reads a string reply.
    pub(crate) fn bulk(&mut self) -> Option<Vec<u8>> {
        let line = self.line();
        let len = line.strip_prefix('$').unwrap_or_else(|| panic!("expected a string, got {line:?}"));
        let len: i64 = len.trim_end().parse().expect("a length");
        let len = usize::try_from(len).ok()?;
        let mut bytes = self.read(len + 2);
        bytes.truncate(len);
        Some(bytes)
    }

    /// Closes the sending side.
    pub(crate) fn finish(&mut self) {
        self.stream.shutdown(std::net::Shutdown::Write).expect("an open connection");
    }

    /// Reads until the server closes the connection, and returns the received text.
    pub(crate) fn rest(&mut self) -> String {
        let mut bytes = Vec::new();
        // A reset also counts, because the server may close the connection with input still unread.
        let read = self.stream.read_to_end(&mut bytes);
        assert!(!read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock), "the connection stays open");
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

/// Repeats a request until the server reports that `count` clients wait for a key.
pub(crate) fn until_blocked(client: &mut Raw, count: usize) {
    loop {
        client.send("INFO clients\r\n");
        let text = String::from_utf8(client.bulk().expect("text")).expect("text");
        if text.contains(&format!("blocked_clients:{count}\r\n")) {
            return;
        }
    }
}

pub(crate) fn free_port() -> SocketAddr {
    // Stay below the ephemeral range, so that the system does not assign the port to another socket.
    static NEXT: AtomicU16 = AtomicU16::new(9300);
    // `cargo mutate` runs each test in its own process, and several at once.
    let offset = (std::process::id() % 61) as u16 * 10;
    let next = || SocketAddr::from(([127, 0, 0, 1], offset + NEXT.fetch_add(1, Ordering::Relaxed)));
    // Probe by connecting, because a child forked by another test would briefly inherit a listening socket.
    std::iter::repeat_with(next).take(100).find(|address| TcpStream::connect(address).is_err()).expect("a free port")
}

/// Encodes a request.
pub(crate) fn request(arguments: &[&str]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", arguments.len()).into_bytes();
    for argument in arguments {
        bytes.extend_from_slice(format!("${}\r\n{argument}\r\n", argument.len()).as_bytes());
    }
    bytes
}

/// An `aikv` child process, which is killed on drop.
pub(crate) struct Process {
    child: Child,
    pub(crate) address: SocketAddr,
}

impl Process {
    /// Starts it on a free port with its data in `dir`, and waits until it listens.
    pub(crate) fn start(dir: &Path, flags: &[&str]) -> Process {
        let (process, output) = Process::start_printing(dir, flags);
        // Keeps the pipe open.
        std::thread::spawn(move || output.lines().for_each(drop));
        process
    }

    /// Starts it without waiting until it listens at `address`.
    pub(crate) fn spawn(dir: &Path, flags: &[&str], address: SocketAddr) -> Process {
        Process { child: command(dir, flags).stdout(Stdio::null()).spawn().expect("aikv starts"), address }
    }

    /// Like [`start`](Self::start); also returns the output after the line with the address.
    pub(crate) fn start_printing(dir: &Path, flags: &[&str]) -> (Process, BufReader<ChildStdout>) {
        Process::run(&mut command(dir, flags))
    }

    /// Like [`start_printing`](Self::start_printing), for any command.
    pub(crate) fn run(command: &mut Command) -> (Process, BufReader<ChildStdout>) {
        Process::run_logging_to(command, Stdio::piped())
    }

    /// Like [`run`](Self::run). A piped log joins the test's output, which is shown only if the test fails.
    pub(crate) fn run_logging_to(command: &mut Command, log: Stdio) -> (Process, BufReader<ChildStdout>) {
        let mut child = command.stdout(Stdio::piped()).stderr(log).spawn().expect("aikv starts");
        if let Some(log) = child.stderr.take() {
            std::thread::spawn(move || {
                for line in BufReader::new(log).split(b'\n').map_while(Result::ok) {
                    eprintln!("{}", String::from_utf8_lossy(&line));
                }
            });
        }

        let mut output = BufReader::new(child.stdout.take().expect("piped"));
        let mut lines = output.by_ref().lines();
        let address = loop {
            let line = lines.next().expect("aikv prints its address").expect("text");
            if let Some((_, address)) = line.split_once("listens on ") {
                break address.split(" and http://").next().unwrap().parse().expect("one address");
            }
        };
        (Process { child, address }, output)
    }

    pub(crate) fn connect(&self) -> Raw {
        Raw::connect(self.address)
    }

    /// Returns the process ID.
    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Kills the process with SIGKILL.
    pub(crate) fn kill(mut self) {
        self.child.kill().expect("it runs");
        self.child.wait().expect("it ends");
    }

    /// Sends it SIGTERM and returns its exit code.
    pub(crate) fn terminate(self) -> Option<i32> {
        self.signal("TERM");
        self.wait()
    }

    /// Sends it a signal.
    pub(crate) fn signal(&self, name: &str) {
        let sent = Command::new("kill").args([&format!("-{name}"), &self.id().to_string()]).status();
        assert!(sent.expect("kill runs").success());
    }

    /// Waits for the process to exit and returns its exit code.
    pub(crate) fn wait(mut self) -> Option<i32> {
        self.child.wait().expect("it ends").code()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The command that starts `aikv` on a free port with its data in `dir`.
pub(crate) fn command(dir: &Path, flags: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_aikv"));
    command.args(["--port", "0", "--loglevel", "warning", "--dir"]).arg(dir).args(flags);
    command
}

/// Returns all files below `dir`: names and bytes.
pub(crate) fn image(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            files.extend(image(&path));
        } else if let Ok(bytes) = std::fs::read(&path) {
            // Otherwise the writer has just removed it.
            files.insert(path, bytes);
        }
    }
    files
}
