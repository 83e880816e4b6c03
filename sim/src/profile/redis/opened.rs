//! The databases over an open engine, and the interface through which batches use them.

use super::case::{DATABASES, Storage, Workload};
use super::{COMMANDS, Shared, files};
use crate::SimEnv;
use crate::check::redis::hash::Field;
use crate::check::redis::history::Snapshot;
use crate::check::redis::model::{Db, Model, Value};
use crate::check::redis::reply::Reply;
use crate::check::redis::sketch;
use crate::check::redis::stream::Stream;
use crate::profile::database::DIR;
use aidb::command::db::Executed;
use aidb::command::{Context, Databases, EngineStore, Plan, append_only, dump};
use aidb::env::{Env, RwLock};
use aidb::lsm::Engine;
use aidb::resp::{Encoder, Protocol};
use aidb::{Error, Result};
use lock_api::RwLockReadGuard;
use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A guard that stops the clock.
type Still<'a> = RwLockReadGuard<'a, <SimEnv as Env>::RawRwLock, u64>;

/// The open databases of a process. Clones share them.
#[derive(Clone)]
pub(super) struct Opened {
    storage: Storage,
    /// The engine below, unless the data is in memory.
    pub(super) engine: Option<Engine<SimEnv>>,
    pub(super) databases: Rc<Databases<SimEnv>>,
    /// Whether a client writes a snapshot or rewrites the log.
    pub(super) busy: Rc<Cell<bool>>,
    /// The commands' clock. A batch holds it while it runs, so that the time is the same for all concurrent batches.
    pub(super) clock: Rc<RwLock<SimEnv, u64>>,
}

/// Decodes the replies that a batch wrote.
pub(super) fn read_replies(out: &Encoder) -> Vec<Reply> {
    let mut bytes = out.bytes();
    let mut replies = Vec::new();
    while !bytes.is_empty() {
        replies.push(Reply::read(&mut bytes).expect("replies are well-formed"));
    }
    replies
}

/// Returns the store's error that caused a reply.
pub(super) fn storage_error(reply: &Reply) -> Option<Error> {
    let Reply::Error(text) = reply else { return None };
    let text = text.strip_prefix("ERR storage: ")?;
    let file = Path::new("behind a reply");
    if text.starts_with("corruption") {
        return Some(Error::corruption(file, 0, text));
    }
    Some(Error::io("read", file, std::io::Error::other(text)))
}

impl Opened {
    pub(super) fn open(env: &SimEnv, workload: &Workload, now_ms: u64) -> Result<Opened> {
        let (engine, databases) = match workload.storage {
            Storage::Engine => {
                let options = workload.options.opened(0, env.incarnation());
                let engine = Engine::open_in(env.clone(), DIR, options)?;
                (Some(engine.clone()), Databases::open(Arc::new(EngineStore::with_cache(engine)), DATABASES)?)
            }
            storage => (None, files::open(env, storage, now_ms)?),
        };
        Ok(Opened {
            storage: workload.storage,
            engine,
            databases: Rc::new(databases),
            busy: Rc::default(),
            clock: Rc::new(RwLock::<SimEnv, _>::new(now_ms)),
        })
    }

    /// Writes a snapshot; returns the number of key changes before it.
    pub(super) fn save(&self, env: &SimEnv, shared: &Shared) -> Result<u64> {
        let now_ms = *self.clock.read();
        let (changes, from) = (self.databases.stats().changes.load(Ordering::Relaxed), shared.tick());
        let snapshot = self.databases.freeze(now_ms)?;
        let at = shared.with(|state| {
            let to = state.history.tick();
            state.history.snapshots.push(Snapshot { from, to, done: false });
            state.history.snapshots.len() - 1
        });
        dump::save(env, &snapshot, &files::snapshot(env)?, &mut |_| Ok(()))?;
        shared.with(|state| state.history.snapshots[at].done = true);
        Ok(changes)
    }

    /// Writes a snapshot and loads it, unless a client changed a key meanwhile.
    pub(super) fn reload(&self, env: &SimEnv, shared: &Shared) -> Result<()> {
        let changes = self.save(env, shared)?;
        let (_clock, context) = self.context(0);
        shared.with(|state| {
            let from = state.history.tick();
            state.history.reloads.push((from, u64::MAX));
        });
        let unchanged = || self.databases.stats().changes.load(Ordering::Relaxed) == changes;
        let loaded = dump::load_if(env, &self.databases, &files::snapshot(env)?, context, &mut |_, _| (), &unchanged)?;
        if loaded.is_none() {
            // The load has deleted its data. If that write has poisoned the store, this call fails.
            self.databases.sync()?;
        }
        shared.with(|state| {
            let to = state.history.tick();
            state.history.reloads.iter_mut().last().expect("one at a time").1 = to;
        });
        Ok(())
    }

    /// Rewrites the log of commands, if there is one.
    pub(super) fn rewrite(&self, env: &SimEnv) -> Result<()> {
        match self.storage {
            Storage::Log { snapshot } => append_only::rewrite(env, &self.databases, snapshot).map(drop),
            _ => Ok(()),
        }
    }

    /// Closes the databases and their files cleanly.
    pub(super) fn close(self, env: &SimEnv, shared: &Shared) -> Result<()> {
        match self.storage {
            Storage::Engine => {}
            Storage::Log { .. } => self.databases.sync()?,
            Storage::Snapshots => drop(self.save(env, shared)?),
        }
        let Opened { engine, databases, .. } = self;
        drop(databases);
        engine.map_or(Ok(()), |engine| engine.close())
    }

    /// Stops the clock, and returns the context for a batch of `seed`.
    pub(super) fn context(&self, seed: u64) -> (Still<'_>, Context) {
        let clock = self.clock.read();
        let context = Context { now_ms: *clock, seed };
        (clock, context)
    }

    /// Executes one command without concurrent clients.
    fn ask(&self, db: usize, args: &[&[u8]]) -> Result<Reply> {
        let (_clock, context) = self.context(0);
        let command = COMMANDS.get(args[0]).and_then(|command| command.called(args).ok()).expect("a known command");
        let (mut plan, mut out) = (Plan::new(), Encoder::new(Protocol::Resp2));
        plan.add(command, args);
        let mut batch = self.databases.begin(&mut plan, context);
        let came = batch.execute(db, command.run, command, args, &mut out);
        assert!(matches!(came, Executed::Done), "no command here waits or needs other keys");
        batch.commit().map_err(|failure| failure.error().clone())?;
        let reply = read_replies(&out).remove(0);
        match storage_error(&reply) {
            Some(error) => Err(error),
            None => Ok(reply),
        }
    }

    /// Reads all databases through commands.
    pub(super) fn read_all(&self) -> Result<Model> {
        let mut model = Model::new();
        for number in 0..DATABASES {
            let mut db = Db::default();
            let keys = self.ask(number, &[b"keys", b"*"])?;
            for key in keys.elements().iter().filter_map(Reply::bytes) {
                let Reply::Integer(expiry) = self.ask(number, &[b"pexpiretime", key])? else {
                    panic!("no time of {key:?}")
                };
                if let Some(value) = self.read_value(number, key)? {
                    db.insert(key, value, u64::try_from(expiry).ok());
                }
            }
            if let Reply::Integer(size) = self.ask(number, &[b"dbsize"])? {
                db.expired = (size as usize).saturating_sub(db.keys.len());
            }
            model.push(db);
        }
        Ok(model)
    }

    /// Reads the value of a key; `None` if it was a hash whose last field has expired.
    fn read_value(&self, db: usize, key: &[u8]) -> Result<Option<Value>> {
        let bytes = |reply: &Reply| reply.bytes().map(<[u8]>::to_vec).unwrap_or_default();
        let all = |reply: Reply| -> Vec<Vec<u8>> { reply.elements().iter().map(bytes).collect() };
        let kind = self.ask(db, &[b"type", key])?;
        Ok(Some(match &kind {
            Reply::Simple(name) if name == "string" => {
                let value = bytes(&self.ask(db, &[b"get", key])?);
                sketch::read(&value).map_or(Value::String(value), Value::Sketch)
            }
            Reply::Simple(name) if name == "list" => Value::List(all(self.ask(db, &[b"lrange", key, b"0", b"-1"])?)),
            Reply::Simple(name) if name == "hash" => {
                let all = all(self.ask(db, &[b"hgetall", key])?);
                if all.is_empty() {
                    return Ok(None);
                }
                let count = (all.len() / 2).to_string();
                let mut args = vec![&b"hpexpiretime"[..], key, b"fields", count.as_bytes()];
                args.extend(all.chunks(2).map(|pair| &pair[0][..]));
                let times = self.ask(db, &args)?;
                let expiry = |time: &Reply| if let Reply::Integer(at) = time { u64::try_from(*at).ok() } else { None };
                let field = |(pair, time): (&[Vec<u8>], &Reply)| {
                    (pair[0].clone(), Field { value: pair[1].clone(), expiry: expiry(time) })
                };
                Value::Hash(all.chunks(2).zip(times.elements()).map(field).collect())
            }
            Reply::Simple(name) if name == "set" => {
                Value::Set(all(self.ask(db, &[b"smembers", key])?).into_iter().collect())
            }
            Reply::Simple(name) if name == "zset" => {
                let all = all(self.ask(db, &[b"zrange", key, b"0", b"-1", b"withscores"])?);
                let score = |text: &[u8]| std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
                Value::Zset(all.chunks(2).map(|pair| (pair[0].clone(), score(&pair[1]).expect("a score"))).collect())
            }
            Reply::Simple(name) if name == "stream" => {
                let info = self.ask(db, &[b"xinfo", b"stream", key, b"full", b"count", b"0"])?;
                Value::Stream(Stream::read(&info).expect("what is known of a stream"))
            }
            other => panic!("{key:?} is listed and has type {other}"),
        }))
    }
}
