//! [`Vm`]: a Lua state with the libraries for scripts. Its [`Control`] ends a running script.
//!
//! States are pooled. A state runs one script at a time, on the thread of the script's session. `prelude.lua` defines
//! the globals.
//!
//! **To end a script**, the hook is first set to every instruction, and then raises an error. Otherwise a loop around
//! `pcall` would continue forever. Coroutines inherit the hook of their creator.
//!
//! **Limits:** 256 MiB of memory for each state.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mlua::chunk::ChunkMode;
use mlua::debug::Debug;
use mlua::{FromLuaMulti, Function, HookTriggers, IntoLuaMulti, Lua, LuaOptions, StdLib, Table, Value, VmState};

use super::host::{HostSlot, Invocation};
use super::library::Library;
use super::native::{Natives, bad_argument};
use super::{api, bits, json, msgpack, pack, standard};
use crate::os::allocator;
use aidb_engine::base::hash::{Map, scatter};
use aidb_engine::base::memory_pool::ProcessMemory;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_env::{Env, Mono};
use aidb_env::{Mutex, hooks};

pub(super) const MEMORY_BYTES_MAX: usize = 256 << 20;
/// The longest source that is compiled. Lua's lexer overflows an integer on a token of 1 GiB (CVE-2025-46819).
/// `loadstring` needs no such check, because its argument lives in the state.
const SOURCE_BYTES_MAX: usize = MEMORY_BYTES_MAX;
const _: () = assert!(SOURCE_BYTES_MAX < 1 << 29);
/// The error that unwinds a script which has to end.
pub(super) const ENDED: &str = "the script was ended";
/// The chunk name of `prelude.lua`.
pub(super) const PRELUDE_NAME: &str = "=aikv";
/// A state that holds more bytes than this after a script is discarded.
const KEPT_BYTES_MAX: usize = 16 << 20;
/// Maximum amount of garbage that an idle state may keep.
const GARBAGE_BYTES_MAX: usize = 256 << 10;
/// Maximum number of compiled scripts cached per state.
const COMPILED_MAX: usize = 1000;
/// Stack levels to search for the script's position.
const LEVELS_MAX: usize = 64;
/// Why a script must abort.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The script may continue.
    No,
    /// The script exceeded its time limit.
    TimedOut,
    /// The script was killed by `SCRIPT KILL` or a shutdown.
    Killed,
}

/// The state of a running script that its host functions and other threads access.
#[derive(Debug)]
pub(crate) struct Control {
    end: AtomicU8,
    /// The script's position when it was ended.
    location: Mutex<Option<ScriptLine>>,
    /// The script's start time and time limit, in nanoseconds.
    began: AtomicU64,
    time: AtomicU64,
    /// Whether `redis.setresp` has selected RESP3.
    pub(super) resp3: AtomicBool,
    /// Whether a script has modified the state in a way that the next script could observe.
    pub(super) is_tainted: AtomicBool,
    /// Whether an allocation has failed during the script.
    pub(super) is_starved: AtomicBool,
    /// Set if the process can be measured.
    pub(super) process: OnceLock<ProcessMemory>,
    random: AtomicU64,
    /// The state's memory usage in bytes, as of the last check.
    held: AtomicUsize,
}

/// A source name and a line number.
pub(super) type ScriptLine = (String, usize);

impl Control {
    fn new() -> Control {
        Control {
            end: AtomicU8::new(End::No as u8),
            location: Mutex::new(None),
            began: AtomicU64::new(0),
            time: AtomicU64::new(u64::MAX),
            resp3: AtomicBool::new(false),
            is_tainted: AtomicBool::new(false),
            is_starved: AtomicBool::new(false),
            process: OnceLock::new(),
            random: AtomicU64::new(0),
            held: AtomicUsize::new(0),
        }
    }

    /// Returns the state's memory usage in bytes, as of the last check.
    pub(super) fn held_bytes(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }

    /// Returns the script's position when it was ended.
    pub(super) fn location(&self) -> Option<ScriptLine> {
        self.location.lock().take()
    }

    fn begin(&self, seed: u64, time: Option<Duration>) {
        self.end.store(End::No as u8, Ordering::Relaxed);
        self.time.store(time.map_or(u64::MAX, |time| time.as_nanos() as u64), Ordering::Relaxed);
        self.began.store(Env::current().now().0, Ordering::Relaxed);
        self.resp3.store(false, Ordering::Relaxed);
        self.is_starved.store(false, Ordering::Relaxed);
        self.random.store(seed, Ordering::Relaxed);
    }

    pub(super) fn began(&self) -> Mono {
        Mono(self.began.load(Ordering::Relaxed))
    }

    /// Ends the script at its next check.
    pub(super) fn end(&self, why: End) {
        self.end.store(why as u8, Ordering::Release);
    }

    pub(super) fn why(&self) -> End {
        match self.end.load(Ordering::Acquire) {
            0 => End::No,
            1 => End::TimedOut,
            _ => End::Killed,
        }
    }

    /// Checks the time limit. Returns true if the script has to end.
    pub(super) fn is_over(&self, now: Mono) -> bool {
        let time = self.time.load(Ordering::Relaxed);
        if self.why() == End::No && time < u64::MAX && now.since(self.began()) > Duration::from_nanos(time) {
            self.end(End::TimedOut);
        }
        self.why() != End::No
    }

    /// Returns a random number in `0.0..1.0`, derived from the batch's seed.
    pub(super) fn chance(&self) -> f64 {
        let state = self.random.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        (scatter(state) >> 11) as f64 / (1_u64 << 53) as f64
    }

    pub(super) fn seed(&self, seed: u64) {
        self.random.store(seed, Ordering::Relaxed);
    }
}

/// Records the script's position, and returns the error that ends it. The error is raised again at every following
/// instruction.
pub(super) fn raise(lua: &Lua, control: &Arc<Control>) -> mlua::Error {
    control.location.lock().get_or_insert_with(|| script_line(lua).unwrap_or_default());
    let next = control.clone();
    let hook = move |lua: &Lua, _: &Debug<'_>| -> mlua::Result<VmState> { Err(raise(lua, &next)) };
    match lua.set_global_hook(HookTriggers::new().every_nth_instruction(1), hook) {
        Ok(()) => mlua::Error::runtime(ENDED),
        Err(error) => error,
    }
}

/// An error raised by a host function.
#[derive(Debug)]
pub(super) enum Raised {
    /// A message that is prefixed with the caller's position, as in Lua's standard library.
    Here(String),
    /// An error reply, reported unchanged.
    Reply(Vec<u8>),
    /// An error raised by Lua itself.
    Lua(mlua::Error),
}

impl Raised {
    pub(super) fn here(text: impl Into<String>) -> Raised {
        Raised::Here(text.into())
    }

    /// Creates the error for an invalid argument.
    pub(super) fn argument(at: usize, name: &str, why: &str) -> Raised {
        Raised::Here(bad_argument(at, name, why))
    }

    fn into_error(self, lua: &Lua) -> mlua::Error {
        match self {
            Raised::Here(text) => mlua::Error::RuntimeError(location(lua, 1).map_or(String::new(), in_front) + &text),
            Raised::Reply(text) => mlua::Error::external(ErrorReply(text)),
            Raised::Lua(error) => error,
        }
    }
}

impl From<mlua::Error> for Raised {
    fn from(error: mlua::Error) -> Raised {
        Raised::Lua(error)
    }
}

fn in_front((source, line): ScriptLine) -> String {
    format!("{}:{line}: ", source.trim_start_matches('@'))
}

/// An error reply that passes through Lua.
#[derive(Debug)]
pub(super) struct ErrorReply(pub(super) Vec<u8>);

impl fmt::Display for ErrorReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.0))
    }
}

impl std::error::Error for ErrorReply {}

/// Returns the text of an error, and whether it is an error reply.
pub(super) fn text_of(error: &mlua::Error) -> (Vec<u8>, bool) {
    match error {
        mlua::Error::CallbackError { cause, .. } | mlua::Error::WithContext { cause, .. } => text_of(cause),
        mlua::Error::RuntimeError(text) => (text.clone().into_bytes(), false),
        mlua::Error::MemoryError(_) => (b"not enough memory".to_vec(), false),
        other => match other.downcast_ref::<ErrorReply>() {
            Some(ErrorReply(text)) => (text.clone(), true),
            None => (other.to_string().into_bytes(), false),
        },
    }
}

/// Returns the script's current position.
pub(super) fn script_line(lua: &Lua) -> Option<ScriptLine> {
    (0..LEVELS_MAX).find_map(|level| location(lua, level).filter(|(source, _)| source.starts_with("@user_")))
}

/// Returns the source and line of the function at stack `level`, if it is written in Lua.
fn location(lua: &Lua, level: usize) -> Option<ScriptLine> {
    lua.inspect_stack(level, |debug| {
        let source = debug.source().source.map(|source| source.into_owned());
        source.zip(debug.current_line())
    })?
}

/// Adds a function to a library.
pub(super) fn define<A: FromLuaMulti, R: IntoLuaMulti>(
    lua: &Lua,
    library: &Table,
    name: &str,
    run: impl Fn(&Lua, A) -> Result<R, Raised> + Send + Sync + 'static,
) -> mlua::Result<()> {
    library.raw_set(name, define_with(lua, run)?)
}

/// Creates a function whose errors look like those of Lua's own libraries.
pub(super) fn define_with<A: FromLuaMulti, R: IntoLuaMulti>(
    lua: &Lua,
    run: impl Fn(&Lua, A) -> Result<R, Raised> + Send + Sync + 'static,
) -> mlua::Result<Function> {
    lua.create_function(move |lua, args: A| run(lua, args).map_err(|raised| raised.into_error(lua)))
}

/// Returns Lua's name for the type of a value.
pub(super) fn type_name(value: Option<&Value>) -> &'static str {
    match value {
        None => "no value",
        Some(Value::Integer(_) | Value::Number(_)) => "number",
        Some(Value::LightUserData(_) | Value::UserData(_) | Value::Error(_)) => "userdata",
        Some(value) => value.type_name(),
    }
}

/// Converts an argument to a number; strings with a number are accepted.
pub(super) fn number_at(args: &[Value], at: usize, name: &str) -> Result<f64, Raised> {
    let number = match args.get(at - 1) {
        Some(Value::Integer(number)) => Some(*number as f64),
        Some(Value::Number(number)) => Some(*number),
        Some(Value::String(text)) => text.to_str().ok().and_then(|text| text.trim().parse().ok()),
        _ => None,
    };
    number.ok_or_else(|| {
        let got = type_name(args.get(at - 1).or(Some(&Value::Nil)));
        Raised::argument(at, name, &format!("number expected, got {got}"))
    })
}

/// Compiled functions, by name.
pub(super) type Functions = SortedMap<Vec<u8>, Function>;

/// A pooled Lua state that runs one script at a time.
pub(crate) struct Vm {
    pub(super) lua: Lua,
    pub(super) control: Arc<Control>,
    /// Where `redis.call` finds the command that runs the script.
    host: Arc<HostSlot>,
    globals: Table,
    run: Function,
    load: Function,
    json: json::Shared,
    compiled: Map<String, Function>,
    /// The libraries that have run in this state, by address, with the code of their functions.
    pub(super) functions: Map<usize, (Arc<Library>, Functions)>,
    /// Whether a script has run since the pool last looked for states to drop.
    pub(super) was_used: bool,
    /// Memory usage after the last full garbage collection.
    collected_bytes: usize,
}

impl Vm {
    pub(super) fn new() -> mlua::Result<Vm> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::new().catch_rust_panics(false))?;
        let control = Arc::new(Control::new());
        let host = lua.create_table()?;
        let slot = Arc::<HostSlot>::default();
        api::define_host(&lua, &host, &control, &slot)?;
        let (natives, settings) = Natives::new(&lua, control.clone(), slot.clone());
        host.raw_set("standard", natives.library(standard::FUNCTIONS)?)?;
        host.raw_set("bit", natives.library(bits::FUNCTIONS)?)?;
        host.raw_set("cjson", json::library(&natives, &settings)?)?;
        host.raw_set("cmsgpack", msgpack::library(&natives)?)?;
        host.raw_set("struct", natives.library(pack::FUNCTIONS)?)?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name(PRELUDE_NAME);
        let made: Table = prelude.call(host)?;
        lua.set_memory_limit(MEMORY_BYTES_MAX)?;
        let vm = Vm {
            globals: made.raw_get("globals")?,
            run: made.raw_get("run")?,
            load: made.raw_get("load")?,
            was_used: false,
            collected_bytes: counted_bytes(&lua),
            lua,
            control,
            host: slot,
            json: settings,
            compiled: Map::default(),
            functions: Map::default(),
        };
        vm.reset_hook().map(|()| vm)
    }

    /// Installs the clock-checking hook, replacing any hook that aborted a script.
    pub(super) fn reset_hook(&self) -> mlua::Result<()> {
        *self.control.location.lock() = None;
        self.set_hook(hook_instructions())
    }

    /// Installs the hook that runs every `instructions`.
    pub(super) fn set_hook(&self, instructions: u32) -> mlua::Result<()> {
        let watched = self.control.clone();
        self.host.set_hook(&self.lua, instructions, move |lua, now| {
            watched.held.store(counted_bytes(lua), Ordering::Relaxed);
            if watched.is_over(now) { Err(raise(lua, &watched)) } else { Ok(VmState::Continue) }
        })
    }

    /// Compiles a script. The error is Lua's message.
    pub(super) fn compile(&self, name: &str, code: &[u8]) -> Result<Function, String> {
        if code.len() > SOURCE_BYTES_MAX {
            return Err(format!("the source is longer than {} MiB", SOURCE_BYTES_MAX >> 20));
        }
        let chunk = self.lua.load(code).set_name(name).set_mode(ChunkMode::Text).set_environment(self.globals.clone());
        chunk.into_function().map_err(|error| match error {
            mlua::Error::SyntaxError { message, .. } => message,
            other => other.to_string(),
        })
    }

    /// Returns the compiled script, from the cache if possible.
    pub(crate) fn script(&mut self, digest: &str, code: &[u8]) -> Result<Function, String> {
        if let Some(function) = self.compiled.get(digest) {
            return Ok(function.clone());
        }
        let function = self.compile("@user_script", code)?;
        if self.compiled.len() >= COMPILED_MAX {
            self.compiled.clear();
        }
        self.compiled.insert(digest.to_owned(), function.clone());
        Ok(function)
    }

    /// Runs a script, or a library function if `named` is set. Returns the error with its message and position, or
    /// `None` if the script produced a reply.
    pub(super) fn run(&self, task: &Function, invocation: Invocation<'_>, named: bool) -> mlua::Result<Option<Value>> {
        let ran = self.host.lend(invocation, || self.run.call((task, named)));
        let error = match &ran {
            Ok(Some(Value::String(text))) => text.as_bytes().to_vec(),
            Ok(Some(Value::Table(located))) => {
                located.raw_get("err").map_or(Vec::new(), |text: mlua::LuaString| text.as_bytes().to_vec())
            }
            Err(error) => text_of(error).0,
            Ok(_) => return ran,
        };
        self.control.is_starved.fetch_or(error.ends_with(b"not enough memory"), Ordering::Relaxed);
        ran
    }

    /// Runs a library, which registers functions with `register`.
    pub(super) fn load(&self, library: Function, register: Function) -> mlua::Result<(bool, Value)> {
        self.load.call((library, register))
    }

    /// Prepares the state for a script with the time limit `time`.
    pub(super) fn begin(&self, seed: u64, time: Option<Duration>) {
        self.control.begin(seed, time);
        self.json.reset();
    }

    /// Returns the state's memory usage in bytes.
    pub(super) fn held_bytes(&self) -> usize {
        counted_bytes(&self.lua)
    }

    /// Returns the state's memory usage, excluding garbage that is due for collection.
    pub(super) fn live_bytes(&self) -> usize {
        self.held_bytes().min(self.collected_bytes + GARBAGE_BYTES_MAX)
    }

    pub(super) fn has_garbage(&self) -> bool {
        self.live_bytes() < self.held_bytes()
    }

    /// Runs a full garbage collection and returns the state.
    pub(super) fn collected(self) -> mlua::Result<Vm> {
        // Repeat, because each cycle only halves Lua's string table and buffer.
        let mut before = usize::MAX;
        while self.held_bytes() + GARBAGE_BYTES_MAX / 8 < before {
            before = self.held_bytes();
            self.lua.gc_collect()?;
        }
        Ok(Vm { collected_bytes: self.held_bytes(), ..self })
    }

    /// Returns true if the state is unchanged, and small enough to keep.
    pub(super) fn is_reusable(&self) -> bool {
        !self.control.is_tainted.load(Ordering::Relaxed) && self.held_bytes() <= KEPT_BYTES_MAX
    }

    /// Lets the state grow by at most `bytes`, outside of a script's run.
    pub(super) fn limit_growth(&self, bytes: usize) {
        let limit = self.lua.used_memory().saturating_add(bytes).min(MEMORY_BYTES_MAX);
        self.lua.set_memory_limit(limit).expect("the state has accepted a limit before");
    }
}

/// Returns the number of instructions between checks of the clock and the heap. Where the process can be measured, a
/// script that is charged in time may outgrow the pool instead of starting over.
pub(super) fn hook_instructions() -> u32 {
    if allocator::is_measurable() { 5_000 } else { 100_000 }
}

/// Returns a state's memory usage. This depends on the address space layout, so the simulator caps it to stay
/// deterministic.
fn counted_bytes(lua: &Lua) -> usize {
    (lua.used_memory() as u64).min(hooks::limit("server.lua_bytes", u64::MAX)) as usize
}
