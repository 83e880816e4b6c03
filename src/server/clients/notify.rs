//! Keyspace notifications: publishes changes of keys, for the event classes in `notify-keyspace-events`.
//!
//! An event `set` on key `k` in database 0 gives two messages: `set` on the channel `__keyspace@0__:k` (letter K), and `k` on the channel
//! `__keyevent@0__:set` (letter E). They are sent once the change is stored.
//!
//! Source: `notify.c` of Redis 7.4, for the letters and their order.

use super::pubsub::{ChannelKind, PubSub};
use crate::command::Change;

/// Letters in the order of `CONFIG GET`. The position of a letter is its bit. `A` stands for the first ten, `g` to `d`.
const LETTERS: &[u8] = b"g$lshzxetdKEmnocaSTIV";
/// The bit of the first class of Redis 8. These classes are accepted, and have no events.
const FIRST_SILENT: u32 = 14;
/// All letters, as the error message lists them.
pub(crate) const LETTERS_KNOWN: &str = "Ag$lshzxeKEtmdn";
/// The bits of `A`: all event classes except missed and new keys.
const ALL: u32 = (1 << 10) - 1;
const KEYSPACE: u32 = 1 << 10;
const KEYEVENT: u32 = 1 << 11;

/// Returns true if events of missed or new keys are wanted, which most servers do not use.
pub(crate) fn wants_all(wanted: u32) -> bool {
    wanted >> 12 & 3 != 0
}

/// Returns the letters of the wanted classes that have no events here.
pub(crate) fn silent(wanted: u32) -> String {
    format(wanted >> FIRST_SILENT << FIRST_SILENT)
}

/// Parses the letters of the setting; `None` if one is unknown.
pub(crate) fn parse(text: &str) -> Option<u32> {
    text.bytes().try_fold(0, |flags, letter| match letter {
        b'A' => Some(flags | ALL),
        letter => Some(flags | 1 << LETTERS.iter().position(|&known| known == letter)?),
    })
}

/// Formats the letters as Redis does: `A` for all classes, then the others.
pub(crate) fn format(flags: u32) -> String {
    let all = flags & ALL == ALL;
    let rest = LETTERS.iter().enumerate().filter(|(bit, _)| flags >> bit & 1 == 1 && !(all && *bit < 10));
    let mut text = if all { "A".to_owned() } else { String::new() };
    text.extend(rest.map(|(_, &letter)| char::from(letter)));
    text
}

/// Publishes a change, if its class is wanted.
pub(crate) fn publish(hub: &PubSub, wanted: u32, change: &Change<'_>) {
    tell(wanted, change, &mut |channel, text| _ = hub.publish(ChannelKind::Channel, channel, text));
}

/// Creates the messages of a change, if its class is wanted. `put` receives the channel and text of each.
pub(crate) fn tell(wanted: u32, change: &Change<'_>, put: &mut dyn FnMut(&[u8], &[u8])) {
    let class = LETTERS.iter().position(|&letter| letter == change.class as u8);
    if change.event.is_empty() || class.is_none_or(|bit| wanted >> bit & 1 == 0) {
        return;
    }
    let (db, event) = (change.db, change.event);
    if wanted & KEYSPACE != 0 {
        let channel = [format!("__keyspace@{db}__:").as_bytes(), change.key].concat();
        put(&channel, event.as_bytes());
    }
    if wanted & KEYEVENT != 0 {
        put(format!("__keyevent@{db}__:{event}").as_bytes(), change.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letters_are_told_as_redis_does() {
        for (given, told) in [("", ""), ("KEA", "AKE"), ("Kg$", "g$K"), ("g$lshzxetd", "A"), ("Exm", "xEm")] {
            assert_eq!(parse(given).map(format).as_deref(), Some(told), "{given}");
        }
        assert_eq!(parse("KEq"), None);
        assert_eq!(["KEA", "m", "n"].map(|text| parse(text).map(wants_all)), [Some(false), Some(true), Some(true)]);
    }
}
