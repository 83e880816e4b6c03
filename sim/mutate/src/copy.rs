//! An instrumented copy of the repository, with a runtime switch at each sampled mutation site.
//!
//! **Invariants:** a switch only inserts text and never adds a newline, so line numbers in panics and compiler errors
//! match the original source. A file is rewritten only if it changes, so cargo's build cache stays valid.

use crate::places::Change;
use crate::store::Mutant;
use anyhow::{Context, Result, ensure};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const SWITCHES: &str = include_str!("switches.rs");

fn git(dir: &Path, arguments: &[&str]) -> Result<String> {
    let output = Command::new("git").args(arguments).current_dir(dir).output().context("cannot start git")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "run this in a clone of the repository; git says: {}", stderr.trim());
    String::from_utf8(output.stdout).context("a path in the repository is not UTF-8")
}

/// Returns the root of the repository that contains the current directory.
pub fn repository_root() -> Result<PathBuf> {
    Ok(git(Path::new("."), &["rev-parse", "--show-toplevel"])?.trim_end().into())
}

/// A snapshot of the working tree, so that edits made during a build cannot move the mutation sites.
pub struct Sources(Vec<(String, Vec<u8>)>);

impl Sources {
    /// Reads all files that git does not ignore, except those below `store_dir`.
    pub fn read(root: &Path, store_dir: &Path) -> Result<Sources> {
        let listed = git(root, &["ls-files", "-z", "--cached", "--others", "--exclude-standard"])?;
        let mut files = Vec::new();
        // Git also lists files whose deletion is not staged, and links to directories, whose contents are copied.
        let paths = listed.split_terminator('\0').map(|file| root.join(file));
        for entry in paths.filter(|path| path.exists() && !path.starts_with(store_dir)).flat_map(walkdir::WalkDir::new)
        {
            let path = entry?.into_path();
            if path.is_file() {
                let file = path.strip_prefix(root)?.to_string_lossy().into_owned();
                files.push((file, fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?));
            }
        }
        Ok(Sources(files))
    }

    /// Mirrors these files into `copy`, inserting a switch for each of `mutants`.
    pub fn write(&self, copy: &Path, mutants: &[Mutant]) -> Result<()> {
        let mut written = BTreeSet::new();
        for (file, original) in &self.0 {
            let file_mutants: Vec<&Mutant> = mutants.iter().filter(|mutant| mutant.place.file == *file).collect();
            let mut content = with_switches(original, &file_mutants);
            if file.starts_with("src/") && file.ends_with("/lib.rs") {
                let switches = copy.join(file).with_file_name("mutant.rs");
                write_if_changed(&switches, SWITCHES.as_bytes())?;
                written.insert(switches);
                content.extend(b"\npub mod mutant;\n");
            }
            write_if_changed(&copy.join(file), &content)?;
            written.insert(copy.join(file));
        }

        // A file from an earlier copy could conflict with a module directory that replaced it.
        for entry in walkdir::WalkDir::new(copy) {
            let entry = entry?;
            if entry.file_type().is_file() && !written.contains(entry.path()) {
                fs::remove_file(entry.path()).with_context(|| format!("cannot remove {}", entry.path().display()))?;
            }
        }
        Ok(())
    }
}

fn write_if_changed(path: &Path, content: &[u8]) -> Result<()> {
    if fs::read(path).is_ok_and(|existing| existing == content) {
        return Ok(());
    }
    let dir = path.parent().expect("a copied file has a parent directory");
    let written = fs::create_dir_all(dir).and_then(|()| fs::write(path, content));
    written.with_context(|| format!("cannot write {}", path.display()))
}

/// Which end of a site an insertion belongs to. `End` sorts first, so that one site closes before an adjacent one
/// opens.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Side {
    End,
    Start,
}

fn with_switches(source: &[u8], mutants: &[&Mutant]) -> Vec<u8> {
    let mut insertions = Vec::new();
    for Mutant { number, place } in mutants {
        let library = if place.file.starts_with("src/server/bin/") { "aikv" } else { "crate" };
        let is_on = format!("{library}::mutant::is_on({number})");
        let (before, after) = match place.change {
            Change::NeverTrue => ("(".to_owned(), format!(") && !{is_on}")),
            Change::AlwaysTrue => ("(".to_owned(), format!(") || {is_on}")),
            Change::NeverMatches => (String::new(), format!(" && !{is_on}")),
            Change::CallLeftOut => (format!("if !{is_on} {{ "), " }".to_owned()),
        };
        insertions.push((place.bytes.start, Side::Start, before));
        insertions.push((place.bytes.end, Side::End, after));
    }
    insertions.sort();

    let mut content = Vec::new();
    let mut copied = 0;
    for (offset, _, text) in insertions {
        content.extend(&source[copied..offset]);
        content.extend(text.as_bytes());
        copied = offset;
    }
    content.extend(&source[copied..]);
    content
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_switches_preserve_line_numbers() {
        let source = "fn f() {\nif a || b { c(|| { d(); });e(); }\nif let X = y {}\n}";
        let places = crate::places::scan_file("a.rs", source).unwrap().places;
        let mutants: Vec<Mutant> = (1..).zip(places).map(|(number, place)| Mutant { number, place }).collect();

        let content = with_switches(source.as_bytes(), &Vec::from_iter(&mutants));
        let expected = "fn f() {\n\
            if ((a || b) && !on(1)) || on(2) { if !on(3) { c(|| { if !on(4) { d(); } }); }if !on(5) { e(); } }\n\
            if let X = y && !on(6) {}\n}";
        assert_eq!(String::from_utf8(content).unwrap().replace("crate::mutant::is_on", "on"), expected);
    }
}
