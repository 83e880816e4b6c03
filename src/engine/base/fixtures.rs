//! Locates the golden files of the unit tests.
#![allow(clippy::disallowed_methods, reason = "reads the corpus, not a database")]

use std::path::{Path, PathBuf};

/// `testdata` links to the corpus, so that Cargo packages these files. A Windows checkout may lack the links.
pub(crate) fn golden_path(name: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let formats = root.join(if root.join("testdata/v9").is_dir() { "testdata" } else { "../../corpus/formats" });
    let mut paths = ["v9", "v10", "v11", "v12"].into_iter().map(|version| formats.join(version).join(name));
    paths.find(|path| path.exists()).unwrap_or_else(|| formats.join("v12").join(name))
}

pub(crate) fn read_golden(name: &str) -> Vec<u8> {
    std::fs::read(golden_path(name)).expect("the golden file exists")
}
