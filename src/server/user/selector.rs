//! [`Selector`]: a set of commands, with the keys and channels on which they may be used.

use super::commands::CommandSet;
use super::pattern::Pattern;
use super::rules::RuleError;
use crate::table::CommandTable;
use aidb_env::planted;
use aidb_redis::command::registry::{NO_AUTH, Spec};

/// A bit mask of key access types.
type AccessMask = u8;
const READS: AccessMask = 1;
const WRITES: AccessMask = 2;

/// The reason that a request was denied. Variants are ordered from least to most specific, and the most specific is
/// reported if several selectors deny the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Denial {
    /// No selector permits the command.
    Command,
    /// The user lacks the required access to the key at this argument index.
    Key(usize),
    /// The user may not access the channel at this argument index.
    Channel(usize),
}

/// A set of permitted commands, keys and channels. A single selector must permit the entire request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Selector {
    pub(crate) commands: CommandSet,
    /// Key patterns and the access that each grants, or `None` to permit all keys.
    keys: Option<Vec<(AccessMask, Pattern)>>,
    /// Channel patterns, or `None` to permit all channels.
    channels: Option<Vec<Pattern>>,
}

impl Selector {
    /// Creates a selector that permits nothing, except for all channels if `all_channels` is set.
    pub(super) fn new(all_channels: bool) -> Selector {
        let channels = if all_channels { None } else { Some(Vec::new()) };
        Selector { commands: CommandSet::default(), keys: Some(Vec::new()), channels }
    }

    /// Creates a selector that permits everything.
    pub(super) fn all() -> Selector {
        let mut selector = Selector { commands: CommandSet::default(), keys: None, channels: None };
        selector.commands.set_all(true);
        selector
    }

    /// Returns the approximate memory of the selector.
    pub(super) fn held_bytes(&self) -> usize {
        let patterns = self.keys.iter().flatten().map(|(_, pattern)| pattern).chain(self.channels.iter().flatten());
        let pattern_bytes: usize = patterns.map(|pattern| pattern.text().len() + super::RULE_BYTES).sum();
        size_of::<Selector>() + self.commands.held_bytes() + pattern_bytes
    }

    /// Returns whether the selector permits everything.
    pub(super) fn is_all(&self) -> bool {
        self.commands.is_all() && self.keys.is_none() && self.channels.is_none()
    }

    /// Checks permissions for a request that has passed the arity check.
    #[inline]
    pub(super) fn check(&self, command: &Spec, args: &[&[u8]]) -> Result<(), Denial> {
        if !command.has(NO_AUTH) && !self.commands.permits(command, args) {
            return Err(Denial::Command);
        }
        if let Some(patterns) = &self.keys {
            let mut denied = None;
            command.key_uses(args, &mut |at, uses| {
                if denied.is_none() && access_mask(uses).is_some_and(|uses| !permits_key(patterns, args[at], uses)) {
                    denied = Some(at);
                }
            });
            if let Some(at) = denied {
                return Err(Denial::Key(at));
            }
        }

        match &self.channels {
            Some(patterns) => check_channels(patterns, command, args),
            None => Ok(()),
        }
    }

    /// Returns true if the selector permits reading every key.
    pub(super) fn reads_all_keys(&self) -> bool {
        let Some(patterns) = &self.keys else { return true };
        patterns.iter().any(|(permitted, pattern)| permitted & READS != 0 && pattern.text() == b"*")
    }

    /// Returns true if the selector permits subscribing to the channel or pattern.
    pub(super) fn permits_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        self.channels.as_ref().is_none_or(|patterns| permits_channel(patterns, name, is_pattern))
    }

    /// Applies a rule about commands, keys or channels.
    ///
    /// # Errors
    /// Fails if the rule is unknown or would have no effect.
    pub(super) fn apply(&mut self, table: &CommandTable, rule: &[u8]) -> Result<(), RuleError> {
        match (rule, rule.to_ascii_lowercase().as_slice()) {
            ([], _) => {}
            (_, b"allkeys" | b"~*") => self.keys = None,
            (_, b"resetkeys") => self.keys = Some(Vec::new()),
            (_, b"allchannels" | b"&*") => self.channels = None,
            (_, b"resetchannels") => self.channels = Some(Vec::new()),
            (_, b"allcommands") => self.commands.set_all(true),
            (_, b"nocommands") => self.commands.set_all(false),
            (_, b"alldbs") => {}
            // Ignoring these would grant more permissions than intended.
            (_, b"resetdbs" | [b'd', b'b', b'=', ..]) => return Err(RuleError::OfDatabases),
            ([b'~', pattern @ ..], _) => self.add_key(pattern, READS | WRITES)?,
            ([b'%', rest @ ..], _) => {
                let (uses, pattern) = parse_access(rest).ok_or(RuleError::Syntax)?;
                self.add_key(pattern, uses)?;
            }
            ([b'&', pattern @ ..], _) => {
                let patterns = self.channels.as_mut().ok_or(RuleError::AfterAllChannels)?;
                let pattern = parse_pattern(pattern)?;
                if !patterns.contains(&pattern) {
                    patterns.push(pattern);
                }
            }
            ([sign @ (b'+' | b'-'), command @ ..], _) => self.commands.apply(table, command, *sign == b'+')?,
            _ => return Err(RuleError::Syntax),
        }
        Ok(())
    }

    fn add_key(&mut self, pattern: &[u8], uses: AccessMask) -> Result<(), RuleError> {
        let patterns = self.keys.as_mut().ok_or(RuleError::AfterAllKeys)?;
        let pattern = parse_pattern(pattern)?;
        match patterns.iter_mut().find(|(_, known)| *known == pattern) {
            Some((permitted, _)) => *permitted |= uses,
            None => patterns.push((uses, pattern)),
        }
        Ok(())
    }

    /// Returns the rules for keys, separated by spaces.
    pub(crate) fn describe_keys(&self) -> Vec<u8> {
        // `%RW~*` is displayed as `~*`. List it alone, because `~*` overrides earlier patterns and makes later ones
        // invalid.
        let is_all = |(uses, pattern): &(AccessMask, Pattern)| *uses == READS | WRITES && pattern.text() == b"*";
        let patterns = self.keys.as_ref().filter(|patterns| !patterns.iter().any(is_all));
        let Some(patterns) = patterns else { return b"~*".to_vec() };
        let rule = |(uses, pattern): &(AccessMask, Pattern)| {
            let prefix: &[u8] = match *uses {
                READS => b"%R~",
                WRITES => b"%W~",
                _ => b"~",
            };
            [prefix, pattern.text()].concat()
        };
        patterns.iter().map(rule).collect::<Vec<_>>().join(&b' ')
    }

    /// Returns the rules for channels, separated by spaces.
    pub(crate) fn describe_channels(&self) -> Vec<u8> {
        let Some(patterns) = &self.channels else { return b"&*".to_vec() };
        patterns.iter().map(|pattern| [b"&", pattern.text()].concat()).collect::<Vec<_>>().join(&b' ')
    }

    /// Returns the rules that rebuild this selector from an empty one.
    pub(super) fn describe(&self) -> Vec<u8> {
        let keys = self.describe_keys();
        let mut channels = self.describe_channels();
        if self.channels.is_some() {
            // Reset first, because `acl-pubsub-default` may give new users access to all channels.
            channels = [&b"resetchannels "[..], &channels].concat().trim_ascii_end().to_vec();
        }
        let parts = [keys, channels, self.commands.describe().into_bytes()];
        parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(&b' ')
    }
}

/// Parses a pattern, rejecting whitespace because ACL files use it to separate rules.
fn parse_pattern(pattern: &[u8]) -> Result<Pattern, RuleError> {
    if super::has_separator(pattern) {
        return Err(RuleError::Syntax);
    }
    Ok(Pattern::new(pattern))
}

/// Parses the letters after `%` in `%RW~pattern`.
fn parse_access(rest: &[u8]) -> Option<(AccessMask, &[u8])> {
    let tilde = rest.iter().position(|&byte| byte == b'~')?;
    let mut uses = 0;
    for letter in &rest[..tilde] {
        let bit = match letter {
            b'r' | b'R' => READS,
            b'w' | b'W' => WRITES,
            _ => return None,
        };
        if uses & bit != 0 {
            return None;
        }
        uses |= bit;
    }
    (uses != 0).then(|| (uses, &rest[tilde + 1..]))
}

/// Converts key spec flags to an access mask. Returns `None` if the argument is a channel.
#[inline]
fn access_mask(words: &str) -> Option<AccessMask> {
    match words {
        "RO access" => Some(READS),
        "RW update" | "OW update" => Some(WRITES),
        "not_key" => None,
        words => Some(words.split(' ').fold(0, |uses, word| match word {
            "access" => uses | READS,
            "insert" | "update" | "delete" => uses | WRITES,
            _ => uses,
        })),
    }
}

#[inline]
fn permits_key(patterns: &[(AccessMask, Pattern)], key: &[u8], uses: AccessMask) -> bool {
    planted!("acl_reader_writes" => let uses = if uses == READS | WRITES { READS } else { uses });
    patterns.iter().any(|(permitted, pattern)| permitted & uses == uses && pattern.matches(key))
}

fn permits_channel(patterns: &[Pattern], name: &[u8], is_pattern: bool) -> bool {
    // A subscription pattern must equal a permitted pattern, because it could otherwise match forbidden channels.
    patterns.iter().any(|pattern| if is_pattern { pattern.text() == name } else { pattern.matches(name) })
}

/// Checks the channels that a request publishes to or subscribes to.
fn check_channels(patterns: &[Pattern], command: &Spec, args: &[&[u8]]) -> Result<(), Denial> {
    let (count, is_pattern) = match command.name {
        "publish" | "spublish" => (1, false),
        "subscribe" | "ssubscribe" => (args.len() - 1, false),
        "psubscribe" => (args.len() - 1, true),
        _ => return Ok(()),
    };
    let mut channels = args.iter().enumerate().skip(1).take(count);
    match channels.find(|(_, name)| !permits_channel(patterns, name, is_pattern)) {
        Some((at, _)) => Err(Denial::Channel(at)),
        None => Ok(()),
    }
}
