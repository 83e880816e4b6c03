//! The build script. It lets the linker send Lua's requests for strings to `lua_strings.rs`.

fn main() {
    println!("cargo::rerun-if-changed=src/bin/aikv/build.rs");
    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system == "linux") {
        println!("cargo::rustc-link-arg-bin=aikv=-Wl,--wrap=luaS_newlstr");
    }
}
