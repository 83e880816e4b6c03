//! [`InfoFields`]: the fields of `INFO` and `CLUSTER INFO`. Metrics and page are made of them, so that all three agree.

use std::collections::BTreeMap;

use crate::server::Server;
use crate::server::cluster::view::Report;
use crate::server::commands::{cluster, info};

/// The figures of one moment.
pub(super) struct InfoFields {
    fields: BTreeMap<String, String>,
    pub(super) cluster: Option<Report>,
}

impl InfoFields {
    pub(super) fn read(server: &Server) -> InfoFields {
        let cluster = server.cluster.as_ref().map(|cluster| cluster.report());
        let mut text = cluster.as_ref().map(|report| cluster::info_text(server, report)).unwrap_or_default();
        text += &info::text(server, &[b"all"]);
        let fields = text.split("\r\n").filter_map(|line| line.split_once(':'));
        InfoFields { fields: fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(), cluster }
    }

    /// Returns a field; empty if it is absent.
    pub(super) fn text(&self, name: &str) -> &str {
        self.fields.get(name).map_or("", String::as_str)
    }

    /// Returns a field as a number. A good state is 1, and a bad one 0.
    pub(super) fn number(&self, name: &str) -> Option<f64> {
        match self.text(name) {
            "ok" | "up" => Some(1.0),
            "err" | "fail" | "down" => Some(0.0),
            text => text.parse().ok(),
        }
    }

    /// Lists the fields with a prefix, by the rest of their names.
    pub(super) fn with_prefix<'f>(&'f self, prefix: &'f str) -> impl Iterator<Item = (&'f str, &'f str)> {
        self.fields.iter().filter_map(move |(name, value)| Some((name.strip_prefix(prefix)?, value.as_str())))
    }

    /// Lists the values of fields such as `db0` or `slave1`, with their numbers.
    pub(super) fn numbered<'f>(&'f self, prefix: &'f str) -> impl Iterator<Item = (u32, &'f str)> {
        self.with_prefix(prefix).filter_map(|(number, value)| Some((number.parse().ok()?, value)))
    }
}

/// Returns a part of a value such as `keys=1,expires=0`.
pub(super) fn part<'v>(value: &'v str, name: &str) -> &'v str {
    value.rsplit(',').find_map(|part| part.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
}

/// As [`part`], for a number.
pub(super) fn count(value: &str, name: &str) -> u64 {
    part(value, name).parse().unwrap_or_default()
}
