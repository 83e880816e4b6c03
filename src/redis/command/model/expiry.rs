//! Parses expiry time options and their conditions.
//!
//! Times are milliseconds since 1970. Times given in seconds or relative to now are checked for overflow first.

use super::failure::Failure;
use super::number::integer;

/// How an expiry argument is expressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::command) enum When {
    /// Seconds from now.
    InSeconds,
    /// Milliseconds from now.
    InMillis,
    /// Unix time in seconds.
    AtSeconds,
    /// Unix time in milliseconds.
    AtMillis,
}

impl When {
    /// Parses `EX`, `PX`, `EXAT` or `PXAT`.
    pub(in crate::command) fn from_option(name: &[u8]) -> Option<When> {
        let names =
            [("ex", When::InSeconds), ("px", When::InMillis), ("exat", When::AtSeconds), ("pxat", When::AtMillis)];
        names.into_iter().find(|(text, _)| name.eq_ignore_ascii_case(text.as_bytes())).map(|(_, when)| when)
    }

    /// Returns whether times are given in seconds.
    pub(in crate::command) fn in_seconds(self) -> bool {
        matches!(self, When::InSeconds | When::AtSeconds)
    }

    /// Converts `value` to an absolute time; `None` if it overflows.
    pub(in crate::command) fn resolve(self, value: i64, now_ms: u64) -> Option<i64> {
        let millis = if self.in_seconds() { value.checked_mul(1000)? } else { value };
        match self {
            When::InSeconds | When::InMillis => millis.checked_add(i64::try_from(now_ms).ok()?),
            When::AtSeconds | When::AtMillis => Some(millis),
        }
    }
}

/// Returns the error for an invalid time in `command`.
pub(in crate::command) fn invalid(command: &str) -> Failure {
    Failure::Message(format!("ERR invalid expire time in '{command}' command"))
}

/// Parses an expiry option's value, which must be positive, into an absolute time.
pub(in crate::command) fn parse_option(when: When, text: &[u8], now_ms: u64, command: &str) -> Result<u64, Failure> {
    let value = integer(text)?;
    if value <= 0 {
        return Err(invalid(command));
    }
    let at = when.resolve(value, now_ms).ok_or_else(|| invalid(command))?;
    Ok(u64::try_from(at).expect("the expiry time is positive"))
}

/// The options `NX`, `XX`, `GT` and `LT`.
#[derive(Default)]
pub(in crate::command) struct Conditions {
    if_unset: bool,
    if_set: bool,
    if_later: bool,
    if_earlier: bool,
}

impl Conditions {
    pub(in crate::command) fn parse(args: &[&[u8]]) -> Result<Conditions, Failure> {
        let mut conditions = Conditions::default();
        for name in args {
            let flag = match name.to_ascii_lowercase().as_slice() {
                b"nx" => &mut conditions.if_unset,
                b"xx" => &mut conditions.if_set,
                b"gt" => &mut conditions.if_later,
                b"lt" => &mut conditions.if_earlier,
                _ => {
                    let name = String::from_utf8_lossy(name);
                    return Err(Failure::Message(format!("ERR Unsupported option {name}")));
                }
            };
            *flag = true;
        }

        let Conditions { if_unset, if_set, if_later, if_earlier } = conditions;
        if if_unset && (if_set || if_later || if_earlier) {
            return Err(Failure::Text("ERR NX and XX, GT or LT options at the same time are not compatible"));
        }
        if if_later && if_earlier {
            return Err(Failure::Text("ERR GT and LT options at the same time are not compatible"));
        }
        Ok(conditions)
    }

    /// Returns whether the conditions allow changing an expiry from `current` to `at`.
    pub(in crate::command) fn allow(&self, current: Option<u64>, at: i64) -> bool {
        let current = current.map(|current| i64::try_from(current).unwrap_or(i64::MAX));
        !(self.if_unset && current.is_some()
            || self.if_set && current.is_none()
            || self.if_later && current.is_none_or(|current| at <= current)
            || self.if_earlier && current.is_some_and(|current| at >= current))
    }
}
