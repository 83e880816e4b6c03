//! [`OutputLimits`]: the limits for unsent output, by class of client (`client-output-buffer-limit`).
//!
//! The text form has groups of four words: the class, the hard limit in bytes, the soft limit in bytes, and the seconds
//! for the soft limit. A client is closed at once beyond the hard limit, and after these seconds beyond the soft limit.
//! 0 disables a limit. Classes that a text does not name keep their limits.

use super::parameters::bytes_of;
use super::value::SettingValue;
use crate::error::ServerError;

const CLASSES: [&str; 3] = ["normal", "slave", "pubsub"];

/// Output buffer limits for one client class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OutputLimit {
    /// A client that exceeds this many bytes is disconnected immediately.
    pub(crate) hard: u64,
    /// A client that exceeds this many bytes for `seconds` is disconnected.
    pub(crate) soft: u64,
    pub(crate) seconds: u64,
}

/// Output buffer limits for each client class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OutputLimits([OutputLimit; 3]);

impl OutputLimits {
    /// Returns these limits with the overrides in `text` applied.
    fn with_overrides(mut self, text: &str) -> Option<OutputLimits> {
        let words: Vec<&str> = text.split_whitespace().collect();
        let (groups, rest) = words.as_chunks::<4>();
        for [class, hard, soft, seconds] in groups {
            let class = if class.eq_ignore_ascii_case("replica") { "slave" } else { class };
            let at = CLASSES.iter().position(|known| known.eq_ignore_ascii_case(class))?;
            let size = |text: &str| u64::try_from(bytes_of(text)?).ok();
            self.0[at] = OutputLimit { hard: size(hard)?, soft: size(soft)?, seconds: seconds.parse().ok()? };
        }
        rest.is_empty().then_some(self)
    }

    /// Returns the limit for clients that are neither replicas nor subscribers.
    pub(crate) fn for_normal_clients(&self) -> OutputLimit {
        self.0[0]
    }

    /// Returns the limit for replicas.
    pub(crate) fn of_replicas(&self) -> OutputLimit {
        self.0[1]
    }

    /// Returns the limit for Pub/Sub clients.
    pub(crate) fn for_subscribers(&self) -> OutputLimit {
        self.0[2]
    }
}

impl SettingValue for OutputLimits {
    /// Classes omitted from `text` are unlimited.
    fn parse(text: &str) -> Result<OutputLimits, ServerError> {
        Ok(OutputLimits::default()
            .with_overrides(text)
            .ok_or("expected groups of: class (normal, replica or pubsub), hard limit, soft limit, seconds")?)
    }

    fn show(&self) -> String {
        let group =
            |(class, limit): (&&str, &OutputLimit)| format!("{class} {} {} {}", limit.hard, limit.soft, limit.seconds);
        CLASSES.iter().zip(&self.0).map(group).collect::<Vec<_>>().join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_classes_keep_their_limits() {
        let limits = OutputLimits::parse("normal 0 0 0 slave 256mb 64mb 60 pubsub 32mb 8mb 60").unwrap();
        assert_eq!(limits.show(), "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60");
        let changed = limits.with_overrides("Replica 1 2 3").unwrap();
        assert_eq!(changed.show(), "normal 0 0 0 slave 1 2 3 pubsub 33554432 8388608 60");
        for invalid in ["normal 0 0", "strange 0 0 0", "pubsub 1 -1 0", "pubsub 1 1 x"] {
            assert_eq!(limits.with_overrides(invalid), None, "{invalid}");
        }
    }
}
