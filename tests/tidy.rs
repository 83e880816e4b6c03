//! Checks the repository's structure: layers, module headers, file sizes, raw codecs, paths in the docs and corpus
//! files.
//!
//! It runs under plain `cargo test`. Each rule returns all its violations, so that one failure lists every location,
//! and [`rules_detect_violations`] checks that each rule detects a deliberate violation.
#![allow(clippy::disallowed_methods, reason = "reads the source tree, not a database")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

const CODE: &[&str] = &["src", "sim", "tests", "benches", "examples", "fuzz"];

/// The directories of the crates below `aidb` and `aikv`.
const LOWER_CRATES: &[&str] = &["src/engine", "src/env", "src/redis", "src/consensus"];

const FILE_LINES_MAX: usize = 1000;
const OPENING_LINES_MAX: usize = 60;
const BLOB_BYTES_MAX: u64 = 1 << 20;
/// The maximum number of non-private types that may share a name.
const NAMESAKES_MAX: usize = 4;

struct Source {
    path: String,
    text: String,
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn walk(dir: &Path, found: &mut Vec<PathBuf>) {
    let mut entries: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    entries.sort();
    for path in entries {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if !path.is_dir() {
            found.push(path);
        } else if !matches!(name.as_str(), "target" | ".git" | "artifacts" | "failures") {
            walk(&path, found);
        }
    }
}

/// Lists the files below `dir`, as paths from the root.
fn files(dir: &str) -> Vec<String> {
    let mut found = Vec::new();
    let dir = root().join(dir);
    if dir.is_dir() {
        walk(&dir, &mut found);
    }
    found.iter().map(|path| path.strip_prefix(root()).unwrap().to_string_lossy().into_owned()).collect()
}

/// Reads the sources below `dirs`. Fails if a directory has none, because its rules would then check nothing.
fn sources(dirs: &[&str]) -> Vec<Source> {
    let read = |path: String| Source { text: fs::read_to_string(root().join(&path)).unwrap(), path };
    let mut found = Vec::new();
    for dir in dirs {
        let before = found.len();
        found.extend(files(dir).into_iter().filter(|path| path.ends_with(".rs")).map(read));
        assert!(found.len() > before, "{dir} has no sources");
    }
    found
}

/// Returns a path below `src` relative to its crate root, such as `lsm/mod.rs` for `src/engine/lsm/mod.rs`.
fn in_crate(path: &str) -> &str {
    let mut roots = LOWER_CRATES.iter().chain(&["src"]);
    roots.find_map(|dir| path.strip_prefix(dir)?.strip_prefix('/')).unwrap_or_else(|| panic!("{path} is not in src"))
}

/// Runs `rule` over every source below `dirs`, and fails with all its violations.
fn hold(dirs: &[&str], rule: impl Fn(&Source) -> Vec<String>) {
    assert_none(&sources(dirs).iter().flat_map(rule).collect::<Vec<_>>());
}

fn assert_none(offences: &[String]) {
    assert!(offences.is_empty(), "{} offences:\n{}", offences.len(), offences.join("\n"));
}

fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with("//")
}

/// A module in the table of layers in ARCHITECTURE.md.
struct Layer {
    number: String,
    module: String,
    /// The modules that it may use.
    below: Vec<String>,
}

fn layers_of(document: &str) -> Vec<Layer> {
    let row = |line: &str| {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        let module = in_crate(cells.get(2)?.strip_prefix('`')?.strip_suffix('`')?).trim_end_matches(".rs");
        let below = cells[3].split(", ").map(str::to_owned).collect();
        Some(Layer { number: cells[1].to_owned(), module: module.to_owned(), below })
    };
    let section = document.lines().skip_while(|line| *line != "## Layers").skip(1);
    section.take_while(|line| !line.starts_with("## ")).filter_map(row).collect()
}

/// Rewrites paths such as `aidb_engine::lsm` to the equivalent `crate::lsm`.
fn with_crate_paths(line: &str) -> String {
    if !line.contains("aidb_") {
        return line.to_owned();
    }
    let crates = ["aidb_engine::", "aidb_redis::", "aidb_consensus::"];
    crates.iter().fold(line.to_owned(), |line, name| line.replace(name, "crate::"))
}

/// Finds `crate::module` paths that the table forbids, headers with the wrong layer number, and any mention of the
/// simulator.
fn layers(source: &Source, layers: &[Layer]) -> Vec<String> {
    let module = in_crate(&source.path).split(['/', '.']).next().unwrap_or_default();
    if ["lib", "library"].contains(&module)
        || ["src/env/", "src/server/bin/"].iter().any(|dir| source.path.starts_with(dir))
    {
        return Vec::new();
    }
    let Some(layer) = layers.iter().find(|layer| layer.module == module) else {
        return vec![format!("{}: {module} has no layer in ARCHITECTURE.md", source.path)];
    };
    let mut offences = Vec::new();
    if source.text.strip_prefix("//! Layer ").is_some_and(|rest| !rest.starts_with(&format!("{}:", layer.number))) {
        offences.push(format!("{}: {module} is in layer {}", source.path, layer.number));
    }

    for (number, line) in source.text.lines().enumerate().filter(|(_, line)| !is_comment(line)) {
        // The server's own modules may have the same names as layers.
        let line = with_crate_paths(&if module == "server" { line.replace("crate::", "") } else { line.to_owned() });
        for (at, _) in line.match_indices("crate::") {
            let named: String = line[at + 7..].chars().take_while(|c| c.is_ascii_alphanumeric() || *c == '_').collect();
            let known = layers.iter().any(|layer| layer.module == named);
            let is_test = source.path.ends_with("tests.rs") || source.path.contains("/tests/");
            let is_for_tests = is_test && line[at..].starts_with("crate::log::test_env")
                || is_test && module == "cluster" && ["command", "resp"].contains(&named.as_str());
            if known && !is_for_tests && named != module && !layer.below.contains(&named) {
                offences.push(format!("{}:{}: {module} may not use {named}", source.path, number + 1));
            }
        }
        if line.contains("aidb_sim") {
            offences.push(format!("{}:{}: src never names the simulator", source.path, number + 1));
        }
    }
    offences
}

/// Returns the rows of a table of layers, each as the names of its modules.
fn layer_rows(document: &str) -> Vec<Vec<&str>> {
    let cells = document.lines().filter_map(|line| line.strip_prefix("| `")?.split("` |").next());
    cells.map(|cell| cell.split("`, `").collect()).collect()
}

/// A server module may use only those in the `rows` above its own. `Server` itself counts as part of `commands`.
fn server_layers(source: &Source, rows: &[Vec<&str>]) -> Vec<String> {
    let path = source.path.trim_start_matches("src/server/");
    if ["lib.rs", "build.rs"].contains(&path) || path.starts_with("bin/") || path.ends_with("tests.rs") {
        return Vec::new();
    }
    inner_layers(source, "server", rows, |_| "commands")
}

/// A command module may use only those in the `rows` above its own.
fn command_layers(source: &Source, rows: &[Vec<&str>]) -> Vec<String> {
    let path = source.path.trim_start_matches("src/redis/command/");
    if path == "mod.rs" || path.contains("test") {
        return Vec::new();
    }
    // The root re-exports these names. Its other items depend on every layer.
    let home = |name: &str| match name {
        "Failure" | "Outcome" => "model",
        "Class" | "Command" | "CommandFn" | "Context" | "Ctx" | "Databases" | "Plan" => "db",
        _ => "transfer",
    };
    inner_layers(source, "command", rows, home)
}

/// An engine layer may use only its own row and the `rows` above. Names at the engine's root count as handles.
fn engine_layers(source: &Source, rows: &[Vec<&str>]) -> Vec<String> {
    let path = source.path.trim_start_matches("src/engine/lsm/");
    if path == "mod.rs" || path == "probes.rs" || path.starts_with("tests/") || path.ends_with("tests.rs") {
        return Vec::new();
    }
    inner_layers(source, "lsm", rows, |_| "handles")
}

/// Returns a simulator file without its comments and tests.
fn simulator_code(source: &Source) -> String {
    let product = source.text.split("\nmod tests {").next().unwrap();
    product.lines().filter(|line| !is_comment(line)).collect()
}

/// A simulator layer uses only those in the `rows` above its own. A name that the crate root, `lib`, re-exports belongs
/// to the layer that defines it.
fn simulator_layers(source: &Source, rows: &[Vec<&str>], lib: &str) -> Vec<String> {
    let is_separator = |c: char| !c.is_alphanumeric() && c != '_';
    let row_of = |module: &str| rows.iter().position(|row| row.contains(&module));
    let row_of_export = |name: &str| {
        let mut exports = lib.split("\npub use ").skip(1).filter_map(|rest| rest.split(';').next()?.split_once("::"));
        row_of(exports.find(|(_, items)| items.split(is_separator).any(|item| item == name))?.0)
    };

    let path = source.path.split_once("/src/").unwrap().1;
    let module = path.split(['/', '.']).next().unwrap_or_default();
    if ["lib", "main", "tests"].contains(&module) || path.ends_with("tests.rs") {
        return Vec::new();
    }
    let Some(own) = row_of(module) else { return vec![format!("sim/README.md: {module} has no layer")] };
    let code = simulator_code(source);
    let upwards = "super::".repeat(path.matches('/').count() + usize::from(!path.ends_with("mod.rs")));

    let mut offences = Vec::new();
    for rest in code.replace(&upwards, "crate::").split("crate::").skip(1) {
        let list = rest.strip_prefix('{').and_then(|list| list.split(';').next());
        for item in list.map_or(vec![rest], |list| list.split(',').collect()) {
            let name = item.trim().split(is_separator).next().unwrap_or_default();
            if !name.is_empty() && row_of(name).or_else(|| row_of_export(name)) > Some(own) {
                offences.push(format!("{}: {module} may not use {name}", source.path));
            }
        }
    }
    offences
}

/// Finds imports from the same or a later row within the module `top`. `home` maps a root item to its module.
fn inner_layers(source: &Source, top: &str, rows: &[Vec<&str>], home: fn(&str) -> &'static str) -> Vec<String> {
    let path = in_crate(&source.path).strip_prefix(&format!("{top}/")).unwrap();
    let root = if top == "server" { "crate::".to_owned() } else { format!("crate::{top}::") };
    let row_of = |module: &str| rows.iter().position(|row| row.contains(&module));
    let module = path.split(['/', '.']).next().unwrap_or_default();
    let Some(own) = row_of(module) else { return vec![format!("{}: {module} has no layer", source.path)] };
    let upwards = "super::".repeat(path.matches('/').count() + usize::from(!path.ends_with("mod.rs")));
    let product = source.text.split("\nmod tests {").next().unwrap();
    let mut offences = Vec::new();

    for (number, line) in product.lines().enumerate().filter(|(_, line)| !is_comment(line)) {
        for rest in [&root, &upwards].into_iter().flat_map(|root| line.split(root.as_str()).skip(1)) {
            // A braced list imports several items.
            let items = rest.strip_prefix('{').map_or(vec![rest], |list| list.split(", ").collect());
            for named in
                items.into_iter().filter_map(|item| item.split(|c: char| !c.is_alphanumeric() && c != '_').next())
            {
                let is_allowed = match row_of(named) {
                    Some(row) => named == module || row < own || (top == "lsm" && row == own),
                    None => row_of(home(named)) <= Some(own),
                };
                if !is_allowed {
                    offences.push(format!("{}:{}: {module} may not use {named}", source.path, number + 1));
                }
            }
        }
    }
    offences
}

/// Every file starts with a `//!` header of at most [`OPENING_LINES_MAX`] lines. Format headers may be longer.
fn openings(source: &Source) -> Vec<String> {
    let lines = source.text.lines().take_while(|line| line.starts_with("//!")).count();
    let long = source.path.ends_with("format.rs") || source.path.ends_with("lib.rs");
    match lines {
        0 => vec![format!("{}: does not open with //!", source.path)],
        _ if lines > OPENING_LINES_MAX && !long => {
            vec![format!("{}: opening of {lines} lines, at most {OPENING_LINES_MAX}", source.path)]
        }
        _ => Vec::new(),
    }
}

/// A file stays small enough to read.
fn sizes(source: &Source) -> Vec<String> {
    let lines = source.text.lines().count();
    if lines <= FILE_LINES_MAX {
        return Vec::new();
    }
    vec![format!("{}: {lines} lines, at most {FILE_LINES_MAX}", source.path)]
}

/// Raw byte codecs are allowed only in `base/`, `format.rs` files and tests.
fn raw_codecs(source: &Source) -> Vec<String> {
    let exempt = ["/format.rs", "/tests.rs"].iter().any(|name| source.path.ends_with(name));
    if exempt || source.path.starts_with("src/engine/base/") {
        return Vec::new();
    }
    let product = source.text.split("\n#[cfg(test)]\nmod tests {").next().unwrap();
    let codecs = ["from_le_bytes", "to_le_bytes", "from_be_bytes", "to_be_bytes", "from_ne_bytes", "to_ne_bytes"];
    let lines = product.lines().enumerate().filter(|(_, line)| !is_comment(line));
    lines
        .filter(|(_, line)| codecs.iter().any(|codec| line.contains(codec)))
        .map(|(number, _)| format!("{}:{}: raw codec outside format.rs", source.path, number + 1))
        .collect()
}

/// Only the OS environment may use thread-locals, because the simulator's fibers would share them.
fn thread_locals(source: &Source) -> Vec<String> {
    let exempt = source.path == "src/env/thread_locals.rs" || source.path.ends_with("tests.rs");
    let lines = source.text.lines().enumerate().filter(|(_, line)| !exempt && !is_comment(line));
    let found = lines.filter(|(_, line)| line.contains(concat!("thread_local", "!")));
    found.map(|(number, _)| format!("{}:{}: thread-local outside of src/env", source.path, number + 1)).collect()
}

/// The server must reach its host through `Runtime`, so that the simulator can replay it. Unix sockets are exempt.
fn around_the_host(source: &Source) -> Vec<String> {
    if source.path.starts_with("src/server/bin/")
        || source.path.ends_with("tests.rs")
        || source.path.contains("/tests/")
    {
        return Vec::new();
    }

    let of_tokio = ["time", "net", "task", "spawn", "runtime", "signal"].map(|part| format!("tokio::{part}"));
    let others =
        ["Env::os", "socket2", "watch::", "to_socket_addrs", "blocking_send", "blocking_recv", "blocking_lock"];
    let lines: Vec<&str> = source.text.split("\nmod tests {").next().unwrap().lines().collect();
    let code = || lines.iter().enumerate().filter(|(_, line)| !is_comment(line));
    let offence = |(number, line): (usize, &&str)| {
        let is_unbiased = line.ends_with("select! {") && code().find(|next| next.0 > number)?.1.trim() != "biased;";
        let mut names = of_tokio.iter().map(String::as_str).chain(others);
        // The replicated map has its own `watch` module, which is unrelated to tokio's channel.
        let is_own = |path: &str| line.contains(&format!("{path}watch::"));
        let is_own_watch = ["super::", "replicated::", "typed::", "pub use "].into_iter().any(is_own);
        let is_allowed = |name: &str| line.contains("tokio::net::Unix") || name == "watch::" && is_own_watch;
        let named = names.find(|name| line.contains(name) && !is_allowed(name));
        let what = named.or(is_unbiased.then_some("a select! without `biased;`"))?;
        Some(format!("{}:{}: {what} breaks replay; see src/consensus/runtime", source.path, number + 1))
    };
    code().filter_map(offence).collect()
}

/// A planted bug must be a `planted!` statement, which can be deleted without touching any other line.
fn planted_forms(source: &Source) -> Vec<String> {
    let is_other = |line: &str| {
        line.contains("::planted(") || line.contains("planted!(") && !line.trim_start().starts_with("planted!(")
    };
    let is_exempt = source.path.starts_with("src/env/");
    let found = (1..).zip(source.text.lines()).filter(|(_, line)| !is_exempt && !is_comment(line) && is_other(line));
    let advice = "write a planted bug as `planted!(\"name\" => what);`";
    found.map(|(number, _)| format!("{}:{number}: {advice}", source.path)).collect()
}

/// Finds `tracing` macros, and imports that could hide one. Their target would be `aidb_engine::..` instead of
/// `aidb::..`.
fn direct_tracing(source: &Source) -> Vec<String> {
    let is_macro = |rest: &str| rest.trim_start_matches(|c: char| c.is_alphanumeric() || c == '_').starts_with('!');
    let is_direct = |line: &str| {
        line.split("tracing::").skip(1).any(|rest| is_macro(rest) || line.contains("use ") || line.contains("#["))
    };
    let found = (1..).zip(source.text.lines()).filter(|(_, line)| !is_comment(line) && is_direct(line));
    found.map(|(number, _)| format!("{}:{number}: use the `logging::` macros instead", source.path)).collect()
}

/// Finds an import of a whole crate of ours, after which a path would not show which crate it enters.
fn crate_globs(source: &Source) -> Vec<String> {
    let is_glob = |line: &str| {
        let path = line.trim_start().trim_start_matches("pub ").strip_prefix("use aidb");
        path.and_then(|path| path.split_once("::")).is_some_and(|(_, items)| items == "*;")
    };
    let found = (1..).zip(source.text.lines()).filter(|(_, line)| is_glob(line));
    found.map(|(number, _)| format!("{}:{number}: name the items of another crate", source.path)).collect()
}

/// Finds conditions on a command's name, which belong in its table row. A `match` may still select per-command code.
fn name_tests(source: &Source) -> Vec<String> {
    let product = if source.path.contains("test") { "" } else { source.text.split("\nmod tests {").next().unwrap() };
    let tests_name = |line: &str| {
        ["command.name", "spec.name"].iter().filter_map(|name| line.split_once(name)).any(|(before, after)| {
            ["contains(&", "matches!("].iter().any(|test| before.ends_with(test))
                || [" == \"", " != \"", ".starts_with(\"", ".ends_with(\""].iter().any(|test| after.starts_with(test))
        })
    };
    let found = (1..).zip(product.lines()).filter(|(_, line)| !is_comment(line) && tests_name(line));
    found.map(|(number, _)| format!("{}:{number}: test a tag instead; see registry/tags.rs", source.path)).collect()
}

#[test]
fn commands_are_described_by_their_rows() {
    hold(&["src/server", "src/redis"], name_tests);
    let text = "spec.name == \"exec\"\nALL.contains(&command.name)\ncount(command.name)".into();
    assert_eq!(name_tests(&Source { path: "src/x.rs".into(), text }).len(), 2);
}

/// No leftovers of work in progress.
fn leftovers(source: &Source) -> Vec<String> {
    let marks = [concat!("FIX", "ME"), concat!("TO", "DO"), concat!("dbg", "!("), concat!("todo", "!(")];
    let lines = source.text.lines().enumerate();
    lines
        .filter(|(_, line)| marks.iter().any(|mark| line.contains(mark)))
        .map(|(number, line)| format!("{}:{}: leftover: {}", source.path, number + 1, line.trim()))
        .collect()
}

/// Finds dense statements. Side effects use `for`, conditions use `if`, and a `let` binds at most two values.
fn dense_statements(source: &Source) -> Vec<String> {
    let mut offences = Vec::new();
    for (number, line) in source.text.lines().enumerate().filter(|(_, line)| !is_comment(line)) {
        let advice = if line.contains("filter(|_|") {
            "write the condition as an `if`"
        } else if line.contains(".for_each(") || line.contains(".try_for_each(") {
            "write the effect as a `for`"
        } else if values_of_tuple_let(line) > 2 {
            "give each value its own `let`"
        } else {
            continue;
        };
        offences.push(format!("{}:{}: {advice}", source.path, number + 1));
    }
    offences
}

/// Returns how many values a line binds, if it builds a tuple only to take it apart.
fn values_of_tuple_let(line: &str) -> usize {
    let Some(rest) = line.trim_start().strip_prefix("let (") else { return 0 };
    match rest.split_once(") = (") {
        Some((names, _)) if !names.contains('(') => names.split(", ").count(),
        _ => 0,
    }
}

/// Returns the names of the types in `source` that other files can see.
fn visible_types(source: &Source) -> Vec<&str> {
    let declares = |line: &'_ str| -> Option<usize> {
        let rest = line.strip_prefix("pub")?;
        let rest = if rest.starts_with('(') { rest.split_once(") ")?.1 } else { rest.strip_prefix(' ')? };
        let kinds = ["struct ", "enum ", "trait ", "type "];
        kinds.iter().find_map(|kind| rest.strip_prefix(kind)).map(|name| line.len() - name.len())
    };
    let names = source.text.lines().filter_map(|line| declares(line).map(|at| &line[at..]));
    names.map(|rest| rest.split(|c: char| !c.is_ascii_alphanumeric()).next().unwrap_or_default()).collect()
}

/// Finds type names that too many modules define.
fn namesakes(sources: &[Source]) -> Vec<String> {
    let mut files: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for source in sources {
        for name in visible_types(source) {
            files.entry(name).or_default().push(&source.path);
        }
    }
    let too_many = files.into_iter().filter(|(_, files)| files.len() > NAMESAKES_MAX);
    too_many.map(|(name, files)| format!("{} types are named {name}: {}", files.len(), files.join(", "))).collect()
}

/// Returns the back-quoted words of `text` that look like paths of this repository.
fn named_paths(text: &str) -> Vec<String> {
    let tops =
        ["src/", "docs/", "sim/", "fuzz/", "tests/", "corpus/", "benches/", "examples/", ".ci/", "dist/", ".github/"];
    text.split('`')
        .skip(1)
        .step_by(2)
        .filter(|word| tops.iter().any(|top| word.starts_with(top)))
        .filter(|word| !word.contains([' ', '*', '<', '{', '\n', '$']) && !word.contains("NN"))
        .map(|word| word.split(':').next().unwrap().trim_end_matches('/').to_string())
        .collect()
}

/// Returns the documents at the root, the manual, and the READMEs of folders.
fn documents() -> Vec<Source> {
    let below = CODE.iter().chain(&["docs"]).flat_map(|dir| files(dir)).filter(|path| path.ends_with(".md"));
    let paths = ["README.md", "ARCHITECTURE.md", "CHANGELOG.md"].map(str::to_owned).into_iter().chain(below);
    paths.map(|path| Source { text: fs::read_to_string(root().join(&path)).unwrap(), path }).collect()
}

/// Returns the targets of the links of `text` within the repository.
fn links(text: &str) -> Vec<&str> {
    let targets = text.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
    targets.filter(|target| !target.contains("://")).collect()
}

/// Finds links to a file or a heading that does not exist.
fn broken_links(document: &Source) -> Vec<String> {
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches('#').trim().to_lowercase();
        words.replace(' ', "-").replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "")
    };
    let has = |text: &str, name: &str| text.lines().any(|line| line.starts_with('#') && anchor(line) == name);
    let beside = root().join(&document.path).with_file_name("");
    let is_sound = |link: &str| match link.split_once('#') {
        None => beside.join(link).exists(),
        Some(("", name)) => has(&document.text, name),
        Some((file, name)) => fs::read_to_string(beside.join(file)).is_ok_and(|text| has(&text, name)),
    };
    let broken = links(&document.text).into_iter().filter(|link| !is_sound(link));
    broken.map(|link| format!("{}: the link {link} leads nowhere", document.path)).collect()
}

/// Returns the log's rules (`**R1**` and so on) that no planted bug cites at the end of its description.
fn rules_without_bugs(code: &str) -> Vec<String> {
    let number = |line: &str| Some(line.strip_prefix("//! - **R")?.split_once("** ")?.0.to_owned());
    let is_broken = |rule: &String| code.lines().any(|line| line.ends_with(&format!("(R{rule})\"),")));
    let unbroken = code.lines().filter_map(number).filter(|rule| !is_broken(rule));
    unbroken.map(|rule| format!("no planted bug breaks R{rule}")).collect()
}

/// The words after which an invariant names its checkers, or the reason why it has none.
const CHECKER_WORDS: [&str; 4] = ["**Tripped by**", "**Checked by**", "**Asserted in**", "**No checker:**"];

/// Returns each invariant in bold type with its line: its paragraph, with the lists and the checkers that follow.
fn invariants(text: &str) -> Vec<(usize, String)> {
    let mut found: Vec<(usize, String)> = Vec::new();
    let mut is_open = false;
    let mut is_after_blank = false;
    for (number, line) in (1..).zip(text.lines()) {
        let Some(comment) = line.trim_start().strip_prefix("//") else {
            is_open = false;
            continue;
        };
        let words = comment.trim_start_matches(['/', '!']).trim();
        if words.is_empty() {
            is_after_blank = true;
            continue;
        }

        let is_item = words.starts_with("- ") || words.starts_with("1. ");
        let names_checker = CHECKER_WORDS.iter().any(|start| words.starts_with(start));
        is_open &= !is_after_blank || is_item || names_checker;
        if !is_open && words.contains("**Invariant") {
            is_open = true;
            found.push((number, String::new()));
        }
        if is_open && let Some((_, invariant)) = found.last_mut() {
            invariant.push(' ');
            invariant.push_str(words);
        }
        is_after_blank = false;
    }
    found
}

/// The names that an invariant may give as its checkers.
#[derive(Default)]
struct Checkers {
    planted_bugs: BTreeSet<String>,
    tests: BTreeSet<String>,
}

impl Checkers {
    fn of(sources: &[Source]) -> Checkers {
        let mut checkers = Checkers::default();
        for Source { text, .. } in sources {
            let bugs = text.split("planted!(").skip(1).filter_map(|rest| rest.split('"').nth(1));
            checkers.planted_bugs.extend(bugs.map(str::to_owned));

            let attributes = text.split("#[test]").skip(1).chain(text.split("#[tokio::test").skip(1));
            let tests = attributes.filter_map(|rest| rest.split_once("fn ")?.1.split('(').next());
            checkers.tests.extend(tests.map(str::to_owned));
        }
        checkers
    }

    /// Returns whether a `name` exists that follows these `words` in a source.
    fn has(&self, words: &str, name: &str, source: &Source) -> bool {
        match words {
            "**Tripped by**" => self.planted_bugs.contains(name) || name == "PLANTED_BUGS",
            "**Asserted in**" => {
                let mut functions = source.text.split("fn ");
                functions.any(|text| text.split(['(', '<']).next() == Some(name) && text.contains("assert"))
            }
            _ => self.tests.contains(name) || root().join(name).is_file(),
        }
    }
}

/// Finds invariants that name no checker and no reason, and checkers that do not exist.
fn unchecked_invariants(source: &Source, checkers: &Checkers) -> Vec<String> {
    let mut offences = Vec::new();
    for (line, invariant) in invariants(&source.text) {
        let place = format!("{}:{line}", source.path);
        if !CHECKER_WORDS.iter().any(|words| invariant.contains(words)) {
            offences.push(format!("{place}: an invariant lacks one of {}", CHECKER_WORDS.join(", ")));
        }

        for words in CHECKER_WORDS {
            for rest in invariant.split(words).skip(1) {
                let sentence = rest.split(". ").next().unwrap_or(rest);
                let names: Vec<&str> = sentence.split('`').skip(1).step_by(2).collect();
                if words == "**No checker:**" {
                    offences.extend(sentence.trim().is_empty().then(|| format!("{place}: no reason follows {words}")));
                } else if names.is_empty() {
                    offences.push(format!("{place}: no name follows {words}"));
                } else if let Some(name) = names.iter().find(|name| !checkers.has(words, name, source)) {
                    offences.push(format!("{place}: {words} `{name}`, which does not exist"));
                }
            }
        }
    }
    offences
}

/// Finds a `format.rs` that the fuzz targets' `code` does not import.
fn unfuzzed(source: &Source, code: &str) -> Vec<String> {
    let module = in_crate(&source.path).strip_suffix("/format.rs");
    // The command and engine layer names do not appear in public paths.
    let is_public = |part: &&str| !["types", "model", "files", "data", "handles"].contains(part);
    let public = |module: &str| module.split('/').filter(is_public).collect::<Vec<_>>().join("::");
    let import = module.map(|module| match (module.strip_prefix("server/"), source.path.split('/').nth(1)) {
        (Some(module), _) => format!("use aikv::{}::format", public(module)),
        (None, dir) => format!("use aidb_{}::{}::format", dir.unwrap_or_default(), public(module)),
    });
    let missing = import.filter(|import| !code.contains(import));
    missing.map(|import| format!("{}: no fuzz target has `{import}`", source.path)).into_iter().collect()
}

#[test]
fn every_format_has_a_fuzz_target() {
    let code: String = sources(&["fuzz/src"]).into_iter().map(|source| source.text).collect();
    hold(&["src"], |source| unfuzzed(source, &code));
}

#[test]
fn every_rule_of_the_log_has_a_planted_bug() {
    let code = fs::read_to_string(root().join("src/engine/log/mod.rs")).unwrap();
    assert_none(&rules_without_bugs(&code));
    assert!(code.contains("//! - **R11** "), "the log's rules have moved");
}

#[test]
fn every_invariant_names_its_checker() {
    let checkers = Checkers::of(&sources(CODE));
    hold(&["src"], |source| unchecked_invariants(source, &checkers));
}

#[test]
fn layers_are_kept() {
    let document = fs::read_to_string(root().join("ARCHITECTURE.md")).unwrap();
    let table = layers_of(&document);
    hold(&["src"], |source| layers(source, &table));
}

#[test]
fn the_layers_of_the_server_are_kept() {
    let document = fs::read_to_string(root().join("src/server/README.md")).unwrap();
    hold(&["src/server"], |source| server_layers(source, &layer_rows(&document)));
}

#[test]
fn the_commands_keep_their_layers() {
    let opening = fs::read_to_string(root().join("src/redis/command/mod.rs")).unwrap().replace("//! ", "");
    hold(&["src/redis/command"], |source| command_layers(source, &layer_rows(&opening)));
}

#[test]
fn the_engine_keeps_its_layers() {
    let opening = fs::read_to_string(root().join("src/engine/lsm/mod.rs")).unwrap().replace("//! ", "");
    hold(&["src/engine/lsm"], |source| engine_layers(source, &layer_rows(&opening)));
}

#[test]
fn the_simulator_keeps_its_layers() {
    let readme = fs::read_to_string(root().join("sim/README.md")).unwrap();
    let layers = readme.split("## Code map").next().unwrap();
    for dir in ["sim/src", "sim/workloads/src"] {
        let lib = fs::read_to_string(root().join(dir).join("lib.rs")).unwrap();
        hold(&[dir], |source| simulator_layers(source, &layer_rows(layers), &lib));
    }
}

/// A package cannot include files outside its directory, and a default Windows clone has no symlinks.
#[test]
fn files_copied_into_packages_match_their_originals() {
    let read = |path: &str| fs::read_to_string(root().join(path)).unwrap();
    let mut copies = vec![("src/engine/base/test_scale.rs", "sim/src/base/test_scale.rs".to_owned())];
    for dir in LOWER_CRATES.iter().chain(&["src/server", "sim"]) {
        copies.extend(["LICENSE-APACHE", "LICENSE-MIT"].map(|name| (name, format!("{dir}/{name}"))));
    }
    for (original, copy) in copies {
        assert!(read(original) == read(&copy), "{copy} differs from {original}");
    }
}

#[test]
fn lower_crates_keep_the_public_log_targets() {
    hold(LOWER_CRATES, direct_tracing);
}

#[test]
fn no_crate_is_imported_whole() {
    hold(&["src", "sim"], crate_globs);
}

#[test]
#[should_panic = "docs has no sources"]
fn a_rule_without_sources_fails() {
    hold(&["examples", "docs"], sizes);
}

#[test]
fn planted_bugs_have_one_form() {
    hold(&["src"], planted_forms);
}

#[test]
fn every_file_has_a_module_header() {
    hold(CODE, openings);
}

#[test]
fn files_and_functions_are_small() {
    hold(CODE, sizes);
}

#[test]
fn a_type_name_has_one_meaning() {
    // Binaries are exempt, because each subcommand has its own options type.
    let library: Vec<Source> =
        sources(&["src"]).into_iter().filter(|source| !source.path.starts_with("src/server/bin")).collect();
    assert_none(&namesakes(&library));
}

#[test]
fn only_the_os_env_uses_thread_locals() {
    hold(&["src"], thread_locals);
}

#[test]
fn the_server_does_not_bypass_its_host() {
    hold(&["src/server", "src/consensus/membership", "src/consensus/replicated"], around_the_host);
}

#[test]
fn raw_codecs_live_in_formats() {
    hold(&["src"], raw_codecs);
}

#[test]
fn statements_are_not_too_dense() {
    hold(&["src", "sim"], dense_statements);
}

#[test]
fn nothing_is_left_over() {
    hold(CODE, leftovers);
}

#[test]
fn paths_named_in_the_docs_exist() {
    let mut offences = Vec::new();
    for Source { path: document, text } in documents() {
        let beside = root().join(&document).with_file_name("");
        let missing =
            named_paths(&text).into_iter().filter(|path| !root().join(path).exists() && !beside.join(path).exists());
        offences.extend(missing.map(|path| format!("{document} names {path}, which does not exist")));
    }
    assert_none(&offences);
}

#[test]
fn the_docs_have_no_broken_links() {
    assert_none(&documents().iter().flat_map(broken_links).collect::<Vec<_>>());
}

#[test]
fn the_table_of_contents_lists_every_page() {
    let contents = fs::read_to_string(root().join("docs/README.md")).unwrap();
    // `dist/manual` renders only the pages that start a list item.
    let items = contents.lines().filter(|line| line.starts_with("- ["));
    let mut listed: Vec<String> = items.map(|item| format!("docs/{}", links(item)[0])).collect();
    listed.push("docs/README.md".into());

    let unlisted = |page: &String| page.ends_with(".md") && !listed.contains(page);
    assert_none(&files("docs").into_iter().filter(unlisted).collect::<Vec<_>>());
}

/// Returns the name of a dependency and the list of its features, if a line of a manifest has them.
fn features(line: &str) -> Option<(&str, &str)> {
    let (name, rest) = line.split_once(" = {")?;
    let (_, list) = rest.split_once("features = [")?;
    Some((name, list.split(']').next()?))
}

/// The madsim suite builds the library from its own manifests, which only the long CI steps compile.
#[test]
fn the_suite_under_madsim_has_the_features_of_the_library() {
    let manifest = |path: &str| fs::read_to_string(root().join(path)).unwrap();
    let own = manifest("Cargo.toml") + &manifest("src/consensus/Cargo.toml");
    let there = manifest("tests/front/madsim/Cargo.toml") + &manifest("tests/front/madsim/consensus/Cargo.toml");
    let differs =
        |(name, list): &(&str, &str)| own.lines().filter_map(features).any(|own| own.0 == *name && own.1 != *list);
    let offences: Vec<String> = there
        .lines()
        .filter_map(features)
        .filter(differs)
        .map(|(name, _)| format!("tests/front/madsim: the features of {name} differ from the main workspace"))
        .collect();
    assert_none(&offences);
}

/// `raft` 0.7.0 parses protobuf only for a proposed membership change. See docs/SECURITY.md.
#[test]
fn protobuf_parses_nothing() {
    let lock = fs::read_to_string(root().join("Cargo.lock")).unwrap();
    assert!(lock.contains("name = \"raft\"\nversion = \"0.7.0\""), "find out where this version of raft parses bytes");

    // Without that message type, no peer can send one either.
    let ways = ["MsgPropose", "propose_conf_change", "merge_from_bytes", "parse_from_bytes", "protobuf::"];
    hold(&["src"], |source| {
        if source.path.ends_with("tests.rs") {
            return Vec::new();
        }
        let found = ways.iter().filter(|way| source.text.contains(**way));
        found.map(|way| format!("{}: `{way}` lets protobuf parse bytes", source.path)).collect()
    });
}

#[test]
fn the_chart_has_the_version_of_the_crate() {
    let chart = fs::read_to_string(root().join("dist/helm/aikv/Chart.yaml")).unwrap();
    let version = env!("CARGO_PKG_VERSION");
    assert!(chart.contains(&format!("\nversion: {version}\nappVersion: {version}\n")));
}

/// Helm reads only files inside the chart, and a default Windows clone has no symlinks.
#[test]
fn the_chart_has_a_copy_of_the_alerting_rules() {
    let read = |path: &str| fs::read_to_string(root().join(path)).unwrap();
    let original = "dist/prometheus/alerts.yml";
    let copy = "dist/helm/aikv/files/alerts.yml";
    assert!(read(original) == read(copy), "{copy} differs from {original}");
}

/// Without a timeout, a hung job runs for six hours.
#[test]
fn every_workflow_job_has_a_timeout() {
    for entry in fs::read_dir(root().join(".github/workflows")).unwrap() {
        let path = entry.unwrap().path();
        let text = fs::read_to_string(&path).unwrap();
        assert_eq!(text.matches("\n    timeout-minutes:").count(), text.matches("\n    runs-on:").count(), "{path:?}");
    }
}

/// If a second package named a program, `cargo run` would not know which one to start.
#[test]
fn cargo_run_starts_the_server() {
    let manifest = |dir: &&str| fs::read_to_string(root().join(dir).join("Cargo.toml")).unwrap();
    let all: String =
        [".", "src/server", "sim", "sim/workloads", "tests/front"].iter().chain(LOWER_CRATES).map(manifest).collect();
    let named: Vec<&str> = all.lines().filter(|line| line.starts_with("default-run")).collect();
    assert_eq!(named, ["default-run = \"aikv\""]);
}

#[test]
fn every_corpus_file_is_used() {
    let code: String =
        sources(&["tests", "sim/workloads/tests", "src"]).into_iter().map(|source| source.text).collect();
    let targets = fs::read_to_string(root().join("fuzz/Cargo.toml")).unwrap_or_default();
    // Cache the results, because searching all code is slow and most files need the same word.
    let mut known = BTreeMap::new();
    let mut is_named =
        |word: String| *known.entry(word).or_insert_with_key(|word: &String| code.contains(word.as_str()));
    let mut offences = Vec::new();

    for path in files("corpus") {
        let parts: Vec<&str> = path.split('/').collect();
        let used = match parts[1] {
            "fuzz" => targets.contains(&format!("\"{}\"", parts[2])),
            // Read as whole directories by the tests that name them.
            "sim" | "scripts" => is_named(format!("corpus/{}", parts[1])),
            "formats" => is_named(parts[parts.len() - 1].to_owned()),
            _ => path.ends_with("README.md"),
        };
        if !used {
            offences.push(format!("{path} is not used"));
        }
    }
    assert_none(&offences);
}

#[test]
fn no_large_blobs() {
    let mut offences = Vec::new();
    for dir in CODE.iter().chain(&["corpus", "docs"]) {
        for path in files(dir) {
            let bytes = fs::metadata(root().join(&path)).unwrap().len();
            // Released fixtures never change.
            if bytes > BLOB_BYTES_MAX && !path.starts_with("tests/released/data/") {
                offences.push(format!("{path}: {bytes} bytes, at most {BLOB_BYTES_MAX}"));
            }
        }
    }
    assert_none(&offences);
}

#[test]
fn rules_detect_violations() {
    let planted = |path: &str, text: &str| Source { path: path.into(), text: text.into() };
    let table = layers_of(
        "## Layers\n| 0 | `src/engine/base` | - | codecs |\n| 1 | `src/engine/log` | base | disk |\n| 3 | `src/engine/lsm.rs` | base, log | engine |",
    );
    let layers = |path: &str, text: &str| layers(&planted(path, text), &table).len();
    assert_eq!(layers("src/engine/log/x.rs", "use crate::lsm::DB;"), 1);
    assert_eq!(
        layers("src/engine/lsm/x.rs", "use crate::base::Error;\nuse crate::lsm::Group;\nuse crate::log::Log;"),
        0
    );
    assert_eq!(layers("src/engine/lsm/x.rs", "use aidb_sim::World;"), 1);
    assert_eq!(layers("src/engine/lsm/mod.rs", "//! Layer 2: the engine."), 1);
    assert_eq!(layers("src/engine/log/x.rs", "use aidb_engine::lsm::DB;"), 1);
    assert_eq!(layers("src/consensus/new.rs", ""), 1);
    let events = "tracing::warn!();\nuse tracing::info;\nlogging::warn!(a = tracing::field::Empty);";
    assert_eq!(direct_tracing(&planted("src/engine/x.rs", events)).len(), 2);
    assert_eq!(
        crate_globs(&planted(
            "src/lib.rs",
            "pub use aidb_engine::*;
use aidb_engine::log::*;"
        ))
        .len(),
        1
    );
    let rows = layer_rows("| `host`, `os` | low |\n| `storage` | data |\n| `commands` | high |");
    let within = |path: &str, text: &str| server_layers(&planted(path, text), &rows).len();
    assert_eq!(within("src/server/storage/x.rs", "use crate::host::A;\nuse super::y::B;"), 0);
    assert_eq!(within("src/server/storage/mod.rs", "use super::{Server, commands::A, os};"), 2);
    assert_eq!(within("src/server/host.rs", "use crate::os::A;"), 1);
    assert_eq!(within("src/server/new.rs", ""), 1);
    let rows = layer_rows("| `model` | a |\n| `db` | b |\n| `types` | c |\n| `transfer` | d |");
    let upwards = planted("src/redis/command/db/x.rs", "use crate::command::{Ctx, list, types};");
    assert_eq!(command_layers(&upwards, &rows).len(), 2);
    let rows = layer_rows("| `files` | a |\n| `core` | b |\n| `handles` | c |");
    let upwards =
        planted("src/engine/lsm/files/x.rs", "use crate::lsm::DB;\nuse crate::lsm::core::A;\nuse super::y::B;");
    assert_eq!(engine_layers(&upwards, &rows).len(), 2);
    let rows = layer_rows("| `base` | a |\n| `check` | b |\n| `profile` | c |");
    let upwards = planted("sim/workloads/src/check/x.rs", "use crate::profile::A;\nuse crate::{\n    B, C,\n};");
    assert_eq!(simulator_layers(&upwards, &rows, "\npub use base::B;\npub use profile::C;").len(), 2);
    let forms = "planted!(\"a\" => return);\nif !hooks::planted(\"b\") {\nlet c = planted!(\"c\" => 1);";
    assert_eq!(planted_forms(&planted("src/x.rs", forms)).len(), 2);
    assert_eq!(openings(&planted("src/x.rs", "fn main() {}")).len(), 1);
    assert_eq!(openings(&planted("src/x.rs", &"//! a\n".repeat(61))).len(), 1);
    assert_eq!(sizes(&planted("src/x.rs", &"\n".repeat(1001))).len(), 1);
    assert_eq!(raw_codecs(&planted("src/engine/lsm/x.rs", "let n = u32::from_le_bytes(b);")).len(), 1);
    assert_eq!(raw_codecs(&planted("src/engine/lsm/format.rs", "let n = u32::from_le_bytes(b);")).len(), 0);
    let place =
        |path: &str| planted(path, "pub(super) struct Place<E> {\n    pub at: u64,\n}\nstruct Other;\npub fn f() {}");
    assert_eq!(namesakes(&["a", "b", "c", "d", "e"].map(place)), ["5 types are named Place: a, b, c, d, e"]);
    assert_eq!(namesakes(&["a", "b", "c", "d"].map(place)).len(), 0);
    assert_eq!(thread_locals(&planted("src/engine/lsm/x.rs", concat!("thread_local", "! {}"))).len(), 1);
    let around = "use tokio::time::sleep;\nselect! {\n// First.\nbiased;\n}\nselect! {\n() = end => {}\n}";
    assert_eq!(around_the_host(&planted("src/server/x.rs", around)).len(), 2);
    assert_eq!(leftovers(&planted("src/x.rs", concat!("// FIX", "ME later"))).len(), 1);
    let dense =
        "let (a, b, c) = (1, 2, 3);\nlet (low, high) = (0, 9);\nall.iter().for_each(drop);\none.filter(|_| is_on)";
    assert_eq!(dense_statements(&planted("src/x.rs", dense)).len(), 3);
    let rules = "//! - **R1** First.\n//! - **R2** Second.\n    (\"aof_first\", \"a first thing (R1)\"),";
    assert_eq!(rules_without_bugs(rules), ["no planted bug breaks R2"]);
    let checkers = Checkers { planted_bugs: ["bug".into()].into(), tests: ["a_test".into()].into() };
    let unchecked = |text: &str| unchecked_invariants(&planted("src/x.rs", text), &checkers).len();
    assert_eq!(unchecked("//! **Invariant:** it holds.\n//!\n//! Another thing. **Tripped by** `bug`."), 1);
    assert_eq!(
        unchecked("//! **Invariants:**\n//!\n//! - It holds.\n//!\n//! **Checked by** `a_test`. **Tripped by** `bug`."),
        0
    );
    assert_eq!(unchecked("//! **Invariant:** it holds. **Checked by** `bug`. **Tripped by** `bug` and `a_test`."), 2);
    assert_eq!(unchecked("//! **Invariant:** it holds. **Asserted in** `f`.\nfn f() {}\nfn g() { assert!(true) }"), 1);
    assert_eq!(unchecked("//! **Invariant:** it holds. **No checker:** no test sees it."), 0);
    let format = planted("src/engine/lsm/files/cold/format.rs", "");
    assert_eq!(["", "use aidb_engine::lsm::cold::format::Mark;"].map(|code| unfuzzed(&format, code).len()), [1, 0]);
    assert_eq!(named_paths("see `src/nowhere.rs:12` and `cargo test`"), ["src/nowhere.rs"]);
    let page = "## A `b`, c\n[1](#a-b-c) [2](#d) [3](../README.md#quick-start) [4](../README.md#d) [5](none.md)";
    assert_eq!(broken_links(&planted("docs/x.md", page)).len(), 3);
}
