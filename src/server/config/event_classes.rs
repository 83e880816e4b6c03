//! [`EventClasses`]: the letters of `notify-keyspace-events`.
//!
//! Source: `notify.c` of Redis 7.4, for the letters and their order.

use super::value::SettingValue;
use crate::error::{ServerError, failure};

/// The class letters in `CONFIG GET` order. Each letter's index is its bit number. `A` is shorthand for the first ten,
/// `g` to `d`.
const LETTERS: &[u8] = b"g$lshzxetdKEmnocaSTIV";

/// The first bit of the Redis 8 classes, which are accepted but emit no events.
const FIRST_SILENT: u32 = 14;

/// The letters listed in the error message.
const VALID_LETTERS: &str = "Ag$lshzxeKEtmdn";

/// The mask for `A`, which covers every class except key-miss and new-key events.
const ALL: u32 = (1 << 10) - 1;

/// The enabled keyspace event classes and the channel types they are published to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct EventClasses(pub(super) u32);

impl EventClasses {
    #[inline]
    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns whether the class identified by `letter` is enabled.
    pub(crate) fn has(self, letter: u8) -> bool {
        LETTERS.iter().position(|known| *known == letter).is_some_and(|bit| self.0 >> bit & 1 == 1)
    }

    /// Returns the enabled classes for which this server emits no events.
    pub(super) fn silent(self) -> EventClasses {
        EventClasses(self.0 >> FIRST_SILENT << FIRST_SILENT)
    }
}

impl SettingValue for EventClasses {
    fn parse(text: &str) -> Result<EventClasses, ServerError> {
        let bits = text.bytes().try_fold(0, |bits, letter| match letter {
            b'A' => Some(bits | ALL),
            letter => Some(bits | 1 << LETTERS.iter().position(|&known| known == letter)?),
        });
        bits.map(EventClasses).ok_or_else(|| failure!("Invalid event class character. Use '{VALID_LETTERS}'."))
    }

    /// Writes the letters as Redis does: `A` for all classes, then the others.
    fn show(&self) -> String {
        let all = self.0 & ALL == ALL;
        let rest = LETTERS.iter().enumerate().filter(|(bit, _)| self.0 >> bit & 1 == 1 && !(all && *bit < 10));
        let mut text = if all { "A".to_owned() } else { String::new() };
        text.extend(rest.map(|(_, &letter)| char::from(letter)));
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letters_are_shown_as_redis_does() {
        for (given, shown) in [("", ""), ("KEA", "AKE"), ("Kg$", "g$K"), ("g$lshzxetd", "A"), ("Exm", "xEm")] {
            assert_eq!(EventClasses::parse(given).unwrap().show(), shown, "{given}");
        }
        assert!(EventClasses::parse("KEq").is_err());
        assert_eq!(["KEA", "m"].map(|text| EventClasses::parse(text).unwrap().has(b'm')), [false, true]);
    }
}
