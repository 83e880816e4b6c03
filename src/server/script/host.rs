//! [`HostSlot`]: gives a script access to the command that runs it: its arguments, `redis.call`, and its reply.
//!
//! A Lua state creates these functions once, and then runs many scripts. Each script has an [`Invocation`] on the stack
//! of its thread, which the functions reach through a pointer. The pointer is null between scripts.
//!
//! The functions work on Lua's [`Stack`]: they borrow arguments, and push replies. A function of `mlua` raises their
//! errors.
#![expect(unsafe_code, reason = "Lua's C interface; the functions outlive each script, so no lifetime connects them")]

use std::any::Any;
use std::ffi::c_int;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::{AtomicPtr, Ordering};

use mlua::ffi::{self, lua_CFunction, lua_State};
use mlua::{Function, HookTriggers, IntoLuaMulti, LightUserData, Lua, Table, VmState};

use super::api::error_table;
use super::reply::{self, ReplyWriter};
use super::stack::{Item, Stack};
use super::vm::{Control, ErrorReply, raise};
use crate::env::{Env, Mono};
use crate::resp::{Encoder, spell};
use crate::server::host::HostEnv;

/// A call's arguments, or an error reply if they are missing or invalid.
pub(super) type Words<'a, 'w> = Result<&'a mut [&'w [u8]], &'static str>;
/// The keys of a script, and its other arguments.
pub(super) type Given<'a> = (&'a [&'a [u8]], &'a [&'a [u8]]);

/// Runs commands for a script.
pub(super) trait Host {
    /// Runs a command, and writes its reply.
    fn call(&mut self, words: Words<'_, '_>, out: &mut Encoder) -> Result<(), CallError>;

    /// Replies whether the client may send a request.
    fn check(&mut self, words: Words<'_, '_>, out: &mut Encoder) -> Result<(), CallError>;

    /// Called periodically with the current time while the script runs.
    fn note_time(&mut self, _now: Mono) {}
}

/// Why a call has no reply.
pub(super) enum CallError {
    /// An error reply: `redis.call` raises it, and `redis.pcall` returns it.
    Reply(Vec<u8>),
    /// The script has to end.
    Ended,
    /// A panic, caught because it must not unwind through Lua.
    Panic(Box<dyn Any + Send>),
}

/// One run of a script.
pub(super) struct Invocation<'a> {
    host: &'a mut dyn Host,
    control: &'a Control,
    given: Given<'a>,
    /// Gets the reply of the script.
    out: &'a mut Encoder,
    /// The result of the last call. It is stored here so that a Lua error cannot skip its destructor.
    reply: Encoder,
    error: Option<CallError>,
}

impl<'a> Invocation<'a> {
    pub(super) fn new(host: &'a mut dyn Host, control: &'a Control, given: Given<'a>, out: &'a mut Encoder) -> Self {
        Invocation { host, control, given, out, reply: Encoder::default(), error: None }
    }

    /// Passes the values of `stack` to the host. Returns its reply.
    fn ask(&mut self, stack: &Stack, only_checks: bool) -> Option<&[u8]> {
        let host = &mut *self.host;
        let out = &mut self.reply;
        out.clear(1 << 16);
        let ask = |words: Words<'_, '_>| if only_checks { host.check(words, out) } else { host.call(words, out) };
        let asked = catch_unwind(AssertUnwindSafe(|| with_words(stack, ask)));
        self.error = asked.map_or_else(|panic| Some(CallError::Panic(panic)), Result::err);
        self.error.is_none().then(|| self.reply.bytes())
    }
}

/// Converts the arguments of a call, which are strings and numbers.
fn with_words<R>(stack: &Stack, take: impl FnOnce(Words<'_, '_>) -> R) -> R {
    let mut words = Vec::with_capacity(stack.len() as usize);
    let mut numbers = Vec::new();
    for index in 1..=stack.len() {
        match stack.get(index) {
            Item::Text(text) => words.push(text),
            Item::Number(number) => {
                let whole = Item::Number(number).integer();
                numbers.push((words.len(), whole.map_or_else(|| spell(number), |whole| whole.to_string())));
                words.push(&[]);
            }
            _ => return take(Err("ERR Lua redis lib command arguments must be strings or integers")),
        }
    }

    for (at, text) in &numbers {
        words[*at] = text.as_bytes();
    }
    take(match &mut words[..] {
        [] => Err("ERR Please specify at least one argument for this redis lib call"),
        words => Ok(words),
    })
}

/// Points to the running script's invocation, and is null between scripts.
#[derive(Debug, Default)]
pub(super) struct HostSlot(AtomicPtr<Invocation<'static>>);

/// Empties the slot when a script ends, even by a panic.
struct Lent<'s>(&'s HostSlot);

impl Drop for Lent<'_> {
    fn drop(&mut self) {
        self.0.0.store(ptr::null_mut(), Ordering::Relaxed);
    }
}

impl HostSlot {
    /// Creates the functions of a state that use the slot: in the table `redis` for scripts, and in `host` for the
    /// prelude.
    pub(super) fn define(
        self: &Arc<Self>,
        lua: &Lua,
        control: &Arc<Control>,
        redis: &Table,
        host: &Table,
    ) -> mlua::Result<()> {
        let functions: [(_, _, lua_CFunction); 5] = [
            (redis, "call", call::<false>),
            (redis, "pcall", call::<false>),
            (redis, "acl_check_cmd", call::<true>),
            (host, "lists", lists),
            (host, "reply", write_reply),
        ];

        for (table, name, function) in functions {
            let slot = self.clone();
            let control = control.clone();
            // SAFETY: Lua runs this function, and its caller uses the invocation no more.
            let fail = move |lua: &Lua, ()| match unsafe { slot.running() }.and_then(|running| running.error.take()) {
                Some(CallError::Reply(text)) if name == "pcall" => error_table(lua, &text),
                Some(CallError::Reply(text)) => Err(mlua::Error::external(ErrorReply(text))),
                Some(CallError::Ended) => Err(raise(lua, &control)),
                Some(CallError::Panic(panic)) => resume_unwind(panic),
                None => Err(mlua::Error::runtime("no script is running")),
            };
            let upvalues = (LightUserData(Arc::as_ptr(self).cast_mut().cast()), lua.create_function(fail)?);

            // SAFETY: these are the upvalues of `enter`. The second one keeps the slot alive.
            table.raw_set(name, unsafe { closure(lua, function, upvalues) }?)?;
        }

        // SAFETY: these are the upvalues of `watched`.
        let watch = |lua: &Lua, upvalues: (Function, Table, Function)| unsafe { closure(lua, watched, upvalues) };
        host.raw_set("watch", lua.create_function(watch)?)
    }

    /// Sets the hook of the slot's state. At intervals of `instructions`, it passes the time to the host and `check`.
    pub(super) fn set_hook(
        self: &Arc<Self>,
        lua: &Lua,
        instructions: u32,
        check: impl Fn(&Lua, Mono) -> mlua::Result<VmState> + Send + 'static,
    ) -> mlua::Result<()> {
        let slot = self.clone();
        lua.set_global_hook(HookTriggers::new().every_nth_instruction(instructions), move |lua, _| {
            let now = HostEnv.now();
            // SAFETY: Lua runs the hook between two instructions, when no other function uses the invocation.
            if let Some(running) = unsafe { slot.running() } {
                running.host.note_time(now);
            }
            check(lua, now)
        })
    }

    /// Calls `run`, which runs a script. Meanwhile the functions use `invocation`.
    pub(super) fn lend<R>(&self, mut invocation: Invocation<'_>, run: impl FnOnce() -> R) -> R {
        let before = self.0.swap(ptr::from_mut(&mut invocation).cast(), Ordering::Relaxed);
        assert!(before.is_null(), "a state runs one script at a time");
        let _lent = Lent(self);
        run()
    }

    /// # Safety
    /// The caller is a function of the slot's state, so it runs on the thread that has called `lend`. It drops the
    /// reference before it returns or runs Lua code. No finalizer is such code, since scripts cannot make one.
    unsafe fn running<'r>(&self) -> Option<&'r mut Invocation<'static>> {
        unsafe { self.0.load(Ordering::Relaxed).as_mut() }
    }
}

/// # Safety
/// `function` expects these `upvalues`.
pub(super) unsafe fn closure(
    lua: &Lua,
    function: lua_CFunction,
    upvalues: impl IntoLuaMulti,
) -> mlua::Result<Function> {
    unsafe { lua.exec_raw(upvalues, |state| ffi::lua_pushcclosure(state, function, ffi::lua_gettop(state))) }
}

/// Runs the `body` of a function, which returns the number of its results, or `None` after an error.
///
/// # Safety
/// As [`Stack::new`]. The function's upvalues are its slot, and the function that reports errors.
#[inline]
unsafe fn enter(state: *mut lua_State, body: fn(&mut Stack, &mut Invocation<'_>) -> Option<c_int>) -> c_int {
    unsafe {
        let slot = &*ffi::lua_touserdata(state, ffi::lua_upvalueindex(1)).cast::<HostSlot>();
        if let Some(running) = slot.running()
            && let Some(results) = body(&mut Stack::new(state), running)
        {
            return results;
        }
        ffi::lua_pushvalue(state, ffi::lua_upvalueindex(2));
        ffi::lua_call(state, 0, 1);
        1
    }
}

unsafe extern "C-unwind" fn call<const ONLY_CHECKS: bool>(state: *mut lua_State) -> c_int {
    let body = |stack: &mut Stack, running: &mut Invocation<'_>| {
        let mut reply = running.ask(stack, ONLY_CHECKS)?;
        // Thousands of arguments may fill the stack.
        stack.truncate(0);
        reply::push(stack, &mut reply);
        Some(1)
    };
    unsafe { enter(state, body) }
}

/// Returns `KEYS` and `ARGV`.
unsafe extern "C-unwind" fn lists(state: *mut lua_State) -> c_int {
    let body = |stack: &mut Stack, running: &mut Invocation<'_>| {
        let (keys, arguments) = running.given;
        stack.push_array(keys.len(), |stack, at| stack.push_text(keys[at]));
        stack.push_array(arguments.len(), |stack, at| stack.push_text(arguments[at]));
        Some(2)
    };
    unsafe { enter(state, body) }
}

/// Writes its argument as the reply of the script.
unsafe extern "C-unwind" fn write_reply(state: *mut lua_State) -> c_int {
    let body = |stack: &mut Stack, running: &mut Invocation<'_>| {
        ReplyWriter { out: running.out, resp3: running.control.resp3.load(Ordering::Relaxed) }.write(stack, 1, 0);
        Some(0)
    };
    unsafe { enter(state, body) }
}

/// Wraps upvalue 1, a Lua library function without upvalues. If the first argument is a key in upvalue 2, calls upvalue
/// 3 first. The wrapped function runs in this frame so that its errors keep their name and line.
unsafe extern "C-unwind" fn watched(state: *mut lua_State) -> c_int {
    unsafe {
        if ffi::lua_gettop(state) > 0 {
            ffi::lua_pushvalue(state, 1);
            if ffi::lua_rawget(state, ffi::lua_upvalueindex(2)) != ffi::LUA_TNIL {
                ffi::lua_pushvalue(state, ffi::lua_upvalueindex(3));
                ffi::lua_call(state, 0, 0);
            }
            ffi::lua_pop(state, 1);
        }
        let Some(function) = ffi::lua_tocfunction(state, ffi::lua_upvalueindex(1)) else { return 0 };
        function(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::script::vm::Vm;

    /// Replies with the first word, and panics at a check.
    struct Echo;

    impl Host for Echo {
        fn call(&mut self, words: Words<'_, '_>, out: &mut Encoder) -> Result<(), CallError> {
            out.bulk(words.unwrap()[0]);
            Ok(())
        }

        fn check(&mut self, _: Words<'_, '_>, _: &mut Encoder) -> Result<(), CallError> {
            panic!("a command")
        }
    }

    #[test]
    fn functions_reach_the_host_only_while_its_script_runs() {
        let vm = Vm::new().unwrap();
        let mut out = Encoder::default();
        let [echo, panics] = ["return redis.call(2^53)", "pcall(redis.acl_check_cmd, 'x')"]
            .map(|code| vm.compile("@user_script", code.as_bytes()).unwrap());
        let mut run = |script| {
            let _ = vm.run(script, Invocation::new(&mut Echo, &vm.control, (&[], &[]), &mut out), false);
        };
        assert!(echo.call::<()>(()).is_err());
        assert!(catch_unwind(AssertUnwindSafe(|| run(&panics))).is_err());
        assert!(echo.call::<()>(()).is_err());
        run(&echo);
        assert_eq!(out.bytes(), b"$16\r\n9007199254740992\r\n");
    }
}
