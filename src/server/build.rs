//! Build script that has the linker redirect Lua's string interning to `bin/aikv/lua_strings.rs`.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system == "linux") {
        println!("cargo::rustc-link-arg-bin=aikv=-Wl,--wrap=luaS_newlstr");
    }
}
