//! [`Libraries`]: the set of loaded function libraries, and [`Draft`], through which it is edited.
//!
//! An edit can fail halfway or be refused by the store, so it only records what it removes and adds. Its cost therefore
//! depends on the libraries that it touches, and not on how many others there are.
//!
//! **Invariant:** a function name belongs to one library, and the index and the memory total agree with the libraries.
//! **Checked by** `a_change_covers_only_the_libraries_that_it_touches`.

use std::sync::Arc;
use std::time::Duration;

use super::library::{Function, Library, NOT_FOUND};
use aidb_engine::base::sorted_map::SortedMap;
use aidb_engine::lsm::WriteBatch;
use aidb_env::{Env, Mono};
use aidb_redis::command::db::format::{encode_library, function_key};

/// How long a cluster node treats a repeated library deletion as a success.
const REPEAT_WINDOW: Duration = Duration::from_secs(10);

/// An edit to the library set. It may be retried.
pub(crate) type Edit<'e> = dyn Fn(&mut Draft<'_>) -> Result<(), Vec<u8>> + 'e;

/// A snapshot of the server's libraries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Libraries {
    by_name: SortedMap<Vec<u8>, Arc<Library>>,
    /// Each function's library and position in it, by the function's name in lower case.
    by_function: SortedMap<Vec<u8>, (Arc<Library>, usize)>,
    held_bytes: usize,
    /// Recently deleted libraries and when they were deleted.
    deleted: SortedMap<Vec<u8>, Mono>,
    /// The error from a stored library that failed to load, if any.
    pub(super) failure: Option<String>,
}

impl Libraries {
    /// Iterates over the libraries in the order of their names.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Library>> {
        self.by_name.values()
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<&Arc<Library>> {
        self.by_name.get(name)
    }

    /// Returns the approximate memory of all libraries.
    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Looks up a function and its library by function name, ignoring case.
    pub(super) fn function(&self, name: &[u8]) -> Option<(&Arc<Library>, &Function)> {
        let (library, at) = self.by_function.get(&name.to_ascii_lowercase())?;
        Some((library, &library.functions[*at]))
    }

    /// Returns what `edit` would change. `is_shared` is set if the libraries are cluster-wide.
    pub(super) fn draft(&self, is_shared: bool, edit: &Edit<'_>) -> Result<LibraryChange, Vec<u8>> {
        let mut draft = Draft { base: self, is_shared, change: LibraryChange::default() };
        edit(&mut draft)?;
        Ok(draft.change)
    }

    /// Applies a change that was drafted on these libraries.
    pub(super) fn apply(&mut self, change: &LibraryChange) {
        for library in change.removed.all() {
            self.remove(&library.name);
        }
        for library in change.added.all() {
            self.insert(library);
        }
    }

    /// Remembers which of the libraries that were loaded `before` are gone.
    pub(super) fn note_deletions(&mut self, before: &Libraries) {
        let gone = before.by_name.keys().filter(|name| !self.by_name.contains_key(*name));
        let deleted = before.deleted.clone().into_iter().chain(gone.map(|name| (name.clone(), Env::current().now())));
        self.deleted = deleted.filter(|(_, at)| is_recent(*at)).collect();
    }

    fn insert(&mut self, library: &Arc<Library>) {
        let replaced = self.by_name.insert(library.name.clone(), library.clone());
        assert!(replaced.is_none(), "a library is removed before it is replaced");
        self.held_bytes += library.held_bytes();
        for (at, function) in library.functions.iter().enumerate() {
            // If two functions of one library differ only in case, the first is called.
            self.by_function.entry(function.name.to_ascii_lowercase()).or_insert((library.clone(), at));
        }
    }

    fn remove(&mut self, name: &[u8]) -> bool {
        let Some(library) = self.by_name.remove(name) else { return false };
        self.held_bytes -= library.held_bytes();
        for function in &library.functions {
            self.by_function.remove(&function.name.to_ascii_lowercase());
        }
        true
    }
}

/// The difference between two library sets. A replaced library is in both parts.
#[derive(Default)]
pub(super) struct LibraryChange {
    removed: Libraries,
    added: Libraries,
}

impl LibraryChange {
    /// Returns the change both as a write batch and as `FUNCTION` commands.
    pub(super) fn encode(&self) -> (WriteBatch, Vec<Vec<&[u8]>>) {
        let mut writes = WriteBatch::new();
        let mut logged = Vec::new();
        for library in self.removed.all().filter(|library| self.added.get(&library.name).is_none()) {
            writes.delete(function_key(&library.name));
            logged.push(vec![&b"FUNCTION"[..], b"DELETE", &library.name]);
        }

        for library in self.added.all() {
            writes.put(function_key(&library.name), encode_library(&library.text));
            logged.push(vec![b"FUNCTION", b"LOAD", b"REPLACE", &library.text]);
        }
        (writes, logged)
    }
}

/// The libraries as an [`Edit`] sees them, including its own changes.
pub(crate) struct Draft<'l> {
    base: &'l Libraries,
    /// Whether the libraries are cluster-wide, in which case clients may send the same change to every node.
    is_shared: bool,
    change: LibraryChange,
}

impl Draft<'_> {
    /// Returns the approximate memory of all libraries.
    pub(crate) fn held_bytes(&self) -> usize {
        self.base.held_bytes - self.change.removed.held_bytes + self.change.added.held_bytes
    }

    /// Returns whether a different library already uses this library's name.
    pub(crate) fn has_name_conflict(&self, library: &Library) -> bool {
        self.get(&library.name).is_some_and(|other| !self.is_shared || other.text != library.text)
    }

    /// Adds a library. If `replaces` is set, it may replace one with the same name.
    pub(crate) fn add(&mut self, library: &Arc<Library>, replaces: bool) -> Result<(), Vec<u8>> {
        if !replaces && self.has_name_conflict(library) {
            return Err([b"ERR Library '", &library.name[..], b"' already exists"].concat());
        }
        for function in &library.functions {
            if self.library_with(&function.name).is_some_and(|other| other.name != library.name) {
                return Err([b"ERR Function ", &function.name[..], b" already exists"].concat());
            }
        }

        if !self.is_shared || self.get(&library.name).is_none_or(|other| other.text != library.text) {
            self.remove(&library.name);
            self.change.added.insert(library);
        }
        Ok(())
    }

    /// Removes a library.
    pub(crate) fn delete(&mut self, name: &[u8]) -> Result<(), Vec<u8>> {
        let is_repeated = self.is_shared && self.base.deleted.get(name).is_some_and(|at| is_recent(*at));
        if self.remove(name) || is_repeated { Ok(()) } else { Err(NOT_FOUND.into()) }
    }

    /// Removes all libraries.
    pub(crate) fn clear(&mut self) {
        self.change = LibraryChange { removed: self.base.clone(), added: Libraries::default() };
    }

    fn get(&self, name: &[u8]) -> Option<&Arc<Library>> {
        self.change.added.get(name).or_else(|| self.base.get(name).filter(|library| self.keeps(library)))
    }

    fn library_with(&self, function: &[u8]) -> Option<&Arc<Library>> {
        let kept = || self.base.function(function).filter(|(library, _)| self.keeps(library));
        self.change.added.function(function).or_else(kept).map(|(library, _)| library)
    }

    /// Returns whether a library of the base is still there.
    fn keeps(&self, library: &Library) -> bool {
        self.change.removed.get(&library.name).is_none()
    }

    fn remove(&mut self, name: &[u8]) -> bool {
        if self.change.added.remove(name) {
            return true;
        }
        let Some(library) = self.base.get(name).filter(|library| self.keeps(library)) else { return false };
        self.change.removed.insert(library);
        true
    }
}

fn is_recent(time: Mono) -> bool {
    Env::current().now().since(time) < REPEAT_WINDOW
}

#[cfg(test)]
mod tests {
    use super::*;

    fn library(name: &str, function: &str) -> Arc<Library> {
        let function = Function { name: function.into(), description: None, flags: Vec::new(), writes: true };
        Arc::new(Library { name: name.into(), text: name.into(), functions: vec![function], listing_bytes: 10 })
    }

    /// Applies `edit`, and returns the commands that it is logged as.
    fn apply(libraries: &mut Libraries, edit: &Edit<'_>) -> Result<Vec<String>, Vec<u8>> {
        let change = libraries.draft(false, edit)?;
        libraries.apply(&change);
        assert_eq!(libraries.held_bytes(), libraries.all().map(|library| library.held_bytes()).sum::<usize>());
        assert_eq!(libraries.by_function.len(), libraries.all().count());
        Ok(change.encode().1.iter().map(|words| String::from_utf8(words[1..].join(&b' ')).unwrap()).collect())
    }

    #[test]
    fn a_change_covers_only_the_libraries_that_it_touches() {
        let libraries = &mut Libraries::default();
        let untouched = library("a", "First");
        apply(libraries, &|draft| draft.add(&untouched, false)).unwrap();
        apply(libraries, &|draft| draft.add(&library("b", "second"), false)).unwrap();
        let references = Arc::strong_count(&untouched);

        let conflict = apply(libraries, &|draft| draft.add(&library("c", "FIRST"), false));
        assert_eq!(conflict.unwrap_err(), b"ERR Function FIRST already exists");
        let moved = apply(libraries, &|draft| {
            draft.add(&library("b", "third"), true)?;
            assert_eq!(Arc::strong_count(&untouched), references, "an edit copies no other library");
            draft.add(&library("c", "second"), false)
        });
        assert_eq!(moved.unwrap(), ["LOAD REPLACE b", "LOAD REPLACE c"]);
        assert_eq!(libraries.function(b"SECOND").unwrap().0.name, b"c");

        let restored = apply(libraries, &|draft| {
            draft.clear();
            draft.add(&library("b", "first"), false)?;
            draft.add(&library("d", "fourth"), false)?;
            draft.delete(b"d")
        });
        assert_eq!(restored.unwrap(), ["DELETE a", "DELETE c", "LOAD REPLACE b"]);
        assert_eq!(libraries.function(b"first").unwrap().0.name, b"b");
    }
}
