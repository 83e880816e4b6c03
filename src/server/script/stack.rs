//! [`Stack`]: the stack of a function that Lua calls through its C interface.
//!
//! `redis.call`, replies and the libraries use the stack directly, because every `mlua` value costs a lock, a reference
//! and a protected call.
//!
//! **Invariant:** no frame between the function and a [`Stack`] method owns a value with a destructor, because Lua
//! raises errors, including out-of-memory errors, with `longjmp`. Only methods that take `&self` never raise.
//! **No checker:** a violation would skip a destructor, which no test detects.
#![expect(unsafe_code, reason = "Lua's C interface")]

use std::ffi::{CStr, c_int};

use mlua::ffi::{self, lua_State};

/// A value on the stack.
#[derive(Clone, Copy)]
pub(super) enum Item<'s> {
    Nil,
    Boolean(bool),
    Number(f64),
    Text(&'s [u8]),
    Table,
    Other,
}

impl Item<'_> {
    /// Returns the value as an integer, if it is a number with no fractional part.
    #[inline]
    pub(super) fn integer(self) -> Option<i64> {
        let Item::Number(number) = self else { return None };
        Some(number as i64).filter(|truncated| *truncated < i64::MAX && *truncated as f64 == number)
    }
}

/// The index of the topmost value.
pub(super) const TOP: c_int = -1;

/// The Lua stack of a C function. Methods that may free a string take `&mut self`, so no string can be borrowed across
/// them.
pub(super) struct Stack(*mut lua_State);

// SAFETY: every method relies on the contract documented on `new`.
impl Stack {
    /// # Safety
    /// `state` must be the state that Lua passed to the running function. Callers must uphold the module invariant, use
    /// only valid indexes, call table methods only on tables, and [`reserve`](Self::reserve) space at each level of
    /// recursion.
    pub(super) unsafe fn new(state: *mut lua_State) -> Stack {
        Stack(state)
    }

    pub(super) fn len(&self) -> c_int {
        unsafe { ffi::lua_gettop(self.0) }
    }

    /// Returns the value at `index`. The bottom of the stack is 1, and negative indexes count from the [`TOP`].
    #[inline]
    pub(super) fn get(&self, index: c_int) -> Item<'_> {
        unsafe {
            match ffi::lua_type(self.0, index) {
                ffi::LUA_TNONE | ffi::LUA_TNIL => Item::Nil,
                ffi::LUA_TBOOLEAN => Item::Boolean(ffi::lua_toboolean(self.0, index) != 0),
                ffi::LUA_TNUMBER => Item::Number(ffi::lua_tonumber(self.0, index)),
                ffi::LUA_TSTRING => {
                    let mut len = 0;
                    let start = ffi::lua_tolstring(self.0, index, &mut len);
                    Item::Text(std::slice::from_raw_parts(start.cast(), len))
                }
                ffi::LUA_TTABLE => Item::Table,
                _ => Item::Other,
            }
        }
    }

    pub(super) fn type_name(&self, index: c_int) -> &'static str {
        unsafe { CStr::from_ptr(ffi::luaL_typename(self.0, index)) }.to_str().unwrap_or_default()
    }

    /// Returns whether a value is `cjson.null`.
    pub(super) fn is_null(&self, index: c_int) -> bool {
        unsafe {
            ffi::lua_type(self.0, index) == ffi::LUA_TLIGHTUSERDATA && ffi::lua_touserdata(self.0, index).is_null()
        }
    }

    /// Returns a value as a string, converting a number in place.
    pub(super) fn coerce_text(&mut self, index: c_int) -> Option<&[u8]> {
        let mut len = 0;
        let start = unsafe { ffi::lua_tolstring(self.0, index, &mut len) };
        (!start.is_null()).then(|| unsafe { std::slice::from_raw_parts(start.cast(), len) })
    }

    /// Reserves `LUA_MINSTACK` more stack slots.
    pub(super) fn reserve(&mut self) {
        unsafe { ffi::luaL_checkstack(self.0, ffi::LUA_MINSTACK, c"too many values".as_ptr()) }
    }

    /// Makes room for `count` more values. Returns false if Lua's stack cannot grow that far.
    pub(super) fn try_reserve(&mut self, count: c_int) -> bool {
        unsafe { ffi::lua_checkstack(self.0, count) != 0 }
    }

    pub(super) fn truncate(&mut self, len: c_int) {
        unsafe { ffi::lua_settop(self.0, len) }
    }

    pub(super) fn pop(&mut self) {
        unsafe { ffi::lua_pop(self.0, 1) }
    }

    pub(super) fn push_nil(&mut self) {
        unsafe { ffi::lua_pushnil(self.0) }
    }

    pub(super) fn push_null(&mut self) {
        unsafe { ffi::lua_pushlightuserdata(self.0, std::ptr::null_mut()) }
    }

    pub(super) fn push_copy(&mut self, index: c_int) {
        unsafe { ffi::lua_pushvalue(self.0, index) }
    }

    /// Moves the topmost value down to `index`.
    pub(super) fn insert(&mut self, index: c_int) {
        unsafe { ffi::lua_insert(self.0, index) }
    }

    pub(super) fn push_boolean(&mut self, value: bool) {
        unsafe { ffi::lua_pushboolean(self.0, value.into()) }
    }

    pub(super) fn push_number(&mut self, number: f64) {
        unsafe { ffi::lua_pushnumber(self.0, number) }
    }

    pub(super) fn push_text(&mut self, text: &[u8]) {
        unsafe { ffi::lua_pushlstring_(self.0, text.as_ptr().cast(), text.len()) }
    }

    /// Pushes an array of `len` values, calling `push` with each zero-based index to produce them.
    #[inline]
    pub(super) fn push_array(&mut self, len: usize, mut push: impl FnMut(&mut Stack, usize)) {
        // Saturating is safe because such a table would exceed the memory limit.
        let len = c_int::try_from(len).unwrap_or(c_int::MAX);
        unsafe { ffi::lua_createtable(self.0, len, 0) };
        for at in 0..len {
            push(self, at as usize);
            self.set_element(at + 1);
        }
    }

    /// Pushes an empty table with space for `fields`.
    pub(super) fn push_table(&mut self, fields: c_int) {
        unsafe { ffi::lua_createtable(self.0, 0, fields) }
    }

    /// Gives the topmost table a new metatable in which the field `name` is true.
    pub(super) fn set_meta_flag(&mut self, name: &CStr) {
        self.push_table(1);
        self.push_text(name.to_bytes());
        self.push_boolean(true);
        self.set();
        unsafe { ffi::lua_setmetatable(self.0, -2) };
    }

    /// Returns whether the topmost table has a metatable in which the field `name` is true. Runs no metamethod.
    pub(super) fn has_meta_flag(&mut self, name: &CStr) -> bool {
        if unsafe { ffi::luaL_getmetafield(self.0, TOP, name.as_ptr()) } == ffi::LUA_TNIL {
            return false;
        }
        let is_set = !matches!(self.get(TOP), Item::Boolean(false));
        self.pop();
        is_set
    }

    /// Returns the length of the topmost table, like Lua's `#` operator.
    pub(super) fn table_len(&self) -> usize {
        unsafe { ffi::lua_objlen(self.0, TOP) }
    }

    /// Pops a value and its key, and adds them to the table below them.
    pub(super) fn set(&mut self) {
        unsafe { ffi::lua_rawset(self.0, -3) }
    }

    /// Pops a value, and makes it element `number` of the table below it.
    pub(super) fn set_element(&mut self, number: c_int) {
        unsafe { ffi::lua_rawseti_(self.0, -2, number) }
    }

    /// Pops a key and pushes the next key and value from the table below it. Returns false when no entries remain.
    pub(super) fn next_entry(&mut self) -> bool {
        unsafe { ffi::lua_next(self.0, -2) != 0 }
    }

    /// Pushes and returns a field of the table at the positive index `table`.
    pub(super) fn field(&mut self, table: c_int, name: &str) -> Item<'_> {
        self.push_text(name.as_bytes());
        unsafe { ffi::lua_rawget_(self.0, table) };
        self.get(TOP)
    }

    /// Pushes and returns element `number` of a table.
    pub(super) fn element(&mut self, table: c_int, number: c_int) -> Item<'_> {
        unsafe { ffi::lua_rawgeti_(self.0, table, number) };
        self.get(TOP)
    }

    /// Calls `visit` with the stack index of each key in the topmost table. The value is just above the key.
    pub(super) fn visit_keys(&mut self, mut visit: impl FnMut(&mut Stack, c_int)) {
        let table = self.len();
        self.push_nil();
        while self.next_entry() {
            visit(self, table + 1);
            self.pop();
        }
    }
}
