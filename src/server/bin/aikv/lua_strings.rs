//! Interns long Lua strings by a hash of all their bytes.
//!
//! Lua 5.1 interns every string in a hash table but hashes at most 32 of its bytes. Documents that differ only in an ID
//! therefore collide, and a script that handles many of them takes quadratic time. The crate that builds Lua has no
//! option to change this, so the linker redirects every `luaS_newlstr` call here (`build.rs`). Lua still creates the
//! string, and this module moves it to the correct chain.
//!
//! **Invariant:** every string is linked into the chain for its stored hash. Lua never recomputes that hash, so tables,
//! garbage collection and string table resizing work unchanged. **Checked by**
//! `similar_long_strings_are_interned_by_full_hash`.
//!
//! **Limits:** Linux only. The structs below mirror the leading fields of their counterparts in Lua 5.1.5, the final
//! 5.1 release.
#![expect(unsafe_code, reason = "relinks Lua's interned strings; a test checks their identity across collections")]

use std::ffi::{c_int, c_void};
use std::slice;

use xxhash_rust::xxh3::xxh3_64;

/// Lua already hashes every byte of strings shorter than this.
const LONG_STRING_BYTES: usize = 32;
/// The garbage collector's two white color bits. An object with the previous cycle's white is dead but not yet swept.
const WHITE_BITS: u8 = 0b11;

#[repr(C)]
struct LuaState {
    _next: *mut c_void,
    _flags: [u8; 3],
    _stack: [*mut c_void; 2],
    global: *mut GlobalState,
}

#[repr(C)]
struct GlobalState {
    chains: *mut *mut TString,
    _strings: u32,
    /// Always a power of two.
    chain_count: c_int,
    _allocator: [*mut c_void; 2],
    current_white: u8,
}

/// Lua's string header, which the string's bytes follow in memory.
#[repr(C)]
struct TString {
    next: *mut TString,
    _kind: u8,
    marked: u8,
    _keyword: u8,
    hash: u32,
    len: usize,
}

unsafe extern "C-unwind" {
    fn __real_luaS_newlstr(thread: *mut LuaState, bytes: *const u8, len: usize) -> *mut TString;
}

/// Searches the chain for `hash`. Returns the link to the first string that satisfies `predicate`, or the chain's
/// terminating null link.
///
/// # Safety
/// `global` must belong to a Lua state that is running on this thread.
unsafe fn find(global: *mut GlobalState, hash: u32, predicate: impl Fn(*mut TString) -> bool) -> *mut *mut TString {
    unsafe {
        let mut link = (*global).chains.add(hash as usize & ((*global).chain_count as usize - 1));
        while !(*link).is_null() && !predicate(*link) {
            link = &raw mut (**link).next;
        }
        link
    }
}

#[unsafe(no_mangle)]
unsafe extern "C-unwind" fn __wrap_luaS_newlstr(thread: *mut LuaState, bytes: *const u8, len: usize) -> *mut TString {
    // SAFETY: Lua passes its running thread and `len` bytes. On OOM it longjmps over this frame, which has nothing
    // to drop.
    unsafe {
        if len < LONG_STRING_BYTES {
            return __real_luaS_newlstr(thread, bytes, len);
        }
        let global = (*thread).global;
        let contents = slice::from_raw_parts(bytes, len);
        let hash = xxh3_64(contents) as u32;
        let is_equal = |text: *mut TString| {
            (*text).hash == hash && slice::from_raw_parts(text.add(1).cast::<u8>(), (*text).len) == contents
        };
        let interned = *find(global, hash, is_equal);
        if !interned.is_null() {
            if (*interned).marked & !(*global).current_white & WHITE_BITS != 0 {
                (*interned).marked ^= WHITE_BITS;
            }
            return interned;
        }

        let new = __real_luaS_newlstr(thread, bytes, len);
        *find(global, (*new).hash, |text| text == new) = (*new).next;
        (*new).hash = hash;
        (*new).next = find(global, hash, |_| true).replace(new);
        new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_long_strings_are_interned_by_full_hash() {
        let lua = mlua::Lua::new();
        let script = "local kept = {}
            local function document(id) return string.format('%06d', id) .. string.rep('x', 400) end
            for round = 1, 6000 do
                local id = round * 7919 % 1500
                if id % 2 == 0 then kept[document(id)] = id else document(id) end
            end
            local all = {}
            for text, id in pairs(kept) do assert(text == document(id)) all[#all + 1] = text end
            return all";
        let all: Vec<mlua::LuaString> = lua.load(script).eval().unwrap();
        assert_eq!(all.len(), 750);
        for text in all {
            // SAFETY: the header precedes the bytes, and `text` keeps both alive.
            assert_eq!(
                unsafe { (*text.as_bytes().as_ptr().cast::<TString>().sub(1)).hash },
                xxh3_64(&text.as_bytes()) as u32
            );
        }
    }
}
