//! Function libraries. `FUNCTION LOAD` runs a library once to collect the functions that it registers, and `FCALL` runs
//! it again in each Lua state that calls one of them.
//!
//! Each library's source is stored as a separate record, and survives a restart. A library's local variables belong
//! to one of several Lua states, and are lost with that state.
//!
//! **In a cluster** with several groups all nodes have the same libraries. Clients of Redis Cluster send each change to
//! every node, so a node accepts a change that another one has just made.
//!
//! **Invariants:** a function name belongs to one library. The stored libraries are those that [`Libraries`] holds.
//! **Checked by** `a_library_that_registers_wrongly_is_refused`, `functions_are_called_by_name` and
//! `libraries_outlive_the_server`.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mlua::{Function as Callback, Table, Value, Variadic};

use super::Scripts;
use super::body::FLAGS;
use super::library_set::{Edit, Libraries};
use super::vm::{Raised, Vm, define_with, text_of};
use crate::words::split;
use aidb_engine::base::ErrorKind;
use aidb_engine::base::sort::SharedSort;
use aidb_engine::lsm::WriteBatch;
use aidb_env::Mutex;
use aidb_redis::command::db::format::{decode_library, function_keys};
use aidb_redis::command::store::Store;
use aidb_redis::command::{Databases, Failure};

/// The reply to deleting a library that does not exist.
pub(crate) const NOT_FOUND: &str = "ERR Library not found";

/// The time limit for a library to register its functions.
const LOAD_TIMEOUT: Duration = Duration::from_millis(500);

/// The memory of a library or a function besides its texts.
const ENTRY_BYTES: usize = 128;

/// A function registered by a library.
#[derive(Debug)]
pub(crate) struct Function {
    pub(crate) name: Vec<u8>,
    pub(crate) description: Option<Vec<u8>>,
    /// The function's flags, in [`FLAGS`] order.
    pub(crate) flags: Vec<&'static str>,
    pub(super) writes: bool,
}

/// A loaded function library.
#[derive(Debug)]
pub(crate) struct Library {
    pub(crate) name: Vec<u8>,
    /// The full source, including the `#!lua` header.
    pub(crate) text: Vec<u8>,
    pub(crate) functions: Vec<Function>,
    /// The approximate size of everything but the source, in memory or in a reply.
    pub(crate) listing_bytes: usize,
}

/// The functions that a library registers, paired with their callbacks.
type Registrations = Vec<(Function, Callback)>;

impl Scripts {
    /// Returns the current libraries. A replica first loads a change that its master has just made, because a client
    /// may already have seen the keys that came with it.
    pub(crate) fn libraries(&self) -> Arc<Libraries> {
        if let Some(databases) = self.replicated.get().and_then(Weak::upgrade)
            && self.is_behind(&databases)
        {
            let _guard = self.updating.lock();
            if self.is_behind(&databases) {
                // The replication link loads the change too, and reports a failure.
                let _ = self.catch_up(&databases);
            }
        }
        self.loaded_libraries()
    }

    fn is_behind(&self, databases: &Databases) -> bool {
        databases.library_changes() > self.loaded_changes.load(Ordering::Acquire)
    }

    /// Returns the libraries without reading the store.
    pub(super) fn loaded_libraries(&self) -> Arc<Libraries> {
        self.libraries.lock().clone()
    }

    /// Makes [`libraries`](Self::libraries) reflect the changes that a master makes to `databases`.
    pub(crate) fn follow(&self, databases: &Arc<Databases>) {
        self.replicated.get_or_init(|| Arc::downgrade(databases));
    }

    /// Loads the stored libraries. Any that fail to load are logged and left in the store.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub(crate) fn open(&self, databases: &Databases) -> aidb_engine::base::Result<()> {
        let _guard = self.updating.lock();
        self.catch_up(databases)
    }

    /// The caller must hold `updating`.
    fn catch_up(&self, databases: &Databases) -> aidb_engine::base::Result<()> {
        let changes = databases.library_changes();
        self.load_from(databases.store())?;
        self.loaded_changes.store(changes, Ordering::Release);
        Ok(())
    }

    /// Returns the error if a library failed to load the last time the store was read.
    pub(crate) fn load_failure(&self) -> Option<String> {
        self.loaded_libraries().failure.clone()
    }

    /// Like [`open`](Self::open), but reads from `store`.
    #[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "this build has no cluster support"))]
    pub(crate) fn read(&self, store: &dyn Store) -> aidb_engine::base::Result<()> {
        let _guard = self.updating.lock();
        self.load_from(store)
    }

    /// The caller must hold `updating`.
    fn load_from(&self, store: &dyn Store) -> aidb_engine::base::Result<()> {
        let (low, high) = function_keys();
        let before = self.loaded_libraries();
        let mut libraries = Libraries::default();
        let mut walk = store.walk(&low, &high, false)?;
        while let Some(key) = walk.key() {
            let name = String::from_utf8_lossy(&key[low.len()..]).into_owned();
            let known = before.get(&key[low.len()..]);
            let library = match decode_library(walk.value()?) {
                Some(text) if let Some(known) = known.filter(|known| known.text == text) => Ok(known.clone()),
                Some(text) => self.read_library(text, None),
                None => Err(b"written by a newer version".to_vec()),
            };
            let change = library.and_then(|library| libraries.draft(false, &|draft| draft.add(&library, false)));
            let added = change.map(|change| libraries.apply(&change));
            if let Err(why) = added {
                let why = format!("function library {name} is not loaded: {}", String::from_utf8_lossy(&why));
                tracing::error!("{why}");
                libraries.failure = Some(why);
            }
            walk.next()?;
        }

        libraries.note_deletions(&before);
        self.library_charge.set(libraries.held_bytes());
        *self.libraries.lock() = Arc::new(libraries);
        self.idle.lock().clear();
        Ok(())
    }

    /// Returns the writes that apply `change` to the cluster-wide libraries.
    pub(crate) fn shared_change(&self, change: &Edit<'_>) -> Result<WriteBatch, Vec<u8>> {
        Ok(self.loaded_libraries().draft(true, change)?.encode().0)
    }

    /// Applies `change` atomically to both memory and the store. `in_transaction` is set if `EXEC` has admitted it.
    pub(crate) fn change(&self, databases: &Databases, change: &Edit<'_>, in_transaction: bool) -> Result<(), Vec<u8>> {
        let _guard = self.updating.lock();
        let mut current = self.libraries.lock();
        let change = current.draft(false, change)?;
        let (mut writes, logged) = change.encode();
        if !writes.is_empty() {
            let written = match in_transaction {
                true => databases.write_aside_in_batch(&mut writes, &logged),
                false => databases.write_aside(&mut writes, &logged),
            };
            written.map_err(|error| match error.kind() {
                // The server has become a replica since it admitted the command.
                ErrorKind::ReadOnly => Failure::READ_ONLY.text().as_bytes().to_vec(),
                _ => format!("MISCONF Errors writing to storage: {error}").into_bytes(),
            })?;
        }

        // This copies the set only while a transaction or a running function holds the old one.
        Arc::make_mut(&mut current).apply(&change);
        self.library_charge.set(current.held_bytes());
        // Discard idle Lua states, which may still hold functions from removed libraries.
        self.idle.lock().clear();
        Ok(())
    }

    /// Parses a library, and runs it within `room` bytes to collect its functions.
    pub(crate) fn read_library(&self, text: &[u8], room: Option<usize>) -> Result<Arc<Library>, Vec<u8>> {
        let (name, code) = parse(text)?;
        let vm = self.vm().map_err(|error| format!("ERR no Lua state for the library: {error}").into_bytes())?;
        vm.begin(0, Some(LOAD_TIMEOUT));
        vm.limit_growth(room.unwrap_or(usize::MAX));
        let registered = register(&vm, &code)?;
        if registered.is_empty() {
            return Err(b"ERR No functions registered".to_vec());
        }
        let functions: Vec<Function> = registered.into_iter().map(|(function, _)| function).collect();
        let bytes_of = |one: &Function| ENTRY_BYTES + one.name.len() + one.description.as_ref().map_or(0, Vec::len);
        let listing_bytes = ENTRY_BYTES + 2 * name.len() + functions.iter().map(bytes_of).sum::<usize>();
        Ok(Arc::new(Library { name, text: text.to_vec(), functions, listing_bytes }))
    }
}

impl Library {
    /// Returns the approximate memory of the library.
    pub(super) fn held_bytes(&self) -> usize {
        self.text.len() + self.listing_bytes
    }

    /// Returns the named function's callback in `vm`, running the library there first if necessary.
    pub(super) fn load_into(self: &Arc<Library>, vm: &mut Vm, name: &[u8]) -> Result<Callback, Vec<u8>> {
        // The VM keeps the library alive, so its address is a unique ID.
        let id = Arc::as_ptr(self) as usize;
        if !vm.functions.contains_key(&id) {
            let (_, code) = parse(&self.text)?;
            vm.begin(0, Some(LOAD_TIMEOUT));
            let callbacks = register(vm, &code)?.into_iter().map(|(function, code)| (function.name, code)).collect();
            vm.functions.insert(id, (self.clone(), callbacks));
        }
        let code = vm.functions.get(&id).and_then(|(_, callbacks)| callbacks.get(name));
        code.cloned().ok_or_else(|| b"ERR Function not found".to_vec())
    }
}

/// Parses the `#!lua name=..` header. Returns the library name and the code, which starts with the header's newline.
fn parse(text: &[u8]) -> Result<(Vec<u8>, Vec<u8>), Vec<u8>> {
    if !text.starts_with(b"#!") {
        return Err(b"ERR Missing library metadata".to_vec());
    }
    let end = text.iter().position(|&byte| byte == b'\n').ok_or(b"ERR Invalid library metadata")?;
    let words = split(&text[..end]).map_err(|_| b"ERR Invalid library metadata")?;
    let (engine, options) = words.split_first().expect("the line starts with #!");
    let engine = &engine[2..];
    let mut name = None;

    for word in options {
        let (option, given) = word.split_at(word.len().min(5));
        if !option.eq_ignore_ascii_case(b"name=") {
            return Err([b"ERR Invalid metadata value given: ", &word[..]].concat());
        }
        if name.replace(given).is_some() {
            return Err(b"ERR Invalid metadata value, name argument was given multiple times".to_vec());
        }
    }

    let name = name.ok_or(b"ERR Library name was not given")?;
    check_name(name)?;
    if !engine.eq_ignore_ascii_case(b"lua") {
        return Err([b"ERR Engine '", engine, b"' not found"].concat());
    }
    Ok((name.to_vec(), text[end..].to_vec()))
}

fn check_name(name: &[u8]) -> Result<(), Vec<u8>> {
    if !name.is_empty() && name.iter().all(|&byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        return Ok(());
    }
    let text = "ERR Library names can only contain letters, numbers, or underscores(_) and must be at least one character long";
    Err(text.as_bytes().to_vec())
}

/// Runs a library and returns the functions that it registers.
fn register(vm: &Vm, code: &[u8]) -> Result<Registrations, Vec<u8>> {
    let to_reply = |error: mlua::Error| [b"ERR Error registering functions: ERR ", &text_of(&error).0[..]].concat();
    let chunk = vm.compile("@user_function", code);
    let chunk = chunk.map_err(|why| format!("ERR Error compiling function: {why}").into_bytes())?;
    // Set to `None` after the run, so that later registrations fail.
    let registered = Arc::new(Mutex::<Option<Registrations>>::new(Some(Vec::new())));
    let sink = registered.clone();
    let register = define_with(&vm.lua, move |_, args: Variadic<Value>| {
        let mut registered = sink.lock();
        let Some(registered) = &mut *registered else {
            return refuse("redis.register_function can only be called on FUNCTION LOAD command");
        };
        let (function, code) = parse_registration(&args)?;
        if registered.iter().any(|(other, _)| other.name == function.name) {
            return refuse("Function already exists in the library");
        }
        registered.push((function, code));
        Ok(())
    });
    let result = vm.load(chunk, register.map_err(to_reply)?);
    let registered = registered.lock().take().unwrap_or_default();
    let (succeeded, value) = result.map_err(to_reply)?;
    if succeeded {
        return Ok(registered);
    }

    let text = match &value {
        Value::Table(table) => table.raw_get::<mlua::LuaString>("err").map_err(to_reply)?.as_bytes().to_vec(),
        Value::String(text) if *text == "not enough memory" => b"ERR not enough memory".to_vec(),
        _ => b"ERR error in error handling".to_vec(),
    };
    Err([b"ERR Error registering functions: ", &text[..]].concat())
}

fn refuse<R>(text: &str) -> Result<R, Raised> {
    Err(Raised::Reply(format!("ERR {text}").into_bytes()))
}

fn text_of_value(value: &Value) -> Option<Vec<u8>> {
    match value {
        Value::String(text) => Some(text.as_bytes().to_vec()),
        Value::Integer(number) => Some(number.to_string().into_bytes()),
        _ => None,
    }
}

/// Parses the `redis.register_function` arguments: either a name and a callback, or a table of named arguments.
fn parse_registration(args: &[Value]) -> Result<(Function, Callback), Raised> {
    let (function, code) = match args {
        [Value::Table(named)] => parse_named_args(named)?,
        [_] => {
            return refuse(
                "calling redis.register_function with a single argument is only applicable to Lua table (representing named \
                 arguments).",
            );
        }
        [name, code] => {
            let Some(name) = text_of_value(name) else {
                return refuse("first argument to redis.register_function must be a string");
            };
            let Value::Function(code) = code else {
                return refuse("second argument to redis.register_function must be a function");
            };
            (Function { name, description: None, flags: Vec::new(), writes: true }, code.clone())
        }
        _ => return refuse("wrong number of arguments to redis.register_function"),
    };
    check_name(&function.name).map_err(Raised::Reply)?;
    Ok((function, code))
}

/// Parses the table that describes a function.
fn parse_named_args(named: &Table) -> Result<(Function, Callback), Raised> {
    let mut name = None;
    let mut code = None;
    let mut description = None;
    let mut flags = Vec::new();
    for pair in named.pairs::<Value, Value>() {
        let (key, value) = pair?;
        let Some(key) = text_of_value(&key) else {
            return refuse("named argument key given to redis.register_function is not a string");
        };
        match (&key[..], value) {
            (b"function_name", value) => name = Some(text_of_value(&value).ok_or("function_name")),
            (b"description", value) => description = Some(text_of_value(&value).ok_or("description")),
            (b"callback", Value::Function(given)) => code = Some(given),
            (b"callback", _) => {
                return refuse("callback argument given to redis.register_function must be a function");
            }
            (b"flags", Value::Table(given)) => flags = parse_flags(&given)?,
            (b"flags", _) => {
                return refuse("flags argument to redis.register_function must be a table representing function flags");
            }
            _ => return refuse("unknown argument given to redis.register_function"),
        }
    }

    let not_a_string =
        |what: &str| refuse(&format!("{what} argument given to redis.register_function must be a string"));
    let description = description.transpose().or_else(not_a_string)?;
    let Some(name) = name.transpose().or_else(not_a_string)? else {
        return refuse("redis.register_function must get a function name argument");
    };
    let Some(code) = code else { return refuse("redis.register_function must get a callback argument") };
    let writes = !flags.contains(&"no-writes");
    Ok((Function { name, description, flags, writes }, code))
}

fn parse_flags(given: &Table) -> Result<Vec<&'static str>, Raised> {
    let mut named = Vec::new();
    for flag in given.sequence_values::<Value>() {
        let flag = flag?;
        let known = FLAGS.iter().position(|known| matches!(&flag, Value::String(text) if *text == **known));
        let Some(known) = known else { return refuse("unknown flag given") };
        named.push(known);
    }
    named.order();
    named.dedup();
    Ok(named.into_iter().map(|at| FLAGS[at]).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_names_the_library() {
        let parse_error = |text: &str| String::from_utf8(parse(text.as_bytes()).unwrap_err()).unwrap();
        assert_eq!(parse_error("x"), "ERR Missing library metadata");
        assert_eq!(parse_error("#!lua\nx"), "ERR Library name was not given");
        assert_eq!(parse_error("#!js name=a\nx"), "ERR Engine 'js' not found");
        assert_eq!(parse_error("#!lua name=a b\nx"), "ERR Invalid metadata value given: b");
        assert!(parse_error("#!lua name=a name=b\nx").ends_with("given multiple times"));
        assert!(parse_error("#!lua name=a-b\nx").starts_with("ERR Library names can only contain"));
        assert_eq!(parse_error("#!lua name=\"a\nx"), "ERR Invalid library metadata");
        for line in ["#!lua name=a_1", "#!LUA Name=a_1", "#!lua name=\"a_1\"", "#!lua 'name=a_1'", "#!lua\tname=a_1\r"]
        {
            assert_eq!(parse(format!("{line}\nx").as_bytes()).unwrap(), (b"a_1".to_vec(), b"\nx".to_vec()), "{line}");
        }
    }
}
