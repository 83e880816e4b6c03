//! Serves a replica: sends a snapshot if necessary, then the replication stream.
//!
//! ```text
//! PSYNC <known id> <next offset>    +CONTINUE [<id>]             partial resync
//! PSYNC ? -1                        +FULLRESYNC <id> <offset>    then a snapshot of exactly this offset, then the stream
//! SYNC                              a snapshot, then the stream
//! ```
//!
//! Full resyncs are diskless: the snapshot is streamed from a frozen view, and replicas do not wait for each other. If
//! a replica needs the length up front (no `capa eof`), an extra pass over the same view computes it. A snapshot-only
//! request, as from `redis-cli --rdb`, does not start a stream.
//!
//! A cluster's backlog starts when its leader was elected. A replica that lacks earlier bytes gets them from the Raft log.
//!
//! A full resync is aborted if the backlog no longer reaches back to the snapshot, or if the disk or memory fills up,
//! since the view pins old data.
//!
//! One task both sends data and receives acknowledgements. A replica without `capa eof` gets the stream immediately.
//! Other replicas look for the EOF marker at the end of their last read, so the stream is held until their first
//! acknowledgement.

use aidb_env::{hooks, planted};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

use super::commit_gate::{CommitGate, LEADER_CHANGED};
use super::replicas::{ReplicaLink, ReplicaOptions, SyncPhase};
use crate::auth::Principal;
use crate::clients::{Client, call};
use crate::config::setting;
use crate::error::{ServerError, failure};
use crate::replication::Replication;
use crate::storage::resync_room::{Pace, ResyncRoom};
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::tasks::{sleep, timeout, unblock};
use aidb_engine::base::{Error, Result};
use aidb_env::Mono;
use aidb_redis::command::db::propagation::raft_log::{LogCursor, LogSearch};
use aidb_redis::command::db::{DatabaseSnapshot, ReplicaCopy};
use aidb_redis::command::dump;
use aidb_redis::command::number::parse_integer;
use aidb_redis::psync::handshake::Ancestry;
use aidb_redis::psync::{History, Reader, ReplicationId, StreamPosition, StreamReport};
use aidb_redis::resp::{Limits, Parser};

/// Maximum size of one write to a replica.
const WRITE_BYTES_MAX: usize = 256 << 10;
const READ_BYTES: usize = 4 << 10;
/// Maximum size of a request from a replica, whose input is not charged to the memory pool.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// Maximum size of a snapshot chunk, and how many are queued for the connection unless the snapshot is read ahead.
const CHUNK_BYTES: usize = 64 << 10;
const CHUNKS_MAX: usize = 16;
/// Interval for keepalives while a snapshot is prepared, and for timeout checks.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a cluster node that is stopping keeps sending its last writes.
const LAST_WRITES_TIMEOUT: Duration = Duration::from_secs(1);

/// A `SYNC` or `PSYNC` request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SyncRequest {
    /// The replica's replication ID and offset, if it has any.
    pub(crate) known: Option<(ReplicationId, u64)>,
    /// Whether this is a legacy `SYNC`, whose reply starts directly with the snapshot.
    pub(crate) is_sync: bool,
}

// Trait objects, so that this file is not compiled again for every kind of connection.
type ReadHalf<'a> = &'a mut (dyn AsyncRead + Send + Unpin);
type WriteHalf<'a> = &'a mut (dyn AsyncWrite + Send + Unpin);

/// Serves a replica until either side closes the connection. `input` holds any bytes already read from it.
pub(crate) async fn serve(
    replication: &Arc<Replication>,
    client: &Arc<Client>,
    principal: &Principal,
    options: &ReplicaOptions,
    request: SyncRequest,
    input: Vec<u8>,
    (reader, writer): (ReadHalf<'_>, WriteHalf<'_>),
) {
    let gate = replication.cluster.as_ref().and_then(CommitGate::new);
    if replication.cluster.is_some() && gate.is_none() {
        return;
    }
    let registration = replication.replicas.add(client.clone(), options);
    let link = &registration.link;
    client.notes(|notes| notes.is_replica = true);
    let mut sender = Sender {
        replication,
        client,
        link,
        options,
        writer,
        gate: gate.clone(),
        sends_acks: !request.is_sync,
        pace: Pace::default(),
    };

    // Without a cluster leader's last writes, the replica could not resume on the next leader.
    let owes_last_writes = || gate.as_ref().is_some_and(|gate| !gate.is_leading() || replication.stopping.is_set());
    let receive = async {
        let why = tokio::select! {
            biased;
            () = replication.stopping.wait(), if gate.is_some() => "this node is stopping".to_owned(),
            why = receive_acks(replication, link, reader, input) => why,
        };
        if owes_last_writes() {
            sleep(LAST_WRITES_TIMEOUT).await;
        }
        why
    };
    let why = tokio::select! {
        biased;
        ended = wait_for_termination(client, principal, request, &owes_last_writes) => match ended {
            Some(why) => why.to_owned(),
            None => return,
        },
        ended = receive => ended,
        ended = sender.run(request) => match ended {
            Ok(()) => return,
            Err(why) => why,
        }.to_string(),
    };
    tracing::info!(replica = %client.peer, reason = %why, "replica disconnected");
}

/// Waits until this session must end. Returns `None` if it was killed or drained, or the reason if its user lost
/// permission to replicate.
async fn wait_for_termination(
    client: &Client,
    principal: &Principal,
    request: SyncRequest,
    ignores_drain: &(dyn Fn() -> bool + Sync),
) -> Option<&'static str> {
    let command: &[&[u8]] = if request.is_sync { &[b"sync"] } else { &[b"psync", b"?", b"-1"] };
    loop {
        let is_drained = client.called(call::DRAIN) != 0;
        if client.called(call::KILL) != 0 || is_drained && !ignores_drain() {
            return None;
        }
        client.withdraw(call::ACCESS);
        if !principal.may_still(command) {
            return Some("its user was deleted or lost permission to replicate");
        }
        client.calls(call::KILL | call::ACCESS | if is_drained { 0 } else { call::DRAIN }).await;
    }
}

/// Processes acknowledgements until the connection ends, and returns why it ended.
async fn receive_acks(
    replication: &Replication,
    link: &ReplicaLink,
    reader: ReadHalf<'_>,
    mut input: Vec<u8>,
) -> String {
    let mut parser = Parser::new(Limits::default());
    loop {
        let parsed = parser.parse(&mut input, usize::MAX, usize::MAX);
        for number in 0..parser.len() {
            let args: Vec<&[u8]> = parser.request(number, &input).iter().collect();
            if let [name, options @ ..] = &args[..]
                && name.eq_ignore_ascii_case(b"replconf")
            {
                handle_ack(replication, link, options);
            }
        }

        let consumed = parser.consume();
        input.drain(..consumed);
        if let Err((_, error)) = parsed {
            return error.to_string();
        }

        if input.len() > REQUEST_BYTES_MAX {
            return "it has sent a request that is too long for an acknowledgement".to_owned();
        }
        input.reserve(READ_BYTES);
        match reader.read_buf(&mut input).await {
            Ok(read) if read > 0 => link.heard.store(replication.env.now().0, Ordering::Relaxed),
            Ok(_) => return "it has closed the connection".to_owned(),
            Err(error) => return error.to_string(),
        }
    }
}

/// Handles `REPLCONF ACK <offset> [FACK <offset>]`.
fn handle_ack(replication: &Replication, link: &ReplicaLink, options: &[&[u8]]) {
    let offset = |name: &str| {
        let [_, value] =
            options.as_chunks().0.iter().find(|[option, _]| option.eq_ignore_ascii_case(name.as_bytes()))?;
        u64::try_from(parse_integer(value)?).ok()
    };
    if let Some(acked) = offset("ack") {
        replication.replicas.note_acked(link, acked, offset("fack"));
    }
}

/// Runs blocking storage work on a separate thread.
async fn on_thread<R: Send + 'static>(work: impl FnOnce() -> Result<R> + Send + 'static) -> Result<R, ServerError> {
    let done = unblock("feed", work).await;
    done?.map_err(ServerError::from)
}

/// A partial resync.
struct Resumed {
    /// The stream's current ID.
    id: ReplicationId,
    /// The replica's offset.
    offset: u64,
    /// Where a cluster's Raft log has the bytes between that offset and the reader's.
    in_log: Option<LogCursor>,
    reader: Reader,
}

/// The sending half of a replica connection.
struct Sender<'s> {
    replication: &'s Arc<Replication>,
    client: &'s Arc<Client>,
    link: &'s ReplicaLink,
    options: &'s ReplicaOptions,
    writer: WriteHalf<'s>,
    /// Set in a cluster.
    gate: Option<CommitGate<'s>>,
    /// False for a `SYNC` client, which only reads.
    sends_acks: bool,
    /// Slows a cache's writers down from a full resync until the replica has caught up.
    pace: Pace,
}

impl Sender<'_> {
    /// Resyncs the replica, then streams to it until the stream ends.
    async fn run(&mut self, request: SyncRequest) -> Result<(), ServerError> {
        let databases = self.replication.backend.databases().clone();
        let id = self.replication.new_stream_id();
        if self.options.wants_snapshot_only && !databases.stream().is_on() {
            let snapshot = on_thread(move || databases.freeze(0)).await?;
            return self.send_snapshot(request, snapshot, History::new(id), StreamPosition::default(), None).await;
        }

        let leading = databases.clone();
        on_thread(move || leading.lead(id)).await?;
        let resumed = match request.known {
            Some((id, offset)) => self.resume(id, offset).await?,
            None => None,
        };
        let replicas = &self.replication.replicas;
        let (id, reader) = match resumed {
            Some(Resumed { id, offset, in_log, reader }) => {
                replicas.partial.add(1);
                let new_id = if self.options.knows_ids { format!(" {id}") } else { String::new() };
                self.send(format!("+CONTINUE{new_id}\r\n").as_bytes()).await?;
                tracing::info!(replica = %self.link.name(), %offset, "partial resync accepted");
                // The `PSYNC` offset counts as an acknowledgement. A full resync counts only after the replica reports
                // that it has loaded the snapshot.
                replicas.note_acked(self.link, offset, None);
                self.link.sent.store(offset, Ordering::Relaxed);
                replicas.note_online(self.link, &reader);
                if let Some(cursor) = in_log {
                    self.send_from_log(cursor, offset..reader.offset()).await?;
                }
                (id, reader)
            }
            None => {
                replicas.refused.add(u64::from(request.known.is_some()));
                let Some((id, reader)) = self.full_resync(request).await? else { return Ok(()) };
                self.link.sent.store(reader.offset(), Ordering::Relaxed);
                replicas.note_online(self.link, &reader);
                (id, reader)
            }
        };
        self.send_stream(id, reader).await
    }

    /// Attempts a partial resync for a replica at `offset` in stream `id`.
    async fn resume(&mut self, id: ReplicationId, offset: u64) -> Result<Option<Resumed>, ServerError> {
        let replication = self.replication;
        let stream = replication.backend.databases().stream();
        if let Some((id, reader)) = stream.resume(id, offset) {
            self.await_commit().await?;
            return Ok(Some(Resumed { id, offset, in_log: None, reader }));
        }

        let Some(cluster) = replication.cluster.clone() else { return Ok(None) };
        let StreamReport { history, backlog_start, .. } = stream.report();
        let Some((current, reader)) = stream.resume(history.id, backlog_start.max(offset)) else { return Ok(None) };
        // The search sees only applied entries.
        self.await_commit().await?;

        let search = LogSearch::new(&history, id, offset);
        let search = async { unblock("feed", move || cluster.search_stream(search)).await.map_err(ServerError::from) };
        let found = self.with_keepalives(search).await?.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot search the Raft log for a replica's position");
            None
        });
        Ok(found.map(|cursor| Resumed { id: current, offset, in_log: Some(cursor), reader }))
    }

    /// Sends the `wanted` part of a cluster's stream from the Raft log, which has only committed bytes.
    async fn send_from_log(&mut self, mut cursor: LogCursor, mut wanted: Range<u64>) -> Result<(), ServerError> {
        while !wanted.is_empty()
            && let Some(cluster) = self.replication.cluster.clone()
        {
            let part = wanted.clone();
            let read = move || cluster.read_stream(&mut cursor, part).map(|bytes| (bytes, cursor));
            let (bytes, next) = unblock("feed", read).await??;
            cursor = next;
            wanted.start += bytes.len() as u64;
            self.send_stream_bytes(&bytes).await?;
            hooks::reached("server.sent_from_log");
        }
        Ok(())
    }

    async fn send_stream_bytes(&mut self, bytes: &[u8]) -> Result<(), ServerError> {
        while self.client.called(call::ACCESS) != 0 {
            // These bytes may postdate a permission change, so let that check run first.
            Runtime::yield_now().await;
        }
        self.send(bytes).await?;
        self.pace.release(bytes.len());
        self.link.sent.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        self.replication.stats.output_bytes.add(bytes.len() as u64);
        Ok(())
    }

    /// In a cluster, waits until everything that has been read is committed.
    async fn await_commit(&mut self) -> Result<(), ServerError> {
        match &self.gate {
            Some(gate) if !gate.confirm().await => Err(LEADER_CHANGED.into()),
            _ => Ok(()),
        }
    }

    /// Sends bytes, failing if the replica reads nothing for `repl-timeout`.
    async fn send(&mut self, mut bytes: &[u8]) -> Result<(), ServerError> {
        let repl_timeout = self.replication.config().value(setting::REPL_TIMEOUT);
        while !bytes.is_empty() {
            let written =
                timeout(repl_timeout, self.writer.write(bytes)).await.map_err(|_| "it has stopped reading")?;
            match written? {
                0 => return Err("it has closed the connection".into()),
                written => bytes = &bytes[written..],
            }
        }
        let flushed = timeout(repl_timeout, self.writer.flush()).await.map_err(|_| "it has stopped reading")?;
        flushed.map_err(ServerError::from)
    }

    /// Runs a full resync. Returns the stream's ID and a reader, unless only a snapshot was requested.
    async fn full_resync(&mut self, request: SyncRequest) -> Result<Option<(ReplicationId, Reader)>, ServerError> {
        let databases = self.replication.backend.databases().clone();
        hooks::reached("server.copy_begun");
        let ReplicaCopy { moment: snapshot, history, position, reader } =
            on_thread(move || databases.copy_for_replica()).await?;
        let id = history.id;
        let reader = (!self.options.wants_snapshot_only).then_some(reader);
        self.send_snapshot(request, snapshot, history, position, reader.as_ref()).await?;
        hooks::reached("server.copy_sent");
        planted!("server_wait_counts_loading" => {
            if let Some(reader) = &reader {
                self.replication.replicas.note_online(self.link, reader);
            }
            self.link.acked.store(position.offset, Ordering::Relaxed);
        });
        if reader.is_some() && self.options.takes_eof {
            // The replica sends empty lines as keepalives while it loads the snapshot.
            while timeout(HEARTBEAT_INTERVAL, self.replication.replicas.first_ack(self.link)).await.is_err() {
                self.check_timeout()?;
            }
        }
        Ok(reader.map(|reader| (id, reader)))
    }

    /// Sends a snapshot taken at `position`. `reader` is used to detect a backlog overflow in the meantime.
    async fn send_snapshot(
        &mut self,
        request: SyncRequest,
        snapshot: DatabaseSnapshot,
        History { id, former, .. }: History,
        position: StreamPosition,
        reader: Option<&Reader>,
    ) -> Result<(), ServerError> {
        let replication = self.replication.clone();
        let started = self.replication.env.now();
        self.await_commit().await?;
        replication.replicas.full.add(1);
        let was_refusing = replication.backend.refuses_writes();
        if !request.is_sync {
            let ancestry = Ancestry { former, cluster: replication.cluster_id().unwrap_or(0) };
            let ancestry = if self.options.wants_ancestry { ancestry.words() } else { String::new() };
            self.send(format!("+FULLRESYNC {id} {}{ancestry}\r\n", position.offset).as_bytes()).await?;
        }

        let _hold = self.client.hold_snapshot();
        let snapshot = Arc::new(snapshot);
        let parts = self.options.parts;
        let created = replication.env.wall().millis() / 1000;
        let is_valkey = self.options.is_valkey;
        let write = move |sink| dump::save_for_replica(&snapshot, parts, is_valkey, (id, position), created, sink);
        let eof_marker = replication.new_stream_id().to_string();

        if self.options.takes_eof {
            self.send(format!("$EOF:{eof_marker}\r\n").as_bytes()).await?;
        } else {
            let measure = write.clone();
            let length = on_thread(move || measure(Box::new(|_: &[u8]| Ok(()))));
            let length = self.with_keepalives(length).await?;
            self.send(format!("${length}\r\n").as_bytes()).await?;
        }

        self.link.set_phase(SyncPhase::Copies);
        let room = reader.map(|_| replication.backend.begin_resync(&replication.config(), position.offset));
        let ResyncRoom { read_ahead, reading, sending } = room.unwrap_or_default();
        let read_ahead_bytes = read_ahead.as_ref().map_or(0, |reservation| reservation.bytes());
        let (chunks, mut received) = mpsc::channel::<Vec<u8>>(CHUNKS_MAX + read_ahead_bytes / CHUNK_BYTES);
        let runtime = Runtime::current();
        let sink = move |bytes: &[u8]| {
            for chunk in bytes.chunks(CHUNK_BYTES) {
                runtime.block_on(chunks.send(chunk.to_vec())).map_err(|_| Error::closed())?;
                reading.advance(chunk.len());
            }
            Ok(())
        };
        let written = unblock("snapshot", move || write(Box::new(sink)));
        while let Some(chunk) = received.recv().await {
            if reader.is_some_and(Reader::is_cut_off) {
                hooks::reached("server.copy_outrun");
                return Err("the backlog overflowed during its full resync; see repl-backlog-disk-size and \
                     client-output-buffer-limit"
                    .into());
            }
            if !was_refusing && replication.backend.refuses_writes() {
                return Err("its full resync pins old data on a disk that has begun to refuse writes".into());
            }
            self.send(&chunk).await?;
            sending.advance(chunk.len());
        }

        self.pace = sending;
        let bytes = written.await??;
        if self.options.takes_eof {
            self.send(eof_marker.as_bytes()).await?;
        }

        let seconds = replication.env.now().since(started).as_secs_f64();
        tracing::info!(
            replica = %self.link.name(),
            %bytes,
            seconds = %format!("{seconds:.1}"),
            offset = %position.offset,
            "sent the snapshot for a full resync"
        );
        Ok(())
    }

    /// Awaits `work`, sending an empty line every second as a keepalive.
    async fn with_keepalives<R>(
        &mut self,
        work: impl Future<Output = Result<R, ServerError>>,
    ) -> Result<R, ServerError> {
        tokio::pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                () = sleep(HEARTBEAT_INTERVAL) => {}
            }
            self.send(b"\n").await?;
        }
    }

    /// Tails the replication stream and sends it to the replica.
    async fn send_stream(&mut self, id: ReplicationId, mut reader: Reader) -> Result<(), ServerError> {
        let replication = self.replication.clone();
        let mut bytes = Vec::new();
        loop {
            let news = replication.replicas.news.notified();
            tokio::pin!(news);
            news.as_mut().enable();
            bytes.clear();
            let has_lead_ended = self.gate.as_ref().is_some_and(|gate| !gate.is_leading());
            let has_progress = reader.read(&mut bytes, WRITE_BYTES_MAX);
            if has_progress.map_err(|_| "the stream has changed, or it lags too far behind; it must resync")? {
                let mut is_cut_short = false;
                if let Some(gate) = &mut self.gate {
                    let start = self.link.sent.load(Ordering::Relaxed);
                    let end = start + bytes.len() as u64;
                    let committed = gate.admit(replication.backend.databases().stream(), id, end).await?;
                    bytes.truncate(committed.saturating_sub(start) as usize);
                    is_cut_short = committed < end;
                }

                self.send_stream_bytes(&bytes).await?;
                if is_cut_short {
                    return Err(LEADER_CHANGED.into());
                }
                continue;
            }
            self.pace = Pace::default();
            if has_lead_ended {
                return Err(LEADER_CHANGED.into());
            }

            let gate = &self.gate;
            let lead_ends = async {
                let Some(gate) = gate else { return std::future::pending().await };
                gate.lead_ends().await;
            };
            tokio::select! {
                biased;
                () = news => {}
                () = lead_ends => {}
                () = sleep(HEARTBEAT_INTERVAL) => {}
            }
            self.check_timeout()?;
        }
    }

    /// Fails if the replica has sent nothing for `repl-timeout`.
    fn check_timeout(&self) -> Result<(), ServerError> {
        let silence = self.replication.env.now().since(Mono(self.link.heard.load(Ordering::Relaxed))).as_secs();
        if self.sends_acks && silence > self.replication.settings.value(setting::REPL_TIMEOUT).as_secs() {
            return Err(failure!("it has been silent for {silence} s"));
        }
        Ok(())
    }
}
