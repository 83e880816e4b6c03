//! Running as a system service: logging, the pid file, daemonization and supervisor notifications.
//!
//! Settings: `loglevel` and `logfile` (for the system's log see [`syslog`](super::syslog)), `daemonize`, `pidfile`,
//! `supervised`.
//!
//! To daemonize, [`start_in_background`] spawns this binary again and waits until the child is serving clients or has
//! reported an error, so the caller knows whether startup succeeded. The child then detaches into its own session.

use std::ffi::{OsStr, OsString};
use std::io::{IsTerminal as _, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use rustix::fs::{Mode, OFlags};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::reload;
use tracing_subscriber::util::SubscriberInitExt;

use super::log_format::{self, LineFormat};
use super::syslog::Syslog;
use super::umask;
use crate::env::{Disk, DiskFile, Env, OpenMode, write_file_atomic};
use crate::server::config::value::Supervisor;
use crate::server::config::{Config, setting};
use crate::server::host::{HostEnv, Mutex};

/// The environment variable that marks the background process.
const MARK: &str = "AIKV_IN_BACKGROUND";
/// The environment variable with the supervisor's socket.
const SUPERVISOR: &str = "NOTIFY_SOCKET";

/// Changes the log level; set once the log exists.
static SET_LEVEL: OnceLock<Box<dyn Fn(LevelFilter) + Send + Sync>> = OnceLock::new();

/// A log file that is reopened for each line. After the file was moved away, the next line creates a new one.
struct LogFile {
    path: PathBuf,
    writing: Mutex<()>,
}

impl LogFile {
    fn append(&self, line: &[u8]) -> std::io::Result<()> {
        let _alone = self.writing.lock();
        let disk = HostEnv.disk();
        let file = match disk.open(&self.path, OpenMode::ReadWrite) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                disk.open(&self.path, OpenMode::CreateNew).inspect(|_| umask::exempt(&self.path, 0o666))?
            }
            opened => opened?,
        };
        file.write_at(line, file.len()?)
    }
}

/// Writes lines to a [`LogFile`].
struct Line<'f>(&'f LogFile);

impl std::io::Write for Line<'_> {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        // Ignore the result: a log that cannot be written, as on a full disk, must not stop the server.
        let _ = self.0.append(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl<'f> MakeWriter<'f> for LogFile {
    type Writer = Line<'f>;

    fn make_writer(&'f self) -> Line<'f> {
        Line(self)
    }
}

fn filter(level: &str) -> LevelFilter {
    match level {
        "debug" => LevelFilter::TRACE,
        "verbose" => LevelFilter::DEBUG,
        "notice" => LevelFilter::INFO,
        "warning" => LevelFilter::WARN,
        _ => LevelFilter::ERROR,
    }
}

fn begin(level: &str, writer: BoxMakeWriter, colours: bool, syslog: Option<Syslog>) {
    let (filter, handle) = reload::Layer::new(filter(level));
    let lines = tracing_subscriber::fmt::layer().with_writer(writer).with_ansi(colours);
    let lines = lines.fmt_fields(log_format::plain_fields()).event_format(LineFormat);
    // The system's log has its own times and levels.
    let copies = syslog.map(|syslog| {
        let copies = tracing_subscriber::fmt::layer().with_writer(syslog).with_target(false).with_ansi(false);
        copies.fmt_fields(log_format::plain_fields()).without_time().with_level(false)
    });
    if tracing_subscriber::registry().with(filter).with(lines).with(copies).try_init().is_ok() {
        let set_level = move |level: LevelFilter| {
            let _ = handle.reload(level);
        };
        let _ = SET_LEVEL.set(Box::new(set_level));
    }
}

/// Logs to standard error at the given `loglevel`. Output is colored only on a terminal.
pub fn log_to_stderr(level: &str) {
    begin_on_stderr(level, None);
}

fn begin_on_stderr(level: &str, syslog: Option<Syslog>) {
    begin(level, BoxMakeWriter::new(std::io::stderr), std::io::stderr().is_terminal(), syslog);
}

/// Initializes logging from the configuration.
///
/// # Errors
/// Fails if the log file cannot be written.
pub fn begin_log(config: &Config) -> Result<(), String> {
    log_format::set(config.value(setting::LOG_FORMAT));
    let name = config.value(setting::LOGFILE);
    let syslog = Syslog::of(config)?;
    if name.is_empty() {
        begin_on_stderr(&config.loglevel, syslog);
        return Ok(());
    }
    let file = LogFile { path: HostEnv.disk().absolute(Path::new(&name)), writing: Mutex::new(()) };
    file.append(b"").map_err(|error| format!("cannot write the log to {name}: {error}; see logfile"))?;
    begin(&config.loglevel, BoxMakeWriter::new(file), false, syslog);
    Ok(())
}

/// Changes the log level.
pub(crate) fn set_log_level(level: &str) {
    if let Some(set) = SET_LEVEL.get() {
        set(filter(level));
    }
}

/// Returns true if this process should spawn a daemon and exit. A supervised process stays in the foreground, because
/// the supervisor monitors the process that it started.
pub fn starts_in_background(config: &Config) -> bool {
    config.value(setting::DAEMONIZE) && !is_in_background() && supervisor(config).is_none()
}

/// Returns the socket of the supervisor, if there is one and the settings ask to notify it.
fn supervisor(config: &Config) -> Option<OsString> {
    let is_supervised = matches!(config.value(setting::SUPERVISED), Supervisor::Systemd | Supervisor::Auto);
    if is_supervised { std::env::var_os(SUPERVISOR) } else { None }
}

fn is_in_background() -> bool {
    std::env::var_os(MARK).is_some()
}

/// Spawns this binary as a daemon with the same arguments. Returns whether the child is serving clients; if not, the
/// child has reported why.
///
/// # Errors
/// The process cannot be started.
pub fn start_in_background(arguments: &[String]) -> Result<bool, String> {
    let failed = |error: std::io::Error| format!("cannot start in the background: {error}; see daemonize");
    let mut command = Command::new(std::env::current_exe().map_err(failed)?);
    command.args(arguments).env(MARK, "yes").stdin(Stdio::null()).stdout(Stdio::piped());
    let mut server = command.spawn().map_err(failed)?;
    let mut reported = Vec::new();
    if let Some(mut output) = server.stdout.take() {
        output.read_to_end(&mut reported).map_err(failed)?;
    }
    let _ = std::io::stdout().write_all(&reported);
    // A running server prints its addresses and then closes its output. Without any output it has failed.
    if reported.is_empty() { server.wait().map_err(failed).map(|_| false) } else { Ok(true) }
}

/// Informs the system that the server runs: writes the pid file, which is removed on drop, and notifies the supervisor.
pub(crate) struct Service {
    pid_file: Option<PathBuf>,
    supervisor: Option<OsString>,
}

impl Service {
    /// Must be called when the server accepts clients and has printed its addresses.
    pub(crate) fn begin(config: &Config) -> Service {
        let name = config.value(setting::PIDFILE);
        let path = (!name.is_empty()).then(|| HostEnv.disk().absolute(Path::new(&name)));
        let pid_file = path.filter(|path| {
            let written = write_file_atomic(HostEnv.disk(), path, format!("{}\n", std::process::id()).as_bytes());
            let written = written.map(|()| umask::exempt(path, 0o666));
            written.inspect_err(|error| tracing::warn!(path = %name, %error, "cannot write the pidfile")).is_ok()
        });
        let service = Service { pid_file, supervisor: supervisor(config) };
        service.send("READY=1\nSTATUS=Ready to accept connections\n");
        if is_in_background() {
            leave_terminal();
        }
        service
    }

    /// Notifies the supervisor that the server is stopping.
    pub(crate) fn stopping(&self) {
        self.send("STOPPING=1\n");
    }

    fn send(&self, text: &str) {
        let Some(name) = &self.supervisor else { return };
        if let Err(error) = send(name, text) {
            tracing::warn!(socket = %name.display(), %error, "cannot notify the supervisor");
        }
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        if let Some(path) = &self.pid_file {
            // Ignore the result: the file may be gone already.
            let _ = HostEnv.disk().remove(path);
        }
    }
}

/// Sends a message to the socket `name`. A leading `@` marks an abstract socket, which has no file.
fn send(name: &OsStr, text: &str) -> std::io::Result<usize> {
    use std::os::unix::net::{SocketAddr, UnixDatagram};
    let address = match name.as_encoded_bytes().strip_prefix(b"@") {
        #[cfg(target_os = "linux")]
        Some(hidden) => <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(hidden)?,
        _ => SocketAddr::from_pathname(name)?,
    };
    UnixDatagram::unbound()?.send_to_addr(text.as_bytes(), &address)
}

/// Detaches the process from its terminal, and closes its output for callers that wait for the end of it.
fn leave_terminal() {
    // Ignore failures: they mean that there is no terminal.
    let _ = rustix::process::setsid();
    if let Ok(nothing) = rustix::fs::open("/dev/null", OFlags::RDWR, Mode::empty()) {
        let _ = rustix::stdio::dup2_stderr(&nothing);
        let _ = rustix::stdio::dup2_stdout(&nothing);
    }
}
