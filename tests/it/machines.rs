//! Emulates several machines with Linux namespaces. Each has its own network, `/etc`, `/var/lib` and `/usr/local/bin`.
//!
//! A shell keeps each machine's namespaces alive and exits when its stdin closes, so nothing leaks however the test
//! ends.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::fs::{File, Permissions};
use std::io::Read;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// A timeout that only a failing test reaches.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
const PROGRAMS: &[&str] = &["ip", "unshare", "nsenter", "setpriv", "useradd", "redis-cli"];

/// Sets up a machine, given its directory, the `aikv` binary and the contents of `/etc/hosts`.
const BOOT: &str = r#"
mkdir -p "$1/etc" "$1/lib" "$1/bin"
for file in ld.so.cache login.defs; do ! [ -e "/etc/$file" ] || cp "/etc/$file" "$1/etc"; done
echo root:x:0:0:root:/root:/bin/sh > "$1/etc/passwd"
echo root:x:0: > "$1/etc/group"
echo "$3" > "$1/etc/hosts"
touch "$1/bin/aikv" "$1/bin/redis-cli"
mount --bind "$2" "$1/bin/aikv"
mount --bind "$(readlink -f "$(command -v redis-cli)")" "$1/bin/redis-cli"
mount --rbind "$1/bin" /usr/local/bin
mount --bind "$1/etc" /etc
mount --bind "$1/lib" /var/lib
ip link set lo up
"#;

/// A process that holds new namespaces.
struct Holder(Child);

impl Holder {
    fn start(namespaces: &[&str], script: &str, arguments: &[&str]) -> Holder {
        let script = format!("set -e\n{script}\necho ready\nexec cat");
        let mut command = Command::new("unshare");
        command.args(namespaces).args(["sh", "-c", &script, "sh"]).args(arguments);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("unshare runs");
        let mut ready = [0; 6];
        child.stdout.as_mut().expect("piped").read_exact(&mut ready).expect("a machine can be made");
        Holder(child)
    }

    fn pid(&self) -> String {
        self.0.id().to_string()
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn run(command: &mut Command) -> String {
    let output = command.output().expect("it runs");
    assert!(output.status.success(), "{command:?} failed: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

/// Panics if this host cannot emulate machines.
fn require_namespaces() {
    assert!(rustix::process::geteuid().is_root(), "this test creates namespaces: run it as root");
    for program in PROGRAMS {
        assert!(Command::new(program).arg("--help").output().is_ok(), "this test needs {program}");
    }
    crate::support::require_redis("redis-cli");
    run(Command::new("unshare").args(["--net", "--mount", "true"]));
}

/// A network of machines, in which the test thread has the address 10.0.0.100.
pub(crate) struct Network {
    _switch: Holder,
    dir: tempfile::TempDir,
}

impl Network {
    /// Runs a test in its own network namespace.
    pub(crate) fn with(test: fn(&Network)) {
        require_namespaces();
        let script =
            "ip link set lo up; ip link add lan type bridge; ip addr add 10.0.0.100/24 dev lan; ip link set lan up";
        let switch = Holder::start(&["--net"], script, &[]);

        // Use a new thread, because the harness may reuse this one for other tests.
        let run = move || {
            let network = File::open(format!("/proc/{}/ns/net", switch.pid())).expect("it runs");
            move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network)).expect("root may");
            test(&Network { _switch: switch, dir: tempfile::tempdir().expect("a directory") });
        };
        if let Err(panic) = std::thread::spawn(run).join() {
            std::panic::resume_unwind(panic);
        }
    }

    /// Makes the machines, of which the first is `db1` at 10.0.0.1.
    pub(crate) fn machines<const N: usize>(&self) -> [Machine; N] {
        let hosts: Vec<String> = (1..=N).map(|number| format!("10.0.0.{number} db{number}")).collect();
        std::array::from_fn(|at| Machine::boot(self.dir.path(), at + 1, &hosts.join("\n")))
    }
}

/// A machine with at most one service, which is killed on drop.
pub(crate) struct Machine {
    pub(crate) name: String,
    pub(crate) address: String,
    dir: PathBuf,
    holder: Holder,
    supervisor: UnixDatagram,
    service: Option<Child>,
}

impl Machine {
    fn boot(network: &Path, number: usize, hosts: &str) -> Machine {
        let name = format!("db{number}");
        let address = format!("10.0.0.{number}");
        let dir = network.join(&name);
        let arguments = [dir.to_str().expect("text"), env!("CARGO_BIN_EXE_aikv"), hosts];
        let holder = Holder::start(&["--net", "--mount"], BOOT, &arguments);
        let pid = holder.pid();
        run(Command::new("ip").args(["link", "add", &name, "type", "veth", "peer", "eth0", "netns", &pid]));
        run(Command::new("ip").args(["link", "set", &name, "master", "lan", "up"]));
        let socket = dir.join("etc/supervisor");
        let supervisor = UnixDatagram::bind(&socket).expect("a socket");
        std::fs::set_permissions(socket, Permissions::from_mode(0o777)).expect("its owner may");
        supervisor.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        let machine = Machine { name, address, dir, holder, supervisor, service: None };
        machine.run(&format!("ip addr add {}/24 dev eth0; ip link set eth0 up", machine.address));
        machine
    }

    fn command(&self) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.holder.pid(), "--net", "--mount"]);
        command
    }

    /// Runs a command line as root, and returns its output.
    pub(crate) fn run(&self, line: &str) -> String {
        run(self.command().args(["sh", "-ec", line]))
    }

    /// Returns the path under which the test reaches a file of `/etc`.
    pub(crate) fn file(&self, path: &str) -> PathBuf {
        self.dir.join(path.strip_prefix('/').expect("a whole path"))
    }

    /// Starts the service of a systemd unit, and waits until it says that it is ready.
    pub(crate) fn start(&mut self, unit: &str) {
        let entry = |name: &str| unit.lines().find_map(|line| line.strip_prefix(name)).expect("an entry of the unit");
        let user = entry("User=");
        let line = entry("ExecStart=");
        let log = File::options().create(true).append(true).open(self.dir.join("log")).expect("a log");
        let mut command = self.command();
        command.args(["setpriv", "--reuid", user, "--regid", user, "--init-groups", "--pdeathsig", "KILL"]);
        command.args(["sh", "-c", &format!("exec {line}")]).env("NOTIFY_SOCKET", "/etc/supervisor");
        let streams = (log.try_clone().expect("a log"), log);
        self.service = Some(command.stdout(streams.0).stderr(streams.1).spawn().expect("it starts"));
        let mut notification = [0; 100];
        let count = self.supervisor.recv(&mut notification).expect("it becomes ready");
        assert!(notification[..count].starts_with(b"READY=1\n"), "{}", String::from_utf8_lossy(&notification[..count]));
    }

    /// Kills the service with SIGKILL.
    pub(crate) fn kill(&mut self) {
        let mut service = self.service.take().expect("it runs");
        service.kill().expect("it runs");
        service.wait().expect("it ends");
    }

    /// Starts or heals a partition from one other machine, by sending its packets to a nonexistent network card.
    pub(crate) fn part_from(&self, other: &Machine, is_parted: bool) {
        let line = |machine: &Machine, address: &str| match is_parted {
            true => machine.run(&format!("ip neigh replace {address} lladdr 02:00:00:00:00:99 nud permanent dev eth0")),
            false => machine.run(&format!("ip neigh del {address} dev eth0")),
        };
        line(self, &other.address);
        line(other, &self.address);
    }

    /// Connects the machine to the network or disconnects it.
    pub(crate) fn connect(&self, is_connected: bool) {
        run(Command::new("ip").args(["link", "set", &self.name, if is_connected { "up" } else { "down" }]));
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if self.service.is_some() {
            self.kill();
        }
        if std::thread::panicking() {
            println!("log of {}:\n{}", self.name, std::fs::read_to_string(self.dir.join("log")).unwrap_or_default());
        }
    }
}
