//! The server process lifecycle: startup, signal handling, joining a cluster and exit.

use std::sync::Arc;
use std::time::Duration;

use crate::backups::restore;
use crate::clustering::Cluster;
use crate::clustering::idle::{Idle, Introductions};
use crate::commands::{COMMANDS, task};
use crate::config::{Config, EngineKind, setting};
use crate::error::ServerError;
use crate::net::probes::Probes;
use crate::os::daemon::Service;
use crate::os::log_format::log_line;
use crate::os::signals::Signals;
use crate::os::version;
use crate::storage::loading::Loading;
use crate::{Server, tls};
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::tasks::{Latch, sleep, timeout, unblock};
use aidb_engine::lsm::second_look;
use aidb_env::{Env, hooks};

/// Bounds for the exponential backoff between probes of a failing disk.
const DISK_PAUSE_MIN: Duration = Duration::from_millis(100);
const DISK_PAUSE_MAX: Duration = Duration::from_secs(3);
/// An ordinary lookup of the node's own name ends within this time, and is not worth turning clients away for.
const NAME_LOOKUP_TIME: Duration = Duration::from_millis(200);

/// Runs the server until a signal or `SHUTDOWN` stops it; prints its addresses and how to connect.
///
/// # Errors
/// Fails if the server cannot start, or cannot sync its data when it stops. The message gives the cause and suggests a
/// fix.
pub fn run(mut config: Config) -> Result<(), String> {
    config.read_passwords(&Env::current())?;
    Ok(Runtime::run(config.threads, serve(config)).map_err(|error| format!("cannot start: {error}"))??)
}

/// As [`restore::prepare_dir`]. The ports answer probes meanwhile.
async fn prepare_dir(config: &Config) -> Result<Config, ServerError> {
    let config = config.clone();
    let loading = Arc::new(Loading::begin(&Env::current(), false));
    if !restore::may_fill(&config) {
        return restore::prepare_dir(&COMMANDS, config, &loading);
    }
    let progress = loading.clone();
    let probes = Probes::answer(&config, move || format!("the data is being restored: {}%", progress.percent()))?;
    let prepared = unblock("restore", move || restore::prepare_dir(&COMMANDS, config, &loading)).await;
    probes.close().await;
    prepared?
}

/// Returns whether the disk of the data fails all reads.
async fn is_disk_unreadable(config: &Config) -> bool {
    let dirs = ["", "wal", "cluster", "cluster/raft"].map(|name| config.data_dir.join(name));
    let is_out = move || dirs.iter().any(|dir| second_look::is_out(&Env::current(), dir));
    config.engine == EngineKind::Aidb && unblock("disk", is_out).await.unwrap_or(false)
}

/// Waits while the disk fails all reads. The ports answer probes meanwhile: the server is alive, and not ready.
async fn await_disk(config: &Config) -> Result<(), ServerError> {
    if !is_disk_unreadable(config).await {
        return Ok(());
    }
    tracing::error!(dir = %config.data_dir.display(), "the disk fails all reads: waiting for it to recover");
    let probes = Probes::answer(config, || "the disk fails all reads".to_owned())?;

    let mut pause = DISK_PAUSE_MIN;
    loop {
        sleep(pause).await;
        if !is_disk_unreadable(config).await {
            break;
        }
        pause = (pause * 2).min(DISK_PAUSE_MAX);
    }

    tracing::info!("the disk has recovered");
    probes.close().await;
    Ok(())
}

/// Waits until a new node's own host name resolves. The ports answer probes if that takes a while.
async fn await_name(config: &Config) -> Result<(), ServerError> {
    let mut resolved = std::pin::pin!(Cluster::wait_for_name(&COMMANDS, config));
    if timeout(NAME_LOOKUP_TIME, &mut resolved).await.is_err() {
        let probes = Probes::answer(config, || "this server's host name does not resolve yet".to_owned())?;
        resolved.await;
        probes.close().await;
    }
    Ok(())
}

/// Calls [`open_unless_stopped`] once the disk is readable.
async fn open_with_disk(config: &Config, signals: &mut Signals) -> Result<Option<Arc<Server>>, ServerError> {
    loop {
        tokio::select! {
            biased;
            answers = await_disk(config) => answers?,
            _ = signals.received() => return Ok(None),
        }
        match open_unless_stopped(config, signals).await {
            Err(why) if is_disk_unreadable(config).await => tracing::warn!("{why}"),
            opened => return opened,
        }
    }
}

/// Opens the server, or returns `None` if a signal arrives first. Joining a cluster can take a minute.
async fn open_unless_stopped(config: &Config, signals: &mut Signals) -> Result<Option<Arc<Server>>, ServerError> {
    let config = tokio::select! {
        biased;
        prepared = prepare_dir(config) => prepared?,
        _ = signals.received() => {
            tracing::info!("shutdown requested before the data was complete: the next start will retry");
            return Ok(None);
        }
    };

    let stopping = Arc::<Latch>::default();
    let opening = stopping.clone();
    let open = move || Server::open(config, opening).inspect(|server| server.hold_data_dir());
    let mut opened = std::pin::pin!(unblock("open", open));
    tokio::select! {
        biased;
        opened = &mut opened => return opened?.map(Some),
        _ = signals.received() => tracing::info!("shutdown requested while starting"),
    }
    stopping.set();

    // Ignore the result: a long recovery ends with the process, as in a crash.
    let _ = timeout(Duration::from_secs(1), opened).await;
    Ok(None)
}

async fn serve(config: Config) -> Result<(), ServerError> {
    let mut signals = Signals::listen()?;
    for warning in &config.warnings() {
        tracing::warn!("{warning}");
    }

    let mut idle = None;
    let mut service = None;
    if let Some(listener) = Cluster::bootstrap_listener(&config)? {
        let server = Server::open(Idle::settings(&config)?, Arc::default())?;
        let (state, mut introductions) = Idle::new();
        let _ = server.idle.set(state);
        let server = server.loaded()?;
        print_addresses(
            &server,
            "not available yet: waiting for CLUSTER MEET, for example from `redis-cli --cluster create`",
        );
        service = Some(Service::begin(&config));
        tokio::select! {
            biased;
            () = ending(&mut signals, &server) => return Ok(()),
            met = listener.hold(&COMMANDS, &config, &mut introductions) => met?,
        }
        server.endpoints.close();
        idle = Some((server, introductions));
    }

    loop {
        tokio::select! {
            biased;
            _ = signals.received() => return Ok(()),
            resolved = await_name(&config) => resolved?,
        }
        let Some(server) = open_with_disk(&config, &mut signals).await? else { return Ok(()) };
        let outcome = || server.cluster.as_ref().and_then(|cluster| cluster.failure()).map_or(Ok(()), Err);
        let is_replaced = || server.cluster.as_ref().is_some_and(|cluster| cluster.is_replaced());
        let loading = server.clone();
        let mut loaded = std::pin::pin!(unblock("load", move || loading.load()));
        tokio::select! {
            biased;
            loaded = &mut loaded => loaded??,
            () = ending(&mut signals, &server) => {
                // Once loading has finished, clients may have pending replies, so a graceful shutdown is required.
                if !is_replaced() && server.loading.abandon() {
                    // Other nodes may have refused this one already.
                    return outcome().inspect(|()| tracing::info!(
                        "shutdown requested while loading: the files are unchanged"
                    ));
                }
                server.stop();
                loaded.await??;
            }
        }

        if let Some((idle, introductions)) = idle.take() {
            Runtime::spawn("retire", retire(idle, server.clone(), introductions));
        }
        print_addresses(&server, &describe_data(&server.config()));
        let service = service.get_or_insert_with(|| Service::begin(&server.config()));
        let is_signalled = tokio::select! {
            biased;
            () = server.stopping.wait() => false,
            () = shut_down_on_signal(&mut signals, &server) => true,
        };
        if is_signalled || !is_replaced() {
            service.stopping();
            server.stopped().await;
            if is_replaced() {
                return Ok(());
            }
            outcome()?;
            return server.close_failure.get().cloned().map_or(Ok(()), Err);
        }

        hooks::reached("server.directory_replaced");
        tracing::info!("restarting this node to repair its data directory or rejoin its cluster as a new node");
        server.stopped().await;
    }
}

/// Describes the data location for the startup banner.
fn describe_data(config: &Config) -> String {
    match config.engine {
        EngineKind::Memory if config.logs_writes() => {
            let dir = std::path::absolute(&config.data_dir).unwrap_or(config.data_dir.clone());
            format!("in memory, its log in {}", dir.display())
        }
        EngineKind::Memory if config.save_points.is_empty() => {
            "in memory only: it is lost when the server stops".to_owned()
        }
        EngineKind::Memory => format!("in memory, saved to {}", config.dump_path().display()),
        EngineKind::Aidb => {
            let dir = std::path::absolute(&config.data_dir).unwrap_or(config.data_dir.clone());
            format!("in {}", dir.display())
        }
    }
}

/// Prints where the server listens, where its data is, and how to connect.
fn print_addresses(server: &Server, data: &str) {
    let mut addresses = server.endpoints.names();
    let socket = server.config().value(setting::UNIXSOCKET);
    addresses.extend((!socket.is_empty()).then_some(socket));
    let version = version::NUMBER;
    let addresses = addresses.join(" and ");
    let connect = connect_line(server);
    let text = format!("aikv {version} listens on {addresses}\ndata {data}\nconnect with: {connect}");
    Runtime::print(&log_line(tracing::Level::INFO, &text));
}

fn connect_line(server: &Server) -> String {
    let config = server.config();
    let Some((address, is_tls)) = server.endpoints.first() else {
        return format!("redis-cli -s {}", config.value(setting::UNIXSOCKET));
    };
    let host = match address.ip() {
        ip if ip.is_unspecified() || ip.to_string() == "127.0.0.1" => String::new(),
        ip => format!(" -h {ip}"),
    };
    let tls = if is_tls { tls::client_flags(&config) } else { String::new() };
    format!("redis-cli{host} -p {}{tls}", address.port())
}

/// Completes when a signal or a client has requested the shutdown.
async fn ending(signals: &mut Signals, server: &Server) {
    tokio::select! {
        biased;
        () = server.stopping.wait() => {}
        _ = signals.received() => {}
    }
}

/// Shuts the server down after a signal. If its data cannot be saved, the server continues until the next signal.
async fn shut_down_on_signal(signals: &mut Signals, server: &Arc<Server>) {
    loop {
        let setting = signals.received().await;
        let ending = server.clone();
        tracing::info!("shutdown requested");
        if let Ok(Ok(())) = unblock("shutdown", move || task::end_as(&ending, setting)).await {
            return;
        }
    }
}

/// Lets an idle `server` answer for the `node` that has replaced it, and stops it when its last client is gone.
async fn retire(server: Arc<Server>, node: Arc<Server>, left: Introductions) {
    let Some((idle, node)) = server.idle.get().zip(node.cluster.as_ref()) else { return };
    idle.become_node(node, left).await;
    while !server.clients.is_empty() {
        let _ = timeout(Duration::from_secs(1), server.clients.left()).await;
    }
    server.stop();
}
