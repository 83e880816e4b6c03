//! The server that simulated worlds run, which is the library behind the `aikv` binary.

mod logs;

pub use logs::forward_logs;

use aidb_env::Env;
use aidb_redis::command::registry::Spec;
use aikv::flags::{Invocation, parse};
use aikv::parameters::{Effect, PARAMETERS, SettingKind};
use std::collections::BTreeMap;
use std::sync::OnceLock;

/// Returns the server's command specs, keyed by name.
pub(crate) fn specs() -> &'static BTreeMap<&'static str, &'static Spec> {
    static SPECS: OnceLock<BTreeMap<&str, &Spec>> = OnceLock::new();
    SPECS.get_or_init(|| aikv::command_specs().into_iter().map(|spec| (spec.name, spec)).collect())
}

/// Lists the server's settings with space-separated sample values (none for free text), or only those that `CONFIG SET`
/// accepts. Numeric values stay near their minimums, so that even a small data set hits the limits.
pub(crate) fn settings(only_live: bool) -> Vec<(&'static str, String)> {
    let values = |kind| match kind {
        SettingKind::Flag => "yes no".to_owned(),
        SettingKind::Word(words) => words.join(" "),
        SettingKind::Number { min, max } | SettingKind::Bytes { min, max } => {
            [0, 1, 2, 200].map(|offset| max.min(min + offset).to_string()).join(" ")
        }
        SettingKind::Text => String::new(),
    };

    let selected = PARAMETERS
        .iter()
        .filter(|setting| setting.effect == Effect::Live || setting.effect == Effect::AtStart && !only_live);
    selected.map(|setting| (setting.name, values(setting.kind))).collect()
}

/// Runs `aikv` with the given arguments until it exits.
pub(crate) fn main(arguments: &[String]) -> Result<(), String> {
    match parse(&Env::current(), arguments, &[])? {
        Invocation::Run(config) => aikv::run(*config),
        Invocation::Print(text) => Err(text),
    }
}
