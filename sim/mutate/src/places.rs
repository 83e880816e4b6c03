//! Finds mutation sites: `if` conditions, match guards and call statements.
//!
//! The search follows `mod` items from the crate roots. It skips code that the simulator replaces, non-default features,
//! code that runs at compile time, and the hooks that report to the simulator. Macro arguments are not parsed, so there
//! are no sites inside `planted!`, assertions, log statements or `select!`.

use crate::cfg::is_compiled;
use anyhow::{Context, Result};
use proc_macro2::Span;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::{Range, RangeInclusive};
use std::path::Path;
use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{BinOp, Block, Expr, Ident, Pat, Signature, Stmt};

/// The directories of the crates below `aidb` and `aikv`.
const CRATES: [&str; 3] = ["src/consensus", "src/redis", "src/engine"];

/// The modules that the simulator is mainly responsible for.
const CORE: [&str; 7] = [
    "src/engine/log",
    "src/engine/lsm",
    "src/engine/aof",
    "src/engine/typed",
    "src/engine/async_db",
    "src/consensus/raft",
    "src/consensus/cluster",
];

/// Modules that are not mutated: OS wrappers, which the simulator replaces, and support code for builds, tests and
/// checkers.
const SKIPPED_MODULES: [&str; 9] = [
    "src/server/bin/aidb/commit",
    "src/server/bin/aikv/commit",
    "src/engine/base/test_scale",
    "src/redis/command/db/batch/observed",
    "src/engine/log/test_env",
    "src/consensus/runtime/descriptors",
    "src/consensus/runtime/system",
    "src/consensus/runtime/sockets",
    "src/consensus/runtime/simulated",
];

/// The functions through which the product talks to the simulator. Mutating these calls would change the checker, not
/// the product.
const HOOKS: [&str; 11] = [
    "buggify",
    "observe",
    "observe_end",
    "observer",
    "planted",
    "race_point",
    "reached",
    "set_observer",
    "show_locked",
    "yield_point",
    "yield_thread",
];

/// Maximum length of a code excerpt in the report.
const EXCERPT_CHARS_MAX: usize = 110;

/// The kind of mutation. A mutated condition is still evaluated for its side effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    NeverTrue,
    AlwaysTrue,
    /// Forces a `let` condition to be false. It cannot be forced to be true, because it binds variables.
    NeverMatches,
    CallLeftOut,
}

/// A source location and a mutation that can be applied there.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Site {
    /// The path relative to the repository root.
    pub file: String,
    pub bytes: Range<usize>,
    pub lines: RangeInclusive<usize>,
    pub function: String,
    pub function_lines: RangeInclusive<usize>,
    pub change: Change,
    /// The source text of the condition or statement, collapsed onto one line.
    pub code: String,
    /// The number of earlier sites in the file with the same function name, change and code.
    pub twins_before: usize,
}

impl Site {
    /// Returns whether `other` is the same site, even if edits elsewhere in the file have moved it.
    pub fn is_same_as(&self, other: &Site) -> bool {
        self.has_same_mutation(other) && self.twins_before == other.twins_before
    }

    fn has_same_mutation(&self, other: &Site) -> bool {
        self.code == other.code
            && self.change == other.change
            && self.function == other.function
            && self.file == other.file
    }

    /// Returns the top-level module that contains this site.
    pub fn module(&self) -> &str {
        let in_crate = CRATES.iter().find_map(|dir| self.file.strip_prefix(dir));
        in_crate.unwrap_or(&self.file).split(['/', '.']).nth(1).unwrap_or_default()
    }
}

impl fmt::Display for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let change = match self.change {
            Change::NeverTrue | Change::NeverMatches => "never true",
            Change::AlwaysTrue => "always true",
            Change::CallLeftOut => "left out",
        };
        let excerpt: String = self.code.chars().take(EXCERPT_CHARS_MAX).collect();
        let ellipsis = if excerpt.len() < self.code.len() { " .." } else { "" };
        write!(f, "{}:{} in {}, {change}: {excerpt}{ellipsis}", self.file, self.lines.start(), self.function)
    }
}

pub fn is_core(path: &str) -> bool {
    CORE.iter().any(|module| Path::new(path).starts_with(module))
}

/// Returns the mutation sites of the libraries, the server and the binaries, in a fixed order.
pub fn find_sites(root: &Path) -> Result<Vec<Site>> {
    let libraries = CRATES.iter().chain(&["src", "src/server"]).map(|dir| (*dir, "lib.rs"));
    let binaries = ["src/server/bin/aidb", "src/server/bin/aikv"].map(|dir| (dir, "main.rs"));

    // Each entry is a file to scan and the directory that holds its submodules.
    let mut files =
        Vec::from_iter(libraries.chain(binaries).map(|(dir, name)| (format!("{dir}/{name}"), dir.to_owned())));
    files.retain(|(file, _)| root.join(file).exists());

    let mut sites = Vec::new();
    while let Some((file, dir)) = files.pop() {
        let source = std::fs::read_to_string(root.join(&file)).with_context(|| format!("cannot read {file}"))?;
        let found = scan_file(&file, &source)?;
        sites.extend(found.places);

        for name in found.modules {
            let module = format!("{dir}/{name}");
            if SKIPPED_MODULES.contains(&module.as_str()) {
                continue;
            }
            let nested = format!("{module}/mod.rs");
            let file = if root.join(&nested).exists() { nested } else { format!("{module}.rs") };
            files.push((file, module));
        }
    }
    Ok(sites)
}

/// The mutation sites and submodules found in one file.
#[derive(Default)]
pub struct FileScan {
    pub places: Vec<Site>,
    /// Out-of-line submodules, as paths relative to this file's module directory.
    modules: Vec<String>,
}

/// Parses `source`, which is the text of `file`, and collects its sites and submodules.
pub fn scan_file(file: &str, source: &str) -> Result<FileScan> {
    let syntax: syn::File = syn::parse_str(source).with_context(|| format!("cannot parse {file}"))?;
    let mut visitor = SiteVisitor { file, source, inline_modules: Vec::new(), scope: None, found: FileScan::default() };
    if is_compiled(&syntax.attrs) {
        visitor.visit_file(&syntax);
    }
    Ok(visitor.found)
}

/// The function, constant or static that encloses a site.
#[derive(Clone)]
struct Scope {
    name: String,
    lines: RangeInclusive<usize>,
    /// Whether the code may run at compile time, where a runtime switch cannot be read.
    is_const: bool,
}

struct SiteVisitor<'a> {
    file: &'a str,
    source: &'a str,
    inline_modules: Vec<String>,
    scope: Option<Scope>,
    found: FileScan,
}

impl SiteVisitor<'_> {
    fn add(&mut self, span: Span, change: Change) {
        let Some(scope) = self.scope.as_ref().filter(|scope| !scope.is_const) else { return };
        let bytes = span.byte_range();
        let words: Vec<&str> = self.source[bytes.clone()].split_whitespace().collect();

        let mut site = Site {
            file: self.file.to_owned(),
            bytes,
            lines: span.start().line..=span.end().line,
            function: scope.name.clone(),
            function_lines: scope.lines.clone(),
            change,
            code: words.join(" "),
            twins_before: 0,
        };
        let sites = &mut self.found.places;
        site.twins_before = sites.iter().filter(|earlier| earlier.has_same_mutation(&site)).count();
        sites.push(site);
    }

    fn add_condition(&mut self, condition: &Expr) {
        if depends_on_hook(condition) {
            return;
        }

        if has_let(condition) {
            self.add(condition.span(), Change::NeverMatches);
        } else {
            self.add(condition.span(), Change::NeverTrue);
            self.add(condition.span(), Change::AlwaysTrue);
        }
    }

    fn with_scope(&mut self, scope: Option<Scope>, visit: impl FnOnce(&mut Self)) {
        let outer = std::mem::replace(&mut self.scope, scope);
        visit(self);
        self.scope = outer;
    }

    fn visit_function(&mut self, signature: &Signature, body: &Block) {
        let name = signature.ident.to_string();
        if HOOKS.contains(&name.as_str()) {
            return;
        }

        let lines = signature.ident.span().start().line..=body.brace_token.span.close().end().line;
        let scope = Scope { name, lines, is_const: signature.constness.is_some() };
        self.with_scope(Some(scope), |visitor| visitor.visit_block(body));
    }

    /// Visits a `const` or `static` initializer. Only the closures inside it can contain sites.
    fn visit_constant(&mut self, name: &Ident, value: &Expr) {
        let lines = name.span().start().line..=value.span().end().line;
        let scope = Scope { name: name.to_string(), lines, is_const: true };
        self.with_scope(Some(scope), |visitor| visitor.visit_expr(value));
    }

    fn scope_with(&self, is_const: bool) -> Option<Scope> {
        self.scope.clone().map(|scope| Scope { is_const, ..scope })
    }
}

impl<'ast> Visit<'ast> for SiteVisitor<'_> {
    fn visit_item(&mut self, item: &'ast syn::Item) {
        match item {
            syn::Item::Fn(item) if is_compiled(&item.attrs) => self.visit_function(&item.sig, &item.block),
            syn::Item::Const(item) if is_compiled(&item.attrs) => self.visit_constant(&item.ident, &item.expr),
            syn::Item::Static(item) if is_compiled(&item.attrs) => self.visit_constant(&item.ident, &item.expr),
            syn::Item::Impl(item) if is_compiled(&item.attrs) => visit::visit_item_impl(self, item),
            syn::Item::Trait(item) if is_compiled(&item.attrs) => visit::visit_item_trait(self, item),
            syn::Item::Mod(item) if is_compiled(&item.attrs) => {
                self.inline_modules.push(item.ident.to_string());
                match item.content {
                    Some(_) => visit::visit_item_mod(self, item),
                    None => self.found.modules.push(self.inline_modules.join("/")),
                }
                self.inline_modules.pop();
            }
            _ => {}
        }
    }

    fn visit_impl_item(&mut self, item: &'ast syn::ImplItem) {
        match item {
            syn::ImplItem::Fn(item) if is_compiled(&item.attrs) => self.visit_function(&item.sig, &item.block),
            syn::ImplItem::Const(item) if is_compiled(&item.attrs) => self.visit_constant(&item.ident, &item.expr),
            _ => {}
        }
    }

    fn visit_trait_item_fn(&mut self, item: &'ast syn::TraitItemFn) {
        if let Some(body) = &item.default
            && is_compiled(&item.attrs)
        {
            self.visit_function(&item.sig, body);
        }
    }

    fn visit_expr_const(&mut self, block: &'ast syn::ExprConst) {
        self.with_scope(self.scope_with(true), |visitor| visit::visit_expr_const(visitor, block));
    }

    fn visit_expr_closure(&mut self, closure: &'ast syn::ExprClosure) {
        self.with_scope(self.scope_with(false), |visitor| visit::visit_expr_closure(visitor, closure));
    }

    fn visit_expr_if(&mut self, branch: &'ast syn::ExprIf) {
        self.add_condition(&branch.cond);
        visit::visit_expr_if(self, branch);
    }

    fn visit_arm(&mut self, arm: &'ast syn::Arm) {
        if !is_compiled(&arm.attrs) {
            return;
        }
        if let syn::Pat::Guard(guarded) = &arm.pat {
            self.add_condition(&guarded.guard);
        }
        visit::visit_arm(self, arm);
    }

    fn visit_stmt(&mut self, statement: &'ast Stmt) {
        if !is_compiled(attributes(statement)) {
            return;
        }

        match discarded_value(statement).and_then(called_name) {
            Some(name) if HOOKS.contains(&name.as_str()) => return,
            // Never remove a `drop` call, because extending a value's lifetime can cause borrow errors.
            Some(name) if name != "drop" => self.add(statement.span(), Change::CallLeftOut),
            _ => {}
        }
        visit::visit_stmt(self, statement);
    }
}

fn attributes(statement: &Stmt) -> &[syn::Attribute] {
    match statement {
        Stmt::Local(syn::Local { attrs, .. })
        | Stmt::Expr(
            Expr::Await(syn::ExprAwait { attrs, .. })
            | Expr::Block(syn::ExprBlock { attrs, .. })
            | Expr::Call(syn::ExprCall { attrs, .. })
            | Expr::ForLoop(syn::ExprForLoop { attrs, .. })
            | Expr::If(syn::ExprIf { attrs, .. })
            | Expr::Match(syn::ExprMatch { attrs, .. })
            | Expr::MethodCall(syn::ExprMethodCall { attrs, .. })
            | Expr::Return(syn::ExprReturn { attrs, .. })
            | Expr::Try(syn::ExprTry { attrs, .. }),
            _,
        ) => attrs,
        _ => &[],
    }
}

/// Returns `value` if the statement is `value;` or `let _ = value;`.
fn discarded_value(statement: &Stmt) -> Option<&Expr> {
    match statement {
        Stmt::Expr(value, Some(_)) => Some(value),
        Stmt::Local(syn::Local { pat: Pat::Wild(_), init: Some(init), .. }) => Some(&init.expr),
        _ => None,
    }
}

/// If `expression` is a call, ignoring `?` and `.await`, returns the callee's name, or an empty string if it has none.
fn called_name(expression: &Expr) -> Option<String> {
    match expression {
        Expr::Try(inner) => called_name(&inner.expr),
        Expr::Await(inner) => called_name(&inner.base),
        Expr::MethodCall(call) => Some(call.method.to_string()),
        Expr::Call(call) => match &*call.func {
            Expr::Path(function) => function.path.segments.last().map(|last| last.ident.to_string()),
            _ => Some(String::new()),
        },
        _ => None,
    }
}

fn has_let(condition: &Expr) -> bool {
    match condition {
        Expr::Let(_) => true,
        Expr::Binary(binary) if matches!(binary.op, BinOp::And(_)) => has_let(&binary.left) || has_let(&binary.right),
        _ => false,
    }
}

/// Returns whether only the simulator can make a condition true.
fn depends_on_hook(condition: &Expr) -> bool {
    match condition {
        Expr::Let(binding) => depends_on_hook(&binding.expr),
        Expr::Binary(binary) if matches!(binary.op, BinOp::And(_)) => {
            depends_on_hook(&binary.left) || depends_on_hook(&binary.right)
        }
        other => called_name(other).is_some_and(|name| HOOKS.contains(&name.as_str())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe_sites(source: &str) -> Vec<String> {
        scan_file("a.rs", source).unwrap().places.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn finds_conditions_guards_and_calls() {
        let source = "fn f() {
            // Größe
            if a  > 1 { log.sync()?; }
            if let Some(x) = y && x > 0 { let _ = send(x).await; }
            match z { Some(n) if n == 0 => {} _ => {} }
            let kept = call();
        }";
        let expected = [
            "a.rs:3 in f, never true: a > 1",
            "a.rs:3 in f, always true: a > 1",
            "a.rs:3 in f, left out: log.sync()?;",
            "a.rs:4 in f, never true: let Some(x) = y && x > 0",
            "a.rs:4 in f, left out: let _ = send(x).await;",
            "a.rs:5 in f, never true: n == 0",
            "a.rs:5 in f, always true: n == 0",
        ];
        assert_eq!(describe_sites(source), expected);
    }

    #[test]
    fn skips_tests_constants_macros_and_hooks() {
        let source = r#"
            #[cfg(test)] mod tests { fn f() { a(); } }
            #[cfg(not(target_os = "linux"))] impl A { fn f() { a(); } }
            #[cfg(all(unix, feature = "s3"))] fn f() { a(); }
            const fn f() { if a { b(); } }
            fn f() {
                planted!(env, "bug" => if a { b(); });
                hooks::reached("mark");
                db.observe(|| if a { b } else { c });
                if a && env.buggify("site") {}
                #[cfg(test)]
                a.b();
                drop(guard);
                const { if a { b } else { c } };
            }"#;
        assert_eq!(describe_sites(source), [""; 0]);
    }

    #[test]
    fn finds_sites_in_every_core_module() {
        let sites = find_sites(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")).unwrap();
        for module in CORE {
            assert!(sites.iter().any(|site| site.file.starts_with(module)), "{module}");
        }
    }

    #[test]
    fn finds_sites_in_const_closures() {
        assert_eq!(describe_sites("const ALL: [F; 1] = [|| { a(); }];"), ["a.rs:1 in ALL, left out: a();"]);
    }

    #[test]
    fn site_identity_survives_line_changes() {
        let before = scan_file("a.rs", "fn f() { a(); a(); }").unwrap().places;
        let after = scan_file("a.rs", "fn g() { a(); }\nfn f() {\nb();\na();\na();\n}").unwrap().places;
        let same: Vec<_> = after.iter().filter(|site| site.is_same_as(&before[1])).collect();
        assert_eq!(same.len(), 1);
        assert_eq!(same[0].lines, 5..=5);
    }

    #[test]
    fn finds_sites_in_every_layer_but_not_in_tests() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let places = find_sites(&root).unwrap();

        for module in ["log", "lsm", "raft", "command", "replicated", "server", "bin"] {
            assert!(places.iter().any(|site| site.module() == module), "{module}");
        }
        let is_excluded = |file: &str| ["tests", "test_", "/s3/"].iter().any(|part| file.contains(part));
        assert_eq!(places.iter().map(|site| &site.file).find(|file| is_excluded(file)), None);
    }
}
