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
use aidb_env::{Env, Mono};
use aidb_redis::resp::{Encoder, spell};

/// A call's arguments, or an error reply if they are missing or invalid.
pub(super) type Words<'a, 'w> = Result<&'a mut [&'w [u8]], &'static str>;
/// The capacity that the reply buffer keeps between calls.
const KEPT_REPLY_BYTES: usize = 64 << 10;

/// A script's `KEYS` and `ARGV`.
pub(super) type Given<'a> = (&'a [&'a [u8]], &'a [&'a [u8]]);

/// Runs commands for a script.
pub(super) trait Host {
    /// Runs a command, and writes its reply.
    fn call(&mut self, words: Words<'_, '_>, out: &mut Encoder) -> Result<(), CallError>;

    /// Writes a reply saying whether the client's ACL rules permit the request.
    fn check(&mut self, words: Words<'_, '_>, out: &mut Encoder) -> Result<(), CallError>;

    /// Reserves memory for a reply that is about to grow to `bytes`. If that fails, the host discards the reply.
    fn reserve_reply(&mut self, _bytes: usize) -> bool {
        true
    }

    /// Called periodically with the current time while the script runs.
    fn note_time(&mut self, _now: Mono) {}
}

/// The reason that a call produced no reply.
pub(super) enum CallError {
    /// An error reply: `redis.call` raises it, and `redis.pcall` returns it.
    Reply(Vec<u8>),
    /// The script must terminate.
    Ended,
    /// A panic, caught because it must not unwind through Lua.
    Panic(Box<dyn Any + Send>),
}

/// The state of a single script execution.
pub(super) struct Invocation<'a> {
    host: &'a mut dyn Host,
    control: &'a Control,
    args: Given<'a>,
    /// Receives the script's reply.
    out: &'a mut Encoder,
    /// The result of the last call. It is stored here so that a Lua error cannot skip its destructor.
    reply: Encoder,
    error: Option<CallError>,
}

impl<'a> Invocation<'a> {
    pub(super) fn new(host: &'a mut dyn Host, control: &'a Control, args: Given<'a>, out: &'a mut Encoder) -> Self {
        Invocation { host, control, args, out, reply: Encoder::default(), error: None }
    }

    /// Calls the host with the values on `stack` as arguments, and returns its reply.
    fn ask(&mut self, stack: &Stack, check_only: bool) -> Option<&[u8]> {
        let host = &mut *self.host;
        let out = &mut self.reply;
        out.clear(KEPT_REPLY_BYTES);
        let ask = |words: Words<'_, '_>| if check_only { host.check(words, out) } else { host.call(words, out) };
        let result = catch_unwind(AssertUnwindSafe(|| with_words(stack, ask)));
        self.error = result.map_or_else(|panic| Some(CallError::Panic(panic)), Result::err);
        self.error.is_none().then(|| self.reply.bytes())
    }
}

/// Converts a call's string and number arguments to byte slices, and passes them to `take`.
fn with_words<R>(stack: &Stack, take: impl FnOnce(Words<'_, '_>) -> R) -> R {
    let mut words = Vec::with_capacity(stack.len() as usize);
    let mut numbers = Vec::new();
    for index in 1..=stack.len() {
        match stack.get(index) {
            Item::Text(text) => words.push(text),
            Item::Number(number) => {
                let integer = Item::Number(number).integer();
                numbers.push((words.len(), integer.map_or_else(|| spell(number), |integer| integer.to_string())));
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

/// Clears the slot when the script ends, even if it panics.
struct SlotGuard<'s>(&'s HostSlot);

impl Drop for SlotGuard<'_> {
    fn drop(&mut self) {
        self.0.0.store(ptr::null_mut(), Ordering::Relaxed);
    }
}

impl HostSlot {
    /// Registers the Lua functions that use this slot. Scripts find theirs in the `redis` table, and the prelude finds
    /// its own in `host`.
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
            // SAFETY: this function is called by Lua, and its caller has finished using the invocation.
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

        Ok(())
    }

    /// Installs a hook that passes the current time to the host and to `check` every `instructions` instructions.
    pub(super) fn set_hook(
        self: &Arc<Self>,
        lua: &Lua,
        instructions: u32,
        check: impl Fn(&Lua, Mono) -> mlua::Result<VmState> + Send + 'static,
    ) -> mlua::Result<()> {
        let slot = self.clone();
        lua.set_global_hook(HookTriggers::new().every_nth_instruction(instructions), move |lua, _| {
            let now = Env::current().now();
            // SAFETY: Lua runs the hook between two instructions, when no other function uses the invocation.
            unsafe { slot.note_time(now) };
            check(lua, now)
        })
    }

    /// Passes the current time to the host of the running script, if there is one.
    ///
    /// # Safety
    /// Same as [`running`](Self::running).
    pub(super) unsafe fn note_time(&self, now: Mono) {
        if let Some(running) = unsafe { self.running() } {
            running.host.note_time(now);
        }
    }

    /// Makes `invocation` available to the Lua functions while `run` executes a script.
    pub(super) fn lend<R>(&self, mut invocation: Invocation<'_>, run: impl FnOnce() -> R) -> R {
        let before = self.0.swap(ptr::from_mut(&mut invocation).cast(), Ordering::Relaxed);
        assert!(before.is_null(), "a state runs one script at a time");
        let _guard = SlotGuard(self);
        run()
    }

    /// # Safety
    /// The caller must be a function in this slot's Lua state, which ensures that it runs on the thread that called
    /// `lend`. It must drop the reference before returning or running Lua code. Finalizers are not a concern, because
    /// scripts cannot create them.
    unsafe fn running<'r>(&self) -> Option<&'r mut Invocation<'static>> {
        unsafe { self.0.load(Ordering::Relaxed).as_mut() }
    }
}

/// # Safety
/// `upvalues` must be the upvalues that `function` expects.
pub(super) unsafe fn closure(
    lua: &Lua,
    function: lua_CFunction,
    upvalues: impl IntoLuaMulti,
) -> mlua::Result<Function> {
    unsafe { lua.exec_raw(upvalues, |state| ffi::lua_pushcclosure(state, function, ffi::lua_gettop(state))) }
}

/// Runs a Lua function's `body`, which returns its result count, or `None` on error.
///
/// # Safety
/// Same as [`Stack::new`]. In addition, the upvalues must be the slot and the error-reporting function.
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

unsafe extern "C-unwind" fn call<const CHECK_ONLY: bool>(state: *mut lua_State) -> c_int {
    let body = |stack: &mut Stack, running: &mut Invocation<'_>| {
        let mut reply = running.ask(stack, CHECK_ONLY)?;
        // Drop the arguments first, because thousands of them could have filled the stack.
        stack.truncate(0);
        reply::push(stack, &mut reply);
        running.reply.clear(KEPT_REPLY_BYTES);
        Some(1)
    };
    unsafe { enter(state, body) }
}

/// Returns `KEYS` and `ARGV`.
unsafe extern "C-unwind" fn lists(state: *mut lua_State) -> c_int {
    let body = |stack: &mut Stack, running: &mut Invocation<'_>| {
        let (keys, arguments) = running.args;
        stack.push_array(keys.len(), |stack, at| stack.push_text(keys[at]));
        stack.push_array(arguments.len(), |stack, at| stack.push_text(arguments[at]));
        Some(2)
    };
    unsafe { enter(state, body) }
}

/// Writes its argument as the script's reply.
unsafe extern "C-unwind" fn write_reply(state: *mut lua_State) -> c_int {
    let body = |stack: &mut Stack, running: &mut Invocation<'_>| {
        let resp3 = running.control.resp3.load(Ordering::Relaxed);
        ReplyWriter { start: running.out.len(), out: running.out, host: running.host, resp3 }.write(stack, 1, 0);
        Some(0)
    };
    unsafe { enter(state, body) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::script::vm::Vm;

    /// A host that echoes the first argument, and panics on ACL checks.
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
