//! Parses expiry time options and their conditions.
//!
//! Times are milliseconds since 1970. Times given in seconds or relative to now are checked for overflow first.

use super::failure::Failure;
use super::number::integer;

/// The form in which a time is given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::command) enum When {
    /// Seconds from now.
    InSeconds,
    /// Milliseconds from now.
    InMillis,
    /// Seconds since 1970.
    AtSeconds,
    /// Milliseconds since 1970.
    AtMillis,
}

impl When {
    /// Parses the name of an option.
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

/// Parses the time in an option of `command`, which must be positive.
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
    none_yet: bool,
    some_already: bool,
    later: bool,
    earlier: bool,
}

impl Conditions {
    pub(in crate::command) fn parse(args: &[&[u8]]) -> Result<Conditions, Failure> {
        let mut conditions = Conditions::default();
        for name in args {
            let flag = match name.to_ascii_lowercase().as_slice() {
                b"nx" => &mut conditions.none_yet,
                b"xx" => &mut conditions.some_already,
                b"gt" => &mut conditions.later,
                b"lt" => &mut conditions.earlier,
                _ => {
                    let name = String::from_utf8_lossy(name);
                    return Err(Failure::Message(format!("ERR Unsupported option {name}")));
                }
            };
            *flag = true;
        }

        let Conditions { none_yet, some_already, later, earlier } = conditions;
        if none_yet && (some_already || later || earlier) {
            return Err(Failure::Text("ERR NX and XX, GT or LT options at the same time are not compatible"));
        }
        if later && earlier {
            return Err(Failure::Text("ERR GT and LT options at the same time are not compatible"));
        }
        Ok(conditions)
    }

    /// Returns whether a key or field that expires at `current` may get the expiry `at`.
    pub(in crate::command) fn allow(&self, current: Option<u64>, at: i64) -> bool {
        let current = current.map(|current| i64::try_from(current).unwrap_or(i64::MAX));
        !(self.none_yet && current.is_some()
            || self.some_already && current.is_none()
            || self.later && current.is_none_or(|current| at <= current)
            || self.earlier && current.is_some_and(|current| at >= current))
    }
}
