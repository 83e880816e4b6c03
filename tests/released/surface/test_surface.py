"""Checks that each kind of breaking change is reported, on a toy crate whose code moves behind re-exports."""

import subprocess
import tempfile
import unittest
from pathlib import Path

import api
import listing
import program
import sources
from crates import Crates

# Each case is a module: its released code, a part of that code, and what replaces the part.
BREAKING = {
    "removed": ("pub fn f() {}", "pub", ""),
    "removed_hidden": ("#[doc(hidden)] pub fn f() {}", "pub", ""),
    "removed_alias": ("pub struct S; pub use S as T;", "pub use", "use"),
    "split_alias": ("pub struct S; pub use S as T;", "use S as", "struct"),
    "removed_glob": ("mod m { pub struct S; } pub use m::*;", "pub use", "use"),
    "namespace": ("pub mod f {} pub fn f() {}", "pub fn", "fn"),
    "kind": ("pub struct S {}", "struct", "enum"),
    "argument": ("pub fn f(_: Vec<u8>) {}", "u8", "u16"),
    "result": ("pub fn f() -> impl Copy + Send {}", "+ Send", ""),
    "bound": ("pub fn f<T: Clone>(_: T) {}", "Clone", "Clone + Send"),
    "impl_bound": ("pub struct S<T>(T); impl<T> S<T> { pub fn f() {} }", "impl<T>", "impl<T: Send>"),
    "receiver": ("pub struct S; impl S { pub fn f(&self) {} }", "&", "&mut "),
    "not_const": ("pub const fn f() {}", "const", ""),
    "now_unsafe": ("pub fn f() {}", "fn", "unsafe fn"),
    "constant": ("pub const C: u8 = 0;", "u8", "u16"),
    "alias_target": ("pub type T = u8;", "u8", "u16"),
    "field_type": ("pub struct S { pub a: u8, b: i8 }", "u8", "u16"),
    "new_field": ("pub struct S { pub a: u8 }", "u8", "u8, pub b: u8"),
    "private_field": ("pub struct S(pub u8);", "u8", "u8, u8"),
    "new_variant": ("pub enum E { A }", "A", "A, B"),
    "variant_field": ("#[non_exhaustive] pub enum E { A { a: u8 } }", "u8", "u8, b: u8"),
    "discriminant": ("#[non_exhaustive] pub enum E { A }", "A", "B, A"),
    "non_exhaustive": ("pub enum E { A }", "pub", "#[non_exhaustive] pub"),
    "layout": ("#[repr(C)] pub struct S(pub u8);", "#[repr(C)]", ""),
    "required_method": ("pub trait T {}", "{}", "{ fn f(&self); }"),
    "lost_default": ("pub trait T { fn f(&self) {} }", "{}", ";"),
    "supertrait": ("pub trait T {}", "T", "T: Send"),
    "not_dyn": ("pub trait T {}", "{}", "{ fn f<A>(&self) {} }"),
    "derive": ("#[derive(Clone)] pub struct S;", "Clone", ""),
    "auto_trait": ("pub struct S(u8);", "u8", "*const u8"),
    "foreign_impl": ("pub struct S; impl From<S> for u8 { fn from(_: S) -> u8 { 0 } }", "u8", "u16"),
    "blanket_impl": ("pub trait T {} impl<A: Clone> T for A {}", "Clone", "Copy"),
    "associated_type": ("pub trait T { type A; } impl T for i8 { type A = u8; }", "u8", "u16"),
    "leaked": ("mod m { pub struct leaked(pub u8); } pub fn f(_: m::leaked) {}", "u8", "u16"),
}
GROWING = {
    "hidden_item": ("#[doc(hidden)] fn f() {}", "fn", "pub fn"),
    "now_hidden": ("pub fn f() {}", "pub", "#[doc(hidden)] pub"),
    "hidden_module": ("#[doc(hidden)] pub mod m { fn f() {} }", "fn", "pub fn"),
    "hidden_method": ("pub struct S; impl S { #[doc(hidden)] fn f() {} }", "fn", "pub fn"),
    "hidden_block": ("pub struct S; #[doc(hidden)] impl S { fn f() {} }", "fn", "pub fn"),
    "hidden_type": ("#[doc(hidden)] pub mod m { pub struct S; impl S { fn f() {} } }", "fn", "pub fn"),
    "hidden_export": ("mod m { pub struct S; } #[doc(hidden)] use m::S;", "use", "pub use"),
    "new_leak": ("mod m { pub struct new_leak; } fn f(_: m::new_leak) {}", "fn", "pub fn"),
}
COMPATIBLE = {
    "added": ("fn f() {}", "fn", "pub fn"),
    "now_const": ("pub fn f() {}", "fn", "const fn"),
    "moved": ("pub struct S; pub fn f(_: S) {}", "pub struct S;", "mod m { pub struct A; } pub use m::{A, A as S};"),
    "respelled": ("pub fn f<T: Send + Copy>(a: T) {}", ": Send + Copy>(a: T)", ">(b: T) where T: Copy + Send"),
    "open_struct": ("#[non_exhaustive] pub struct S { pub a: u8 }", "u8", "u8, pub b: u8"),
    "open_enum": ("#[non_exhaustive] pub enum E { A }", "A", "A, B"),
    "provided_method": ("pub trait T {}", "{}", "{ fn f(&self) {} }"),
    "exported": ("#[doc(hidden)] pub mod m { pub struct S; impl S { fn f() {} } } pub use m::S;", "fn", "pub fn"),
}
CASES = BREAKING | GROWING | COMPATIBLE


def write(file: Path, text: str) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    return file


def build(source: Path, *flags: str) -> Path:
    common = ["--edition=2024", "--crate-type=lib", "--out-dir=.", "-L.", *flags, source.name]
    subprocess.run(["rustc", "--emit=metadata", "--cap-lints=allow", *common], cwd=source.parent, check=True)
    subprocess.run([Path(__file__).resolve().with_name("rustdoc-json"), *common], cwd=source.parent, check=True)
    return source.with_suffix(".json")


def cases_in(lines: list[str]) -> set[str]:
    return {line.split(": ")[0].split("::")[1] for line in lines}


class SurfaceTest(unittest.TestCase):
    def setUp(self) -> None:
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def test_api_changes(self) -> None:
        before = "\n".join(f"pub mod {name} {{ {code} }}" for name, (code, _, _) in CASES.items())
        after = "\n".join(f"pub mod {name} {{ {code.replace(old, new)} }}" for name, (code, old, new) in CASES.items())
        after += "#[doc(hidden)] pub mod internal { pub trait Ext {} impl Ext for crate::moved::S {} }"
        released = api.describe(Crates([build(write(self.dir / "old/toy.rs", before))]), ["toy"], set())
        self.assertEqual(listing.parse(listing.dump(released)), released)

        part = build(write(self.dir / "new/part.rs", after))
        facade = build(write(self.dir / "new/toy.rs", f"pub use part::{{{', '.join(CASES)}}};"), "--extern=part")
        current = api.describe(Crates([part, facade]), ["toy"], released)
        broken, grown = listing.compare(released, current)
        self.assertEqual(cases_in(broken), set(BREAKING))
        self.assertEqual(cases_in(grown), set(GROWING))
        self.assertEqual(listing.compare(listing.amend(released, "\n".join(broken + grown)), current), ([], []))

        source = write(self.dir / "paths.rs", program.generate(released, ["toy"]))
        self.assertEqual(program.compile_errors(source, {"toy": self.dir / "old/libtoy.rmeta"}), [])
        errors = program.compile_errors(source, {"toy": self.dir / "new/libtoy.rmeta"}, [self.dir / "new"])
        self.assertEqual(sum("error[" in line for line in errors), sum(name.startswith("removed") for name in CASES))

    def test_feature_changes(self) -> None:
        def features(gate: str, **table: list[str]) -> listing.Listing:
            write(self.dir / "src/lib.rs", f'#[cfg(feature = "{gate}")]\n#[doc(inline)]\npub use part::{{m}};')
            package = {"name": "toy", "manifest_path": self.dir / "Cargo.toml", "features": table}
            return sources.features(package, [{"name": "part", "features": {"b": []}}])

        released = features("a", a=[], b=["a", "part/b"])
        for current, lost in [
            (features("a", a=[]), "b: enables b"),
            (features("a", a=[], b=["a"]), "b: enables b"),
            (features("a", a=[], b=["part/b"]), "b: enables a"),
            (features("b", a=[], b=["a", "part/b"]), "a: provides m"),
        ]:
            self.assertIn(f"- toy feature {lost}", listing.compare(released, current)[0])

    def test_tracing_target_changes(self) -> None:
        write(self.dir / "old/lsm/mod.rs", 'tracing::warn!("a");')
        released = sources.tracing_targets(self.dir / "old")
        write(self.dir / "new/engine/Cargo.toml", "")
        for macros, expected in [("logging", []), ("tracing", ["- tracing targets: aidb::lsm"])]:
            write(self.dir / "new/engine/lsm.rs", f'{macros}::warn!("a");')
            self.assertEqual(listing.compare(released, sources.tracing_targets(self.dir / "new"))[0], expected)
