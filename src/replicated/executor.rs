//! [`Executor`]: executes the attempts that reach the leader, each call once.
//!
//! A handle numbers its writes within a session, which the leader has given it. The leader records the number and the reply of a call in
//! the batch of its writes. So a repeated call gets the recorded reply, from this leader or a later one. Replies leave when a majority has
//! confirmed all that was written and read for them.
//!
//! Sessions and the keys of `call_once` expire by replicated writes. A call of an expired session is never executed. The leader gives the
//! numbers of sessions, since it could not tell a number that a handle has drawn from one that has expired.
//!
//! **Invariants:**
//! - A call takes effect once, and after the earlier calls of its session. **Tripped by** `replicated_session_not_recorded`.
//! - A reply shows every write that was acknowledged before its call. **Tripped by** `replicated_reply_unconfirmed`.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use super::data::Data;
use super::format::{self, Answer, Attempt, Request, SessionRecord, Verdict, encode_reply, numbered, split_number};
use super::node::{GROUP, MapNode};
use super::term_store::TermStore;
use crate::base::panics::message;
use crate::base::{Error, ErrorKind, Result};
use crate::cluster::format::{Write, writes};
use crate::command::store::Store;
use crate::env::{Condvar, EnvCondvar, Mono, Mutex, NodeId};
use crate::lsm::WriteBatch;
use crate::planted;
use crate::raft::{Confirmation, LeaderTerm};
use crate::runtime::Platform;

/// The longest reply of a command.
const REPLY_BYTES_MAX: usize = 8 << 20;
/// An answer takes no further reply beyond so many bytes.
const ANSWER_BYTES: usize = 8 << 20;
/// The longest pause between two searches for expired keys, and the most keys that one of them removes.
const EXPIRY_PAUSE: Duration = Duration::from_secs(60);
const EXPIRY_KEYS_MAX: usize = 1000;

#[derive(Default)]
struct Queue {
    /// The last attempt of each node that has sent one.
    attempts: VecDeque<(NodeId, Vec<u8>)>,
    is_closed: bool,
}

/// The attempts of one kind, and the thread that executes them. Reads have their own, so that no command delays them.
#[derive(Default)]
pub(super) struct Executor<P: Platform> {
    queue: Mutex<P, Queue>,
    filled: Condvar<P>,
}

impl<P: Platform> Executor<P> {
    /// Adds an attempt. It replaces an earlier one of the same node, which has stopped waiting for that.
    pub(super) fn push(&self, from: NodeId, attempt: Vec<u8>) {
        let mut queue = self.queue.lock();
        queue.attempts.retain(|(node, _)| *node != from);
        queue.attempts.push_back((from, attempt));
        drop(queue);
        self.filled.notify_one();
    }

    pub(super) fn close(&self) {
        self.queue.lock().is_closed = true;
        self.filled.notify_one();
    }

    /// Executes attempts until it is closed. With `expires` it removes expired keys in between.
    pub(super) fn run(&self, node: &Arc<MapNode<P>>, expires: bool) {
        let env = P::current();
        let pause = (node.cluster.memory / 4).clamp(Duration::from_millis(100), EXPIRY_PAUSE);
        let mut expiry_at = env.now().after(pause);
        while let Some(next) = self.next(expiry_at) {
            next.into_iter().for_each(|(from, body)| answer(node, from, &body));
            if env.now() >= expiry_at {
                let has_more = expires && Leader::of(node).is_some_and(|leader| leader.expire().unwrap_or(false));
                expiry_at = env.now().after(if has_more { Duration::from_millis(10) } else { pause });
            }
        }
    }

    /// Waits for an attempt, at most `until`. Returns `None` once it is closed.
    fn next(&self, until: Mono) -> Option<Option<(NodeId, Vec<u8>)>> {
        let mut queue = self.queue.lock();
        if queue.attempts.is_empty() && !queue.is_closed {
            self.filled.wait_for(&mut queue, until.since(P::current().now()));
        }
        (!queue.is_closed).then(|| queue.attempts.pop_front())
    }
}

/// Executes an attempt of the node `from`, and sends the answer when it is confirmed.
fn answer<P: Platform>(node: &Arc<MapNode<P>>, from: NodeId, body: &[u8]) {
    let Some(attempt) = Attempt::decode(body) else { return };
    let mut answer = Answer { attempt: attempt.number, verdict: Verdict::NotLeader, replies: Vec::new() };
    let Some((leader, pin)) = node.pin_lead().map(|(lead, pin)| (Leader::under(node, lead), pin)) else {
        return node.tell(from, answer);
    };
    answer.verdict = leader.execute(&attempt, &mut answer.replies).unwrap_or_else(|refusal| {
        answer.replies.push(encode_reply(Err(&refusal)));
        if *refusal.kind() == ErrorKind::NotLeader { Verdict::Lost } else { Verdict::Refused }
    });
    let indexes: Vec<bool> = attempt.requests.iter().map(|request| *request == Request::Index).collect();
    planted!(P::current(), "replicated_reply_unconfirmed" => if matches!(attempt.requests[..], [Request::Get(_)]) {
        return node.tell(from, answer);
    });
    let own = node.clone();
    let confirmed = move |confirmation| {
        drop(pin);
        if confirmation != Confirmation::Reached || answer.verdict == Verdict::Lost {
            return own.tell(from, Answer { verdict: Verdict::Lost, replies: Vec::new(), ..answer });
        }
        // All that was acknowledged before the call is applied by now.
        let index = encode_reply(Ok(Some(&numbered(own.applied(), &[]))));
        answer
            .replies
            .iter_mut()
            .zip(indexes)
            .filter(|(_, asks)| *asks)
            .for_each(|(reply, _)| reply.clone_from(&index));
        own.tell(from, answer);
    };
    node.membership.node.ask(GROUP, leader.lead, Box::new(confirmed));
}

/// The store of the map under one leadership.
struct Leader<'n, P: Platform> {
    node: &'n MapNode<P>,
    store: TermStore<P>,
    lead: LeaderTerm,
    now_ms: u64,
}

fn malformed(what: &str) -> Error {
    Error::invalid_argument(format_args!("{what} is not understood: a later version has written it"))
}

impl<'n, P: Platform> Leader<'n, P> {
    fn under(node: &'n MapNode<P>, lead: LeaderTerm) -> Leader<'n, P> {
        Leader {
            node,
            store: TermStore { replica: node.membership.node.store(GROUP).clone(), lead },
            lead,
            now_ms: node.membership.now_ms(),
        }
    }

    fn of(node: &'n MapNode<P>) -> Option<Leader<'n, P>> {
        Some(Leader::under(node, node.membership.lead(GROUP)?))
    }

    /// Executes the first calls of an attempt, and adds their replies. An error concerns the next call, which has had no effect.
    fn execute(&self, attempt: &Attempt<'_>, replies: &mut Vec<Vec<u8>>) -> Result<Verdict> {
        let last_call = match attempt.session {
            0 => 0,
            session => match self.store.get(&format::session_key(session))? {
                Some(record) => SessionRecord::decode(&record).ok_or_else(|| malformed("a session"))?.last_call,
                None => return Ok(Verdict::Expired),
            },
        };
        let mut bytes = 0;
        for (call, request) in (attempt.first_call..).zip(&attempt.requests) {
            let reply = match *request {
                Request::Begin => self.begin_session()?,
                Request::Get(key) => encode_reply(Ok(self.store.get(key)?.as_deref())),
                Request::Index => Vec::new(),
                _ if call <= last_call => self.recorded(attempt.session, call)?,
                write => self.record(attempt.session, call, write)?,
            };
            bytes += reply.len();
            replies.push(reply);
            if bytes > ANSWER_BYTES {
                break;
            }
        }
        Ok(Verdict::Done)
    }

    fn begin_session(&self) -> Result<Vec<u8>> {
        let last = self.store.get(format::LAST_SESSION)?;
        let last = last.map_or(Some(0), |last| Some(split_number(&last)?.0)).ok_or_else(|| malformed("a session"))?;
        let (session, mut batch) = (numbered(last + 1, &[]), WriteBatch::new());
        batch.put(format::LAST_SESSION, &session);
        batch.put(format::session_key(last + 1), SessionRecord { last_call: 0, used_ms: self.now_ms }.encode());
        self.store.write(&mut batch)?;
        Ok(encode_reply(Ok(Some(&session))))
    }

    /// Returns the reply to a call that was executed before.
    fn recorded(&self, session: u64, call: u64) -> Result<Vec<u8>> {
        let slot = self.store.get(&format::reply_key(session, call))?;
        let reply = slot.as_deref().and_then(split_number).filter(|(of, _)| *of == call);
        Ok(reply.map_or(Vec::new(), |(_, reply)| reply.to_vec()))
    }

    /// Executes a call, and writes its effect together with its reply.
    fn record(&self, session: u64, call: u64, request: Request<'_>) -> Result<Vec<u8>> {
        let mut batch = WriteBatch::new();
        let reply = self.apply(request, &mut batch).unwrap_or_else(|error| {
            batch.clear();
            encode_reply(Err(&error))
        });
        planted!(P::current(), "replicated_session_not_recorded" => let call = 0);
        batch.put(format::session_key(session), SessionRecord { last_call: call, used_ms: self.now_ms }.encode());
        if !reply.is_empty() {
            batch.put(format::reply_key(session, call), numbered(call, &reply));
        }
        self.store.write(&mut batch)?;
        Ok(reply)
    }

    /// Adds the writes of a call to `batch`. Returns its reply.
    fn apply(&self, request: Request<'_>, batch: &mut WriteBatch) -> Result<Vec<u8>> {
        match request {
            Request::Write(entry) => {
                for write in writes(entry) {
                    match write.ok_or_else(|| malformed("a write"))? {
                        Write::Put(key, value) => batch.put(key, value),
                        Write::Delete(key) => batch.delete(key),
                        Write::DeleteRange(from, to) => batch.delete_range(from..to.unwrap_or(format::USER_KEYS.1)),
                    }
                }
            }
            Request::Swap { key, old, .. } if self.store.get(key)?.as_deref() != old => {
                return Ok(encode_reply(Ok(Some(&[]))));
            }
            Request::Swap { key, new: Some(new), .. } => batch.put(key, new),
            Request::Swap { key, new: None, .. } => batch.delete(key),
            Request::Command { name, once: None, argument } => return self.run_command(name, argument, batch),
            Request::Command { name, once: Some(key), argument } => {
                if let Some(reply) = self.store.get(&format::once_key(key))? {
                    return Ok(reply.to_vec());
                }
                let reply = self.run_command(name, argument, batch)?;
                batch.put(format::once_key(key), &reply);
                batch.put(format::expiry_key(self.now_ms, key), []);
                return Ok(reply);
            }
            Request::Begin | Request::Get(_) | Request::Index => unreachable!("they have no session"),
        }
        Ok(Vec::new())
    }

    fn run_command(&self, name: &[u8], argument: &[u8], batch: &mut WriteBatch) -> Result<Vec<u8>> {
        let (name, mut data) = (String::from_utf8_lossy(name), Data::new(&self.store));
        let Some(command) = self.node.cluster.commands.get(&*name) else {
            let leader = self.node.own_address();
            let what = format!("the leader {leader} has no command {name:?}: give all nodes the same Cluster::command");
            return Err(Error::invalid_argument(what));
        };
        let reply = match catch_unwind(AssertUnwindSafe(|| command(&mut data, argument))) {
            Ok(reply) => reply?,
            Err(payload) if P::is_crash(&*payload) => resume_unwind(payload),
            Err(payload) => {
                let what = format!("the command {name:?} has panicked, and changed nothing: {}", message(&*payload));
                return Err(Error::new(ErrorKind::Panicked, what));
            }
        };
        if reply.len() > REPLY_BYTES_MAX {
            let (len, most) = (reply.len(), REPLY_BYTES_MAX >> 20);
            return Err(Error::invalid_argument(format!(
                "the command {name:?} returns {len} bytes; the most is {most} MiB"
            )));
        }
        data.finish(batch);
        Ok(encode_reply(Ok(Some(&reply[..]).filter(|reply| !reply.is_empty()))))
    }

    /// Removes some expired sessions and keys of `call_once`. Returns whether there are more.
    fn expire(&self) -> Result<bool> {
        let memory_ms = u64::try_from(self.node.cluster.memory.as_millis()).unwrap_or(u64::MAX);
        let (before_ms, mut batch) = (self.now_ms.saturating_sub(memory_ms), WriteBatch::new());
        let mut walk = self.store.walk(&format::expiry_key(0, &[]), &format::expiry_key(before_ms, &[]), false)?;
        while let Some(key) = walk.key().filter(|_| batch.len() < EXPIRY_KEYS_MAX) {
            batch.delete(format::once_key(format::once_of(key).ok_or_else(|| malformed("a key of call_once"))?));
            batch.delete(key);
            walk.next()?;
        }
        let mut walk = self.store.walk(format::SESSION_KEYS.0, format::SESSION_KEYS.1, false)?;
        while let Some(key) = walk.key().filter(|_| batch.len() < EXPIRY_KEYS_MAX) {
            let known = format::session_of(key).zip(SessionRecord::decode(walk.value()?));
            if let Some((session, _)) = known.filter(|(_, record)| record.used_ms < before_ms) {
                batch.delete(key);
                batch.delete_range(format::replies_key(session)..format::replies_key(session.saturating_add(1)));
            }
            walk.next()?;
        }
        let has_more = batch.len() >= EXPIRY_KEYS_MAX;
        if !batch.is_empty() {
            self.store.write(&mut batch)?;
            // Staged writes are proposed when a caller asks for them.
            self.node.membership.node.ask(GROUP, self.lead, Box::new(drop));
        }
        Ok(has_more)
    }
}
