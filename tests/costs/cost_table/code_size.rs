//! The number of functions in the debug library and the release server, which predicts their build times.

use super::figures_path;
use super::release::output_of;
use super::sheet::{Column, Sheet};
use std::process::Command;

const COLUMNS: &[Column] = &[Column { name: "functions", factor: 1.05, allowance: 0.0 }];

#[test]
#[ignore = "needs valgrind and a release build: run `.ci/run release-costs`"]
fn functions() {
    let mut sheet = Sheet::new(COLUMNS);
    for (name, variable) in [("debug library", "DEBUG_LIBRARY"), ("release server", "RELEASE_AIKV")] {
        let path = std::env::var_os(variable).unwrap_or_else(|| panic!("{variable} is not set"));
        let symbols = output_of(Command::new("nm").arg("--defined-only").arg(path));
        let functions = symbols.lines().filter(|line| matches!(line.split(' ').nth(1), Some("t" | "T")));
        sheet.add(name.to_owned(), &[functions.count() as f64]);
    }
    sheet.hold(&figures_path("code_size"));
}
