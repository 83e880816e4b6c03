//! The shell examples of the manual, run as a reader would: the `sh` blocks of a page in order, in one shell and an
//! empty directory.
//!
//! | a line | must |
//! |---|---|
//! | `command # prints: words` | print these words. Like a client, the test repeats it while a cluster has no leader |
//! | `command # until it prints: words` | eventually print them |
//! | `server &` | start accepting connections |
//! | `kill -9 $!`, `redis-cli SHUTDOWN` | stop the server |
//! | any other | exit with 0 |
//!
//! Each port of a page is replaced by a free one, and so is the default port.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};

const DEFAULT_PORT: u16 = 6379;
/// The client ports that pages may use.
const PORTS: [u16; 7] = [DEFAULT_PORT, 6380, 7000, 7001, 7002, 7003, 7004];
/// The offsets of a node's client, cluster bus and administration ports.
const OFFSETS: [u16; 3] = [0, 10_000, 20_000];

/// The port at which the next page starts its search.
static NEXT_PORT: AtomicU16 = AtomicU16::new(7700);

/// Shell functions for each page's script. The timeouts are generous because a debug build on a busy machine takes over
/// a minute to copy 32 groups.
const PRELUDE: &str = r#"
set -eu
trap 'kill -9 $(jobs -p) 2>/dev/null || true; wait' EXIT
declare -a servers
redis-cli() { timeout 600 redis-cli -e -p "$DEFAULT_PORT" "$@"; }
eventually() {
    local end=$((SECONDS + 600))
    until "$@"; do
        [ $SECONDS -lt $end ] || { echo "gave up: $*; the last output: ${output-}"; exit 1; }
        sleep 0.05
    done
}
run() { output=$(eval "$1" 2>&1) || true; }
printed() { grep -qwF -- "$1" <<<"$output"; }
has_leader() { run "$1"; ! grep -qE '^(CLUSTERDOWN|LOADING|TRYAGAIN)' <<<"$output"; }
prints() { eventually has_leader "$1"; printed "$2" || { echo "it printed: $output"; exit 1; }; }
now_prints() { run "$1"; printed "$2"; }
accepts() { kill -0 "${servers[$1]}" || exit 1; (: <>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }
has_ended() { ! kill -0 "$1" 2>/dev/null; }
"#;

/// Maps each port on a page to a free one.
struct Ports(BTreeMap<u16, u16>);

impl Ports {
    /// Returns the replacement for `number`, if it is one of the pages' ports.
    fn free_for(&mut self, number: u16) -> Option<u16> {
        let offset = OFFSETS.into_iter().find(|offset| PORTS.contains(&number.wrapping_sub(*offset)))?;
        let is_free = |port: &u16| OFFSETS.iter().all(|offset| TcpListener::bind(("127.0.0.1", port + offset)).is_ok());
        let search = || std::iter::repeat_with(|| NEXT_PORT.fetch_add(1, Ordering::Relaxed)).take(200).find(is_free);
        Some(*self.0.entry(number - offset).or_insert_with(|| search().expect("a free port")) + offset)
    }

    fn replace_in(&mut self, line: &str) -> String {
        let replace = |part: &str| {
            let (digits, rest) = part.split_at(part.find(|c: char| !c.is_ascii_digit()).unwrap_or(part.len()));
            let port = digits.parse().ok().and_then(|number| self.free_for(number));
            port.map_or_else(|| part.to_owned(), |port| format!("{port}{rest}"))
        };
        line.split_inclusive(|c: char| !c.is_ascii_digit()).map(replace).collect()
    }
}

/// Returns the lines of all `sh` blocks.
fn shell_lines(page: &str) -> Vec<&str> {
    page.split("```sh\n")
        .skip(1)
        .flat_map(|rest| rest.lines().map(str::trim).take_while(|line| *line != "```"))
        .collect()
}

fn quoted(text: &str) -> String {
    format!("'{}'", text.trim().replace('\'', r"'\''"))
}

/// Returns the number after `flag`.
fn port_after(flag: &str, line: &str) -> Option<u16> {
    line.split_whitespace().skip_while(|word| *word != flag).nth(1)?.parse().ok()
}

/// Turns the lines of a page into a script that checks them.
fn script(lines: &[&str]) -> String {
    let mut ports = Ports(BTreeMap::new());
    let default = ports.free_for(DEFAULT_PORT).expect("it is a port");
    let mut script = format!("DEFAULT_PORT={default}\n{PRELUDE}");
    // The port in the last configuration file that the page wrote.
    let mut in_file = None;
    for line in lines.iter().map(|line| ports.replace_in(line)) {
        in_file = port_after("=", &line).filter(|_| line.starts_with("port ")).or(in_file);
        let announce = format!("echo '$' {}", quoted(&line));
        script += &if let Some((command, words)) = line.split_once("# prints:") {
            format!("{announce}; prints {} {}", quoted(command), quoted(words))
        } else if let Some((command, words)) = line.split_once("# until it prints:") {
            format!("{announce}; eventually now_prints {} {}", quoted(command), quoted(words))
        } else if let Some(command) = line.strip_suffix('&') {
            let named = port_after("--port", command).or(in_file.filter(|_| command.contains("--config")));
            let flag = if named.is_none() { format!("--port {default}") } else { String::new() };
            let port = named.unwrap_or(default);
            format!("{announce}; {command} {flag} & servers[{port}]=$!; eventually accepts {port}")
        } else if line.contains(" SHUTDOWN") {
            let port = port_after("-p", &line).unwrap_or(default);
            let port = port - OFFSETS.into_iter().rfind(|offset| port > *offset).expect("it is above 0");
            format!("{announce}; {line}; eventually has_ended ${{servers[{port}]}}; wait ${{servers[{port}]}}")
        } else if line == "kill -9 $!" {
            format!("{line}; eventually has_ended $!")
        } else {
            line
        };
        script.push('\n');
    }
    script
}

/// Runs a script with this build's binaries, and returns its output if it fails.
fn failure_of(script: &str) -> Option<String> {
    let dir = tempfile::tempdir().expect("a directory");
    let work = dir.path().join("work");
    let log = dir.path().join("output");
    fs::create_dir(&work).expect("a directory");
    let output = File::create(&log).expect("a file");
    let programs = Path::new(env!("CARGO_BIN_EXE_aikv")).parent().expect("it is in a directory");
    let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap_or_default());
    let mut shell = Command::new("bash");
    shell.args(["-c", script]).current_dir(work).env("PATH", path).stdin(Stdio::null());
    let status = shell.stderr(output.try_clone().expect("a file")).stdout(output).status().expect("bash runs");
    (!status.success()).then(|| String::from_utf8_lossy(&fs::read(log).expect("its output")).into_owned())
}

/// Panics unless the programs that `lines` need are installed.
fn require_programs(lines: &[&str]) {
    let named = ["redis-server", "openssl"].into_iter().filter(|name| lines.iter().any(|line| line.contains(name)));
    for program in ["bash", "timeout", "redis-cli"].into_iter().chain(named) {
        if program.starts_with("redis-") {
            crate::support::require_redis(program);
        } else {
            assert!(Command::new(program).arg("--help").output().is_ok(), "this test needs {program}");
        }
    }
}

fn follow(page: &str) {
    let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join("docs").join(page))
        .expect("a page");
    let lines = shell_lines(&text);
    assert!(!lines.is_empty(), "docs/{page} has no examples");
    require_programs(&lines);
    if let Some(output) = failure_of(&script(&lines)) {
        panic!("docs/{page} does not work as written:\n{output}");
    }
}

macro_rules! pages {
    ($($(#[$attribute:meta])* $name:ident: $page:literal,)*) => {
        const PAGES: &[&str] = &[$($page),*];
        $(
            $(#[$attribute])*
            #[test]
            fn $name() {
                follow($page);
            }
        )*
    };
}

pages! {
    #[ignore = "needs Redis"]
    record_log: "library/record-log.md",
    #[ignore = "needs Redis"]
    install: "server/install.md",
    #[ignore = "needs Redis"]
    sizing: "server/sizing.md",
    #[ignore = "needs Redis"]
    security: "server/security.md",
    #[ignore = "needs Redis"]
    migrating: "server/migrating.md",
    #[cfg(target_os = "linux")]
    #[ignore = "needs Redis"]
    persistence: "server/persistence.md",
    #[cfg(target_os = "linux")]
    #[ignore = "long: run with --ignored"]
    cluster_deploying: "cluster/deploying.md",
    #[cfg(target_os = "linux")]
    #[ignore = "needs Redis"]
    cluster_guarantees: "cluster/guarantees.md",
    #[cfg(target_os = "linux")]
    #[ignore = "long: run with --ignored"]
    cluster_operating: "cluster/operating.md",
    #[cfg(target_os = "linux")]
    #[ignore = "long: run with --ignored"]
    cluster_recovery: "cluster/recovery.md",
}

#[test]
fn every_page_with_examples_is_followed() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join("docs");
    for (path, bytes) in crate::support::image(&docs) {
        let page = path.strip_prefix(&docs).expect("it is below").to_str().expect("text");
        assert!(
            PAGES.contains(&page) || shell_lines(&String::from_utf8_lossy(&bytes)).is_empty(),
            "{page} has no test"
        );
    }
}

#[test]
#[ignore = "needs Redis"]
fn a_wrong_example_fails() {
    for wrong in ["redis-cli PING # prints: PON", "redis-cli NO-SUCH-COMMAND", "aikv --port 6380 --no-such-flag 1 &"] {
        let lines = ["aikv --engine memory --port 6379 &", "redis-cli PING # prints: PONG", wrong];
        require_programs(&lines);
        let output = failure_of(&script(&lines)).unwrap_or_else(|| panic!("`{wrong}` passes"));
        assert!(output.contains("prints: PONG"), "{output}");
    }
}
