//! The table of settings: names, sections, accepted values, defaults, and a line of help for each.
//!
//! [`PARAMETERS`] is ordered for readers. Lookups are rare: they happen at start and in `CONFIG`. The settings with an
//! effect are declared in `setting`, and the others in `compat`. The error texts are those of Redis 7.0.

mod compat;
mod suggestions;

pub(crate) use compat::OLD_NAMES;
pub(crate) use suggestions::{nearest, unknown};

use super::setting;
use crate::error::{ServerError, failure};

/// The kind of values that a parameter accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingKind {
    /// `yes` or `no`.
    Flag,
    /// An integer within bounds.
    Number {
        /// The minimum value.
        min: i64,
        /// The maximum value.
        max: i64,
    },
    /// A number of bytes, with an optional unit such as `mb`.
    Bytes {
        /// The minimum value.
        min: i64,
        /// The maximum value.
        max: i64,
    },
    /// One of a fixed set of keywords.
    Word(&'static [&'static str]),
    /// Any text.
    Text,
}

/// When a parameter takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Read at startup and rejected by `CONFIG SET`.
    AtStart,
    /// Can be changed at runtime.
    Live,
    /// Stored and reported, but has no effect.
    Kept,
    /// Has no effect, and accepts only its default.
    Fixed,
}

/// One setting.
#[derive(Clone, Copy, Debug)]
pub struct Parameter {
    /// The name used on the command line and in `CONFIG`.
    pub name: &'static str,
    /// The TOML section that contains the setting.
    pub section: &'static str,
    /// The accepted values.
    pub kind: SettingKind,
    /// When the setting takes effect.
    pub effect: Effect,
    /// The default value. Sizes may include a unit.
    pub default: &'static str,
    /// One line for `--help`.
    pub help: &'static str,
}

impl Parameter {
    /// Looks up a parameter by name or alias, ignoring case.
    pub fn find(name: &str) -> Option<&'static Parameter> {
        let alias = OLD_NAMES.iter().find(|(old, _)| old.eq_ignore_ascii_case(name));
        let name = alias.map_or(name, |(_, name)| name);
        PARAMETERS.iter().find(|parameter| parameter.name.eq_ignore_ascii_case(name))
    }

    /// Returns the name used in the TOML file.
    pub fn toml_key(&self) -> &'static str {
        if self.name == "dir" { "data_dir" } else { self.name }
    }

    /// Returns whether the value is a password.
    pub(crate) fn is_secret(&self) -> bool {
        self.name.ends_with("pass") || self.name == "masterauth"
    }

    /// Validates `value`, and returns the parsed number if the parameter is numeric.
    pub(super) fn check(&self, value: &str) -> Result<i64, ServerError> {
        if self.effect == Effect::Fixed && !value.eq_ignore_ascii_case(self.default) {
            let why = compat::refusal(self.name);
            return Err(failure!("not supported: {why}; only \"{}\" is accepted", self.default));
        }

        match self.kind {
            SettingKind::Text => Ok(0),
            SettingKind::Flag if ["yes", "no"].iter().any(|word| value.eq_ignore_ascii_case(word)) => Ok(0),
            SettingKind::Flag => Err("argument must be 'yes' or 'no'".into()),
            SettingKind::Word(words) if words.iter().any(|word| value.eq_ignore_ascii_case(word)) => Ok(0),
            SettingKind::Word(words) => Err(failure!("argument(s) must be one of the following: {}", words.join(", "))),
            SettingKind::Number { min, max } => {
                let number = value.parse().map_err(|_| "argument couldn't be parsed into an integer".to_owned())?;
                check_range(number, min, max)
            }
            SettingKind::Bytes { min, max } => {
                let number = bytes_of(value).ok_or("argument must be a memory value")?;
                check_range(number, min, max)
            }
        }
    }
}

fn check_range(number: i64, min: i64, max: i64) -> Result<i64, ServerError> {
    if (min..=max).contains(&number) {
        Ok(number)
    } else {
        Err(failure!("argument must be between {min} and {max} inclusive"))
    }
}

/// Parses a size such as `512mb`. `k m g` are powers of 1000, and `kb mb gb` are powers of 1024.
pub(super) fn bytes_of(text: &str) -> Option<i64> {
    let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let unit = match text[digits..].to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" => 1000,
        "kb" => 1 << 10,
        "m" => 1_000_000,
        "mb" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" => 1 << 30,
        _ => return None,
    };
    text[..digits].parse::<i64>().ok()?.checked_mul(unit)
}

pub(super) const ANY: i64 = i64::MAX;
pub(super) const MAX: i64 = i32::MAX as i64;

pub(super) const fn number(min: i64, max: i64) -> SettingKind {
    SettingKind::Number { min, max }
}

pub(super) const fn bytes(min: i64, max: i64) -> SettingKind {
    SettingKind::Bytes { min, max }
}

const fn kept(name: &'static str, kind: SettingKind, default: &'static str) -> Parameter {
    Parameter { name, section: "compat", kind, effect: Effect::Kept, default, help: "" }
}

const fn fixed(name: &'static str, kind: SettingKind, default: &'static str) -> Parameter {
    Parameter { name, section: "compat", kind, effect: Effect::Fixed, default, help: "" }
}

/// All settings.
pub const PARAMETERS: &[Parameter] =
    &concat_parameters::<{ setting::ALL.len() + compat::KEPT.len() }>(&[setting::ALL, compat::KEPT]);

const fn concat_parameters<const LEN: usize>(parts: &[&[Parameter]]) -> [Parameter; LEN] {
    let mut all = [parts[0][0]; LEN];
    let mut part = 0;
    let mut first = 0;
    let mut at = 0;
    while at < LEN {
        if at - first == parts[part].len() {
            first = at;
            part += 1;
        }
        all[at] = parts[part][at - first];
        at += 1;
    }
    all
}
