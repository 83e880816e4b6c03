//! [`Reference`]: computes a command's expected reply and effect for a given database state.
//!
//! Each command runs on two implementations. The production handler runs in isolation and in memory, without faults,
//! caches or lowered limits, which gives every registered command a reference. The independent
//! [model](crate::check::redis) must agree with it on the requests it supports, and the [laws](super::laws) check the
//! handler on all requests.

use super::content::{Content, DbKey, KeyValue, LIBRARY, hash, put};
use super::errors::code;
use super::laws::Effect;
use super::module_values::ModuleCommand;
use super::{Words, keys_of, views};
use crate::check::redis::model::{self, Call, Db, Entry, Model, Value};
use crate::check::redis::reply::Reply;
use crate::check::redis::stream;
use aidb_env::testing::plant;
use aidb_redis::command::db::Class;
use aidb_redis::command::module_settings::BloomDefaults;
use aidb_redis::command::registry::{EXCLUSIVE, REACHES, Spec, WHOLE};
use aidb_redis::command::{Context, Databases, MemoryStore, Plan, find_command};
use aidb_redis::resp::{Encoder, Protocol};
use aidb_sim::host::world;
use aidb_sim::runtime::exemptions::count;
use aidb_sim::runtime::world::unsimulated;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

/// The number of databases that workloads use.
pub(crate) const DATABASES: usize = 3;
/// Name prefixes of commands whose replies depend on randomness, the encoding or a key's last access.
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
/// Commands that return part of a collection, paired with the command that returns all of it.
const SAMPLING_COMMANDS: [([&str; 2], &str); 3] = [
    (["hrandfield", "hscan"], "hgetall"),
    (["srandmember", "sscan"], "smembers"),
    (["zrandmember", "zscan"], "zrange 0 -1 withscores"),
];
/// Commands that return elements in an unspecified order.
const UNORDERED: [&str; 8] = ["hgetall", "hkeys", "hvals", "keys", "sdiff", "sinter", "smembers", "sunion"];

/// Inverse probability that a command's keys first round-trip through `DUMP` and `RESTORE`, in the reference only.
const RESTORED_ONE_IN: u64 = 8;
/// Planted bugs that also affect the reference, as a real handler bug would. Comparing the two cannot detect them.
const SHARED_BUGS: &[&str] = &[
    "cmd_json_edit_drops_expiry",
    "cmd_zadd_rejected",
    "cmd_bloom_never_grows",
    "cmd_json_trim_excludes_stop",
    "cmd_xdelex_ignores_unread",
];

/// A command's expected outcome.
#[derive(Default)]
pub(super) struct Expected {
    pub(super) changes: Vec<(DbKey, Option<Rc<KeyValue>>)>,
    /// The handler's reply, if the server's reply can be checked against it.
    pub(super) reply: Option<Reply>,
    /// What is wrong with the server's reply or the command's effect, if anything.
    pub(super) mismatch: Option<String>,
}

/// Computes expected replies and effects using an in-memory handler and the independent model.
pub(super) struct Reference {
    databases: Databases,
    plan: Plan,
    /// A mirror of the data in `databases`.
    loaded: Content,
    /// The number of commands run so far.
    runs: u64,
    bloom_defaults: BloomDefaults,
}

impl Default for Reference {
    fn default() -> Reference {
        let databases = unsimulated(|| Databases::open(Arc::new(MemoryStore::new()), DATABASES));
        let databases = databases.expect("in-memory storage cannot fail");
        Reference {
            databases,
            plan: Plan::new(),
            loaded: Content::new(),
            runs: 0,
            bloom_defaults: BloomDefaults::USUAL,
        }
    }
}

impl Reference {
    /// Sets the default parameters for Bloom filters created by subsequent commands.
    pub(super) fn set_bloom_defaults(&mut self, defaults: BloomDefaults) {
        self.bloom_defaults = defaults;
        self.databases.module_settings().set_bloom_defaults(defaults);
    }

    /// Runs a data command against database `db` and checks the server's reply.
    pub(super) fn run(&mut self, content: &Content, db: usize, call: Call<'_>, protocol: Protocol) -> Expected {
        plant(SHARED_BUGS.iter().find(|bug| world().planted(bug)).unwrap_or(&""));
        unsimulated(|| self.expect(content, db, call, protocol))
    }

    fn expect(&mut self, content: &Content, db: usize, call: Call<'_>, protocol: Protocol) -> Expected {
        let Some((_, spec)) = find_command(&views(call.args)) else { return Expected::default() };
        let keys = self.reachable_keys(content, db, spec, call.args);
        let removal = spop_as_srem(spec, call);
        let args = views(removal.as_deref().unwrap_or(call.args));
        let is_deterministic = !UNPREDICTABLE.iter().any(|name| spec.name.starts_with(name));

        // `DBSIZE` counts expired keys until they are removed.
        let has_expired_key = keys.iter().any(|key| content.get(key).is_some_and(|value| value.is_due(call.now_ms)));
        let should_check_expiry = has_expired_key && is_deterministic && !spec.has(WHOLE);
        let without_expired =
            should_check_expiry.then(|| self.run_without_expired(content, &keys, db, call.now_ms, &args, protocol));

        self.runs += 1;
        let is_restored = self.runs.is_multiple_of(RESTORED_ONE_IN);
        for key in &keys {
            self.load(key, content.get(key));
        }
        let mut broken_law = if is_restored { self.restore_all(&keys) } else { None };

        let (reply, has_written) = self.execute(db, call.now_ms, &args, protocol);
        let reported = self.reported_keys();
        let changes = if has_written { self.read_all_back(&keys) } else { Vec::new() };

        let effect = Effect {
            spec,
            args: call.args,
            now_ms: call.now_ms,
            has_failed: reply.error().is_some(),
            keys: &keys,
            before: content,
            after: &self.loaded,
            reported: &reported,
        };
        count("a command keeps the laws of its row", true);
        broken_law = broken_law.or_else(|| effect.broken_law());

        let has_ties = may_have_ties(content, db, spec, call.args, &reply);
        if let Some((other_reply, other_hashes)) = without_expired {
            let is_same = has_ties || is_same_reply(spec, &other_reply, &reply);
            if !is_same || other_hashes != self.hashes(&keys, call.now_ms) {
                broken_law =
                    Some(format!("an expired key affects the result: {reply} with it, {other_reply} without it"));
            }
        }

        let is_predictable = removal.is_none() && is_deterministic && !has_ties;
        let is_different = is_predictable && !is_same_reply(spec, &reply, call.given);

        let sampled = if reply.error().is_none() { self.read_sampled(db, spec, call, protocol) } else { None };
        let is_invalid_sample = sampled.as_ref().is_some_and(|collection| !is_sample_of(collection, spec, call.given));

        let is_rejected = reply.error().is_some_and(|text| code(text) == "ERR");
        let mismatch = if broken_law.is_some() {
            broken_law
        } else if is_different || is_invalid_sample {
            let when = if is_restored { " as after DUMP and RESTORE" } else { "" };
            Some(format!("it replied {}, expected {reply}{when}", call.given))
        } else if ["json", "bf"].contains(&spec.group.name) && call.now_ms > 0 && !keys.is_empty() {
            ModuleCommand { call, protocol, keys: &keys, before: content, after: &self.loaded }
                .mismatch(self.bloom_defaults)
        } else if is_rejected || call.now_ms == 0 {
            // The model supports only valid requests. It also does not cover replicated commands, which a replica
            // executes at time 0, where some of them behave differently.
            None
        } else {
            self.compare_with_model(content, &keys, (db, spec), call, protocol)
        };

        let is_checked = is_predictable || sampled.is_some() || removal.is_some();
        Expected { changes, reply: is_checked.then_some(reply), mismatch }
    }

    /// Runs a command as if its expired keys had already been removed. Returns the reply and the resulting key hashes.
    fn run_without_expired(
        &mut self,
        content: &Content,
        keys: &[DbKey],
        db: usize,
        now_ms: u64,
        args: &[&[u8]],
        protocol: Protocol,
    ) -> (Reply, Vec<u64>) {
        count("an expired key is as good as none", true);
        for key in keys {
            self.load(key, content.get(key).filter(|value| !value.is_due(now_ms)));
        }

        let (reply, has_written) = self.execute(db, now_ms, args, protocol);
        if has_written {
            self.read_all_back(keys);
        }
        (reply, self.hashes(keys, now_ms))
    }

    fn hashes(&self, keys: &[DbKey], now_ms: u64) -> Vec<u64> {
        keys.iter().map(|key| hash(key, self.loaded.get(key), now_ms)).collect()
    }

    /// Passes the keys through `DUMP` and `RESTORE`. Returns a violation message if any value changes.
    fn restore_all(&mut self, keys: &[DbKey]) -> Option<String> {
        for key in keys {
            let Some(value) = self.loaded.get(key).cloned() else { continue };
            count("DUMP and RESTORE change nothing", true);
            let (dumped, _) = self.execute(key.0, 0, &[b"dump", &key.1], Protocol::Resp2);
            self.restore(key, &value, dumped.bytes().unwrap_or_default());
            self.read_back(key);
            if hash(key, self.loaded.get(key), 0) != hash(key, Some(&value), 0) {
                return Some(format!("DUMP and RESTORE change the key {}", key.1.escape_ascii()));
            }
        }
        None
    }

    /// Returns the keys that the last command reported as modified, excluding expirations.
    fn reported_keys(&self) -> Vec<DbKey> {
        let explicit_changes =
            self.plan.changes().filter(|change| change.class != Class::Expired && change.event != "hexpired");
        explicit_changes.filter(|change| change.modifies).map(|change| (change.db, change.key.to_vec())).collect()
    }

    /// Lists the keys that a command in database `db` may read or write.
    fn reachable_keys(&self, content: &Content, db: usize, spec: &Spec, args: &[Vec<u8>]) -> Vec<DbKey> {
        let mut names: BTreeSet<&Vec<u8>> = keys_of(spec, args).into_iter().collect();
        if spec.flags & (WHOLE | REACHES | EXCLUSIVE) != 0 {
            // Include keys left in the reference by earlier commands, because this command would see them unless they
            // are removed.
            let all = content.keys().chain(self.loaded.keys()).filter(|key| **key != LIBRARY);
            names.extend(all.map(|(_, name)| name));
        }

        let crosses_databases = spec.has(EXCLUSIVE) || ["copy", "move"].contains(&spec.name);
        let dbs = if crosses_databases { 0..DATABASES } else { db..db + 1 };
        dbs.flat_map(|db| names.iter().map(move |name| (db, name.to_vec()))).collect()
    }

    /// For a command that samples a collection, returns all of the collection's strings in sorted order.
    fn read_sampled(&mut self, db: usize, spec: &Spec, call: Call<'_>, protocol: Protocol) -> Option<Words> {
        let (_, reader) = SAMPLING_COMMANDS.iter().find(|(names, _)| names.contains(&spec.name))?;
        let mut args: Vec<&[u8]> = reader.split(' ').map(str::as_bytes).collect();
        args.insert(1, &call.args[1]);

        let (collection, _) = self.execute(db, call.now_ms, &args, protocol);
        Some(sorted_strings(&collection))
    }

    /// Runs the production handler. Returns the reply and whether anything was written.
    fn execute(&mut self, db: usize, now_ms: u64, args: &[&[u8]], protocol: Protocol) -> (Reply, bool) {
        let (run, spec) = find_command(args).expect("a data command");
        self.plan.clear();
        self.plan.add(spec, args);
        self.plan.add_all();

        let mut out = Encoder::new(protocol);
        let mut batch = self.databases.begin(&mut self.plan, Context { now_ms, seed: 0 });
        // Ignore the result: any error also appears in the reply.
        let _ = batch.execute(db, run, spec, args, &mut out);
        let has_written = batch.commit().expect("in-memory storage cannot fail").position.is_some();

        let reply = Reply::read(&mut out.bytes()).expect("a command has a reply");
        (reply, has_written)
    }

    /// Sets or deletes a key in the reference databases.
    fn load(&mut self, key: &DbKey, value: Option<&Rc<KeyValue>>) {
        let loaded = put(&mut self.loaded, key, value.cloned());
        let is_current = match (&loaded, value) {
            (Some(loaded), Some(value)) => loaded.is_dumped_as(&value.payload, value.entry.expiry),
            (None, None) => true,
            _ => false,
        };
        if is_current {
            return;
        }

        if let Some(value) = value {
            self.restore(key, value, &value.payload);
        } else {
            self.execute(key.0, 0, &[b"del", &key.1], Protocol::Resp2);
        }
    }

    /// Restores a key from `payload` into the reference databases.
    fn restore(&mut self, (db, name): &DbKey, value: &KeyValue, payload: &[u8]) {
        let expiry = value.entry.expiry.unwrap_or(0).to_string();
        let request: [&[u8]; 6] = [b"restore", name, expiry.as_bytes(), payload, b"replace", b"absttl"];
        // Nothing has expired at time 0, so expired keys are restored too.
        let (reply, _) = self.execute(*db, 0, &request, Protocol::Resp2);
        assert!(reply.error().is_none(), "RESTORE rejected a DUMP payload: {reply}; {:?}", value.entry);
    }

    /// Returns the new value of every key in `keys` that changed.
    fn read_all_back(&mut self, keys: &[DbKey]) -> Vec<(DbKey, Option<Rc<KeyValue>>)> {
        keys.iter().filter_map(|key| self.read_back(key)).collect()
    }

    /// Returns the key's new value if it changed.
    fn read_back(&mut self, key @ (db, name): &DbKey) -> Option<(DbKey, Option<Rc<KeyValue>>)> {
        let mut value = None;
        let result = self.databases.look(&mut self.plan, Context::default(), *db, name, &mut |ctx, name| {
            value = KeyValue::read(ctx, name, self.loaded.get(key))?;
            Ok(())
        });
        result.expect("in-memory storage cannot fail");

        // An unchanged value is read as the same `Rc`.
        let before = put(&mut self.loaded, key, value.clone());
        if before.as_ref().map(Rc::as_ptr) == value.as_ref().map(Rc::as_ptr) {
            return None;
        }
        Some((key.clone(), value))
    }

    /// Describes any disagreement between the model and either the reply or the resulting values of `keys`.
    fn compare_with_model(
        &self,
        before: &Content,
        keys: &[DbKey],
        (db, spec): (usize, &Spec),
        call: Call<'_>,
        protocol: Protocol,
    ) -> Option<String> {
        let args = model::known_form(call.args, call.now_ms)?;
        let mut expected = build_model(before, keys, spec, call.now_ms)?;
        if stream::depends_on_node_bytes(&expected[db], &args) {
            return None;
        }
        let Some(found) = build_model(&self.loaded, keys, spec, call.now_ms) else {
            return (spec.group.name == "hyperloglog").then(|| "it leaves a sketch that cannot be read".to_owned());
        };
        count("a command agrees with the independent model", true);

        // The model only produces RESP2 replies.
        let reply = model::run(&mut expected, db, Call { args: &args, ..call });
        if protocol == Protocol::Resp2 && !reply.allows(call.given) {
            return Some(format!("it replied {}, but the model expects {reply}", call.given));
        }

        model::expire(&mut expected, call.now_ms);
        for key in keys {
            let found = entry_in(&found, key);
            let expected = entry_in(&expected, key);
            if found != expected {
                return Some(format!(
                    "it left {} as {found:?}, but the model expects {expected:?}",
                    key.1.escape_ascii()
                ));
            }
        }
        None
    }
}

/// Loads `keys` into the model as of `now_ms`. Returns `None` if the model does not support this command on one of
/// their values.
fn build_model(content: &Content, keys: &[DbKey], spec: &Spec, now_ms: u64) -> Option<Model> {
    // The model stores a HyperLogLog as registers, so it does not know the raw bytes.
    let reads_bytes = ["string", "bitmap"].contains(&spec.group.name);

    let ignores_values = spec.group.name == "generic" && spec.name != "type";
    let mut model: Model = vec![Db::default(); DATABASES];
    for key @ (db, name) in keys {
        let Some(value) = content.get(key) else { continue };
        let is_sketch = matches!(value.entry.value, Value::Sketch(_));
        if !(value.is_modelled || ignores_values) || (is_sketch && reads_bytes) {
            return None;
        }
        model[*db].keys.insert(name.clone(), value.entry.clone());
    }

    model::expire(&mut model, now_ms);
    Some(model)
}

/// Looks up a key in the model. A hash whose fields have all expired counts as absent.
fn entry_in<'m>(model: &'m Model, (db, name): &DbKey) -> Option<&'m Entry> {
    let entry = model[*db].keys.get(name)?;
    match &entry.value {
        Value::Hash(fields) if fields.is_empty() => None,
        _ => Some(entry),
    }
}

/// Returns an `SREM` of the members returned by `SPOP`, because the reference would pick different ones.
fn spop_as_srem(spec: &Spec, call: Call<'_>) -> Option<Words> {
    if spec.name != "spop" {
        return None;
    }
    let popped = sorted_strings(call.given);
    if popped.is_empty() {
        return None;
    }
    Some([vec![b"srem".to_vec(), call.args[1].clone()], popped].concat())
}

/// Returns whether the command sorts a set by weight. Members with equal weights come back in an unspecified order,
/// unless the result is stored.
fn may_have_ties(content: &Content, db: usize, spec: &Spec, args: &[Vec<u8>], reply: &Reply) -> bool {
    let is_stored = matches!(reply, Reply::Integer(_));
    if !spec.name.starts_with("sort") || is_stored || !args.iter().any(|arg| arg == b"BY") {
        return false;
    }
    content.get(&(db, args[1].clone())).is_some_and(|value| matches!(value.entry.value, Value::Set(_)))
}

fn is_same_reply(spec: &Spec, expected: &Reply, given: &Reply) -> bool {
    if UNORDERED.contains(&spec.name) && !expected.elements().is_empty() {
        sorted_strings(expected) == sorted_strings(given)
    } else {
        expected.is_like(given)
    }
}

/// Returns whether every string in the reply appears in `collection`, which must be sorted.
fn is_sample_of(collection: &Words, spec: &Spec, given: &Reply) -> bool {
    // Skip the cursor at the start of a scan reply.
    let sample = if spec.name.ends_with("scan") { given.elements().last().unwrap_or(given) } else { given };
    sorted_strings(sample).iter().all(|leaf| collection.binary_search(leaf).is_ok())
}

/// Flattens a reply into a sorted list of strings.
fn sorted_strings(reply: &Reply) -> Words {
    if let Some(bytes) = reply.bytes() {
        return vec![bytes.to_vec()];
    }
    let mut all: Words = reply.elements().iter().flat_map(sorted_strings).collect();
    all.sort();
    all
}
