//! Interns long Lua strings by a hash of all their bytes.
//!
//! Lua 5.1 interns every string in a hash table but hashes at most 32 of its bytes. Documents that differ only in an ID
//! therefore collide, and a script that handles many of them takes quadratic time. The crate that builds Lua has no
//! option to change this, so the linker redirects every `luaS_newlstr` call here (`build.rs`). Lua still creates the
//! string, and this module moves it to the correct chain.
//!
//! **Invariant:** a string is in the chain of the hash that it stores. Lua computes that hash nowhere else, so its
//! tables, its collector and the growth of the string table need no change. **Checked by**
//! `similar_strings_keep_their_identity_and_get_their_own_hashes`.
//!
//! **Limits:** Linux only. The structures are the first fields of those in Lua 5.1.5, the last version of 5.1.
#![expect(
    unsafe_code,
    reason = "it reads and links the strings of Lua; a test checks their identity across collections"
)]

use std::ffi::{c_int, c_void};
use std::slice;

use xxhash_rust::xxh3::xxh3_64;

/// Lua already hashes every byte of strings shorter than this.
const LONG_BYTES: usize = 32;
/// The garbage collector's two white color bits. An object with the previous cycle's white is dead but not yet swept.
const WHITES: u8 = 0b11;

#[repr(C)]
struct Thread {
    _next: *mut c_void,
    _flags: [u8; 3],
    _stack: [*mut c_void; 2],
    shared: *mut Shared,
}

#[repr(C)]
struct Shared {
    chains: *mut *mut Text,
    _strings: u32,
    /// A power of two.
    chain_count: c_int,
    _allocator: [*mut c_void; 2],
    white: u8,
}

/// The header of a string. Its bytes follow.
#[repr(C)]
struct Text {
    next: *mut Text,
    _kind: u8,
    colour: u8,
    _keyword: u8,
    hash: u32,
    len: usize,
}

unsafe extern "C-unwind" {
    fn __real_luaS_newlstr(thread: *mut Thread, bytes: *const u8, len: usize) -> *mut Text;
}

/// Returns the link to the first string that `is_wanted` in the chain of `hash`, or the null link at its end.
///
/// # Safety
/// `shared` belongs to a Lua state that runs on this thread.
unsafe fn find(shared: *mut Shared, hash: u32, is_wanted: impl Fn(*mut Text) -> bool) -> *mut *mut Text {
    unsafe {
        let mut link = (*shared).chains.add(hash as usize & ((*shared).chain_count as usize - 1));
        while !(*link).is_null() && !is_wanted(*link) {
            link = &raw mut (**link).next;
        }
        link
    }
}

#[unsafe(no_mangle)]
unsafe extern "C-unwind" fn __wrap_luaS_newlstr(thread: *mut Thread, bytes: *const u8, len: usize) -> *mut Text {
    // SAFETY: Lua passes its running thread and `len` bytes. On OOM it longjmps over this frame, which has nothing
    // to drop.
    unsafe {
        if len < LONG_BYTES {
            return __real_luaS_newlstr(thread, bytes, len);
        }
        let shared = (*thread).shared;
        let wanted = slice::from_raw_parts(bytes, len);
        let hash = xxh3_64(wanted) as u32;
        let is_equal = |text: *mut Text| {
            (*text).hash == hash && slice::from_raw_parts(text.add(1).cast::<u8>(), (*text).len) == wanted
        };
        let known = *find(shared, hash, is_equal);
        if !known.is_null() {
            if (*known).colour & !(*shared).white & WHITES != 0 {
                (*known).colour ^= WHITES;
            }
            return known;
        }

        let new = __real_luaS_newlstr(thread, bytes, len);
        *find(shared, (*new).hash, |text| text == new) = (*new).next;
        (*new).hash = hash;
        (*new).next = find(shared, hash, |_| true).replace(new);
        new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_strings_keep_their_identity_and_get_their_own_hashes() {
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
                unsafe { (*text.as_bytes().as_ptr().cast::<Text>().sub(1)).hash },
                xxh3_64(&text.as_bytes()) as u32
            );
        }
    }
}
