//! A link to the master: one task that connects, reads, and acknowledges.
//!
//! Incoming data goes to the *spool* (a buffer that spills to disk), which the [`apply`](super::apply) thread drains.
//! After a failure the link reconnects, backing off to a few seconds and resolving the master's name each time.
//!
//! Acknowledgements are sent once a second and on request. While a snapshot is transferred or loaded, an empty line or
//! an acknowledgement of offset 0 serves as a keepalive. The latter also releases the stream that a master holds back
//! after a snapshot of unknown length.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::oneshot;

use super::apply::Applier;
use super::guard::MasterReport;
use super::spool::Spool;
use super::status::{LinkMember, LinkState, LinkStatus};
use crate::config::setting;
use crate::config::value::Master;
use crate::error::{ServerError, failure};
use crate::replication::Replication;
use crate::replication::failover::Attempt;
use crate::tls;
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::tasks::{Interval, sleep, timeout, unblock};
use aidb_env::{Mono, hooks};
use aidb_redis::command::replica;
use aidb_redis::command::replica::AnnouncedCopy;
use aidb_redis::persistence::append_only::format::put_command;
use aidb_redis::psync::handshake::{Ancestry, Greeting, Handshake, ID_BYTES, Outcome, SnapshotEnd};
use aidb_redis::psync::{History, ReplicationId, StreamPosition};

/// Bounds for the reconnection backoff.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Retry delay after a failed full resync.
const FAILED_RESYNC_DELAY: Duration = Duration::from_secs(10);
/// Retry delay after an unloadable snapshot. It is long because retries fail until the master's data changes.
const BAD_SNAPSHOT_DELAY: Duration = Duration::from_secs(180);
/// Retry delay after a full resync runs out of space. Enabling `flush-before-load` ends it early.
const NO_SPACE_DELAY: Duration = Duration::from_secs(30);
/// How often acknowledgements are sent.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const READ_BYTES: usize = 256 << 10;
const NO_SLOTS: &str = "this node no longer replicates any slots over this link";

/// Replicates from whichever master `REPLICAOF` selects, until the server stops.
pub(crate) async fn run(replication: Arc<Replication>) {
    if let Some(cluster) = replication.cluster.clone() {
        return super::cluster::run(replication, cluster).await;
    }
    loop {
        let (term, master) = replication.replica.current();
        replication.own_engine().inspect(|engine| engine.set_has_copies(master.is_some()));
        let follow = async {
            let Some(master) = &master else { return std::future::pending().await };
            keep_link(&replication, &replication.replica.only_link(term, replication.env.now()), master).await
        };
        tokio::select! {
            biased;
            () = replication.stopping.wait() => return,
            () = replication.replica.term_over(term) => {}
            never = follow => match never {},
        }
    }
}

/// Maintains the connection to a master, reconnecting as needed.
pub(super) async fn keep_link(replication: &Arc<Replication>, status: &Arc<LinkStatus>, master: &Master) -> Infallible {
    let waiting = replication.clone();
    let members = status.clone();
    // Wait for client writes that are still in flight.
    let await_batches = move || {
        for target in &members.targets(&waiting) {
            target.databases.await_batches();
        }
    };
    let _ = unblock("link", await_batches).await;
    let mut delay = BACKOFF_MIN;

    loop {
        let Err(why) = Link { replication, status, master }.run().await.map_err(String::from);
        let state = status.state();
        status.set_state(LinkState::Down);
        // Report a refusal only once it protects every group. If that fails, the next attempt refuses again.
        let why = share_refusal(replication).await.err().unwrap_or(why);
        let previous_error = std::mem::replace(&mut status.phase.lock().error, why.to_string());
        let lacks_space = status.lacks_space.swap(false, Ordering::Relaxed);
        match state {
            _ if lacks_space => delay = NO_SPACE_DELAY,
            // Reset the backoff only if the previous error was cleared, since a failing command would fail again.
            LinkState::Up if previous_error.is_empty() => delay = BACKOFF_MIN,
            // Full resyncs are expensive for the master.
            _ if status.has_refused_copy.swap(false, Ordering::Relaxed) => delay = BAD_SNAPSHOT_DELAY,
            LinkState::Copying => delay = FAILED_RESYNC_DELAY,
            _ => {}
        }

        if why != previous_error {
            tracing::warn!(
                host = %master.0,
                port = %master.1,
                reason = %why,
                retry_in = ?delay,
                "no link to the master"
            );
        }
        if lacks_space {
            await_space(replication).await;
        } else if delay == BAD_SNAPSHOT_DELAY {
            await_type_filter_change(replication).await;
        } else {
            sleep(delay).await;
        }
        delay = (delay * 2).min(BACKOFF_MAX);
    }
}

/// Records a new refusal, if there is one, in the cluster's metadata.
async fn share_refusal(replication: &Arc<Replication>) -> Result<(), String> {
    let Some(refused) = replication.guard.take_unshared() else { return Ok(()) };
    let replication = replication.clone();
    let shared = unblock("link", move || replication.share_refusal(refused)).await;
    let shared = shared.map_err(|_| "this node cannot tell the others to keep their data".to_owned())?;
    shared.map_err(|error| format!("this node cannot tell the others to keep their data: {}", error.reason()))
}

/// Waits before retrying a full resync that ran out of space.
async fn await_space(replication: &Replication) {
    let flushed = replication.flushes_before_copy();
    for _ in 0..NO_SPACE_DELAY.as_secs() {
        sleep(HEARTBEAT_INTERVAL).await;
        if !flushed && replication.flushes_before_copy() {
            return;
        }
    }
}

/// Waits after a rejected snapshot until the retry is due or `leave-out-types` changes.
async fn await_type_filter_change(replication: &Replication) {
    let left_out = replication.settings.value(setting::LEAVE_OUT_TYPES);
    for _ in 0..BAD_SNAPSHOT_DELAY.as_secs() {
        sleep(HEARTBEAT_INTERVAL).await;
        if replication.settings.value(setting::LEAVE_OUT_TYPES) != left_out {
            return;
        }
    }
}

/// One connection to a master.
struct Link<'l> {
    replication: &'l Arc<Replication>,
    status: &'l Arc<LinkStatus>,
    master: &'l Master,
}

/// Closes the spool on drop, which stops the apply thread.
struct SpoolGuard(Arc<Spool>);

impl Drop for SpoolGuard {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// What the master is sending after the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// A snapshot, delimited by an EOF marker or by its remaining length.
    Snapshot(SnapshotEnd),
    Stream,
}

impl Link<'_> {
    /// Returns how long to wait for an unresponsive master.
    fn repl_timeout(&self) -> Duration {
        self.replication.config().value(setting::REPL_TIMEOUT)
    }

    /// Connects to the master and replicates until the connection fails.
    async fn run(&self) -> Result<Infallible, ServerError> {
        self.status.set_state(LinkState::Connecting);
        let mut targets = self.status.targets(self.replication);
        if targets.is_empty() {
            return Err(NO_SLOTS.into());
        }

        let needs_repair = self.replication.repair.wants_copy.load(Ordering::Relaxed);
        let mut known = if needs_repair { None } else { replica::common_state(&mut targets)? };
        self.status.keep(&targets);
        if self.status.wants_copy.load(Ordering::Relaxed) {
            known = None;
        }
        if let Some((position, _)) = &known {
            self.status.set_offsets(position.offset, position.offset);
        }

        let (host, port) = self.master;
        let connected = timeout(
            self.repl_timeout(),
            tls::connect(
                &self.replication.tls,
                self.replication.settings.value(setting::BIND_SOURCE_ADDR),
                host,
                *port,
            ),
        )
        .await;
        let mut stream = connected.map_err(|_| "it does not answer")?.inspect_err(|error| {
            // Retrying cannot fix a certificate, and a failover would keep the writers waiting.
            let failover = &self.replication.failover;
            if error.kind() == std::io::ErrorKind::InvalidData && failover.begin_handshake() == Some(Attempt::First) {
                failover.note_denied(&error.to_string());
            }
        })?;
        self.status.set_state(LinkState::Handshake);
        let mut input = Vec::with_capacity(READ_BYTES);
        let parse = |id: String| ReplicationId::parse(id.as_bytes()).ok_or("it sent no replication ID");
        let (outcome, handshake) = self.perform_handshake(&mut stream, &mut input, known.as_ref()).await?;
        let Ancestry { former, cluster } = handshake.ancestry().clone();
        let is_full = matches!(outcome, Outcome::Copy { .. });
        let report = MasterReport { is_damaged: handshake.is_damaged(), cluster: is_full.then_some(cluster) };
        let copy = match outcome {
            Outcome::Continue { id } => {
                let known = known.ok_or("it offered a partial resync that was not requested")?;
                hooks::reached("server.stream_resumed");
                tracing::info!(%host, %port, offset = %known.0.offset, "starting a partial resync from the master");
                replica::go_on(&mut targets, known, id.map(parse).transpose()?)?;
                self.status.keep(&targets);
                None
            }
            Outcome::Copy { id, offset, end } => {
                let history = History { id: parse(id)?, former, master: Some(self.master.clone()) };
                let copy = AnnouncedCopy { history, offset, end };
                self.replication.check_copy(&targets, report, &copy)?;
                self.status.begin_copy(if let SnapshotEnd::After(bytes) = end { Some(bytes) } else { None });
                self.replication.repair.wants_copy.store(false, Ordering::Relaxed);
                // Acknowledge offset 0 until the snapshot is loaded, so that the master does not count the old data.
                self.status.set_offsets(offset, 0);
                hooks::reached("server.full_copy");
                tracing::info!(%host, %port, "starting a full resync from the master");
                Some(copy)
            }
        };
        self.apply(stream, input, targets.iter().map(LinkMember::of).collect(), copy, report).await
    }

    /// Feeds the stream to the apply thread. After a disconnect, waits for the thread to finish so that the next
    /// connection resumes after the last applied command.
    async fn apply(
        &self,
        stream: impl AsyncRead + AsyncWrite,
        input: Vec<u8>,
        members: Vec<LinkMember>,
        copy: Option<AnnouncedCopy>,
        report: MasterReport,
    ) -> Result<Infallible, ServerError> {
        let config = self.replication.config();
        let is_plain = config.key_file.as_os_str().is_empty();
        let name = format!("replication/spool-{}", members.first().ok_or(NO_SLOTS)?.group);
        let spool = Arc::new(Spool::new(
            is_plain.then(|| config.data_dir.join(name)),
            self.replication.backend.process_limit(),
        ));
        let phase = copy.as_ref().map_or(Phase::Stream, |copy| Phase::Snapshot(copy.end));
        let spool_guard = SpoolGuard(spool.clone());
        let (ended, mut end) = oneshot::channel();
        let replication = self.replication.clone();
        let status = self.status.clone();
        let runtime = Runtime::current();
        let applier = Applier { replication, status, spool: spool.clone(), runtime, master: report };
        let run = move || {
            let outcome = applier.run(&members, copy);
            // Ignore the result: the link may have ended first.
            let _ = ended.send(outcome);
        };
        self.replication.env.spawn("aikv-replica", run).map_err(|error| failure!("cannot start a thread: {error}"))?;
        let mut transfer = Transfer {
            replication: self.replication,
            status: self.status,
            spool: &spool,
            phase,
            repl_timeout: self.repl_timeout(),
        };

        tokio::select! {
            biased;
            ended = &mut end => {
                ended.map_err(|_| "the apply thread has died")??;
                Err(NO_SLOTS.into())
            }
            broken = transfer.run(stream, input) => {
                if transfer.phase != Phase::Stream {
                    // The rest of the snapshot will never arrive.
                    spool.clear();
                }
                drop(spool_guard);
                if self.replication.holds_stream() {
                    // Report the link as down now, because the apply thread cannot finish until the pause ends.
                    self.status.set_state(LinkState::Down);
                }
                let _ = end.await;
                broken
            }
        }
    }

    async fn perform_handshake(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        input: &mut Vec<u8>,
        known: Option<&(StreamPosition, History)>,
    ) -> Result<(Outcome, Handshake), ServerError> {
        let config = self.replication.config();
        let has_tls = config.value(setting::TLS_REPLICATION);
        // With `tls-replication`, announce the TLS port, because Sentinel and the master will use TLS too.
        let ports =
            [config.value(setting::REPLICA_ANNOUNCE_PORT), if has_tls { config.value(setting::TLS_PORT) } else { 0 }];
        let attempt = self.replication.failover.begin_handshake();
        let promotes = attempt.is_some();
        let mut handshake = Handshake::new(Greeting {
            user: config.value(setting::MASTERUSER),
            password: config.value(setting::MASTERAUTH),
            port: ports.into_iter().find(|port| *port > 0).unwrap_or(self.replication.port.load(Ordering::Relaxed)),
            address: config.value(setting::REPLICA_ANNOUNCE_IP),
            promotes,
            known: known.map(|known @ (position, history)| match promotes {
                true => (history.id.to_string(), position.offset + 1),
                false => replica::wanted(known),
            }),
        });

        loop {
            send(stream, &handshake.take_output()).await?;
            let read = timeout(self.repl_timeout(), stream.read_buf(input)).await;
            if read.map_err(|_| "it does not answer")?? == 0 {
                return Err("it closed the connection".into());
            }

            self.status.heard.store(self.replication.env.now().0, Ordering::Relaxed);
            let (consumed, outcome) = handshake.receive(input).inspect_err(|why| {
                if attempt == Some(Attempt::First) && handshake.is_denied() {
                    self.replication.failover.note_denied(why);
                }
            })?;
            input.drain(..consumed);
            if let Some(outcome) = outcome {
                if promotes {
                    self.replication.failover.note_accepted();
                }
                return Ok((outcome, handshake));
            }
        }
    }
}

/// Copies the master's data into the spool and sends acknowledgements.
struct Transfer<'t> {
    replication: &'t Replication,
    status: &'t LinkStatus,
    spool: &'t Spool,
    phase: Phase,
    repl_timeout: Duration,
}

impl Transfer<'_> {
    async fn run(
        &mut self,
        stream: impl AsyncRead + AsyncWrite,
        mut input: Vec<u8>,
    ) -> Result<Infallible, ServerError> {
        let (mut reader, mut writer) = tokio::io::split(stream);
        let replication = self.replication;
        let status = self.status;
        let spool = self.spool;
        let mut heartbeat = Interval::new(HEARTBEAT_INTERVAL);
        let mut tail = Vec::new();
        self.spool_input(&input, &mut tail);
        let syncing = keep_synced(replication, status);
        tokio::pin!(syncing);

        loop {
            input.clear();
            let has_space = spool.has_space();
            let should_ack = tokio::select! {
                // Poll the read last, so that a busy master cannot starve the other branches.
                biased;
                () = spool.space(), if !has_space => false,
                () = status.acknowledge.notified() => true,
                () = heartbeat.tick() => {
                    let silence = replication.env.now().since(Mono(status.heard.load(Ordering::Relaxed)));
                    if silence > self.repl_timeout && has_space {
                        return Err(failure!("it has been silent for {} s", silence.as_secs()));
                    }
                    if status.state() == LinkState::Up && replication.repair.wants_copy.load(Ordering::Relaxed) {
                        return Err("this replica has a corrupt table and needs a full resync".into());
                    }
                    true
                }
                () = &mut syncing => false,
                read = reader.read_buf(&mut input), if has_space => {
                    if read? == 0 {
                        return Err("it closed the connection".into());
                    }
                    self.spool_input(&input, &mut tail)
                }
            };

            if should_ack {
                let sent = timeout(self.repl_timeout, send(&mut writer, &self.acknowledgement())).await;
                sent.map_err(|_| "it has stopped reading")??;
            }
        }
    }

    /// Appends `bytes` to the spool. Returns true if they complete the snapshot, which must then be acknowledged.
    fn spool_input(&mut self, bytes: &[u8], tail: &mut Vec<u8>) -> bool {
        if bytes.is_empty() {
            return false;
        }
        let status = self.status;
        status.heard.store(self.replication.env.now().0, Ordering::Relaxed);
        self.spool.push(bytes);
        let count = bytes.len() as u64;

        match &mut self.phase {
            Phase::Stream => {
                status.received.fetch_add(count, Ordering::Relaxed);
                return false;
            }
            Phase::Snapshot(SnapshotEnd::After(remaining)) if count < *remaining => *remaining -= count,
            Phase::Snapshot(SnapshotEnd::After(remaining)) => {
                status.received.fetch_add(count - *remaining, Ordering::Relaxed);
                self.phase = Phase::Stream;
            }
            Phase::Snapshot(SnapshotEnd::Before(eof_marker)) => {
                // The master sends nothing after the EOF marker until it gets an acknowledgement.
                tail.extend_from_slice(&bytes[bytes.len().saturating_sub(ID_BYTES)..]);
                tail.drain(..tail.len().saturating_sub(ID_BYTES));
                if tail == eof_marker {
                    self.phase = Phase::Stream;
                }
            }
        }
        status.copied_bytes.fetch_add(count, Ordering::Relaxed);
        self.phase == Phase::Stream
    }

    fn acknowledgement(&self) -> Vec<u8> {
        if self.phase != Phase::Stream {
            return b"\n".to_vec();
        }
        let read = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed).to_string();
        let status = self.status;
        let applied = read(&status.applied);
        let durable = read(&status.durable);
        let mut out = Vec::new();
        let words = ["REPLCONF", "ACK", &applied, "FACK", &durable];
        put_command(&mut out, if self.replication.config().logs_writes() { &words } else { &words[..3] });
        out
    }
}

/// Writes and flushes bytes, which a TLS stream would otherwise buffer.
async fn send(writer: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> std::io::Result<()> {
    writer.write_all(bytes).await?;
    writer.flush().await
}

/// Syncs applied data once a second, so that the durable offset can be reported to the master.
async fn keep_synced(replication: &Replication, status: &LinkStatus) {
    loop {
        sleep(HEARTBEAT_INTERVAL).await;
        let applied = status.applied.load(Ordering::Relaxed);
        let syncs = replication.settings.syncs_every_second() || replication.settings.syncs_always();
        if syncs
            && applied != status.durable.load(Ordering::Relaxed)
            && replication.publisher.syncer.synced().await.is_ok()
        {
            status.durable.store(applied, Ordering::Relaxed);
        }
    }
}
