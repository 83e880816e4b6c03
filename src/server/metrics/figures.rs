//! [`FigureList`]: a typed snapshot of server statistics, shared by `INFO`, `/metrics` and the status page.
//!
//! Each statistic (a *figure*) is declared where it is computed. Gauges and counters have help text and are also
//! exported as metrics. The metric name is the figure name, prefixed with `redis_` unless it starts with `aidb_`, and
//! suffixed with `_total` for counters.

use std::borrow::Cow;
use std::fmt::{self, Write as _};

use aidb_engine::base::exposition::MetricKind;

/// A statistic's value, displayed in `INFO` format.
pub(crate) enum FigureValue {
    Integer(i128),
    /// A value and the number of decimal places to show.
    Decimal(f64, usize),
    /// A success flag, followed by the labels for success and failure.
    Status(bool, &'static str, &'static str),
    Text(String),
    /// Named values, such as `keys=1,expires=0`.
    Parts(Vec<(&'static str, FigureValue)>),
}

impl FigureValue {
    /// Returns the numeric value, if any. A status maps to 1 for success and 0 for failure.
    pub(crate) fn number(&self) -> Option<f64> {
        match self {
            FigureValue::Integer(number) => Some(*number as f64),
            FigureValue::Decimal(number, _) => Some(*number),
            FigureValue::Status(is_good, ..) => Some((*is_good).into()),
            FigureValue::Text(_) | FigureValue::Parts(_) => None,
        }
    }

    /// Returns the named part as text, or an empty string if it is missing.
    pub(crate) fn part(&self, name: &str) -> String {
        self.find(name).map(ToString::to_string).unwrap_or_default()
    }

    /// Returns the named part as a count, or 0 if it is missing.
    pub(crate) fn count(&self, name: &str) -> u64 {
        self.find(name).and_then(FigureValue::number).unwrap_or_default() as u64
    }

    fn find(&self, name: &str) -> Option<&FigureValue> {
        let FigureValue::Parts(parts) = self else { return None };
        parts.iter().find(|(part, _)| *part == name).map(|(_, value)| value)
    }
}

impl fmt::Display for FigureValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FigureValue::Integer(number) => write!(f, "{number}"),
            FigureValue::Decimal(number, places) => write!(f, "{number:.places$}"),
            FigureValue::Status(is_good, good, bad) => f.write_str(if *is_good { good } else { bad }),
            FigureValue::Text(text) => f.write_str(text),
            FigureValue::Parts(parts) => {
                f.write_str(&parts.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(","))
            }
        }
    }
}

macro_rules! values {
    ($($type:ty),* => |$value:ident| $converted:expr) => {$(
        impl From<$type> for FigureValue {
            fn from($value: $type) -> FigureValue {
                $converted
            }
        }
    )*};
}

values!(bool, u16, u32, u64, usize, i32, i64 => |number| FigureValue::Integer(number as i128));
values!(&str, &String => |text| FigureValue::Text(text.to_string()));
values!(String => |text| FigureValue::Text(text));

/// One field of `INFO` or `CLUSTER INFO`.
pub(crate) struct Figure {
    pub(crate) name: Cow<'static, str>,
    pub(crate) value: FigureValue,
    pub(crate) metric: Option<Metric>,
}

/// Describes how a figure is exported to Prometheus.
pub(crate) struct Metric {
    pub(crate) kind: MetricKind,
    pub(crate) help: &'static str,
    /// Metric names, without the prefix. If empty, the figure's name is used.
    pub(crate) names: &'static [&'static str],
    pub(crate) labels: Vec<(&'static str, String)>,
}

impl Metric {
    /// Overrides the metric's names, to match redis_exporter.
    pub(crate) fn named(&mut self, names: &'static [&'static str]) -> &mut Metric {
        self.names = names;
        self
    }

    pub(crate) fn labelled(&mut self, labels: &[(&'static str, String)]) -> &mut Metric {
        self.labels.extend_from_slice(labels);
        self
    }
}

/// A snapshot of server statistics.
#[derive(Default)]
pub(crate) struct FigureList(Vec<Figure>);

impl FigureList {
    /// Adds a figure that is not exported as a metric.
    pub(crate) fn field(&mut self, name: impl Into<Cow<'static, str>>, value: impl Into<FigureValue>) {
        self.0.push(Figure { name: name.into(), value: value.into(), metric: None });
    }

    /// Adds zero-valued fields for unsupported features, because monitoring tools expect them.
    pub(crate) fn zeros(&mut self, names: &[&'static str]) {
        for name in names {
            self.field(*name, 0);
        }
    }

    /// Adds a gauge.
    pub(crate) fn gauge(
        &mut self,
        name: &'static str,
        value: impl Into<FigureValue>,
        help: &'static str,
    ) -> &mut Metric {
        self.metric(MetricKind::Gauge, name, value.into(), help)
    }

    /// Adds a monotonic counter.
    pub(crate) fn counter(
        &mut self,
        name: &'static str,
        value: impl Into<FigureValue>,
        help: &'static str,
    ) -> &mut Metric {
        self.metric(MetricKind::Counter, name, value.into(), help)
    }

    fn metric(&mut self, kind: MetricKind, name: &'static str, value: FigureValue, help: &'static str) -> &mut Metric {
        assert!(value.number().is_some(), "the metric {name} must be numeric");
        self.field(name, value);
        self.0.last_mut().expect("it was just added").metric.insert(Metric {
            kind,
            help,
            names: &[],
            labels: Vec::new(),
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Figure> {
        self.0.iter()
    }

    /// Returns the named figure as text, or an empty string if it is missing.
    pub(crate) fn text(&self, name: &str) -> String {
        self.get(name).map(ToString::to_string).unwrap_or_default()
    }

    pub(crate) fn number(&self, name: &str) -> Option<f64> {
        self.get(name)?.number()
    }

    /// Iterates over indexed figures such as `db0` or `slave1`, yielding each index and value.
    pub(crate) fn numbered(&self, prefix: &str) -> impl Iterator<Item = (usize, &FigureValue)> {
        self.iter().filter_map(move |figure| Some((figure.name.strip_prefix(prefix)?.parse().ok()?, &figure.value)))
    }

    fn get(&self, name: &str) -> Option<&FigureValue> {
        self.iter().find(|figure| figure.name == name).map(|figure| &figure.value)
    }

    /// Formats the figures as `INFO` lines.
    pub(crate) fn lines(mut self) -> String {
        let mut text = String::new();
        self.drain_lines(&mut text);
        text
    }

    /// Appends the figures as `INFO` lines, and empties the list.
    pub(crate) fn drain_lines(&mut self, text: &mut String) {
        for figure in &self.0 {
            text.push_str(&figure.name);
            text.push(':');
            // Most values are a single digit or text, which need no formatter.
            match &figure.value {
                FigureValue::Integer(digit @ 0..=9) => text.push(char::from(b'0' + *digit as u8)),
                FigureValue::Text(value) => text.push_str(value),
                FigureValue::Integer(wide) if let Ok(narrow) = u64::try_from(*wide) => {
                    write!(text, "{narrow}").expect("writing to a String cannot fail");
                }
                value => write!(text, "{value}").expect("writing to a String cannot fail"),
            }
            text.push_str("\r\n");
        }
        self.0.clear();
    }
}
