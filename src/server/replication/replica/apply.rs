//! [`Applier`]: the thread that loads a master's snapshot and then applies its command stream.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::guard::MasterReport;
use super::spool::Spool;
use super::status::{LinkMember, LinkState, LinkStatus};
use crate::clients::Client;
use crate::error::{ServerError, failure};
use crate::publisher::SERVER;
use crate::replication::Replication;
use crate::script::{GuestCall, library};
use crate::storage::leadership::{LeadPin, LeaderTerm};
use crate::table::Dispatch;
use aidb_consensus::runtime::Runtime;
use aidb_engine::base::{Error, ErrorKind};
use aidb_redis::command::Context;
use aidb_redis::command::db::Diverged;
use aidb_redis::command::replica::{AnnouncedCopy, LoadedCopy, StreamApplier, Target, load_copy};
use aidb_redis::psync::{History, StreamPosition};
use aidb_redis::resp::{Encoder, Protocol};

/// In a cluster, a load waits for a majority after this many snapshot chunks of up to 256 KiB. Pending writes are
/// merged into one entry, and applying a large entry can cost a node its leadership.
const PARTS_UNCONFIRMED_MAX: u64 = 2;
/// The delay before retrying a pin or a confirmation during a leadership transfer.
const CONFIRM_RETRY_DELAY: Duration = Duration::from_millis(5);
/// How often a link asks whether another one has changed the libraries.
const LIBRARY_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long it keeps asking once its connection has ended, because the other link may never have received the change.
const LAST_LIBRARY_TIMEOUT: Duration = Duration::from_secs(5);
/// The polling interval during `CLIENT PAUSE`.
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Applies spooled data from the master.
pub(super) struct Applier {
    pub(super) replication: Arc<Replication>,
    pub(super) status: Arc<LinkStatus>,
    pub(super) spool: Arc<Spool>,
    pub(super) runtime: Runtime,
    /// What the master has reported in the handshake.
    pub(super) master: MasterReport,
}

/// A group whose leadership cannot be transferred while this exists.
struct PinnedLead {
    group: usize,
    lead: LeaderTerm,
    _pin: LeadPin,
}

/// Executes a session command without permission checks. Returns the error reply on failure.
fn execute(replication: &Replication, args: &[&[u8]]) -> Result<(), String> {
    let command = replication.commands.get(args[0]).and_then(|command| command.called(args).ok());
    let Some(Dispatch::Session(handler)) = command.map(|command| command.run) else {
        return Err("it is unknown".to_owned());
    };
    let sessions = replication.backend.scripts.sessions().ok_or("the server is shutting down")?;
    let mut out = Encoder::new(Protocol::Resp2);
    sessions.call(&mut GuestCall { handler, args, client: Client::guest(), db: 0, messages: None, out: &mut out });
    match out.bytes().strip_prefix(b"-") {
        Some(text) => Err(String::from_utf8_lossy(text).trim_end().to_owned()),
        None => Ok(()),
    }
}

/// Blocks while writes are paused. The link keeps reading into its buffer.
///
/// # Errors
/// The server stops during the pause.
fn await_end_of_pause(replication: &Replication) -> Result<(), Error> {
    while replication.holds_stream() {
        if replication.stopping.is_set() {
            return Err(Error::closed());
        }
        replication.env.sleep(PAUSE_POLL_INTERVAL);
    }
    Ok(())
}

impl Applier {
    /// Applies the master's data to `members` until the link closes, starting with the snapshot `copy`, if any.
    ///
    /// # Errors
    /// Fails if the data cannot be applied, in which case a partial or full resync is needed.
    pub(super) fn run(&self, members: &[LinkMember], copy: Option<AnnouncedCopy>) -> Result<(), ServerError> {
        let replication = &self.replication;
        let status = &self.status;
        if replication.backend.has_one_group() {
            replication.backend.scripts.follow(replication.backend.databases());
        }

        let mut targets: Vec<_> = members.iter().map(|member| member.target(replication)).collect();
        let rest = copy.map(|copy| self.load(&mut targets, copy)).transpose().map_err(|error| self.explain(&error))?;
        if targets.is_empty() {
            return Ok(());
        }

        replication.note_master(&targets, self.master)?;
        self.check_libraries()?;
        match replication.cluster {
            Some(_) => self.announce_libraries()?,
            None => replication.backend.databases().relay()?,
        }

        let applier =
            StreamApplier::new(&replication.env, replication.backend.groups().len(), &targets, replication.find_data);
        let applier = applier?;
        self.confirm(&targets);
        self.note_applied(applier.offset());

        // After a failure the stream resumes at the same command, so report the link as up only once that succeeds.
        if !status.has_stopped.swap(false, Ordering::Relaxed) || rest.is_some() {
            self.set_link_up(&targets)?;
        }

        replication.replica.is_emptied.store(false, Ordering::Relaxed);
        status.acknowledge.notify_one();
        let applied = self.apply(&targets, applier, rest.unwrap_or_default());
        status.has_stopped.store(applied.is_err() || status.state() != LinkState::Up, Ordering::Relaxed);
        applied
    }

    /// Reports the link as up. A `REPLICAOF` that arrived until now must not count as consent to a later resync.
    fn set_link_up(&self, targets: &[Target<'_>]) -> Result<(), ServerError> {
        if self.status.state() == LinkState::Up {
            return Ok(());
        }
        self.status.set_state(LinkState::Up);
        match self.replication.cluster {
            Some(_) => self.replication.note_master(targets, self.master),
            None => Ok(()),
        }
    }

    /// Records and returns why a full resync failed, adding a remedy if the disk is full.
    fn explain(&self, error: &Error) -> String {
        let is_refused = matches!(error.kind(), ErrorKind::Persistence { .. } | ErrorKind::InvalidArgument);
        self.status.has_refused_copy.store(is_refused, Ordering::Relaxed);
        if *error.kind() != ErrorKind::NoSpace {
            return error.to_string();
        }

        self.replication.note_lack_of_space();
        let has_no_remedy = self.replication.cluster.is_some() || self.replication.flushes_before_copy();
        self.replication.replica.needs_room.store(true, Ordering::Relaxed);
        let makes_room = !has_no_remedy && self.replication.flushes_before_copy();
        self.status.lacks_space.store(!makes_room, Ordering::Relaxed);
        let text = if has_no_remedy {
            "the disk has no space for the master's data"
        } else if makes_room {
            "the disk has no space for both datasets, so the next attempt deletes the old one first"
        } else {
            "the disk has no space for both the old and the new dataset; `CONFIG SET repl-diskless-load \
             flush-before-load` deletes the old data first"
        };
        text.to_owned()
    }

    /// Deletes a target's data and reclaims the space. The target remembers its master but gets a new replication ID,
    /// which rules out a partial resync.
    fn flush(&self, target: &Target<'_>, copy: &AnnouncedCopy) -> Result<(), Error> {
        let replication = &self.replication;
        await_end_of_pause(replication)?;
        let damaged = replication.damaged_tables();
        let mut empty = target.databases.begin_loading(Context::default())?;
        let history = History { master: copy.history.master.clone(), ..History::new(replication.new_stream_id()) };
        empty.set_stream(target.term, StreamPosition::default(), history);
        replication.replica.is_emptied.store(true, Ordering::Relaxed);
        if empty.finish_if(&|| true)? {
            tracing::info!("deleting the old data before the full resync; see repl-diskless-load");
            replication.publisher.notifier.tracking.flushed();
            replication.backend.scripts.open(target.databases)?;
            replication.drop_corrupt_tables(damaged)?;
            replication.backend.free_deleted_space()?;
        }
        Ok(())
    }

    /// Replaces the targets' data with a snapshot. Returns any stream bytes that were read past its end.
    fn load(&self, targets: &mut Vec<Target<'_>>, copy: AnnouncedCopy) -> Result<Vec<u8>, Error> {
        let replication = &self.replication;
        let spool = self.spool.clone();
        let began = self.replication.env.now();
        let offset = copy.offset;
        if replication.flushes_before_copy() {
            for target in targets.iter() {
                self.flush(target, &copy)?;
            }
        }

        let damaged = replication.damaged_tables();
        let all = self.status.targets(replication);
        let mut parts = 0_u64;
        let mut tick = || {
            parts += 1;
            if parts.is_multiple_of(PARTS_UNCONFIRMED_MAX) {
                self.confirm(&all);
            }
        };

        let groups = replication.backend.groups().len();
        let paused = replication.clone();
        let more = move |to: &mut Vec<u8>| {
            spool.take(to)?;
            await_end_of_pause(&paused).map_err(std::io::Error::other)
        };
        let mut share = |args: &[&[u8]]| self.change_libraries(args);
        let LoadedCopy { keys, rest } =
            load_copy(&replication.env, (groups, targets), copy, more, &mut tick, &mut share)?;
        if !targets.is_empty() {
            replication.drop_corrupt_tables(damaged).unwrap_or_else(|error| {
                tracing::warn!(
                    %error,
                    "cannot delete the corrupt files"
                )
            });
            self.replaced()?;
            let seconds = replication.env.now().since(began).as_secs_f64();
            tracing::info!(%keys, seconds = %format!("{seconds:.1}"), %offset, "full resync complete");
        }
        Ok(rest)
    }

    /// Updates everything that depends on the replaced data.
    fn replaced(&self) -> Result<(), Error> {
        let replication = &self.replication;
        replication.replica.needs_room.store(false, Ordering::Relaxed);
        self.status.wants_copy.store(false, Ordering::Relaxed);
        self.status.unbatched_until.store(0, Ordering::Relaxed);
        replication.publisher.notifier.tracking.flushed();
        if replication.backend.has_one_group() {
            replication.backend.scripts.open(replication.backend.databases())?;
        }
        if replication.backend.databases().command_log().is_some() {
            // The AOF still holds the old dataset, so rewrite it before applying the stream. Ignore the result: a
            // failure is logged and retried.
            let _ = replication.backend.appending().rewrite_now();
        }
        Ok(())
    }

    /// Applies the command stream, starting with the bytes already in `buffer`.
    fn apply(
        &self,
        targets: &[Target<'_>],
        mut applier: StreamApplier<'_>,
        mut buffer: Vec<u8>,
    ) -> Result<(), ServerError> {
        let mut others = DeferredCommands::default();
        let mut is_first = true;
        applier.stop_batching_until(self.status.unbatched_until.load(Ordering::Relaxed));
        while !applier.is_over() {
            if applier.lacks_memory(buffer.len()) {
                return Err(self.resync_for_memory("a command or transaction", applier.offset()));
            }
            applier.charge_memory(buffer.len());
            self.replication.clients.report_overdraft();

            let mut other = |args: &[&[u8]]| match args[0].eq_ignore_ascii_case(b"function") {
                true => self.change_libraries(args),
                false => others.take(args),
            };
            if !applier.take(&mut buffer, &mut other)? {
                if self.spool.take(&mut buffer).is_err() {
                    break;
                }
                continue;
            }
            if applier.is_after_shared_function() && !self.share_library_position(targets, applier.offset())? {
                break;
            }
            if applier.may_commit() {
                self.commit(targets, &mut applier, &mut others)?;
                if std::mem::take(&mut is_first) {
                    self.status.phase.lock().error.clear();
                    self.set_link_up(targets)?;
                }
                if std::mem::take(&mut others.acknowledges) {
                    self.status.acknowledge.notify_one();
                }
            }
        }
        Ok(())
    }

    /// Writes the collected commands, and then runs the `others`.
    fn commit(
        &self,
        targets: &[Target<'_>],
        applier: &mut StreamApplier<'_>,
        others: &mut DeferredCommands,
    ) -> Result<(), ServerError> {
        let replication = &self.replication;
        await_end_of_pause(replication)?;
        // The next leader resumes after this batch, so its messages and events must be sent before a transfer.
        let pinned = self.pin_leads(targets)?;
        let applied = applier.commit(&mut |group, plan| replication.publisher.announce(group, plan, SERVER));
        let applied = applied.map_err(|error| {
            if !replication.stopping.is_set() {
                replication.backend.write_failed(&error);
            }
            format!("cannot store its data: {error}")
        })?;

        if applier.is_over() {
            return Ok(());
        }
        self.confirm_pinned(targets, &pinned);
        if applied.changes_functions {
            replication.backend.scripts.open(replication.backend.databases())?;
            self.check_libraries()?;
        }
        if let Some(failed) = applied.diverged.first() {
            return Err(self.stop_at(failed, applier.offset()));
        }
        self.note_applied(applier.offset());
        others.run(replication);
        Ok(())
    }

    /// In a cluster, pins the leadership of the `targets` that the link still writes to. Waits out a transfer that has
    /// already begun.
    ///
    /// # Errors
    /// The server stops meanwhile.
    fn pin_leads(&self, targets: &[Target<'_>]) -> Result<Vec<PinnedLead>, Error> {
        let Some(cluster) = &self.replication.cluster else { return Ok(Vec::new()) };
        let pin = |target: &Target<'_>| {
            let (lead, pin) = cluster.pin_lead(target.group)?;
            Some(PinnedLead { group: target.group, lead, _pin: pin })
        };
        loop {
            // Take all pins or none, so that waiting for one group's transfer does not hold up another's.
            let current = targets.iter().filter(|target| target.databases.term() == target.term);
            if let Some(pinned) = current.map(pin).collect() {
                return Ok(pinned);
            }
            if self.replication.stopping.is_set() {
                return Err(Error::closed());
            }
            self.replication.env.sleep(CONFIRM_RETRY_DELAY);
        }
    }

    /// Closes the link if a replicated function library fails to load. Only another full resync can replace it.
    fn check_libraries(&self) -> Result<(), ServerError> {
        let backend = &self.replication.backend;
        let Some(failure) = backend.scripts.load_failure() else { return Ok(()) };
        if !backend.has_one_group() {
            return Ok(());
        }
        self.status.wants_copy.store(true, Ordering::Relaxed);
        self.status.has_refused_copy.store(true, Ordering::Relaxed);
        Err(failure!("{failure}; change or delete it at the master"))
    }

    /// Returns group 0 if this link writes to it, and therefore changes the libraries.
    fn library_target(&self) -> Option<Target<'_>> {
        self.status.targets(&self.replication).into_iter().find(|of| of.group == 0 && of.databases.term() == of.term)
    }

    /// Tells the other links of a cluster that the libraries are as recent as group 0, if this link writes to it.
    fn announce_libraries(&self) -> Result<(), Error> {
        if let Some(target) = self.library_target()
            && let Some((position, history)) = target.databases.stream_state()?
        {
            self.replication.libraries.note_own(history.id, position.offset);
        }
        Ok(())
    }

    /// Announces the `FUNCTION` command that ends at `offset` if this link has applied it, or else waits until another
    /// link has. Returns false if the link must end without applying anything more.
    fn share_library_position(&self, targets: &[Target<'_>], offset: u64) -> Result<bool, Error> {
        let replication = &self.replication;
        let current = targets.iter().find(|target| target.databases.term() == target.term);
        let history = current.map(|target| target.databases.stream_history()).transpose()?.flatten();
        let (Some(cluster), Some(history)) = (&replication.cluster, history) else { return Ok(false) };
        if self.library_target().is_some() {
            replication.libraries.note_own(history.id, offset);
            return Ok(true);
        }

        let mut deadline = None;
        while !replication.libraries.has_reached(history.id, offset) {
            cluster.ask_for_library_position();
            let now = replication.env.now();
            if self.spool.is_closed() && now >= *deadline.get_or_insert(now.after(LAST_LIBRARY_TIMEOUT)) {
                return Ok(false);
            }
            replication.env.sleep(LIBRARY_POLL_INTERVAL);
        }
        Ok(true)
    }

    /// Applies a replicated `FUNCTION` command on all nodes of a multi-group cluster. It runs before the position
    /// advances, so it may be replayed, and is idempotent.
    fn change_libraries(&self, args: &[&[u8]]) -> Result<(), String> {
        if self.library_target().is_none() {
            return Ok(());
        }
        let is = |at: usize, word: &str| args.get(at).is_some_and(|arg| arg.eq_ignore_ascii_case(word.as_bytes()));
        let repeatable: &[&[u8]] = match args {
            [name, load, .., code] if is(1, "load") => &[name, load, b"REPLACE", code],
            [name, restore, payload, ..] if is(1, "restore") && !is(3, "flush") => {
                &[name, restore, payload, b"REPLACE"]
            }
            _ => args,
        };

        match self.runtime.enter(|| execute(&self.replication, repeatable)) {
            Err(text) if text != library::NOT_FOUND => Err(format!("'function' has failed: {text}")),
            _ => Ok(()),
        }
    }

    fn note_applied(&self, offset: u64) {
        self.status.applied.store(offset, Ordering::Relaxed);
        if self.replication.cluster.is_some() {
            self.status.durable.store(offset, Ordering::Relaxed);
        }
    }

    /// In a cluster, waits for the writes to `targets` to commit. Groups that this node no longer leads are removed
    /// from the link, since its offsets no longer apply to them.
    fn confirm(&self, targets: &[Target<'_>]) {
        self.confirm_pinned(targets, &[]);
    }

    /// Like [`confirm`](Self::confirm), but does not wait for the transfers that `pinned` is delaying.
    fn confirm_pinned(&self, targets: &[Target<'_>], pinned: &[PinnedLead]) {
        let Some(cluster) = &self.replication.cluster else { return };
        let lead_of = |group: usize| {
            pinned.iter().find(|pinned| pinned.group == group).map(|pinned| pinned.lead).or_else(|| cluster.lead(group))
        };
        let mut unconfirmed: Vec<usize> = targets.iter().map(|target| target.group).collect();
        loop {
            let leads: Vec<_> = unconfirmed.iter().filter_map(|group| Some((*group, lead_of(*group)?))).collect();
            // Check the database terms after reading the leader terms, because each new leader starts a new one.
            let is_filled = |group: usize| targets.iter().any(|of| of.group == group && of.databases.term() == of.term);
            let leads: Vec<_> = leads.into_iter().filter(|(group, _)| is_filled(*group)).collect();
            let lost = self.replication.publisher.confirm_blocking(cluster, leads.clone());
            unconfirmed.retain(|group| lost.contains(group) || leads.iter().all(|(led, _)| led != group));
            if !unconfirmed.iter().any(|group| is_filled(*group)) || self.replication.stopping.is_set() {
                self.status.members.lock().retain(|member| !unconfirmed.contains(&member.group));
                return;
            }
            self.replication.env.sleep(CONFIRM_RETRY_DELAY);
        }
    }

    /// Requests a full resync, whose snapshot will contain the effect of something that is too large to apply.
    fn resync_for_memory(&self, what: &str, offset: u64) -> ServerError {
        self.status.wants_copy.store(true, Ordering::Relaxed);
        failure!("{what} near offset {offset} needs more memory than this replica has; starting a full resync")
    }

    /// Closes the link after a command fails on this replica. Diverged data triggers a full resync.
    fn stop_at(&self, failed: &Diverged, offset: u64) -> ServerError {
        let Diverged { command, error } = failed;
        let replication = &self.replication.replica;
        if failed.lacks_memory() {
            if self.status.unbatched_until.fetch_max(offset, Ordering::Relaxed) < offset {
                return failure!(
                    "the batch before offset {offset} needs too much memory; retrying its commands separately"
                );
            }
            return self.resync_for_memory(&format!("'{command}'"), offset);
        }
        if !failed.is_of_data() {
            return failure!("'{command}' before offset {offset} cannot be applied: {error}");
        }

        replication.unexpected.fetch_add(1, Ordering::Relaxed);
        let what =
            format!("the data differs from the master's: '{command}' before offset {offset} has failed: {error}");
        if !replication.begin_repair(self.replication.env.now()) {
            return failure!("{what}; a full resync will start an hour after the previous one");
        }
        self.status.wants_copy.store(true, Ordering::Relaxed);
        failure!("{what}; starting a full resync")
    }
}

/// Replicated non-data commands, which are deferred until the batch commits.
#[derive(Default)]
struct DeferredCommands {
    requests: Vec<Vec<Vec<u8>>>,
    acknowledges: bool,
}

impl DeferredCommands {
    fn take(&mut self, args: &[&[u8]]) -> Result<(), String> {
        let words: Vec<Vec<u8>> = args.iter().take(2).map(|word| word.to_ascii_lowercase()).collect();
        match [words[0].as_slice(), words.get(1).map_or(&b""[..], Vec::as_slice)] {
            [b"ping", _] => {}
            [b"replconf", _] => self.acknowledges = true,
            [b"publish" | b"spublish", _] | [b"script", b"load" | b"flush"] => {
                self.requests.push(args.iter().map(|arg| arg.to_vec()).collect());
            }
            _ => {
                let name = String::from_utf8_lossy(&words.join(&b' ')).into_owned();
                return Err(format!("'{name}' is an unknown command or has the wrong number of arguments"));
            }
        }
        Ok(())
    }

    fn run(&mut self, replication: &Replication) {
        for request in self.requests.drain(..) {
            let args: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
            // Ignore the result: messages and the script cache do not affect the data.
            let _ = execute(replication, &args);
        }
    }
}
