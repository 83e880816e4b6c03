//! [`Call`]: the call context for native functions, such as those of `bit`, `cjson`, `cmsgpack` and `struct`.
//!
//! These functions work on Lua's [`Stack`], and keep its invariant: their buffers belong to the Lua state, and an error
//! is returned before it is raised. **Invariant:** a function leaves its arguments on the stack, so their strings
//! outlive the call. **No checker:** a breach would be a read of freed memory, which only the address sanitizer of
//! `fuzz/targets/lua_json.rs` may show.
#![expect(unsafe_code, reason = "Lua's C interface")]

use std::ffi::{CStr, c_int};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use mlua::ffi::{self, lua_State};
use mlua::{LightUserData, Lua, Table};

use super::heap::OutputLimit;
use super::host::{HostSlot, closure};
use super::json;
use super::stack::{Item, Stack};
use super::vm::{Control, PRELUDE_NAME};
use aidb_env::Env;
use aidb_env::Mutex;

/// Maximum buffer capacity retained between calls.
const RETAINED_BYTES_MAX: usize = 16 << 10;

/// A native function's result. The error is the message to raise, without the script position.
pub(super) type Outcome<T = ()> = Result<T, String>;

/// A native function and its name. The function pushes its results onto the stack.
pub(super) type Native = (&'static str, fn(&mut Call<'_>) -> Outcome);

/// Scratch memory shared by all native functions in one Lua state.
struct Scratch {
    control: Arc<Control>,
    slot: Arc<HostSlot>,
    buffer: Vec<u8>,
    json: json::State,
}

/// Builds the native libraries for one Lua state.
pub(super) struct Natives<'l> {
    pub(super) lua: &'l Lua,
    scratch: *mut Scratch,
}

impl Natives<'_> {
    /// Attaches the scratch memory to `lua`. Also returns a handle to the `cjson` settings.
    pub(super) fn new(lua: &Lua, control: Arc<Control>, slot: Arc<HostSlot>) -> (Natives<'_>, json::Shared) {
        let owner = Arc::new(Mutex::new(Scratch { control, slot, buffer: Vec::new(), json: json::State::default() }));
        let scratch = owner.data_ptr();
        let settings = owner.lock().json.settings.clone();
        assert!(lua.set_app_data(owner).is_none(), "earlier functions would lose their memory");
        (Natives { lua, scratch }, settings)
    }

    pub(super) fn library(&self, functions: &'static [Native]) -> mlua::Result<Table> {
        let library = self.lua.create_table()?;
        for native in functions {
            let upvalues =
                (LightUserData(std::ptr::from_ref(native).cast_mut().cast()), LightUserData(self.scratch.cast()));
            // SAFETY: these are the upvalues of `enter`. The state owns the second one.
            library.raw_set(native.0, unsafe { closure(self.lua, enter, upvalues) }?)?;
        }
        Ok(library)
    }
}

unsafe extern "C-unwind" fn enter(state: *mut lua_State) -> c_int {
    // SAFETY: native functions never run Lua code, so only one can borrow the scratch memory at a time. The error
    // message is dropped before Lua raises it.
    unsafe {
        let (name, run) = *ffi::lua_touserdata(state, ffi::lua_upvalueindex(1)).cast::<Native>();
        let Scratch { control, slot, buffer, json } = &mut *ffi::lua_touserdata(state, ffi::lua_upvalueindex(2)).cast();
        buffer.clear();
        let is_interrupted = &|| {
            let now = Env::current().now();
            slot.note_time(now);
            control.is_over(now)
        };
        let limit = OutputLimit::new(control, is_interrupted);
        let arguments = ffi::lua_gettop(state);
        let mut call = Call { stack: Stack::new(state), arguments, name, buffer, limit, json, control, is_interrupted };
        if run(&mut call).map_err(|text| *call.buffer = text.into_bytes()).is_err() {
            call.truncate(0);
            ffi::luaL_where(state, caller_level(state));
            call.push_buffer();
            ffi::lua_concat(state, 2);
            ffi::lua_error(state);
        }

        call.buffer.clear();
        call.buffer.shrink_to(RETAINED_BYTES_MAX);
        call.len() - call.arguments
    }
}

/// Returns the stack level of the running function's caller, skipping the frames of the prelude.
///
/// # Safety
/// `state` must be running a native function.
unsafe fn caller_level(state: *mut lua_State) -> c_int {
    // SAFETY: zeros are a valid `lua_Debug`, and `lua_getinfo` sets `source` to a C string.
    let is_prelude = |level: &c_int| unsafe {
        let mut frame: ffi::lua_Debug = std::mem::zeroed();
        ffi::lua_getstack(state, *level, &raw mut frame) != 0
            && ffi::lua_getinfo(state, c"S".as_ptr(), &raw mut frame) != 0
            && CStr::from_ptr(frame.source).to_bytes() == PRELUDE_NAME.as_bytes()
    };
    (1..).take_while(is_prelude).count() as c_int + 1
}

/// The arguments and scratch memory of a native function call.
pub(super) struct Call<'c> {
    pub(super) stack: Stack,
    /// The number of arguments.
    pub(super) arguments: c_int,
    pub(super) name: &'static str,
    pub(super) control: &'c Control,
    /// A scratch buffer, empty at the start of each call.
    pub(super) buffer: &'c mut Vec<u8>,
    pub(super) limit: OutputLimit<'c>,
    pub(super) json: &'c mut json::State,
    /// Returns whether the script has to end. A function that may run for long calls this periodically.
    pub(super) is_interrupted: &'c dyn Fn() -> bool,
}

impl Deref for Call<'_> {
    type Target = Stack;

    fn deref(&self) -> &Stack {
        &self.stack
    }
}

impl DerefMut for Call<'_> {
    fn deref_mut(&mut self) -> &mut Stack {
        &mut self.stack
    }
}

/// Returns the error for an invalid argument of function `name`.
pub(super) fn bad_argument(at: impl std::fmt::Display, name: &str, why: &str) -> String {
    format!("bad argument #{at} to '{name}' ({why})")
}

impl<'c> Call<'c> {
    #[cold]
    fn expected(&self, at: c_int, wanted: &str) -> String {
        let got = if at <= self.arguments { self.type_name(at) } else { "nil" };
        bad_argument(at, self.name, &format!("{wanted} expected, got {got}"))
    }

    /// Returns an argument as a number, coercing numeric strings.
    #[inline]
    pub(super) fn number(&self, at: c_int) -> Outcome<f64> {
        let number = match (at <= self.arguments).then(|| self.get(at)) {
            Some(Item::Number(number)) => Some(number),
            Some(Item::Text(text)) => std::str::from_utf8(text).ok().and_then(|text| text.trim().parse().ok()),
            _ => None,
        };
        number.ok_or_else(|| self.expected(at, "number"))
    }

    /// Like [`number`](Self::number), but returns `default` if the argument is missing.
    pub(super) fn number_or(&self, at: c_int, default: f64) -> Outcome<f64> {
        if at <= self.arguments { self.number(at) } else { Ok(default) }
    }

    /// Returns an argument as a string, coercing numbers.
    pub(super) fn text(&mut self, at: c_int) -> Outcome<&'c [u8]> {
        let text = if at <= self.arguments { self.coerce_text(at).map(std::ptr::from_ref) } else { None };
        // SAFETY: arguments stay on the stack for the whole call, and Lua never moves a string.
        text.map(|text| unsafe { &*text }).ok_or_else(|| self.expected(at, "string"))
    }

    pub(super) fn push_buffer(&mut self) {
        self.stack.push_text(self.buffer);
    }
}
