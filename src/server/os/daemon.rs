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
use std::sync::atomic::{AtomicBool, Ordering};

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
use crate::config::external::DAEMON_ENV_VAR;
use crate::config::value::Supervisor;
use crate::config::{Config, setting};
use aidb_env::Mutex;
use aidb_env::{Env, OpenMode, write_file_atomic};

/// The environment variable that holds the supervisor's socket path.
const SUPERVISOR_ENV_VAR: &str = "NOTIFY_SOCKET";

/// The callback that changes the log level. It is set when logging is initialized.
static SET_LEVEL: OnceLock<Box<dyn Fn(LevelFilter) + Send + Sync>> = OnceLock::new();

/// Set once the log goes to standard error.
static LOGS_TO_STDERR: AtomicBool = AtomicBool::new(false);

/// A log file that is reopened for each line, so that it is recreated after log rotation.
struct LogFile {
    path: PathBuf,
    write_lock: Mutex<()>,
}

impl LogFile {
    fn append(&self, line: &[u8]) -> std::io::Result<()> {
        let _guard = self.write_lock.lock();
        let env = Env::current();
        let disk = env.disk();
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
struct LineWriter<'f>(&'f LogFile);

impl std::io::Write for LineWriter<'_> {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        // Ignore the result: a logging failure, such as a full disk, must not stop the server.
        let _ = self.0.append(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl<'f> MakeWriter<'f> for LogFile {
    type Writer = LineWriter<'f>;

    fn make_writer(&'f self) -> LineWriter<'f> {
        LineWriter(self)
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
    // Syslog records the timestamp and level itself.
    let syslog_layer = syslog.map(|syslog| {
        let syslog_layer = tracing_subscriber::fmt::layer().with_writer(syslog).with_target(false).with_ansi(false);
        syslog_layer.fmt_fields(log_format::plain_fields()).without_time().with_level(false)
    });
    if tracing_subscriber::registry().with(filter).with(lines).with(syslog_layer).try_init().is_ok() {
        let set_level = move |level: LevelFilter| {
            let _ = handle.reload(level);
        };
        let _ = SET_LEVEL.set(Box::new(set_level));
    }
}

/// Logs to standard error at the given `loglevel`. Output is colored only on a terminal.
pub fn log_to_stderr(level: &str) {
    init_stderr_log(level, None);
}

fn init_stderr_log(level: &str, syslog: Option<Syslog>) {
    begin(level, BoxMakeWriter::new(std::io::stderr), std::io::stderr().is_terminal(), syslog);
    LOGS_TO_STDERR.store(true, Ordering::Relaxed);
}

/// Reports why the process ends, both in the log and to whoever started it.
pub fn report_failure(message: &str) {
    let message = format!("aikv: {message}");
    tracing::error!("{message}");
    if !LOGS_TO_STDERR.load(Ordering::Relaxed) {
        let _ = writeln!(std::io::stderr(), "{}", log_format::log_line(tracing::Level::ERROR, &message));
    }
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
        init_stderr_log(&config.loglevel, syslog);
        return Ok(());
    }
    let file = LogFile { path: Env::current().disk().absolute(Path::new(&name)), write_lock: Mutex::new(()) };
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

/// Returns the supervisor's socket, if there is one and notifications are enabled.
fn supervisor(config: &Config) -> Option<OsString> {
    let is_supervised = matches!(config.value(setting::SUPERVISED), Supervisor::Systemd | Supervisor::Auto);
    if is_supervised { std::env::var_os(SUPERVISOR_ENV_VAR) } else { None }
}

fn is_in_background() -> bool {
    std::env::var_os(DAEMON_ENV_VAR).is_some()
}

/// Spawns this binary as a daemon with the same arguments. Returns whether the child is serving clients; if not, the
/// child has reported why.
///
/// # Errors
/// Fails if the process cannot be spawned.
pub fn start_in_background(arguments: &[String]) -> Result<bool, String> {
    let failed = |error: std::io::Error| format!("cannot start in the background: {error}; see daemonize");
    let mut command = Command::new(std::env::current_exe().map_err(failed)?);
    command.args(arguments).env(DAEMON_ENV_VAR, "yes").stdin(Stdio::null()).stdout(Stdio::piped());
    let mut server = command.spawn().map_err(failed)?;
    let mut reported = Vec::new();
    if let Some(mut output) = server.stdout.take() {
        output.read_to_end(&mut reported).map_err(failed)?;
    }
    let _ = std::io::stdout().write_all(&reported);
    // On success, the child prints its addresses and closes stdout. No output means that it failed.
    if reported.is_empty() { server.wait().map_err(failed).map(|_| false) } else { Ok(true) }
}

/// Manages the pid file and supervisor notifications. The pid file is removed on drop.
pub(crate) struct Service {
    pid_file: Option<PathBuf>,
    supervisor: Option<OsString>,
}

impl Service {
    /// Reports readiness. Call this once the server accepts clients and has printed its addresses.
    pub(crate) fn begin(config: &Config) -> Service {
        let name = config.value(setting::PIDFILE);
        let path = (!name.is_empty()).then(|| Env::current().disk().absolute(Path::new(&name)));
        let pid_file = path.filter(|path| {
            let written =
                write_file_atomic(Env::current().disk(), path, format!("{}\n", std::process::id()).as_bytes());
            let written = written.map(|()| umask::exempt(path, 0o666));
            written.inspect_err(|error| tracing::warn!(path = %name, %error, "cannot write the pidfile")).is_ok()
        });
        let service = Service { pid_file, supervisor: supervisor(config) };
        service.send("READY=1\nSTATUS=Ready to accept connections\n");
        if is_in_background() {
            detach_from_terminal();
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
            // Ignore the result: the file may already have been removed.
            let _ = Env::current().disk().remove(path);
        }
    }
}

/// Sends a message to the socket `name`. A leading `@` marks an abstract socket, which has no file.
fn send(name: &OsStr, text: &str) -> std::io::Result<usize> {
    use std::os::unix::net::{SocketAddr, UnixDatagram};
    let address = match name.as_encoded_bytes().strip_prefix(b"@") {
        #[cfg(target_os = "linux")]
        Some(abstract_name) => <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(abstract_name)?,
        _ => SocketAddr::from_pathname(name)?,
    };
    UnixDatagram::unbound()?.send_to_addr(text.as_bytes(), &address)
}

/// Detaches from the terminal and redirects output to `/dev/null`, which releases a parent that is waiting for EOF.
fn detach_from_terminal() {
    // Ignore failures: they mean that there is no terminal.
    let _ = rustix::process::setsid();
    if let Ok(dev_null) = rustix::fs::open("/dev/null", OFlags::RDWR, Mode::empty()) {
        let _ = rustix::stdio::dup2_stderr(&dev_null);
        let _ = rustix::stdio::dup2_stdout(&dev_null);
    }
}
