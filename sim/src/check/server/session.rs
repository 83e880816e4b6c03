//! Follows each connection: pairs the replies that a session sends with its client's requests, and with the batches that have run them.
//!
//! **Invariants.** A client receives the bytes that its session has sent. A result comes from a batch that has run this request in the
//! selected database. A refused request has written nothing. A client that caches a key is told of its change before any later reply.

use super::batch::RanCommand;
use super::history::WriteSet;
use super::messages::Subscriber;
use super::{Judged, Place, ServerModel, Words, ensure, keys_of, now_ns, script_calls, selected, show, spec_of, views};
use crate::check::evidence::Time;
use crate::check::redis::reply::Reply;
use aidb::command::db::find_command;
use aidb::command::registry::{REACHES, READONLY, Spec, WHOLE};
use std::collections::{BTreeMap, VecDeque};

/// A command that a batch has run for a session.
#[derive(Clone)]
pub(super) struct Execution {
    pub(super) command: RanCommand,
    pub(super) place: Place,
    /// When its batch had the locks, and its own moment in the order.
    pub(super) began: Time,
    pub(super) unit: Time,
    /// The number of its write.
    pub(super) write: Option<usize>,
    /// The writes that the node had after its batch, and those that were acknowledged before it.
    pub(super) rests_on: WriteSet,
    pub(super) required: WriteSet,
    pub(super) disk_seq: u64,
}

/// The state of `CLIENT TRACKING`.
#[derive(Default)]
struct ClientCache {
    options: Words,
    since: Time,
    /// Whether `CLIENT CACHING` has preceded the next command.
    is_flipped: bool,
    /// When each cached key was read, and when each key was last invalidated.
    read: BTreeMap<Vec<u8>, Time>,
    invalidated: BTreeMap<Vec<u8>, Time>,
}

impl ClientCache {
    fn has(&self, option: &str) -> bool {
        self.options.iter().any(|word| word == option.as_bytes())
    }
}

/// A connection, as its server should see it.
#[derive(Default)]
pub(super) struct SessionModel {
    pub(super) place: Place,
    /// The requests without a reply, each with the moment at which it was sent.
    requests: VecDeque<(Time, Words)>,
    /// The time at which the first of them was sent, or an earlier one.
    asked_ns: u64,
    executions: VecDeque<Execution>,
    last_write: Option<Execution>,
    /// The bytes on their way to the client, and how many of them it needs for the reply to the last write.
    unread: Vec<u8>,
    owed_bytes: usize,
    /// Whether an error has left the outcome of a write open.
    is_in_doubt: bool,
    db: usize,
    /// The databases that a transaction has selected before the storage refused it.
    doubtful_dbs: Vec<usize>,
    queue: Option<Vec<Words>>,
    /// Whether a request of the open transaction was refused.
    is_aborted: bool,
    pub(super) user: Option<Vec<u8>>,
    pub(super) logged_in: Time,
    cache: Option<ClientCache>,
    pub(super) subscriber: Subscriber,
}

impl ServerModel {
    /// Records a request that the client at `port` begins to send.
    pub(crate) fn note_request(&mut self, port: u16, args: Words) {
        let now = self.tick();
        self.rights.note_request(&args, now);
        self.note_messages(port, &args);
        if args.last().is_some_and(|word| word == b"unpause") {
            self.open_unpauses += 1;
            self.paused_until_ns.clear();
        }
        let session = self.sessions.entry(port).or_default();
        session.asked_ns = if session.requests.is_empty() { now_ns() } else { session.asked_ns };
        session.requests.push_back((now, args));
    }

    pub(super) fn note_execution(&mut self, place: Place, execution: Execution) {
        if let Some(session) = self.ports.get(&place.fiber).and_then(|port| self.sessions.get_mut(port)) {
            session.executions.push_back(execution);
        }
    }

    /// Returns whether the client at `port` has all its replies.
    pub(crate) fn is_answered(&self, port: u16) -> bool {
        self.sessions.get(&port).is_none_or(|session| session.requests.is_empty() && session.unread.is_empty())
    }

    pub(super) fn is_restricted(&self, place: Place) -> bool {
        self.ports
            .get(&place.fiber)
            .and_then(|port| self.sessions.get(port))
            .is_some_and(|session| session.user.is_some())
    }

    /// Judges the bytes that the client at `port` has received. A node may refuse a connection without a session.
    pub(crate) fn judge_received(&mut self, port: u16, bytes: &[u8]) -> Judged {
        let Some(session) = self.sessions.get_mut(&port).filter(|session| session.place.node > 0) else {
            return Ok(());
        };
        let why = || {
            format!(
                "a client receives other bytes than its session has sent; {:.100}",
                bytes.escape_ascii().to_string()
            )
        };
        ensure(session.unread.starts_with(bytes), "wrong-reply", why)?;
        session.unread.drain(..bytes.len());
        session.owed_bytes = session.owed_bytes.saturating_sub(bytes.len());
        Ok(())
    }

    /// Judges a connection that a server has ended in an orderly way.
    pub(crate) fn judge_closed(&self, port: u16) -> Judged {
        let Some(session) = self.sessions.get(&port).filter(|session| session.user.is_none()) else { return Ok(()) };
        let unsent = session.executions.iter().find(|execution| execution.write.is_some());
        let Some(write) = unsent.or(session.last_write.as_ref().filter(|_| session.owed_bytes > 0)) else {
            return Ok(());
        };
        Err(("lost-reply", format!("a connection ends without the reply to a write; {}", show(&write.command.args))))
    }

    /// Judges the replies and messages that a session is about to send.
    pub(super) fn judge_sent(&mut self, place: Place, bytes: &[u8]) -> Judged {
        self.queueings.remove(&place.fiber);
        let Some((port, mut session)) = self.ports.get(&place.fiber).and_then(|port| self.sessions.remove_entry(port))
        else {
            return Ok(());
        };
        session.place = place;
        let mut rest = bytes;

        while let frame @ [kind, ..] = rest {
            let reply = Reply::read(&mut rest).ok_or(("wrong-reply", "a session sends half a reply".to_owned()))?;
            session.unread.extend(&frame[..frame.len() - rest.len()]);
            crate::host::log(|| format!("sends to port {port}: {:.100}", reply.to_string()));
            let is_push = *kind == b'>' || session.subscriber.is_listening();
            match reply.elements().first().and_then(Reply::bytes).filter(|_| is_push) {
                Some(b"invalidate") => self.invalidate(&mut session, &reply.elements()[1]),
                Some(b"message" | b"pmessage" | b"smessage") => self.judge_message(&mut session, reply.elements())?,
                // A node ends the subscriptions of slots that it has lost.
                Some(b"sunsubscribe") => session.subscriber.confirm(&reply, self.clock),
                _ => self.judge_reply(&mut session, &reply)?,
            }
        }
        self.sessions.insert(port, session);
        Ok(())
    }

    fn judge_reply(&mut self, session: &mut SessionModel, reply: &Reply) -> Judged {
        let is_garbled = reply
            .error()
            .is_some_and(|text| text.starts_with("ERR Protocol") || text.starts_with("ERR unknown command"));
        let request = session.requests.pop_front().filter(|_| !is_garbled);
        let (sent, args) = request.ok_or_else(|| ("wrong-reply", format!("a reply belongs to no request; {reply}")))?;
        self.judge_cache(session, sent)?;
        self.judge_subscriber(session, sent)?;

        // A change of the libraries has an error of its own after a failed sync.
        session.is_in_doubt |=
            reply.error().is_some_and(|text| text.starts_with("MISCONF") || self.may_refuse && args[0] == b"FUNCTION");
        let name = spec_of(&args).map_or("", |spec| spec.name);
        let is_queued = matches!(reply, Reply::Simple(text) if text == "QUEUED");
        session.judge_queueing(name, is_queued, reply)?;
        if is_queued {
            session.queue.get_or_insert_default().push(args);
            return Ok(());
        }

        self.judge_result(session, sent, &args, reply)?;
        // Each channel has a reply of its own.
        if name.ends_with("subscribe") && args.len() > 2 && reply.error().is_none() {
            session.requests.push_front((sent, [&args[..1], &args[2..]].concat()));
        }

        let has_ended =
            ["exec", "discard"].contains(&name) && reply.error().is_none_or(|text| !text.contains("without MULTI"));
        if has_ended {
            let doubtful = session.queue.iter().flatten().filter(|_| session.is_in_doubt && reply.error().is_some());
            session.doubtful_dbs.extend(doubtful.filter_map(|args| selected(args, &Reply::Null)));
            for (args, reply) in session.queue.take().unwrap_or_default().iter().zip(reply.elements()) {
                self.judge_result(session, sent, args, reply)?;
            }
        }

        if has_ended || ["unwatch", "reset"].contains(&name) && reply.error().is_none() {
            self.watches.retain(|watch| watch.place.fiber != session.place.fiber);
        }
        if name != "multi" {
            for cache in &mut session.cache {
                cache.is_flipped = name == "client|caching" && reply.error().is_none();
            }
        }
        session.skip(if session.requests.is_empty() { session.executions.len() } else { 0 })
    }

    /// Judges the reply to a request that was not queued, or that `EXEC` has run.
    fn judge_result(&mut self, session: &mut SessionModel, sent: Time, args: &Words, reply: &Reply) -> Judged {
        let Some(spec) = spec_of(args) else { return Ok(()) };
        let is_data = find_command(&views(args)).is_some() || spec.has(REACHES);
        let is_it = |RanCommand { db, args: ran, reply: given, .. }: &RanCommand| match spec.name {
            "function|load" => ran.last() == args.last() && reply.error().is_none() && !self.is_cluster,
            _ => (ran, given) == (args, reply) && (*db == session.db || session.doubtful_dbs.contains(db)),
        };
        let mut moment = (sent, sent);

        if spec.has(WHOLE) && self.groups > 1 {
            // It runs in each group that the node leads, and has one reply.
            session.executions.retain(|execution| execution.command.args != *args);
        } else if let Some(at) = session.executions.iter().position(|execution| is_it(&execution.command)) {
            session.skip(at)?;
            let execution = session.executions.pop_front().expect("it was found");
            moment = (execution.began, execution.unit);
            if reply.error().is_none() {
                self.acknowledge(&execution)?;
            }
            if execution.write.is_some() {
                session.last_write = Some(execution);
                session.owed_bytes = session.unread.len();
            }
        } else if is_data && reply.error().is_none() {
            return Err((
                "wrong-reply",
                format!("no stored batch has given a reply; {reply} to {} in database {}", show(args), session.db),
            ));
        }

        session.db = selected(args, reply).unwrap_or(session.db);
        self.follow(session, moment, (spec, args), reply)?;
        for (at, call) in script_calls(args).unwrap_or_default().iter().enumerate() {
            if let Some((spec, reply)) = spec_of(call).zip(reply.elements().get(at)) {
                self.follow(session, moment, (spec, call), reply)?;
            }
        }
        Ok(())
    }

    /// Judges the rights to a command, and follows its effect on the session. It ran after `began`, at the moment `unit`.
    fn follow(
        &mut self,
        session: &mut SessionModel,
        (began, unit): (Time, Time),
        (spec, args): (&Spec, &Words),
        reply: &Reply,
    ) -> Judged {
        let now = self.tick();
        self.rights.judge(&mut session.user, (began, now), (spec, args), reply)?;
        if let Some(text) = reply.error() {
            let has_cause = match text.split([' ', ':']).take(2).collect::<Vec<_>>()[..] {
                ["OOM", _] => !self.setting(session.place.node, "maxmemory").is_empty(),
                ["ERR", "storage"] => self.may_refuse || self.is_cluster && !text.contains("corruption"),
                _ => true,
            };
            return ensure(has_cause, "error-without-cause", || {
                format!("{} fails, and no fault explains it; {text}", spec.name)
            });
        }

        let count = |reply: &Reply| if let Reply::Integer(count) = reply { *count as usize } else { 0 };
        match (spec.name, &session.last_write, reply.elements()) {
            ("wait", Some(last), _) => self.judge_wait(last, None, count(reply))?,
            ("waitaof", Some(last), [local, replicas]) => {
                self.judge_wait(last, Some(count(local) == 1), count(replicas))?
            }
            ("watch", ..) if session.doubtful_dbs.is_empty() => {
                let is_watched =
                    |key: &Vec<u8>| self.ever_watched.contains(&(session.place.fiber, (session.db, key.clone())));
                ensure(args[1..].iter().all(is_watched), "wrong-watch", || {
                    format!("a key is not watched; {}", show(args))
                })?
            }
            ("client|unpause", ..) => {
                self.open_unpauses -= 1;
                self.unpaused = now;
            }
            ("client|pause", ..) if self.open_unpauses == 0 && self.unpaused < began => {
                // Half of the time, since the node's clock may be fast.
                let ms: u64 = String::from_utf8_lossy(&args[2]).parse().unwrap_or(0);
                self.paused_until_ns.insert(session.place.node, session.asked_ns + ms * 500_000);
            }
            ("reset", ..) => (session.db, session.user, session.cache, session.subscriber) = Default::default(),
            ("auth", ..) => session.logged_in = now,
            ("save", ..) => self.note_saved(session.place, began),
            ("publish" | "spublish", ..) => self.note_published(session.place, &args[2]),
            ("client|tracking", ..) => {
                session.cache = (args[2] == b"on").then(|| ClientCache {
                    options: args[3..].to_vec(),
                    since: now,
                    ..Default::default()
                });
            }
            (name, ..) if name.ends_with("subscribe") => session.subscriber.confirm(reply, now),
            _ => {}
        }

        // A blocking command that has timed out has read nothing.
        let has_read = spec.has(READONLY) && !spec.has(REACHES) && (spec.name != "xread" || *reply != Reply::Null);
        if let Some(cache) = session
            .cache
            .as_mut()
            .filter(|cache| has_read && !cache.has("BCAST") && cache.has("OPTIN") == cache.is_flipped)
        {
            for key in keys_of(spec, args) {
                cache.read.entry(key.clone()).or_insert(unit);
            }
        }
        Ok(())
    }

    fn invalidate(&mut self, session: &mut SessionModel, keys: &Reply) {
        let (now, Some(cache)) = (self.tick(), &mut session.cache) else { return };
        if *keys == Reply::Null {
            cache.since = now;
            cache.read = BTreeMap::new();
        }
        for key in keys.elements().iter().filter_map(Reply::bytes) {
            cache.read.remove(key);
            cache.invalidated.insert(key.to_vec(), now);
        }
    }

    /// Checks that a client knows of all changes that were complete when it `sent` a request.
    fn judge_cache(&self, session: &SessionModel, sent: Time) -> Judged {
        let Some(cache) = &session.cache else { return Ok(()) };
        let prefixes: Vec<_> =
            cache.options.windows(2).filter(|pair| pair[0] == b"PREFIX").map(|pair| &pair[1]).collect();
        for ((_, key), (changed, ended, author)) in
            self.modified.iter().filter(|((node, _), _)| *node == session.place.node)
        {
            let is_broadcast =
                cache.has("BCAST") && (prefixes.is_empty() || prefixes.iter().any(|prefix| key.starts_with(prefix)));
            let known =
                if is_broadcast { cache.invalidated.get(key).max(Some(&cache.since)) } else { cache.read.get(key) };
            let is_stale = known.is_some_and(|known| known < changed) && *ended < sent;
            let is_own = cache.has("NOLOOP") && *author == session.place.fiber;
            ensure(!is_stale || is_own, "stale-cache", || {
                format!("a client is not told of a changed key; {}", key.escape_ascii())
            })?;
        }
        Ok(())
    }
}

impl SessionModel {
    /// Checks that requests are queued exactly between `MULTI` and its end, and that `EXEC` runs all of them or none.
    fn judge_queueing(&mut self, name: &str, is_queued: bool, reply: &Reply) -> Judged {
        let is_open = self.queue.is_some();
        let is_right = match (name, reply.error()) {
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
        ensure(is_right, "wrong-reply", || format!("a transaction has a wrong state; {reply} to {name}"))
    }

    /// Drops the first executions, whose results the client has not got.
    fn skip(&mut self, count: usize) -> Judged {
        let write =
            self.executions.drain(..count).find(|execution| execution.write.is_some()).filter(|_| !self.is_in_doubt);
        write.map_or(Ok(()), |write| {
            Err(("false-refusal", format!("a write is answered as if it had not run; {}", show(&write.command.args))))
        })
    }
}
