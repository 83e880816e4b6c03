//! [`Leader`]: executes the calls of an attempt on the store, each call once.
//!
//! A handle numbers its writes within a session, which the leader has given it. The leader records the number and the reply of a call in
//! the batch of its writes. So a repeated call gets the recorded reply, from this leader or a later one.
//!
//! An attempt that begins with a new call shows that the handle has all earlier replies, so these are deleted. A node has one handle, so
//! its new session ends its previous one. The map thus stores the replies of one answer for each node.
//!
//! Sessions and the keys of `call_once` expire by replicated writes. A call of an expired session is never executed. The leader gives the
//! numbers of sessions, since it could not tell a number that a handle has drawn from one that has expired.
//!
//! **Invariant:** a call takes effect once, and after the earlier calls of its session. **Tripped by** `replicated_session_not_recorded`.

use std::sync::Arc;
use std::time::Duration;

use super::expiry::{EXPIRY_BYTES, LeaderClock, ScheduleStart, Staging, deadline_of, millis, stored_number};
use super::format::{self, Attempt, CALLS_MAX, NEVER, Request, SessionRecord, Verdict};
use super::format::{encode_reply, malformed, numbered, split_number};
use super::full_disk::Allowance;
use super::node::{GROUP, MapNode};
use super::runner::Invocation;
use super::term_store::TermStore;
use crate::base::{Error, ErrorKind, Result};
use crate::cluster::format::{Write, writes};
use crate::command::store::Store;
use crate::env::{Mono, MutexGuard, NodeId};
use crate::lsm::WriteBatch;
use crate::planted;
use crate::raft::{LeaderTerm, not_leader};
use crate::runtime::Platform;

/// The longest reply of a command.
const REPLY_BYTES_MAX: usize = 8 << 20;
/// An answer takes no further reply beyond so many bytes, or after so much time. Then the other nodes have their turn.
const ANSWER_BYTES: usize = 8 << 20;
const TURN: Duration = Duration::from_millis(50);
/// After a stuck command, the next one waits so long for the hand-over to begin. It might get stuck too, and prevent that.
const HAND_OVER_TIME: Duration = Duration::from_millis(500);

/// The state of a leadership. Each write is staged under its lock.
#[derive(Default)]
pub(super) struct TermState {
    lead: LeaderTerm,
    clock: LeaderClock,
    /// The time of the last call or expiry, and the time in the store.
    now_ms: u64,
    stored_ms: u64,
    schedule: ScheduleStart,
    allowance: Allowance,
    /// A call is between its reads and its writes. The time stands still for it.
    is_in_call: bool,
    /// No command begins before this moment.
    commands_from: Mono,
}

/// A session during an attempt.
#[derive(Default)]
struct OpenSession {
    number: u64,
    last_call: u64,
    /// The first call whose reply is stored.
    first_stored: Option<u64>,
}

/// The store of the map under one leadership.
pub(super) struct Leader<'n, P: Platform> {
    node: &'n Arc<MapNode<P>>,
    store: TermStore<P>,
}

impl<'n, P: Platform> Leader<'n, P> {
    pub(super) fn under(node: &'n Arc<MapNode<P>>, lead: LeaderTerm) -> Leader<'n, P> {
        Leader { node, store: TermStore { replica: node.membership.node.store(GROUP).clone(), lead, is_revoked: None } }
    }

    /// Locks the state of this leadership. The first call reads it from the store.
    fn state(&self) -> Result<MutexGuard<'n, P, TermState>> {
        let (mut state, env) = (self.node.term_state.lock(), P::current());
        if state.lead != self.store.lead {
            let stored_ms = stored_number(&self.store, format::TIME)?.unwrap_or(0);
            planted!(env, "replicated_time_not_stored" => let stored_ms = 0);
            let (clock, schedule) = (LeaderClock::after(stored_ms, env.now()), ScheduleStart::load(&env, &self.store)?);
            *state = TermState {
                lead: self.store.lead,
                clock,
                now_ms: stored_ms,
                stored_ms,
                schedule,
                ..TermState::default()
            };
        }
        Ok(state)
    }

    /// Stages a batch with the time.
    fn write(&self, state: &mut TermState, mut batch: WriteBatch) -> Result<()> {
        if state.now_ms > state.stored_ms {
            batch.put(format::TIME, numbered(state.now_ms, &[]));
        }
        let room = self.store.replica.check_room();
        let is_tight = self.store.replica.lacks_space();
        self.store.write(&mut state.allowance.admit(batch, room, is_tight, self.node.cluster.log_bytes)?)?;
        state.stored_ms = state.now_ms;
        Ok(())
    }

    /// Advances the time, and removes one batch of expired keys. Returns whether there was one.
    fn advance(&self, state: &mut TermState) -> Result<bool> {
        if state.is_in_call {
            return Ok(false);
        }
        state.now_ms = state.clock.read(self.node.membership.now_ms(), P::current().now());
        let until_ms = state.now_ms;
        planted!(P::current(), "replicated_expiry_early" => let until_ms = until_ms + 100);
        if state.schedule.due_ms() > until_ms {
            return Ok(false);
        }
        let (mut batch, schedule) = state.schedule.expire(&self.store, until_ms)?;
        let has_expired = !batch.is_empty();
        if has_expired {
            // This write also keeps a watch from taking the next delete for an expiry.
            batch.put(format::TIME, numbered(state.now_ms, &[]));
            self.write(state, batch)?;
        }
        state.schedule = schedule;
        Ok(has_expired)
    }

    /// Advances the time for a call. Returns false if the call has to wait for the removal of further expired keys.
    fn prepare(&self, state: &mut TermState, request: Request<'_>) -> Result<bool> {
        let is_plain = matches!(request, Request::Begin | Request::Write(_));
        match self.advance(state) {
            // Reads go on, and so do the deletes that free the disk.
            Err(error) if *error.kind() == ErrorKind::NoSpace && (is_plain || request.is_read()) => return Ok(true),
            advanced => advanced?,
        };
        match request {
            _ if is_plain || state.schedule.due_ms() > state.now_ms => Ok(true),
            Request::Get(key) | Request::Swap { key, .. } => {
                Ok(deadline_of(&self.store, key)?.is_none_or(|deadline_ms| deadline_ms > state.now_ms))
            }
            _ => Ok(false),
        }
    }

    /// Executes the first calls of an attempt, and adds their replies. An error concerns the next call, which has had no effect.
    pub(super) fn execute(&self, from: NodeId, attempt: &Attempt<'_>, replies: &mut Vec<Vec<u8>>) -> Result<Verdict> {
        let Some(mut session) = self.session(attempt.session)? else { return Ok(Verdict::Expired) };
        let is_repeated = attempt.session != 0 && attempt.first_call <= session.last_call;
        let (until, mut bytes) = (P::current().now().after(TURN), 0);
        for (call, request) in (attempt.first_call..).zip(attempt.requests.iter().copied()) {
            let mut state = self.state()?;
            let reply = match request {
                _ if is_repeated && call <= session.last_call => self.recorded(session.number, call)?,
                Request::Command { .. } if P::current().now() < state.commands_from => {
                    return Ok(if replies.is_empty() { Verdict::NotLeader } else { Verdict::Done });
                }
                _ if is_repeated || !self.prepare(&mut state, request)? => break,
                Request::Begin => self.begin_session(&mut state, from, attempt.number)?,
                Request::Get(key) => {
                    drop(state);
                    encode_reply(Ok(self.store.get(key)?.as_deref()))
                }
                Request::Index => Vec::new(),
                write => self.record(state, &mut session, attempt.first_call, call, write)?,
            };
            bytes += reply.len();
            replies.push(reply);
            if bytes > ANSWER_BYTES || P::current().now() >= until {
                break;
            }
        }
        Ok(Verdict::Done)
    }

    /// Reads a session; none if it has expired.
    fn session(&self, number: u64) -> Result<Option<OpenSession>> {
        if number == 0 {
            return Ok(Some(OpenSession::default()));
        }
        let Some(record) = self.store.get(&format::session_key(number))? else { return Ok(None) };
        let last_call = SessionRecord::decode(&record).ok_or_else(|| malformed("a session"))?.last_call;
        Ok(Some(OpenSession { number, last_call, first_stored: SessionRecord::first_stored(&record) }))
    }

    /// Gives the handle of a node a new session, in place of its previous one.
    fn begin_session(&self, state: &mut TermState, node: NodeId, attempt: u64) -> Result<Vec<u8>> {
        let (handle, attempt) = (self.store.get(&format::handle_key(node.0))?, numbered(attempt, &[]));
        let (mut session, begun_by) = handle.as_deref().and_then(split_number).unwrap_or_default();
        if begun_by != attempt {
            let mut batch = WriteBatch::new();
            // Its range delete lets the batch pass on a full disk, where the handle needs a session to free space.
            end_session(session, &mut batch);
            session = stored_number(&self.store, format::LAST_SESSION)?.unwrap_or(0) + 1;
            batch.put(format::LAST_SESSION, numbered(session, &[]));
            batch.put(format::handle_key(node.0), numbered(session, &attempt));
            batch.put(format::session_key(session), SessionRecord { last_call: 0, used_ms: state.now_ms }.encode());
            self.write(state, batch)?;
        }
        Ok(encode_reply(Ok(Some(&numbered(session, &[])))))
    }

    /// Returns the reply to a call that was executed before.
    fn recorded(&self, session: u64, call: u64) -> Result<Vec<u8>> {
        let slot = self.store.get(&format::reply_key(session, call))?;
        let reply = slot.as_deref().and_then(split_number).filter(|(of, _)| *of == call);
        Ok(reply.map_or(Vec::new(), |(_, reply)| reply.to_vec()))
    }

    /// Executes a call of the attempt that begins with `first_call`, and writes its effect together with its reply.
    fn record(
        &self,
        mut state: MutexGuard<'n, P, TermState>,
        session: &mut OpenSession,
        first_call: u64,
        call: u64,
        request: Request<'_>,
    ) -> Result<Vec<u8>> {
        let (now_ms, mut staging) = (state.now_ms, Staging::new(&self.store, state.schedule.due_ms() != NEVER));
        state.is_in_call = true;
        drop(state);
        let applied = self.apply(request, now_ms, &mut staging);
        let mut state = self.state()?;
        state.is_in_call = false;
        let outdated = (staging.deadline_ms_min != NEVER).then(|| self.node.admit_deadlines());
        let (reply, mut batch) = match applied.and_then(|reply| outdated.transpose().map(|_| reply)) {
            Ok(reply) => (reply, staging.batch),
            // The next leader runs the command again.
            Err(error) if self.node.commands.is_closed() || self.node.passes_on(&error) => return Err(not_leader()),
            Err(error) => (encode_reply(Err(&error)), WriteBatch::new()),
        };
        state.schedule.note(staging.deadline_ms_min);
        if let Some(first) = session.first_stored.take_if(|first| *first < first_call) {
            (first..=session.last_call)
                .take(CALLS_MAX)
                .for_each(|call| batch.delete(format::reply_key(session.number, call)));
        }
        planted!(P::current(), "replicated_session_not_recorded" => let call = 0);
        if !reply.is_empty() {
            batch.put(format::reply_key(session.number, call), numbered(call, &reply));
            session.first_stored.get_or_insert(call);
        }
        let record = SessionRecord { last_call: call, used_ms: now_ms };
        batch.put(format::session_key(session.number), record.encode_with(session.first_stored));
        self.write(&mut state, batch)?;
        Ok(reply)
    }

    /// Stages the writes of a call. Returns its reply.
    fn apply(&self, request: Request<'_>, now_ms: u64, staging: &mut Staging<'_>) -> Result<Vec<u8>> {
        match request {
            Request::Write(entry) | Request::Expiring(entry) => {
                for write in writes(entry) {
                    match write.ok_or_else(|| malformed("a write"))? {
                        Write::Put(key, value) if matches!(request, Request::Write(_)) => {
                            staging.put(key, value, NEVER)?
                        }
                        Write::Put(key, value) => {
                            let (ttl_ms, value) = split_number(value).ok_or_else(|| malformed("a write"))?;
                            staging.put(key, value, now_ms.saturating_add(ttl_ms))?;
                        }
                        Write::Delete(key) => staging.delete(key)?,
                        Write::DeleteRange(from, to) => staging.delete_range(from, to.unwrap_or(format::USER_KEYS.1)),
                    }
                }
            }
            Request::Swap { key, old, .. } if self.store.get(key)?.as_deref() != old => {
                return Ok(encode_reply(Ok(Some(&[]))));
            }
            Request::Swap { key, new: Some(new), .. } => staging.put(key, new, NEVER)?,
            Request::Swap { key, new: None, .. } => staging.delete(key)?,
            Request::Command { name, once: None, argument } => {
                return self.run_command(name, argument, now_ms, staging);
            }
            Request::Command { name, once: Some(key), argument } => {
                if let Some(reply) = self.store.get(&format::once_key(key))? {
                    return Ok(reply.to_vec());
                }
                let reply = self.run_command(name, argument, now_ms, staging)?;
                staging.batch.put(format::once_key(key), &reply);
                staging.batch.put(format::expiry_key(now_ms, key), []);
                return Ok(reply);
            }
            Request::Begin | Request::Get(_) | Request::Index => unreachable!("they have no session"),
        }
        Ok(Vec::new())
    }

    fn run_command(&self, name: &[u8], argument: &[u8], now_ms: u64, staging: &mut Staging<'_>) -> Result<Vec<u8>> {
        let (name, time) = (String::from_utf8_lossy(name), self.node.cluster.command_time());
        let Some(command) = self.node.cluster.commands.get(&*name).cloned() else {
            let leader = self.node.own_address();
            let what = format!("the leader {leader} has no command {name:?}: give all nodes the same Cluster::command");
            return Err(Error::invalid_argument(what));
        };
        let invocation = Invocation {
            name: name.to_string(),
            command,
            argument: argument.to_vec(),
            store: self.store.clone(),
            now_ms,
        };
        let (reply, writes) = self.node.commands.run(invocation, time).ok_or_else(|| self.give_up(&name, time))??;
        if reply.len() > REPLY_BYTES_MAX {
            let (len, most) = (reply.len(), REPLY_BYTES_MAX >> 20);
            return Err(Error::invalid_argument(format!(
                "the command {name:?} returns {len} bytes; the most is {most} MiB"
            )));
        }
        writes.stage(staging)?;
        Ok(encode_reply(Ok(Some(&reply[..]).filter(|reply| !reply.is_empty()))))
    }

    /// Hands over, since the cause of a stuck command may lie in this process. Returns the reply to its call. That is recorded, so that the
    /// same call does not stop the next leader too.
    fn give_up(&self, name: &str, time: Duration) -> Error {
        let (node, leader) = (self.node.clone(), self.node.own_address());
        let what = format!(
            "the command {name:?} has not returned at {leader} in {time:?}, and changes nothing; see Cluster::command_timeout"
        );
        if !node.commands.is_closed() {
            tracing::warn!("{what}");
            node.term_state.lock().commands_from = P::current().now().after(HAND_OVER_TIME);
            // Ignore the result: without a successor this node goes on.
            self.node.spawn("hand-over", async move { _ = node.hand_over(node.cluster.timeout).await });
        }
        Error::timed_out(what)
    }

    /// Removes some expired keys of the user. Returns the time until the next ones are due.
    pub(super) fn expire_keys(&self) -> Result<Duration> {
        let mut state = self.state()?;
        if self.advance(&mut state)? {
            self.propose();
        }
        Ok(Duration::from_millis(state.schedule.due_ms().saturating_sub(state.now_ms)))
    }

    /// Removes some expired sessions and keys of `call_once`. Returns whether there are more.
    pub(super) fn expire_sessions(&self) -> Result<bool> {
        let before_ms = self.state()?.now_ms.saturating_sub(millis(self.node.cluster.memory));
        let mut batch = WriteBatch::new();
        let mut walk = self.store.walk(&format::expiry_key(0, &[]), &format::expiry_key(before_ms, &[]), false)?;
        while let Some(key) = walk.key().filter(|_| batch.bytes() < EXPIRY_BYTES) {
            batch.delete(format::once_key(format::once_of(key).ok_or_else(|| malformed("a key of call_once"))?));
            batch.delete(key);
            walk.next()?;
        }
        let mut walk = self.store.walk(format::SESSION_KEYS.0, format::SESSION_KEYS.1, false)?;
        while let Some(key) = walk.key().filter(|_| batch.bytes() < EXPIRY_BYTES) {
            let known = format::session_of(key).zip(SessionRecord::decode(walk.value()?));
            if let Some((session, _)) = known.filter(|(_, record)| record.used_ms < before_ms) {
                end_session(session, &mut batch);
            }
            walk.next()?;
        }
        let has_more = batch.bytes() >= EXPIRY_BYTES;
        if !batch.is_empty() {
            self.write(&mut *self.state()?, batch)?;
            self.propose();
        }
        Ok(has_more)
    }

    /// Staged writes are proposed when a caller asks for them.
    fn propose(&self) {
        self.node.membership.node.ask(GROUP, self.store.lead, Box::new(drop));
    }
}

fn end_session(session: u64, batch: &mut WriteBatch) {
    batch.delete(format::session_key(session));
    batch.delete_range(format::replies_key(session)..format::replies_key(session.saturating_add(1)));
}
