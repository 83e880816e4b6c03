//! Tracks each connection, matching replies with the client's requests and the batches that executed them.
//!
//! **Invariants.** A client receives the bytes that its session has sent. A result comes from a batch that has run this
//! request in the selected database. A refused request has written nothing. A client that caches a key is told of its
//! change before any later reply.

use super::batch::RanCommand;
use super::errors::code;
use super::history::WriteSet;
use super::messages::Subscriber;
use super::rejections::ErrorReply;
use super::{
    CheckResult, Place, ServerModel, Words, ensure, has_bad_disk, keys_of, now_ns, script_calls, selected, show,
    spec_of, views,
};
use crate::check::evidence::Time;
use crate::check::redis::reply::Reply;
use aidb_redis::command::find_command;
use aidb_redis::command::registry::{BLOCKING, REACHES, READONLY, Spec, WHOLE};
use std::collections::{BTreeMap, VecDeque};

/// Only the first half of a pause is enforced, because the node's clock may run fast.
const ENFORCED_NS_PER_PAUSE_MS: u64 = 500_000;

/// A command that a batch has run for a session.
#[derive(Clone)]
pub(super) struct Execution {
    pub(super) command: RanCommand,
    pub(super) place: Place,
    /// When the batch acquired its locks.
    pub(super) began: Time,
    /// The logical time at which the command took effect.
    pub(super) unit: Time,
    /// The write's index in the history, if the command wrote.
    pub(super) write: Option<usize>,
    /// The writes that the node had after its batch.
    pub(super) depends_on: WriteSet,
    /// The writes that were acknowledged before its batch.
    pub(super) required: WriteSet,
    /// The disk's operation sequence number at the node's last write.
    pub(super) disk_seq: u64,
}

/// A command with the reply that its session sends.
#[derive(Clone, Copy)]
struct AnsweredCommand<'a> {
    spec: &'a Spec,
    args: &'a Words,
    reply: &'a Reply,
    /// Same as in [`Execution`]. If no batch ran, `began` and `unit` are both the request's send time.
    began: Time,
    unit: Time,
    /// See [`ErrorReply`].
    caller: Option<&'a Spec>,
    is_unexecuted: bool,
}

/// The state of `CLIENT TRACKING`.
#[derive(Clone, Default)]
struct ClientCache {
    options: Words,
    /// When tracking began, or when all keys were last invalidated.
    since: Time,
    /// Whether `CLIENT CACHING` has preceded the next command.
    has_caching_override: bool,
    /// Whether the connection was resumed, and all keys have yet to be invalidated.
    needs_flush: bool,
    /// When each cached key was read.
    read: BTreeMap<Vec<u8>, Time>,
    /// When each key was last invalidated.
    invalidated: BTreeMap<Vec<u8>, Time>,
}

impl ClientCache {
    fn has(&self, option: &str) -> bool {
        self.options.iter().any(|word| word == option.as_bytes())
    }

    /// Returns whether the server must remember the keys that the next command reads.
    fn tracks_reads(&self) -> bool {
        // `CLIENT CACHING` turns tracking on under `OPTIN`, and off otherwise.
        !self.has("BCAST") && self.has("OPTIN") == self.has_caching_override
    }

    /// Returns whether the server must report each change of a key, whether the client has read it or not.
    fn is_broadcast(&self, key: &[u8]) -> bool {
        let mut prefixes = self.options.windows(2).filter(|pair| pair[0] == b"PREFIX").map(|pair| &pair[1]).peekable();
        self.has("BCAST") && (prefixes.peek().is_none() || prefixes.any(|prefix| key.starts_with(prefix)))
    }

    /// Returns the time up to which the client has seen changes to `key`, or `None` if it does not cache the key.
    fn known_until(&self, key: &[u8]) -> Option<Time> {
        if !self.is_broadcast(key) {
            return self.read.get(key).copied();
        }
        let invalidated = self.invalidated.get(key).copied().unwrap_or(0);
        Some(invalidated.max(self.since))
    }
}

/// A connection, as its server should see it.
#[derive(Clone, Default)]
pub(super) struct SessionModel {
    pub(super) place: Place,
    /// Pending requests, with their send times.
    requests: VecDeque<(Time, Words)>,
    /// A lower bound on the oldest pending request's send time.
    asked_ns: u64,
    /// Executed commands whose replies have not been sent yet.
    executions: VecDeque<Execution>,
    last_write: Option<Execution>,
    /// The bytes on their way to the client.
    unread: Vec<u8>,
    /// How many more bytes the client must read to get the last write's reply.
    owed_bytes: usize,
    /// Whether an error has left a write's outcome unknown.
    is_in_doubt: bool,
    db: usize,
    /// Databases that may be selected, because a transaction containing `SELECT` hit a storage error.
    possible_dbs: Vec<usize>,
    /// The requests of the open transaction.
    queue: Option<Vec<Words>>,
    /// Whether a request of the open transaction was refused.
    is_aborted: bool,
    /// `None` for the default user.
    pub(super) user: Option<Vec<u8>>,
    pub(super) logged_in: Time,
    cache: Option<ClientCache>,
    pub(super) subscriber: Subscriber,
    /// Whether it watches keys, and whether it did so before it was resumed.
    is_watching: bool,
    has_lost_watch: bool,
    is_resumed: bool,
    /// Whether the reply being checked comes from a receipt (a reply stored for replay after a failover), and so
    /// describes an earlier session.
    is_replaying: bool,
    /// When the request being checked was sent.
    answering: Time,
    /// The send time of the last request whose reply was checked and then rolled back.
    rolled_back: Time,
}

/// Returns the port in a client's address.
pub(super) fn port_of(peer: &str) -> Option<u16> {
    peer.rsplit(':').next()?.parse().ok()
}

impl ServerModel {
    /// Records that a fiber serves the client at the address `peer`.
    pub(super) fn note_connected(&mut self, place: Place, peer: &str) {
        if let Some(port) = port_of(peer) {
            self.ports.insert(place.fiber, port);
        }
    }

    /// Records a request that the client at `port` begins to send.
    pub(crate) fn note_request(&mut self, port: u16, args: Words) {
        let now = self.tick();
        self.acl_users.note_request(&args, now);
        self.note_messages(port, &args);
        self.causes.note_request(&args);
        if args.last().is_some_and(|word| word == b"unpause") {
            self.open_unpauses += 1;
            self.paused_until_ns.clear();
        }

        for checkpoint in self.checkpoints_of(port) {
            checkpoint.requests.push_back((now, args.clone()));
        }
        let session = self.sessions.entry(port).or_default();
        if session.requests.is_empty() {
            session.asked_ns = now_ns();
        }
        session.requests.push_back((now, args));
    }

    pub(super) fn note_execution(&mut self, place: Place, execution: Execution) {
        if self.is_superseded(place.fiber) {
            return;
        }
        let Some(&port) = self.ports.get(&place.fiber) else { return };
        for checkpoint in self.checkpoints_of(port) {
            checkpoint.executions.push_back(execution.clone());
        }
        if let Some(session) = self.sessions.get_mut(&port) {
            session.executions.push_back(execution);
        }
    }

    /// Returns whether the client at `port` has all its replies.
    pub(crate) fn is_answered(&self, port: u16) -> bool {
        self.sessions.get(&port).is_none_or(|session| session.requests.is_empty() && session.unread.is_empty())
    }

    /// Returns the requests that no session has replied to, even if their clients have given up.
    pub(crate) fn unanswered_requests(&self) -> impl Iterator<Item = &Words> {
        self.sessions.values().flat_map(|session| &session.requests).map(|(_, args)| args)
    }

    /// Records that the client at `port` is about to be killed.
    pub(crate) fn note_kill(&mut self, port: u16) {
        self.killed_ports.insert(port);
    }

    /// Returns whether a session may lack permissions because it logged in or was killed.
    pub(super) fn is_restricted(&self, place: Place) -> bool {
        let Some(port) = self.ports.get(&place.fiber) else { return false };
        self.killed_ports.contains(port) || self.sessions.get(port).is_some_and(|session| session.user.is_some())
    }

    /// Checks the bytes received by the client on `port`.
    pub(crate) fn check_received(&mut self, port: u16, bytes: &[u8]) -> CheckResult {
        self.note_delivery(port, bytes.len());
        let Some(session) = self.sessions.get_mut(&port) else { return Ok(()) };
        if session.place.node == 0 {
            // No session has sent anything yet. A node may refuse a connection without a session.
            return Ok(());
        }

        ensure(session.unread.starts_with(bytes), "wrong-reply", || {
            let received = bytes.escape_ascii().to_string();
            format!("a client received bytes that its session did not send; {received:.100}")
        })?;
        session.unread.drain(..bytes.len());
        session.owed_bytes = session.owed_bytes.saturating_sub(bytes.len());
        Ok(())
    }

    /// Checks a connection that the server closed gracefully.
    pub(crate) fn check_closed(&self, port: u16) -> CheckResult {
        let Some(session) = self.sessions.get(&port) else { return Ok(()) };
        if session.user.is_some() {
            // An ACL change may close an authenticated connection at any time.
            return Ok(());
        }

        let unsent = session.executions.iter().find(|execution| execution.write.is_some());
        let unread = if session.owed_bytes > 0 { session.last_write.as_ref() } else { None };
        let Some(write) = unsent.or(unread) else { return Ok(()) };
        Err(("lost-reply", format!("a connection closed before the reply to a write; {}", show(&write.command.args))))
    }

    /// Checks the replies and messages that a session is about to send.
    pub(super) fn check_sent(&mut self, place: Place, bytes: &[u8], is_replay: bool) -> CheckResult {
        let Some(&port) = self.ports.get(&place.fiber) else { return Ok(()) };
        let Some(mut session) = self.sessions.remove(&port) else { return Ok(()) };
        session.place = place;
        session.is_replaying = is_replay;

        let mut rest = bytes;
        while !rest.is_empty() {
            let from_frame = rest;
            let Some(reply) = Reply::read(&mut rest) else {
                return Err(("wrong-reply", "a session sent an incomplete reply".to_owned()));
            };
            let frame = &from_frame[..from_frame.len() - rest.len()];
            session.unread.extend(frame);
            aidb_sim::host::log(|| format!("sends to port {port}: {:.100}", reply.to_string()));

            // RESP2 has no push type, so any array sent to a subscriber may be a push.
            let may_be_push = frame.starts_with(b">") || session.subscriber.is_listening();
            let push_kind = if may_be_push { reply.elements().first().and_then(Reply::bytes) } else { None };
            match push_kind {
                Some(b"invalidate") => self.invalidate(&mut session, &reply.elements()[1]),
                Some(b"message" | b"pmessage" | b"smessage") => self.check_message(&mut session, reply.elements())?,
                // A node ends the subscriptions of slots that it has lost.
                Some(b"sunsubscribe") => session.subscriber.confirm(&reply, self.clock),
                _ => self.check_reply(&mut session, &reply)?,
            }
        }

        self.sessions.insert(port, session);
        Ok(())
    }

    /// Checks the reply to a session's oldest pending request.
    fn check_reply(&mut self, session: &mut SessionModel, reply: &Reply) -> CheckResult {
        let (sent, args) = session.take_request(reply)?;
        session.answering = sent;
        if !session.is_replaying {
            self.check_cache(session, sent)?;
            self.check_subscriber(session, sent)?;
        }

        if let Some(text) = reply.error() {
            // `FUNCTION` commands report a failed sync with a different error.
            session.is_in_doubt |=
                code(text) == "MISCONF" || (args[0] == b"FUNCTION" && has_bad_disk(session.place.node));
        }

        let name = spec_of(&args).map_or("", |spec| spec.name);
        let is_queued = matches!(reply, Reply::Simple(text) if text == "QUEUED");
        session.check_queueing(name, is_queued, reply)?;
        if is_queued {
            session.queue.get_or_insert_default().push(args);
            return Ok(());
        }

        self.check_result(session, sent, &args, reply)?;
        let has_succeeded = reply.error().is_none();
        if has_succeeded && name.ends_with("subscribe") && args.len() > 2 {
            // Each channel gets a separate reply, so the request stays pending for the remaining channels.
            session.requests.push_front((sent, [&args[..1], &args[2..]].concat()));
        }

        // Without a transaction only `EXECABORT` ends the watches.
        let is_aborted = reply.error().is_some_and(|text| code(text) == "EXECABORT");
        let ends_transaction = matches!(name, "exec" | "discard") && (session.queue.is_some() || is_aborted);
        if ends_transaction {
            self.check_transaction(session, sent, reply)?;
        }
        if ends_transaction || (has_succeeded && matches!(name, "unwatch" | "reset")) {
            let has_run = name == "exec" && has_succeeded && *reply != Reply::Null;
            ensure(!(has_run && session.has_lost_watch), "wrong-watch", || {
                "EXEC ran although its keys were watched on an earlier leader".to_owned()
            })?;
            session.is_watching = false;
            session.has_lost_watch = false;
            self.watches.retain(|watch| watch.place.fiber != session.place.fiber);
        }

        // `CLIENT CACHING` applies to the next command, or to the whole transaction that follows.
        if name != "multi"
            && let Some(cache) = &mut session.cache
        {
            cache.has_caching_override = has_succeeded && name == "client|caching";
        }

        if session.requests.is_empty() {
            // No request is left that the remaining executions could answer.
            session.skip(session.executions.len())?;
        }
        Ok(())
    }

    /// Ends a transaction and checks each request against the corresponding reply element.
    fn check_transaction(&mut self, session: &mut SessionModel, sent: Time, reply: &Reply) -> CheckResult {
        let queue = session.queue.take().unwrap_or_default();
        if session.is_in_doubt && reply.error().is_some() {
            session.possible_dbs.extend(queue.iter().filter_map(|args| selected(args, &Reply::Null)));
        }

        for (args, reply) in queue.iter().zip(reply.elements()) {
            self.check_result(session, sent, args, reply)?;
        }
        Ok(())
    }

    /// Checks the reply to a request that ran directly or through `EXEC`.
    fn check_result(&mut self, session: &mut SessionModel, sent: Time, args: &Words, reply: &Reply) -> CheckResult {
        let Some(spec) = spec_of(args) else { return Ok(()) };
        let mut answered =
            AnsweredCommand { spec, args, reply, began: sent, unit: sent, caller: None, is_unexecuted: false };
        let has_succeeded = reply.error().is_none();
        let needs_batch = find_command(&views(args)).is_some() || spec.has(REACHES);

        if spec.has(WHOLE) && self.groups > 1 {
            // The command runs in every group that the node leads, but produces a single reply.
            session.executions.retain(|execution| execution.command.args != *args);
        } else if let Some(at) = self.find_execution(session, answered) {
            session.skip(at)?;
            let execution = session.executions.pop_front().expect("it was found");
            answered.began = execution.began;
            answered.unit = execution.unit;

            if has_succeeded && session.is_replaying {
                self.acknowledge_replay(&execution);
            } else if has_succeeded {
                self.acknowledge(&execution)?;
            }
            if execution.write.is_some() {
                session.last_write = Some(execution);
                session.owed_bytes = session.unread.len();
            }
        } else if needs_batch && has_succeeded {
            let why =
                format!("a reply matches no committed batch; {reply} to {} in database {}", show(args), session.db);
            return Err(("wrong-reply", why));
        } else {
            // The model keeps no execution for a failed batch, or for a blocked client that is woken with an error.
            let may_have_run = spec.has(BLOCKING) || session.is_in_doubt || session.is_resumed;
            answered.is_unexecuted = needs_batch && !may_have_run;
        }

        if let Some(db) = selected(args, reply) {
            session.db = db;
        }
        self.apply_to_session(session, answered)?;

        let calls = script_calls(args).unwrap_or_default();
        for (args, reply) in calls.iter().zip(reply.elements()) {
            if let Some(spec) = spec_of(args) {
                self.apply_to_session(
                    session,
                    AnsweredCommand { spec, args, reply, caller: Some(answered.spec), ..answered },
                )?;
            }
        }
        Ok(())
    }

    /// Returns the index of the first execution that matches the request and its reply.
    fn find_execution(
        &self,
        session: &SessionModel,
        AnsweredCommand { spec, args, reply, .. }: AnsweredCommand<'_>,
    ) -> Option<usize> {
        let is_match = |ran: &RanCommand| {
            if spec.name == "function|load" {
                // Its batch has no reply, so the code of the library identifies it.
                return ran.args.last() == args.last() && reply.error().is_none() && !self.is_cluster;
            }
            let is_in_selected_db = ran.db == session.db || session.possible_dbs.contains(&ran.db);
            // A resumed `XREAD` keeps the ID that it resolved when it first blocked.
            let is_resolved = session.is_resumed
                && spec.name == "xread"
                && ran.args.len() == args.len()
                && args.iter().zip(&ran.args).all(|(sent, used)| sent == used || sent == b"$" || sent == b"+");
            (ran.args == *args || is_resolved) && ran.reply == *reply && is_in_selected_db
        };
        let at = session.executions.iter().position(|execution| is_match(&execution.command))?;

        // A request that was rejected before it ran must not be mistaken for an identical later one.
        let is_rejected = reply.error().is_some_and(|text| code(text) == "READONLY");
        (at == 0 || !is_rejected || session.executions[at].write.is_some()).then_some(at)
    }

    /// Checks a command's permissions and applies its effect to the session.
    fn apply_to_session(&mut self, session: &mut SessionModel, answered: AnsweredCommand<'_>) -> CheckResult {
        let AnsweredCommand { spec, args, reply, began, caller, is_unexecuted, .. } = answered;
        let now = self.tick();
        let is_first_reply = session.answering > session.rolled_back;
        if is_first_reply {
            self.acl_users.note_reply(args, reply, now);
        }
        self.acl_users.check_access(&mut session.user, began, (spec, args), reply)?;
        if let Some(text) = reply.error() {
            let error = ErrorReply {
                node: session.place.node,
                spec,
                args,
                text,
                asked_ns: session.asked_ns,
                caller,
                is_restricted: session.user.is_some() || self.is_restricted(session.place),
                is_unexecuted,
            };
            return if session.is_replaying { Ok(()) } else { self.check_error(error) };
        }

        session.is_watching |= spec.name == "watch";
        match spec.name {
            "watch" | "client|pause" if session.is_replaying => {}
            "wait" => {
                if let Some(last) = &session.last_write {
                    self.check_wait(last, None, count_in(reply))?;
                }
            }
            "waitaof" => {
                if let Some(last) = &session.last_write
                    && let [local, replicas] = reply.elements()
                {
                    self.check_wait(last, Some(count_in(local) == 1), count_in(replicas))?;
                }
            }
            "watch" => self.check_watched(session, args)?,
            "client|unpause" if is_first_reply => {
                self.open_unpauses -= 1;
                self.unpaused = now;
            }
            "client|pause" if self.open_unpauses == 0 && self.unpaused < began => {
                let ms: u64 = String::from_utf8_lossy(&args[2]).parse().unwrap_or(0);
                self.paused_until_ns.insert(session.place.node, session.asked_ns + ms * ENFORCED_NS_PER_PAUSE_MS);
            }
            "client|tracking" if args[2] == b"on" => {
                session.cache = Some(ClientCache { options: args[3..].to_vec(), since: now, ..ClientCache::default() });
            }
            "client|tracking" => session.cache = None,
            "reset" => session.reset(),
            "auth" => session.logged_in = now,
            "save" => self.note_saved(session.place, began),
            "publish" | "spublish" => self.note_published(session.place, &args[2]),
            name if name.ends_with("subscribe") => session.subscriber.confirm(reply, now),
            _ => {}
        }

        session.note_cached_keys(answered);
        Ok(())
    }

    /// Checks that the server watches each key of a `WATCH` in the selected database, if that is known.
    fn check_watched(&self, session: &SessionModel, args: &Words) -> CheckResult {
        if !session.possible_dbs.is_empty() {
            return Ok(());
        }
        let is_watched = |key: &Vec<u8>| self.ever_watched.contains(&(session.place.fiber, (session.db, key.clone())));
        ensure(args[1..].iter().all(is_watched), "wrong-watch", || format!("a key is not watched; {}", show(args)))
    }

    /// Applies an invalidation message. A null `keys` invalidates everything.
    fn invalidate(&mut self, session: &mut SessionModel, keys: &Reply) {
        let now = self.tick();
        let Some(cache) = &mut session.cache else { return };

        if *keys == Reply::Null {
            cache.since = now;
            cache.needs_flush = false;
            cache.read.clear();
        }
        for key in keys.elements().iter().filter_map(Reply::bytes) {
            cache.read.remove(key);
            cache.invalidated.insert(key.to_vec(), now);
        }
    }

    /// Checks that a client knows of all changes that were complete when it `sent` a request.
    fn check_cache(&self, session: &SessionModel, sent: Time) -> CheckResult {
        let Some(cache) = &session.cache else { return Ok(()) };
        ensure(!cache.needs_flush, "stale-cache", || "a resumed client was not told to flush its cache".to_owned())?;
        for ((node, key), modification) in &self.modified {
            if *node != session.place.node || modification.ended >= sent {
                continue;
            }
            if cache.has("NOLOOP") && modification.author == session.place.fiber {
                continue;
            }

            if cache.known_until(key).is_some_and(|known| known < modification.changed) {
                return Err((
                    "stale-cache",
                    format!("a client received no invalidation for a changed key; {}", key.escape_ascii()),
                ));
            }
        }
        Ok(())
    }
}

impl SessionModel {
    /// Returns to a `checkpoint`, because the `lost_bytes` that were sent after it will never arrive.
    pub(super) fn roll_back(&mut self, checkpoint: SessionModel, lost_bytes: usize) {
        let later = std::mem::replace(self, checkpoint);
        let unread_bytes = later.unread.len() - lost_bytes;
        let received_bytes = self.unread.len() - unread_bytes;
        self.unread.drain(..received_bytes);
        self.owed_bytes = self.owed_bytes.saturating_sub(received_bytes);
        self.rolled_back = later.rolled_back.max(later.answering);
    }

    /// Continues on a new session. Executions that it has not replayed were never committed, or are repeated reads.
    pub(super) fn resume(&mut self) {
        self.executions.clear();
        self.is_resumed = true;
        self.has_lost_watch = self.is_watching;
        if let Some(cache) = &mut self.cache {
            cache.needs_flush = true;
        }
    }

    /// Pops the request that `reply` answers, along with its send time.
    fn take_request(&mut self, reply: &Reply) -> Result<(Time, Words), (&'static str, String)> {
        // Workloads send only well-formed requests of known commands.
        let is_garbled = |text: &str| text.starts_with("ERR Protocol") || text.starts_with("ERR unknown command");
        match self.requests.pop_front() {
            Some(request) if !reply.error().is_some_and(is_garbled) => Ok(request),
            _ => Err(("wrong-reply", format!("a reply matches no request; {reply}"))),
        }
    }

    /// Applies `RESET`.
    fn reset(&mut self) {
        self.db = 0;
        self.user = None;
        self.cache = None;
        self.subscriber = Subscriber::default();
    }

    /// Records the keys that the client caches after a reply.
    fn note_cached_keys(&mut self, AnsweredCommand { spec, args, reply, unit, .. }: AnsweredCommand<'_>) {
        let Some(cache) = &mut self.cache else { return };
        // A blocking command that has timed out has read nothing.
        let has_timed_out = spec.name == "xread" && *reply == Reply::Null;
        let has_read = spec.has(READONLY) && !spec.has(REACHES) && !has_timed_out;

        if has_read && cache.tracks_reads() {
            for key in keys_of(spec, args) {
                cache.read.entry(key.clone()).or_insert(unit);
            }
        }
    }

    /// Checks that requests are queued exactly between `MULTI` and its end, and that `EXEC` runs all of them or none.
    fn check_queueing(&mut self, name: &str, is_queued: bool, reply: &Reply) -> CheckResult {
        let is_open = self.queue.is_some();
        let is_valid = match (name, reply.error()) {
            ("multi", None) => {
                self.queue = Some(Vec::new());
                self.is_aborted = false;
                !is_open
            }
            ("multi" | "watch", Some(text)) => is_open || !text.contains("MULTI"),
            ("exec", None) => is_open && !self.is_aborted,
            ("discard", None) => is_open,
            (_, None) => is_queued == is_open,
            (_, Some(_)) => {
                self.is_aborted = true;
                true
            }
        };
        ensure(is_valid, "wrong-reply", || format!("a transaction is in the wrong state; {reply} to {name}"))
    }

    /// Discards the oldest executions, whose results the client never received. None may have written, unless an error
    /// left the outcome unknown.
    fn skip(&mut self, count: usize) -> CheckResult {
        let write = self.executions.drain(..count).find(|execution| execution.write.is_some());
        match write {
            Some(write) if !self.is_in_doubt => {
                let why = format!("a write ran, but its reply says that it did not; {}", show(&write.command.args));
                Err(("false-refusal", why))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the number in a reply; 0 if it has none.
fn count_in(reply: &Reply) -> usize {
    if let Reply::Integer(count) = reply { *count as usize } else { 0 }
}
