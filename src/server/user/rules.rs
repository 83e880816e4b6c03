//! The rules of `ACL SETUSER`, which ACL files and settings use too.
//!
//! ```text
//! on off                                   whether the user may log in
//! >secret <secret #sha256 !sha256          add or remove a password, as text or as its hash
//! nopass resetpass                         any password is right; no password is
//! +get -get +config|get +select|0          commands, subcommands, and a first argument
//! +@read -@read allcommands nocommands     categories
//! ~app:* %R~app:* %W~app:* allkeys resetkeys   keys; for reading or writing alone
//! &news:* allchannels resetchannels        channels
//! (+get ~app:*) clearselectors             further selectors
//! alldbs                                   Valkey's rule for all databases, which every user has
//! reset                                    as a new user
//! ```
//!
//! Source: `acl.c` of Redis 7.4 for the error texts and the order of checks.

use super::selector::Selector;
use super::{Hash, User, hash};
use crate::table::CommandTable;

/// The reason that an ACL rule is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RuleError {
    Unknown,
    Syntax,
    NoSuchPassword,
    NotAHash,
    AfterAllKeys,
    AfterAllChannels,
    FirstArgumentOfSubcommand,
    EndsSelector,
    OfDatabases,
}

impl RuleError {
    /// Returns the error message sent to clients.
    pub(crate) fn text(self) -> &'static str {
        match self {
            RuleError::Unknown => "Unknown command or category name in ACL",
            RuleError::Syntax => "Syntax error",
            RuleError::NoSuchPassword => "The password you are trying to remove from the user does not exist",
            RuleError::NotAHash => {
                "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters"
            }
            RuleError::AfterAllKeys => {
                "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any effect. Try \
                 'resetkeys' to start with an empty list of patterns"
            }
            RuleError::AfterAllChannels => {
                "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any effect. \
                 Try 'resetchannels' to start with an empty list of channels"
            }
            RuleError::FirstArgumentOfSubcommand => "Allowing first-arg of a subcommand is not supported",
            RuleError::EndsSelector => "A rule in a selector cannot end with ')'. In a pattern, write '[)]' instead",
            RuleError::OfDatabases => {
                "Per-database permissions are not supported. Use 'alldbs', and separate users by key patterns"
            }
        }
    }
}

/// An invalid rule and the reason it was rejected. The rule may contain a secret.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The selector starting at this word has no closing parenthesis.
    Unmatched(Vec<u8>),
    Rule(Vec<u8>, RuleError),
}

impl User {
    /// Applies rules in order.
    ///
    /// # Errors
    /// Returns the first invalid rule. Earlier rules stay applied, so callers should modify a copy.
    pub(crate) fn apply_all(&mut self, words: &[&[u8]], context: RuleContext) -> Result<(), Refusal> {
        for rule in join_selectors(words)? {
            self.apply(&rule, context).map_err(|error| Refusal::Rule(rule, error))?;
        }
        Ok(())
    }

    fn apply(&mut self, rule: &[u8], context: RuleContext) -> Result<(), RuleError> {
        match (rule, rule.to_ascii_lowercase().as_slice()) {
            ([], _) => {}
            (_, b"on") => self.is_on = true,
            (_, b"off") => self.is_on = false,
            (_, b"nopass") => {
                self.needs_no_password = true;
                self.passwords = Vec::new();
            }
            (_, b"resetpass") => {
                self.needs_no_password = false;
                self.passwords = Vec::new();
            }
            (_, b"sanitize-payload") => self.sanitizes = true,
            (_, b"skip-sanitize-payload") => self.sanitizes = false,
            (_, b"clearselectors") => self.selectors.truncate(1),
            (_, b"reset") => {
                let User { name, id, .. } = std::mem::take(self);
                *self = User { id, ..User::new(&name, context.all_channels) };
            }
            ([b'>', password @ ..], _) => self.add_password(hash(password)),
            ([b'#', digits @ ..], _) => self.add_password(parse_hash(digits)?),
            ([b'<', password @ ..], _) => self.remove_password(&hash(password))?,
            ([b'!', digits @ ..], _) => self.remove_password(&parse_hash(digits)?)?,
            ([b'(', inner @ .., b')'], _) => {
                let mut selector = Selector::new(context.all_channels);
                // Patterns cannot contain spaces, so there is no quoting to handle.
                for rule in inner.split(u8::is_ascii_whitespace) {
                    // In a saved file, this rule would end the selector early.
                    if rule.ends_with(b")") {
                        return Err(RuleError::EndsSelector);
                    }
                    selector.apply(context.commands, rule)?;
                }
                self.selectors.push(selector);
            }
            _ => self.selectors[0].apply(context.commands, rule)?,
        }
        Ok(())
    }

    fn add_password(&mut self, hash: Hash) {
        self.needs_no_password = false;
        if !self.passwords.contains(&hash) {
            self.passwords.push(hash);
        }
    }

    fn remove_password(&mut self, hash: &Hash) -> Result<(), RuleError> {
        let at = self.passwords.iter().position(|known| known == hash).ok_or(RuleError::NoSuchPassword)?;
        self.passwords.remove(at);
        Ok(())
    }
}

fn parse_hash(digits: &[u8]) -> Result<Hash, RuleError> {
    let digit = |byte: u8| match byte {
        b'0'..=b'9' => Some(byte - b'0'),
        b'a'..=b'f' => Some(byte - b'a' + 10),
        _ => None,
    };
    let (pairs, remainder) = digits.as_chunks::<2>();
    if !remainder.is_empty() {
        return Err(RuleError::NotAHash);
    }

    let bytes: Option<Vec<u8>> = pairs.iter().map(|pair| Some(digit(pair[0])? << 4 | digit(pair[1])?)).collect();
    let hash = bytes.and_then(|bytes| Hash::try_from(bytes).ok());
    hash.ok_or(RuleError::NotAHash)
}

/// Joins the words of each selector `(..)`, which clients and files may send separately.
fn join_selectors(words: &[&[u8]]) -> Result<Vec<Vec<u8>>, Refusal> {
    let mut rules = Vec::new();
    let mut open: Option<(&[u8], Vec<u8>)> = None;
    for word in words {
        match &mut open {
            Some((_, selector)) => {
                selector.push(b' ');
                selector.extend_from_slice(word);
                if word.ends_with(b")") {
                    rules.extend(open.take().map(|(_, selector)| selector));
                }
            }
            None if word.starts_with(b"(") && !word.ends_with(b")") => open = Some((word, word.to_vec())),
            None => rules.push(word.to_vec()),
        }
    }

    match open {
        Some((first, _)) => Err(Refusal::Unmatched(first.to_vec())),
        None => Ok(rules),
    }
}

impl Refusal {
    /// Returns the reply to `ACL SETUSER`.
    pub(crate) fn reply(&self) -> Vec<u8> {
        match self {
            Refusal::Unmatched(word) => {
                [b"ERR Unmatched parenthesis in acl selector starting at '", &word[..], b"'."].concat()
            }
            Refusal::Rule(rule, error) => {
                [b"ERR Error in ACL SETUSER modifier '", &rule[..], b"': ", error.text().as_bytes()].concat()
            }
        }
    }

    /// Returns a message that is safe to log: it names the rule but redacts passwords.
    pub(crate) fn explain(&self) -> String {
        match self {
            Refusal::Unmatched(word) => {
                format!("{}: this selector has no closing parenthesis", String::from_utf8_lossy(word))
            }
            Refusal::Rule(rule, error) => {
                let redacted = match &rule[..] {
                    [sign @ (b'>' | b'<' | b'#' | b'!'), ..] => format!("{}...", char::from(*sign)),
                    rule => String::from_utf8_lossy(rule).into_owned(),
                };
                format!("{redacted}: {}", error.text())
            }
        }
    }
}

/// The commands that rules may refer to, and the initial permissions for new users.
#[derive(Clone, Copy)]
pub(crate) struct RuleContext {
    pub(crate) commands: &'static CommandTable,
    /// Whether new users, new selectors and `reset` grant access to all channels (`acl-pubsub-default`).
    pub(crate) all_channels: bool,
}
