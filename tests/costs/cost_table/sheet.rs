//! [`Sheet`] compares measured rows with a committed baseline file. The simulator's tests use it too.
//!
//! The file has a header with the column names, followed by one line per row with its figures and its name.
//!
//! An improvement beyond the tolerance fails just like a regression, so that it gets recorded and cannot be lost later.
//! Rewriting the file keeps figures that are within tolerance, so that small changes accumulate until they fail.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;

const FIGURE_WIDTH: usize = 12;

/// A metric and its tolerance.
pub(crate) struct Column {
    pub(crate) name: &'static str,
    /// Two figures agree if the larger one is at most the smaller one times `factor`, plus `allowance`.
    pub(crate) factor: f64,
    pub(crate) allowance: f64,
}

impl Column {
    fn agrees(&self, committed: f64, measured: f64) -> bool {
        committed.max(measured) <= committed.min(measured) * self.factor + self.allowance
    }
}

/// Named rows with a figure for each column.
pub(crate) struct Sheet {
    columns: &'static [Column],
    rows: Vec<(String, Vec<f64>)>,
}

impl Sheet {
    pub(crate) fn new(columns: &'static [Column]) -> Sheet {
        Sheet { columns, rows: Vec::new() }
    }

    pub(crate) fn add(&mut self, name: String, figures: &[f64]) {
        assert_eq!(figures.len(), self.columns.len(), "{name}");
        assert!(self.rows.iter().all(|(other, _)| *other != name), "two rows are named {name}");

        let rounded = figures.iter().map(|figure| (figure * 10.0).round() / 10.0);
        self.rows.push((name, rounded.collect()));
    }

    /// Fails if the rows differ from the baseline at `path`, or rewrites it if `AIDB_REWRITE_GOLDEN=1` is set.
    pub(crate) fn hold(&self, path: &Path) {
        let committed = std::fs::read_to_string(path).unwrap_or_default();
        if std::env::var_os("AIDB_COST_RATIOS").is_some_and(|value| value == "1") {
            self.print_ratios(path, &committed);
        }
        if std::env::var_os("AIDB_REWRITE_GOLDEN").is_some_and(|value| value == "1") {
            std::fs::write(path, self.rewritten(&committed)).expect("the file is written");
            return;
        }

        let differences = self.differences(&committed);
        assert!(
            differences.is_empty(),
            "costs differ from {}:\n{}\nIf that is intended, repeat the command with AIDB_REWRITE_GOLDEN=1. Give the reason for a higher figure in the commit.",
            path.display(),
            differences.join("\n")
        );
    }

    /// Prints each measured figure as a multiple of the committed one.
    fn print_ratios(&self, path: &Path, committed: &str) {
        let file = path.file_stem().unwrap_or_default().display();
        let committed = self.parse(committed);
        for (name, measured) in &self.rows {
            let Some(before) = committed.get(name.as_str()) else { continue };
            for ((column, before), now) in self.columns.iter().zip(before).zip(measured) {
                let ratio = if now == before { 1.0 } else { now / before };
                println!("ratio {ratio:.3} {file}: {name}: {} {before} -> {now}", column.name);
            }
        }
    }

    /// Describes each row that differs from the `committed` baseline.
    pub(crate) fn differences(&self, committed: &str) -> Vec<String> {
        let mut committed = self.parse(committed);
        let mut differences = Vec::new();
        for (name, measured) in &self.rows {
            let Some(before) = committed.remove(name.as_str()) else {
                differences.push(format!("new     {name}"));
                continue;
            };
            for ((column, before), &now) in self.columns.iter().zip(before).zip(measured) {
                if !column.agrees(before, now) {
                    let verdict = if now > before { "HIGHER " } else { "lower  " };
                    differences.push(format!("{verdict} {name}: {} {before} -> {now}", column.name));
                }
            }
        }

        differences.extend(committed.keys().map(|name| format!("gone    {name}")));
        differences
    }

    /// Returns the `committed` baseline, updated with these rows.
    pub(crate) fn rewritten(&self, committed: &str) -> String {
        let committed = self.parse(committed);
        let mut text = String::new();
        for column in self.columns {
            write!(text, "{:>FIGURE_WIDTH$}", column.name).unwrap();
        }

        text.push('\n');

        for (name, measured) in &self.rows {
            for (at, (column, &now)) in self.columns.iter().zip(measured).enumerate() {
                let before = committed.get(name.as_str()).map(|figures| figures[at]);
                let figure = before.filter(|&before| column.agrees(before, now)).unwrap_or(now);
                write!(text, "{figure:>FIGURE_WIDTH$}").unwrap();
            }
            writeln!(text, " | {name}").unwrap();
        }
        text
    }

    /// Reads the rows of a file. A malformed line counts as missing.
    fn parse<'t>(&self, text: &'t str) -> BTreeMap<&'t str, Vec<f64>> {
        let row = |line: &'t str| {
            let (figures, name) = line.split_once(" | ")?;
            let figures: Vec<f64> = figures.split_whitespace().map(|word| word.parse().ok()).collect::<Option<_>>()?;
            (figures.len() == self.columns.len()).then_some((name, figures))
        };
        text.lines().filter_map(row).collect()
    }
}
