//! Compares JSON and Bloom filter commands with their independent models.
//!
//! Unlike the model of the core types, these also predict when a well-formed request fails.
//!
//! **Tripped by** `cmd_bloom_never_grows` and `cmd_json_trim_excludes_stop`.

use super::content::{Content, DbKey, KeyValue};
use crate::check::redis::bloom::{self, ScalableFilter};
use crate::check::redis::json;
use crate::check::redis::json_tree::JsonTree;
use crate::check::redis::model::{Call, Outcome};
use aidb_redis::command::module_settings::BloomDefaults;
use aidb_redis::persistence::rdb::module::Field;
use aidb_redis::persistence::rdb::read_module_payload;
use aidb_redis::resp::Protocol;
use aidb_sim::runtime::exemptions::count;
use std::collections::BTreeMap;

/// A command with the data before and after it.
pub(super) struct ModuleCommand<'a> {
    pub(super) call: Call<'a>,
    pub(super) protocol: Protocol,
    pub(super) keys: &'a [DbKey],
    pub(super) before: &'a Content,
    pub(super) after: &'a Content,
}

/// Returns the numbers and strings in a module value's `DUMP` payload, or `None` for any other type.
fn fields(value: &KeyValue) -> Option<(Vec<u64>, Vec<Vec<u8>>)> {
    let mut numbers = Vec::new();
    let mut strings: Vec<Vec<u8>> = Vec::new();
    let read = read_module_payload(&value.payload, &mut |field| {
        match (field, strings.last_mut()) {
            (Field::Integer(number), _) => numbers.push(number),
            (Field::Double(number), _) => numbers.push(number.to_bits()),
            (Field::Bytes { at: 1.., part, .. }, Some(string)) => string.extend(part),
            (Field::Bytes { part, .. }, _) => strings.push(part.to_vec()),
            _ => {}
        }
        Ok(())
    });
    read.is_ok().then_some((numbers, strings))
}

impl ModuleCommand<'_> {
    /// Describes how the command differs from the model, if the model supports it.
    pub(super) fn mismatch(&self, defaults: BloomDefaults) -> Option<String> {
        // A name in capitals marks a request that may be malformed.
        let name = &self.call.args[0];
        if name.starts_with(b"bf.") {
            let parse = |value: &KeyValue| {
                fields(value).and_then(|(numbers, strings)| ScalableFilter::from_fields(&numbers, strings))
            };
            self.compare(parse, |filters| bloom::run(filters.get_mut(&self.call.args[1])?, self.call, defaults))
        } else if name.starts_with(b"json.") {
            let parse = |value: &KeyValue| JsonTree::parse(fields(value)?.1.first()?);
            self.compare(parse, |documents| json::run(documents, self.call))
        } else {
            None
        }
    }

    fn compare<T: Clone + PartialEq>(
        &self,
        parse: impl Fn(&KeyValue) -> Option<T>,
        run: impl FnOnce(&mut BTreeMap<Vec<u8>, Option<T>>) -> Option<Outcome>,
    ) -> Option<String> {
        let read = |content: &Content| {
            let mut values = BTreeMap::new();
            for key in self.keys {
                let value = match content.get(key).filter(|value| !value.is_due(self.call.now_ms)) {
                    Some(value) => Some(parse(value)?),
                    None => None,
                };
                values.insert(key.1.clone(), value);
            }
            Some(values)
        };

        let before = read(self.before)?;
        let mut expected = before.clone();
        let outcome = run(&mut expected)?;
        count("a command agrees with the independent model", true);

        let given = self.call.given;
        let is_allowed = outcome.as_ref().map_or(given.error().is_some(), |reply| reply.allows(given));
        if self.protocol == Protocol::Resp2 && !is_allowed {
            return Some(format!(
                "it replied {given}, but the model expects {:?}",
                outcome.map(|reply| reply.to_string())
            ));
        }
        let expected = if outcome.is_ok() { expected } else { before };
        (read(self.after) != Some(expected)).then(|| "it left a different value than the model".to_owned())
    }
}
