//! Golden files for the format marker, which records in the MANIFEST the oldest release that can read the data.

use super::{corpus, rewriting};
use aidb_engine::lsm::Mark;
use aidb_engine::lsm::manifest::format::VersionEdit;
use std::fs;

const EDIT: &str = "formats/v8/edit-with-mark.bin";

#[test]
fn the_format_marker_is_a_nonexistent_cold_table() {
    let mark = Mark { release: "0.1.1".to_owned(), feature: "json".to_owned() };
    let edit = VersionEdit { next_file: Some(3), mark: Some(mark), ..VersionEdit::default() };
    let mut written = Vec::new();
    edit.encode(&mut written);
    if rewriting() {
        fs::write(corpus(EDIT), &written).unwrap();
    }

    let bytes = fs::read(corpus(EDIT)).unwrap();
    assert_eq!(written, bytes);
    assert_eq!(VersionEdit::decode(&bytes), Ok(edit));
}
