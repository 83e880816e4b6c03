//! [`Reference`]: the reply and the effect of one command on a content.
//!
//! Two implementations run each command. The product's own handler runs alone, in memory, without faults, caches or low limits; so every
//! registered command has a reference. The [model](crate::check::redis) shares no code with it, and must agree on the requests that it knows.

use super::content::{Content, DbKey, KeyValue, LIBRARY, put};
use super::{Words, keys_of, views};
use crate::check::redis::model::{self, Call, Db, Model, Value};
use crate::check::redis::reply::Reply;
use aidb::command::db::find_command;
use aidb::command::module_settings::BloomDefaults;
use aidb::command::registry::{EXCLUSIVE, REACHES, Spec, WHOLE};
use aidb::command::{Context, Databases, MemoryStore, Plan};
use aidb::env::StdEnv;
use aidb::resp::{Encoder, Protocol};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

/// The databases that workloads use.
pub(crate) const DATABASES: usize = 3;
/// The beginnings of the names of commands whose replies depend on chance, on the layout, or on the last use of a key.
const UNPREDICTABLE: [&str; 13] = [
    "dump",
    "hrandfield",
    "hscan",
    "json.debug",
    "memory",
    "object",
    "randomkey",
    "scan",
    "srandmember",
    "sscan",
    "xinfo",
    "zrandmember",
    "zscan",
];
/// Commands that reply with a part of a collection, and a command that reads all of it.
const SAMPLES: [([&str; 2], &str); 3] = [
    (["hrandfield", "hscan"], "hgetall"),
    (["srandmember", "sscan"], "smembers"),
    (["zrandmember", "zscan"], "zrange 0 -1 withscores"),
];
const UNORDERED: [&str; 8] = ["hgetall", "hkeys", "hvals", "keys", "sdiff", "sinter", "smembers", "sunion"];

/// The result of a command.
#[derive(Default)]
pub(super) struct Expected {
    pub(super) changes: Vec<(DbKey, Option<Rc<KeyValue>>)>,
    /// The handler's reply, if the given one can be judged.
    pub(super) reply: Option<Reply>,
    /// Why the given reply or the effect is wrong.
    pub(super) objection: Option<String>,
}

/// See the module.
pub(super) struct Reference {
    databases: Databases<StdEnv>,
    plan: Plan,
    /// The content of `databases`.
    held: Content,
}

impl Default for Reference {
    fn default() -> Reference {
        let databases =
            Databases::open(Arc::new(MemoryStore::<StdEnv>::new()), DATABASES).expect("memory has no faults");
        Reference { databases, plan: Plan::new(), held: Content::new() }
    }
}

impl Reference {
    /// Sets the parameters of the Bloom filters that the next commands create without naming any.
    pub(super) fn set_bloom_defaults(&self, defaults: BloomDefaults) {
        self.databases.module_settings().set_bloom_defaults(defaults);
    }

    /// Runs a data command in database `db` of a content, and judges the reply that the server has given.
    pub(super) fn run(&mut self, content: &Content, db: usize, call: Call<'_>, protocol: Protocol) -> Expected {
        let Some((_, spec)) = find_command(&views(call.args)) else { return Expected::default() };
        let mut names: BTreeSet<&Vec<u8>> = keys_of(spec, call.args).into_iter().collect();
        if spec.flags & (WHOLE | REACHES | EXCLUSIVE) != 0 {
            names.extend(content.keys().chain(self.held.keys()).filter(|key| **key != LIBRARY).map(|key| &key.1));
        }

        let is_local = !spec.has(EXCLUSIVE) && !["copy", "move"].contains(&spec.name);
        let dbs = if is_local { db..db + 1 } else { 0..DATABASES };
        let keys: Vec<DbKey> = dbs.flat_map(|db| names.iter().map(move |name| (db, name.to_vec()))).collect();
        for key in &keys {
            self.load(key, content.get(key));
        }

        let popped: Words = leaves(call.given).into_iter().filter(|_| spec.name == "spop").collect();
        let removal = (!popped.is_empty()).then(|| [vec![b"srem".to_vec(), call.args[1].clone()], popped].concat());
        let (reply, has_written) =
            self.execute(db, call.now_ms, &views(removal.as_deref().unwrap_or(call.args)), protocol);
        let changes = keys.iter().filter(|_| has_written).filter_map(|key| self.read_back(key)).collect();
        let is_refused = matches!(&reply, Reply::Error(text) if text.starts_with("ERR"));

        // The members of a set have no order among equal weights, unless they are stored.
        let has_ties = spec.name.starts_with("sort")
            && !matches!(reply, Reply::Integer(_))
            && call.args.iter().any(|arg| arg == b"BY")
            && content.get(&(db, call.args[1].clone())).is_some_and(|value| matches!(value.entry.value, Value::Set(_)));
        let is_predictable =
            removal.is_none() && !has_ties && !UNPREDICTABLE.iter().any(|name| spec.name.starts_with(name));
        let is_equal = match UNORDERED.contains(&spec.name) && !reply.elements().is_empty() {
            true => leaves(&reply) == leaves(call.given),
            false => reply.is_like(call.given),
        };
        let whole =
            SAMPLES.iter().find(|(names, _)| names.contains(&spec.name)).filter(|_| reply.error().is_none()).map(
                |(_, words)| {
                    let mut args: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
                    args.insert(1, &call.args[1]);
                    leaves(&self.execute(db, call.now_ms, &args, protocol).0)
                },
            );

        let drawn =
            if spec.name.ends_with("scan") { call.given.elements().last().unwrap_or(call.given) } else { call.given };
        let is_foreign =
            whole.as_ref().is_some_and(|whole| leaves(drawn).iter().any(|leaf| whole.binary_search(leaf).is_err()));
        let objection = match is_predictable && !is_equal || is_foreign {
            true => Some(format!("it replies {}, not {reply}", call.given)),
            // Commands of a master run at time 0 in a replica, where some have other rules.
            false if is_refused || call.now_ms == 0 => None,
            false => self.ask_model(content, &keys, (db, spec), call, protocol),
        };

        Expected {
            changes,
            reply: (is_predictable || whole.is_some() || removal.is_some()).then_some(reply),
            objection,
        }
    }

    fn execute(&mut self, db: usize, now_ms: u64, args: &[&[u8]], protocol: Protocol) -> (Reply, bool) {
        let (run, spec) = find_command(args).expect("a data command");
        let mut out = Encoder::new(protocol);
        self.plan.clear();
        self.plan.add(spec, args);
        self.plan.add_all();
        let mut batch = self.databases.begin(&mut self.plan, Context { now_ms, seed: 0 });
        let _ = batch.execute(db, run, spec, args, &mut out);
        let has_written = batch.commit().expect("memory has no faults").position.is_some();
        (Reply::read(&mut out.bytes()).expect("a command has a reply"), has_written)
    }

    fn load(&mut self, key @ (db, name): &DbKey, value: Option<&Rc<KeyValue>>) {
        let held = put(&mut self.held, key, value.cloned());
        if held.as_ref().map(|held| (&held.payload, held.entry.expiry))
            == value.map(|value| (&value.payload, value.entry.expiry))
        {
            return;
        }

        let expiry = value.and_then(|value| value.entry.expiry).unwrap_or(0).to_string();
        let request: &[&[u8]] = match value {
            Some(value) => &[b"restore", name, expiry.as_bytes(), &value.payload, b"replace", b"absttl"],
            None => &[b"del", name],
        };
        let (reply, _) = self.execute(*db, 0, request, Protocol::Resp2);
        assert!(
            !matches!(reply, Reply::Error(_)),
            "RESTORE refuses a payload of DUMP: {reply}; {:?}",
            value.map(|value| &value.entry)
        );
    }

    /// Returns the new value of a key if it has changed.
    fn read_back(&mut self, key: &DbKey) -> Option<(DbKey, Option<Rc<KeyValue>>)> {
        let mut value = None;
        let looked = self.databases.look(&mut self.plan, Context::default(), key.0, &key.1, &mut |ctx, name| {
            KeyValue::read(ctx, name, self.held.get(key)).map(|read| value = read)
        });
        looked.expect("memory has no faults");
        let before = put(&mut self.held, key, value.clone());
        (before.as_ref().map(Rc::as_ptr) != value.as_ref().map(Rc::as_ptr)).then(|| (key.clone(), value))
    }

    /// Returns the model's objection to a reply, or to the values that the handler has left in `keys`.
    fn ask_model(
        &self,
        before: &Content,
        keys: &[DbKey],
        (db, spec): (usize, &Spec),
        call: Call<'_>,
        protocol: Protocol,
    ) -> Option<String> {
        let args = model::known_form(call.args, call.now_ms)?;
        let model_of = |content: &Content| {
            let mut model: Model = vec![Db::default(); DATABASES];
            for (key, value) in keys.iter().filter_map(|key| content.get_key_value(key)) {
                let reads_bytes =
                    matches!(value.entry.value, Value::Sketch(_)) && ["string", "bitmap"].contains(&spec.group.name);
                (value.is_modelled && !reads_bytes)
                    .then(|| model[key.0].keys.insert(key.1.clone(), value.entry.clone()))?;
            }
            model::expire(&mut model, call.now_ms);
            Some(model)
        };
        let mut model = model_of(before)?;
        let found = model_of(&self.held)?;
        let reply = model::run(&mut model, db, Call { args: &args, ..call });
        if protocol == Protocol::Resp2 && !reply.allows(call.given) {
            return Some(format!("it replies {}, and the model {reply}", call.given));
        }

        model::expire(&mut model, call.now_ms);
        keys.iter().find_map(|(db, name)| {
            let [found, expected] = [&found, &model]
                .map(|model| model[*db].keys.get(name).filter(|entry| entry.value != Value::Hash([].into())));
            (found != expected)
                .then(|| format!("it leaves {} as {found:?}, and the model as {expected:?}", name.escape_ascii()))
        })
    }
}

/// Lists the strings of a reply, sorted.
fn leaves(reply: &Reply) -> Words {
    let mut all: Words = reply.elements().iter().flat_map(leaves).chain(reply.bytes().map(<[u8]>::to_vec)).collect();
    all.sort();
    all
}
