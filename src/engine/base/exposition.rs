//! [`Exposition`] renders metrics in the Prometheus text format.
//!
//! Used for the log store and engine statistics. The caller chooses the metric names, which share one prefix.
//!
//! Source: Prometheus, "Text-based format", version 0.0.4.

use std::fmt::{Display, Write};

/// Builds a Prometheus text exposition, one metric family at a time.
#[derive(Clone, Debug)]
pub struct Exposition {
    prefix: &'static str,
    text: String,
}

/// The type of a metric family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricKind {
    /// A monotonically increasing value. Its name must end with `_total`.
    Counter,
    /// A value that can go up or down.
    Gauge,
}

impl Exposition {
    /// Creates an empty exposition that prepends `prefix` to every metric name.
    pub fn new(prefix: &'static str) -> Exposition {
        Exposition { prefix, text: String::new() }
    }

    /// Returns the text.
    pub fn into_text(self) -> String {
        self.text
    }

    /// Adds a counter.
    pub fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.head(name, help, "counter");
        self.line(name, "", value);
    }

    /// Adds a gauge.
    pub fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.head(name, help, "gauge");
        self.line(name, "", value);
    }

    /// Adds a metric family with one series per label value.
    pub fn labelled<L: Display>(
        &mut self,
        (kind, name, help): (MetricKind, &str, &str),
        label: &str,
        values: impl IntoIterator<Item = (L, u64)>,
    ) {
        self.head(name, help, if kind == MetricKind::Counter { "counter" } else { "gauge" });
        for (label_value, value) in values {
            self.line(name, format_args!("{{{label}=\"{label_value}\"}}"), value);
        }
    }

    /// Adds a summary, given its quantiles and the sum and count of all observations.
    pub fn summary(&mut self, name: &str, help: &str, quantiles: &[(f64, f64)], sum: f64, count: u64) {
        self.head(name, help, "summary");
        for (quantile, value) in quantiles {
            self.line(name, format_args!("{{quantile=\"{quantile}\"}}"), value);
        }
        self.line(name, "_sum", sum);
        self.line(name, "_count", count);
    }

    /// Adds a series to the current family. Label values may contain any text.
    pub fn series(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        let escape = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        let labels: Vec<String> = labels.iter().map(|(label, text)| format!("{label}=\"{}\"", escape(text))).collect();
        self.line(name, if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) }, value);
    }

    /// Starts a metric family of type `kind`, such as `histogram`.
    pub fn head(&mut self, name: &str, help: &str, kind: &str) {
        let prefix = self.prefix;
        // Writing to a string cannot fail.
        let _ = writeln!(self.text, "# HELP {prefix}_{name} {help}\n# TYPE {prefix}_{name} {kind}");
    }

    fn line(&mut self, name: &str, rest: impl Display, value: impl Display) {
        let _ = writeln!(self.text, "{}_{name}{rest} {value}", self.prefix);
    }
}

/// Parses an exposition into a map from series to value.
///
/// # Panics
/// Panics if the text is malformed, or if a counter's name does not end with `_total`.
#[cfg(test)]
pub(crate) fn parsed(text: &str) -> std::collections::BTreeMap<String, f64> {
    use std::collections::{BTreeMap, BTreeSet};
    let mut has_help = BTreeSet::new();
    let mut types = BTreeMap::new();
    let mut values = BTreeMap::new();
    for line in text.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            let (name, help) = rest.split_once(' ').unwrap();
            assert!(!help.is_empty() && has_help.insert(name.to_string()), "{line}");
        } else if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, kind) = rest.split_once(' ').unwrap();
            assert!(["counter", "gauge", "summary"].contains(&kind) && has_help.contains(name), "{line}");
            assert_eq!(name.ends_with("_total"), kind == "counter", "{line}");
            assert!(types.insert(name.to_string(), kind).is_none(), "{line}");
        } else {
            let (series, value) = line.rsplit_once(' ').unwrap();
            let value: f64 = value.parse().unwrap();
            let name = series.split('{').next().unwrap();
            let is_name_byte = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
            assert!(name.bytes().all(is_name_byte), "{line}");
            let family = name.strip_suffix("_sum").or(name.strip_suffix("_count")).unwrap_or(name);
            assert!(types.contains_key(name) || types[family] == "summary", "{line}");
            assert!(values.insert(series.to_string(), value).is_none(), "{line}");
        }
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_have_help_and_type_and_round_trip() {
        let mut text = Exposition::new("x");
        text.counter("sheep_total", "Sheep.", 3);
        text.gauge("height", "Height.", 1.5);
        text.labelled((MetricKind::Gauge, "level_bytes", "Bytes of a level."), "level", [(0, 7), (1, 8)]);
        text.summary("seconds", "Time.", &[(0.5, 0.25)], 2.5, 4);
        let text = text.into_text();
        assert!(text.starts_with("# HELP x_sheep_total Sheep.\n# TYPE x_sheep_total counter\nx_sheep_total 3\n"));
        let values = parsed(&text);
        assert_eq!(values.len(), 7);
        assert_eq!((values["x_level_bytes{level=\"1\"}"], values["x_seconds{quantile=\"0.5\"}"]), (8.0, 0.25));
        assert_eq!((values["x_seconds_sum"], values["x_seconds_count"]), (2.5, 4.0));
    }
}
